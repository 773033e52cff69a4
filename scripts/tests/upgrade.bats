#!/usr/bin/env bats
# shellcheck disable=SC2154 # bats sets its own variables
# scripts/rolling-upgrade with packages, on three hosts that a fake ssh simulates.

setup() {
  root=$(cd "$BATS_TEST_DIRNAME/../.." && pwd)
  bin=${STAGING_BIN:-$root/target/debug}
  cd "$BATS_TEST_TMPDIR" || return
  export XDG_STATE_HOME=$BATS_TEST_TMPDIR HOSTS=$BATS_TEST_TMPDIR
  make_package 1
  make_package 2
  local host
  for host in n1.invalid n2.invalid n3.invalid; do echo 1 >"$host.version"; done
  jq -n '[range(1; 4) | {id: ., name: "n\(.)", rpc: "n\(.).invalid:8300", http: "", voter: true, lag: null, last_contact_ms: null,
    role: (if . == 1 then "leader" else "follower" end)}]' >peers.json
  jq -n --slurpfile members peers.json '{cluster_id: "c", has_quorum: true, failure_tolerance: 1, healthy: true, members: $members[0],
    leader: {id: 1, name: "n1", rpc: "", http: ""}, node: {id: 1, name: "n1", version: "1", role: "leader", term: 1, last_log_index: 1,
    commit_index: 1, applied_index: 1, snapshot_index: 0, last_contact_ms: 0, read_only: null}}' >status.json
  cat >ssh <<'END'
#!/usr/bin/env bash
# Simulates the host in the last but one argument, and runs the command in the last one.
line=${*: -1} host=${*: -2:1}
host=${host#*@}
case $line in
  *dpkg-query*) cat "$HOSTS/$host.version" ;;
  *"--json nodes"*) echo '[{"name": "web1", "address": "", "status": "passing", "services": 0, "kind": "agent", "version": "1.1.0"}]' ;;
  *"upgrade status"*) echo '{"cluster_version": 5, "newest": 5, "brings": [], "blocked": [], "members": []}' ;;
  *"cluster peers"*) cat "$HOSTS/peers.json" ;;
  *"cluster status"*) cat "$HOSTS/status.json" ;;
  *"snapshot status"*) printf '{"saved":null,"verified":{"time":"%s","index":1,"bytes":1,"took_ms":1}}' "$(date --utc +%Y-%m-%dT%H:%M:%SZ)" ;;
  *"sh -c "*)
    cat >"$HOSTS/$host.deb" && dpkg-deb --field "$HOSTS/$host.deb" Version >"$HOSTS/$host.version"
    echo "$host $(cat "$HOSTS/$host.version")" >>"$HOSTS/installed"
    ;;
  *"health --ready"*) [[ ! -e $HOSTS/broken || $(cat "$HOSTS/$host.version") == 1 ]] || { echo "not ready"; exit 1; } ;;
esac
END
  chmod +x ssh
}

make_package() { # version
  mkdir -p "tree$1/DEBIAN" "tree$1/usr/bin"
  printf '%s\n' "Package: konsul" "Version: $1" "Architecture: all" "Maintainer: Konsul <konsul@users.noreply.github.com>" \
    "Description: stand-in" >"tree$1/DEBIAN/control"
  printf '#!/bin/sh\nexec "%s/konsulctl" "$@"\n' "$bin" >"tree$1/usr/bin/konsulctl"
  chmod 755 "tree$1/usr/bin/konsulctl"
  dpkg-deb -Znone --root-owner-group --build "tree$1" "konsul_$1.deb" >/dev/null
}

upgrade() {
  run "$root/scripts/rolling-upgrade" --ssh "$PWD/ssh" --via n3.invalid --package konsul_2.deb --old-package konsul_1.deb --soak 0 --gate 1 "$@"
  echo "$output"
}

@test "each host gets the package over ssh, the leader last, and needs no konsulctl here" {
  ! command -v konsulctl || skip "there is one"
  upgrade --dry-run
  [ "$status" -eq 0 ]
  [ "${lines[-3]}" = "would upgrade n1 (n1.invalid) and watch it for 0 s" ]
  [ "${lines[-1]}" = "version 1.1.0 on 1 agent: web1" ]
  [ ! -e installed ]
  upgrade
  [ "$status" -eq 0 ]
  [[ $output == *"all servers run the new version. There is nothing to finalize"* ]]
  [ "$(cat installed)" = $'n2.invalid 2\nn3.invalid 2\nn1.invalid 2' ]
  cmp n1.invalid.deb konsul_2.deb
}

@test "a host whose new binary is not ready gets the old package, and no other host is touched" {
  export KONSULCTL=$bin/konsulctl
  touch broken
  upgrade --json
  [ "$status" -eq 6 ]
  [ "$(cat installed)" = $'n2.invalid 2\nn2.invalid 1' ]
  [ "$(grep -c '^{"step":"turn"' <<<"$output")" -eq 1 ]
  [ -z "$(find . -name 'konsul-rolling-upgrade-*')" ]
}
