# Simulated hosts with a real systemd as PID 1: containers on a bridge, each with its own address, based on the same root file system.
# For bats. All names begin with $HOSTS_NAME, and hosts_down removes everything.
# SUITE is the Debian release of the hosts [bookworm], PACKAGES the directory of the packages [target/package/test].
# The hosts in HARDENED are of a second kind, which hardened.bash describes.
# shellcheck shell=bash

# shellcheck source=/dev/null
. "$(dirname "${BASH_SOURCE[0]}")/../../scripts/lib/moto.bash"
# shellcheck source=/dev/null
. "$(dirname "${BASH_SOURCE[0]}")/../../scripts/lib/mirror.bash"
# shellcheck source=/dev/null
. "$(dirname "${BASH_SOURCE[0]}")/hardened.bash"

# Prints the address of host N.
address() { echo "10.77.0.$1"; }

# The packages of a host before Konsul is installed. A file of tests may set others.
ROOT_PACKAGES=systemd,systemd-sysv,systemd-resolved,dbus,libnss-systemd,iproute2,procps,ca-certificates,rpm,sudo,needrestart,openssh-server,age,chrony,python3-apt,curl

# debian SUITE DIRECTORY: creates a Debian root file system.
debian() (
  set -o pipefail
  # dash supports only file descriptors with one digit. Closing the inherited ones keeps those numbers free.
  exec 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&-
  mirror=$(debian_mirror) || exit
  rm -rf "$2"
  mkdir -p "$2"
  # If mmdebstrap fails, it sends SIGHUP to its process group. timeout creates a separate group, so that the tests do not receive it.
  # Temporary hosts need not sync every file of a package. That option stays in their configuration of dpkg.
  timeout 600 mmdebstrap --quiet --variant=minbase --dpkgopt=force-unsafe-io --include="$ROOT_PACKAGES" "$1" - "$mirror" |
    tar -C "$2" -x >&2
)

# Prints the path of a Debian root file system of suite $1. It is created once for each list of packages.
root_of() {
  local dir lock
  dir=${TEST_CACHE:-$REPO/target}/hosts/$1-$(cksum <<<"$ROOT_PACKAGES" | cut --delimiter=' ' --fields=1)
  # Two steps may need it at the same time. The lock ends with the subshell of the caller.
  mkdir -p "${dir%/*}" && exec {lock}>"$dir.lock" && flock "$lock" || return
  if [[ ! -e $dir/.made ]]; then
    # The download is repeated once, because the network may fail.
    debian "$1" "$dir" || debian "$1" "$dir" || return
    # Disabled until a test starts it.
    ln -sf /dev/null "$dir/etc/systemd/system/systemd-resolved.service"
    rm -f "$dir/etc/resolv.conf"
    : >"$dir/etc/resolv.conf"
    echo "$ROOT_PACKAGES" >"$dir/.made"
  fi
  echo "$dir"
}

# Prints the version of the packages of this source tree.
own_version() { sed --quiet '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' "$REPO/Cargo.toml" | sed 's/-/~/'; }

# Prints the path of a virtual environment with Ansible and a parser for YAML.
ansible_environment() { python_environment "$REPO" ansible-core==2.22.1; }

# Starts three hosts, or those in $HOSTS, for one file of tests. Their names begin with $1. The hosts in $2… have separate disks.
hosts_up() {
  REPO=$(cd "$BATS_TEST_DIRNAME/../.." && pwd)
  HOSTS_DIR=$BATS_FILE_TMPDIR/hosts
  HOSTS_NAME=$1$$
  SWITCH=$HOSTS_NAME-sw
  SUITE=${SUITE:-bookworm}
  PACKAGES=${PACKAGES:-$REPO/target/package/test}
  export REPO HOSTS_DIR HOSTS_NAME SWITCH SUITE PACKAGES
  local n
  mkdir -p "$HOSTS_DIR"
  hosts_network
  [[ -z ${HARDENED:-} ]] || name_servers_begin
  for n in "${@:2}"; do host_disk "$n"; done
  for n in ${HOSTS:-1 2 3}; do host_make "$n"; done
}

