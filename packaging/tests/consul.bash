# A Consul that has been in use: hosts 4 and 5 are its clients, and the hosts before them its servers. For bats, after hosts.bash.
# shellcheck shell=bash

MANAGEMENT=00000000-0000-4000-8000-00000000000a
AGENT=00000000-0000-4000-8000-00000000000b
DEFAULT=00000000-0000-4000-8000-00000000000c
APP=00000000-0000-4000-8000-00000000000d
READER=00000000-0000-4000-8000-00000000000e
MOVER=00000000-0000-4000-8000-000000000009
LEGACY=a-legacy-secret
SERVER_COUNT=3

# api HOST TOKEN METHOD PATH [OPTION...]: sends a request to the usual port of a host, whichever system has it.
api() {
  ip netns exec "$HOSTS_NAME-$1" curl --silent --show-error --noproxy '*' --max-time 10 --header "X-Consul-Token: $2" --request "$3" \
    "http://127.0.0.1:8500/v1/$4" "${@:5}"
}

# manage METHOD PATH [BODY]
manage() { api 1 "$MANAGEMENT" "$1" "$2" --fail-with-body --data-binary "${3:-}"; }

put_file() { on "$1" install -D --mode="${3:-0644}" /dev/stdin "$2"; }

# Installs Consul on host $1 as its own packages do. It leaves the cluster when it is stopped.
consul_install() {
  local is_server=false
  (($1 > 3)) || is_server="true bootstrap_expect = $SERVER_COUNT"
  # shellcheck source=/dev/null
  . "$REPO/scripts/lib/consul.bash"
  install --mode=0755 "$(consul_program "$REPO")" "$HOSTS_DIR/$1/root/usr/bin/consul"
  on "$1" useradd --system --create-home --home-dir /opt/consul consul
  put_file "$1" /etc/consul.d/consul.hcl <<END
datacenter = "fra1"
data_dir = "/opt/consul"
server = $is_server
bind_addr = "{{ GetInterfaceIP \"eth0\" }}"
client_addr = "127.0.0.1 {{ GetInterfaceIP \"eth0\" }}"
retry_join = [$(seq --format="\"$(address %g)\"" --separator=, "$SERVER_COUNT")]
retry_interval = "1s"
leave_on_terminate = true
enable_local_script_checks = true
# At this interval, an agent sends each check again, and with it overwrites the tags that clients have just set in the catalog.
check_update_interval = "24h"
node_meta { Rack = "r$1" }
performance { raft_multiplier = $SERVER_COUNT }
dns_config { service_ttl { "*" = "5s" } }
END
  put_file "$1" /etc/consul.d/acl.json <<END
{"acl": {"enabled": true, "default_policy": "deny", "tokens": {"master": "$MANAGEMENT", "agent": "$MANAGEMENT", "default": "$DEFAULT"}}}
END
  put_file "$1" /etc/systemd/system/consul.service <<END
[Service]
User=consul
ExecStart=/usr/bin/consul agent -config-dir=/etc/consul.d/
KillMode=process
Restart=on-failure
[Install]
WantedBy=multi-user.target
END
}

# Prints the secret of the token of the agent on host $1.
agent_secret() { echo "00000000-0000-4000-8000-00000000010$1"; }

# agent_token HOST SECRET: creates a token for the agent of that host.
agent_token() { manage PUT acl/token "{\"SecretID\": \"$2\", \"NodeIdentities\": [{\"NodeName\": \"n$1\", \"Datacenter\": \"fra1\"}]}"; }

delete_token() { manage DELETE "acl/token/$(api 1 "$1" GET acl/token/self | jq --exit-status --raw-output .AccessorID)"; }

