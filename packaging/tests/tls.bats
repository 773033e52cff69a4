#!/usr/bin/env bats
# A cluster without TLS moves to certificates of the operator's CA by environment variables. It then grows in each way that there is, and takes
# each way back. Clients write all the time. The cluster is closed, as is the one that is built again. `scripts/test tls` runs it.
# The tests depend on each other and run in this order.

export HOSTS="1 2 3 4"
load hosts

setup_file() {
  hosts_up kt
  local n
  for n in $HOSTS; do
    cp "$PACKAGES"/konsul_*.deb "$HOSTS_DIR/$n/root/root/konsul.deb"
    on "$n" apt-get install --quiet --yes /root/konsul.deb
    on "$n" systemctl stop konsul.service 'konsul-*.socket'
    on "$n" mkdir --parents /etc/konsul/certs /etc/systemd/system/konsul.service.d
    on "$n" sh -c "printf '[node]\nname = \"node$n\"\n' >>/etc/konsul/konsul.toml"
  done
  TOKEN=$(</proc/sys/kernel/random/uuid)
  export TOKEN PREVIOUS=$REPO/target/previous/debug/konsuld CURRENT=$HOSTS_DIR/4/root/usr/bin/konsuld
}

# Writes new keys through the first three hosts in turn, and lists those that were acknowledged.
setup() {
  [[ ! -e $BATS_FILE_TMPDIR/failed ]] || skip "an earlier test of this file failed"
  local number=0 key
  while sleep 0.1; do
    key=written/$BATS_TEST_NUMBER-$((++number))
    if ip netns exec "$HOSTS_NAME-$((number % 3 + 1))" curl --silent --fail --max-time 2 --request PUT --data x \
      "127.0.0.1:8500/v1/kv/$key?token=$TOKEN"; then
      echo "$key" >>"$HOSTS_DIR/acknowledged"
    fi
  done >/dev/null 2>&1 3>&- &
  echo $! >"$BATS_TEST_TMPDIR/writer.pid"
}

writer_stop() {
  kill "$(cat "$BATS_TEST_TMPDIR/writer.pid")"
  wait "$(cat "$BATS_TEST_TMPDIR/writer.pid")" || true
  rm "$BATS_TEST_TMPDIR/writer.pid"
}

has_more_writes() { [[ $(wc --lines <"$HOSTS_DIR/acknowledged") -gt $(($1 + 5)) ]]; }

# Checks that the cluster accepts writes, and has all that it has acknowledged.
assert_no_write_lost() {
  touch "$HOSTS_DIR/acknowledged"
  wait_until "writes are acknowledged" 30 has_more_writes "$(wc --lines <"$HOSTS_DIR/acknowledged")"
  sort "$HOSTS_DIR/acknowledged" >"$BATS_TEST_TMPDIR/expected"
  assert_has_keys "$BATS_TEST_TMPDIR/expected"
}

assert_has_keys() {
  on 1 curl --silent --fail --unix-socket /run/konsul/admin.sock 'localhost/v1/kv/written/?keys' | jq --raw-output '.[]' | sort >"$BATS_TEST_TMPDIR/found"
  [[ -s $1 && -z $(comm -23 "$1" "$BATS_TEST_TMPDIR/found") ]]
}

# is_documented PAGE TEXT: checks that this page of the manual has the text, for a step that needs more than it seems.
is_documented() { grep --quiet --fixed-strings -- "$2" "$REPO/daemon/docs/$1.md"; }

# set_variables HOST FILE NAME=VALUE...: adds variables to the service, or replaces those of this file.
set_variables() {
  { echo '[Service]' && printf 'Environment=%s\n' "${@:3}"; } >"$HOSTS_DIR/$1/root/etc/systemd/system/konsul.service.d/$2.conf"
  on "$1" systemctl daemon-reload
}

set_tls() {
  set_variables "$1" tls "KONSUL_RAFT_TLS_ENABLED=$2" "KONSUL_RAFT_TLS_CERT_FILE=/etc/konsul/certs/node$1.crt" \
    "KONSUL_RAFT_TLS_KEY_FILE=/etc/konsul/certs/node$1.key" KONSUL_RAFT_TLS_CA_FILE=/etc/konsul/certs/ca.crt KONSUL_RAFT_TLS_VERIFY_PEER=true
}

has_tls() { [[ $(on "$1" konsulctl --timeout 2s cluster status --json | jq .tls_enabled) == "$2" ]]; }

