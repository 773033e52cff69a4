# The clients of a set-up of Consul, and what they observe. For bats, after hosts.bash and consul.bash.
# shellcheck shell=bash disable=SC2034

# A file in setups/ defines `setup_install HOST`, and overrides these defaults. Host 1 is a server.
export HOSTS=1
API=http://127.0.0.1:8500
DNS_PORT=8600
TOKEN=
CONFIG_DIR=/etc/consul.d
# A member of Consul that has failed.
FAILED_HOST=
# All that clients notice, as "HOST|TEXT|OBSERVATIONS". A line of the plan on that host has the text, and each observation on that host whose
# name matches the pattern differs while Konsul serves. A line that stays behind has to be listed here.
NAMED=()
# The kinds of the losses among these.
ACCEPTED_KINDS=
# Runs when Consul's units have been started.
setup_fill() { :; }
# Runs when the hosts are prepared.
setup_prepared() { :; }
# Prints further observations of host $1.
setup_observe() { :; }
setup_addresses() { address "$1"; }
setup_keeps_api() { :; }
setup_purge() {
  on "$1" rm -rf /usr/{,local/}bin/consul /usr/lib/systemd/system/consul.service /etc/consul{,.d} /{opt,var}/consul
  on "$1" userdel consul
}

# shellcheck source=/dev/null
. "$BATS_TEST_DIRNAME/../../scripts/lib/consul.bash"

# Functions for the files in setups/.

# vendor_install HOST SERVERS: installs Consul with the layout of its vendor's package, and with the further settings in stdin.
vendor_install() {
  local is_server=false
  (($1 > $2)) || is_server="true bootstrap_expect = $2"
  put_file "$1" /etc/consul.d/site.hcl
  put_file "$1" /usr/bin/consul 0755 <"$(consul_program "$REPO")"
  on "$1" useradd --system --create-home --home-dir /opt/consul consul
  put_file "$1" /etc/consul.d/consul.env </dev/null
  put_file "$1" /etc/consul.d/consul.hcl <<END
data_dir = "/opt/consul"
disable_update_check = true
server = $is_server
retry_join = [$(seq --format="\"$(address %g)\"" --separator=, "$2")]
retry_interval = "1s"
performance { raft_multiplier = $2 }
END
  put_file "$1" /usr/lib/systemd/system/consul.service <<'END'
[Unit]
ConditionFileNotEmpty=/etc/consul.d/consul.hcl
[Service]
Type=notify
User=consul
EnvironmentFile=-/etc/consul.d/consul.env
ExecStart=/usr/bin/consul agent -config-dir=/etc/consul.d/
ExecReload=/bin/kill --signal HUP $MAINPID
KillMode=process
Restart=on-failure
[Install]
WantedBy=multi-user.target
END
}

# beside_hosts NAME COMMAND...: starts a process at the address 254 of the hosts' network.
beside_hosts() {
  ip netns exec "$SWITCH" "${@:2}" >"$HOSTS_DIR/$1.log" 2>&1 3>&- &
  echo $! >"$HOSTS_DIR/$1.pid"
}

# end_process NAME SIGNAL
end_process() {
  kill "-$2" "$(<"$HOSTS_DIR/$1.pid")"
  wait_until "$1 ends" 30 is_gone "$(<"$HOSTS_DIR/$1.pid")"
  rm "$HOSTS_DIR/$1.pid"
}

# The clients. With HTTPS, their certificates are in $HOSTS_DIR/tls.

# Installs a reverse proxy, an application that requires Consul's unit, and a service in a file.
clients_install() {
  local certificate=
  if [[ $API == https:* ]]; then
    cp -r "$HOSTS_DIR/tls" "$HOSTS_DIR/$1/root/srv/"
    certificate="proxy_ssl_certificate /srv/tls/dc1-cli-consul-0.pem; proxy_ssl_certificate_key /srv/tls/dc1-cli-consul-0-key.pem;"
  fi
  put_file "$1" /usr/sbin/nginx 0755 <"$(debian_program "$REPO" bookworm nginx usr/sbin/nginx)"
  put_file "$1" /etc/nginx/nginx.conf <<END
daemon off;
events {}
http {
  access_log off;
  server {
    listen 127.0.0.1:80;
    location / { return 200; }
    location /v1/ { proxy_pass $API; proxy_set_header Host \$host; $certificate }
  }
}
END
  put_file "$1" /etc/systemd/system/nginx.service <<END
[Service]
StateDirectory=nginx
ExecStart=/usr/sbin/nginx
[Install]
WantedBy=multi-user.target
END
  put_file "$1" /etc/systemd/system/app.service <<END
[Unit]
Requires=consul.service
After=consul.service
[Service]
ExecStart=sleep infinity
[Install]
WantedBy=multi-user.target
END
  put_file "$1" "$CONFIG_DIR/site$1.json" <<END
{"service": {"name": "site$1", "port": 80, "token": "$TOKEN", "check": {"http": "http://127.0.0.1/", "interval": "10s"}}}
END
}

