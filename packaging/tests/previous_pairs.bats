#!/usr/bin/env bats
# shellcheck disable=SC2016,SC2030,SC2031,SC2086 # each test is a subshell, and eval expands its own words
# Pairs and a job with konsul-lock@ and konsul-once@, through an upgrade, their conversion, and a rollback.
# PREVIOUS_PACKAGES is the directory with the package of the last release. `scripts/test deploy` runs it.
# Host 1 is the server, and 2 and 3 are agents. The tests depend on each other and run in this order.

load hosts
load pages
load fleet
load holders
load pairs

setup_file() {
  local n name
  pairs_up kp "${PREVIOUS_PACKAGES:?}"
  hosts_user "$REPO/daemon/docs/applications-reference.md"
  give_token report 'key "jobs/report" { policy = "write" } session_prefix "" { policy = "write" }'
  for name in worker sysv; do
    give_token $name "key \"$name/lock\" { policy = \"write\" } session_prefix \"\" { policy = \"write\" }"
    for n in 2 3; do
      page_service $name | sed s/konsul-failover@/konsul-lock@/ | put_file $n /etc/konsul/services.d/$name.hcl
      on $n install -D --mode=644 /usr/share/konsul/lock.conf /etc/systemd/system/$name.service.d/lock.conf
      on $n sh -c "systemctl reload konsul && systemctl enable $name && systemctl restart $name"
      wait_until "host 2 serves $name" 30 is_in_dns 2 $name
    done
  done
}

teardown() { teardown_pairs; }

# move FROM TO
move() {
  wait_until "everything works" 60 everything_works
  event
  on "$1" systemctl stop worker sysv
  serves_within 10 "$2"
  on "$1" systemctl start worker sysv
}

@test "the upgrade of the active host restarts nothing, and hosts of both versions hand over" {
  local before
  on 2 systemctl start konsul-once@report
  wait_until "the job runs" 30 eval '[[ $(property 2 ActiveState report) == activating ]]'
  before=$(property 2 InvocationID worker sysv report)
  install_konsul 2
  wait_until "everything works" 60 everything_works
  [[ $(property 2 InvocationID worker sysv report) == "$before" ]]
  on 3 systemctl start --wait konsul-once@report
  on 2 touch /run/finish
  wait_until "the job has succeeded" 30 eval '[[ $(on 1 konsulctl kv get jobs/report | jq .exit_code) == 0 ]]'
  on 2 systemctl kill --kill-whom=main --signal=KILL konsul-lock@worker
  wait_until "the new holder runs the service" 30 eval '[[ $(property 2 StatusText konsul-lock@worker) == *state=active* ]]'
  move 2 3
  move 3 2
}

@test "the old server knows a failed standby of the new version" {
  move 2 3
  on 2 touch /etc/broken
  on 3 systemctl stop worker
  wait_until "host 2 has failed" 30 on 2 test -e /var/lib/konsul-lock/worker.service.failed
  on 3 systemctl start worker
  serves_within 30 3
  wait_until "the status reports it" 30 eval '[[ $(on 1 konsulctl status) == *"worker fails on n2"* ]]'
  on 3 touch /run/reboot-required
  [[ $(on 3 konsulctl reboot --if-required --dry-run) == *"no instance on another host passes"* ]]
  on 3 rm /run/reboot-required
  on 2 rm /etc/broken
  clear_failure 2 konsul-lock@worker
  install_konsul 1
  move 3 2
  install_konsul 3
  on 3 systemctl restart worker sysv
}

@test "such a pair keeps its key and stays in a maintenance, and doctor says how to change that" {
  find_pair
  on $ACTIVE konsulctl maintenance on
  sleep 10
  [[ $(property $ACTIVE ActiveState worker sysv) == active && -n $(session_of worker/lock) ]]
  on $ACTIVE konsulctl maintenance off
  run on $ACTIVE konsulctl doctor
  [[ $output == *"worker.service does not move"* ]]
}

@test "hosts with the default keys of both recipes do not start beside each other" {
  local drop_in=/etc/systemd/system/sysv.service.d/lock.conf file=/etc/konsul/services.d/sysv.hcl
  find_pair
  page_rules sysv | sed 's|^|key "sysv/lock" { policy = "write" } |' | on 1 konsulctl acl policy write sysv -
  on $STANDBY sh -c "systemctl stop sysv && cp /usr/share/konsul/failover.conf $drop_in && sed -i s/konsul-lock@/konsul-failover@/ $file"
  # Even a stopped host of the old recipe keeps the new one from starting.
  on $ACTIVE systemctl stop sysv
  on $STANDBY sh -c 'systemctl daemon-reload && systemctl reload konsul'
  wait_until "both are stopped" 30 eval 'has_state 2 stopped sysv && has_state 3 stopped sysv'
  on $STANDBY systemctl start sysv
  wait_until "the status names both keys" 30 problem_has sysv "key sysv/lock by its check of konsul-lock@, but this host has konsul/locks/sysv"
  [[ $(property $STANDBY ActiveState sysv) == inactive ]]

  # A host of the old recipe joins a pair of the new one.
  on $ACTIVE sh -c "mv $file /root/ && systemctl reload konsul"
  wait_until "the new recipe runs" 30 is_in_dns $STANDBY sysv
  on $ACTIVE sh -c "mv /root/sysv.hcl $file && systemctl reload konsul"
  wait_until "the old recipe is registered" 30 has_state $ACTIVE stopped sysv
  on $ACTIVE systemctl start sysv
  wait_until "the status names both keys" 30 problem_has sysv "key konsul/locks/sysv by its KEY, but this host has sysv/lock"
  [[ $(property $ACTIVE ActiveState sysv) == inactive ]]

  on $STANDBY sh -c "systemctl stop sysv && cp /usr/share/konsul/lock.conf $drop_in && sed -i s/konsul-failover@/konsul-lock@/ $file"
  on $STANDBY sh -c 'systemctl daemon-reload && systemctl reload konsul'
  on $ACTIVE systemctl restart sysv
  wait_until "the first host has the service" 30 is_in_dns $ACTIVE sysv
  on $STANDBY systemctl start sysv
}

@test "the page converts a pair, which then follows health with the same key" {
  local n
  find_pair
  page_begin ../daemon/docs/applications-reference
  page_rules worker | sed 's|konsul/locks/worker|worker/lock|' | on 1 konsulctl acl policy write worker -
  for n in $STANDBY $ACTIVE; do
    typed_again 1 $n "KEY=worker/lock"
    wait_until "host $n is a standby" 30 has_state $n standby worker
  done
  event
  on $STANDBY konsulctl maintenance on worker
  serves_within 10 $ACTIVE worker
  on $STANDBY konsulctl maintenance off worker
  [[ -n $(session_of worker/lock) ]]
}

@test "a rollback keeps the services of both recipes running" {
  local before
  find_pair
  before=$(property $ACTIVE InvocationID worker sysv)
  PACKAGES=$PREVIOUS_PACKAGES install_konsul $ACTIVE
  wait_until "the old daemon checks the new holders" 30 is_in_dns $ACTIVE worker sysv
  [[ $(property $ACTIVE InvocationID worker sysv) == "$before" ]]
}
