#!/usr/bin/env bats
# shellcheck disable=SC2030,SC2031,SC2154 # each test is a subshell; the helper sets root and bin
# scripts/backup, restore, recovery and rolling-upgrade with real nodes.

load helper

setup_file() {
  start_cluster 27100 --closed
  # An upgrade asks each server at its HTTP address.
  KONSUL_HTTP_TOKEN=$(ctl acl token create --management)
  export KONSUL_HTTP_TOKEN
  mkdir "$BATS_FILE_TMPDIR/kept"
}

setup() {
  export KONSULCTL=$STAGING_DIR/bin/konsulctl XDG_STATE_HOME=$BATS_TEST_TMPDIR
  KONSUL_HTTP_ADDR=$(servers)
  export KONSUL_HTTP_ADDR PATH=$STAGING_DIR/bin:$PATH
  kept=$BATS_FILE_TMPDIR/kept
}

script() { # its name, options
  run "$root/scripts/$1" "${@:2}"
  echo "$output"
}

says() { # exit code, text
  echo "$output"
  [ "$status" -eq "$1" ]
  [[ $output == *"$2"* ]]
}

@test "each script explains itself, and names what is wrong with its options" {
  for name in backup restore recovery rolling-upgrade smoke; do
    script "$name" --help
    says 0 "examples:"
    script "$name" --nonsense
    says 2 "--help"
    KONSULCTL=/nowhere/konsulctl script "$name" --dry-run --upgrade true --rollback true
    [ "$status" -eq 2 ] || says 3 "KONSULCTL"
  done
  KONSULCTL=/nowhere script backup --to "$kept"
  says 3 "set KONSULCTL"
  script backup --to "$BATS_TEST_TMPDIR/none"
  says 3 "is not a directory; create it, or use another one with --to"
  script backup --to "$kept" --room 999999999
  says 3 "MiB are free in"
  script backup --to "$kept" --server http://127.0.0.1:1
  says 3 "no server answers"
  script restore --cluster 00000000-0000-0000-0000-000000000000 "$kept"
  says 3 "nothing was changed"
  script restore --cluster "$(cluster_id)" "$kept/none.kbs"
  says 3 "does not exist"
}

@test "an unreachable server is reported with its remedy" {
  script restore --server http://127.0.0.1:1 --cluster any "$kept" --dry-run
  says 3 "no server answers"
  says 3 "specify one with --server"
  script rolling-upgrade --server http://127.0.0.1:1 --upgrade true --rollback true --dry-run
  says 3 "no server answers"
}

as_nobody() { # script, options
  run setpriv --reuid=65534 --regid=65534 --clear-groups env "$root/scripts/$1" "${@:2}"
  echo "$output"
}

@test "a missing permission is reported with the user who has it, and nothing is done" {
  [[ $UID == 0 ]] || skip "needs root, to run as another user"
  chmod 755 "$BATS_TEST_TMPDIR"
  install -m 600 /dev/null "$BATS_TEST_TMPDIR/mine"
  as_nobody backup --to "$kept"
  says 3 "$kept cannot be written to by nobody; run this as its owner, or use another one with --to"
  as_nobody backup --to /tmp --recipient age1 --identity "$BATS_TEST_TMPDIR/mine"
  says 3 "cannot be read by nobody; run this as its owner"
  as_nobody restore --cluster "$(cluster_id)" "$BATS_TEST_TMPDIR/mine"
  says 3 "cannot be read by nobody; run this as its owner, or use another archive"
  as_nobody recovery --config "$BATS_TEST_TMPDIR/mine" --dry-run
  says 3 "cannot be read by nobody; run this as its owner, or use another file with --config"
  as_nobody recovery --config "$STAGING_DIR/n1.toml" --dry-run
  says 1 "Permission denied"
  as_nobody rolling-upgrade --upgrade true --rollback true --state "$BATS_TEST_TMPDIR/state" --backup-age 0
  says 3 "cannot be written by nobody; use another file with --state"
}

@test "missing space is reported before anything is done, or leaves nothing" {
  [[ $UID == 0 ]] || skip "needs root, to make a small disk"
  small=$BATS_TEST_TMPDIR/small
  mkdir "$small"
  mount -t tmpfs -o size=128k tmpfs "$small"
  head -c 400000 /dev/urandom >"$BATS_TEST_TMPDIR/big"
  ctl kv put big - <"$BATS_TEST_TMPDIR/big"
  script backup --to "$small"
  told=$output status_room=$status
  script backup --to "$small" --room 0
  full=$output status_full=$status left=$(find "$small" -type f)
  ctl snapshot save "$BATS_TEST_TMPDIR/a.kbs"
  script restore --backup-to "$small" --cluster "$(cluster_id)" "$BATS_TEST_TMPDIR/a.kbs"
  told_restore=$output status_restore=$status
  cat /dev/zero >"$small/zero" 2>/dev/null || true
  script rolling-upgrade --upgrade true --rollback true --backup-age 0 --state "$small/state"
  [[ ! -e $small/state ]] && begun=no || begun=yes
  umount "$small"
  ctl kv delete big
  says 3 "cannot write $small/state; free some space"
  [ "$begun" = no ]
  output=$told_restore status=$status_restore
  says 3 "64 are needed; free some space, or use another directory with --backup-to"
  [ "$status_room" -eq 3 ]
  [[ $told == *"64 are needed; free some space, or use another directory with --to"* ]]
  [ "$status_full" -eq 1 ]
  [[ $full == *"No space left on device"* ]]
  [ -z "$left" ]
}