# client HOST COMMAND...: replaces this shell by a command in the network of a host, with the variables of the `consul` command.
client() {
  local tls=$HOSTS_DIR/tls variables=(CONSUL_HTTP_ADDR="$API" CONSUL_HTTP_TOKEN="$TOKEN")
  [[ $API != https:* ]] ||
    variables+=(CONSUL_CACERT="$tls/trusted.pem" CONSUL_CLIENT_CERT="$tls/dc1-cli-consul-0.pem" CONSUL_CLIENT_KEY="$tls/dc1-cli-consul-0-key.pem")
  exec ip netns exec "$HOSTS_NAME-$1" env -i PATH="$PATH" "${variables[@]}" "${@:2}"
}

# Runs a copy of the `consul` command that outlasts the removal of Consul.
cli() (client "$1" "$(consul_program "$REPO")" "${@:2}")

# anonymous HOST URL [OPTION...]: sends a request without a token or a certificate.
anonymous() (client "$1" curl --silent --max-time 10 "${@:2}")

# request HOST URL [OPTION...]
request() {
  local tls=$HOSTS_DIR/tls options=()
  [[ $API != https:* ]] || options=(--cacert "$tls/trusted.pem" --cert "$tls/dc1-cli-consul-0.pem" --key "$tls/dc1-cli-consul-0-key.pem")
  anonymous "$@" --fail --header "X-Consul-Token: $TOKEN" "${options[@]}"
}

# lookup HOST ADDRESS ARGUMENT...: prints the answers of DNS.
lookup() (client "$1" dig -r +short +tries=1 +time=10 "@$2" -p "$DNS_PORT" "${@:3}" | grep --invert-match '^;' | grep .)

# Prints the names of the healthy services: on each host, one from a file and one from the API.
service_names() {
  local n
  for n in $HOSTS; do printf '%s\n' {site,job}"$n.service.consul"; done
}

all_resolve() {
  local n name
  for n in $HOSTS; do
    for name in $(service_names); do lookup "$n" 127.0.0.1 "$name" || return; done
  done
}

# observation NAME COMMAND...: prints the output of the command in one line, or that it fails.
observation() {
  local result
  result=$("${@:2}") || result=fails
  echo "$1: ${result//$'\n'/ }"
}

works() { "$@" >/dev/null && echo works; }

# With TLS, a server of Consul sometimes resets the connection on which it sends a snapshot to a client. Only that error is retried.
save_snapshot() {
  local message
  for _ in {1..5}; do
    message=$(cli "$1" snapshot save "$HOSTS_DIR/nightly.snap" 2>&1) && return
    echo "$message" >&2
    [[ $message == *":8300: "*"connection reset"* ]] || break
  done
  return 1
}

app_invocation() { on "$1" systemctl show --property=InvocationID,ActiveState app.service; }

app_restart() { on "$1" systemctl restart app.service && app_invocation "$1" >"$HOSTS_DIR/$1/app"; }

app_has_kept_running() { [[ $(app_invocation "$1") == "$(<"$HOSTS_DIR/$1/app")" ]]; }

observe_host() {
  local ip port names key='v1/kv/secret/a?raw'
  mapfile -t names < <(service_names)
  for ip in 127.0.0.1 $(setup_addresses "$1"); do
    observation "plain port at $ip" works on "$1" bash -c "exec 2>/dev/null </dev/tcp/$ip/8500"
    observation "HTTP at $ip" request "$1" "http://$ip:8500/$key"
    observation "HTTPS at $ip" request "$1" "https://localhost:8501/$key" --connect-to "::$ip:"
    observation "anonymous HTTP at $ip" anonymous "$1" "http://$ip:8500/$key" --fail
    observation "anonymous HTTPS at $ip" anonymous "$1" "https://$ip:8501/$key" --fail --insecure
    observation "DNS at $ip" lookup "$1" "$ip" "${names[@]}"
    observation "DNS over TCP at $ip" lookup "$1" "$ip" +tcp "n$1.node.consul" "site$1.service.consul" SRV
  done
  for port in 18500 28500; do observation "side port $port" request "$1" "http://127.0.0.1:$port/$key"; done
  observation "DNS for servers" eval "lookup $1 127.0.0.1 consul.service.consul | sort"
  observation "write" request "$1" "$API/v1/kv/probe" --request PUT
  observation "web page" works request "$1" "$API/ui/"
  observation "reverse proxy" request "$1" "http://127.0.0.1/$key" --header "Host: consul.example.com"
  observation "consul catalog" cli "$1" catalog services -tags
  observation "consul snapshot save" works save_snapshot "$1"
  observation "application" works app_has_kept_running "$1"
  observation "application restart" works app_restart "$1"
  setup_observe "$1"
  observation "consul reload" works cli "$1" reload
}

