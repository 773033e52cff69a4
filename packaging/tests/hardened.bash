# The second kind of host, set up as distributions and hardening guides do it. For hosts.bash; HARDENED lists the numbers of these hosts.
#
# It has Debian 13, whose /tmp is a tmpfs with half of the memory; here that of a server with 1 GiB. needrestart restarts services without
# asking, as on Ubuntu Server. User namespaces are off, as the STIG of RHEL 9 demands. And it has two name servers, of which the second one
# answers sooner, but lacks the internal zone.
# shellcheck shell=bash

# The limit of user namespaces belongs to a user namespace, so the host needs its own. Its network has to belong to that namespace, too.
# shellcheck disable=SC2034 # for host_boot
HARDENED_OPTIONS=(--private-users=0:65536 --private-users-ownership=off --private-network --resolv-conf=off "--tmpfs=/tmp:mode=1777,size=480M")

is_hardened() { [[ " ${HARDENED:-} " == *" $1 "* ]]; }

hardened_root() {
  local ROOT_PACKAGES=$ROOT_PACKAGES name
  for name in needrestart iproute2; do [[ ,$ROOT_PACKAGES, == *,$name,* ]] || ROOT_PACKAGES+=,$name; done
  root_of trixie
}

# Changes the root file system $1 before its first boot.
harden_files() {
  # shellcheck disable=SC2016 # Perl
  echo '$nrconf{restart} = "a";' >"$1/etc/needrestart/conf.d/automatic.conf"
  printf 'nameserver %s\n' "$(address 254)" "$(address 253)" >"$1/etc/resolv.conf"
}

# Switches user namespaces off on host $1, which has just begun to boot, and connects the new network that it gets at each boot.
harden_boot() {
  local init
  wait_until "host $1 has a PID 1" 30 init_of "$1" && init=$(init_of "$1") || return
  nsenter --target "$init" --user sh -c 'echo 0 >/proc/sys/user/max_user_namespaces'
  if [[ -e /run/netns/$HOSTS_NAME-$1 ]]; then
    ip -n "$SWITCH" link del "p$1"
    ip netns del "$HOSTS_NAME-$1"
  fi
  host_connect "$1" "$init"
}

# name_servers_begin [OPTION...]: starts both name servers, in place of running ones. The options give dnsmasq the records of the first.
name_servers_begin() {
  local dnsmasq=(dnsmasq --keep-in-foreground --conf-file=/dev/null --no-resolv --no-hosts --pid-file= --bind-interfaces --local=/#/)
  name_servers_end
  ip -n "$SWITCH" addr replace "$(address 253)/24" dev br0
  name_server_process "${dnsmasq[@]}" --listen-address=127.0.0.1 "$@"
  name_server_process "$REPO/packaging/tests/distant_dns.py" "$(address 254)" 127.0.0.1
  name_server_process "${dnsmasq[@]}" --listen-address="$(address 253)"
}

name_server_process() {
  ip netns exec "$SWITCH" "$@" </dev/null >>"$HOSTS_DIR/name-servers.log" 2>&1 3>&- &
  echo $! >>"$HOSTS_DIR/name-servers"
}

name_servers_end() {
  local pid
  [[ -e $HOSTS_DIR/name-servers ]] || return 0
  while read -r pid; do
    kill "$pid" && wait_until "a name server has ended" 10 is_gone "$pid"
  done <"$HOSTS_DIR/name-servers"
  rm "$HOSTS_DIR/name-servers"
}
