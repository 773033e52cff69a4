#!/usr/bin/env bats
# shellcheck disable=SC2016,SC2030,SC2031,SC2086 # each test is a subshell, and eval expands its own words
# Pairs and a job of the last release, through an upgrade host by host, a rollback, and finalizing. holders.py watches that no unit is ever
# on both hosts. PREVIOUS_PACKAGES is the directory with the package of that release. `scripts/test deploy` runs it.
# Host 1 is the server, and 2 and 3 are agents. The tests depend on each other and run in this order.
#
#   unit     service   key of the last release   its token may lock the key of the service   active host
#   worker   worker    konsul/locks/worker       yes                                         2, which is upgraded first
#   keyed    keyed     keyed/lock, set as KEY    yes                                         2
#   sysv     proxy     konsul/locks/sysv         only in the last test                       3, which is upgraded last

load hosts
load fleet
load pairs

# allow_keys KEY...: prints the rules for the token of a pair.
allow_keys() {
  printf 'key "%s" { policy = "write" }\n' "$@"
  echo 'session_prefix "" { policy = "write" } service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
}

# guard UNIT SERVICE ACTIVE: follows the recipe of the last release.
guard() {
  local n
  for n in "$3" $((5 - $3)); do
    echo "service { name = \"$2\" checks = [{ unit = \"$1.service\" }, { unit = \"konsul-failover@$1.service\" }] }" |
      put_file "$n" "/etc/konsul/services.d/$2.hcl"
    on "$n" install -D --mode=644 /usr/share/konsul/failover.conf "/usr/local/lib/systemd/system/$1.service.d/lock.conf"
    on "$n" sh -c "systemctl reload konsul && systemctl enable $1 && systemctl restart $1"
    wait_until "host $3 serves $2" 60 is_in_dns "$3" "$2"
  done
}

setup_file() {
  local n
  pairs_up kp "${PREVIOUS_PACKAGES:?}"
  give_token report "$(allow_keys jobs/report)"
  give_token worker "$(allow_keys konsul/locks/worker)"
  give_token keyed "$(allow_keys keyed/lock konsul/locks/keyed)"
  give_token sysv "$(allow_keys konsul/locks/sysv)"
  for n in 2 3; do
    put_unit $n keyed 'ExecStart=sleep infinity'
    put_file $n /etc/konsul/failover-keyed.conf <<<KEY=keyed/lock
  done
  in_background keyed-watcher "$BATS_TEST_DIRNAME/holders.py" "$HOSTS_DIR"/[23]/nspawn keyed
  guard worker worker 2
  guard keyed keyed 2
  guard sysv proxy 3
}

teardown() { ! grep FAILED "$HOSTS_DIR/keyed-watcher" && teardown_pairs; }

is_settled() {
  is_in_dns 2 worker keyed && is_in_dns 3 proxy && has_state 3 standby worker keyed && has_state 2 standby proxy
}

settle() { wait_until "each pair has its usual active host, and a standby" 90 is_settled; }

invocations() { property 2 InvocationID worker keyed && property 3 InvocationID sysv; }

keys_of() { on "$1" cat "/var/lib/konsul-lock/$2.service.keys" | xargs; }

fencing_token() { on "$1" sed --quiet 's/^KONSUL_LOCK_INDEX=//p' "/run/konsul-lock/$2/environment"; }

# install_unnoticed DIRECTORY HOST: installs the package from there, which must restart no service.
install_unnoticed() {
  local before daemon
  before=$(invocations) && daemon=$(pid_of "$2")
  PACKAGES=$1 install_konsul "$2"
  wait_until "host $2 has restarted" 120 has_other_pid "$2" "$daemon"
  wait_until "host $2 is ready" 60 on "$2" konsulctl health --ready
  settle
  [[ $(invocations) == "$before" ]]
}

# Restarts the holders of host $1, so that they run its installed version. No unit may start on the other host.
restart_in_place() {
  local other=$((5 - $1)) before
  before=$(property $other InactiveExitTimestampMonotonic worker keyed sysv)
  on "$1" systemctl restart worker keyed sysv
  settle
  [[ $(property $other InactiveExitTimestampMonotonic worker keyed sysv) == "$before" ]]
}

# move UNIT SERVICE FROM: moves a service to the other host, which gets a higher fencing token.
move() {
  local to=$((5 - $3)) before
  wait_until "host $to is the standby of $2" 60 has_state $to standby "$2"
  before=$(fencing_token "$3" "$1")
  on "$3" systemctl stop "$1"
  wait_until "host $to serves $2" 60 is_in_dns $to "$2"
  (($(fencing_token $to "$1") > before))
  on "$3" systemctl start "$1"
}