hosts_network() {
  ip netns add "$SWITCH"
  ip -n "$SWITCH" link set lo up
  # By default a bridge has the lowest MAC address of its ports. When that port leaves, the ARP caches of the other hosts would be wrong.
  ip -n "$SWITCH" link add br0 address 02:00:00:00:00:fe type bridge
  ip -n "$SWITCH" link set br0 up
  # The address from which the tests reach all hosts.
  ip -n "$SWITCH" addr add "$(address 254)/24" dev br0
}

# Creates host $1, and boots it.
host_make() {
  local n=$1 dir=$HOSTS_DIR/$1 root other
  if is_hardened "$n"; then root=$(hardened_root); else root=$(root_of "$SUITE"); fi || return
  mkdir -p "$dir"/{upper,work,root}
  mount -t overlay overlay -o "lowerdir=$root,upperdir=$dir/upper,workdir=$dir/work" "$dir/root"
  echo "n$n" >"$dir/root/etc/hostname"
  {
    echo "127.0.0.1 localhost"
    for other in 1 2 3 4; do echo "$(address "$other") n$other"; done
  } >"$dir/root/etc/hosts"
  : >"$dir/root/etc/machine-id"
  if is_hardened "$n"; then harden_files "$dir/root"; else host_connect "$n"; fi
  host_boot "$n"
}

# host_connect HOST [PID]: creates the network namespace of a host, or takes that of this process, and connects it to the bridge.
host_connect() {
  if [[ -n ${2:-} ]]; then ip netns attach "$HOSTS_NAME-$1" "$2"; else ip netns add "$HOSTS_NAME-$1"; fi
  ip -n "$HOSTS_NAME-$1" link set lo up
  ip -n "$SWITCH" link add "p$1" type veth peer name eth0 netns "$HOSTS_NAME-$1"
  ip -n "$SWITCH" link set "p$1" master br0 up
  ip -n "$HOSTS_NAME-$1" addr add "$(address "$1")/24" dev eth0
  ip -n "$HOSTS_NAME-$1" link set eth0 up
}

# Creates a key with which ssh can log in on all hosts, as root, or as admin with sudo. The file $HOSTS_DIR/ssh/config contains the settings
# for ssh.
hosts_let_in() {
  local dir=$HOSTS_DIR/ssh n home
  mkdir -p "$dir"
  ssh-keygen -q -t ed25519 -N '' -C '' -f "$dir/key"
  for n in ${HOSTS:-1 2 3}; do
    on "$n" useradd --create-home --shell /bin/sh admin
    echo "admin ALL=(ALL) NOPASSWD: ALL" >"$HOSTS_DIR/$n/root/etc/sudoers.d/admin"
    for home in /root /home/admin; do
      on "$n" install -d --mode=0700 --owner="$(basename "$home")" "$home/.ssh"
      on "$n" install --mode=0600 --owner="$(basename "$home")" /dev/stdin "$home/.ssh/authorized_keys" <"$dir/key.pub"
    done
    echo "n$n,$(address "$n") $(on "$n" cat /etc/ssh/ssh_host_ed25519_key.pub)" >>"$dir/known"
  done
  printf '%s\n' "IdentityFile $dir/key" "IdentitiesOnly yes" "UserKnownHostsFile $dir/known" >"$dir/config"
}

# Creates a separate data disk for host $1, before the host boots. Without a loop device, the host has no separate disk.
host_disk() {
  local dir=$HOSTS_DIR/$1
  mkdir -p "$dir"
  truncate --size=1G "$dir/disk.img"
  mkfs.ext4 -q -F "$dir/disk.img"
  mkdir "$dir/disk"
  mount -o loop "$dir/disk.img" "$dir/disk" || rmdir "$dir/disk"
}

