#!/usr/bin/env bats
# shellcheck disable=SC2016 # the inner shell expands its own words
# Two linked clusters with a standby pair go from the last release to this one, back, and forward again, and finalize, under load.
# PREVIOUS_PACKAGES is the directory with its package. `scripts/test deploy` runs it.
# dc1 is closed, and has the servers 1, 4 and 5, and the pair on the agents 2 and 3. dc2 is open, and has the servers 6 to 8.
# The tests depend on each other and run in this order.

load hosts
load fleet
load holders
load pairs

setup_file() {
  local n
  export HOSTS="1 4 5 2 3 6 7 8" PAUSE=0.2 PYTHONDONTWRITEBYTECODE=1
  hosts_up ks
  on_each "$HOSTS" stop_packaged_services
  PACKAGES=${PREVIOUS_PACKAGES:?} on_each "$HOSTS" install_konsul
  for n in 6 7 8; do on $n sh -c "sed -i '/^\[http\]/a datacenter = \"dc2\"' /etc/konsul/konsul.toml && systemctl restart konsul"; done
  form_site 1 4 5
  form_site 6 7 8
  on 6 konsulctl services register --name web --port 80
  on 6 konsulctl cluster generate-token --role datacenter | on 1 konsulctl cluster link -
  TOKEN=$(on 1 konsulctl acl enable)
  export TOKEN
  on_each "2 3" join_as_agent
  on_each "2 3" install_pairs
  in_background watcher "$BATS_TEST_DIRNAME/holders.py" "$HOSTS_DIR"/[23]/nspawn worker
  give_token worker "$(page_rules worker)"
  for n in 2 3; do
    page_service worker | put_file $n /etc/konsul/services.d/worker.hcl
    on $n install -D --mode=644 /usr/share/konsul/failover.conf /usr/local/lib/systemd/system/worker.service.d/lock.conf
    on $n sh -c 'systemctl reload konsul && systemctl enable worker && systemctl restart worker'
    wait_until "host 2 serves worker" 30 is_in_dns 2 worker
  done
}

teardown() {
  end_left_running
  teardown_pairs
}

# Starts a client on host 3 that writes new keys and reads through the link. It prints each key that is acknowledged, and each failure.
client_begin() {
  ip netns exec "$HOSTS_NAME-3" bash -c '
    ask() { curl --fail-with-body --silent --show-error --max-time 30 --header "X-Consul-Token: $TOKEN" "http://127.0.0.1:8500/v1/$1" "${@:2}" 2>&1; }
    for ((n = 0; ; n++)); do
      if reply=$(ask "kv/$0/$n" --request PUT --data x); then echo "$0/$n"; else echo "FAILED write: $reply"; fi
      reply=$(ask "health/service/web?dc=dc2") && [[ $reply == *n6* ]] || echo "FAILED link: $reply"
      sleep 0.1
    done' "round$BATS_TEST_NUMBER" >"$BATS_TEST_TMPDIR/client" 3>&- &
  echo $! >"$BATS_TEST_TMPDIR/client.pid"
  wait_until "the client has begun" 30 test -s "$BATS_TEST_TMPDIR/client"
}

# Runs a command, and checks that no request fails, no acknowledged key is lost, and the pair's service keeps running.
goes_unnoticed() {
  local before n client=$BATS_TEST_TMPDIR/client
  before=$(property 2 InvocationID worker)
  client_begin
  for n in 1 2; do load_begin $n; done
  TOKEN='' load_begin 6
  "$@"
  for n in 1 2 6; do load_end $n; done
  end_left_running
  for n in 1 2 6; do load_is_whole $n; done
  ! grep FAILED "$client" || false
  admin_get "kv/round$BATS_TEST_NUMBER/?keys" | jq --raw-output '.[]' >"$BATS_TEST_TMPDIR/stored"
  ! grep --invert-match --line-regexp --fixed-strings --file="$BATS_TEST_TMPDIR/stored" "$client" || false
  echo "# $(wc --lines <"$client") keys and reads through the link, $(cat "$BATS_TEST_TMPDIR"/load-? | jq --slurp 'map(.done) | add') other requests" >&3
  [[ $(property 2 InvocationID worker) == "$before" && $(property 2 ActiveState worker) == active ]]
  for n in 1 6; do on $n konsulctl cluster compare; done
}

# Installs the package from the directory $1 on each host in turn.
roll_to() {
  local n before
  for n in $HOSTS; do
    before=$(pid_of "$n")
    PACKAGES=$1 install_konsul "$n"
    wait_until "host $n has restarted" 120 has_other_pid "$n" "$before"
    wait_until "host $n is ready" 60 on "$n" konsulctl health --ready
    wait_until "the servers are healthy" 60 site_is_well $((n < 6 ? 1 : 6))
  done
}

is_reported_open() { [[ $(on "$1" konsulctl status) == *"access control is not enforced"* ]]; }

finalize() {
  local n
  for n in 1 6; do
    on $n konsulctl upgrade finalize
    on $n konsulctl upgrade status --json | jq --exit-status '.cluster_version == .newest'
  done
}

@test "clients, the link and the pair do not notice an upgrade" {
  goes_unnoticed roll_to "$PACKAGES"
}

@test "clients, the link and the pair do not notice a rollback" {
  goes_unnoticed roll_to "$PREVIOUS_PACKAGES"
}

@test "clients, the link and the pair do not notice an upgrade after a rollback" {
  goes_unnoticed roll_to "$PACKAGES"
}

@test "they do not notice finalizing, and the pair still hands over" {
  goes_unnoticed finalize
  # The open cluster is reported until its operator confirms that.
  wait_until "dc2 is reported as open" 30 is_reported_open 6
  on 6 konsulctl acl disable
  wait_until "that is no longer a problem" 30 eval '! is_reported_open 6'
  event
  on 2 systemctl stop worker
  serves_within 30 3 worker
}