move_all_and_back() {
  local n
  for n in 2 3; do
    move worker worker $n
    move keyed keyed $n
    move sysv proxy $((5 - n))
  done
  settle
}

@test "the package refuses the upgrade while a unit uses konsul-lock@, and changes nothing" {
  local before
  settle
  before=$(invocations)
  put_unit 2 legacy 'ExecStart=sleep infinity'
  on 2 install -D --mode=644 /usr/share/konsul/lock.conf /etc/systemd/system/legacy.service.d/lock.conf
  run install_konsul 2
  [[ $status -ne 0 && $output == *'legacy.service uses konsul-lock@'*'Convert a pair'* ]]
  [[ $(on 2 konsulctl --version) == *" 1.1."* && $(invocations) == "$before" ]]
  on 2 rm --recursive /etc/systemd/system/legacy.service.d
}

@test "the upgrade of one host records its keys, restarts nothing, and lets its job finish" {
  on 2 systemctl start konsul-once@report
  wait_until "the job runs" 30 eval '[[ $(property 2 ActiveState report) == activating ]]'
  install_unnoticed "$PACKAGES" 2
  [[ $(keys_of 2 worker) == konsul/locks/worker && $(keys_of 2 keyed) == keyed/lock && $(keys_of 2 sysv) == konsul/locks/sysv ]]
  on 3 systemctl start --wait konsul-once@report
  on 2 touch /run/finish
  wait_until "the job has succeeded" 30 eval '[[ $(on 1 konsulctl kv get jobs/report | jq .exit_code) == 0 ]]'
}

@test "a restart keeps each service on its host, and holders of both versions hand over" {
  restart_in_place 2
  # The old server ignores the request for a lease, so a lock delay has to cover the stop.
  admin_get "session/info/$(session_of keyed/lock)" | jq --exit-status '.[0].LockDelay == 24e9'
  [[ $(keys_of 2 keyed) == keyed/lock ]]
  move_all_and_back
}

@test "a rollback restarts nothing, and the old holders continue the pairs" {
  install_unnoticed "$PREVIOUS_PACKAGES" 2
  restart_in_place 2
  move keyed keyed 2
  move keyed keyed 3
  settle
}

@test "upgrading all hosts and finalizing restart nothing" {
  local before n
  for n in 2 1 3; do install_unnoticed "$PACKAGES" $n; done
  before=$(invocations)
  on 1 konsulctl upgrade finalize
  settle
  [[ $(invocations) == "$before" ]]
}

@test "a new holder locks both keys, and shares the former one with an old holder" {
  local before
  before=$(fencing_token 2 keyed)
  restart_in_place 2
  [[ -n $(session_of keyed/lock) && $(session_of keyed/lock) == "$(session_of konsul/locks/keyed)" ]]
  (($(fencing_token 2 keyed) >= before))
  [[ $(keys_of 2 keyed) == "keyed/lock konsul/locks/keyed" ]]
}

@test "the deleted key of an old holder stays blocked until that has stopped" {
  local before
  before=$(property 3 InvocationID sysv)
  # The frozen holder cannot notice the deletion, so the service runs until the watchdog expires.
  on 3 systemctl kill --kill-whom=main --signal=STOP konsul-failover@sysv
  on 1 konsulctl kv delete konsul/locks/sysv
  # A unit that has stopped keeps the id of its last start.
  wait_until "the service has stopped or restarted" 60 eval \
    '! on 3 systemctl is-active --quiet sysv || [[ $(property 3 InvocationID sysv) != "$before" ]]'
  wait_until "a host serves it" 90 eval 'is_in_dns 2 proxy || is_in_dns 3 proxy && [[ -n $(session_of konsul/locks/sysv) ]]'
  if is_in_dns 2 proxy; then move sysv proxy 2; fi
  settle
}

@test "when both holders are new, they forget the former key" {
  restart_in_place 3
  move_all_and_back
  wait_until "both hosts have only the key of the service" 60 eval '[[ "$(keys_of 2 keyed) $(keys_of 3 keyed)" == "konsul/locks/keyed konsul/locks/keyed" ]]'
}

@test "a pair whose service has another name than its unit gets that key once its token allows it" {
  [[ -n $(session_of konsul/locks/sysv) && -z $(session_of konsul/locks/proxy) ]]
  allow_keys konsul/locks/sysv konsul/locks/proxy | on 1 konsulctl acl policy write sysv -
  restart_in_place 3
  [[ -n $(session_of konsul/locks/proxy) && $(session_of konsul/locks/proxy) == "$(session_of konsul/locks/sysv)" ]]
  move sysv proxy 3
  move sysv proxy 2
  settle
  wait_until "everything works" 60 everything_works
}