host_boot() {
  local n=$1 dir=$HOSTS_DIR/$1 tree more=()
  [[ ! -d $dir/disk ]] || more+=(--bind="$dir/disk:/var/lib/konsul")
  if is_hardened "$n"; then more+=("${HARDENED_OPTIONS[@]}"); else more+=(--network-namespace-path="/run/netns/$HOSTS_NAME-$n"); fi
  (
    # Each container needs its own control group. Otherwise systemd-nspawn puts all of them into one group, and they end each other.
    for tree in unified systemd; do
      [[ -d /sys/fs/cgroup/$tree ]] || continue
      mkdir -p "/sys/fs/cgroup/$tree/$HOSTS_NAME-$n"
      echo "$BASHPID" >"/sys/fs/cgroup/$tree/$HOSTS_NAME-$n/cgroup.procs"
    done
    code=133 # systemd-nspawn returns this code when the host reboots and has to be started again
    while [[ $code -eq 133 ]]; do
      # Without BPF, IPAddressDeny= has no effect, and systemd does not report that.
      SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 systemd-nspawn --quiet --directory="$dir/root" \
        --machine="$HOSTS_NAME-n$n" --hostname="n$n" --boot --register=no --keep-unit --console=pipe \
        --kill-signal=SIGRTMIN+3 --system-call-filter=bpf --capability=CAP_NET_ADMIN "${more[@]}" &
      echo $! >"$dir/nspawn"
      ! is_hardened "$n" || harden_boot "$n"
      code=0
      wait $! || code=$?
    done
  ) </dev/null >>"$dir/console" 2>&1 3>&- &
  wait_until "host $n is up" 60 is_up "$n"
}

# bats runs teardown functions in a trap. There, a `return` without a number returns the earlier status.

# Prints the process id of PID 1 of host $1 on this machine. Every command on a host needs it, so this starts no program.
init_of() {
  local nspawn children=() child status
  read -r nspawn <"$HOSTS_DIR/$1/nspawn" || return 1
  # Both files end without a delimiter, and vanish with their process.
  read -ra children 2>/dev/null <"/proc/$nspawn/task/$nspawn/children" || true
  for child in "${children[@]}"; do
    status=''
    read -rd '' status 2>/dev/null <"/proc/$child/status" || true
    if [[ $status == *$'\t1\nNSpgid:'* ]]; then
      echo "$child"
      return 0
    fi
  done
  return 1
}

# Prints the process id of process $2 of host $1 on this machine.
pid_here() {
  local init status
  init=$(init_of "$1") || return
  while read -r status; do
    if [[ /proc/$init/ns/pid -ef ${status%status}ns/pid ]]; then
      basename "${status%/status}"
      return 0
    fi
  done < <(grep --files-with-matches --no-messages --extended-regexp "^NSpid:.*\s$2\$" /proc/[0-9]*/status)
  return 1
}

# Runs a command on host $1.
on() {
  local init n=$1
  shift
  init=$(init_of "$n") || return
  nsenter --target "$init" --all --root --wd -- \
    env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LC_ALL=C.UTF-8 SYSTEMD_PAGER=cat SYSTEMD_COLORS=0 \
    DEBIAN_FRONTEND=noninteractive "$@"
}

is_up() {
  ! is_hardened "$1" || [[ -n $(on "$1" ip route) ]] || return 1
  case "$(on "$1" systemctl is-system-running 2>/dev/null)" in
    running | degraded) return 0 ;;
  esac
  return 1
}

# Stops host $1 like a power cut.
host_stop() {
  local n=$1 pid
  pid=$(cat "$HOSTS_DIR/$n/nspawn") || return 0
  kill -KILL "$(init_of "$n")"
  wait_until "host $n is down" 90 is_gone "$pid"
}

# Replaces host $1, which is off, by a new one with its name and address.
host_replace() {
  umount --lazy "$HOSTS_DIR/$1/root"
  ip -n "$SWITCH" link del "p$1"
  ip netns del "$HOSTS_NAME-$1"
  rm -rf "${HOSTS_DIR:?}/$1"
  host_make "$1"
}

# Returns whether host $1 runs again with another PID 1 than $2.
has_rebooted() {
  local now
  now=$(init_of "$1") && [[ $now != "$2" ]] && is_up "$1"
}

is_gone() { ! kill -0 "$1" 2>/dev/null || grep --quiet '^State:.*Z' "/proc/$1/status"; }

# Prints the status and the log of all nodes, after a failed test.
hosts_tell() {
  local n
  for n in ${HOSTS:-1 2 3}; do
    echo "--- host $n"
    on "$n" systemctl --no-pager --lines=0 status konsul.service || true
    on "$n" journalctl --no-pager --lines=15 --unit=konsul.service || true
  done
}

# Functions that check the nodes of the hosts.

# Any host may answer, because only the leader knows the health.
is_well() {
  local n
  for n in 1 2 3; do
    [[ $(on "$n" konsulctl --timeout 2s cluster status --json | jq '.healthy == true and .failure_tolerance == 1') == true ]] && return
  done
  return 1
}

