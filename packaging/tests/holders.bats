#!/usr/bin/env bats
# shellcheck disable=SC2016,SC2030,SC2031,SC2046,SC2086,SC2153 # each test is a subshell, UNITS is a list, and eval expands its own words
# Holder units as a table: each test is one event, which all units of holders.bash meet at once. In no cell may a unit be on two hosts, or
# outlive its lock; holders.py watches that. And after each event, DNS has to name the host that runs it. failover.bats has the events that
# depend on checks. `scripts/test holders` runs it on systemd 252 and 257.
# Host 1 is the server, and 2 and 3 are agents. The tests depend on each other and run in this order.

load hosts
load fleet
load holders
load pairs

setup_file() {
  export HOSTS="1 2 3" PYTHONDONTWRITEBYTECODE=1
  hosts_up kh
  name_units
  on 1 systemctl stop nginx memcached haproxy postgresql postfix cron
  on_each "$HOSTS" install_konsul
  on 1 konsulctl cluster init
  TOKEN=$(management_token 1)
  export TOKEN
  on_each "2 3" join_as_agent
  on_each "2 3" install_units
}

teardown() {
  if grep --no-messages FAILED "$HOSTS_DIR/watcher"; then
    BATS_TEST_COMPLETED='' if_failed tell_holders
    return 1
  fi
  if_failed tell_holders
}

tell_holders() {
  local n
  for n in 2 3; do
    on $n systemctl list-units --all --no-legend $(printf '%s.service ' $UNITS) 'konsul-failover@*' 'konsul-once@*'
    on $n journalctl --no-pager --lines=200 --output=short-precise
  done
}

runs() { [[ $(property "$1" ActiveState "${@:2}") == active ]]; }

stands_by() {
  local units=("${@:2}")
  [[ $(on "$1" systemctl show --property=StatusText "${units[@]/#/konsul-failover@}" | grep --count 'standby: .*held by') == "${#units[@]}" ]] &&
    runs "$1" "${units[@]/#/konsul-failover@}" && ! property "$1" ActiveState "${units[@]}" | grep --invert-match --line-regexp -e inactive -e failed
}

