# The steps of scripts/test, and the programs that each of them needs.
# shellcheck shell=bash disable=SC2034

# shellcheck source=scripts/lib/cache.bash
. scripts/lib/cache.bash
# shellcheck source=scripts/lib/parts.bash
. scripts/lib/parts.bash

# The exit code of a step that did not run.
SKIPPED=77

# The last version of google-java-format that runs on Java 17.
JAVA_FORMAT_VERSION=1.28.0

BUILDS="cc make"
# Nodes of scripts/env run as other users, in a network of their own.
STAGES="setpriv ip"
PACKS="$BUILDS dh rpmbuild lintian rpmlint systemd-analyze"
declare -A NEEDS=(
  [shellcheck]="git shellcheck"
  [build]=$BUILDS
  [tidy]=$BUILDS
  [clippy]=$BUILDS
  [unit]=$BUILDS
  [test]=$BUILDS
  [plain]=$BUILDS
  [minimum]=$BUILDS
  [previous]="$BUILDS git"
  [deny]=$BUILDS
  [advisories]="$BUILDS git"
  [python]="git virtualenv"
  [ansible]="git virtualenv"
  [faults]="$BUILDS ip nft mkfs.ext4 python3 virtualenv age curl openssl dnsmasq faketime"
  [systemd]="$BUILDS ip nft mkfs.ext4 dbus-daemon"
  [discovery]="$BUILDS python3 virtualenv dnsmasq"
  [demo]=$STAGES
  [scripts]="$STAGES bats curl dig jq nft mkfs.ext4 python3 virtualenv age faketime openssl cc debugedit"
  [ui]="$STAGES npm chromium"
  [grafana]="$STAGES mkfs.ext4 python3 npm prometheus promtool amtool"
  [runbooks]="$STAGES python3 age curl jq"
  [clients]="ip python3 virtualenv npm curl prometheus"
  [goclient]="ip python3 openssl"
  [apps]="ip python3 npm mvn javac"
  [formats]="git mvn"
  [agents]="$BUILDS ip nft"
  [upgrade]="$BUILDS git mkfs.ext4"
  [package]=$PACKS
  [production]=$PACKS
  [hosts]="$PACKS bats jq ip mkfs.ext4 python3 virtualenv age curl gpg ssh systemd-nspawn mmdebstrap"
  [release]="$PACKS bats jq ip python3 curl gpg zstd apt-ftparchive createrepo_c dnf cmark-gfm mandoc update-ca-certificates umoci"
)
NEEDS[deploy]="${NEEDS[hosts]} runc umoci"
NEEDS[tls]="${NEEDS[hosts]} dnsmasq"
NEEDS[typed]=${NEEDS[hosts]}
NEEDS[install]=${NEEDS[hosts]}
NEEDS[disaster]="${NEEDS[hosts]} faketime mkfs.ext4 openssl"
NEEDS[migrate]="${NEEDS[hosts]} dig dnsmasq openssl"
NEEDS[opentofu]="${NEEDS[hosts]} openssl"
NEEDS[moves]=${NEEDS[migrate]}
NEEDS[reboots]="${NEEDS[hosts]} haproxy"
NEEDS[applications]="${NEEDS[reboots]} nginx"
NEEDS[quiet]="$BUILDS nft ${NEEDS[clients]}"
# The steps above start from the shorter list.
NEEDS[hosts]+=" dig dnsmasq prometheus amtool"
NEEDS[cluster]=${NEEDS[faults]}
# The Debian packages of the programs that have another name.
declare -A PACKAGE_OF=(
  [amtool]=prometheus-alertmanager
  [apt-ftparchive]=apt-utils
  [cc]=build-essential
  [createrepo_c]=createrepo-c
  [dh]=debhelper
  [dig]=bind9-dnsutils
  [dnsmasq]=dnsmasq-base
  [gpg]=gnupg
  [ip]=iproute2
  [javac]=default-jdk-headless
  [make]=build-essential
  [mkfs.ext4]=e2fsprogs
  [mvn]=maven
  [nft]=nftables
  [promtool]=prometheus
  [ps]=procps
  [rpmbuild]=rpm
  [setpriv]=util-linux
  [ssh]=openssh-client
  [systemd-analyze]=systemd
  [systemd-nspawn]=systemd-container
  [update-ca-certificates]=ca-certificates
)