# Prints a new management token of the cluster of host $1. A cluster that the last release has formed is closed first.
management_token() { on "$1" konsulctl acl enable >/dev/null && on "$1" konsulctl acl token create --management; }

is_alive() { on "$1" konsulctl health --live; }

pid_of() { on "$1" systemctl show --property=MainPID --value konsul.service; }

has_other_pid() {
  local now
  now=$(pid_of "$1") && [[ $now != 0 && $now != "$2" ]]
}

is_stopped() { [[ $(pid_of "$1") == 0 ]]; }

# Prints the number of the host with the leader.
leader_host() {
  local name
  name=$(on 1 konsulctl cluster leader --json | jq --raw-output .name)
  echo "${name#n}"
}

# wait_logged HOST PATTERN [UNIT]: waits for a line of konsul.service or of this unit. The journal stores it a moment after it was written.
wait_logged() { wait_until "the journal of host $1 has: $2" 30 journal_has "$@"; }

journal_has() { on "$1" journalctl --unit="${3:-konsul.service}" --output=cat | grep --quiet "$2"; }

# Checks that the daemon of host $1 stays stopped although clients connect continuously, and that connections are refused at once.
stays_stopped() {
  local unit
  wait_until "the ports of host $1 are closed" 30 is_refused "$1"
  # Each connection to an open socket would start the daemon.
  on "$1" bash -c 'for n in {1..50}; do if : </dev/tcp/127.0.0.1/8500; then exit 1; fi; done' 2>/dev/null
  is_stopped "$1"
  for unit in konsul-http konsul-rpc konsul-admin; do
    [[ $(on "$1" systemctl is-active $unit.socket) != active ]]
  done
  wait_logged "$1" 'its ports are closed'
}

is_refused() { ! on "$1" bash -c ': </dev/tcp/127.0.0.1/8500' 2>/dev/null; }

# Makes systemd-resolved of host $1 ask Konsul for names below `consul`.
resolve_names() {
  on "$1" systemctl unmask systemd-resolved.service
  on "$1" ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
  on "$1" mkdir -p /etc/systemd/resolved.conf.d /etc/dnssec-trust-anchors.d
  on "$1" ln -s /usr/share/konsul/resolved.conf /etc/systemd/resolved.conf.d/konsul.conf
  on "$1" ln -s /usr/share/konsul/resolved.negative /etc/dnssec-trust-anchors.d/konsul.negative
  on "$1" systemctl restart systemd-resolved.service
}

# Functions that type the commands of documents, as a user who is not root.

# Creates the user on all hosts. The commands are those of these pages.
hosts_user() {
  local n
  for n in ${HOSTS:-1 2 3}; do
    on "$n" useradd --create-home --shell /bin/bash alice
    echo "alice ALL=(ALL) NOPASSWD: ALL" >"$HOSTS_DIR/$n/root/etc/sudoers.d/alice"
  done
  cat "$@" >"$HOSTS_DIR/pages.md"
}

# Runs a command on host $1 as a user with sudo, in the home directory of that user.
as_alice() { on "$1" runuser --login alice --command "$2"; }

# Runs a command of these pages on host $1, and fails if no page contains it. If $3 is given, it runs in place of the command, for commands
# that differ each time.
documented() {
  local n=$1 line=$2
  grep --quiet --fixed-strings -- "$line" "$HOSTS_DIR/pages.md" || {
    echo "no page has: $line" >&2
    return 1
  }
  as_alice "$n" "${3:-$line}"
}

# Copies a package to the download directory of the user on host $1.
download() { cp "$2" "$HOSTS_DIR/$1/root/home/alice/$(basename "${3:-$2}")"; }

# Starts a continuous load on host $1.
load_begin() {
  local load=$BATS_TEST_TMPDIR/load-$1
  ip netns exec "$HOSTS_NAME-$1" "$BATS_TEST_DIRNAME/load.py" >"$load" 2>"$load.began" 3>&- &
  echo $! >"$load.pid"
  wait_until "the load has begun" 30 grep --quiet begun "$load.began"
}

load_end() {
  local load=$BATS_TEST_TMPDIR/load-$1
  kill "$(cat "$load.pid")"
  wait "$(cat "$load.pid")"
  rm "$load.pid"
  cat "$load"
}

