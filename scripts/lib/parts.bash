# Runs the parts of a step that a second try can repeat alone: Rust tests by name, bats files, and the commands of other runners.
#
# A part that fails is recorded in the file $FAILED_PARTS, and the step continues. So a step that reaches its end has run everything, and the
# file is all that a second try has to repeat. Every other failure ends the step, and scripts/test then discards the file.
# Each line begins with "timeout" if only waits have run out of time, and otherwise with "failure". CI repeats only timeouts.
# In a second try, the file $ONLY_PARTS has the parts to run.
# shellcheck shell=bash

# The exit code of a runner in Python if all of its failures were timeouts: EX_TEMPFAIL of sysexits.h.
TIMED_OUT=75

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

# is_rust_timeout OUTPUT TEST: returns whether this test has panicked, and every panic in the output is a timeout or follows from another
# panic. All panics count, because the output does not say to which test a thread belongs.
is_rust_timeout() {
  awk -v thread="thread '$2' " '
    function is_timeout() {
      # The first form is that of daemon/tests/support/wait.rs. The others are the error of one request that got no response in time, as
      # unwrap and expect print it. An assertion would quote the whole result.
      return /^waited [0-9.]+ s for this: / || /^called `Result::unwrap\(\)` on an `Err` value: .*broken off: timed out"$/ ||
        (!/^assertion |Err\(/ && /(Kind\(TimedOut\)\)|kind: WouldBlock, message: "[^"]*" [}]\)?|Elapsed\(\(\)\))$/)
    }
    function is_consequence() { return /^(a scoped thread panicked|the repeated work has failed)$|: (Any|PoisonError) [{] \.\. [}]$/ }
    is_message && is_timeout() { timeouts++ }
    is_message && !is_timeout() && !is_consequence() { others++ }
    { is_message = /panicked at / }
    is_message && index($0, thread) { own++ }
    END { exit !(own && timeouts && !others && !is_message) }' "$1"
}

# is_bats_timeout OUTPUT: returns whether every test that failed did so in wait_until. bats names that place in the line after the test.
# A teardown prints "FAILED" for the errors of clients that the test has not judged yet. A test that was killed has no line of its own.
is_bats_timeout() {
  awk '
    follows_failure && /^# \(from function .wait_until. in / { timeouts++ }
    { follows_failure = /^not ok /; failures += follows_failure }
    /^# (FAILED |bats warning: Executed )/ { others++ }
    END { exit !(failures && timeouts == failures && !others) }' "$1"
}

# is_playwright_timeout OUTPUT: returns whether every test that failed in this TAP of Node.js did so in a wait of Playwright.
is_playwright_timeout() {
  awk '
    /^ *not ok / { failures++ }
    /^ +name: .TimeoutError.$/ { timeouts++ }
    END { exit !(failures && timeouts == failures) }' "$1"
}

# is_python_timeout OUTPUT EXIT_CODE
is_python_timeout() { [[ $2 -eq $TIMED_OUT ]]; }

# record_part PART IS_TIMEOUT OUTPUT ARGUMENT: records a failed part. The function IS_TIMEOUT decides its kind, unless a daemon has panicked.
# A failed test prints the end of the logs of its daemons.
record_part() {
  local kind=failure
  if "${@:2}" && ! grep --quiet 'panicked; the process aborts' "$3"; then kind=timeout; fi
  echo "$kind $1" >>"$FAILED_PARTS"
}

# Prints the parts that a second try repeats.
parts_to_repeat() { cut --delimiter=' ' --fields=2- "$ONLY_PARTS"; }

# run_part PART IS_TIMEOUT COMMAND...: runs a command as one part. If it fails, the function IS_TIMEOUT gets its output and exit code.
run_part() {
  local output=$FAILED_PARTS.output
  [[ -z $ONLY_PARTS ]] || grep --quiet --line-regexp --fixed-strings "$1" <(parts_to_repeat) || return 0
  echo "--- $1"
  "${@:3}" 2>&1 | tee "$output" || record_part "$1" "$2" "$output" "${PIPESTATUS[0]}"
}

# rust_parts TARGET... [-- FILTER...]: like run_tests.
rust_parts() {
  local output=$FAILED_PARTS.output targets=() names failed name
  rust_calls=$((${rust_calls:-0} + 1))
  if [[ -z $ONLY_PARTS ]]; then
    run_tests "$@" 2>&1 | tee "$output" && return
    failed=$(failed_tests_in "$output") || return
    for name in $failed; do record_part "rust-$rust_calls $name" is_rust_timeout "$output" "$name" || return; done
    return
  fi
  mapfile -t names < <(parts_to_repeat | sed --quiet "s/^rust-$rust_calls //p")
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
# A file that runs once for each value of SETUP is a part each time. With BRIEF, the tests with the tag before-release are left out.
bats_parts() {
  local file
  for file in "${@:2}"; do
    run_part "bats $file${SETUP:+ $SETUP}" is_bats_timeout "$1" bats --tap --timing ${BRIEF:+--filter-tags '!before-release'} "$file" || return
  done
}
