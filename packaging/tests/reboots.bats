#!/usr/bin/env bats
# shellcheck disable=SC2030,SC2031 # each test is a subshell
# Patch nights on hosts with a real systemd and access control, and the commands of runbooks/update-os.md.
# Hosts 1 to 3 are servers, and the others agents. Each has a client and competes for a lock. Two have a web server behind HAProxy.
# `scripts/test reboots` runs it.
# The tests depend on each other and run in this order.

load hosts
load pages
load fleet

setup_file() {
  export HOSTS="1 2 3 4 5 6" WEB="4 5" OUTDATED="1 2 3 4 5 6"
  hosts_up kn
  hosts_user "$REPO/runbooks/update-os.md"
  local n
  in_background receiver "$BATS_TEST_DIRNAME/night.py" receiver "$(address 254)"
  on_each "$HOSTS" install_konsul
  on 1 konsulctl cluster init
  for n in 2 3; do on 1 konsulctl cluster generate-token | on "$n" konsulctl cluster join -; done
  wait_until "the servers are healthy" 60 is_well
  on 1 konsulctl settings set notify.to=- notify.format=text notify.after=30s <<<"http://$(address 254):9000/"
  TOKEN=$(management_token 1)
  export TOKEN
  on_each "${HOSTS#1 2 3 }" join_as_agent
  on_each "$WEB" start_web
  start_proxy
  on_each "$HOSTS" start_clients
}

teardown() { if_failed tell_night; }

tell_night() {
  local n
  events client lock web
  cat "$HOSTS_DIR"/{receiver,proxy}
  for n in $HOSTS; do on "$n" journalctl --no-pager --lines=12 --unit=konsul{,-drain,-reboot}.service || true; done
}

install_konsul() {
  cp "$PACKAGES"/konsul_*.deb "$HOSTS_DIR/$1/root/root/konsul.deb"
  printf '[dns]\nlisten = ["0.0.0.0:8600"]\n' | cat "$REPO/packaging/konsul.toml" - | put_file "$1" /etc/konsul/konsul.toml
  put_file "$1" /usr/local/bin/night.py 0755 <"$BATS_TEST_DIRNAME/night.py"
  # The window is always open, and the timers of all hosts fire in the same second.
  printf '[Timer]\nOnCalendar=\nOnCalendar=*:*:0/10\n' | put_file "$1" /etc/systemd/system/konsul-reboot.timer.d/window.conf
  on "$1" dpkg --force-confold --install /root/konsul.deb
}

# start_application HOST NAME COMMAND [LINE]: enables a unit, with a further line in its section [Unit]. Its events are in /var/log/NAME.
start_application() {
  put_file "$1" "/etc/systemd/system/$2.service" <<END
[Unit]
${4:-}
[Service]
Environment=KONSUL_HTTP_TOKEN=$TOKEN KONSUL_HTTP_ADDR=http://127.0.0.1:8500
ExecStart=$3
KillMode=mixed
StandardOutput=append:/var/log/$2
StandardError=journal
[Install]
WantedBy=multi-user.target
END
  on "$1" systemctl enable --now "$2"
}

# Neither this unit nor that of the lock is ordered after Konsul.
start_web() {
  start_application "$1" web "/usr/local/bin/night.py web $(address "$1")" "ConditionPathExists=!/etc/web-is-broken"
  printf 'service {\n name = "web"\n port = 8080\n check {\n http = "http://%s:8080/"\n interval = "1s"\n }\n}\n' "$(address "$1")" |
    put_file "$1" /etc/konsul/services.d/web.hcl
  on "$1" systemctl reload konsul
}

start_clients() {
  start_application "$1" client "/usr/local/bin/night.py client $(address 254)" After=konsul.service
  start_application "$1" lock "/usr/bin/konsulctl lock night/lock -- /usr/local/bin/night.py holder"
}

# HAProxy has neither checks nor retries, which would hide an instance that is gone.
start_proxy() {
  cat >"$HOSTS_DIR/haproxy.cfg" <<END
resolvers konsul
  nameserver n1 $(address 1):8600
  nameserver n2 $(address 2):8600
  nameserver n3 $(address 3):8600
  accepted_payload_size 8192
listen web
  mode http
  bind $(address 254):8080
  retries 0
  timeout connect 20s
  timeout client 30s
  timeout server 30s
  server-template web 4 _web._tcp.service.consul resolvers konsul resolve-prefer ipv4 init-addr none
END
  wait_until "the instances pass" 60 has_instances 2
  in_background proxy haproxy -db -f "$HOSTS_DIR/haproxy.cfg"
  wait_until "HAProxy serves" 30 ip netns exec "$SWITCH" curl --fail --noproxy '*' "http://$(address 254):8080/"
}

