#!/usr/bin/env bats
# A Consul with one server and two clients switches and returns SWITCHES times [20], while its clients run. The step `moves` runs it.
# A single server restarts during a switch, and would respond with old data while it replays its log.

load hosts
load consul
load consul_clients

# shellcheck disable=SC2034 # for consul.bash
SERVER_COUNT=1

setup_file() {
  local n
  export HOSTS="1 4 5"
  hosts_up ko
  consul_begin >/dev/null
  for n in $HOSTS; do
    cp "$PACKAGES"/konsul_*.deb "$HOSTS_DIR/$n/root/root/konsul.deb"
    on "$n" dpkg --install /root/konsul.deb
  done
  invitation=$(on 1 konsulctl migrate prepare --json --token-file - <<<"$MOVER" | jq --exit-status --raw-output .token)
  for n in 4 5; do on "$n" konsulctl migrate prepare - <<<"$invitation"; done
  wait_until "the service passes" 60 has_services web
  READERS=4 clients_begin
}

@test "clients get no wrong response during any switch, and keep their sessions" {
  for ((round = 1; round <= ${SWITCHES:-20}; round++)); do
    # The server takes long to replay these, and has the newest keys only afterwards.
    fill bulk/ 3000
    manage DELETE 'kv/bulk/?recurse'
    wait_until "both systems agree" 60 is_ready
    steps=$(on 1 konsulctl migrate switch)
    echo "# switch $round: ${steps##*$'\n'}" >&3
    serves konsul 1 4 5
    # After a return, Konsul still has its earlier index for a service that has not changed.
    clients_are_whole "$( ((round == 1)) || echo quiet)"
    on 1 konsulctl migrate back --accept-losses=sessions
    wait_until "Consul serves" 30 serves consul 1 4 5
    # Consul keeps its own indexes, and may have ended sessions. Its server restarts last, and replays what came after its snapshot.
    clients_are_whole 'fencing|index|quiet|session|stale'
  done
}
