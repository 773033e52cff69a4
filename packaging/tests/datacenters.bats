#!/usr/bin/env bats
# daemon/docs/links.md as it is typed, on hosts with the package. `scripts/test datacenters` runs it.
# dc1 has the servers 1 to 3 and the agent 4. dc2 has the servers 5 to 7 and the agent 8, and is 70 ms away.
# The tests depend on each other and run in this order.

load hosts
load guides
load fleet

ROUND_TRIP_MS=70
# The load balancer of dc2 is only a network namespace.
GATEWAY=9

setup_file() {
  export HOSTS="1 2 3 4 5 6 7 8" PAUSE=0.2
  hosts_up kd
  build_consul_template
  separate_sites
  guide_with_details >"$HOSTS_DIR/links.md"
  transcript_split "$HOSTS_DIR/links.md" "$HOSTS_DIR/guide"
  hosts_user /dev/null
  on_each "$HOSTS" install_konsul
  on_each "1 5" form_site_with_agent
  # dc1 stays closed, and dc2 is open.
  on 5 konsulctl acl disable
  on_each "4 8" start_web
}

teardown_file() {
  end_background
  ip netns del "$HOSTS_NAME-$GATEWAY" || true
  hosts_down
}

teardown() {
  end_left_running
  if_failed tell_sites
}

tell_sites() {
  tail --lines=15 "$HOSTS_DIR"/{haproxy,template}
  on 1 konsulctl status
  on 5 konsulctl status
  hosts_tell
}

# Prints the guide, with its sections in the order in which the tests need them.
guide_with_details() {
  reference_section "Rename a running cluster"
  sed '/^## Remove a link$/,$d' "$REPO/daemon/docs/links.md"
  reference_section "Behind NAT or a load balancer"
  reference_section "Remove a link"
}

reference_section() { awk -v heading="## $1" '/^## / { is_it = $0 == heading } is_it' "$REPO/daemon/docs/links.md" | grep ''; }

# Builds the program in the version whose library the tests of clients use.
build_consul_template() {
  local module=github.com/hashicorp/consul-template version
  version=$(go -C "$REPO/daemon/tests/clients/applications/consul_template" list -m -f '{{.Version}}' $module)
  GOBIN=$HOSTS_DIR go install -gcflags=all=-dwarf=false -ldflags=-w "$module@$version"
}

# Moves dc2 to a second bridge, which is joined to the first one with a delay.
separate_sites() {
  local n
  host_connect $GATEWAY
  ip -n "$SWITCH" link add br1 up type bridge
  for n in 5 6 7 8 $GATEWAY; do ip -n "$SWITCH" link set "p$n" master br1; done
  for n in 0 1; do
    ip -n "$SWITCH" tuntap add "wan$n" mode tap
    ip -n "$SWITCH" link set "wan$n" master "br$n" up
  done
  allow_port_8300_of 5 6 7
  in_background distance "$BATS_TEST_DIRNAME/distance.py" wan0 wan1 $ROUND_TRIP_MS
  for n in $HOSTS; do
    printf '%s\n' "$(address 5) n5" "$(address 6) n6" "$(address 7) n7" "$(address 8) n8" \
      "$(address $GATEWAY) gateway.dc2.example.com" >>"$HOSTS_DIR/$n/root/etc/hosts"
  done
}

# Sets the firewall between the sites: the servers of dc1 may connect to port 8300 of these hosts, and HAProxy to the application.
allow_port_8300_of() {
  local n rules=
  for n in "$@"; do rules+=$(connections "$(address 1)-$(address 3)" "$(address "$n")" 8300)$'\n'; done
  ip netns exec "$SWITCH" nft --file - <<END
flush ruleset
table bridge sites {
  chain forward {
    type filter hook forward priority 0
    oifname != "wan*" accept
    ether type arp accept
    $rules
    $(connections "$(address 4)" "$(address 8)" 8080)
    drop
  }
}
END
}

# connections FROM TO PORT: prints the rules for both directions, because not every kernel tracks connections on a bridge.
connections() {
  echo "ip saddr $1 ip daddr $2 tcp dport $3 accept"
  echo "ip saddr $2 ip daddr $1 tcp sport $3 tcp flags & (syn | ack) != syn accept"
}

# Forms a cluster with the default name from host $1 and the next three.
form_site_with_agent() {
  form_site "$1" $(($1 + 1)) $(($1 + 2))
  on "$1" konsulctl cluster generate-token --role agent | on $(($1 + 3)) konsulctl cluster join -
}

