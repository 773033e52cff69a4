# The clients of consul_clients.py, which run during a move, and their judges. For bats, after hosts.bash and consul.bash.
# shellcheck shell=bash

clients_begin() {
  local n namespaces=()
  export CLIENTS=$HOSTS_DIR/clients
  mkdir "$CLIENTS"
  touch "$CLIENTS"/{written,faults,pauses,progress}
  for n in $HOSTS; do namespaces+=("$HOSTS_NAME-$n"); done
  "$BATS_TEST_DIRNAME/consul_clients.py" "$CLIENTS" "$APP" "${namespaces[@]}" >"$CLIENTS/log" 2>&1 3>&- &
  echo $! >"$HOSTS_DIR/clients.pid"
}

teardown_file() {
  local file
  for file in "$HOSTS_DIR"/*.pid; do kill "$(cat "$file")" || true; done
  hosts_down
}

teardown() { if_failed tell; }

tell() {
  local n
  tail "$CLIENTS"/{log,faults}
  on 1 konsulctl migrate status
  for n in $HOSTS; do on "$n" journalctl --no-pager --lines=12 --unit=konsul-migrate.service; done
  for n in $HOSTS; do on "$n" journalctl --no-pager --lines=8 --unit=konsul.service --unit=consul.service; done
}

has_services() {
  local name
  for name in "$@"; do [[ $(manage GET "health/service/$name?passing" | jq length) == 1 ]] || return; done
}

# serves SYSTEM HOST...: returns whether this system has the port of each host, and accepts writes.
serves() {
  local n code=200
  [[ $1 == konsul ]] || code=404
  for n in "${@:2}"; do
    [[ $(api "$n" "$MANAGEMENT" GET cluster/leader --max-time 2 --output /dev/null --write-out '%{http_code}') == "$code" ]] || return
    api "$n" "$APP" PUT kv/probe --fail --max-time 2 || return
  done
}

# clients_go_on NAME...: waits until each of these clients has succeeded again.
clients_go_on() {
  local name
  : >"$CLIENTS/progress"
  for name in "$@"; do wait_until "the client of $name goes on" 90 grep --line-regexp "$name" "$CLIENTS/progress"; done
}

# Waits until DNS and writes have succeeded again on each host.
hosts_go_on() {
  local n names=()
  for n in $HOSTS; do names+=({dns,write}" $n"); done
  clients_go_on "${names[@]}"
}

# clients_are_whole [KINDS]: checks that no acknowledged write is missing, that the clients go on, and that they have seen no fault except
# for these kinds. Forgets the faults.
clients_are_whole() {
  local written
  clients_go_on lock/brief lock/lasting index
  hosts_go_on
  written=$(<"$CLIENTS/written")
  manage GET 'kv/app/?keys' | jq --raw-output '.[]' >"$BATS_TEST_TMPDIR/keys"
  ! grep --invert-match --line-regexp --fixed-strings --file="$BATS_TEST_TMPDIR/keys" <<<"$written" || return 1
  ! grep --invert-match --extended-regexp "^(${1:-none}):" "$CLIENTS/faults" || return 1
  : >"$CLIENTS/faults"
  [[ ! -s $CLIENTS/log ]]
}

is_ready() { [[ $(on 1 konsulctl migrate status) == *"Next: sudo konsulctl migrate switch"* ]]; }
