# A client that advertises the second of its two addresses, and a server whose files define a service with the name `consul`.
# shellcheck shell=bash disable=SC2034

HOSTS="1 2"

setup_install() {
  if (($1 == 1)); then
    vendor_install 1 1 <<<'service { name = "consul" }'
  else
    ip -n "$HOSTS_NAME-2" addr add "$(address 102)/24" dev eth0
    vendor_install 2 1 <<<"advertise_addr = \"$(address 102)\" client_addr = \"127.0.0.1 $(address 102)\""
  fi
}

setup_addresses() {
  address "$1"
  (($1 == 1)) || address 102
}
