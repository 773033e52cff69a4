#!/usr/bin/env bats
# shellcheck disable=SC2030,SC2031 # each test is a subshell
# daemon/docs/applications.md as typed, on hosts with a real systemd and access control. `scripts/test applications` runs it.
# Hosts 1 to 3 are servers, and 4 and 5 agents with the applications. With BRIEF=1, there is one server, and fewer repetitions.
# The tests depend on each other and run in this order.

load hosts
load pages
load fleet

MANUAL=../daemon/docs/applications
# The seconds of a period of the job.
PERIOD=5

setup_file() {
  export SERVERS="1 2 3" RESTARTS=${RESTARTS:-20} CHANGES=${CHANGES:-5} PYTHONDONTWRITEBYTECODE=1
  [[ -z ${BRIEF:-} ]] || SERVERS=1 RESTARTS=2 CHANGES=1
  export HOSTS="$SERVERS 4 5" PROGRAM=$BATS_TEST_DIRNAME/applications.py
  hosts_up ka
  hosts_user "$REPO/runbooks/$MANUAL.md"
  local n
  on_each "$HOSTS" install_konsul
  on 1 konsulctl cluster init
  for n in ${SERVERS#1}; do on 1 konsulctl cluster generate-token | on "$n" konsulctl cluster join -; done
  [[ $SERVERS == 1 ]] || wait_until "the servers are healthy" 60 is_well
  on 1 konsulctl acl enable >/dev/null
  on_each "4 5" join_as_agent
  on_each "1 4 5" install_applications
}

teardown() { if_failed tell_applications; }

tell_applications() {
  local n
  tail --lines=15 "$HOSTS_DIR"/{load,haproxy,nginx,dns-*}
  on 1 konsulctl status
  for n in 1 4 5; do on "$n" journalctl --no-pager --lines=25 --unit={web,worker,report,konsul-watch@web}.service || true; done
}

install_konsul() {
  cp "$PACKAGES"/konsul_*.deb "$HOSTS_DIR/$1/root/root/konsul.deb"
  on "$1" dpkg --install /root/konsul.deb
}

# The applications with their own units, which know nothing of Konsul.
install_applications() {
  local name
  for name in night applications; do put_file "$1" "/usr/local/bin/$name.py" 0755 <"$BATS_TEST_DIRNAME/$name.py"; done
  for name in web worker; do printf '#!/bin/sh\nexec /usr/local/bin/applications.py %s\n' $name | put_file "$1" "/usr/local/bin/$name" 0755; done
  printf '#!/bin/sh\nuntil konsulctl kv get jobs/report; do :; done\n' | put_file "$1" /usr/local/bin/report 0755
  for name in web worker report; do
    on "$1" useradd --system "$name"
    printf '%s\n' '[Service]' "User=$name" "ExecStart=/usr/local/bin/$name" "StandardOutput=append:/var/log/$name" StandardError=journal \
      '[Install]' WantedBy=multi-user.target | put_file "$1" "/etc/systemd/system/$name.service"
  done
  printf '%s\n' '[Timer]' "OnCalendar=*:*:0/$PERIOD" RandomizedDelaySec=2s AccuracySec=100ms '[Install]' WantedBy=timers.target |
    put_file "$1" /etc/systemd/system/report.timer
}

# Prints the lines of the files on the page whose paths match, each after its path.
page_files() {
  awk -v wanted="$1" '/^```/ { path = "" } path ~ wanted && path { print path, $0 } /^# \/etc\// { path = $2 }' "$REPO/runbooks/$MANUAL.md"
}

page_file() { page_files "^$1\$" | cut --delimiter=' ' --fields=2- | grep .; }

# from_page HOSTS PATH...: gives the hosts these files of the page.
from_page() {
  local n path
  for n in $1; do
    for path in "${@:2}"; do page_file "$path" | put_file "$n" "$path"; done
    on "$n" systemctl daemon-reload
    on "$n" systemctl reload konsul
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
  } >"$HOSTS_DIR/haproxy.cfg"
  on_network 1 haproxy haproxy -db -f "$HOSTS_DIR/haproxy.cfg"
  cat >"$HOSTS_DIR/nginx.conf" <<END
daemon off; master_process off; pid nginx.own; error_log stderr; events {}
http {
  access_log off; proxy_next_upstream off; $(printf '%s_temp_path tmp; ' client_body proxy fastcgi uwsgi scgi)
  server { listen 8082; location / { $(page_file /etc/nginx/snippets/web.conf) } }
}
END
  on_network 1 nginx nginx -p "$HOSTS_DIR" -e stderr -c nginx.conf
  wait_until "both proxies serve" 30 on 1 curl --fail --fail-early http://localhost:808{1,2}/
}

