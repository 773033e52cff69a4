#!/usr/bin/env bats
# shellcheck disable=SC2016,SC2030,SC2031,SC2086,SC2153 # each test is a subshell, and eval expands its own words
# The second half of the table in holders.bats: in each event, a healthy instance has to be in DNS within the time that the test names, and
# the status has to name the cause. holders.py watches that no service is on two hosts. `scripts/test holders` runs it.
# Host 1 is the server, and 2 and 3 are agents. The tests depend on each other and run in this order.

load hosts
load fleet
load holders
load pairs

setup_file() {
  pairs_up kf
  guard_pairs
}

teardown() { teardown_pairs; }

# Forgets all failures, and gives host 2 both services.
reset_pairs() {
  on 3 systemctl stop worker sysv
  on 2 systemctl stop worker sysv
  on 1 konsulctl kv delete konsul/locks/ --recurse
  on 2 systemctl start worker sysv
  wait_until "host 2 has both services" 30 is_in_dns 2 worker sysv
  on 3 systemctl start worker sysv
}

signal_servers() { on "$1" pkill --signal "$2" --exact serve; }

has_output() { admin_get "health/node/n$1" | grep --fixed-strings -- "$2"; }

has_setting() { [[ $(on "$1" cat /etc/worker/settings/mode) == "$2" ]]; }

has_no_rollout() { ! on 1 konsulctl kv get konsul/restarts/worker; }

has_failed_start() { on 1 konsulctl kv get "konsul/locks/$2" | jq --exit-status ".failures[] | select(.host == \"n$1\") | .failed_starts > 0"; }

# restarts_once COMMAND...: the command costs the worker its lock, and one host has started it again soon afterwards.
restarts_once() {
  local before
  find_pair
  before=$(property $ACTIVE InvocationID worker)
  event
  "$@"
  wait_until "the worker runs again" 15 eval 'runs_anew 2 "$before" || runs_anew 3 "$before"'
  echo "# in DNS after $(((${EPOCHREALTIME/./} - EVENT) / 1000)) ms" >&3
  reset_pairs
}

runs_anew() { [[ $(property "$1" InvocationID worker) != "$2" && $(property "$1" ActiveState worker) == active ]] && is_in_dns "$1" worker; }

# A service that ends earlier has failed to start.
outlast_start() { sleep 15; }

# Lets the standby try, and fail, to start both services.
break_standby() {
  on $STANDBY touch /etc/broken
  on $ACTIVE systemctl stop worker sysv
  wait_until "the standby has failed" 30 eval 'has_failed_start $STANDBY worker && has_failed_start $STANDBY sysv'
  event
  on $ACTIVE systemctl start worker sysv
  serves_within 10 $ACTIVE
}

reboot_waits() { [[ $(on "$1" konsulctl reboot --if-required --dry-run 2>&1) == *"no instance on another host passes"* ]]; }

@test "a dead daemon hands over, and its host is ready again" {
  find_pair
  outlast_start
  event
  signal_servers $ACTIVE KILL
  serves_within 10 $STANDBY
  wait_until "everything works" 30 everything_works
}

@test "after a power cut, the standby takes over" {
  find_pair
  event
  host_stop $ACTIVE
  serves_within 27 $STANDBY
  host_boot $ACTIVE
}

@test "a restore, a deleted key and an ended session each cost one restart" {
  find_pair
  on 1 konsulctl snapshot save /root/healthy.kbs
  restarts_once on 1 konsulctl snapshot restore --yes /root/healthy.kbs
  restarts_once on 1 konsulctl kv delete konsul/locks/worker
  end_session() { on 1 konsulctl sessions end "$(session_of konsul/locks/worker)"; }
  restarts_once end_session
}

@test "a maintenance moves the services, and a host in maintenance takes no lock" {
  find_pair
  event
  on $ACTIVE konsulctl maintenance on
  serves_within 10 $STANDBY
  on $STANDBY systemctl stop worker
  wait_until "the status names the cause" 30 problem_has worker "worker.service is stopped"
  sleep 5
  [[ $(property $ACTIVE ActiveState worker) == inactive ]]
  on $STANDBY systemctl start worker
  serves_within 20 $STANDBY
  on $ACTIVE konsulctl maintenance off
}

@test "a restart whose stop outlasts the grace period keeps the service on its host" {
  find_pair
  printf '%s\n' '[Service]' 'ExecStopPost=sleep 40' | put_file $ACTIVE /run/systemd/system/worker.service.d/slow.conf
  on $ACTIVE sh -c 'systemctl daemon-reload && systemctl restart worker'
  event
  serves_within 10 $ACTIVE
  on $ACTIVE sh -c 'rm -r /run/systemd/system/worker.service.d && systemctl daemon-reload'
}

