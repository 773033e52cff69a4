#!/usr/bin/env bats
# daemon/docs/dns-srv.md as it is typed, on hosts with the package. `scripts/test hosts` runs it.

load hosts
load guides

setup_file() { hosts_up kv; }

# Serves the SRV records of the page, and the addresses of their targets.
serve_records() {
  local n records
  mapfile -t records < <(awk '$4 == "SRV" && $3 == "IN" { print "--srv-host=" $1 "," $8 "," $7 }' "$REPO/daemon/docs/dns-srv.md")
  for n in 1 2 3; do
    records+=("--host-record=n$n.example.net,$(address "$n")")
    is_hardened "$n" || echo "nameserver $(address 254)" >"$HOSTS_DIR/$n/root/etc/resolv.conf"
  done
  name_servers_begin "${records[@]}"
}

# The hosts lack dig, so this runs the one of this machine in the network of host 1.
has_records() {
  local step=$HOSTS_DIR/guide/001
  ip netns exec "$HOSTS_NAME-1" bash -c "$(sed "s/^dig /&@$(address 254) /" "$step/command")" >"$step/output" && is_as_shown "$step"
}

@test "three hosts find each other by the documented SRV records, and form a cluster" {
  local n
  guide_begin dns-srv
  serve_records
  wait_until "dig shows the records" 10 has_records
  for n in 1 2 3; do
    download "$n" "$(echo "$PACKAGES"/konsul_*.deb)"
    as_alice "$n" "sudo apt install ./konsul_*.deb"
  done
  type_section "Form the cluster" generate-token
  for n in 2 3; do cp --preserve=all "$HOSTS_DIR"/{1,"$n"}/root/home/alice/join.token; done
  type_section "Form the cluster"
  type_section "Replace servers automatically"
  wait_until "the timer has created a token" 60 on 1 test -s /run/konsul-join-token/join.token
  on 1 grep --quiet '^konsul-join-v1' /run/konsul-join-token/join.token
  guide_end
}
