#!/usr/bin/env bats
# The second try of .ci/run, in a small project with real cargo and bats. A file in $PLANTED makes the test with its name fail once: with a
# timeout, or in the way that its extension names.

setup_file() {
  local repo=$BATS_TEST_DIRNAME/../.. name
  export PROJECT=$BATS_FILE_TMPDIR/project
  mkdir -p "$PROJECT"/{.ci,scripts/lib,tests}
  cd "$PROJECT" || return
  # Of the first tier, which the real script runs as another user, nothing is needed here.
  sed 's/as_ordinary_user cargo test/true/' "$repo/.ci/run" >.ci/run
  sed 's/^CHECKS=.*/CHECKS=(production)/; s/^logs=/REST=(mixed)\n&/' "$repo/scripts/test" >scripts/test
  chmod +x .ci/run scripts/test
  cp "$repo"/scripts/lib/{cache,steps,parts}.bash scripts/lib
  cat >>scripts/lib/steps.bash <<'END'
NEEDS=()
step_production() { :; }
step_mixed() {
  rust_parts --test one --test two && rust_parts --test one -- slow --ignored --nocapture &&
    ! rm "$PLANTED/command" 2>/dev/null && bats_parts command x.bats y.bats && run_part other is_python_timeout sh other
}
END
  printf '[package]\nname = "planted"\nedition = "2021"\n[workspace]\n' >Cargo.toml
  cp "$repo/daemon/tests/support/wait.rs" .
  cat >run.rs <<'END'
#[path = "wait.rs"] mod wait;
fn run(name: &str) {
    use std::io::Write as _;
    let dir = std::path::PathBuf::from(std::env::var("PLANTED").unwrap());
    let mut ran = std::fs::File::options().append(true).create(true).open(dir.join("ran")).unwrap();
    ran.write_all(format!("{name}\n").as_bytes()).unwrap();
    let is_planted = |kind: &str| std::fs::remove_file(dir.join(format!("{name}{kind}"))).is_ok();
    if is_planted(".crash") { std::process::exit(9) }
    if is_planted(".litter") { std::fs::write(std::env::temp_dir().join(name), "").unwrap() }
    let time_out = || wait::wait_within(std::time::Duration::ZERO, "nothing", || wait::ensure(false, "planted"));
    if is_planted(".before") { std::thread::spawn(|| assert_eq!(1, 2)).join().unwrap_err(); }
    if is_planted(".thread") { std::thread::spawn(time_out).join().unwrap() }
    if is_planted(".request") {
        let socket = std::os::unix::net::UnixDatagram::pair().unwrap();
        socket.0.set_read_timeout(Some(std::time::Duration::from_millis(1))).unwrap();
        wait::retry_on_eintr(|| socket.0.recv(&mut [0])).expect("a reply");
    }
    if is_planted(".panic") { println!("n2: panicked; the process aborts") }
    assert!(!is_planted(".quote"), "a write was refused: Err(Broken(Kind(TimedOut)))");
    if is_planted("") || is_planted(".again") { time_out() }
    assert!(!is_planted(".wrong"), "a wrong result that quotes: waited 1.0 s for this: nothing");
}
END
  echo 'include!("../run.rs"); #[test] fn a() { run("a") } #[test] fn ab() { run("ab") } #[test] #[ignore] fn slow() { run("slow") }' >tests/one.rs
  echo 'include!("../run.rs"); mod m { #[test] fn c() { super::run("c") } }' >tests/two.rs
  for name in x y; do
    sed --quiet '/^wait_until() {/,/^}/p' "$repo/packaging/tests/hosts.bash" >$name.bats
    # bats would take a line of this file that begins like a test for one of its own.
    sed "s/NAME/$name/g; s/^test/@&/" >>$name.bats <<'END'
is_planted() { rm "$PLANTED/$1"; }
is_absent() { ! is_planted NAME && ! is_planted NAME.again; }
test "NAME before" {
  ! is_planted NAME.killed || kill -KILL $BASHPID
  ! is_planted NAME.before
}
test "NAME" {
  echo NAME >>"$PLANTED/ran"
  [[ ! -e $PLANTED/NAME.skip ]] || skip planted
  ! is_planted NAME.clients || echo "FAILED requests"
  is_absent || wait_until nothing 0 false
  ! is_planted NAME.wrong || { run wait_until nothing 0 false; echo "$output"; false; }
}
END
  done
  # shellcheck disable=SC2016 # a script
  echo '! rm "$PLANTED/other" || exit 75; ! rm "$PLANTED/other.wrong"' >other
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

@test "only the tests and files that timed out are repeated, and everything after them has run" {
  ci "a c x" 0 "a a ab c c slow x x y"
  [[ $output == *"test m::c ... FAILED"*"with a second try of: mixed" ]]
  ci "slow other" 0 "a ab c slow slow x y"
  ci "a.thread c.request" 0 "a a ab c c slow x y"
}

@test "a wrong result fails the run at once" {
  local planted
  for planted in a.wrong a.quote slow.wrong x.wrong other.wrong; do
    ci $planted 1 "a ab c slow x y"
    [[ $output == *"because mixed has a failure that is not a timeout" ]]
  done
}

@test "a timeout does not hide a wrong result, of the same test or of another one" {
  local planted
  for planted in "a.before a" "slow.before slow" "x.before x" "a c.wrong" "a y.wrong" "a.panic a" "x.clients x" "x.killed x"; do
    ci "$planted" 1 "a ab c slow x y"
  done
}

@test "a second failure fails the run, and the next run includes all tests" {
  ci "a a.again" 1 "a a ab c slow x y"
  ci "x x.again" 1 "a ab c slow x x y"
  ci "" 0 "a ab c slow x y"
}

@test "a failure that names no test is not a timeout" {
  ci "a c.crash" 1 "a ab c"
  ci "a command" 1 "a ab c slow"
  ci "a c.litter" 1 "a ab c slow x y"
}

@test "a skip in a file that is not repeated fails the run" {
  ci "x y.skip" 1 "a ab c slow x y"
  [[ $output == *"because this was skipped: mixed y: planted"* ]]
}
