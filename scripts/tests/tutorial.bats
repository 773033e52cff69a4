#!/usr/bin/env bats
# scripts/demo --keep, and daemon/docs/tutorial.md as it is typed, by a user who is not root.

load ../lib/transcript

# These commands change nothing, and show a state that may take a moment to arrive. So they are repeated until their output is right.
LOOKS='^(cat|dig|curl) |konsulctl .*(status|services web|sessions list|nodes|health --live|kv get .*)$'

setup() {
  local root=$BATS_TEST_DIRNAME/../..
  # The user may be unable to read the repository, and so gets a copy.
  home=$BATS_TEST_TMPDIR/home
  install -D --target-directory="$home/scripts" "$root/scripts/demo"
  install -D --target-directory="$home/bin" "${STAGING_BIN:-$root/target/debug}"/konsul{d,ctl}
  transcript_split "$root/daemon/docs/tutorial.md" "$home/steps"
  as_user=(env --ignore-environment --chdir="$home" PATH=/usr/bin:/bin HOME="$home" TMPDIR="$home")
  if [[ $EUID -eq 0 ]]; then
    chmod a+x "$BATS_RUN_TMPDIR" "${BATS_TEST_TMPDIR%/*}" "$BATS_TEST_TMPDIR"
    chown --recursive nobody "$home"
    as_user+=(setpriv --reuid nobody --regid "$(id --group nobody)" --clear-groups)
  fi
}

teardown() {
  [[ -n ${BATS_TEST_COMPLETED:-} ]] || tail --lines=5 "$home"/konsul-demo.*/*.log || true
  [[ -z ${terminal:-} ]] || kill -- "-$terminal" || true
  [[ -z ${demo:-} ]] || stop_demo
}

wait_until() {
  local end=$((SECONDS + 120))
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < end)) || { "$@" || return 1; }
    sleep 0.2
  done
}

# start_demo OUTPUT OPTION...
start_demo() {
  "${as_user[@]}" scripts/demo --bin bin "${@:2}" >"$1" 2>"$1.errors" 3>&- &
  demo=$!
}

stop_demo() {
  local pid=$demo
  demo=
  kill "$pid"
  wait "$pid"
}

# Starts the shell of the second terminal, in a process group of its own.
open_terminal() {
  mkfifo "$BATS_TEST_TMPDIR"/{keyboard,prompt}
  setsid "${as_user[@]}" bash <"$BATS_TEST_TMPDIR/keyboard" >"$BATS_TEST_TMPDIR/prompt" 2>/dev/null 3>&- &
  terminal=$!
  exec {keyboard}>"$BATS_TEST_TMPDIR/keyboard" {prompt}<"$BATS_TEST_TMPDIR/prompt"
}

# Types the command of step $1 into the terminal, and compares its output.
type_step() {
  printf '{ . %q; } </dev/null >%q 2>&1; echo\n' "$1/command" "$1/output" >&"$keyboard"
  read -r -u "$prompt"
  is_as_shown "$1"
}

has_no_nodes() { ! find /proc/[0-9]*/exe -lname "$home/bin/konsuld" 2>/dev/null | grep .; }

@test "the tutorial works as typed and shows the real output, and the demo leaves nothing behind" {
  local steps=("$home"/steps/*) step command
  [[ ${#steps[@]} -gt 40 && $(<"${steps[0]}/command") == "scripts/demo --keep" ]]
  start_demo "${steps[0]}/output" --keep
  wait_until is_as_shown "${steps[0]}"
  # The reader pastes this line from the output.
  grep --only-matching 'cd .*' "${steps[0]}/output" >"${steps[1]}/command"
  open_terminal
  for step in "${steps[@]:1}"; do
    command=$(<"$step/command")
    echo "\$ $command"
    if [[ $command =~ $LOOKS ]]; then wait_until type_step "$step"; else type_step "$step"; fi
  done
  stop_demo
  has_no_nodes
  [[ -z $(find "$home" -name 'konsul-demo.*') ]]
}

is_ready() { "$home/bin/konsulctl" --server "$1" health --ready; }

@test "the JSON of the demo names existing files, and a server joins" {
  local dir=$home/two json=$BATS_TEST_TMPDIR/json
  start_demo "$json" --keep --json --nodes 2 --dir "$dir" --port-base 22500
  wait_until jq --exit-status --slurp '.[0].nodes | length == 2' "$json"
  jq --raw-output '.nodes[] | .data_dir, .log, .config' "$json" | xargs ls -d
  jq --raw-output '.tls | .ca, .nodes[][]' "$json" | xargs ls
  "$home/bin/konsulctl" --server "unix://$(jq --raw-output '.nodes[0].admin_socket' "$json")" cluster generate-token >"$dir/token"
  chmod a+r "$dir/token"
  "${as_user[@]}" "$home/bin/konsuld" --config "$dir/n3.toml" --set "cluster.join_token_file=$dir/token" 2>"$dir/n3.log" 3>&- &
  wait_until is_ready 127.0.0.1:22503
  stop_demo
  has_no_nodes
  [[ -d $dir/n3 ]]
}

@test "the demo refuses a path that is too long for an admin socket" {
  run "${as_user[@]}" scripts/demo --bin bin --dir "$home/$(printf 'long-%.0s' {1..22})"
  [[ $status -eq 2 && $output == *"choose a shorter one with --dir" ]]
}