# Secures Consul as its deployment guide does: encrypted gossip, TLS with `auto_encrypt` for the clients, and a token for each agent.
consul_secure() {
  local n file own token consul certificates=$HOSTS_DIR/certificates
  consul=$(consul_program "$REPO")
  mkdir "$certificates"
  (cd "$certificates" && "$consul" tls ca create && "$consul" tls cert create -server -dc fra1 && "$consul" keygen >gossip)
  for n in $HOSTS; do
    put_file "$n" /etc/consul.d/ca.pem <"$certificates/consul-agent-ca.pem"
    if ((n > 3)); then
      own='auto_encrypt { tls = true }'
      token="\"agent\": \"$(agent_secret "$n")\""
    else
      for file in {,-key}.pem; do put_file "$n" "/etc/consul.d/server$file" <"$certificates/fra1-server-consul-0$file"; done
      own='auto_encrypt { allow_tls = true } verify_incoming = true
        cert_file = "/etc/consul.d/server.pem" key_file = "/etc/consul.d/server-key.pem"'
      token="\"master\": \"$MANAGEMENT\""
    fi
    put_file "$n" /etc/consul.d/tls.hcl <<END
encrypt = "$(<"$certificates/gossip")"
ca_file = "/etc/consul.d/ca.pem"
verify_outgoing = true
verify_server_hostname = true
$own
END
    put_file "$n" /etc/consul.d/acl.json <<END
{"acl": {"enabled": true, "default_policy": "deny", "enable_token_persistence": true, "tokens": {$token, "default": "$DEFAULT"}}}
END
  done
}

consul_begin() {
  local n
  for n in $HOSTS; do consul_install "$n"; done
  consul_secure
  put_file 4 /etc/consul.d/web.hcl <<END
service {
  name = "web"
  port = 80
  token = "$AGENT"
  tags = ["blue"]
  enable_tag_override = true
  meta { Owner = "shop" }
  check { http = "http://127.0.0.1:8500/v1/status/peers" interval = "1s" timeout = "60s" failures_before_critical = 60 status = "passing" }
}
END
  put_file 4 /etc/consul.d/batch.hcl <<END
service {
  name = "batch"
  token = "$AGENT"
  check { ttl = "1h" }
}
END
  put_file 4 /etc/systemd/system/app.service <<END
[Unit]
Requires=consul.service
After=consul.service
[Service]
ExecStart=sleep infinity
END
  # The check has no result in the system whose user owns /srv/slow.
  put_file 5 /etc/consul.d/db.json <<END
{"service": {"name": "db", "port": 5432, "token": "$AGENT", "checks": [{"args": ["/bin/sh", "-c", "while test -O /srv/slow; do sleep 1; done; test ! -e /srv/down || exit 2"], "interval": "1s", "timeout": "10m"}]},
 "watches": [{"type": "key", "key": "app/color", "token": "$APP", "args": ["/bin/sh", "-c", "(id -un; cat) >/opt/consul/watched"]}]}
END
  for n in $(seq "$SERVER_COUNT"); do on "$n" systemctl enable --now consul.service; done
  wait_until "Consul has its management token" 60 manage PUT kv/app/color blue
  consul_fill
  for n in $HOSTS; do
    agent_token "$n" "$(agent_secret "$n")"
    if ((n > 3)); then
      on "$n" systemctl enable --now consul.service
    else
      wait_until "server $n has its token" 60 api "$n" "$MANAGEMENT" PUT agent/token/agent --fail --data "{\"Token\": \"$(agent_secret "$n")\"}"
    fi
  done
  wait_until "host 5 registers a service" 60 api 5 "$APP" PUT agent/service/register --fail \
    --data '{"Name": "worker", "EnableTagOverride": true, "Check": {"TTL": "40s"}}'
  wait_until "host 4 reports a check" 60 api 4 "$AGENT" PUT agent/check/pass/service:batch --fail
  on 4 systemctl start app.service
}

# token SECRET NAME RULES: creates a policy and its token.
token() {
  manage PUT acl/policy "$(jq --null-input --arg name "$2" --arg rules "$3" '{Name: $name, Rules: $rules, Datacenters: ["fra1"]}')"
  manage PUT acl/token "{\"SecretID\": \"$1\", \"Policies\": [{\"Name\": \"$2\"}]}"
}