# Prints lines "nHOST NAME: RESULT".
observe() (
  # The tracing of bats would cost more than the requests.
  trap - DEBUG
  for n in $HOSTS; do observe_host "$n" | sed "s/^/n$n /"; done
)

# clients_see SYSTEM: checks that this system serves, that all that the plan has named differs with Konsul, and that nothing else does.
clients_see() {
  local before=$HOSTS_DIR/before now=$HOSTS_DIR/now row n pattern named='^$' process=consul
  if [[ $1 == konsul ]]; then
    process=konsuld
    for row in "${NAMED[@]}"; do
      IFS='|' read -r n _ pattern <<<"$row"
      grep --quiet --extended-regexp "^n$n ($pattern): " "$before"
      named+="|^n$n ($pattern): "
    done
  fi
  for n in $HOSTS; do [[ $(on "$n" ss --listening --udp --numeric --processes "sport = $DNS_PORT") == *"\"$process\""* ]] || return 1; done
  observe >"$now"
  diff <(grep --invert-match --extended-regexp "$named" "$before") <(grep --invert-match --extended-regexp "$named" "$now") || return 1
  ! grep --extended-regexp "$named" "$now" | grep --line-regexp --fixed-strings --file="$before"
}

# Checks that the plan on host $1 names all of NAMED, and no other loss.
plan_is_true() {
  local plan code=0 row n text texts=()
  plan=$(on "$1" konsulctl migrate plan --token-file - --json <<<"$TOKEN") || code=$?
  jq --compact-output '.differs[], {stays_behind}' <<<"$plan"
  for row in "${NAMED[@]}"; do
    IFS='|' read -r n text _ <<<"$row"
    [[ $n != "$1" ]] || texts+=("$text")
  done
  [[ $(jq --argjson code "$code" '$ARGS.positional as $texts | def lines: map("\(.what): \(.detail)");
    (.differs + .stays_behind | lines | contains($texts)) and
    (.stays_behind | lines | all([contains($texts[])] | any)) and
    $code == if .stays_behind == [] then 0 else 7 end' --args "${texts[@]}" <<<"$plan") == true ]]
}

systems_agree() { on 1 konsulctl migrate status --json | jq --exit-status '.differences == []'; }

# move switch|back [OPTION...]: runs the command beside a client on each host, and checks that no service vanishes from DNS. Sets
# `reported_ms` and `observed_ms` to the pause of writes.
move() {
  local n api names code=0 steps=$HOSTS_DIR/steps
  mapfile -t names < <(service_names)
  for n in $HOSTS; do
    api=$API
    setup_keeps_api "$n" || api=
    rm -f "$HOSTS_DIR/client$n.log"
    API=$api client "$n" "$BATS_TEST_DIRNAME/pause_client.py" "$DNS_PORT" "${names[@]}" \
      >"$HOSTS_DIR/client$n.json" 2>"$HOSTS_DIR/client$n.log" 3>&- &
    echo $! >"$HOSTS_DIR/client$n.pid"
    wait_until "the client on host $n has begun" 30 grep begun "$HOSTS_DIR/client$n.log"
  done
  on 1 konsulctl migrate "$@" ${FAILED_HOST:+"--without=$FAILED_HOST"} --json >"$steps" || code=$?
  cat "$steps"
  ((code == 0))
  # An agent of Consul that has restarted overwrites the catalog some time later.
  [[ $1 != back ]] || for n in $HOSTS; do agent_syncs "$n"; done
  for n in $HOSTS; do end_process "client$n" TERM; done
  reported_ms=$(jq --slurp --exit-status 'last.result.pause_ms' "$steps")
  observed_ms=$(jq --slurp --exit-status 'map(.pause_ms.write) | max' "$HOSTS_DIR"/client?.json)
  echo "# $1 reports a pause of $reported_ms ms, and a client has waited for $observed_ms ms" >&3
  cat "$HOSTS_DIR"/client?.json
  for n in $HOSTS; do [[ $(jq '.vanished == []' "$HOSTS_DIR/client$n.json") == true ]]; done
}

# Makes the agent of host $1 write its services and checks to the catalog, as it does at each registration.
agent_syncs() {
  cli "$1" services register -name=sync
  wait_until "host $1 registers a service" 30 lookup 1 127.0.0.1 sync.service.consul
  cli "$1" services deregister -id=sync
  wait_until "host $1 deregisters a service" 30 eval '! lookup 1 127.0.0.1 sync.service.consul'
}

switch() { move switch ${ACCEPTED_KINDS:+"--accept-losses=$ACCEPTED_KINDS"}; }