@test "the progress of another cluster's upgrade is refused" {
  printf '%s\n' "00000000-0000-0000-0000-000000000000 true" "done n1" >"$BATS_TEST_TMPDIR/state"
  script rolling-upgrade --upgrade true --rollback true --backup-age 0 --state "$BATS_TEST_TMPDIR/state" --dry-run
  says 3 "another upgrade is in progress, of cluster 00000000-"
}

@test "a backup is saved, verified and reported; a dry run does nothing" {
  ctl kv put color blue
  script backup --to "$kept" --dry-run
  says 0 "would save cluster"
  [ -z "$(ls -A "$kept")" ]
  script backup --to "$kept"
  [ "$status" -eq 0 ]
  [ "$(ctl --json snapshot list "$kept" | jq length)" -eq 1 ]
  [ "$(ctl --json snapshot status | jq -r .verified.index)" -gt 0 ]
}

@test "the newest backup replaces the state, after a backup of the current state" {
  ctl kv put color red
  script restore "$kept" --dry-run
  [ "$status" -eq 0 ]
  [ "$(ctl kv get color)" = red ]
  script restore "$kept" --backup-to "$kept" --cluster "$(cluster_id)"
  says 0 "hold the same state"
  [ "$(ctl kv get color)" = blue ]
  [ "$(ctl --json snapshot list "$kept" | jq length)" -eq 2 ]
}

@test "a damaged archive changes nothing, with code 4" {
  cp "$(ctl --json snapshot list "$kept" | jq -r '.[0].file')" "$BATS_TEST_TMPDIR/bad.kbs"
  printf '\xff' | dd of="$BATS_TEST_TMPDIR/bad.kbs" bs=1 seek=200 conv=notrunc status=none
  script restore --cluster "$(cluster_id)" --no-backup "$BATS_TEST_TMPDIR/bad.kbs"
  [ "$status" -eq 4 ]
  [ "$(ctl kv get color)" = blue ]
}

upgrade() { script rolling-upgrade --backup-age 0 --soak 2 --gate 20 "$@"; }

@test "an upgrade is planned with the leader last, and refused while a precondition does not hold" {
  leader=$(ctl --json cluster status | jq -r .leader.name)
  upgrade --upgrade true --rollback true --dry-run
  [ "$status" -eq 0 ]
  [[ $(tail -n 1 <<<"$output") == "would upgrade $leader "* ]]
  # On a fast machine, the last backup is younger than this limit.
  verified=$(date -d "$(ctl --json snapshot status | jq -r .verified.time)" +%s)
  until [ $(($(date +%s) - verified)) -gt 1 ]; do sleep 0.2; done
  script rolling-upgrade --upgrade true --rollback true --backup-age 1
  says 3 "no backup was verified within 1 s"
  script rolling-upgrade --package "$BATS_TEST_TMPDIR/none.deb" --old-package "$BATS_TEST_TMPDIR/none.deb"
  says 3 "does not exist; build it with scripts/package"
  env_ stop n3
  until ! ctl autopilot health; do sleep 0.2; done
  upgrade --upgrade true --rollback true
  says 3 "not every node is healthy"
  env_ start
  until ctl autopilot health; do sleep 0.2; done
}

