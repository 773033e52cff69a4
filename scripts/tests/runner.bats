#!/usr/bin/env bats
# scripts/test and .ci/run, in a small project with the steps a, b and c. A file in $PLANTED, such as b.fail, changes what its step does.

setup() {
  local repo=$BATS_TEST_DIRNAME/../..
  PLANTED=$BATS_TEST_TMPDIR/planted
  mkdir -p "$PLANTED" "$BATS_TEST_TMPDIR"/project/{.ci,scripts,src}
  cd "$BATS_TEST_TMPDIR/project" || return
  cp --recursive "$repo"/scripts/{test,lib} scripts
  cp "$repo/.ci/run" .ci
  echo target >.gitignore
  echo first >src/code
  git init --quiet
  echo 'GATE=("a b" c) ALL=(a "b + c")' >>scripts/lib/plan.bash
  cat >>scripts/lib/steps.bash <<'END'
planted() {
  echo "$1" >>"$PLANTED/ran"
  [[ ! -e $PLANTED/$1.hang ]] || { setsid sleep 1000 & echo $! >"$PLANTED/sleeper" && wait; }
  [[ ! -e $PLANTED/$1.skip ]] || skip planted
  [[ ! -e $PLANTED/$1.partly ]] || echo "SKIPPED one_test: planted"
  [[ ! -e $PLANTED/$1.empty ]] || echo 1..0
  [[ ! -e $PLANTED/$1.litter ]] || touch "$TMPDIR/litter"
  [[ ! -e $PLANTED/$1.edit ]] || echo edited >src/code
  [[ ! -e $PLANTED/$1.fail ]]
}
step_a() { planted a; }
step_b() { planted b; }
step_c() { planted c; }
END
}

# Runs a command in place of this shell, without the variables of the run that this file is part of.
apart() { exec env -i PATH="$PATH" TMPDIR="$BATS_TEST_TMPDIR" PLANTED="$PLANTED" TEST_CACHE= "$@" 3>&-; }

# runs PLANTED CODE RAN COMMAND...: checks the exit code of the command, and the steps that it has run, in alphabetical order.
runs() {
  local name
  rm -f "$PLANTED"/*
  for name in ran $1; do touch "$PLANTED/$name"; done
  run apart "${@:4}"
  echo "$output"
  [[ "$status: $(sort "$PLANTED/ran" | xargs)" == "$2: $3" ]]
}

outcome_of() { awk -v step="$1" '$1 == step { print $2 ($2 == "not" ? " run" : "") }' target/test-logs/summary; }

wait_until() {
  local end=$((SECONDS + 60))
  until "$@"; do
    ((SECONDS < end)) || return 1
    sleep 0.1
  done
}

has_ended() { [[ $(ps --format stat= --pid "$1") != [^Z]* ]]; }

# Starts `all`, and sends it this signal while b is running and c has passed.
interrupt() {
  local runner
  touch "$PLANTED/b.hang"
  apart scripts/test all >"$BATS_TEST_TMPDIR/output" 2>&1 &
  runner=$!
  wait_until test -s "$PLANTED/sleeper"
  wait_until grep --quiet "end of c" "$BATS_TEST_TMPDIR/output"
  kill "-$1" $runner
  wait $runner || true
  wait_until has_ended "$(<"$PLANTED/sleeper")"
}

@test "the gate runs each step once in every run, and ends at the first failure" {
  runs "" 0 "a b c" .ci/run
  [[ ${lines[-1]} == "steps: 3 passed, 0 failed, 0 skipped" ]]
  runs b.fail 1 "a b" .ci/run
  [[ "$(outcome_of a), $(outcome_of b), $(outcome_of c)" == "ok, FAILED, not run" ]]
}

@test "a skipped step or test fails CI, but not a run by hand" {
  runs b.skip 1 "a b c" .ci/run
  runs b.partly 1 "a b c" .ci/run
  runs b.skip 0 "a b c" scripts/test
  [[ $output == *"skipped: b all: planted"* ]]
}

@test "a step that leaves a file behind fails" { runs a.litter 1 a scripts/test a; }

@test "after SIGKILL, the running step ends, and all continues with it" {
  interrupt KILL
  runs "" 0 b scripts/test all
  [[ $(grep --count "in an earlier run" <<<"$output") == 2 ]]
  runs "" 0 "" scripts/test all
}

@test "an interrupted run lists what has not run" {
  interrupt TERM
  [[ "$(outcome_of a), $(outcome_of b), $(outcome_of c)" == "ok, not run, ok" ]]
  runs "" 0 b scripts/test all
}

@test "all runs a step again that has failed or was skipped, also in part" {
  runs "a.partly b.fail c.skip" 1 "a b c" scripts/test all
  runs "" 0 "a b c" scripts/test all
  runs "" 0 "" scripts/test all
}

@test "all starts over after a change of a file, but not after its commit" {
  runs "" 0 "a b c" scripts/test all
  echo second >src/code
  runs "" 0 "a b c" scripts/test all
  git add --all
  git -c user.name=Test -c user.email=test@localhost commit --quiet --message=Commit
  runs "" 0 "" scripts/test all
  touch src/new
  runs "" 0 "a b c" scripts/test all
  rm src/new
  runs "" 0 "" scripts/test all
}

@test "a step does not count if a file has changed meanwhile" {
  runs a.edit 1 a scripts/test all
  [[ $output == *"these files have changed: src/code"* ]]
  echo first >src/code
  runs "" 0 "a b c" scripts/test all
}

@test "a step of all fails at its time limit" {
  sed --in-place 's/^ALL_STEP_SECONDS_MAX=.*/ALL_STEP_SECONDS_MAX=1/' scripts/test
  echo 'ALL=(b)' >>scripts/lib/plan.bash
  runs b.hang 1 b scripts/test all
  [[ $output == *"b has exceeded the time limit"* ]]
}

@test "all refuses a setting with which it would test less" {
  runs "" 2 "" KEYS=1 scripts/test all
  runs "" 2 "" KONSUL_TEST_PATTERN=x scripts/test all
}

@test "a step fails if bats selects no test" { runs a.empty 1 a scripts/test a; }

@test "the help names every step and group, and --list accepts each" {
  local name help
  cd "$BATS_TEST_DIRNAME/../.."
  help=$(scripts/test --help)
  # shellcheck disable=SC2016 # the inner shell's
  for name in $(sed --quiet 's/^step_\(.*\)() .*/\1/p' scripts/lib/steps.bash) $(bash -c '. scripts/lib/plan.bash; echo "${!STEPS_OF[@]}"'); do
    echo "$name"
    grep --quiet --word-regexp -- "$name" <<<"$help"
    [[ $name == setup ]] || scripts/test --list "$name"
  done
  # shellcheck disable=SC2046 # steps are words
  scripts/test --list $(scripts/test --list all) $(scripts/test --list gate)
}
