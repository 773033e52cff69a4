# The programs that each step of scripts/test needs, and their installation.
# shellcheck shell=bash

BUILDS="cc make"
# Nodes of scripts/env run as other users, in a network of their own.
STAGES="setpriv ip"
FAULTS="$BUILDS ip nft mkfs.ext4 python3 age curl openssl dnsmasq faketime"
CLIENTS="ip python3 npm curl prometheus"
PACKS="$BUILDS debugedit dh rpmbuild"
LINTS_PACKAGES="lintian rpmlint systemd-analyze"
HOSTS_PROGRAMS="$PACKS bats jq ip mkfs.ext4 python3 age curl gpg ssh systemd-nspawn mmdebstrap"
declare -A NEEDS=(
  [shellcheck]="git shellcheck"
  [build]=$BUILDS
  [tidy]="$BUILDS git"
  [clippy]=$BUILDS
  [unit]=$BUILDS
  [test]=$BUILDS
  [plain]=$BUILDS
  [openraft]=$BUILDS
  [previous]="$BUILDS git"
  [deny]=$BUILDS
  [advisories]="$BUILDS git"
  [python]="git python3"
  [ansible]="git python3"
  [formats]="git mvn"
  [types]=npm
  [dashboards]="python3 npm promtool amtool"
  [deb]=$PACKS
  [tour]="$HOSTS_PROGRAMS dnsmasq prometheus amtool"
  [beside]="$HOSTS_PROGRAMS dnsmasq"
  [lost]="$HOSTS_PROGRAMS dnsmasq"
  [sample]=$FAULTS
  [consul-cli]="ip python3"
  [faults]=$FAULTS
  [cluster]=$FAULTS
  [recoveries]=$FAULTS
  [systemd]="$BUILDS ip nft mkfs.ext4 dbus-daemon"
  [discovery]="$BUILDS python3 dnsmasq"
  [demo]=$STAGES
  [scripts]="$STAGES bats curl dig jq nft mkfs.ext4 python3 age faketime openssl cc debugedit"
  [ui]="$STAGES npm chromium"
  [ui-variations]="$STAGES npm chromium"
  [alerts]=promtool
  [monitoring]="$STAGES mkfs.ext4 python3 npm prometheus promtool amtool"
  [runbooks]="$STAGES python3 age curl jq"
  [outside]="$BUILDS ip nft python3 curl openssl tinyproxy"
  [clients]=$CLIENTS
  [goclient]="ip python3 openssl"
  [apps]="ip python3 npm mvn javac"
  [agents]="$BUILDS ip nft"
  [upgrade]="$BUILDS git mkfs.ext4"
  [quiet]="$BUILDS nft $CLIENTS"
  [package]="$PACKS $LINTS_PACKAGES"
  [linted]="$PACKS $LINTS_PACKAGES"
  [soak]="ip python3"
  [hosts]="$HOSTS_PROGRAMS dig dnsmasq prometheus amtool haproxy nginx openssl faketime runc umoci nft"
  [setup]="$HOSTS_PROGRAMS dig dnsmasq openssl"
  [release]="$PACKS $LINTS_PACKAGES bats jq ip python3 curl gpg zstd apt-ftparchive createrepo_c dnf cmark-gfm mandoc update-ca-certificates umoci"
)
NEEDS[downloads]="${NEEDS[tour]} ${NEEDS[sample]} ${NEEDS[systemd]} ${NEEDS[ui]}"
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
  [tinyproxy]=tinyproxy-bin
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

# Prints the Debian packages that these steps need and that are missing, one in each line.
missing_packages() {
  local step program
  for step in "$@"; do
    # ps shows what a step leaves running.
    for program in ps ${NEEDS[${step%:*}]:-}; do
      command -v "$program" >/dev/null || echo "${PACKAGE_OF[$program]:-$program}"
    done
  done | sort --unique
}

can_install() { [[ $EUID -eq 0 ]] && command -v apt-get >/dev/null; }

# Installs the programs that this step needs. Steps in parallel lanes take turns, because apt refuses to run twice.
install_for() (
  [[ -n $(missing_packages "$1") ]] || exit 0
  exec 9>"$RUN_DIR/apt.lock" && flock 9 && mapfile -t missing < <(missing_packages "$1") || exit
  [[ ${#missing[@]} -gt 0 ]] || exit 0
  echo "scripts/test: installing ${missing[*]}"
  # Services that a package starts must not inherit the lock, nor the temporary directory of the step.
  export DEBIAN_FRONTEND=noninteractive TMPDIR=/tmp
  { apt-get update --quiet && apt-get install --quiet --yes --no-install-recommends "${missing[@]}"; } 9>&- >"$RUN_DIR/apt.log" 2>&1 ||
    ! cat "$RUN_DIR/apt.log"
)