@test "an unhealthy first node gets its old binary back, and no other is touched" {
  mkdir "$BATS_TEST_TMPDIR/broken"
  printf '#!/bin/sh\nexit 1\n' | tee "$BATS_TEST_TMPDIR/broken/konsuld" >"$BATS_TEST_TMPDIR/broken/konsulctl"
  chmod 755 "$BATS_TEST_TMPDIR" "$BATS_TEST_TMPDIR/broken" "$BATS_TEST_TMPDIR/broken"/*
  record="echo \$NODE >>'$BATS_TEST_TMPDIR/touched'"
  upgrade --gate 5 --upgrade "$record; timeout 10 '$root/scripts/env' --bin '$BATS_TEST_TMPDIR/broken' program \$NODE" \
    --rollback "'$root/scripts/env' --bin '$STAGING_DIR/bin' program \$NODE"
  says 6 "runs the old version again and is healthy"
  [ "$(wc -l <"$BATS_TEST_TMPDIR/touched")" -eq 1 ]
  env_ status
}

@test "an interrupted upgrade under load continues, and no acknowledged write is lost" {
  new=${STAGING_NEW_BIN:-$STAGING_DIR/bin}
  "$KONSULCTL" bench put --spread --clients 8 --rate 200 --duration 35s --prefix up/ --acked "$BATS_TEST_TMPDIR/acked" >"$BATS_TEST_TMPDIR/load" 2>&1 &
  load=$!
  # The upgrade of the second node fails at first.
  may="echo \$NODE >>'$BATS_TEST_TMPDIR/turns'; test -e '$BATS_TEST_TMPDIR/all' || test \"\$(wc -l <'$BATS_TEST_TMPDIR/turns')\" -lt 2"
  step="'$root/scripts/env' --bin '$new' program \$NODE"
  back="'$root/scripts/env' --bin '$STAGING_DIR/bin' program \$NODE"
  upgrade --upgrade "$may && $step" --rollback "$back" --state "$BATS_TEST_TMPDIR/state"
  says 6 "runs the old version again"
  upgrade --upgrade "$step" --rollback "$back" --state "$BATS_TEST_TMPDIR/state"
  says 3 "another upgrade is in progress"
  touch "$BATS_TEST_TMPDIR/all"
  upgrade --upgrade "$may && $step" --rollback "$back" --state "$BATS_TEST_TMPDIR/state"
  says 0 "already runs the new version"
  says 0 "all servers run the new version"
  [ ! -e "$BATS_TEST_TMPDIR/state" ]
  wait "$load"
  cat "$BATS_TEST_TMPDIR/load"
  ctl bench check --acked "$BATS_TEST_TMPDIR/acked"
  ctl upgrade finalize
  ctl cluster compare
}

@test "one node continues when the others are lost, once each of them was named" {
  id=$(cluster_id)
  until env_ status; do sleep 0.2; done
  script recovery --config "$STAGING_DIR/n1.toml" --dry-run
  says 3 "is a working member of its cluster"
  env_ stop
  script recovery --config "$STAGING_DIR/n1.toml" --dry-run
  says 0 "would make this node the only voter"
  script recovery --config "$STAGING_DIR/n1.toml" --cluster "$id" --dead n2
  says 3 "according to the plan, n3 is lost"
  script recovery --config "$STAGING_DIR/n1.toml" --cluster 00000000-0000-0000-0000-000000000000 --dead n2 --dead n3
  says 3 "nothing was changed"
  # A copy of the data, to test operations that must not change the original.
  if [[ $UID == 0 ]]; then
    copy=$BATS_TEST_TMPDIR/copy
    mkdir "$copy"
    cp -a "$STAGING_DIR/n1/data" "$BATS_TEST_TMPDIR/"
    mount -t tmpfs -o "size=$(($(du -sk "$BATS_TEST_TMPDIR/data" | cut -f 1) + 512))k" tmpfs "$copy"
    cp -a "$BATS_TEST_TMPDIR/data" "$copy/"
    sed "s:$STAGING_DIR/n1/data:$copy/data:" "$STAGING_DIR/n1.toml" >"$BATS_TEST_TMPDIR/copy.toml"
    script recovery --config "$BATS_TEST_TMPDIR/copy.toml" --cluster "$id" --dead n2 --dead n3
    full=$output status_full=$status left=$(ls "$copy/data")
    umount "$copy"
    [ "$status_full" -eq 3 ]
    [[ $full == *"No space left on device"*"nothing was changed"* && $left != *before-recovery* ]]
    sed "s:$STAGING_DIR/n1/data:$BATS_TEST_TMPDIR/data:" "$STAGING_DIR/n1.toml" >"$BATS_TEST_TMPDIR/copy.toml"
    script recovery --config "$BATS_TEST_TMPDIR/copy.toml" --cluster "$id" --dead n2 --dead n3 --start false
    says 7 "the cluster was recovered, but this command did not start the node: false"
    diff --recursive "$STAGING_DIR/n1/data/raft" "$BATS_TEST_TMPDIR/data/before-recovery-e1/raft"
  fi
  # While a majority exists, a recovery is refused.
  script recovery --config "$STAGING_DIR/n1.toml" --cluster "$id" "$STAGING_DIR/n2/data"
  [ "$status" -eq 3 ]
  url=unix://$(env_ json | jq -r '.nodes[0].admin_socket')
  script recovery --config "$STAGING_DIR/n1.toml" --cluster "$id" --dead n2 --dead n3 --server "$url" \
    --start "chown -R --reference='$STAGING_DIR/n1' '$STAGING_DIR/n1'; . '$root/scripts/lib/staging.bash'; dir='$STAGING_DIR'; read_mark; start_node 1"
  says 0 "the node leads"
  "$KONSULCTL" --server "$url" kv put after recovery
}