# The application responds with the name of its host.
start_web() {
  echo "n$1" | put_file "$1" /srv/index.html
  put_unit "$1" web 'ExecStart=python3 -m http.server --directory /srv 8080'
  put_file "$1" /etc/konsul/services.d/web.hcl <<<'service {
    name = "web"
    port = 8080
    check { http = "http://localhost:8080/" interval = "1s" }
  }'
  on "$1" systemctl start web
  on "$1" systemctl reload konsul
  wait_until "the instance passes" 30 resolves_to "$1" web.service.consul "$1"
}

# Runs a program of this machine, which the hosts lack, in the network of host $1.
beside() { ip netns exec "$HOSTS_NAME-$1" "${@:2}"; }

# start_beside HOST NAME COMMAND...
start_beside() { SWITCH=$HOSTS_NAME-$1 in_background "${@:2}"; }

# Prints the first step of the guide that has not been typed, and fails unless it contains these words.
next_step() {
  local step
  for step in "$HOSTS_DIR"/guide/*; do [[ -e $step/output ]] || break; done
  grep --quiet --fixed-strings -- "$1" "$step/command" || {
    echo "the next command of the guide lacks \"$1\": $(<"$step/command")" >&2
    return 1
  }
  echo "$step"
}

# type_next WORDS: types the next command on the host that its prompt names.
type_next() {
  local -A host_of=([dc1]=2 [dc2]=6 [agent]=4)
  local step
  step=$(next_step "$1")
  if [[ $(<"$step/command") == "dig "* ]]; then
    beside "${host_of[$(<"$step/prompt")]}" bash "$step/command" >"$step/output"
    is_as_shown "$step"
  else
    type_on "${host_of[$(<"$step/prompt")]}" "$step"
  fi
}

# Prints the file with this path from the guide.
guide_file() { sed --quiet "\|^# $1\$|,/^\`\`\`/p" "$REPO/daemon/docs/links.md" | sed '$d' | grep .; }

# resolves_to HOST NAME HOST
resolves_to() { [[ $(beside "$1" dig +short +tries=1 -p 8600 @127.0.0.1 "$2") == "$(address "$3")" ]]; }
query_fails() { [[ $(beside 4 dig +tries=1 -p 8600 @127.0.0.1 web.query.consul) == *SERVFAIL* ]]; }
is_called() { [[ $(on "$1" curl --silent localhost:8500/v1/catalog/datacenters) == "[\"$2\"]" ]]; }
link_is() { on 1 konsulctl cluster links | grep "^dc2  *$1  "; }
can_connect() { on "$1" timeout 1 bash -c ": </dev/tcp/$(address "$2")/$3"; }
proxy_serves() { [[ $(beside 4 curl --silent --max-time 2 "localhost:$1/") == "$2" ]]; }
has_rendered() { [[ -e $HOSTS_DIR/web.conf && $(<"$HOSTS_DIR/web.conf") == "$1" ]]; }

# Port 8081 has the backend of the guide, and port 8082 its variant for dc2 alone.
start_haproxy() {
  {
    printf '%s\n' defaults '  mode http' '  timeout connect 5s' '  timeout client 30s' '  timeout server 30s'
    printf '%s\n' 'frontend web' '  bind :8081' '  default_backend web' 'frontend far' '  bind :8082' '  default_backend far'
    guide_file /etc/haproxy/haproxy.cfg
    guide_file /etc/haproxy/haproxy.cfg | sed --quiet '/^backend/,$ { s/^backend web/backend far/; s/\.query\./.service.dc2./; p }'
  } >"$HOSTS_DIR/haproxy.cfg"
  start_beside 4 haproxy haproxy -db -f "$HOSTS_DIR/haproxy.cfg"
}

start_template() {
  guide_file /etc/consul-template.d/web.hcl >"$HOSTS_DIR/web.hcl"
  rm -f "$HOSTS_DIR/web.conf"
  start_beside 4 template env --chdir="$HOSTS_DIR" CONSUL_HTTP_TOKEN="$(<"$HOSTS_DIR/4/root/home/alice/app.token")" \
    ./consul-template -config web.hcl -kill-signal SIGTERM
}

# Lets a host take its settings from dc2, with the check that the manual recommends.
start_settings_watch() {
  put_file "$1" /etc/konsul/watch-shared.conf <<<'WATCH=prefix shared/ --datacenter dc2 --directory /etc/shared'
  put_file "$1" /etc/konsul/services.d/shared.hcl \
    <<<'service { name = "shared-settings" check { unit = "konsul-watch@shared.service" interval = "2s" success_before_passing = 2 } }'
  on "$1" systemctl enable --now konsul-watch@shared
  on "$1" systemctl reload konsul
  wait_until "host $1 has its files" 30 on "$1" test -e /etc/shared/color
  wait_until "its check passes" 30 resolves_to_among "$1" shared-settings.service.consul
}

resolves_to_among() { beside "$1" dig +short +tcp -p 8600 @127.0.0.1 "$2" | grep --line-regexp "$(address "$1")"; }

now_ms() { echo $((${EPOCHREALTIME/[.,]/} / 1000)); }

# print_time_until START_MS WHAT COMMAND...: waits for the command, and prints the time since the start. The polling adds to that time.
print_time_until() {
  wait_until "$2" 30 "${@:3}"
  echo "# $(($(now_ms) - $1)) ms until $2" >&3
}

@test "the firewall lets only the servers of dc1 connect, and only to port 8300" {
  can_connect 1 5 8300
  can_connect 3 7 8300
  ! can_connect 1 5 22 || false
  ! can_connect 4 5 8300 || false
  ! can_connect 5 1 8300 || false
}

@test "two clusters that are both called dc1 cannot be linked, and renaming one fails no request" {
  local n edit restart
  on 5 konsulctl cluster generate-token --role datacenter >"$BATS_TEST_TMPDIR/token"
  run on 1 konsulctl cluster link - <"$BATS_TEST_TMPDIR/token"
  [[ $status == 1 && $output == *"both datacenters are called dc1"*"systemctl restart konsul"* ]]
  load_begin 8
  edit=$(next_step 'datacenter = "dc2"')
  type_on 5 "$edit"
  restart=$(next_step "restart konsul")
  for n in 5 6 7; do
    ((n == 5)) || type_on "$n" "$edit"
    type_on "$n" "$restart"
  done
  for n in 5 6 7 8; do wait_until "host $n has the new name" 30 is_called "$n" dc2; done
  wait_until "the servers are healthy" 60 site_is_well 5
  load_end 8
  load_is_whole 8
}

@test "one token and one command link the clusters, and an agent finds a service of the other site" {
  type_next generate-token
  type_next "cluster link -"
  on 1 konsulctl cluster links --json | jq --exit-status "[.[0].outgoing.servers[].round_trip_ms] | length == 3 and min >= $ROUND_TRIP_MS"
  wait_until "the instance of dc2 passes" 30 resolves_to 8 web.service.consul 8
  type_next "acl token create"
  cp --preserve=all "$HOSTS_DIR"/{2,4}/root/home/alice/app.token
  type_next export
  # Each command gets a new shell.
  grep --no-filename '^export ' "$HOSTS_DIR"/guide/*/command >>"$HOSTS_DIR/4/root/home/alice/.profile"
  type_next "services web"
  type_next web.service.dc2.consul
  type_next dc=dc2
  type_next catalog/datacenters
  is_called 8 dc2
  echo "# $(on 1 konsulctl cluster links | grep ^dc2)" >&3
}

