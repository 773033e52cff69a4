#!/usr/bin/env bats
# The move from a real Consul and back, on five hosts with the set-up of its deployment guide, while its clients run and are never
# reconfigured. `scripts/test migrate` runs it. KEYS is the number of further keys [1000]. The tests print the pauses, but do not judge them.
# The tests depend on each other and run in this order.

load hosts
load consul
load consul_clients

KEYS=${KEYS:-1000}

setup_file() {
  local n installations=()
  export HOSTS="1 2 3 4 5"
  hosts_up km
  hosts_user "$REPO/runbooks/migrate-from-consul.md"
  consul_begin >/dev/null
  fill bulk/ "$KEYS"
  for n in $HOSTS; do
    download "$n" "$PACKAGES"/konsul_*.deb konsul.deb
    as_alice "$n" "sudo apt install ./konsul.deb" >/dev/null &
    installations+=($!)
  done
  for n in "${installations[@]}"; do wait "$n"; done
  as_alice 1 "echo $MOVER >consul.token"
  clients_begin
  "$BATS_TEST_DIRNAME/patroni_member.py"
  ip netns exec "$HOSTS_NAME-4" "$BATS_TEST_DIRNAME/patroni_member.py" "$CLIENTS" "$APP" >>"$CLIENTS/log" 2>&1 3>&- &
  echo $! >"$HOSTS_DIR/patroni.pid"
  wait_until "Patroni leads" 60 manage GET kv/service/test/leader
  wait_until "the services pass" 60 has_services web db worker
}

# A client records a pause when it ends.
print_pauses() {
  hosts_go_on
  awk -v what="$1" '$3 > most[$1] { most[$1] = $3 } END { printf "# %s: writes paused for %.2f s, DNS for %.2f s\n", what, most["write"], most["dns"] }' \
    "$CLIENTS/pauses" >&3
}

# Prints the ids by which tools such as Terraform find their objects.
acl_ids() {
  local path
  for path in policy/name/app role/name/readers binding-rules; do manage GET "acl/$path" | jq --exit-status '.. | .ID? | values'; done
}

holder() { manage GET "kv/$1" | jq --exit-status --raw-output '.[0].Session'; }

# hold KEY: locks the key for a new session of host 4.
hold() { manage PUT "kv/$1?acquire=$(api 4 "$APP" PUT session/create --data '{"TTL": "1h"}' | jq --exit-status --raw-output .ID)"; }

watched_is() { [[ $(on 5 cat /opt/consul/watched) == consul*"$(printf %s "$1" | base64)"* ]]; }