consul_fill() {
  local reads='node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
  wait_until "Consul accepts policies" 60 token "$AGENT" services 'service_prefix "" { policy = "write" }'
  token "$DEFAULT" default "$reads"' service "vault" { policy = "deny" } key_prefix "public/" { policy = "read" }'
  token "$APP" app "$reads"' key_prefix "" { policy = "write" } key_prefix "secret/" { policy = "deny" }
    session_prefix "" { policy = "write" } service "worker" { policy = "write" }'
  token "$READER" reader 'key_prefix "" { policy = "read" } key "secret/a" { policy = "deny" }'
  manage PUT acl/create "{\"ID\": \"$LEGACY\", \"Type\": \"client\", \"Rules\": \"key \\\"secret/\\\" { policy = \\\"write\\\" }\"}"
  manage PUT acl/token "{\"SecretID\": \"$MOVER\", \"Policies\": [{\"Name\": \"global-management\"}]}"
  manage PUT kv/secret/a hidden
  manage PUT kv/public/a shown
  manage PUT catalog/register '{"Node": "mail", "Address": "10.9.0.1", "NodeMeta": {"external-node": "true"}, "Service": {"Service": "smtp", "Port": 25}}'
  manage PUT catalog/register '{"Node": "safe", "Address": "10.9.0.2", "Service": {"Service": "vault", "Port": 8200}}'
  manage POST query '{"Name": "blue-web", "Service": {"Service": "web", "Tags": ["blue"]}}'
  manage PUT acl/role '{"Name": "readers", "Policies": [{"Name": "reader"}]}'
  manage PUT acl/auth-method "$(openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 | openssl pkey -pubout |
    jq --raw-input --slurp '{Name: "tasks", Type: "jwt", Config: {JWTValidationPubKeys: [.], JWTSupportedAlgs: ["ES256"]}}')"
  manage PUT acl/binding-rule '{"AuthMethod": "tasks", "BindType": "role", "BindName": "readers"}'
}

# tag HOST SERVICE TAG: adds a tag in the catalog, as tools for the fail-over of databases do.
tag() {
  manage PUT catalog/register "$(manage GET "catalog/node/n$1" | jq --arg id "$2" --arg tag "$3" \
    '{Node: .Node.Node, Address: .Node.Address, SkipNodeUpdate: true, Service: (.Services[$id] | .Tags += [$tag])}')"
}

# fill PREFIX COUNT: writes keys with values of 100 bytes, in transactions.
fill() {
  ip netns exec "$HOSTS_NAME-1" python3 - "$MANAGEMENT" "$@" <<'END'
import concurrent.futures, json, sys, urllib.request
token, prefix, count = sys.argv[1], sys.argv[2], int(sys.argv[3])
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
def write(first):
    ops = [{"KV": {"Verb": "set", "Key": f"{prefix}{n}", "Value": f"{n:0132}"}} for n in range(first, min(first + 64, count))]
    opener.open(urllib.request.Request("http://127.0.0.1:8500/v1/txn", json.dumps(ops).encode(), {"X-Consul-Token": token}, method="PUT")).read()
with concurrent.futures.ThreadPoolExecutor(4) as pool:
    list(pool.map(write, range(0, count, 64)))
END
}

# resolves HOST NAME: returns whether DNS on this host has an address for the name.
resolves() {
  ip netns exec "$HOSTS_NAME-$1" python3 - "$2" <<'END'
import socket, struct, sys
name = b"".join(bytes([len(label)]) + label.encode() for label in sys.argv[1].split("."))
client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
client.settimeout(5)
client.sendto(struct.pack(">6H", 1, 0x100, 1, 0, 0, 0) + name + struct.pack(">B2H", 0, 1, 1), ("127.0.0.1", 8600))
sys.exit(struct.unpack_from(">4H", client.recv(4096))[3] == 0)
END
}

# Prints the responses of a server and a client to the same requests with each token, without indexes.
responses() {
  local n
  for n in 1 5; do
    ip netns exec "$HOSTS_NAME-$n" "$BATS_TEST_DIRNAME/responses.py" "" "$APP" "$READER" "$LEGACY" "$AGENT" 00000000-0000-4000-8000-00000000000f
  done
  manage GET query | jq --compact-output 'map({ID, Name})'
}