# Ends the current step, which runs in a process of its own, with the outcome "skipped".
skip() {
  echo "SKIPPED all: $*"
  exit $SKIPPED
}

# Debian 12 lacks micromamba, and its Go is too old.
need_go() { command -v go >/dev/null || skip "needs Go 1.26.7 or newer, for example from https://go.dev/dl"; }
need_micromamba() { command -v micromamba >/dev/null || skip "needs micromamba, to install $1 from conda-forge"; }

run_tests() { cargo test --locked --no-fail-fast "$@"; }

step_fmt() { cargo fmt --all --check; }
# Cargo selects the tests of the long tier only by name or pattern, and ignores both beside --tests.
step_build() {
  [[ -e target/debug ]] || cache_restore debug || echo "scripts/test: compiling all dependencies"
  run_tests --no-run --lib --bin konsulctl --test '*' && cache_store debug < <(compiled_dependencies)
}
step_tidy() { run_tests --package konsul-tidy; }
step_clippy() { WITH_RUSTDOC=1 RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/lib/lint run_tests --no-run --lib --bin konsulctl --test '*'; }
# With examples among its targets, cargo selects the same features of the dependencies as for tests. etcd-load needs a feature of its own.
step_plain() {
  RUSTC_WORKSPACE_WRAPPER=$PWD/scripts/lib/lint cargo build --locked --no-default-features --features konsulctl/etcd-load \
    --bin konsuld --bin etcd-load --examples
}
step_minimum() {
  local prefix
  need_micromamba Rust
  # shellcheck source=/dev/null
  . scripts/lib/conda.bash && prefix=$(conda_environment "$PWD" "rust=$(sed --quiet 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)") || return
  PATH=$prefix/bin:$PATH run_tests --no-run --target-dir target/minimum
}
step_unit() { run_tests --lib --bin konsulctl --test cli --test tidy && run_tests --test short wire::; }
step_test() { run_tests; }
# Some unit tests check more as root, and CI runs `cargo test` as an ordinary user.
step_faults() { rust_parts --test long -- faults:: surface:: && rust_parts --lib --bin konsulctl -- root; }
step_systemd() { rust_parts --test long -- systemd::; }
step_discovery() { rust_parts --test long -- discovery::; }
# These tests have the time limits that the manual promises, or the default timing of Raft.
step_quiet() {
  export KONSUL_TEST_QUIET_MACHINE=1
  rust_parts --test long -- --test-threads 1 --include-ignored request_path boot_order newest_log &&
    run_part patroni is_python_timeout daemon/tests/clients/run patroni
}
step_cluster() { rust_parts --test short --test long -- cluster:: faults::; }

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
  local output=$FAILED_PARTS.output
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
  # shellcheck source=/dev/null
  . scripts/lib/moto.bash && ruff=$(python_environment "$PWD" ruff==0.17.8) && mypy=$(python_environment "$PWD" mypy==2.5.0) &&
    "$ruff/bin/ruff" check --no-cache --select E4,E7,E9,F,PLE --ignore E402 "${files[@]}" || return
  # Each script gets a call of its own, because scripts share their names with other scripts and with modules.
  printf '%s\n' "${modules[*]}" "${scripts[@]}" | MYPYPATH=scripts/lib:grafana/lib:grafana/tests xargs --max-lines=1 \
    "$mypy/bin/mypy" --cache-dir target/tmp/mypy-cache --strict --follow-imports silent --allow-untyped-calls
}
step_formats() {
  local opentofu formatter=target/tmp/google-java-format-$JAVA_FORMAT_VERSION-all-deps.jar
  need_go
  need_micromamba OpenTofu
  [[ -e $formatter ]] || mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy \
    -Dartifact="com.google.googlejavaformat:google-java-format:$JAVA_FORMAT_VERSION:jar:all-deps" -DoutputDirectory="$PWD/target/tmp" || return
  # shellcheck source=/dev/null
  . scripts/lib/conda.bash && opentofu=$(opentofu_environment "$PWD") &&
    sources tofu '*.tf' | TF_CLI_CONFIG_FILE=/dev/null xargs "$opentofu/bin/tofu" fmt -check -diff &&
    sources java '*.java' | xargs java -XX:-UsePerfData -jar "$formatter" --dry-run --set-exit-if-changed &&
    sources go '*.go' | xargs gofmt -d
}
step_ansible() {
  local lint
  # shellcheck source=/dev/null
  . scripts/lib/moto.bash && lint=$(python_environment "$PWD" ansible-lint==26.11.0) &&
    PATH=$lint/bin:$PATH ansible-lint --offline --profile production packaging/ansible/konsul
}
# The environment is created before, because PyPI cannot be reached from the network namespace of bats.
step_scripts() {
  # shellcheck source=/dev/null
  . scripts/lib/moto.bash && moto_environment "$PWD" >/dev/null && bats_parts in_own_network scripts/tests/*.bats
}
step_ui() {
  local tests=daemon/tests/ui
  npm --prefix $tests ci --no-audit --no-fund --ignore-scripts &&
    $tests/node_modules/.bin/prettier --config $tests/prettier.json --no-editorconfig --check daemon/ui $tests &&
    $tests/node_modules/.bin/prettier --print-width 120 --no-editorconfig --check 'daemon/tests/clients/**/*.{js,mjs}' &&
    $tests/node_modules/.bin/tsc --project daemon/ui &&
    $tests/node_modules/.bin/tsc --project packaging/release &&
    run_part page is_playwright_timeout in_own_network node --test --test-reporter=tap $tests/page.test.mjs
}
# Runs the tests of the alerts with the installed promtool, and with version 3, whose ranges exclude their first instant.
test_alert_rules() {
  local newer
  # shellcheck source=/dev/null
  . scripts/lib/consul.bash && newer=$(debian_program "$PWD" forky promtool usr/bin/promtool) || return
  # With its small heap, promtool would collect garbage very often.
  GOGC=800 promtool test rules grafana/alerts/tests/*.yml || return
  # The cases that span days are too slow to run twice.
  GOGC=800 "$newer" test rules grafana/alerts/tests/{consensus,others,problems,services}.yml
}
step_grafana() {
  grafana/build --check &&
    promtool check rules --lint=all --lint-fatal grafana/alerts/*.yml &&
    promtool check config --syntax-only grafana/prometheus.example.yml &&
    amtool check-config grafana/alertmanager.example.yml &&
    test_alert_rules &&
    npm --prefix grafana/tests ci --no-audit --no-fund --ignore-scripts &&
    node grafana/tests/schema.mjs grafana/dashboards/*.json &&
    node grafana/tests/colours.cjs grafana/dashboards/*.json &&
    run_part live is_python_timeout in_own_network grafana/tests/live.py
}
step_runbooks() { run_part pages is_python_timeout in_own_network runbooks/tests/run; }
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
# them as for tests. Versions of cargo before 1.91 have no build directory, and compile the dependencies again. The previous version runs in
# few tests, so its optimisation would cost more than it saves.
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
# The test that fills a disk runs afterwards, because its writes would slow down the flushes of all other clusters.
step_upgrade() {
  step_previous &&
    PREVIOUS_KONSULD=$PWD/target/previous/debug/konsuld rust_parts --test long -- upgraded traced --ignored --nocapture &&
    rust_parts --test long -- one_gibibyte --ignored --nocapture
}
step_agents() { rust_parts --test long -- many_agents agent_upgrade --ignored --nocapture --test-threads "$(nproc)"; }

# packages_twice DIRECTORY COMMAND OPTION...: runs scripts/package twice, with the command in between, and compares the packages.
packages_twice() {
  local once=$1 again=$1-again between=$2
  shift 2
  # The second run may have to wait for a step that compiles, so the linters come before it.
  scripts/package --out "$once" "$@" &&
    packaging/tests/lint "$once" &&
    $between &&
    scripts/package --out "$again" "$@" &&
    diff <(cd "$once" && sha256sum ./*) <(cd "$again" && sha256sum ./*)
}
step_package() {
  if [[ -n ${BRIEF:-} ]]; then
    scripts/package --profile test && packaging/tests/lint target/package/test
  else
    packages_twice target/package/test true --profile test
  fi
}
# Removes only the crates of this workspace. A complete second build would take as long as all other steps.
forget_release() {
  cargo clean --quiet --release --target-dir target/package --package konsuld --package konsulctl \
    --package konsul-state --package konsul-api --package konsul-log --package konsul-replication
}
step_production() {
  [[ $(nproc) -ge $PRODUCTION_CORES ]] || skip "needs $PRODUCTION_CORES cores; scripts/test production runs it on fewer"
  packages_twice target/package/out forget_release --tuned
}
step_release() {
  [[ $EUID -eq 0 ]] || skip "needs root"
  cargo fetch --locked && bats_parts in_own_network packaging/tests/{release,arm64}.bats
}
# Each client runs in a separate network, and one time limit holds for all of them.
step_clients() {
  run_part servers is_python_timeout daemon/tests/clients/run &&
    run_part agents is_python_timeout daemon/tests/clients/run --agent consul_cli haproxy npm_consul
}
step_goclient() { need_go && run_part suite is_python_timeout daemon/tests/clients/run go_client --verbose; }
step_apps() { need_go && run_part journeys is_python_timeout daemon/tests/clients/run applications --verbose; }
# Runs files of bats on hosts with the packages.
on_hosts() {
  [[ $EUID -eq 0 ]] || skip "needs root"
  grep --quiet overlay /proc/filesystems || skip "no overlay file systems here"
  unshare --net true 2>/dev/null || skip "no network namespaces here"
  if [[ -z ${PACKAGES:-} ]]; then
    export PACKAGES=$PWD/target/package/test
    [[ -n $ONLY_PARTS ]] || grep --quiet '^package *ok ' "$SUMMARY" || scripts/package --profile test || return
  fi
  bats_parts command "$@"
}
with_previous_package() {
  if [[ -n ${PREVIOUS_PACKAGES:-} ]]; then
    on_hosts "$1"
  else
    echo "SKIPPED ${1##*/}: PREVIOUS_PACKAGES does not name a directory with the package of the last release"
  fi
}
step_hosts() { on_hosts packaging/tests/{hosts,agents,dns_srv}.bats; }
step_reboots() { on_hosts packaging/tests/reboots.bats; }
step_applications() { on_hosts packaging/tests/applications.bats; }
step_install() { on_hosts packaging/tests/{packages,minimal,beside}.bats; }
step_deploy() { on_hosts packaging/tests/{ansible,image}.bats && with_previous_package packaging/tests/previous_package.bats; }
step_opentofu() { need_micromamba OpenTofu && on_hosts packaging/tests/opentofu.bats; }
step_tls() { step_previous && on_hosts packaging/tests/tls.bats; }
step_typed() { on_hosts packaging/tests/runbooks.bats; }
step_disaster() { rust_parts --test long -- backup_jobs::months own_certificates --ignored && on_hosts packaging/tests/disaster.bats; }
step_migrate() { BRIEF=1 on_hosts packaging/tests/migrate.bats; }
step_moves() {
  local name
  on_hosts packaging/tests/migrate{,_end,_health,_one_server}.bats || return
  for name in ${SETUPS:-$(basename --suffix=.bash packaging/tests/setups/*.bash)}; do
    SETUP=$name on_hosts packaging/tests/migrate_setups.bats || return
  done
  with_previous_package packaging/tests/migrate_upgrade.bats
}
