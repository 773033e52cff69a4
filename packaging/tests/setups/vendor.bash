# The vendor's unit on three servers that listen on all addresses, without access control. One client has failed, and one has left.
# shellcheck shell=bash disable=SC2034

HOSTS="1 2 3"
FAILED_HOST=failed

setup_install() { vendor_install "$1" 3 <<<'client_addr = "0.0.0.0" ui = true'; }

has_instance() { [[ $(lookup 1 127.0.0.1 site1.service.consul) == *"$(address 254)"* ]]; }

# former_member STATUS SIGNAL: lets a client with another instance of site1 join, and ends it. It is named after the status that it then has.
former_member() {
  beside_hosts "$1" "$(consul_program "$REPO")" agent -node="$1" -data-dir="$HOSTS_DIR/$1" -bind="$(address 254)" -retry-join="$(address 1)" \
    -hcl='disable_update_check = true service { name = "site1" }'
  wait_until "the client has joined" 60 has_instance
  end_process "$1" "$2"
  wait_until "the client has $1" 60 cli 1 members -status="$1"
  wait_until "its service leaves DNS" 60 eval '! has_instance'
}

setup_fill() {
  wait_until "Consul has a leader" 60 cli 1 kv put probe
  former_member left TERM
  former_member failed KILL
}
