# Shared code of scripts/env and scripts/chaos: a private cluster on this host, described by one directory.
# shellcheck shell=bash disable=SC2034,SC2154 # set and used by those who source it
#
#   D/test-cluster   the mark: this cluster may be damaged on purpose; and its properties, one NAME=VALUE a line
#   D/bin/           the programs of the cluster: copies, so that a new build does not change a running cluster
#   D/nI.toml, D/nI.log, D/nI.pid, D/nI/   configuration, log, process and data of node I
#   D/nI.bin/        other programs for node I alone, if there are any
#   D/nI.img         the disk of node I, if it has a separate one

self=scripts/${0##*/}
MARK=test-cluster
FIRST_UID=61100 # as root, each node runs with a separate user id, which identifies its packets

# Exit codes of scripts that act on a cluster.
EXIT_FAILED=1 EXIT_USAGE=2 EXIT_PRECONDITION=3

usage_error() {
  echo "$self: $*; see $self --help" >&2
  exit "$EXIT_USAGE"
}

unmet() {
  echo "$self: $*" >&2
  exit "$EXIT_PRECONDITION"
}

failed() {
  echo "$self: $*" >&2
  exit "$EXIT_FAILED"
}

need_command() { # command, package, what for
  command -v "$1" >/dev/null || unmet "no $1 ($3); run: apt-get install $2"
}

default_dir() { echo "${STAGING_DIR:-${TMPDIR:-/tmp}/konsul-env-$UID}"; }

# Reads the mark of the cluster in $dir, without executing any of its content.
read_mark() {
  [[ -f $dir/$MARK ]] || unmet "$dir holds no test cluster (no file $MARK); make one with: scripts/env --dir $dir start"
  local name value
  nodes="" base="" disk="" uids="" plain=""
  while IFS='=' read -r name value; do
    case "$name" in
      nodes) nodes=$value ;;
      base) base=$value ;;
      disk) disk=$value ;;
      uids) uids=$value ;;
      plain) plain=$value ;;
      *) unmet "$dir/$MARK: \"$name\" is not known to this version; create the cluster again: scripts/env --dir $dir reset" ;;
    esac
  done <"$dir/$MARK"
  [[ $nodes =~ ^[1-9]$ && $base =~ ^[0-9]+$ && $disk =~ ^[0-9]+$ && $uids =~ ^(yes|no)$ && $plain =~ ^(yes|no)$ ]] ||
    unmet "$dir/$MARK is damaged; create the cluster again: scripts/env --dir $dir reset"
  bin=$dir/bin
}

http_port() { echo $((base + $1)); }
rpc_port() { echo $((base + 50 + $1)); }
http() { echo "http://127.0.0.1:$(http_port "$1")"; }
admin_socket() { echo "$dir/n$1/data/admin.sock"; }

# Runs konsulctl against node number $1, as a client.
ask() { "$bin/konsulctl" --server "$(http "$1")" --timeout 5s "${@:2}"; }

# Runs konsulctl as the administrator of node number $1.
administer() { "$bin/konsulctl" --server "unix://$(admin_socket "$1")" --timeout 60s "${@:2}"; }

all_servers() {
  local i all=""
  for ((i = 1; i <= nodes; i++)); do all+=,$(http "$i"); done
  echo "${all#,}"
}

# Converts "n2" to 2, if that node exists.
node_number() {
  [[ $1 =~ ^n([1-9])$ && ${BASH_REMATCH[1]} -le $nodes ]] || usage_error "no node \"$1\"; there are n1 to n$nodes"
  echo "${BASH_REMATCH[1]}"
}

# Prints the process id of node $1 if it runs. An id that another process has reused does not count.
pid_of() {
  local pid
  pid=$(cat "$dir/n$1.pid" 2>/dev/null) || return
  # The process may end in the meantime, and then the file cannot be read.
  [[ -n $pid && $({ tr '\0' ' ' <"/proc/$pid/cmdline"; } 2>/dev/null) == *"--config $dir/n$1.toml "* ]] && echo "$pid"
}

# Prints the directory with the programs of node number $1.
bin_of() { if [[ -x $dir/n$1.bin/konsuld ]]; then echo "$dir/n$1.bin"; else echo "$bin"; fi; }

uid_of() { echo $((FIRST_UID + $1)); }

# Starts node number $1 so that it continues after this script ends. Further arguments are put in front of its command line.
start_node() {
  local i=$1 as=() clean=(env -i "PATH=$PATH" LANG=C)
  shift
  [[ -z $(pid_of "$i") ]] || return 0
  if [[ $uids == yes ]]; then
    as=(setpriv "--reuid=$(uid_of "$i")" "--regid=$(uid_of "$i")" --clear-groups)
  fi
  # konsuld rejects unknown variables that begin with KONSUL_, which the environment of the caller may contain.
  setsid "${clean[@]}" "${as[@]}" "$@" "$(bin_of "$i")/konsuld" --config "$dir/n$i.toml" >>"$dir/n$i.log" 2>&1 </dev/null 3>&- &
  echo "$!" >"$dir/n$i.pid"
  disown
}

# Sends signal $2 to node number $1, if it runs, and waits until it has ended.
end_node() {
  local pid end=$((SECONDS + 30))
  pid=$(pid_of "$1")
  [[ -n $pid ]] || return 0
  if ! kill "-$2" "$pid" 2>/dev/null && [[ -n $(pid_of "$1") ]]; then
    unmet "n$1 (process $pid) was started by another user; run this as that one, or with sudo"
  fi
  # A paused process handles only SIGKILL until it continues.
  kill -CONT "$pid" 2>/dev/null
  while [[ -n $(pid_of "$1") ]]; do
    ((SECONDS < end)) || kill -KILL "$pid" 2>/dev/null
    sleep 0.05
  done
}

# await SECONDS COMMAND...: waits until the command succeeds.
await() {
  local end=$((SECONDS + $1))
  until "${@:2}" >/dev/null 2>&1; do
    ((SECONDS < end)) || return 1
    sleep 0.1
  done
}

is_ready() { ask "$1" health --ready; }

all_ready() {
  local i
  for ((i = 1; i <= nodes; i++)); do is_ready "$i" || return; done
}

# Prints the number of the leader, as reported by any node that answers.
leader_number() {
  local name
  name=$("$bin/konsulctl" --server "$(all_servers)" --timeout 5s cluster leader 2>/dev/null | awk '$1 == "Node" { print $2 }')
  [[ $name =~ ^n[1-9]$ ]] && echo "${name#n}"
}
