#!/usr/bin/env bats
# A host of the second kind has the properties that hardened.bash names, and Konsul copes with its name servers.
# `scripts/test hosts:hardened` runs it.
# The tests depend on each other and run in this order.

load hosts

setup_file() {
  export HOSTS=1 HARDENED=1
  hosts_up kd
}

lacks_user_namespaces() {
  run on 1 unshare --user true
  [[ $status -ne 0 && $output == *"No space left on device"* ]]
}

invocation_of() { on 1 systemctl show --value --property=InvocationID "$1"; }

@test "it has Debian 13, with a /tmp of 480 MiB in memory" {
  on 1 grep --quiet '^13\.' /etc/debian_version
  [[ $(on 1 df --human-readable --output=fstype,size /tmp | xargs) == "Type Size tmpfs 480M" ]]
}

@test "it cannot create user namespaces" { lacks_user_namespaces; }

@test "needrestart restarts a service whose binary was replaced, without asking" {
  local before
  on 1 cp /usr/bin/sleep /usr/bin/nap
  on 1 systemd-run --unit=nap --service-type=exec nap infinity
  before=$(invocation_of nap)
  on 1 sh -c 'cp /usr/bin/nap /usr/bin/nap.new && mv /usr/bin/nap.new /usr/bin/nap'
  on 1 needrestart
  [[ $(invocation_of nap) != "$before" ]]
}

@test "only its first name server has the internal zone, and the C library asks that one" {
  name_servers_begin --host-record="db.example.net,$(address 7)"
  wait_until "the name is found" 10 on 1 getent hosts db.example.net
  ip netns exec "$HOSTS_NAME-1" dig "@$(address 253)" db.example.net | grep --quiet NXDOMAIN
}

@test "discovery gets the SRV records from the first name server" {
  name_servers_begin --host-record="db.example.net,$(address 7)" --srv-host=_konsul._tcp.example.net,db.example.net,8300
  cp "$PACKAGES"/konsul_*.deb "$HOSTS_DIR/1/root/root/konsul.deb"
  on 1 dpkg --install /root/konsul.deb
  printf '[discovery]\ndns_domain = "example.net"\n' >>"$HOSTS_DIR/1/root/etc/konsul/konsul.toml"
  on 1 konsulctl cluster generate-token --bootstrap --nodes 3 | on 1 install -D --mode=600 /dev/stdin /etc/credstore/join-token
  on 1 systemctl restart konsul
  wait_logged 1 'contact points found'
}

@test "the resolver recipe keeps the zones that systemd-resolved exempts from DNSSEC by default" {
  local zones zone
  on 1 systemctl unmask systemd-resolved.service
  on 1 systemctl start systemd-resolved.service
  wait_logged 1 'Negative trust anchors' systemd-resolved.service
  zones=$(on 1 journalctl --unit=systemd-resolved --output=cat | sed --quiet 's/^Negative trust anchors: //p')
  for zone in $zones; do grep --line-regexp --fixed-strings "$zone" "$REPO/packaging/resolved.negative"; done
}

@test "it is the same after a reboot" {
  local before
  before=$(init_of 1)
  # PID 1 may be gone before it answers.
  on 1 systemctl reboot || true
  wait_until "host 1 has rebooted" 90 has_rebooted 1 "$before"
  lacks_user_namespaces
  on 1 getent hosts db.example.net
}