# is_on_standby HOST: returns whether Konsul refuses DNS, and even a management token, at its side ports.
is_on_standby() {
  [[ $(ip netns exec "$HOSTS_NAME-$1" dig -r -p 18600 @127.0.0.1 web.service.consul) == *"status: REFUSED"* ]] || return
  [[ $(ip netns exec "$HOSTS_NAME-$1" curl --silent --noproxy '*' --header "X-Consul-Token: $MANAGEMENT" \
    http://127.0.0.1:18500/v1/kv/secret/a) == *"serves no clients"* ]]
}

@test "the plan changes nothing, lists only what needs a decision, and finds that nothing stays behind" {
  run documented 1 "sudo konsulctl migrate plan --token-file consul.token"
  echo "$output"
  [[ $status -eq 0 && $output == "Carried over: "*"Works differently"*"nodes allow"*/metrics*set-agent-token*"Nothing"*" would be lost"* ]]
  [[ $output != *"policy app"* ]]
  on 1 test ! -e /var/lib/konsul-migrate
  run on 1 konsulctl migrate switch
  [[ $status -eq 3 && $output == *"not prepared"* ]]
}

@test "one command prepares each host, and a host that is not prepared stops the switch" {
  run on 4 konsulctl migrate prepare
  [[ $status -eq 3 && $output == *"prepare a server first"* ]]
  run on 1 konsulctl migrate prepare
  [[ $status -eq 3 && $output == *"needs a Consul management token"* ]]
  documented 1 "sudo konsulctl migrate prepare --token-file consul.token" | tee /dev/stderr | grep + >"$HOSTS_DIR/token"
  run on 2 env CONSUL_HTTP_TOKEN="$MANAGEMENT" konsulctl migrate prepare
  [[ $status -eq 3 && $output == *"second cluster"* ]]
  for n in 2 3 4; do documented "$n" "sudo konsulctl migrate prepare -" <"$HOSTS_DIR/token"; done
  run on 1 konsulctl migrate switch
  [[ $status -eq 3 && $output == *"not prepared: n5."* ]]
  documented 5 "sudo konsulctl migrate prepare -" <"$HOSTS_DIR/token"
  wait_until "both systems agree" 30 is_ready
  documented 1 "sudo konsulctl migrate status"
  on 4 grep 'service_ttl = "5s" # from dns_config.service_ttl.\* in /etc/consul.d/consul.hcl' /etc/konsul/konsul.toml
  # An agent does not inherit the DNS settings of the servers.
  on 4 grep "only_passing = false # from Consul's default" /etc/konsul/konsul.toml
  # Neither the side ports nor an agent are a way around access control.
  for path in kv/secret/a internal/migration/{state,reports,definitions}; do
    for n in 1 5; do
      [[ $(ip netns exec "$HOSTS_NAME-$n" curl --silent --noproxy '*' --output /dev/null --write-out '%{http_code}' "http://127.0.0.1:18500/v1/$path") == 403 ]]
    done
  done
  [[ $(on 1 konsulctl doctor) == *"http.listen 127.0.0.1:8500 is not used until"* ]]
  serves consul 1 2 3 4 5
  clients_are_whole
}

@test "a loss, a difference or a changed setting stops the switch before Consul is touched" {
  manage PUT config '{"Kind": "service-defaults", "Name": "web"}'
  manage PUT catalog/register '{"Node": "gateway", "Address": "192.0.2.1", "Service": {"Service": "gateway", "Kind": "mesh-gateway", "Port": 1}}'
  # Only Consul's user can see this file.
  on 5 install --directory --owner=consul --mode=0700 /srv
  on 5 touch /srv/down
  wait_until "the check fails in Consul" 30 eval '! has_services db'
  run on 1 konsulctl migrate switch
  echo "$output"
  [[ $status -eq 3 && $output == *"service-defaults web"*"check service:db on n5: critical in Consul, passing in Konsul"*--accept-losses* ]]
  on 5 sh -c 'rm /srv/down && chmod 0755 /srv'
  manage DELETE config/service-defaults/web
  manage PUT catalog/deregister '{"Node": "gateway"}'
  is_on_standby 1
  is_on_standby 5
  # Another program in Consul's unit would be killed with it.
  # shellcheck disable=SC2016 # expanded on the host
  other=$(on 5 sh -c 'sleep 600 <&- >&- 2>&- 3>&- & echo $! | tee $(find /sys/fs/cgroup -path "*/consul.service/cgroup.procs")')
  run on 1 konsulctl migrate switch --accept-losses
  on 5 kill "$other"
  echo "$output"
  [[ $status -eq 3 && $output == *'on n5: consul.service: it also runs "sleep"'* ]]
  put_file 4 /etc/consul.d/more.hcl <<<'dns_config { only_passing = true }'
  run on 1 konsulctl migrate switch
  [[ $status -eq 3 && $output == *"on n4: the configuration of Consul has changed"* ]]
  on 4 konsulctl migrate prepare
  on 4 grep 'only_passing = true' /etc/konsul/konsul.toml
  wait_until "both systems agree" 30 is_ready
  clients_are_whole
}

@test "after the switch each client has its data, its permissions, its session and its lock" {
  # These changes come after the first copy.
  manage DELETE "acl/token/$(token 00000000-0000-4000-8000-00000000000f gone 'key_prefix "" { policy = "write" }' | jq --raw-output '.AccessorID // empty')"
  manage DELETE "acl/role/$(manage GET acl/role/name/readers | jq --raw-output .ID)"
  manage PUT acl/role '{"Name": "readers", "Policies": [{"Name": "reader"}]}'
  hold old-lock
  manage PUT catalog/deregister '{"Node": "mail"}'
  manage PUT catalog/register '{"Node": "mail2", "Address": "10.9.0.3", "Service": {"Service": "smtp", "Port": 25}}'
  tag 4 web one
  tag 5 worker one
  responses | tee "$HOSTS_DIR/before" | grep 'one.worker.*resolves'
  session=$(holder service/test/leader)
  ids=$(acl_ids)
  application=$(on 4 systemctl show --property=InvocationID app.service)
  : >"$CLIENTS/pauses"
  documented 1 "sudo konsulctl migrate switch"
  serves konsul 1 2 3 4 5
  print_pauses "the switch with $KEYS keys"
  responses | diff "$HOSTS_DIR/before" -
  [[ $(acl_ids) == "$ids" ]]
  [[ $(holder service/test/leader) == "$session" ]]
  ! grep --ignore-case demot "$CLIENTS/pg1.log" || false
  [[ $(manage GET 'kv/bulk/?keys' | jq length) == "$KEYS" ]]
  has_services web db worker batch
  clients_are_whole
  # A unit that requires Consul's has kept running, and can be restarted.
  on 4 systemctl is-active app.service
  [[ $(on 4 systemctl show --property=InvocationID app.service) == "$application" ]]
  on 4 systemctl restart app.service
  # Konsul has the ports itself, and Consul cannot be started by mistake.
  for n in $HOSTS; do
    on "$n" systemctl start consul.service
    [[ $(on "$n" systemctl show --property=MainPID consul.service)$(on "$n" systemctl is-enabled consul.service) == MainPID=0disabled ]]
    [[ $(on "$n" ss --listening --tcp --numeric --processes 'sport = 8500') == *'"konsuld"'* ]]
  done
  on 1 konsulctl migrate switch
}

@test "checks and watches run in Konsul" {
  on 5 touch /srv/down
  wait_until "the service leaves DNS" 20 eval '! resolves 4 db.service.consul'
  on 5 rm /srv/down
  wait_until "the service returns" 20 resolves 4 db.service.consul
  manage PUT kv/app/color red
  wait_until "the watch runs as Consul's user" 20 watched_is red
}

@test "the way back needs every host and its side ports" {
  run on 1 konsulctl migrate back --without n5
  [[ $status -eq 3 && $output == *"n5 has to take part"* ]]
  on 1 systemd-run --unit=squatter --socket-property=ListenStream=127.0.0.1:28500 true
  run on 1 konsulctl migrate back
  on 1 systemctl stop squatter.socket
  echo "$output"
  [[ $status -eq 3 && $output == *"on n1: the migration needs the address 127.0.0.1:28500"* ]]
  on 1 konsulctl migrate switch
}

@test "the way back stops if Consul would start with a deleted token, until its file has another one" {
  agent_token 5 "$(agent_secret 9)"
  run api 5 "$MANAGEMENT" PUT agent/token/agent --fail-with-body --data "{\"Token\": \"$(agent_secret 9)\"}"
  [[ $status -ne 0 && $output == *"the token was not set"* ]]
  delete_token "$(agent_secret 5)"
  run on 1 konsulctl migrate back --accept-losses
  echo "$output"
  [[ $status -eq 3 && $output == *"on n5: "*"acl.tokens.agent in /etc/consul.d/acl.json"* && $output != *"$(agent_secret 5)"* ]]
  # Consul's servers do not know this token yet, and the client cannot start without them.
  on 5 sed --in-place "s/$(agent_secret 5)/$(agent_secret 9)/" /etc/consul.d/acl.json
  on 1 konsulctl migrate switch
}

@test "the way back needs a management token, and names the locks whose sessions end" {
  session=$(manage PUT session/create | jq --raw-output .ID)
  manage PUT "kv/unguarded?acquire=$session"
  delete_token "$MOVER"
  run on 1 konsulctl migrate back
  [[ $status -eq 3 && $output == *--token-file* ]]
  run on 1 konsulctl migrate back --token-file - <<<"$APP"
  echo "$output"
  [[ $status -eq 3 && $output == *"Consul refuses the token"* ]]
  run on 1 konsulctl migrate back --token-file - <<<"$MOVER"
  echo "$output"
  [[ $status -eq 3 && $output == *"the lock on unguarded: "*"no TTL"*--accept-losses=sessions* ]]
  [[ $(api 1 "$MOVER" GET acl/token/self) == *"ACL not found"* ]]
  manage PUT "session/destroy/$session"
  serves konsul 1 2 3 4 5
  clients_are_whole
}

@test "after the way back Consul has all writes, and keeps all services" {
  kill "$(cat "$HOSTS_DIR/patroni.pid")"
  fill hour/ $((KEYS * 36 / 10))
  manage DELETE 'kv/bulk/1?recurse'
  token 00000000-0000-4000-8000-00000000000f new 'key_prefix "public/" { policy = "write" } service "cache" { policy = "write" }'
  delete_token "$READER"
  api 4 00000000-0000-4000-8000-00000000000f PUT agent/service/register --fail \
    --data '{"Name": "cache", "Port": 6379, "Check": {"TCP": "127.0.0.1:8500", "Interval": "1s"}}'
  manage PUT catalog/register '{"Node": "printer", "Address": "10.9.0.4", "Service": {"Service": "ipp"}}'
  hold new-lock
  session=$(holder new-lock)
  old_session=$(holder old-lock)
  wait_until "the new service passes" 30 has_services cache
  tag 4 web two
  tag 5 worker two
  responses >"$HOSTS_DIR/before"
  keys() { manage GET "kv/$1/?recurse" | jq --compact-output 'map([.Key, .Value, .Flags])' | sha256sum; }
  expected=$(keys bulk && keys hour)
  : >"$CLIENTS/pauses"
  on 5 install --owner=consul /dev/null /srv/slow
  # A newer server of Consul would refuse to start with this file.
  put_file 1 /opt/consul/server_metadata.json <<<'{"last_seen_unix": 1}'
  run documented 1 "sudo konsulctl migrate back" "sudo konsulctl migrate back --accept-losses=sessions"
  echo "$output"
  [[ $status -eq 0 && $output == *"the lock on new-lock: "* ]]
  end=$((SECONDS + 120))
  wait_until "Consul serves" 30 serves consul 1 2 3 4 5
  # The check of db has begun with the status that it had in Konsul, and the file for that is gone.
  has_services db
  on 5 test ! -e '/etc/consul.d/~konsul-migrate.hcl'
  on 5 rm /srv/slow
  on 1 test ! -e /opt/consul/server_metadata.json
  [[ $(api 1 "$APP" GET acl/token/self | jq '.ModifyIndex == .CreateIndex') == true ]]
  print_pauses "the way back"
  [[ $(keys bulk && keys hour) == "$expected" ]]
  # A placeholder keeps the lock of a session that Consul lacks. It does not end with another host than the holder's.
  placeholder=$(holder new-lock)
  [[ $placeholder != "$session" ]]
  manage GET "session/info/$placeholder" | jq --exit-status '.[0] | .Node == "n4" and .LockDelay == 15e9 and .NodeChecks == []'
  # Consul's leader usually removes a client before that has its certificate, which ends its sessions.
  [[ $(holder old-lock) == "$old_session" || $output == *"the lock on old-lock: "* ]]
  wait_until "the services pass" 30 has_services web db worker batch cache ipp smtp
  [[ $(api 1 "$MOVER" GET acl/token/self) == *"ACL not found"* ]]
  on 4 systemctl is-active app.service
  responses | diff "$HOSTS_DIR/before" -
  manage PUT kv/app/color green
  wait_until "Consul runs the watch" 20 watched_is green
  [[ $(on 5 systemctl is-active konsul-watch@consul-1.service) == inactive ]]
  # Consul keeps its own lock indexes, and the indexes of what has not changed.
  clients_are_whole 'fencing|quiet|session'
  # Konsul keeps the keys, so it has to learn that a token is deleted.
  is_on_standby 1
  is_on_standby 5
  accessor=$(api 1 "$LEGACY" GET acl/token/self | jq --exit-status --raw-output .AccessorID)
  copy() { curl --silent --noproxy '*' --unix-socket "/proc/$(init_of 1)/root/run/konsul/admin.sock" "http://localhost/v1/acl/token/$accessor"; }
  is_deleted() { [[ $(copy) == *"ACL not found"* ]]; }
  [[ $(copy) == *"$LEGACY"* ]]
  manage PUT "acl/destroy/$LEGACY"
  wait_until "Konsul deletes the token" 100 is_deleted
  # Consul's agents overwrite the catalog every minute, and its leader removes unknown members.
  sleep $((end > SECONDS ? end - SECONDS : 0))
  has_services web db worker cache ipp smtp
  manage DELETE 'kv/hour/?recurse'
  manage DELETE 'kv/bulk/?recurse'
}

# migration PATH FILTER [SERVER]: reads the state or the reports from Konsul.
migration() {
  curl --silent --noproxy '*' --unix-socket "/proc/$(init_of "${3:-1}")/root/run/konsul/admin.sock" "http://localhost/v1/internal/migration/$1" |
    jq --exit-status --raw-output "$2"
}

signal() { on "$2" systemctl kill --kill-whom=main --signal="$1" konsul-migrate.service; }

consul_has_three_voters() { manage GET operator/raft/configuration | jq --exit-status '[.Servers[] | select(.Voter)] | length == 3'; }

# Starts a switch, and lets it advance to the step $1. One client is always paused, so that the attempt cannot pass a step unseen.
# Sets `paused` to that host, and `coordinator` to that of Consul's leader.
switch_until() {
  local step attempt other=4
  wait_until "both systems agree" 60 is_ready
  wait_until "Konsul is healthy" 60 is_well
  # Consul removes a server that was off, and gives it its vote back only some time after its return.
  wait_until "Consul can lose a server" 60 consul_has_three_voters
  attempt=$(($(migration state .attempt) + 1))
  paused=5
  signal STOP "$paused"
  on 1 systemd-run --unit=switch --collect konsulctl migrate switch
  for step in copying comparing ending_servers ending_clients ending_leader; do
    wait_until "the step $step begins" 90 migration state ".attempt == $attempt and .step == \"$step\""
    [[ $step != "$1" ]] || break
    wait_until "host $other takes the step $step" 90 migration reports \
      ".n$other | .attempt == $attempt and .step == \"$step\" and .progress == \"done\""
    signal STOP "$other"
    signal CONT "$paused"
    read -r paused other <<<"$other $paused"
  done
  coordinator=$(migration state '.coordinator[1:]')
  began=$SECONDS
}

# recovers SYSTEM WHAT HOST...: waits until the system serves these hosts, and prints the time since `switch_until` returned.
recovers() {
  wait_until "$1 serves" 60 serves "$1" "${@:3}"
  echo "# $2: $1 serves after $((SECONDS - began)) s" >&3
}

is_over() { migration state '.step == "prepared" and .failure' "${1:-1}"; }

# When all servers of Consul restart, its leader responds with old data until it has replayed its log.
AFTER_RESTART='fencing|index|quiet|session'

@test "if the switch is killed at a step, Consul serves all hosts again" {
  for step in ending_servers ending_clients ending_leader; do
    switch_until "$step"
    on 1 systemctl kill --signal=KILL switch.service
    signal KILL "$coordinator"
    wait_until "the attempt is over" 30 is_over
    signal KILL "$paused"
    recovers consul "killed at $step" 1 2 3 4 5
  done
  clients_are_whole "$AFTER_RESTART"
}

@test "if a host loses power at a step, Consul serves the others again, and that host when it returns" {
  for fault in "copying leader" "ending_servers follower" "ending_clients client" "ending_leader leader"; do
    switch_until "${fault% *}"
    case ${fault#* } in
      client) lost=4 ;;
      follower) lost=$((coordinator % 3 + 1)) ;;
      leader) lost=$coordinator ;;
    esac
    host_stop "$lost"
    [[ $paused == "$lost" ]] || signal CONT "$paused"
    wait_until "the attempt is over" 30 is_over "$((lost % 3 + 1))"
    # shellcheck disable=SC2086 # hosts are words
    recovers consul "$fault off" ${HOSTS/$lost/}
    host_boot "$lost"
    wait_until "Consul serves all hosts" 60 serves consul 1 2 3 4 5
    # After a boot, Consul has not loaded the last report of this TTL check, so the systems differ until the next one.
    [[ $lost != 4 ]] || wait_until "host 4 reports a check" 60 api 4 "$AGENT" PUT agent/check/pass/service:batch --fail
  done
  clients_are_whole "$AFTER_RESTART"
}

@test "the switch goes on if it is killed before Consul is touched, and hosts finish by themselves after its decision" {
  switch_until copying
  on 1 systemctl kill --signal=KILL switch.service
  signal KILL "$coordinator"
  signal KILL "$paused"
  wait_until "the switch is decided" 150 migration state '.step == "switched"'
  began=$SECONDS
  signal KILL 1
  signal KILL 5
  host_stop 3
  recovers konsul "killed, and a server off, after the decision" 1 2 4 5
  host_boot 3
  on 1 konsulctl migrate switch
  serves konsul 1 2 3 4 5
  [[ $(on 3 systemctl show --property=MainPID consul.service) == MainPID=0 ]]
  has_services web db worker cache ipp smtp
  clients_are_whole 'fencing|quiet|session'
}
