# A Consul that has been in use: hosts 1 to 3 are its servers, and hosts 4 and 5 its clients. For bats, after hosts.bash.
# shellcheck shell=bash

MANAGEMENT=00000000-0000-4000-8000-00000000000a
AGENT=00000000-0000-4000-8000-00000000000b
DEFAULT=00000000-0000-4000-8000-00000000000c
APP=00000000-0000-4000-8000-00000000000d
READER=00000000-0000-4000-8000-00000000000e
MOVER=00000000-0000-4000-8000-000000000009
LEGACY=a-legacy-secret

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
  (($1 > 3)) || is_server="true bootstrap_expect = 3"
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
retry_join = ["$(address 1)", "$(address 2)", "$(address 3)"]
retry_interval = "1s"
leave_on_terminate = true
enable_local_script_checks = true
node_meta { Rack = "r$1" }
performance { raft_multiplier = 3 }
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

consul_begin() {
  local n
  for n in $HOSTS; do consul_install "$n"; done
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
  for n in $HOSTS; do on "$n" systemctl enable --now consul.service; done
  wait_until "Consul has its management token" 60 manage PUT kv/app/color blue
  consul_fill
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
  # The agents have cached that their tokens were unknown.
  on 4 systemctl restart consul.service
  on 5 systemctl restart consul.service
  wait_until "host 5 registers a service" 60 api 5 "$APP" PUT agent/service/register --fail \
    --data '{"Name": "worker", "EnableTagOverride": true, "Check": {"TTL": "40s"}}'
  wait_until "host 4 reports a check" 60 api 4 "$AGENT" PUT agent/check/pass/service:batch --fail
  on 4 systemctl start app.service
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
  local n token key path
  for n in 1 5; do
    for token in "" "$APP" "$READER" "$LEGACY" "$AGENT" 00000000-0000-4000-8000-00000000000f; do
      for key in app/color public/a secret/a secret/b; do
        echo "n$n $token $key: $(api "$n" "$token" GET "kv/$key" --output /dev/null --write-out '%{http_code}')" \
          "$(api "$n" "$token" PUT "kv/$key?cas=1" --output /dev/null --write-out '%{http_code}')"
      done
      for path in catalog/services catalog/service/{web,smtp,vault} query/blue-web/execute; do
        echo "n$n $token $path: $(api "$n" "$token" GET "$path" | jq --raw-input --compact-output --sort-keys 'fromjson? // "refused" |
          (.Nodes? | select(.) | map(.Service.ID)) // (arrays | map({Node, Address, ServiceID, ServicePort, Rack: .NodeMeta.Rack, Owner: .ServiceMeta.Owner})) // (objects | map_values(sort)) // .')"
      done
    done
    for path in {web,smtp,vault,{one,two}.{web,worker}}.service.consul blue-web.query.consul n4.node.fra1.consul; do
      echo "n$n $path: $(resolves "$n" "$path" && echo resolves)"
    done
  done
  manage GET query | jq --compact-output 'map({ID, Name})'
}
