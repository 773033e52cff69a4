# A Consul with the server 1 and the client 2. For bats, after hosts.bash and consul.bash.
# shellcheck shell=bash

small_consul_install() {
  local n
  for n in $HOSTS; do
    consul_install "$n"
    on "$n" sed --in-place '/^server\|^retry_join\|^performance/d' /etc/consul.d/consul.hcl
    on "$n" sed --in-place "s/$DEFAULT/$MANAGEMENT/" /etc/consul.d/acl.json
  done
  put_file 1 /etc/consul.d/role.hcl <<<'server = true bootstrap = true performance { raft_multiplier = 1 }'
  put_file 2 /etc/consul.d/role.hcl <<<"retry_join = [\"$(address 1)\"]"
  put_file 2 /etc/consul.d/web.hcl <<<'service { name = "web" port = 80 }'
}

# The client starts last, because it would cache that its token is unknown.
small_consul_start() {
  on 1 systemctl enable --now consul.service
  wait_until "Consul has its management token" 60 manage GET acl/tokens
  manage PUT kv/color blue
  on 2 systemctl enable --now consul.service
  wait_until "the client has registered its service" 60 passes web
}

# install_from DIRECTORY HOST...
install_from() {
  local n
  for n in "${@:2}"; do
    cp "$1"/konsul_*.deb "$HOSTS_DIR/$n/root/root/konsul.deb"
    on "$n" dpkg --force-confold --install /root/konsul.deb
  done
}

passes() { [[ $(manage GET "health/service/$1?passing" | jq length) == 1 ]]; }

is_unknown() { [[ $(manage GET "catalog/service/$1") == "[]" ]]; }

migrate() { on "$1" konsulctl migrate "${@:2}"; }

# Prepares the server, and prints the token for the client.
invitation() { migrate 1 prepare --json --token-file - <<<"$MANAGEMENT" | jq --exit-status --raw-output .token; }

all_hosts_are() { migrate 1 status --json | jq --exit-status --arg state "$1" '(.hosts | all(. == $state)) and .differences == []'; }

switch_when_ready() {
  wait_until "both systems agree" 60 all_hosts_are prepared
  migrate 1 switch "$@"
}

has_no_process() { [[ $(on "$1" systemctl show --property=MainPID --value "$2") == 0 ]]; }

# fails_with CODE TEXT COMMAND...
fails_with() {
  local said code=0
  said=$("${@:3}" 2>&1) || code=$?
  echo "$said"
  [[ $code -eq $1 && $said == *"$2"* ]]
}

tell_of_move() {
  local n
  migrate 1 status || true
  for n in $HOSTS; do on "$n" journalctl --no-pager --lines=20 --unit=konsul-migrate.service --unit=consul.service; done
}
