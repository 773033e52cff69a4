# Which steps scripts/test runs, and in which order.
#
# The entries of a plan run one after the other. Within an entry, the lanes between + run in parallel, each in its order. A step that
# stands in two lanes runs in the one that reaches it first, so that they end together. A compiler beside a cluster needs the lowest
# priority, and two cores carry a third lane only if it mostly waits.
# shellcheck shell=bash disable=SC2034

setups=(packaging/tests/setups/*.bash)
setups=("${setups[@]/*\//setup:}")

# Each of these names stands for several steps, or for a file of tests on hosts.
declare -A STEPS_OF=(
  [quick]="tidy fmt shellcheck build unit"
  [checks]="tidy fmt shellcheck build clippy"
  [grafana]="dashboards alerts monitoring"
  [production]="counting counts tuned linted reproducible"
  [hosts]="hosts:hosts hosts:agents hosts:dns_srv"
  [install]="hosts:packages hosts:minimal hosts:beside hosts:start_check hosts:host_files"
  [reboots]="hosts:reboots"
  [applications]="hosts:applications hosts:units"
  [datacenters]="hosts:datacenters"
  [holders]="hosts:holders hosts:failover hosts:outage holders-257"
  [tls]="hosts:tls"
  [typed]="hosts:runbooks"
  [opentofu]="hosts:opentofu"
  [deploy]="hosts:ansible hosts:image hosts:previous_package hosts:previous_pairs hosts:previous_sites hosts:settings"
  [disaster]="recoveries hosts:disaster"
  [migrate]="hosts:migrate"
  [moves]="hosts:migrate hosts:migrate_end hosts:migrate_health hosts:migrate_one_server ${setups[*]%.bash} hosts:migrate_upgrade"
)

# The gate has no time to spare, so a new test in it has to replace another one.
GATE=(
  "tidy + fmt shellcheck"
  "build deb + python types deny formats ansible dashboards downloads"
  test
  # Each service on a host gets its own share of the cores, so hosts would starve the fault tests.
  "sample + systemd discovery demo"
  # Clippy holds the lock of cargo, so no other step here may call that.
  "tour + ui consul-cli + beside consul-cli + clippy"
)

# The steps that need no release build come first, because they fail sooner. Those that stand alone need all cores, or have time limits.
ALL=(
  "tidy + fmt shellcheck"
  "build clippy + python types deny advisories formats ansible dashboards"
  test
  "plain previous + package"
  openraft
  faults
  "systemd discovery demo scripts ui ui-variations + alerts monitoring runbooks outside"
  "clients apps"
  "agents goclient upgrade quiet"
  "counting counts tuned linted"
  soak
  "hosts install reboots applications tls + typed disaster deploy opentofu tls applications"
  "hosts:hardened tour + lost"
  "holders + holders"
  datacenters
  migrate
  "moves + moves"
  "arm64 release reproducible"
)

# The gate ends at any failure. Other runs end only if one of these fails, because later steps need their results.
PREREQUISITES="tidy fmt shellcheck build clippy counting counts tuned"

# Prints the steps for which these names stand.
expand() {
  local name steps=()
  for name in "$@"; do steps+=("${STEPS_OF[$name]:-$name}"); done
  echo "${steps[*]}"
}
