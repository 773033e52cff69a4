#!/usr/bin/env bats
# The second try of .ci/run, in a small project with real cargo and bats. A file in $PLANTED makes the test with its name fail once.

setup_file() {
  local repo=$BATS_TEST_DIRNAME/../.. name
  export PROJECT=$BATS_FILE_TMPDIR/project
  mkdir -p "$PROJECT"/{.ci,scripts/lib,tests}
  cd "$PROJECT" || return
  # Of the first tier, which the real script runs as another user, nothing is needed here.
  sed 's/as_ordinary_user cargo test/true/' "$repo/.ci/run" >.ci/run
  sed 's/^CHECKS=.*/CHECKS=(production)/; s/^logs=/REST=(mixed)\n&/' "$repo/scripts/test" >scripts/test
  chmod +x .ci/run scripts/test
  cp "$repo"/scripts/lib/{steps,parts}.bash scripts/lib
  cat >>scripts/lib/steps.bash <<'END'
NEEDS=()
step_production() { :; }
step_mixed() {
  rust_parts --test one --test two && rust_parts --test one -- slow --ignored --nocapture &&
    ! rm "$PLANTED/command" 2>/dev/null && bats_parts command x.bats y.bats
}
END
  printf '[package]\nname = "planted"\nedition = "2021"\n[workspace]\n' >Cargo.toml
  cat >run.rs <<'END'
fn run(name: &str) {
    use std::io::Write as _;
    let dir = std::path::PathBuf::from(std::env::var("PLANTED").unwrap());
    let mut ran = std::fs::File::options().append(true).create(true).open(dir.join("ran")).unwrap();
    ran.write_all(format!("{name}\n").as_bytes()).unwrap();
    let is_planted = |kind: &str| std::fs::remove_file(dir.join(format!("{name}{kind}"))).is_ok();
    if is_planted(".crash") { std::process::exit(9) }
    if is_planted(".litter") { std::fs::write(std::env::temp_dir().join(name), "").unwrap() }
    assert!(!is_planted("") && !is_planted(".again"));
}
END
  echo 'include!("../run.rs"); #[test] fn a() { run("a") } #[test] fn ab() { run("ab") } #[test] #[ignore] fn slow() { run("slow") }' >tests/one.rs
  echo 'include!("../run.rs"); mod m { #[test] fn c() { super::run("c") } }' >tests/two.rs
  for name in x y; do
    printf '%s\n' "@test \"$name\" {" "echo $name >>\$PLANTED/ran" "[[ ! -e \$PLANTED/$name.skip ]] || skip planted" \
      "! rm \$PLANTED/$name && ! rm \$PLANTED/$name.again" "}" >$name.bats
  done
  cargo generate-lockfile --offline
}

# ci PLANTED CODE RAN: checks the exit code, and all runs of tests in alphabetical order.
ci() {
  local name planted
  planted=$(mktemp --directory --tmpdir="$BATS_TEST_TMPDIR")
  for name in $1; do touch "$planted/$name"; done
  run env -i PATH="${PATH#"$BATS_LIBEXEC:"}" RUSTUP_HOME="${RUSTUP_HOME:-$HOME/.rustup}" TMPDIR="$BATS_TEST_TMPDIR" PLANTED="$planted" \
    "$PROJECT/.ci/run" 3>&-
  echo "$output"
  [[ "$status: $(sort "$planted/ran" | xargs)" == "$2: $3" ]]
}

@test "only the failed tests and files are repeated, and everything after them has run" {
  ci "a c x" 0 "a a ab c c slow x x y"
  [[ $output == *"test m::c ... FAILED"*"with a second try of: mixed" ]]
  ci slow 0 "a ab c slow slow x y"
}

@test "a second failure fails the run, and the next run includes all tests" {
  ci "a a.again" 1 "a a ab c slow x y"
  ci "x x.again" 1 "a ab c slow x x y"
  ci "" 0 "a ab c slow x y"
}

@test "a failure that names no test repeats the step" {
  ci "a c.crash" 0 "a a ab ab c c slow x y"
  ci "a command" 0 "a a ab ab c c slow slow x y"
  ci "a c.litter" 0 "a a ab ab c c slow slow x x y y"
}

@test "a skip in a file that is not repeated fails the run" {
  ci "x y.skip" 1 "a ab c slow x y"
  [[ $output == *"because this was skipped: mixed y: planted"* ]]
}
