# The steps of scripts/test. The step NAME:ARGUMENT calls step_NAME with that argument.
#
# tidy reads this file to find the tests that no step runs. So a step names its bats files by their paths, and its tests in Rust as plain
# words after long_tests or ignored_tests.
# shellcheck shell=bash

# shellcheck source=scripts/lib/cache.bash
. scripts/lib/cache.bash
# shellcheck source=scripts/lib/conda.bash
. scripts/lib/conda.bash
# shellcheck source=scripts/lib/consul.bash
. scripts/lib/consul.bash
# shellcheck source=scripts/lib/moto.bash
. scripts/lib/moto.bash

# The exit code of a step that did not run.
SKIPPED=77

JAVA_FORMAT_VERSION=2.0.0

is_step() {
  case $1 in
    hosts:*) [[ -f packaging/tests/${1#*:}.bats ]] ;;
    setup:*) [[ -f packaging/tests/setups/${1#*:}.bash ]] ;;
    setup) false ;;
    *) declare -F "step_$1" >/dev/null ;;
  esac
}

# Ends the current step, which runs in a process of its own, with the outcome "skipped".
skip() {
  echo "SKIPPED all: $*"
  exit $SKIPPED
}

# Debian 12 lacks micromamba, and its Go is too old.
need_go() {
  command -v go >/dev/null || skip "needs Go $(sed --quiet 's/^go //p' daemon/tests/clients/go_client/go.mod) or newer, for example from https://go.dev/dl"
}
need_micromamba() { command -v micromamba >/dev/null || skip "needs micromamba, to install $1 from conda-forge"; }

run_tests() { cargo test --locked --no-fail-fast "$@"; }
long_tests() { run_tests --test long -- "$@"; }
ignored_tests() { run_tests --test long -- --ignored --nocapture "$@"; }

step_fmt() { cargo fmt --all --check; }
# Cargo selects the tests of the long tier only by name or pattern, and ignores both beside --tests.
step_build() {
  # target/debug alone proves nothing, because tidy creates it.
  [[ -d target/debug/build/tokio ]] || cache_restore debug || echo "scripts/test: compiling all dependencies"
  run_tests --no-run --lib --bin konsulctl --test '*' && cache_store debug < <(compiled_dependencies)
}
step_tidy() { run_tests --package konsul-tidy; }
# Runs at the lowest priority, so that it takes only the time in which the hosts wait. The kernel may compare sessions instead of processes.
step_clippy() {
  renice --priority 19 --pid $BASHPID >/dev/null
  [[ ! -e /proc/self/autogroup ]] || echo 19 >/proc/self/autogroup
  WITH_RUSTDOC=1 RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/lib/lint run_tests --no-run --lib --bin konsulctl --test '*'
}
# With examples among its targets, cargo selects the same features of the dependencies as for tests. etcd-load needs a feature of its own.
step_plain() {
  RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/lib/lint cargo build --locked --no-default-features --features konsulctl/etcd-load \
    --bin konsuld --bin etcd-load --examples
}
# With these assertions, openraft validates its state at each access. The other tests of the simulator have mutants, which may break it.
step_openraft() { run_tests --config profile.dev.package.validit.debug-assertions=true --test simulated -- the_invariants_hold; }
step_unit() { run_tests --lib --bin konsulctl --test cli && run_tests --test short wire::; }
step_test() {
  if [[ -z ${TEST_AS_NOBODY:-} ]]; then
    run_tests
    return
  fi
  # The file systems of hosts would not survive other owners or modes, so target/hosts stays as it is.
  chown nobody target target/tmp && chown --recursive nobody target/debug &&
    # A new clone may be readable only by root, and so are the files of some crates.
    find . "${CARGO_HOME:-$HOME/.cargo}/registry" -path ./target -prune -o ! -type l ! -perm -o+r -exec chmod o+rX {} + &&
    scripts/lib/as-nobody cargo test --locked --no-fail-fast
}
# Some unit tests check more as root, and CI runs `cargo test` as an ordinary user.
unit_tests_as_root() { run_tests --lib --bin konsulctl -- root; }
step_faults() { long_tests faults:: surface:: && unit_tests_as_root; }
step_sample() {
  local filters
  mapfile -t filters < <(grep '^[a-z]' daemon/tests/sample)
  long_tests "${filters[@]}" && unit_tests_as_root
}
step_systemd() { long_tests systemd::; }
step_discovery() { long_tests discovery::; }
step_recoveries() { ignored_tests backup_jobs::months own_certificates; }
# These tests have the time limits that the manual promises, or the default timing of Raft.
step_quiet() {
  export KONSUL_TEST_QUIET_MACHINE=1 RUST_TEST_THREADS=1
  long_tests request_path boot_order && ignored_tests request_path newest_log links::limits && daemon/tests/clients/run patroni
}
step_cluster() { run_tests --test short --test long -- cluster:: faults::; }

# Runs a command as root in a separate network namespace, where no port is in use and packets may be filtered.
in_own_network() {
  if [[ $EUID -eq 0 ]]; then
    # shellcheck disable=SC2016 # the inner shell's
    unshare --net sh -c 'ip link set lo up && exec "$@"' sh "$@"
  else
    "$@"
  fi
}

# The demo builds its programs itself. A newcomer compiles only once if those are the programs of the tests.
step_demo() {
  local output=$RUN_DIR/demo.output
  in_own_network scripts/demo 2>&1 | tee "$output" || return
  ! grep --quiet '^ *Compiling ' "$output" || {
    echo "scripts/test: the demo and the tests do not share their build, or the step build has not run"
    return 1
  }
}

# sources INTERPRETER GLOB...: lists the files whose first line names this interpreter, or whose names match. Git knows what to ignore.
sources() {
  {
    git grep --untracked --line-number --extended-regexp "^#!.*[/ ]($1)\$" | sed --quiet 's/:1:#!.*//p'
    git grep --untracked --files-with-matches '' -- "${@:2}"
  } | sort --unique
}
step_shellcheck() { sources 'sh|bash' '*.bash' '*.bats' '*.sh' | xargs shellcheck --external-sources; }
# Tests need no types, but those that have some are checked, too.
step_python() {
  local files file modules=() scripts=() ruff mypy
  mapfile -t files < <(sources python3 '*.py')
  for file in "${files[@]}"; do
    [[ $file != */tests/* ]] || grep --quiet '^ *def .*) -> ' "$file" || continue
    if [[ $file == *.py ]]; then modules+=("$file"); else scripts+=("$file"); fi
  done
  ruff=$(python_environment "$PWD" ruff==0.17.9) && mypy=$(python_environment "$PWD" mypy==2.5.0) &&
    "$ruff/bin/ruff" format --no-cache --diff "${files[@]}" && "$ruff/bin/ruff" check --no-cache "${files[@]}" || return
  # Each script gets a call of its own, because scripts share their names with other scripts and with modules.
  printf '%s\n' "${modules[*]}" "${scripts[@]}" | MYPYPATH=scripts/lib:grafana/lib:grafana/tests xargs --max-lines=1 \
    "$mypy/bin/mypy" --cache-dir target/tmp/mypy-cache --strict --follow-imports silent --allow-untyped-calls
}
step_formats() {
  local opentofu formatter=target/tmp/google-java-format-$JAVA_FORMAT_VERSION-all-deps.jar
  need_go
  need_micromamba OpenTofu
  [[ -e $formatter ]] || mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy \
    -Dartifact="com.google.googlejavaformat:google-java-format:$JAVA_FORMAT_VERSION:jar:all-deps" -DoutputDirectory="$PWD/target/tmp" || return
  opentofu=$(opentofu_environment "$PWD") &&
    sources tofu '*.tf' | TF_CLI_CONFIG_FILE=/dev/null xargs "$opentofu/bin/tofu" fmt -check -diff &&
    sources java '*.java' | xargs java -XX:-UsePerfData -jar "$formatter" --dry-run --set-exit-if-changed &&
    sources go '*.go' | xargs gofmt -d &&
    go -C daemon/tests/clients/go_client vet .
}
step_ansible() {
  local lint
  # The warnings that these variables hide are about the code of Ansible itself.
  export ANSIBLE_DEPRECATION_WARNINGS=false PYTHONWARNINGS=ignore
  lint=$(python_environment "$PWD" ansible-lint==27.1.0) &&
    PATH=$lint/bin:$PATH ansible-lint -q --offline --profile production packaging/ansible/konsul
}
# The environment is created before, because PyPI cannot be reached from the network namespace of bats.
step_scripts() { moto_environment "$PWD" >/dev/null && in_own_network bats --tap --timing scripts/tests/*.bats; }
npm_install() { npm --prefix "$1" ci --no-audit --no-fund --ignore-scripts; }
step_types() {
  local tests=daemon/tests/ui
  npm_install $tests &&
    $tests/node_modules/.bin/prettier --config $tests/prettier.json --no-editorconfig --check daemon/ui $tests &&
    $tests/node_modules/.bin/prettier --print-width 120 --no-editorconfig --check 'daemon/tests/clients/**/*.{js,mjs}' &&
    $tests/node_modules/.bin/tsc --project daemon/ui &&
    $tests/node_modules/.bin/tsc --project packaging/release
}
step_ui() { npm_install daemon/tests/ui && in_own_network node --test --test-reporter=tap daemon/tests/ui/page.test.mjs; }
step_ui-variations() { npm_install daemon/tests/ui && in_own_network node --test --test-reporter=tap daemon/tests/ui/variations.test.mjs; }
step_dashboards() {
  grafana/build --check &&
    promtool check rules --lint=all --lint-fatal grafana/alerts/*.yml &&
    promtool check config --syntax-only grafana/prometheus.example.yml &&
    amtool check-config grafana/alertmanager.example.yml &&
    npm_install grafana/tests &&
    node grafana/tests/schema.mjs grafana/dashboards/*.json &&
    node grafana/tests/colours.cjs grafana/dashboards/*.json
}
# Runs the tests of the alerts with the installed promtool. PROMTOOL_3 may name that of Prometheus 3, whose ranges exclude their first instant.
step_alerts() {
  # With its small heap, promtool would collect garbage very often.
  GOGC=800 promtool test rules grafana/alerts/tests/*.yml || return
  # The cases that span days are too slow to run twice.
  [[ -z ${PROMTOOL_3:-} ]] || GOGC=800 "$PROMTOOL_3" test rules grafana/alerts/tests/{consensus,others,problems,services}.yml
}
step_monitoring() { npm_install grafana/tests && in_own_network grafana/tests/live.py; }
step_outside() {
  [[ $EUID -eq 0 ]] || skip "needs root"
  daemon/tests/outside/run
}
step_runbooks() { in_own_network runbooks/tests/run; }
install_cargo_deny() {
  local prefix=$PWD/target/cargo-deny
  PATH=$PATH:$prefix/bin
  ! command -v cargo-deny >/dev/null || return 0
  if command -v micromamba >/dev/null; then
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge cargo-deny && return
  fi
  echo "scripts/test: cargo-deny is missing; building it once takes two minutes"
  # Built without optimisation, because it runs only for a second.
  CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0 cargo install cargo-deny --locked --debug
}
step_deny() { install_cargo_deny && cargo deny --locked check licenses bans sources; }
step_advisories() {
  install_cargo_deny || return
  local said
  said=$(timeout 60 cargo deny --locked fetch db 2>&1) ||
    skip "the database of advisories cannot be downloaded: $(grep --max-count=1 --ignore-case error <<<"$said")"
  cargo deny --locked check --disable-fetch advisories
}

# Both versions share the compiled dependencies in the build directory. With examples among its targets, cargo selects the same features of
# them as for tests. The previous version runs in few tests, so its optimisation would cost more than it saves.
step_previous() {
  local commit before=target/previous
  commit=$(grep --invert-match '^#' daemon/tests/previous)
  git cat-file -e "$commit^{commit}" 2>/dev/null || skip "this clone has no commit $commit; run: git fetch --unshallow"
  [[ $(cat $before/built 2>/dev/null) != "$commit" ]] && ! cache_restore previous "$commit" || return 0
  # shellcheck source=/dev/null
  . scripts/lib/previous.bash && previous_source "$commit" $before/src &&
    CARGO_BUILD_BUILD_DIR=$PWD/target cargo build --workspace --all-features --features tokio/test-util --bin konsuld --examples \
      --config profile.dev.opt-level=0 --config profile.dev.package.konsul-replication.opt-level=0 \
      --manifest-path $before/src/Cargo.toml --target-dir $before &&
    echo "$commit" >$before/built &&
    cache_store previous "$commit" <<<$'debug/konsuld\nbuilt'
}
# The test that fills a disk runs afterwards, because its writes would slow down the flushes of all other clusters. The previous version is
# not optimised, so each of its clusters under load needs a core.
step_upgrade() {
  export RUST_TEST_THREADS
  RUST_TEST_THREADS=$(nproc)
  step_previous && PREVIOUS_KONSULD=$PWD/target/previous/debug/konsuld ignored_tests upgraded traced forming && ignored_tests one_gibibyte
}
step_agents() { RUST_TEST_THREADS=$(nproc) ignored_tests many_agents agent_upgrade; }

# pack_once KIND...: packs the binaries of the tests into target/package/test, unless this run has done so.
pack_once() (
  local packed=$RUN_DIR/packed
  flock 9 || exit
  [[ $(cat "$packed" 2>/dev/null) == *"$*"* ]] || { scripts/package --profile test "$@" 9>&- && echo "$*" >"$packed"; }
) 9>"$RUN_DIR/packing"
# packs_again DIRECTORY OPTION...: checks that scripts/package gives the packages in this directory once more.
packs_again() { scripts/package --out "$1-again" "${@:2}" && diff <(cd "$1" && sha256sum ./*) <(cd "$1-again" && sha256sum ./*); }
step_deb() { pack_once deb; }
# The second run may have to wait for a step that compiles, so the linters come before it.
step_package() { pack_once deb rpm && packaging/tests/lint target/package/test && packs_again target/package/test --profile test; }

# `all` keeps the release packages with its records, so that no other build replaces them.
release_packages() { echo "${RELEASE_PACKAGES:-target/package/out}"; }
step_counting() { scripts/package --tuned --until counting; }
step_counts() { scripts/package --tuned --until counts; }
# The time in the packages is kept for the step reproducible, because the same files may be committed before it runs.
step_tuned() { scripts/package --tuned --out "$(release_packages)" && git log -1 --format=%ct >"$(release_packages).time"; }
# Debug builds would take many hours, and their memory is not the one that the manual states.
step_soak() {
  [[ $EUID -eq 0 ]] || skip "needs root"
  rm -rf target/tmp/soak && mkdir -p target/tmp && dpkg-deb --extract "$(release_packages)"/konsul_*.deb target/tmp/soak &&
    scripts/soak --bin target/tmp/soak/usr/bin
}
step_linted() { packaging/tests/lint "$(release_packages)"; }
# Removes only the crates of this workspace. A complete second build would exceed the time limit of a step.
step_reproducible() {
  cargo clean --quiet --release --target-dir target/package --package konsuld --package konsulctl \
    --package konsul-state --package konsul-api --package konsul-log --package konsul-replication &&
    SOURCE_DATE_EPOCH=$(<"$(release_packages).time") packs_again "$(release_packages)" --tuned
}
step_arm64() { scripts/package --arch arm64; }
step_release() {
  [[ $EUID -eq 0 ]] || skip "needs root"
  cargo fetch --locked && in_own_network bats --tap --timing packaging/tests/release.bats packaging/tests/arm64.bats
}

# Each client runs in a separate network, and one time limit holds for all of them.
step_clients() { daemon/tests/clients/run && daemon/tests/clients/run --agent consul_cli haproxy npm_consul; }
step_consul-cli() { daemon/tests/clients/run consul_cli; }
step_goclient() { need_go && daemon/tests/clients/run go_client --verbose; }
# go vet has to compile consul-template, which would cost the gate a minute.
step_apps() { need_go && go -C daemon/tests/clients/applications/consul_template vet . && daemon/tests/clients/run applications --verbose; }

need_hosts() {
  [[ $EUID -eq 0 ]] || skip "needs root"
  grep --quiet overlay /proc/filesystems || skip "no overlay file systems here"
  unshare --net true 2>/dev/null || skip "no network namespaces here"
}
# on_hosts KINDS ARGUMENT...: runs bats with these kinds of packages. The mounts and networks of the hosts are in a mount namespace, so
# they vanish with their processes, also if the step is killed.
on_hosts() {
  need_hosts
  # shellcheck disable=SC2086 # kinds are words
  [[ -n ${PACKAGES:-} ]] || pack_once $1 || return
  # shellcheck disable=SC2016 # the inner shell's
  mkdir -p /run/netns && unshare --mount sh -c 'mount --types tmpfs tmpfs /run/netns && exec bats --tap --timing "$@"' sh "${@:2}"
}
# The tests would fetch these themselves. This step does it while the compiler keeps the cores busy.
step_downloads() {
  moto_environment "$PWD" && consul_program "$PWD" && need_hosts && REPO=$PWD bash -c '. packaging/tests/hosts.bash && hardened_root'
}
# All hosts of the gate are of the second kind, so that it needs only one Debian root.
on_hardened_hosts() { HARDENED=${HARDENED-1 2 3 4} on_hosts deb "$@"; }
step_tour() { on_hardened_hosts --filter-tags gate packaging/tests/hosts.bats; }
step_beside() { on_hardened_hosts --filter-tags gate packaging/tests/beside.bats; }
step_lost() { on_hardened_hosts packaging/tests/disaster.bats; }
step_hosts() {
  case $1 in
    tls) step_previous || return ;;
    datacenters) need_go ;;
    opentofu) need_micromamba OpenTofu ;;
    settings) need_micromamba SeaweedFS ;;&
    settings | previous_package | previous_pairs | previous_sites | migrate_upgrade)
      [[ -n ${PREVIOUS_PACKAGES:-} ]] || skip "PREVIOUS_PACKAGES does not name a directory with the package of the last release"
      ;;
  esac
  on_hosts "deb rpm" "packaging/tests/$1.bats"
}
step_holders-257() { SUITE=trixie on_hosts deb packaging/tests/holders.bats; }
step_setup() { SETUP=$1 on_hosts "deb rpm" packaging/tests/migrate_setups.bats; }
