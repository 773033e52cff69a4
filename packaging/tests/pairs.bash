# Standby pairs on hosts 2 and 3, and what the server on host 1 says about them. For bats, after hosts.bash and fleet.bash.
# shellcheck shell=bash
#
#   worker   has Restart=
#   sysv     a script in /etc/init.d, for which systemd generates a unit with RemainAfterExit=
#
# Both are web servers. They exit at their start if /etc/broken exists or their setting begins with "broken". /run/sick stands for a database
# that is down: they fail each request while it exists, and for good if it existed at their start.

# property HOST NAME UNIT...: prints the different values that the units have.
property() { on "$1" systemctl show --value --property="$2" "${@:3}" | grep . | sort --unique; }

cut_off() { ip -n "$SWITCH" link set "p$1" nomaster; }
reconnect() { ip -n "$SWITCH" link set "p$1" master br0; }

# shellcheck disable=SC2016 # for jq
session_of() { on 1 konsulctl sessions list --json | jq --raw-output --arg key "$1" '.[] | select(.locks[]?.key == $key) | .id'; }

# is_in_dns HOST SERVICE...: DNS has this host and no other.
is_in_dns() { ip netns exec "$HOSTS_NAME-1" "$BATS_TEST_DIRNAME/applications.py" resolves "$(address "$1")" "${@:2}"; }

admin_get() { ip netns exec "$HOSTS_NAME-1" curl --fail --silent --header "X-Consul-Token: $TOKEN" "http://127.0.0.1:8500/v1/$1"; }

everything_works() { on 1 konsulctl status | grep '^Status *Everything works$'; }

# problem_has SERVICE WORDS: the cause of the service's problem contains the words.
problem_has() {
  admin_get cluster/problems | jq --arg id "service/$1" '.problems[] | select(.id == $id) | .cause' | grep --fixed-strings -- "$2"
}

# has_state HOST STATE SERVICE...
has_state() {
  local name
  for name in "${@:3}"; do
    [[ $(admin_get "health/service/$name?with-state" | jq --raw-output ".[] | select(.Node.Node == \"n$1\") | .State") == "$2" ]] || return
  done
}

# page_service UNIT: prints the service file of a pair.
page_service() {
  echo "service { name = \"${1//@/}\" checks = [{ unit = \"$1.service\" }, { unit = \"konsul-failover@$1.service\" }] }"
}

# Forms the cluster, and gives hosts 2 and 3 both services. They know nothing of Konsul yet.
pairs_up() {
  export HOSTS="1 2 3" PYTHONDONTWRITEBYTECODE=1
  hosts_up "$1"
  on_each "$HOSTS" stop_packaged_services
  PACKAGES=${2:-$PACKAGES} on_each "$HOSTS" install_konsul
  on 1 konsulctl cluster init
  TOKEN=$(management_token 1)
  export TOKEN
  on_each "2 3" join_as_agent
  on_each "2 3" install_pairs
  in_background watcher "$BATS_TEST_DIRNAME/holders.py" "$HOSTS_DIR"/[23]/nspawn worker sysv report
}

stop_packaged_services() { on "$1" systemctl mask --now nginx memcached haproxy postgresql postfix cron 'postgresql@15-main' 'postfix@-'; }

install_pairs() {
  put_file "$1" /usr/local/bin/serve 0755 <<'END'
#!/usr/bin/python3 -S
import os, socket, sys, time
setting = "/etc/worker/settings/mode"
if os.path.exists("/etc/broken") or sys.argv[1] == "8080" and os.path.exists(setting) and open(setting).read().startswith("broken"):
    time.sleep(1.5 if sys.argv[1] == "8080" else 0)
    sys.exit("broken")
connected = not os.path.exists("/run/sick")
server = socket.create_server(("", int(sys.argv[1])))
while True:
    with server.accept()[0] as client:
        client.recv(4096)
        client.sendall(b"HTTP/1.0 %d X\r\n\r\n" % (200 if connected and not os.path.exists("/run/sick") else 500))
END
  put_unit "$1" worker Restart=on-failure 'ExecStart=/usr/local/bin/serve 8080'
  put_file "$1" /etc/init.d/sysv 0755 <<'END'
#!/bin/sh
### BEGIN INIT INFO
# Provides: sysv
# Default-Start: 2 3 4 5
# Default-Stop: 0 1 6
### END INIT INFO
case $1 in
  start) start-stop-daemon --start --background --make-pidfile --pidfile /run/sysv.pid --startas /usr/local/bin/serve -- 8081 ;;
  stop) start-stop-daemon --stop --oknodo --retry 5 --remove-pidfile --pidfile /run/sysv.pid ;;
