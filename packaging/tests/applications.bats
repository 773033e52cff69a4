#!/usr/bin/env bats
# shellcheck disable=SC2030,SC2031 # each test is a subshell
# daemon/docs/applications.md as typed, on hosts with a real systemd and access control. `scripts/test applications` runs it.
# Hosts 1 to 3 are servers, 4 and 5 agents with the applications, and 6 an agent with the proxies.
# The tests depend on each other and run in this order.

load hosts
load pages
load fleet
load recipes

MANUAL=../daemon/docs/applications
# The seconds of a period of the job.
PERIOD=5

setup_file() {
  export SERVERS="1 2 3" APPLICATIONS="web nginx redis dnsmasq script ttl" ROUNDS=3 PYTHONDONTWRITEBYTECODE=1
  export HOSTS="$SERVERS 4 5 6" PROGRAM=$BATS_TEST_DIRNAME/applications.py
  hosts_up ka
  export PAGE_OF_RECIPES=$REPO/runbooks/$MANUAL.md
  hosts_user "$PAGE_OF_RECIPES"
  local n
  on_each "$HOSTS" install_konsul
  on 1 konsulctl cluster init
  for n in ${SERVERS#1}; do on 1 konsulctl cluster generate-token | on "$n" konsulctl cluster join -; done
  wait_until "the servers are healthy" 60 is_well
  on_each "4 5" join_as_agent
  on 1 konsulctl cluster generate-token --role agent --apps report | on 6 konsulctl cluster join -
  on_each "$HOSTS" install_applications
}

teardown() { if_failed tell_applications; }

tell_applications() {
  local n
  tail --lines=15 "$HOSTS_DIR"/{load,nginx,dns-*}
  on 1 konsulctl status
  for n in 4 5; do
    on "$n" journalctl --no-pager --lines=60 --unit={web,nginx,redis-server,dnsmasq,script,ttl,worker,report,'konsul-*@*'} || true
  done
}

# on_network HOST NAME COMMAND...: like in_background, with the loopback address of a host.
on_network() { SWITCH=$HOSTS_NAME-$1 in_background "${@:2}"; }

stop_background() {
  kill "$(<"$HOSTS_DIR/$1.pid")"
  wait_until "$1 has ended" 30 is_gone "$(<"$HOSTS_DIR/$1.pid")"
  rm "$HOSTS_DIR/$1.pid"
}

# Neither has checks or retries, which would hide an instance that is gone.
start_proxies() {
  {
    printf '%s\n' defaults '  mode http' '  retries 0' '  timeout connect 20s' '  timeout client 30s' '  timeout server 30s'
    printf '%s\n' 'frontend web' '  bind :8081' '  default_backend web'
    page_file /etc/haproxy/haproxy.cfg
  } | put_file 6 /etc/haproxy/haproxy.cfg
  on 6 systemctl enable --now haproxy
  cat >"$HOSTS_DIR/nginx.conf" <<END
daemon off; master_process off; pid nginx.own; error_log stderr; events {}
http {
  access_log off; proxy_next_upstream off; $(printf '%s_temp_path tmp; ' client_body proxy fastcgi uwsgi scgi)
  server { listen 8082; location / { $(page_file /etc/nginx/snippets/web.conf) } }
}
END
  on_network 6 nginx nginx -p "$HOSTS_DIR" -e stderr -c nginx.conf
  wait_until "both proxies serve" 30 on 6 curl --fail --fail-early http://localhost:808{1,2}/
}

passing_hosts() { on 1 konsulctl services "$1" --passing --json | jq --raw-output '[.[].Node.Node] | join(" ")'; }
passes_on() { [[ $(passing_hosts "$1") == "$2" ]]; }
all_pass() { for name in $APPLICATIONS; do passes_on "$name" "n4 n5" && passes_on "$name-settings" "n4 n5" || return; done; }
has_no_rollout() { [[ $(on 1 konsulctl kv list konsul/restarts/ --json) == "[]" ]]; }
all_serve() { has_no_rollout && for name in $APPLICATIONS; do serves "$name" "$1" 4 5 || return; done; }
is_reported() { on 1 curl --silent --unix-socket /run/konsul/admin.sock http://localhost/v1/cluster/problems | grep "\"$1\""; }
headline_is() { on 1 konsulctl status | grep "^Status.*$1"; }
is_standby() { on 1 konsulctl services worker | grep "^n$1 .* standby"; }

no_request_has_failed() {
  stop_background load
  cat "$HOSTS_DIR/load" >&3
  ! grep FAILED "$HOSTS_DIR/load" && awk '$2 == "requests" && $3 > 20 { found = 1 } END { exit !found }' "$HOSTS_DIR/load"
}

# shellcheck disable=SC2086 # a list
start_load() { on_network 6 load "$PROGRAM" load http://localhost:808{1,2}/ $APPLICATIONS; }

change_all() {
  local name
  for name in $APPLICATIONS; do set_value "$name" "$1"; done
}

# Restarts an application on one host after the other, without a pause.
deploy() {
  local n
  for n in 4 5 4; do on "$n" systemctl restart "$(unit_of "$1")" || return; done
}

# Prints the number of the period of each run of the job.
periods() { cat "$HOSTS_DIR"/[456]/root/var/log/report | jq ".started[:19] + \"Z\" | fromdate / $PERIOD | floor" | sort --numeric-sort; }
has_periods() { [[ $(periods | wc --lines) -ge $1 ]]; }

# Waits until one host is active and the other one its standby, and sets ACTIVE and STANDBY.
find_active() {
  wait_until "a worker is active" 60 eval 'passes_on worker n4 && is_standby 5 || { passes_on worker n5 && is_standby 4; }'
  ACTIVE=$(passing_hosts worker) && ACTIVE=${ACTIVE#n} && STANDBY=$((9 - ACTIVE))
}

workers_are_right() { { events worker && sed 's/ / n1 /' "$HOSTS_DIR/dns-worker"; } | "$PROGRAM" judge >&3; }

reboot_host() {
  local before
  before=$(init_of "$1")
  on "$1" konsulctl reboot || true
  # Polling inside of the host would delay the end of its shutdown.
  wait_until "host $1 has stopped" 120 is_gone "$before"
  wait_until "host $1 is back" 60 has_rebooted "$1" "$before"
}

reboot_waits_for() { [[ $(on "$1" konsulctl reboot --dry-run) == "no: $2"* ]]; }
has_no_job() { [[ $(on 1 konsulctl sessions list --json) != *report.service* ]]; }

cut_off() { ip -n "$SWITCH" link set "p$1" nomaster; }
reconnect() { ip -n "$SWITCH" link set "p$1" master br0; }

@test "the page sets up a service with a password, a standby and a job, with one command each and no token" {
  local n
  page_begin $MANUAL
  typed 1 "nodes allow n4"
  typed_again 1 1 "nodes allow n4" s/n4/n5/
  typed 1 "kv put web/password"
  typed "4 5" "unit service web"
  typed "4 5" "unit standby worker"
  grep --quiet "standby of worker, which runs on n4" "$TYPED"
  typed "4 5 6" "unit once report"
  wait_until "the job has run" 30 has_periods 1
  typed 1 "kv get jobs/report"
  in_background database "$PROGRAM" database "$(address 254)"
  typed 1 "services register --host" "s/10.0.0.7/$(address 254)/g"
  page_end
  for n in 4 5 6; do
    [[ -z $(on "$n" find /etc/konsul -name '*.token') && -z $(on "$n" dpkg --verify konsul) ]]
  done
  start_proxies
}

@test "a rollout, a hand-over and the job work, and no web request fails" {
  local before
  before=$(periods | wc --lines)
  APPLICATIONS=web start_load
  set_value web second
  wait_until "both instances have the password" 90 eval 'has_no_rollout && serves web second 4 5'
  find_active
  on "$ACTIVE" systemctl stop worker
  wait_until "the standby has taken over" 30 passes_on worker "n$STANDBY"
  on "$ACTIVE" systemctl start worker
  find_active
  wait_until "the job has run again" 60 has_periods $((before + 2))
  [[ -z $(periods | uniq --repeated) ]]
  no_request_has_failed
  wait_until "everything works" 60 headline_is "Everything works"
}

@test "other kinds of units take one command too, and files that were written by hand work with a token" {
  local name n
  for name in ${APPLICATIONS#web }; do set_value "$name" first; done
  on 1 konsulctl acl token create --keys ttl/ --service ttl --description ttl >"$HOSTS_DIR/ttl.token"
  for n in 4 5; do
    on 1 konsulctl nodes allow "n$n" nginx redis dnsmasq script
    # shellcheck disable=SC2046 # words
    for name in nginx redis dnsmasq script; do on "$n" konsulctl unit service $(options_of $name); done
    add_by_hand "$n"
  done
  wait_until "all instances pass" 60 all_pass
  [[ $(on 4 stat --format='%U %a' /etc/nginx/settings/site.conf) == "www-data 600" ]]
  [[ $(on 1 konsulctl kv history web/password) == *alice@n1* ]]
  wait_until "everything works" 60 headline_is "Everything works"
}

@test "reloads, and restarts of one host after the other, fail no request" {
  local name n round
  start_load
  for ((round = 0; round < ROUNDS; round++)); do
    for name in $APPLICATIONS; do
      [[ $(on 4 systemctl show --value --property=CanReload "$(unit_of "$name")") == yes ]] || continue
      for n in 4 5; do on "$n" systemctl reload "$(unit_of "$name")"; done
    done
    on_each "$APPLICATIONS" deploy
  done
  wait_until "all instances pass" 60 all_pass
  no_request_has_failed
}

@test "HAProxy keeps its servers while konsuld is down on its host" {
  # A run that lost its daemon with the lock in hand would keep that lock from the other hosts, whose periods a later test counts.
  on 6 systemctl stop report.timer
  wait_until "host 6 runs no job" 30 eval '! on 6 systemctl is-active konsul-once@report'
  on 6 systemctl stop konsul.service 'konsul-*.socket'
  # By default, it would drop them after 30 s.
  sleep 35
  run on 6 curl --fail http://localhost:8081/
  on 6 systemctl start konsul report.timer
  [[ $status == 0 ]]
  wait_until "everything works" 60 headline_is "Everything works"
}

@test "a watch whose files were given to the application names the remedy" {
  on 4 chown --recursive redis: /etc/redis
  on 4 systemctl restart konsul-watch@redis || true
  wait_until "the watch has ended" 30 journal_has 4 "chown 0 /etc/redis/.settings.konsul" konsul-watch@redis.service
  on 4 chown 0 /etc/redis/.settings.konsul
  on 4 systemctl restart konsul-watch@redis
  wait_until "all instances pass" 60 all_pass
}

@test "a good change reaches both hosts, and fails no request" {
  local round
  start_load
  for ((round = 1; round <= ROUNDS; round++)); do
    change_all "change-$round"
    wait_until "all instances have the change" 90 all_serve "change-$round"
  done
  no_request_has_failed
}

@test "a bad change stops at one host and is reported, until it is corrected" {
  local name holder
  start_load
  change_all broken
  for name in $APPLICATIONS; do wait_until "the change of $name is a problem" 120 is_reported "service/$name-settings"; done
  on 1 konsulctl status | grep '^Problem .*-settings'
  # No host writes the key of dnsmasq that cannot be a file.
  for name in ${APPLICATIONS/dnsmasq/}; do
    holder=$(on 1 konsulctl kv get "konsul/restarts/$name" | jq --raw-output '.host[1:]')
    serves "$name" "change-$ROUNDS" $((9 - holder))
    ! on $((9 - holder)) grep --quiet --dereference-recursive -e broken -e no-such-setting -e '8083 }' "/etc/$name/settings/" || false
    on "$holder" systemctl restart "konsul-watch@$name"
  done
  change_all corrected
  wait_until "all instances have the correction" 180 all_serve corrected
  wait_until "everything works" 60 headline_is "Everything works"
  no_request_has_failed
}

@test "a watch whose token has lost its permission is reported" {
  local rules
  rules=$(on 1 konsulctl acl policy show keys-ttl --json | jq --raw-output .Rules)
  on 1 konsulctl acl policy write keys-ttl - <<<'key_prefix "ttl/" { policy = "deny" }'
  wait_until "that is a problem" 60 is_reported service/ttl-settings
  on 1 konsulctl acl policy write keys-ttl - <<<"$rules"
  wait_until "everything works" 60 headline_is "Everything works"
  all_serve corrected
}

@test "a change that waits for an instance in maintenance is reported" {
  on 4 konsulctl maintenance on web
  set_value web waiting
  wait_until "that is a problem" 60 headline_is "web-settings fails on n5"
  on 4 konsulctl maintenance off web
  wait_until "both instances have the change" 90 serves web waiting 4 5
  set_value web corrected
  wait_until "all instances have the earlier value" 90 all_serve corrected
}

@test "the job runs once in each period, and fails no unit" {
  local n before
  before=$(periods | wc --lines)
  on "$(leader_host)" systemctl kill --signal=KILL konsul
  wait_until "the job has run 50 times" 300 has_periods $((before > 45 ? before + 5 : 50))
  diff <(periods) <(seq "$(periods | head --lines=1)" "$(periods | tail --lines=1)")
  for n in 4 5 6; do
    on "$n" systemctl disable --now report.timer
    ! journal_has "$n" "Failed with result" konsul-once@report.service || false
  done
  echo "# $(periods | wc --lines) periods" >&3
  has_periods 3
  [[ -z $(periods | uniq --repeated) ]]
  on 1 konsulctl kv get jobs/report |
    jq --exit-status "[.next_due_by, .started | .[:19] + \"Z\" | fromdate / $PERIOD | floor] | .[0] - .[1] == 2"
  wait_until "the last run has ended" 60 has_no_job
  on 1 konsulctl kv delete jobs/report
}

@test "a night of reboots fails no request" {
  local n before=()
  start_load
  for n in 4 5; do
    printf '[Timer]\nOnCalendar=\nOnCalendar=*:*:0/5\n' | put_file "$n" /etc/systemd/system/konsul-reboot.timer.d/window.conf
    on "$n" systemctl daemon-reload
    before[n]=$(init_of "$n")
    on "$n" touch /run/reboot-required
  done
  for n in 4 5; do on "$n" systemctl start konsul-reboot.timer; done
  for n in 4 5; do wait_until "host $n has stopped" 180 is_gone "${before[n]}"; done
  for n in 4 5; do wait_until "host $n is back" 60 has_rebooted "$n" "${before[n]}"; done
  wait_until "the night has ended" 60 headline_is "Everything works$"
  all_serve corrected
  no_request_has_failed
}

@test "a hardened job without D-Bus runs once in the period of its timer" {
  printf '%s\n' '[Service]' Type=oneshot DynamicUser=yes ProcSubset=pid RestrictAddressFamilies=AF_INET StandardOutput=append:/var/log/hardened \
    LoadCredential=token:/etc/konsul/hardened.token Environment=KONSUL_HTTP_TOKEN_FILE=%d/token \
    'ExecStart=konsulctl lock jobs/hardened --once-per hardened.timer -- echo ran' | put_file 1 /etc/systemd/system/hardened.service
  printf '%s\n' '[Timer]' OnCalendar=2100-01-01 | put_file 1 /etc/systemd/system/hardened.timer
  on 1 konsulctl acl token create --keys jobs/hardened --description hardened | put_file 1 /etc/konsul/hardened.token 0600
  on 1 systemctl start hardened
  on 1 systemctl start hardened
  [[ $(on 1 grep --count '^ran$' /var/log/hardened) == 1 ]]
  [[ $(on 1 konsulctl kv get jobs/hardened | jq --raw-output .host) == n1 ]]
}

@test "a running job makes a reboot wait, and its failure is reported, and repeated by a skip on its own host" {
  local job=(konsulctl lock jobs/report --once-per 2100-01-01 --
    sh -c 'until [ -e /run/finish ]; do sleep 0.1; done; exit 9')
  on 1 konsulctl kv delete jobs/report
  on 4 systemd-run --unit=failing "${job[@]}"
  wait_until "the job is an obstacle" 60 reboot_waits_for 4 "the job jobs/report is running on n4"
  on 5 "${job[@]}"
  on 4 touch /run/finish
  run on 4 "${job[@]}"
  [[ $status == 9 && $output == *"skipped: n4 "*"failed with code 9" ]]
  on 5 "${job[@]}"
  headline_is "job jobs/report has failed on n4 with code 9"
  on 1 konsulctl kv delete jobs/report
}

@test "a job that a power cut has killed is still reported after the boot" {
  on 4 systemd-run konsulctl lock jobs/report --once-per 2100-01-01 -- sleep infinity
  wait_until "the job runs" 60 on 1 konsulctl kv get jobs/report
  host_stop 4
  host_boot 4
  wait_until "the job is the only problem" 120 headline_is "job jobs/report was killed on n4$"
  on 1 konsulctl kv delete jobs/report
}

@test "drain delays the stop of a start script's application, but not the restart of one that has ended" {
  start_drained() {
    on 1 systemd-run --unit="$1" --property="RemainAfterExit=$2" --property="ExecStop=-+konsulctl drain lone --wait 1s" sh -c "$3"
  }
  on 1 konsulctl services register --name lone --unit lone.service
  start_drained lone yes 'sleep infinity &'
  wait_until "the instance passes" 30 passes_on lone n1
  on 1 systemctl stop lone
  wait_until "the stop has waited" 30 journal_has 1 "clients have had 1s to leave lone" lone.service
  wait_until "the instance has left DNS" 30 passes_on lone ""
  start_drained ended no true
  wait_until "nothing has waited" 30 journal_has 1 "lone has ended already" ended.service
  on 1 konsulctl services deregister lone
}

@test "a check with a long interval is probed until it passes when its unit starts" {
  on 1 curl --fail --silent --unix-socket /run/konsul/admin.sock --request PUT http://localhost/v1/agent/service/register \
    --data '{"Name": "late", "Checks": [{"Unit": "late.service"}, {"TCP": "127.0.0.1:9099", "Interval": "1h"}]}'
  wait_until "its first probe has failed" 30 eval 'on 1 konsulctl services late --json | grep --ignore-case refused'
  on 1 systemd-run --unit=late sh -c 'sleep 3; exec systemd-socket-activate --accept --listen=127.0.0.1:9099 true'
  wait_until "the instance passes" 60 passes_on late n1
  on 1 konsulctl services deregister late
  on 1 systemctl stop late
}

@test "the standby takes over after a stop, and a service without an active instance is a problem" {
  local n
  on_network 1 dns-worker "$PROGRAM" resolver worker
  find_active
  [[ $(on "$STANDBY" systemctl status konsul-failover@worker) == *"standby: waiting for the lock on konsul/locks/worker, held by n$ACTIVE"* ]]
  on "$ACTIVE" systemctl stop worker
  [[ $(on "$ACTIVE" systemctl is-active worker) == inactive ]]
  wait_until "the standby has taken over" 30 passes_on worker "n$STANDBY"
  on "$ACTIVE" systemctl start worker
  find_active
  for n in $STANDBY $ACTIVE; do on "$n" systemctl stop worker; done
  wait_until "that is a problem" 30 headline_is "worker is down"
  for n in $ACTIVE $STANDBY; do on "$n" systemctl start worker; done
  find_active
  workers_are_right
  stop_background dns-worker
}

@test "nginx and Redis keep their settings as a standby pair, and a change moves neither" {
  local name n before
  active_host() { passing_hosts "$1" | sed --quiet 's/^n\([45]\)$/\1/p' | grep .; }
  is_served() { has_no_rollout && serves "$1" "$2" "$(active_host "$1")"; }
  lock_index() { on 1 konsulctl kv get "konsul/locks/$1" --json | jq --exit-status .LockIndex; }
  for name in nginx redis; do
    on 5 systemctl stop "$(unit_of $name)"
    # shellcheck disable=SC2046 # words
    for n in 4 5; do on $n konsulctl unit standby $(options_of $name); done
    wait_until "one $name is active" 60 active_host $name
    before=$(lock_index $name)
    set_value $name paired
    wait_until "the active $name has the change" 90 is_served $name paired
    [[ $(lock_index $name) == "$before" ]]
  done
  wait_until "everything works" 60 headline_is "Everything works"
  for name in nginx redis; do
    n=$(active_host $name)
    reboot_host "$n"
    wait_until "the standby of $name has taken over" 60 passes_on $name "n$((9 - n))"
    wait_until "the reboot has ended" 60 headline_is "Everything works$"
    wait_until "it has the change" 90 is_served $name paired
  done
}

@test "the database stays in DNS while each server reboots, and while the leader is cut off" {
  local n
  on_network 4 dns-db "$PROGRAM" resolver db
  for n in $SERVERS; do reboot_host "$n"; done
  wait_until "the servers are healthy" 60 is_well
  n=$(leader_host)
  cut_off "$n"
  # Two intervals of the check.
  sleep 20
  reconnect "$n"
  wait_until "the servers are healthy" 60 is_well
  stop_background dns-db
  [[ $(cut --delimiter=' ' --fields=3 "$HOSTS_DIR/dns-db") == "$(address 254)" ]]
}

@test "the database leaves DNS when it stops" {
  passes_on db db1
  stop_background database
  wait_until "it fails" 30 headline_is "db is down"
}

@test "the application starts from its last files while the cluster is down, and the job waits" {
  local n
  for n in $SERVERS 4; do host_stop "$n"; done
  host_boot 4 &
  wait_until "the application serves" 60 serves web corrected 4
  on 4 systemctl start konsul-once@report
  wait_until "the job waits for the cluster" 90 journal_has 4 "trying again" konsul-once@report.service
}
