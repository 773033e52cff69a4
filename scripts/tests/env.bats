#!/usr/bin/env bats
# shellcheck disable=SC2154 # the helper sets root and bin
# scripts/env: creates, stops, starts and removes a private cluster.

load helper

setup_file() { start_cluster 26300; }

@test "a cluster is formed, has its own CA, and accepts writes" {
  run env_ status
  [ "$status" -eq 0 ]
  [ "$(grep -c ' ready$' <<<"$output")" -eq 3 ]
  ctl kv put a b
  [ "$(ctl kv get a)" = b ]
  ctl ca status
}

@test "stopped nodes are reported, with code 1, and start again with their data" {
  ctl kv put kept yes
  env_ stop n2
  run env_ status
  [ "$status" -eq 1 ]
  [[ $output == *"n2 "*"stopped"* ]]
  env_ start
  env_ status
  [ "$(ctl kv get kept)" = yes ]
}

@test "load writes, and reports its speed" {
  run env_ --duration 2s --clients 4 load
  echo "$output"
  [ "$status" -eq 0 ]
  [[ $output == *Longest\ gap* ]]
}

@test "logs prints only the logs of the named nodes" {
  run env_ logs n2
  [ "$status" -eq 0 ]
  [[ $output == "== n2: "* && $output != *"== n1"* ]]
}

@test "one more node waits to join, joins, and is gone again" {
  env_ add
  token=$(ctl --json cluster generate-token | jq -r .token)
  n4=unix://$(env_ json | jq -r '.nodes[3].admin_socket')
  "$STAGING_DIR/bin/konsulctl" --server "$n4" cluster join "$token"
  # The node learns of its own membership a moment later.
  until [[ $("$STAGING_DIR/bin/konsulctl" --server "$n4" cluster peers) == *n4* ]]; do sleep 0.1; done
  "$STAGING_DIR/bin/konsulctl" --server "unix://$(env_ json | jq -r '.nodes[0].admin_socket')" cluster remove n4
  run env_ drop n3
  [ "$status" -eq 2 ]
  env_ drop n4
  [ ! -e "$STAGING_DIR/n4" ]
  env_ status
}

@test "--dry-run changes nothing" {
  run env_ --dry-run reset
  [ "$status" -eq 0 ]
  [[ $output == "would stop"* ]]
  run env_ --dry-run stop
  env_ status
}

@test "each missing precondition is reported with its remedy, and code 3" {
  run env_ --dir "$BATS_TEST_TMPDIR/none" status
  [ "$status" -eq 3 ]
  [[ $output == *"scripts/env --dir $BATS_TEST_TMPDIR/none start"* ]]
  run env_ --dir "$BATS_TEST_TMPDIR/new" --bin /nowhere start
  [ "$status" -eq 3 ]
  [[ $output == *"cargo build"* ]]
  [ ! -e "$BATS_TEST_TMPDIR/new" ]
  run env_ --dir "$BATS_TEST_TMPDIR/new" --bin "$bin" --port-base 26300 start
  [ "$status" -eq 3 ]
  [[ $output == *"is in use; choose others with --port-base"* ]]
  mkdir "$BATS_TEST_TMPDIR/full"
  touch "$BATS_TEST_TMPDIR/full/mine"
  run env_ --dir "$BATS_TEST_TMPDIR/full" --bin "$bin" --port-base 26500 start
  [ "$status" -eq 3 ]
  [ -e "$BATS_TEST_TMPDIR/full/mine" ]
  run env_ --dir "$BATS_TEST_TMPDIR/full" reset
  [ "$status" -eq 3 ]
  [ -e "$BATS_TEST_TMPDIR/full/mine" ]
}

@test "missing space is reported with what is needed, and code 3" {
  [[ $UID == 0 ]] || skip "needs root, to make a small disk"
  mkdir "$BATS_TEST_TMPDIR/small"
  mount -t tmpfs -o size=8m tmpfs "$BATS_TEST_TMPDIR/small"
  run env_ --dir "$BATS_TEST_TMPDIR/small/new" --bin "$bin" --port-base 26500 start
  umount "$BATS_TEST_TMPDIR/small"
  [ "$status" -eq 3 ]
  [[ $output == *"8 MiB are free in $BATS_TEST_TMPDIR/small, 384 are needed; choose another with --dir" ]]
}

@test "a missing permission is reported with its remedy, and code 3" {
  as=(env)
  if [[ $UID == 0 ]]; then as=(setpriv --reuid=65534 --regid=65534 --clear-groups env); fi
  run "${as[@]}" "$root/scripts/env" --dir /proc/new --bin "$STAGING_DIR/bin" --port-base 26500 start
  [ "$status" -eq 3 ]
  [[ $output == *"is not a directory that can be written to; choose another with --dir" ]]
  [[ $UID == 0 ]] || skip "the rest needs root"
  run "${as[@]}" "$root/scripts/env" --dir "$STAGING_DIR" stop
  [ "$status" -eq 3 ]
  [[ $output == *"was started by another user"* ]]
  env_ status
}

@test "wrong usage is code 2" {
  for line in "" "begin" "--nodes 0 start" "--port-base x start" "--disk 5 start" "--what start" "stop n7"; do
    # shellcheck disable=SC2086 # words
    run env_ $line
    [ "$status" -eq 2 ]
  done
}

@test "reset leaves neither processes nor files" {
  mapfile -t pids < <(env_ json | jq -r '.nodes[].pid')
  env_ reset
  [ ! -e "$STAGING_DIR" ]
  for pid in "${pids[@]}"; do [ ! -e "/proc/$pid/exe" ]; done
}