@test "a hung service hands over, and without a standby it is started again" {
  local before
  find_pair
  outlast_start
  on $STANDBY systemctl stop sysv
  before=$(property $ACTIVE InvocationID sysv)
  event
  signal_servers $ACTIVE STOP
  wait_until "the status names the check" 30 eval 'problem_has worker "Timed out" && problem_has sysv "Timed out"'
  serves_within 50 $STANDBY worker
  wait_until "the other service runs anew" 30 eval '[[ $(property $ACTIVE InvocationID sysv) != "$before" ]] && is_in_dns $ACTIVE sysv'
  on 1 konsulctl kv get konsul/locks/worker | grep "was critical: .*Timed out"
  reset_pairs
}

@test "after a database has been down for a minute, the services return by themselves, and no standby is deregistered" {
  local n
  find_pair
  outlast_start
  for n in 2 3; do on $n touch /run/sick; done
  sleep 60
  event
  for n in 2 3; do on $n rm /run/sick; done
  # The standby has started them without the database, so they never pass there.
  serves_within 90 $ACTIVE worker
  # The unit of a SysV script has five minutes to start.
  serves_within 300 $ACTIVE sysv
  wait_until "the status names the check" 30 problem_has worker "was critical: HTTP GET"
  on 1 konsulctl status | grep "on n$STANDBY: sudo journalctl --unit=konsul-failover@"
}

@test "a maintenance moves the services to a standby whose last start has failed" {
  if is_in_dns 2 worker; then ACTIVE=2; else ACTIVE=3; fi
  STANDBY=$((5 - ACTIVE))
  has_state $STANDBY failed worker sysv
  event
  on $ACTIVE konsulctl maintenance on
  serves_within 20 $STANDBY
  on $ACTIVE konsulctl maintenance off
  wait_until "everything works" 60 everything_works
}

@test "a reboot moves the services first, and waits if they fail on the standby" {
  local before
  find_pair
  before=$(init_of $ACTIVE)
  on $STANDBY touch /etc/broken
  on $ACTIVE konsulctl reboot --dry-run | grep "first has to work on a standby"
  event
  run on $ACTIVE konsulctl reboot --wait 0s
  [[ $status == 3 && $output == *"does not work on another host"* ]]
  serves_within 20 $ACTIVE
  on $ACTIVE touch /run/reboot-required
  wait_until "the active host waits" 30 reboot_waits $ACTIVE
  [[ $(init_of $ACTIVE) == "$before" ]]
  on $ACTIVE rm /run/reboot-required
  on $STANDBY rm /etc/broken
  reset_pairs
  find_pair
  before=$(init_of $ACTIVE)
  # PID 1 may be gone before it answers.
  on $ACTIVE konsulctl reboot || true
  is_in_dns $STANDBY worker sysv
  wait_until "the host has stopped" 60 is_gone "$before"
  wait_until "it is back" 60 has_rebooted $ACTIVE "$before"
}

@test "hosts that have both failed try again with a back-off, until a start succeeds" {
  local since
  find_pair
  break_standby
  since=$EPOCHSECONDS
  on $ACTIVE touch /etc/broken
  signal_servers $ACTIVE KILL
  sleep 30
  (($(on $ACTIVE journalctl --unit=worker --since="@$since" | grep --count ': broken$') <= 4))
  wait_until "the status names the failure" 30 problem_has worker "the last start has failed"
  event
  on $STANDBY rm /etc/broken
  serves_within 100 $STANDBY
  on $ACTIVE rm /etc/broken
  reset_pairs
}

