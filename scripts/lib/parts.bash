# Runs the parts of a step that a second try can repeat alone: Rust tests by name, and bats files.
#
# A part that fails is recorded in the file $FAILED_PARTS, and the step continues. So a step that reaches its end has run everything, and the
# file is all that a second try has to repeat. Every other failure ends the step, and scripts/test then discards the file.
# In a second try, the file $ONLY_PARTS has the parts to run.
# shellcheck shell=bash

# Prints the failed tests in this output of `cargo test`. Fails unless they explain every failure: a test binary may also crash, or not compile.
failed_tests_in() {
  awk '
    /^running [0-9]+ tests?$/ { unfinished++ }
    /^failures:$/ { listed = 0; list = "" }
    /^    [A-Za-z0-9_:]+$/ { listed++; list = list $1 "\n" }
    /^test result: / { unfinished-- }
    /^test result: FAILED/ { unexplained--; is_wrong += listed != $6; names = names list }
    /^error: test failed, to rerun/ { unexplained++ }
    END {
      if (unfinished || unexplained || is_wrong || names == "") exit 1
      printf "%s", names
    }' "$1"
}

# rust_parts TARGET... [-- FILTER...]: like run_tests.
rust_parts() {
  local output=$FAILED_PARTS.output targets=() names
  rust_calls=$((${rust_calls:-0} + 1))
  if [[ -z $ONLY_PARTS ]]; then
    run_tests "$@" 2>&1 | tee "$output" && return
    failed_tests_in "$output" | sed "s/^/rust-$rust_calls /" >>"$FAILED_PARTS"
    return
  fi
  mapfile -t names < <(sed --quiet "s/^rust-$rust_calls //p" "$ONLY_PARTS")
  [[ ${#names[@]} -gt 0 ]] || return 0
  while [[ ${1:---} != -- ]]; do
    targets+=("$1")
    shift
  done
  run_tests "${targets[@]}" -- --exact --include-ignored --nocapture "${names[@]}" 2>&1 | tee "$output" || return
  # A name that matches no test would pass.
  awk -v wanted=${#names[@]} '/^test result: ok/ { passed += $4 } END { exit passed < wanted }' "$output" || {
    echo "error: not all of these tests ran: ${names[*]}"
    return 1
  }
}

# bats_parts WRAPPER FILE...: runs bats through the wrapper. A part is a whole file, because its tests may depend on each other.
# A file that runs once for each value of SETUP is a part each time.
bats_parts() {
  local file part
  for file in "${@:2}"; do
    part=$file${SETUP:+ $SETUP}
    [[ -z $ONLY_PARTS ]] || grep --quiet --line-regexp --fixed-strings "bats $part" "$ONLY_PARTS" || continue
    echo "--- $part"
    "$1" bats --timing "$file" || echo "bats $part" >>"$FAILED_PARTS" || return
  done
}