# Checks that no connection or request failed, and that there were enough requests.
load_is_whole() {
  jq --exit-status '.refused == 0 and .reset == 0 and .timeout == 0 and .failed == 0 and .done > 20' "$BATS_TEST_TMPDIR/load-$1"
}

# bats calls these three functions. Tests that have more to clean up define their own.
teardown_file() { hosts_down; }

# The tests of a file depend on each other. After a failure, each later test would wait for minutes and fail, too.
setup() {
  [[ ! -e $BATS_FILE_TMPDIR/failed ]] || skip "an earlier test of this file failed"
}

teardown() {
  end_left_running
  if_failed hosts_tell
}

# Records that the current test failed and runs the command, unless the test passed or was skipped.
if_failed() {
  [[ -z ${BATS_TEST_COMPLETED:-} ]] || return 0
  touch "$BATS_FILE_TMPDIR/failed"
  "$@" || true
  tell_client_errors
}

# Prints the errors of the clients of a failed test, which a timeout would otherwise hide.
tell_client_errors() {
  local load
  for load in "$BATS_TEST_TMPDIR"/load-?; do
    [[ -e $load ]] || continue
    [[ ! -e $load.pid ]] || load_end "${load##*-}" >/dev/null 2>&1 || true
    jq --raw-output 'select(.refused + .reset + .failed > 0) | "FAILED requests: \(.)"' "$load" || true
  done
  ! grep --quiet --no-messages lost "$BATS_TEST_TMPDIR/names" || echo "FAILED lookups of a name"
}

# Ends the processes that a failed test left running.
end_left_running() {
  local left
  for left in "$BATS_TEST_TMPDIR"/*.pid; do
    [[ ! -e $left ]] || kill "$(cat "$left")" 2>/dev/null || true
  done
}

# Removes the control groups of host $1. This succeeds only after their last process has ended.
groups_are_gone() {
  local tree group
  for tree in unified systemd; do
    group=/sys/fs/cgroup/$tree/$HOSTS_NAME-$1
    [[ ! -d $group ]] || find "$group" -depth -type d -exec rmdir {} \; 2>/dev/null
    [[ ! -d $group ]] || return 1
  done
}

# Adds the CPU time of host $1 to that of the current step of scripts/test, which cannot wait for the processes of a host. Hosts have
# a control group of their own only on machines with the hybrid hierarchy; on others their time is missing.
record_cpu_time() {
  local usage=/sys/fs/cgroup/unified/$HOSTS_NAME-$1/cpu.stat
  [[ -z ${CPU_TIMES:-} || ! -e $usage ]] || awk '$1 == "usage_usec" { printf "0m%ds\n", $2 / 1e6 }' "$usage" >>"$CPU_TIMES"
}

hosts_down() {
  local dir n pid
  for dir in "$HOSTS_DIR"/[0-9]*; do
    [[ -e $dir/nspawn ]] || continue
    n=$(basename "$dir")
    record_cpu_time "$n"
    pid=$(init_of "$n" 2>/dev/null) && kill -KILL "$pid"
    kill -KILL "$(cat "$dir/nspawn")" 2>/dev/null
    wait_until "host $n is down" 30 is_gone "$(cat "$dir/nspawn")"
    umount --lazy "$dir/root"
    [[ ! -d $dir/disk ]] || umount --lazy "$dir/disk"
    ip netns del "$HOSTS_NAME-$n"
    wait_until "the control groups of host $n are gone" 30 groups_are_gone "$n" || true
  done
  name_servers_end
  ip netns del "$SWITCH" 2>/dev/null
  rm -rf "$HOSTS_DIR"
}

# wait_until WHAT SECONDS COMMAND...: repeats the command until it succeeds. After the timeout it fails and prints WHAT. SECONDS is the time
# on an idle machine. The timeout is longer, because the machine may compile at the same time.
wait_until() {
  local what=$1 began=$SECONDS end=$((SECONDS + 4 * $2))
  shift 2
  until "$@" >/dev/null 2>&1; do
    if ((SECONDS >= end)); then
      echo "never: $what ($*)" >&2
      "$@" >&2
      return 1
    fi
    # Each try starts several programs, so the pause grows with the wait.
    if ((SECONDS - began < 8)); then sleep "0.$((2 + SECONDS - began))"; else sleep 1; fi
  done
}