@test "a bad value is taken back, a second one too, and the standby copies only a value that has passed" {
  local n
  find_pair
  on 1 konsulctl kv put worker/mode first
  on 1 konsulctl acl policy write worker - <<<"$(page_rules worker)"' key_prefix "worker/" { policy = "read" } key "konsul/restarts/worker" { policy = "write" }'
  for n in 2 3; do
    printf '%s\n' 'WATCH=prefix worker/ --directory /etc/worker/settings --one-at-a-time worker' 'COMMAND=systemctl try-restart worker' \
      KONSUL_HTTP_TOKEN_FILE=/etc/konsul/worker.token | put_file $n /etc/konsul/watch-worker.conf
    on $n sh -c 'mkdir /etc/worker && systemctl enable --now konsul-watch@worker'
    wait_until "host $n has the files" 60 has_setting $n first
  done
  wait_until "the rollout has ended" 60 has_no_rollout
  event
  on 1 konsulctl kv put worker/mode broken
  serves_within 15 $STANDBY worker
  wait_until "the first host has its files back" 15 has_setting $ACTIVE first
  wait_until "the lock records that" 15 eval 'on 1 konsulctl kv get konsul/restarts/worker | grep rejected'
  on $ACTIVE systemctl restart konsul-watch@worker
  # Longer than a standby waits for a test.
  sleep 15
  has_setting $STANDBY first
  has_state $STANDBY active worker
  has_state $ACTIVE failed worker
  problem_has worker "the last start has failed"
  event
  on 1 konsulctl kv put worker/mode broken-too
  serves_within 30 $ACTIVE worker
  has_setting 2 first
  has_setting 3 first
  on 1 konsulctl kv put worker/mode second
  wait_until "the active host has the correction" 30 has_setting $ACTIVE second
  wait_until "the other one follows" 60 has_setting $STANDBY second
  wait_until "the rollout has ended" 60 has_no_rollout
  is_in_dns $ACTIVE worker
  reset_pairs
}

@test "a rejected password is tried again when the previous one stops working" {
  local n serving drop_in=/run/systemd/system/worker.service.d/password.conf
  find_pair
  for n in 2 3; do
    printf second | put_file $n /run/password
    printf '%s\n' '[Service]' 'ExecStartPre=cmp /run/password /etc/worker/settings/mode' | put_file $n $drop_in
    on $n systemctl daemon-reload
  done
  on 1 konsulctl kv put worker/mode rotated
  wait_until "the change is rejected" 30 eval 'on 1 konsulctl kv get konsul/restarts/worker | grep rejected'
  # The restart itself fails, so the previous files may be back before the standby can take over.
  wait_until "a host serves with the previous password" 15 eval 'is_in_dns 2 worker || is_in_dns 3 worker'
  if is_in_dns 2 worker; then serving=2; else serving=3; fi
  for n in 2 3; do printf rotated | put_file $n /run/password; done
  on $serving systemctl restart --no-block worker
  wait_until "the first host serves with the new password" 150 eval 'has_setting $ACTIVE rotated && is_in_dns $ACTIVE worker'
  wait_until "the other host follows" 60 has_setting $STANDBY rotated
  wait_until "the rollout has ended" 60 has_no_rollout
  for n in 2 3; do on $n sh -c "rm $drop_in && systemctl daemon-reload"; done
  reset_pairs
}

@test "a change during an outage reaches one host at a time, and its correction needs no person" {
  local n
  find_pair
  for n in 2 3; do on $n touch /etc/broken; done
  on $ACTIVE systemctl restart --no-block worker
  wait_until "both hosts have failed" 30 eval 'has_failed_start 2 worker && has_failed_start 3 worker'
  on 1 konsulctl kv put worker/mode broken
  # Longer than a start, and than a standby waits for a test.
  sleep 15
  has_setting 2 rotated || has_setting 3 rotated
  wait_until "a host tests the change" 15 on 1 konsulctl kv get konsul/restarts/worker
  on 1 konsulctl kv put worker/mode corrected
  for n in 2 3; do on $n rm /etc/broken; done
  wait_until "both hosts have the correction" 150 eval 'has_setting 2 corrected && has_setting 3 corrected && has_no_rollout'
  reset_pairs
}

@test "a reboot during the test of a change does not reject it" {
  local before
  find_pair
  before=$(init_of $ACTIVE)
  on 1 konsulctl kv put worker/mode rebooted
  wait_until "the active host tests the change" 15 has_setting $ACTIVE rebooted
  # PID 1 may be gone before it answers.
  on $ACTIVE konsulctl reboot || true
  wait_until "it is back" 120 has_rebooted $ACTIVE "$before"
  wait_until "both hosts have the change" 120 eval 'has_setting 2 rebooted && has_setting 3 rebooted && has_no_rollout'
  reset_pairs
}

@test "a standby whose token is refused or whose unit is masked has failed, and a new token restarts nothing" {
  local before old
  find_pair
  before=$(property $ACTIVE InvocationID sysv)
  old=$(admin_get acl/tokens | jq --raw-output '.[] | select(.Description == "sysv") | .AccessorID')
  give_token sysv "$(page_rules sysv)"
  on $STANDBY mv /etc/konsul/sysv.token /root/
  on 1 konsulctl acl token delete "$old"
  wait_until "the status names the token" 60 problem_has sysv "ACL not found"
  on $STANDBY mv /root/sysv.token /etc/konsul/
  wait_until "the standby is ready" 60 has_state $STANDBY standby sysv
  on $STANDBY systemctl mask --runtime sysv
  wait_until "the status names the mask" 60 problem_has sysv masked
  on $STANDBY systemctl unmask --runtime sysv
  wait_until "everything works" 60 everything_works
  [[ $(property $ACTIVE InvocationID sysv) == "$before" ]]
}