# Sets ACTIVE to the host that has all units, and STANDBY to the other one.
find_active() {
  wait_until "one host runs all units" 60 eval 'runs 2 $UNITS || runs 3 $UNITS'
  if runs 2 $UNITS; then ACTIVE=2; else ACTIVE=3; fi
  STANDBY=$((5 - ACTIVE))
  wait_until "the other one is their standby" 60 stands_by $STANDBY $UNITS
  wait_until "DNS has the active host" 30 is_in_dns $ACTIVE ${UNITS//@/}
}

standby_takes_over() {
  wait_until "host $STANDBY runs all units" 90 runs $STANDBY $UNITS
  wait_until "DNS has that host" 30 is_in_dns $STANDBY ${UNITS//@/}
}

# guard_unit HOST UNIT: writes the files of a pair, as the manual describes them. One token serves all units.
guard_unit() {
  on "$1" cp /etc/konsul/pairs.token "/etc/konsul/$2.token"
  on "$1" install -D --mode=644 /usr/share/konsul/failover.conf "/usr/local/lib/systemd/system/$2.service.d/lock.conf"
  # That one has no process.
  page_service "$2" | sed 's/{ unit = "address.service" }, //' | put_file "$1" "/etc/konsul/services.d/${2//@/}.hcl"
}

# Gives PostgreSQL a client, for which a stop with SIGTERM would wait.
connect_client() {
  wait_until "PostgreSQL accepts clients" 30 on $ACTIVE pg_isready
  on $ACTIVE systemd-run --collect --uid=postgres psql --command='SELECT pg_sleep(600)'
  wait_until "the client is connected" 30 on $ACTIVE pgrep --full 'postgres.*SELECT$'
}

needs_no_crash_recovery() {
  on $ACTIVE "/usr/lib/postgresql/$POSTGRESQL_VERSION/bin/pg_controldata" "/var/lib/postgresql/$POSTGRESQL_VERSION/main" | grep 'state: *shut down$'
}

signal_holders() { on $ACTIVE systemctl kill --kill-whom=main --signal="$1" 'konsul-failover@*'; }

# Starts the job with this script on host 2, in a new period.
start_job() {
  local n
  on 1 konsulctl kv delete jobs/report
  for n in 2 3; do printf '#!/bin/sh\n%s\n' "$1" | put_file $n /usr/local/bin/report 0755; done
  on 2 systemctl start konsul-once@report
  wait_until "the job runs" 30 on 2 pgrep --exact report
}

job_has_ended() { [[ $(property 2 ActiveState konsul-once@report) =~ failed|inactive ]] && ! on 2 pgrep --exact report; }

@test "each unit becomes a standby pair, also while both hosts run it" {
  local unit n token
  token=$(on 1 konsulctl acl token create --keys konsul/locks/ --keys jobs/report)
  for n in 2 3; do
    printf '%s\n' '[Unit]' 'ConditionPathExists=/run/konsul-lock/%N/held' | put_file $n /etc/systemd/system/activated.socket.d/lock.conf
    for unit in pairs report; do put_file $n /etc/konsul/$unit.token 0600 <<<"$token"; done
    for unit in $UNITS; do guard_unit $n "$unit"; done
    on $n install -D --mode=644 /usr/share/konsul/once.conf /usr/local/lib/systemd/system/report.timer.d/once.conf
    on $n sh -c 'systemctl daemon-reload && systemctl reload konsul'
    on $n systemctl enable --now $UNITS report.timer
    wait_until "host 2 runs all units" 60 runs 2 $UNITS
  done
  find_active
  wait_until "host 3 has stopped what it ran" 30 eval '! on 3 pgrep --exact "postgres|nginx|master|cron"'
  in_background watcher "$BATS_TEST_DIRNAME/holders.py" "$HOSTS_DIR"/[23]/nspawn report \
    $(sed "s/address/&=$(address 200)/; s/keepalived/&=$(address 201)/" <<<"$UNITS")
}

@test "a restart keeps each unit on its host, and starts none on the standby" {
  local before
  find_active
  before=$(property $ACTIVE InvocationID $UNITS)
  on $STANDBY systemctl restart $UNITS
  on $ACTIVE systemctl restart $UNITS
  wait_until "the units run again" 30 runs $ACTIVE $UNITS
  ! property $ACTIVE InvocationID $UNITS | grep --fixed-strings "$before" || false
  on $STANDBY systemctl try-reload-or-restart $UNITS
  wait_until "the standby waits" 30 stands_by $STANDBY $UNITS
}

@test "a clean stop keeps the lock until the unit has ended, and then hands over" {
  find_active
  wait_until "cron runs a job" 70 on $ACTIVE pgrep --full 'sleep 601'
  on $ACTIVE systemctl stop $UNITS
  standby_takes_over
  [[ $(property $ACTIVE Result $POSTGRESQL slow sudoer konsul-failover@{slow,cron}) == success ]]
  ! on $ACTIVE systemctl is-active activated.socket || false
  on $ACTIVE systemctl start $UNITS
  find_active
  on $STANDBY systemctl stop $UNITS
  wait_until "no holder is left on a stopped standby" 30 eval '[[ -z $(on $STANDBY systemctl list-units --no-legend "konsul-failover@*") ]]'
  on $STANDBY systemctl start $UNITS
}

@test "a crash hands over, also with Restart=" {
  local unit main
  find_active
  # That one has no process that could crash.
  for unit in ${UNITS/ address/}; do
    main=$(property $ACTIVE MainPID "$unit")
    if ((main)); then on $ACTIVE kill -KILL "$main"; else on $ACTIVE systemctl kill --signal=KILL "$unit"; fi
  done
  on $ACTIVE systemctl stop address
  standby_takes_over
  on $ACTIVE systemctl start address
}

@test "a failure to start hands over, and is a problem until a start has succeeded" {
  local unit
  find_active
  for unit in $UNITS; do printf '%s\n' '[Service]' ExecStartPre=false | put_file $ACTIVE "/run/systemd/system/$unit.service.d/broken.conf"; done
  on $ACTIVE systemctl daemon-reload
  on $ACTIVE systemctl restart --no-block $UNITS
  standby_takes_over
  wait_until "the status reports it" 30 problem_has slow "the last start has failed"
  on $ACTIVE sh -c 'rm /run/systemd/system/*.d/broken.conf && systemctl daemon-reload'
  wait_until "its holders wait" 30 stands_by $ACTIVE $UNITS
  # The next start that succeeds clears the failure.
  on $STANDBY systemctl stop $UNITS
  wait_until "host $ACTIVE runs all units" 120 runs $ACTIVE $UNITS
  on $STANDBY systemctl start $UNITS
  wait_until "everything works" 60 everything_works
}

@test "sessions that end during a partition free no lock before its unit has stopped" {
  local sessions
  find_active
  sessions=$(on 1 konsulctl sessions list --json | jq --raw-output '.[] | select(.locks | length > 0) | .id')
  cut_off $ACTIVE
  on 1 xargs --max-args=1 konsulctl sessions end <<<"$sessions"
  standby_takes_over
  reconnect $ACTIVE
}

@test "in a partition, each unit stops in time, and PostgreSQL needs no crash recovery" {
  find_active
  connect_client
  cut_off $ACTIVE
  standby_takes_over
  needs_no_crash_recovery
  reconnect $ACTIVE
}

@test "a holder that starts without the admin socket finds it later" {
  find_active
  on $STANDBY systemctl stop konsul.service 'konsul-*.socket'
  # Like a host without plain HTTP.
  printf '%s\n' '[Service]' PrivateNetwork=yes | put_file $STANDBY /run/systemd/system/konsul-failover@slow.service.d/closed.conf
  on $STANDBY sh -c 'systemctl daemon-reload && systemctl restart slow'
  wait_until "the holder tries the port" 30 journal_has $STANDBY 127.0.0.1:8500 konsul-failover@slow.service
  on $STANDBY systemctl start konsul
  wait_until "it has reached Konsul" 30 stands_by $STANDBY slow
}

@test "after SIGKILL of the holder, each unit stops in its own way, and runs again under the next holder" {
  local before
  find_active
  connect_client
  before=$(property $ACTIVE InvocationID $UNITS)
  signal_holders KILL
  wait_until "PostgreSQL has shut down" 30 needs_no_crash_recovery
  wait_until "all units were stopped" 30 eval '! property $ACTIVE InvocationID $UNITS | grep --fixed-strings "$before"'
  wait_until "they run again" 60 runs $ACTIVE $UNITS
}

@test "a frozen holder is killed, and each unit stops before the lock is free" {
  find_active
  connect_client
  # The next holder must not save the session.
  cut_off $ACTIVE
  signal_holders STOP
  standby_takes_over
  needs_no_crash_recovery
  journal_has $ACTIVE "Watchdog timeout" konsul-failover@slow.service
  reconnect $ACTIVE
}

@test "after a power cut, the standby takes over, and the host returns as a standby" {
  find_active
  host_stop $ACTIVE
  # The network of a simulated host outlives it.
  ip -n "$HOSTS_NAME-$ACTIVE" address flush to "$(address 200)/31"
  standby_takes_over
  host_boot $ACTIVE
  [[ -z $(on $ACTIVE systemctl list-jobs --no-legend) ]]
}

@test "a reboot hands over without losing a lock" {
  local before since=$EPOCHSECONDS
  find_active
  before=$(init_of $ACTIVE)
  on $ACTIVE konsulctl reboot || true
  wait_until "host $ACTIVE has stopped" 120 is_gone "$before"
  standby_takes_over
  wait_until "host $ACTIVE is back" 60 has_rebooted $ACTIVE "$before"
  run on $ACTIVE journalctl --boot=-1 --unit='konsul-failover@*' --since="@$since"
  [[ $output == *"Stopped konsul-failover@slow"* && ! $output =~ "is lost"|"when the session expires"|"is killed" ]]
}

@test "an upgrade of Konsul or systemd restarts no unit and kills no job, also with needrestart" {
  local before n
  find_active
  start_job 'until [ -e /run/finish ]; do sleep 0.2; done'
  before=$(property $ACTIVE InvocationID $UNITS)
  for n in 2 3; do
    install_konsul $n
    on $n needrestart -r a
    on $n systemctl daemon-reexec
  done
  on 2 touch /run/finish
  wait_until "the job has ended" 30 job_has_ended
  [[ $(on 1 konsulctl kv get jobs/report | jq .exit_code) == 0 && $(property $ACTIVE InvocationID $UNITS) == "$before" ]]
}

@test "an upgrade of the applications' packages succeeds on both hosts" {
  local n
  find_active
  for n in $STANDBY $ACTIVE; do
    on $n sh -c "cd /root && mkdir again && cd again && export DPKG_DEB_COMPRESSOR_TYPE=none &&
      dpkg-repack nginx nginx-common memcached haproxy postgresql-common postgresql-$POSTGRESQL_VERSION postfix keepalived cron &&
      dpkg --force-confold --install ./*.deb"
  done
  # Packages that stop their service have moved it.
  on $STANDBY systemctl stop $UNITS
  wait_until "host $ACTIVE runs all units" 60 runs $ACTIVE $UNITS
  on $STANDBY systemctl start $UNITS
}

@test "a job runs on one host, and its exit code is recorded" {
  start_job 'until [ -e /run/fail ]; do sleep 0.2; done; exit 9'
  on 3 systemctl start --wait konsul-once@report
  [[ $(property 3 ExecMainStartTimestampMonotonic report) == 0 ]]
  on 2 touch /run/fail
  wait_until "the job has ended" 30 job_has_ended
  [[ $(property 2 ExecMainStatus konsul-once@report) == 9 ]]
  on 1 konsulctl status | grep "job jobs/report has failed on n2 with code 9"
}

@test "a job ends before its lock is free, after an ended session, SIGKILL and SIGSTOP of its holder" {
  local event
  for event in session KILL STOP; do
    start_job 'trap "" TERM; while :; do sleep 1; done'
    if [[ $event == session ]]; then
      on 1 konsulctl sessions end "$(session_of jobs/report)"
    else
      on 2 systemctl kill --kill-whom=main --signal=$event konsul-once@report
    fi
    on 1 konsulctl lock jobs/report -- true
    ! on 2 pgrep --exact report || false
    wait_until "the holder has ended" 30 job_has_ended
  done
}

# lock_unit NAME LINE...: runs a further service under a lock, on host 2 only.
lock_unit() {
  put_unit 2 "$@"
  guard_unit 2 "$1"
  on 2 sh -c 'systemctl daemon-reload && systemctl reload konsul'
  on 2 systemctl start "$1"
  wait_until "$1 runs" 30 runs 2 "$1"
}

@test "a start right after a stop succeeds" {
  lock_unit quick 'ExecStart=sleep infinity'
  for _ in 1 2 3 4 5; do
    on 2 sh -c 'systemctl stop quick && systemctl start quick'
    wait_until "it runs again" 30 runs 2 quick
  done
  on 2 systemctl stop quick
}

@test "a restart leaves no process behind, because the next holder may fail" {
  lock_unit parent KillMode=process 'ExecStart=sh -c "sleep 603 & exec sleep infinity"'
  wait_until "its child runs" 30 on 2 pgrep --exact --full "sleep 603"
  on 2 rm /etc/konsul/parent.token
  on 2 systemctl restart parent || true
  ! on 2 pgrep --exact --full "sleep 603" || false
  on 2 systemctl stop parent
}

@test "after a lost lock, a service is killed, but its ExecStopPost= runs to the end" {
  # The holder starts the service again, and that second instance has to stop at once.
  local start='ExecStart=sh -c "if [ -e /run/released ]; then exec sleep infinity; fi; exec /usr/local/bin/stops-in 600"'
  lock_unit mounter "$start" KillMode=mixed TimeoutStopSec=1h 'ExecStopPost=sh -ec "sleep 3; touch /run/released"'
  on 1 konsulctl sessions end "$(session_of konsul/locks/mounter)"
  wait_until "the line has ended" 30 on 2 test -e /run/released
  journal_has 2 "is killed" konsul-failover@mounter.service
  on 2 systemctl stop mounter
}

@test "after a lost lock, a process that keeps starting its successor is killed" {
  printf '%s\n' '#!/bin/sh' 'sleep 0.01; /usr/local/bin/step &' | put_file 2 /usr/local/bin/step 0755
  lock_unit chain "ExecStart=sh -c \"trap '' TERM; step; exec sleep infinity\"" TimeoutStopSec=1h
  before=$(session_of konsul/locks/chain)
  on 1 konsulctl sessions end "$before"
  # The holder takes the lock again only after the last process of its service has ended.
  wait_until "it has the lock again" 60 eval 'session_of konsul/locks/chain | grep --invert-match "$before"'
  on 2 rm /usr/local/bin/step
  on 2 systemctl kill --signal=KILL chain || true
  on 2 systemctl stop chain
}

@test "doctor names a unit that lock guards only in part, and a timer that ignores its drop-in" {
  put_unit 2 earlier ExecStartPre=true 'ExecStart=konsulctl lock earlier/lock -- true' RemainAfterExit=yes
  printf '%s\n' '[Timer]' OnCalendar=2100-01-01 Unit=report.service | put_file 2 /etc/systemd/system/report.timer
  on 2 systemctl enable earlier
  run on 2 konsulctl doctor
  [[ $output == *"earlier.service runs ExecStartPre= without its lock"* && $output == *"report.timer starts report.service without"* ]]
  [[ $(grep --count 'without its lock' <<<"$output") == 2 && $output == *"konsul-once@report.service has failed"* ]]
}

@test "removing Konsul hands over, and lets no unit start, even with a link in place of the drop-in" {
  find_active
  on $ACTIVE ln --symbolic --force /usr/share/konsul/failover.conf /usr/local/lib/systemd/system/nginx.service.d/lock.conf
  output=$(on $ACTIVE dpkg --purge konsul)
  [[ $output == *"stopping nginx.service, which cannot start"* ]]
  standby_takes_over
  on $ACTIVE systemctl daemon-reload
  on $ACTIVE systemctl restart $UNITS
  ! property $ACTIVE ActiveState $UNITS | grep --line-regexp active || false
  # The watcher has seen each unit on each host, and the job on one.
  [[ $(grep --count ' seen on ' "$HOSTS_DIR/watcher") == 27 ]]
}