esac
END
  put_unit "$1" report Type=oneshot 'ExecStart=sh -c "until test -e /run/finish; do sleep 1; done; touch /run/finished"'
  printf '%s\n' '[Timer]' "OnCalendar=$(date --utc --date='12 hours' +%H:00) UTC" | put_file "$1" /etc/systemd/system/report.timer
}

# give_token NAME RULES: installs a new token with these rules on both hosts.
give_token() {
  local n token
  on 1 konsulctl acl policy write "$1" - <<<"$2"
  token=$(on 1 konsulctl acl token create --policy "$1" --description "$1")
  for n in 2 3; do put_file $n "/etc/konsul/$1.token" 0600 <<<"$token"; done
}

# page_rules NAME: prints the rules that a pair needs, which are among those of the manual's `--keys NAME/`.
page_rules() {
  echo "key \"konsul/locks/$1\" { policy = \"write\" }" \
    'session_prefix "" { policy = "write" } service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
}

# Follows the recipe for both services, with a check of the application. Host 2 becomes active.
guard_pairs() {
  local n name port=8080
  for name in worker sysv; do
    give_token $name "$(page_rules $name)"
    for n in 2 3; do
      page_service $name |
        sed "s|}]|}, { http = \"http://localhost:$port/\" interval = \"1s\" timeout = \"1s\" deregister_critical_service_after = \"1m\" }]|" |
        put_file $n /etc/konsul/services.d/$name.hcl
      on $n install -D --mode=644 /usr/share/konsul/failover.conf /usr/local/lib/systemd/system/$name.service.d/lock.conf
      on $n sh -c "systemctl reload konsul && systemctl enable $name && systemctl restart $name"
      wait_until "host 2 serves $name" 30 is_in_dns 2 $name
    done
    port=8081
  done
}

# Waits until one host has both services and the other one is their ready standby. Sets ACTIVE and STANDBY.
# shellcheck disable=SC2034 # the tests read it
find_pair() {
  wait_until "one host has both services, and the other one is their standby" 120 eval 'is_pair 2 3 || is_pair 3 2'
  # A host that returns from a partition is in DNS for a moment, so DNS alone may mislead.
  if is_pair 2 3; then ACTIVE=2; else ACTIVE=3; fi
  STANDBY=$((5 - ACTIVE))
}

# is_pair ACTIVE STANDBY
is_pair() { has_state "$2" standby worker sysv && is_in_dns "$1" worker sysv; }

# serves_within SECONDS HOST [SERVICE...]: waits until DNS has the host, and prints how long that took since `event` was called.
serves_within() {
  local names=("${@:3}")
  ((${#names[@]})) || names=(worker sysv)
  wait_until "host $2 is in DNS" "$1" is_in_dns "$2" "${names[@]}"
  echo "# in DNS after $(((${EPOCHREALTIME/./} - EVENT) / 1000)) ms of $1 s" >&3
}

event() { EVENT=${EPOCHREALTIME/./}; }

# Fails the test if the watcher has seen a service on both hosts.
teardown_pairs() {
  if grep --no-messages FAILED "$HOSTS_DIR/watcher"; then
    BATS_TEST_COMPLETED='' if_failed tell_pairs
    return 1
  fi
  if_failed tell_pairs
}

tell_pairs() {
  local n
  on 1 konsulctl status
  on 1 konsulctl checks
  for n in 2 3; do on $n journalctl --no-pager --lines=60 --output=short-precise --unit={worker,sysv,report,'konsul-*@*'}; done
}
