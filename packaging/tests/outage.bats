#!/usr/bin/env bats
# shellcheck disable=SC2016,SC2086 # eval expands its own words
# Pairs and a daily job without the cluster. `scripts/test holders` runs it. OUTAGE is the length of the outage in seconds [600].
# Host 1 is the server, and 2 and 3 are agents. The tests depend on each other and run in this order.

load hosts
load fleet
load holders
load pairs

setup_file() {
  pairs_up ko
  guard_pairs
  give_token report 'key "jobs/report" { policy = "write" } session_prefix "" { policy = "write" }'
}

teardown() { teardown_pairs; }

start_job() {
  on 1 konsulctl kv delete jobs/report
  on 2 sh -c 'rm -f /run/finish /run/finished && systemctl start konsul-once@report'
  wait_until "the job runs" 30 eval '[[ $(property 2 ActiveState report) == activating ]]'
}

job_has_succeeded() { on 2 test -e /run/finished && [[ $(on 1 konsulctl kv get jobs/report | jq .exit_code) == 0 ]]; }

is_running() { [[ $(property 2 ActiveState "$1") == active || $(property 3 ActiveState "$1") == active ]]; }

@test "after a long outage, the services start at once, and the job has finished" {
  find_pair
  start_job
  on 1 systemctl stop konsul.service 'konsul-*.socket'
  sleep $((${OUTAGE:-600} - 10))
  ! is_running worker || false
  on 2 touch /run/finish
  sleep 10
  on 1 systemctl start konsul
  event
  wait_until "both services run" 5 eval 'is_running worker && is_running sysv'
  echo "# running after $(((${EPOCHREALTIME/./} - EVENT) / 1000)) ms" >&3
  wait_until "the job has recorded its success" 30 job_has_succeeded
  wait_until "everything works" 60 everything_works
}

@test "a job that has outlived its session takes its lock again" {
  start_job
  cut_off 2
  wait_until "its session has expired" 30 eval '[[ -z $(session_of jobs/report) ]]'
  on 3 systemctl start --wait konsul-once@report
  reconnect 2
  wait_until "it has its lock" 60 eval '[[ -n $(session_of jobs/report) ]]'
  on 2 touch /run/finish
  wait_until "it has recorded its success" 30 job_has_succeeded
}

@test "a job that ends without its session records its result" {
  start_job
  cut_off 2
  wait_until "its session has expired" 30 eval '[[ -z $(session_of jobs/report) ]]'
  on 2 touch /run/finish
  wait_until "it has ended" 30 on 2 test -e /run/finished
  reconnect 2
  wait_until "it has recorded its success" 60 job_has_succeeded
}

@test "a job without contact is stopped before its period ends" {
  local n
  # The lock delay of the previous test.
  on 1 konsulctl lock jobs/report -- true
  for n in 2 3; do
    printf '%s\n' '[Timer]' "OnCalendar=$(date --utc --date='70 seconds' '+%F %T') UTC" | put_file $n /etc/systemd/system/report.timer
    on $n systemctl daemon-reload
  done
  start_job
  cut_off 2
  wait_until "the other host runs the next period" 90 eval 'on 3 systemctl start konsul-once@report; [[ $(property 3 ActiveState report) == activating ]]'
  journal_has 2 "is lost" konsul-once@report.service
}