@test "a prepared query and HAProxy move to the other site when the local instance fails, and back" {
  local start
  type_next v1/query
  type_next web.query.consul
  start_haproxy
  wait_until "HAProxy uses the local instance" 30 proxy_serves 8081 n4
  # The times include the command, and the interval of the check, which is 1 s.
  start=$(now_ms)
  type_next "stop web"
  print_time_until "$start" "the name is in dc2, after the stop" resolves_to 4 web.query.consul 8
  print_time_until "$start" "HAProxy uses dc2" proxy_serves 8081 n8
  type_next web.query.consul
  start=$(now_ms)
  on 4 systemctl start web
  print_time_until "$start" "the name is back, after the start" resolves_to 4 web.query.consul 4
  print_time_until "$start" "HAProxy is back" proxy_serves 8081 n4
}

@test "HAProxy and consul-template follow a service of the other site" {
  start_template
  wait_until "consul-template has the instance" 30 has_rendered "server $(address 8):8080;"
  wait_until "HAProxy uses the instance" 30 proxy_serves 8082 n8
  on 8 systemctl stop web
  wait_until "consul-template has no instance" 30 has_rendered ""
  on 8 systemctl start web
  wait_until "consul-template has the instance again" 30 has_rendered "server $(address 8):8080;"
  wait_until "HAProxy uses the instance again" 60 proxy_serves 8082 n8
}