# Switches TLS on or off, on the followers first.
switch_tls() {
  local n
  for n in 3 2 1; do
    set_tls "$n" "$1"
    # The first one has no leader until the second one has followed, so its start would wait.
    on "$n" systemctl restart --no-block konsul
    wait_until "host $n has restarted" 30 has_tls "$n" "$1"
  done
  wait_until "the cluster is healthy" 60 is_well
  assert_no_write_lost
}

switch_program() {
  local n
  for n in 3 2 1; do
    install "$1" "$HOSTS_DIR/$n/root/usr/bin/konsuld"
    on "$n" systemctl restart konsul
    wait_until "the cluster is healthy" 60 is_well
  done
  assert_no_write_lost
}

has_members() { [[ $(on 1 konsulctl cluster peers --json | jq length) == "$1" ]]; }

is_ready() { on "$1" konsulctl health --ready; }

# Starts host $1 again without its data.
start_empty() {
  on "$1" systemctl stop konsul.service
  on "$1" find /var/lib/konsul -mindepth 1 -delete
  on "$1" systemctl start konsul.service
  wait_until "host $1 answers" 20 is_alive "$1"
}

remove_node4() {
  on 1 konsulctl cluster leave --node-id node4
  wait_until "node4 has stopped" 30 is_stopped 4
  has_members 3
}

@test "static peers without TLS get certificates, and use them after one restart each" {
  local n peers=""
  for n in 1 2 3; do peers+="{ id = $n, name = \"node$n\", rpc = \"$(address "$n"):8300\" }, "; done
  for n in 1 2 3; do
    on "$n" sed --in-place "s/^form = .*/peers = [$peers]\n[tls]\nmode = \"off\"/" /etc/konsul/konsul.toml
    # The previous version forms the cluster, because there is no way back from a newer cluster version.
    install "$PREVIOUS" "$HOSTS_DIR/$n/root/usr/bin/konsuld"
    on "$n" systemctl start --no-block konsul.service
  done
  wait_until "the cluster is healthy" 60 is_well
  switch_program "$CURRENT"
  # That version forms an open cluster.
  on 1 konsulctl acl enable --watch --anonymous discovery
  on 1 konsulctl acl token create --allow 'key_prefix:write written/' --secret-file - <<<"$TOKEN"
  on 1 konsulctl acl enable

  on 1 sh -c 'cd /root && /usr/share/konsul/scripts/generate-certs.sh --cluster-name prod --nodes 3'
  on 1 sh -c 'cd /root && /usr/share/konsul/scripts/generate-certs.sh --cluster-name prod --nodes 4'
  is_documented own-certificates 'chown konsul'
  for n in $HOSTS; do
    cp "$HOSTS_DIR"/1/root/root/certs/{ca.crt,"node$n".*} "$HOSTS_DIR/$n/root/etc/konsul/certs/"
    on "$n" chown konsul "/etc/konsul/certs/node$n.key"
  done
  switch_tls true
  on 1 konsulctl cluster status | grep -i tls
}

@test "the same variable switches TLS off, and the previous version runs on the same data" {
  switch_tls false
  switch_program "$PREVIOUS"
  switch_program "$CURRENT"
  switch_tls true
}

@test "a request with a join token adds a waiting node, and one without does not" {
  local token
  set_tls 4 true
  start_empty 4
  add() {
    on 2 curl --silent --output /dev/null --write-out '%{http_code}' localhost:8500/cluster/join \
      --data "{\"node_id\": \"node4\", \"address\": \"$(address 4):8300\", \"join_token\": \"$1\"}"
  }
  token=$(on 1 curl --silent --fail --request POST --unix-socket /run/konsul/admin.sock localhost/cluster/join-token |
    jq --exit-status --raw-output 'select(.expires_at) | .token')
  # The token outlasts the leader that has created it.
  on 1 konsulctl cluster transfer-leadership --to node3
  [[ $(add "") == 403 && $(add "$token") == 200 ]]
  has_members 4
  on 1 konsulctl audit | grep 'join .*node4'
  remove_node4
  assert_no_write_lost
}

@test "the commands for members work" {
  start_empty 4
  on 1 konsulctl cluster join --node-id node4 --address "$(address 4):8300"
  on 1 konsulctl cluster status
  on 1 konsulctl cluster leader | grep node3
  on 1 konsulctl cluster peers | grep node4
  on 1 konsulctl cluster snapshot
  on 1 konsulctl cluster generate-token --ttl 24h
  remove_node4
  wait_until "the cluster is healthy" 60 is_well
  run on 1 konsulctl cluster leave --node-id node2
  [[ $status -ne 0 && $output == *--force* ]]
  is_documented operate 'cluster leave --force'
  assert_no_write_lost
}