has_instances() { [[ $(on 2 konsulctl services web --passing --json | jq length) == "$1" ]]; }

# alternates FIRST SECOND: checks that the events on stdin begin with the first word, and that the second one follows on the same host.
alternates() {
  awk -v first="$1" -v second="$2" '
    $3 == first { if (host) exit 1; host = $2; count++ }
    $3 == second && count { if (host != $2) exit 1; host = "" }
    END { if (!count) exit 1 }'
}

nothing_has_failed() { ! events client lock web | grep FAILED && events lock | alternates locked unlocked; }

require_reboot() { on "$1" touch /run/reboot-required; }
needs_reboot() { on "$1" test -e /run/reboot-required; }
headline_is() { on 2 konsulctl status | grep "^Status.*$1"; }
messages() { grep ' message ' "$HOSTS_DIR/receiver" | grep --count --invert-match 'a test message' || true; }
has_messages() { [[ $(messages) -ge $1 ]]; }

# Asks from outside of the host: the last step of a shutdown would wait for minutes for a process that has entered it.
has_ended_turns() {
  ip netns exec "$HOSTS_NAME-2" curl --silent --fail --max-time 5 --noproxy '*' --header "X-Consul-Token: $TOKEN" \
    http://127.0.0.1:8500/v1/cluster/audit | grep --only-matching '"reboot.end"' | wc --lines | grep --line-regexp "$1"
}

# Checks that exactly one notification with this text follows, and that host 2 does not reboot until then.
stops_the_night() {
  local before=$1
  wait_until "the reboot has begun" 60 headline_is "is rebooting"
  require_reboot 2
  wait_until "a notification is sent" 90 has_messages $((before + 1))
  wait_until "host 2 knows why it waits" 30 journal_has 2 "the reboot of n$2 is overdue" konsul-reboot.service
  needs_reboot 2
  [[ $(messages) == $((before + 1)) ]]
  tail --lines=1 "$HOSTS_DIR/receiver" | tee /dev/fd/3 | grep "n$2 $3" | grep "sudo konsulctl reboot --cancel n$2"
}

shorten_time_limit() {
  printf '[Service]\nEnvironment=KONSUL_REBOOT_TIME_LIMIT=20s\n' | put_file "$1" /etc/systemd/system/konsul-reboot.service.d/limit.conf
  on "$1" systemctl daemon-reload
}

dry_run_prints() { [[ $(on "$1" konsulctl reboot --dry-run "${@:3}") == $2* ]]; }

@test "a blocking inhibitor makes a reboot wait, and a delaying one does not" {
  on 4 systemd-run --unit=dump systemd-inhibit --what=sleep:shutdown --who=dump --why=saving sleep infinity
  on 4 systemd-run --unit=delay systemd-inhibit --what=shutdown --mode=delay sleep infinity
  wait_until "the inhibitor is an obstacle" 60 dry_run_prints 4 "no: dump (process *) blocks shutdowns: saving"
  on 4 systemctl stop dump
  wait_until "the host may reboot" 60 dry_run_prints 4 yes
  on 4 systemctl stop delay
}

@test "a run whose reboot fails releases the lock only if it has taken it" {
  on 4 systemctl mask --runtime reboot.target
  run on 4 konsulctl reboot
  [[ $status == 1 && $output == *"systemctl reboot has failed"* ]]
  [[ $(on 4 konsulctl reboot --cancel n4) == *"nothing was changed" ]]
  on 4 curl --fail --request POST --unix-socket /run/konsul/admin.sock \
    "http://localhost/v1/internal/reboot/turn?limit=900000&boot=$(on 4 cat /proc/sys/kernel/random/boot_id)"
  run on 4 konsulctl reboot
  [[ $status == 1 && $output == *"systemctl reboot has failed"* ]]
  [[ $(on 4 konsulctl reboot --cancel n4) == *"no longer holds the reboot lock"* ]]
  on 4 systemctl unmask --runtime reboot.target
}

@test "the timer reports that nothing requests reboots, and the manual's condition holds back a lone primary" {
  local drop_in=/etc/systemd/system/konsul-reboot.service.d/primary.conf
  dry_run_prints 4 "cannot tell whether a reboot is required" --if-required
  grep --before-context=1 '^ExecCondition=' "$REPO/daemon/docs/reboots.md" | put_file 4 $drop_in
  on 4 systemctl daemon-reload
  on 4 systemctl start konsul-reboot.service
  on 4 test ! -e /run/konsul-reboot-unknown
  on 4 konsulctl services register --name db --tag replica
  on 4 systemctl start konsul-reboot.service
  wait_until "the timer has warned" 30 journal_has 4 "cannot tell whether a reboot is required" konsul-reboot.service
  on 4 konsulctl services deregister db
  on 4 rm $drop_in
  on 4 systemctl daemon-reload
}