@test "keys of the other site can be written only if the policy of the link allows it" {
  run as_alice 4 "konsulctl kv put shared/color red --datacenter dc2"
  [[ $status == 1 && $output == *"the policy of the link lacks permission"* ]]
  type_next "link-policy dc1 >"
  type_next key_prefix
  type_next --set
  type_next "kv put"
  [[ $(on 8 konsulctl kv get shared/color) == blue ]]
  ! as_alice 4 "konsulctl kv get shared/color" || false
}

@test "while the other site is lost, local requests work, and known names and consul-template keep the last response" {
  local start
  TOKEN=$(on 1 konsulctl acl token create --keys load/) load_begin 4
  # The new policy invalidates the earlier answers with the next heartbeat, which nothing reports. HAProxy then asks again.
  sleep 5
  allow_port_8300_of
  start=$(now_ms)
  print_time_until "$start" "all servers know of the cut" link_is unreachable
  type_next "cluster links"
  on 1 konsulctl status | grep "link to dc2 is down"
  run as_alice 4 "konsulctl services web --datacenter dc2"
  [[ $status != 0 && $output == *"Remote DC has no server currently reachable"* ]]
  resolves_to 4 web.query.consul 4
  [[ $(beside 4 dig +short -p 8600 @127.0.0.1 _web._tcp.service.dc2.consul SRV) == *n8.node.dc2.consul. ]]
  proxy_serves 8082 n8
  has_rendered "server $(address 8):8080;"
  kill "$(<"$HOSTS_DIR/template.pid")"
  wait_until "consul-template has ended" 30 is_gone "$(<"$HOSTS_DIR/template.pid")"
  start_template
  wait_until "a new consul-template has the instance" 30 has_rendered "server $(address 8):8080;"
  on 4 systemctl stop web
  wait_until "the query fails, because dc2 may have instances" 30 query_fails
  load_end 4
  load_is_whole 4
  allow_port_8300_of 5 6 7
  start=$(now_ms)
  print_time_until "$start" "all servers use the link again" link_is "up, [0-9]* ms"
  on 8 systemctl stop web
  wait_until "consul-template follows dc2 again" 60 has_rendered ""
}

@test "while the other site is lost, all servers reboot in turn, and the agent still resolves the names that it knew" {
  local n before
  on_each "1 2 3" start_settings_watch
  wait_until "the agent knows the name" 30 resolves_to 4 n8.node.dc2.consul 8
  allow_port_8300_of
  wait_until "all servers know of the cut" 30 link_is unreachable
  for n in 1 2 3; do
    before=$(init_of "$n")
    wait_until "host $n may reboot" 120 on "$n" konsulctl reboot --dry-run
    on "$n" systemd-run konsulctl reboot
    wait_until "host $n has rebooted" 120 has_rebooted "$n" "$before"
    wait_until "its watch waits" 60 journal_has "$n" "waiting for the current state" konsul-watch@shared.service
    resolves_to 4 n8.node.dc2.consul 8
  done
  wait_until "the last reboot has ended" 120 on 1 konsulctl reboot --dry-run
  resolves_to 4 n8.node.dc2.consul 8
  allow_port_8300_of 5 6 7
  on 8 konsulctl kv put shared/color yellow
  for n in 1 2 3; do wait_until "host $n has the new value" 60 on "$n" grep --quiet yellow /etc/shared/color; done
}

@test "a link through a load balancer replaces the first one, and keeps its policy" {
  local n
  {
    printf '%s\n' 'listen servers' '  bind :8300' '  timeout connect 5s' '  timeout client 1m' '  timeout server 1m'
    for n in 5 6 7; do echo "  server n$n $(address "$n"):8300"; done
  } >"$HOSTS_DIR/gateway.cfg"
  start_beside $GATEWAY gateway haproxy -db -f "$HOSTS_DIR/gateway.cfg"
  allow_port_8300_of $GATEWAY
  wait_until "the gateway listens" 30 can_connect 1 $GATEWAY 8300
  type_next generate-token
  type_next --via
  as_alice 4 "konsulctl kv put shared/color green --datacenter dc2"
  [[ $(on 8 konsulctl kv get shared/color) == green ]]
}

@test "each side removes its part of the link" {
  type_next "unlink dc1"
  wait_until "dc1 knows of it" 30 link_is "removed there"
  type_next "unlink dc2"
  wait_until "dc1 is alone" 30 is_called 4 dc1
  guide_end
}