passing_hosts() { on 1 konsulctl services "$1" --passing --json | jq --raw-output '[.[].Node.Node] | join(" ")'; }
passes_on() { [[ $(passing_hosts "$1") == "$2" ]]; }
password_of() { on "$1" curl --silent --fail http://localhost:8080/; }
has_password() { [[ $(password_of 4) == "$1" && $(password_of 5) == "$1" ]] && ! on 1 konsulctl kv get konsul/restarts/web; }
headline_is() { on 1 konsulctl status | grep "^Status.*$1"; }
is_standby() { on 1 konsulctl services worker | grep "^n$1 .* standby"; }

no_request_has_failed() {
  stop_background load
  cat "$HOSTS_DIR/load" >&3
  ! grep FAILED "$HOSTS_DIR/load" && awk '$2 == "requests" && $3 > 20 { found = 1 } END { exit !found }' "$HOSTS_DIR/load"
}

start_load() { in_background load "$PROGRAM" load "http://$(address 1):8081/" "http://$(address 1):8082/"; }

# Prints the number of the period of each run of the job.
periods() { cat "$HOSTS_DIR"/[145]/root/var/log/report | jq ".started[:19] + \"Z\" | fromdate / $PERIOD | floor" | sort --numeric-sort; }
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
has_no_job() { [[ $(on 1 konsulctl sessions list --json) != *bin/report* ]]; }

cut_off() { ip -n "$SWITCH" link set "p$1" nomaster; }
reconnect() { ip -n "$SWITCH" link set "p$1" master br0; }

@test "the five tasks need at most 40 lines, and no script" {
  local page=$REPO/runbooks/$MANUAL.md
  (($(page_files . | wc --lines) + $(grep --count 'policy = ' "$page") <= 40))
  ! page_files . | grep --word-regexp --extended-regexp 'jq|base64|sleep|sh|bash' || false
}

@test "the page sets up a service with its password, a standby, a job and an external host" {
  page_begin $MANUAL
  from_page "4 5" /etc/konsul/services.d/{web,worker}.hcl /etc/systemd/system/{web,worker}.service.d/konsul.conf /etc/konsul/watch-web.conf
  from_page "1 4 5" /etc/systemd/system/report.service.d/konsul.conf
  typed 1 "policy write web"
  copy web.token 1 4 5
  typed "4 5" "enable --now konsul-watch@web"
  typed 1 "policy write worker"
  copy worker.token 1 4 5
  typed "4 5" "enable --now worker"
  typed 1 "policy write report"
  copy report.token 1 4 5
  typed "1 4 5" "enable --now report.timer"
  wait_until "the job has run" 30 has_periods 1
  typed 1 "kv get jobs/report"
  in_background database "$PROGRAM" database "$(address 254)"
  typed 1 "services register --host" "s/10.0.0.7/$(address 254)/g"
  page_end
  on 4 systemctl enable --now web
  on 5 systemctl enable --now web
  wait_until "both instances pass" 60 passes_on web "n4 n5"
  [[ $(on 4 stat --format='%U %a' /etc/web/settings/password) == "web 600" ]]
  [[ $(on 1 konsulctl kv history web/password) == *alice@n1* ]]
  start_proxies
  wait_until "everything works" 60 headline_is "Everything works"
}

@test "restarts of an instance and changes of the password fail no request" {
  local round
  start_load
  for ((round = 0; round < RESTARTS; round++)); do on 4 systemctl restart web; done
  wait_until "both instances pass" 60 passes_on web "n4 n5"
  # The proxies need a moment to use the instance again, which a change waits for only after its own restarts.
  sleep 3
  for ((round = 0; round < CHANGES; round++)); do
    on 1 konsulctl kv put web/password "change-$round"
    wait_until "both instances have the password" 90 has_password "change-$round"
  done
  no_request_has_failed
}

# bats test_tags=before-release
@test "a password that breaks the application takes down one instance, until it is corrected" {
  local first
  start_load
  on 1 konsulctl kv put web/password broken
  wait_until "an instance fails" 60 headline_is "web fails on n., and 1 of 2"
  first=$(on 1 konsulctl kv get konsul/restarts/web | jq --raw-output '.host[1:]')
  wait_until "the restart has failed" 60 journal_has "$first" "ended with code" konsul-watch@web
  on "$first" systemctl restart konsul-watch@web
  sleep 15
  [[ $(on $((9 - first)) cat /etc/web/settings/password) == "change-$((CHANGES - 1))" ]]
  passes_on web "n$((9 - first))"
  on 1 konsulctl kv put web/password corrected
  wait_until "both instances have the password" 120 has_password corrected
  no_request_has_failed
}

@test "the job runs once in each period, and fails no unit" {
  local n before
  if [[ -z ${BRIEF:-} ]]; then
    before=$(periods | wc --lines)
    on "$(leader_host)" systemctl kill --signal=KILL konsul
    wait_until "the job has run 50 times" 300 has_periods $((before > 45 ? before + 5 : 50))
    [[ $(periods) == "$(seq "$(periods | head --lines=1)" "$(periods | tail --lines=1)")" ]]
  fi
  for n in 1 4 5; do
    on "$n" systemctl disable --now report.timer
    ! journal_has "$n" "Failed with result" report.service || false
  done
  echo "# $(periods | wc --lines) periods" >&3
  has_periods 3
  [[ -z $(periods | uniq --repeated) ]]
}

@test "a hardened job runs once in the period of a calendar" {
  printf '%s\n' '[Service]' Type=oneshot DynamicUser=yes ProcSubset=pid RestrictAddressFamilies=AF_INET StandardOutput=append:/var/log/hardened \
    LoadCredential=token:/etc/konsul/hardened.token Environment=KONSUL_HTTP_TOKEN_FILE=%d/token \
    'ExecStart=konsulctl lock jobs/hardened --once-per 2100-01-01 -- echo ran' | put_file 1 /etc/systemd/system/hardened.service
  on 1 konsulctl acl policy write hardened - <<<'key "jobs/hardened" { policy = "write" } session_prefix "" { policy = "write" }'
  on 1 konsulctl acl token create --policy hardened --description hardened | put_file 1 /etc/konsul/hardened.token 0600
  on 1 systemctl start hardened
  on 1 systemctl start hardened
  [[ $(on 1 grep --count '^ran$' /var/log/hardened) == 1 ]]
  [[ $(on 1 konsulctl kv get jobs/hardened | jq --raw-output .host) == n1 ]]
}

@test "a running job makes a reboot wait, and a skip repeats its failure on its own host" {
  local job=(env KONSUL_HTTP_TOKEN_FILE=/etc/konsul/report.token konsulctl lock jobs/report --once-per 2100-01-01 --
    sh -c 'until [ -e /run/finish ]; do sleep 0.1; done; exit 9')
  wait_until "the last run has ended" 60 has_no_job
  on 1 konsulctl kv delete jobs/report
  on 4 systemd-run --unit=failing "${job[@]}"
  wait_until "the job is an obstacle" 60 reboot_waits_for 4 "the job jobs/report is running on n4"
  on 5 "${job[@]}"
  on 4 touch /run/finish
  run on 4 "${job[@]}"
  [[ $status == 9 && $output == *"skipped: n4 "*"failed with code 9" ]]
  on 5 "${job[@]}"
}

@test "drain delays the stop of a start script's application, but not the restart of one that has ended" {
  start_drained() {
    on 1 systemd-run --unit="$1" --property="RemainAfterExit=$2" --property="ExecStop=-+konsulctl drain script --wait 1s" sh -c "$3"
  }
  on 1 konsulctl services register --name script --unit script.service
  start_drained script yes 'sleep infinity &'
  wait_until "the instance passes" 30 passes_on script n1
  on 1 systemctl stop script
  wait_until "the stop has waited" 30 journal_has 1 "script has been out of DNS for 1s" script.service
  start_drained ended no true
  wait_until "nothing has waited" 30 journal_has 1 "script has ended already" ended.service
  on 1 konsulctl services deregister script
}

@test "with NotifyAccess=all, the command under a lock decides when its unit is ready" {
  start_locked() {
    on 1 systemd-run --collect --service-type=notify --property="NotifyAccess=$1" konsulctl lock "ready/$2" -- "${@:2}"
  }
  ! start_locked all true || false
  start_locked all systemd-notify --ready
  start_locked main true
}

@test "the standby takes over after a stop, and a service without an active instance is a problem" {
  on_network 1 dns-worker "$PROGRAM" resolver worker
  find_active
  [[ $(on "$STANDBY" systemctl status worker) == *"standby: waiting for the lock on worker/lock, held by n$ACTIVE"* ]]
  on "$ACTIVE" systemctl stop worker
  [[ $(on "$ACTIVE" systemctl is-active worker) == inactive ]]
  wait_until "the standby has taken over" 30 passes_on worker "n$STANDBY"
  on "$ACTIVE" systemctl start worker
  find_active
  # No host gets the lock during the lock delay.
  on 1 konsulctl sessions end "$(on 1 konsulctl sessions list --json | jq --raw-output '.[] | select(.locks[]?.key == "worker/lock") | .id')"
  wait_until "that is a problem" 30 headline_is "worker is down"
  find_active
  workers_are_right
}

# bats test_tags=before-release
@test "through a reboot, a power cut and a partition, one worker runs at most, and DNS never returns the standby" {
  find_active
  reboot_host "$ACTIVE"
  wait_until "the standby has taken over" 30 passes_on worker "n$STANDBY"
  find_active
  host_stop "$ACTIVE"
  wait_until "the standby has taken over" 90 passes_on worker "n$STANDBY"
  host_boot "$ACTIVE"
  find_active
  cut_off "$ACTIVE"
  wait_until "the standby has taken over" 90 passes_on worker "n$STANDBY"
  reconnect "$ACTIVE"
  find_active
  workers_are_right
  stop_background dns-worker
}

# bats test_tags=before-release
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

# bats test_tags=before-release
@test "the application starts from its last files while the cluster is down, and the job waits" {
  local n
  for n in $SERVERS 4; do host_stop "$n"; done
  host_boot 4 &
  wait_until "the application serves" 60 password_of 4
  [[ $(password_of 4) == corrected ]]
  on 4 systemctl start report
  wait_until "the job waits for the cluster" 90 journal_has 4 "trying again" report.service
}