@test "a new host finds the servers by discovery, and joins with the token that a timer rotates" {
  local file=/run/konsul-join-token/join.token previous method
  on 1 systemctl enable --now konsul-join-token.timer
  wait_until "there is a token" 30 on 1 test -s "$file"
  previous=$(on 1 cat "$file")
  on 1 systemctl start konsul-join-token.service
  [[ $(on 1 cat "$file") != "$previous" && $(on 1 stat --format=%a "$file") == 600 ]]
  on 1 cat "$file" >"$BATS_TEST_TMPDIR/dns.token"
  echo "$previous" >"$BATS_TEST_TMPDIR/static.token"

  ip netns exec "$SWITCH" dnsmasq --keep-in-foreground --conf-file=/dev/null --no-resolv --no-hosts --pid-file= \
    --srv-host=_konsul._tcp.konsul.example.net,n1.example.net,8300 "--host-record=n1.example.net,$(address 1)" 3>&- &
  echo $! >"$BATS_TEST_TMPDIR/dnsmasq.pid"
  echo "nameserver $(address 254)" >"$HOSTS_DIR/4/root/etc/resolv.conf"
  for method in "static KONSUL_RAFT_DISCOVERY_SEEDS=$(address 1):8300,$(address 2):8300" \
    "dns KONSUL_RAFT_DISCOVERY_DNS_DOMAIN=konsul.example.net KONSUL_RAFT_DISCOVERY_DNS_PORT=8300"; do
    # shellcheck disable=SC2086 # several variables
    set_variables 4 discovery KONSUL_RAFT_DISCOVERY_METHOD=$method
    on 4 rm --force /etc/credstore/join-token
    start_empty 4
    on 4 konsulctl cluster status | grep 'discovery alone does not join'
    is_documented dns-srv 'Hosts also need a token'
    # It finds the cluster, and so it forms no second one.
    run on 4 konsulctl cluster init
    [[ $status -ne 0 && $output == *"a member of an existing cluster"* ]]
    on 4 install -D --mode=0600 /dev/stdin /etc/credstore/join-token <"$BATS_TEST_TMPDIR/${method%% *}.token"
    on 4 systemctl restart konsul
    wait_until "host 4 is an agent" 30 is_ready 4
    on 4 env KONSUL_HTTP_TOKEN="$TOKEN" konsulctl kv put "written/found/${method%% *}" yes
    on 1 konsulctl cluster remove node4
    wait_until "node4 has stopped" 30 is_stopped 4
  done
  on 4 env KONSUL_RAFT_DISCOVERY_METHOD=aws KONSUL_RAFT_DISCOVERY_AWS_REGION=us-east-1 KONSUL_RAFT_DISCOVERY_AWS_TAG_KEY=konsul-cluster \
    KONSUL_RAFT_DISCOVERY_AWS_TAG_VALUE=prod konsuld --check-config
  assert_no_write_lost
}

@test "a snapshot restores the keys, and so does an export in a cluster that is built again" {
  local n
  sort "$HOSTS_DIR/acknowledged" >"$BATS_TEST_TMPDIR/saved"
  on 1 konsulctl cluster snapshot save --file /root/latest.snap
  on 1 konsulctl kv delete --recurse written/
  run on 1 konsulctl cluster snapshot restore --file /root/latest.snap </dev/null
  [[ $status -ne 0 && $output == *--yes* ]]
  is_documented backups 'restore --yes'
  on 1 konsulctl cluster snapshot restore --file /root/latest.snap --yes
  assert_has_keys "$BATS_TEST_TMPDIR/saved"

  on 1 sh -c 'konsulctl kv export > /root/backup.json'
  writer_stop
  # A connection would start an emptied node, which would join the others.
  for n in 1 2 3; do on "$n" systemctl stop konsul.service 'konsul-*.socket'; done
  for n in 1 2 3; do on "$n" find /var/lib/konsul -mindepth 1 -delete; done
  for n in 1 2 3; do on "$n" systemctl start --no-block konsul.service; done
  wait_until "the cluster is healthy" 60 is_well
  on 1 sh -c 'konsulctl kv import < /root/backup.json'
  assert_has_keys "$BATS_TEST_TMPDIR/saved"
}
