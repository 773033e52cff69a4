# Runs one step of scripts/test in a session and a temporary directory of its own, so that whatever it leaves behind is found and removed.
# shellcheck shell=bash disable=SC2154 # scripts/test sets the variables

is_running() { kill -0 "$1" 2>/dev/null; }
is_overdue() { [[ -n ${STEP_SECONDS_MAX:-} ]] && ((SECONDS >= STEP_SECONDS_MAX)); }

# Lists the processes of a session, without zombies.
processes_of() { ps -eo sid=,stat=,pid=,args= | awk -v sid="$1" '$1 == sid && $2 !~ /^Z/'; }

# Kills the processes of a session, except for the caller, and their children. PID 1 of a host is such a child, in a session of its own.
stop_session() {
  local pids
  pids=$(ps -eo sid=,pid=,ppid= | awk -v sid="$1" -v own=$$ '
    { session[$2] = $1; parent[$2] = $3 }
    END { for (pid in parent) if (pid != own && (session[pid] == sid || session[parent[pid]] == sid)) print pid }')
  # shellcheck disable=SC2086 # one word per process
  [[ -z $pids ]] || kill -KILL $pids 2>/dev/null
}

# The first process of the session. It ends the step at its time limit, or when scripts/test is gone, even after SIGKILL. Until then it
# holds the lock of the run, so that the next run does not meet this step.
lead_session() {
  local work
  trap 'times >>"$CPU_TIMES"' EXIT
  { install_for "$1" && "step_${1%:*}" "${1#*:}"; } 8>&- &
  work=$!
  while is_running $work && is_running "$RUN_PID" && ! is_overdue; do sleep 0.2; done
  if is_running $work; then
    ! is_overdue || echo "scripts/test: $1 has exceeded the time limit of $STEP_SECONDS_MAX s"
    stop_session $$
  fi
  wait $work
}

run_step() {
  local session status left own=$RUN_DIR/${1/:/-}
  # Every user can write there, as in /tmp, because some of the tested programs run as nobody.
  mkdir -p "$own" && chmod 1777 "$own" || return 1
  # npm and tsc would leave a cache of Node.js there.
  NODE_DISABLE_COMPILE_CACHE=1 TMPDIR=$own CPU_TIMES=$RUN_DIR/$1.cpu setsid "$PWD/scripts/test" --in-session "$1" &
  session=$!
  echo "$session" >>"$RUN_DIR/sessions"
  wait "$session"
  status=$?
  left=$(processes_of "$session")
  if [[ -n $left ]]; then
    printf 'scripts/test: %s left running:\n%s\n' "$1" "$left"
    stop_session "$session"
    status=1
  fi
  left=$(find "$own" -mindepth 1 -maxdepth 2)
  if [[ -n $left ]]; then
    printf 'scripts/test: %s left lying about:\n%s\n' "$1" "$left"
    status=1
  fi
  return "$status"
}