@test "in a patch night, hosts reboot one after the other, and neither a client nor the receiver of notifications notices" {
  local n
  [[ $(on 4 systemctl is-enabled konsul-reboot.timer) == disabled ]]
  page_begin update-os
  typed_again 4 1 "konsulctl audit"
  typed_again 5 4 "reboot --dry-run"
  typed "$HOSTS" "enable --now konsul-reboot.timer"
  on_each "$OUTDATED" require_reboot
  wait_until "all hosts have rebooted" 300 has_ended_turns "$(wc --words <<<"$OUTDATED")"
  for n in $HOSTS; do
    if needs_reboot "$n"; then false; fi
  done
  events client | alternates down up
  [[ $(events client | awk '$3 == "down" && $4 > 0 { print $2 }' | sort | xargs) == "n${OUTDATED// / n}" ]]
  [[ $(events web | grep --count left) == 2 ]]
  nothing_has_failed
  [[ $(messages) == 0 ]]
}

@test "a restart of Konsul or of its unit for shutdowns leaves the host in DNS" {
  local before
  before=$(on 2 konsulctl services web --json)
  on 4 systemctl restart konsul-drain konsul
  [[ $(on 2 konsulctl services web --json) == "$before" ]]
}

@test "an application that does not start again stops the night, until it is repaired" {
  shorten_time_limit 4
  on 4 touch /etc/web-is-broken
  require_reboot 4
  stops_the_night 0 4 "has not recovered from its reboot"
  on 4 rm /etc/web-is-broken
  on 4 systemctl start web
  wait_until "hosts 4 and 2 have had their turn" 120 has_ended_turns 8
  wait_until "the end is announced" 90 has_messages 2
  nothing_has_failed
}

@test "a host that stays off stops the night, until an operator ends its turn" {
  printf '[Unit]\nSuccessAction=poweroff-force\n' | put_file 5 /run/systemd/system/systemd-reboot.service.d/stay-off.conf
  shorten_time_limit 5
  require_reboot 5
  stops_the_night 2 5 "has not returned from its reboot"
  is_off 5
  page_begin update-os
  typed_again 6 1 "reboot --cancel" s/n3/n5/
  wait_until "host 2 has had its turn" 120 has_ended_turns 9
  host_boot 5
  wait_until "everything works" 60 headline_is "Everything works"
  nothing_has_failed
}

@test "a host that still requires a reboot after one does not reboot again" {
  echo 'f /run/reboot-required' | put_file 6 /etc/tmpfiles.d/always.conf
  require_reboot 6
  wait_until "host 6 has had its turn" 120 has_ended_turns 10
  wait_until "it knows why it waits" 30 journal_has 6 "waiting: the last reboot has not ended" konsul-reboot.service
  on 6 rm /etc/tmpfiles.d/always.conf /run/reboot-required
}

@test "a reboot by hand waits for its turn, which survives a power cut of its holder" {
  local before waiting
  page_begin update-os
  typed_again 7 "$HOSTS" "disable --now"
  before=$(init_of 6)
  on 6 systemctl stop client lock
  # Delays the shutdown until the power is cut.
  on 6 systemd-run --remain-after-exit --service-type=oneshot --property='ExecStop=/bin/sleep 80' /bin/true
  typed_again 2 6 "sudo konsulctl reboot"
  host_stop 6
  on 3 sh -c 'echo $$ >/run/reboot.pid && exec konsulctl reboot' >"$BATS_TEST_TMPDIR/waiting" 2>&1 3>&- &
  waiting=$!
  wait_until "host 3 waits" 30 grep "waiting: n6 is rebooting" "$BATS_TEST_TMPDIR/waiting"
  on 3 kill -INT "$(on 3 cat /run/reboot.pid)"
  wait "$waiting" || [[ $? == 130 ]]
  [[ $(on 1 konsulctl reboot --cancel n3) == *"nothing was changed" ]]
  host_boot 6
  has_rebooted 6 "$before"
  wait_until "the turn has ended" 60 has_ended_turns 11
  typed_again 3 1 "konsulctl status"
}

@test "three of four agents that are powered off at once leave DNS before their applications end" {
  local n before
  HOSTS+=" 7"
  host_make 7
  install_konsul 7
  join_as_agent 7
  on_each "6 7" start_web
  wait_until "all instances pass" 60 has_instances 4
  before=$(events web | grep --count left)
  for n in 4 5 6; do on "$n" systemctl poweroff || true; done
  for n in 4 5 6; do wait_until "host $n is off" 60 is_off "$n"; done
  has_instances 1
  [[ $(events web | grep --count left) == $((before + 3)) ]]
  nothing_has_failed
}