@test "systemctl revert keeps the guard" {
  find_pair
  on $STANDBY sh -c 'systemctl revert sysv && systemctl restart sysv'
  [[ $(property $STANDBY ActiveState sysv) == inactive ]]
}

@test "no holder starts beside an instance without the drop-in" {
  local drop_in=/usr/local/lib/systemd/system/sysv.service.d/lock.conf
  find_pair
  on $STANDBY sh -c "systemctl stop sysv && mv $drop_in /root/ && systemctl daemon-reload"
  wait_until "the host is stopped" 30 has_state $STANDBY stopped sysv
  # The watcher would fail the test if both hosts ran the service.
  on $ACTIVE systemctl stop sysv
  on $STANDBY systemctl start sysv
  wait_until "the status names the drop-in" 10 has_output $STANDBY "sysv.service runs without its lock"
  on $ACTIVE systemctl start sysv
  wait_until "the holder names the other host" 30 has_output $ACTIVE "n$STANDBY runs the service without this lock"
  on $STANDBY sh -c "mv /root/lock.conf $drop_in && systemctl daemon-reload && systemctl restart sysv"
  wait_until "a host has the service" 15 eval 'is_in_dns 2 sysv || is_in_dns 3 sysv'
  reset_pairs
}

@test "a service that is renamed host by host keeps a common key, and its fencing token grows" {
  local n before
  token_of() { on "$1" sed --quiet s/^KONSUL_LOCK_INDEX=//p /run/konsul-lock/sysv/environment; }
  keys_are() { [[ $(on "$1" cat /var/lib/konsul-lock/sysv.service.keys | xargs) == "$2" ]]; }
  rename() { on "$1" sh -c "sed --in-place 's/name = .$2./name = \"$3\"/' /etc/konsul/services.d/sysv.hcl && systemctl reload konsul"; }
  find_pair
  before=$(token_of $ACTIVE)
  on 1 konsulctl acl policy write sysv - <<<"$(page_rules sysv)"' key "konsul/locks/renamed" { policy = "write" }'
  rename $STANDBY sysv renamed
  wait_until "the standby locks both keys" 30 keys_are $STANDBY "konsul/locks/sysv konsul/locks/renamed"
  rename $ACTIVE sysv renamed
  on $ACTIVE systemctl stop sysv
  wait_until "the standby has taken over" 15 is_in_dns $STANDBY renamed
  on $ACTIVE systemctl start sysv
  for n in 2 3; do wait_until "host $n has forgotten the former key" 60 keys_are $n konsul/locks/renamed; done
  [[ -z $(session_of konsul/locks/sysv) && -n $(session_of konsul/locks/renamed) ]]
  (($(token_of $STANDBY) > before))
  before=$(token_of $STANDBY)
  on $STANDBY sh -c 'systemctl stop sysv && sleep 1 && systemctl start sysv'
  wait_until "the first host has taken over" 15 is_in_dns $ACTIVE renamed
  (($(token_of $ACTIVE) > before))
  for n in 2 3; do rename $n renamed sysv; done
  reset_pairs
}

@test "a key that is deleted during a partition frees no lock, even for a standby that starts afterwards" {
  find_pair
  on $STANDBY systemctl stop worker
  event
  cut_off $ACTIVE
  on 1 konsulctl kv delete konsul/locks/ --recurse
  on $STANDBY systemctl start worker
  serves_within 30 $STANDBY
  reconnect $ACTIVE
}

@test "a restore during a partition frees no lock" {
  find_pair
  on 1 konsulctl snapshot save /root/now.kbs
  event
  cut_off $ACTIVE
  on 1 konsulctl snapshot restore --yes /root/now.kbs
  serves_within 30 $STANDBY
  reconnect $ACTIVE
}

@test "if systemd hangs during a partition, the holder kills the service" {
  local init
  find_pair
  init=$(init_of $ACTIVE)
  event
  kill -STOP "$init"
  cut_off $ACTIVE
  serves_within 30 $STANDBY
  # If systemd went on, it would run the script that stops the dead daemon, which the watcher takes for the service.
  host_stop $ACTIVE
  reconnect $ACTIVE
  host_boot $ACTIVE
}

@test "the fence of a frozen holder keeps its deadline, and needs no token" {
  local deadline
  find_pair
  printf '%s\n' '[Service]' ProtectHome=yes 'ExecStopPost=' \
    'ExecStopPost=env KONSUL_HTTP_TOKEN_FILE=/missing konsulctl lock --unit %i.service --fence' |
    put_file $ACTIVE /run/systemd/system/konsul-failover@worker.service.d/fence.conf
  printf '%s\n' '[Service]' KillSignal=SIGCONT | put_file $ACTIVE /run/systemd/system/worker.service.d/stubborn.conf
  on $ACTIVE systemctl daemon-reload
  event
  cut_off $ACTIVE
  on 1 konsulctl sessions end "$(session_of konsul/locks/worker)"
  wait_until "the holder stops the service" 30 on $ACTIVE test -e /run/konsul-lock/worker/stopping
  deadline=$(on $ACTIVE cat /run/konsul-lock/worker/stopping)
  wait_until "the deadline is near" 30 on $ACTIVE awk "{ exit \$1 * 1000 < $deadline - 5000 }" /proc/uptime
  on $ACTIVE systemctl kill --kill-whom=main --signal=STOP konsul-failover@worker
  serves_within 30 $STANDBY
  journal_has $ACTIVE "Watchdog timeout" konsul-failover@worker.service
  on $ACTIVE sh -c 'rm -r /run/systemd/system/*worker.service.d && systemctl daemon-reload'
  reconnect $ACTIVE
}

@test "a unit with an escaped name gets its fencing token, under the key of its service" {
  local name='app@eu\x2dwest'
  put_unit 2 app@ 'EnvironmentFile=/run/konsul-lock/%N/environment' 'ExecStart=sh -c "printenv KONSUL_LOCK_KEY >/run/key; exec sleep infinity"'
  on 2 install -D /usr/share/konsul/failover.conf "/usr/local/lib/systemd/system/$name.service.d/lock.conf"
  put_file 2 "/etc/konsul/$name.token" 0600 <<<"$TOKEN"
  jq --null-input --arg unit "konsul-failover@$name.service" '{service: {name: "west", checks: [{unit: $unit}]}}' |
    put_file 2 /etc/konsul/services.d/west.json
  on 2 sh -c "systemctl daemon-reload && systemctl reload konsul && systemctl start '$name'"
  wait_until "it has the variables" 30 on 2 grep konsul/locks/west /run/key
  on 2 sh -c "systemctl stop '$name' && rm /etc/konsul/services.d/west.json && systemctl reload konsul"
}

@test "a standby waits for the longer TTL of a holder whose key is deleted during a partition" {
  local drop_in=/run/systemd/system/konsul-failover@worker.service.d/ttl.conf
  find_pair
  printf '%s\n' '[Service]' ExecStart= 'ExecStart=konsulctl lock --standby --unit %i.service --failover-after 30s --ttl 35s' |
    put_file $ACTIVE $drop_in
  on $ACTIVE sh -c 'systemctl daemon-reload && systemctl restart worker'
  [[ $(admin_get "session/info/$(session_of konsul/locks/worker)" | jq --raw-output '.[0].TTL') == 24s ]]
  serves_within 30 $ACTIVE worker
  event
  cut_off $ACTIVE
  on 1 konsulctl kv delete konsul/locks/worker
  serves_within 60 $STANDBY worker
  reconnect $ACTIVE
  on $ACTIVE sh -c "rm $drop_in && systemctl daemon-reload && systemctl restart worker"
}

@test "with a TTL beyond the longest lock delay, the removal of a host that is cut off frees no lock" {
  local n
  find_pair
  for n in $STANDBY $ACTIVE; do
    printf '%s\n' '[Service]' ExecStart= 'ExecStart=konsulctl lock --standby --unit %i.service --failover-after 30s --ttl 70s' |
      put_file $n /etc/systemd/system/konsul-failover@worker.service.d/ttl.conf
    on $n sh -c 'systemctl daemon-reload && systemctl restart worker'
  done
  wait_until "the restart has kept the lock" 30 eval '[[ $(property $ACTIVE ActiveState worker) == active ]] && is_in_dns $ACTIVE worker'
  [[ $(admin_get "session/info/$(session_of konsul/locks/worker)" | jq '.[0].LockDelay / 1e9') == 83 ]]
  wait_until "the other host is its standby" 30 has_state $STANDBY standby worker
  event
  cut_off $ACTIVE
  wait_until "the host is removed" 30 on 1 konsulctl cluster remove "n$ACTIVE"
  serves_within 100 $STANDBY worker
}
