#!/usr/bin/env bats
# The backup destination alone restores a cluster, also after all of its first servers were replaced. Hosts 1 to 3 are the servers of the
# secured cluster fra1. On host 4, an agent, an application writes all the time. `scripts/test disaster` runs it.
# The tests depend on each other and run in this order.

load hosts
load pages

SCRIPTS=/usr/share/konsul/scripts

setup_file() {
  local n
  export HOSTS="1 2 3 4"
  hosts_up kd
  bucket_begin
  age-keygen -o "$HOSTS_DIR/konsul-backup.key" 2>/dev/null
  for n in $HOSTS; do install_on "$n"; done
  on 1 sed --in-place '/^\[http\]/a datacenter = "fra1"' /etc/konsul/konsul.toml
  on 1 systemctl restart konsul
  form_cluster
  configure_backups 1
  on 1 konsulctl kv put app/secret hidden
  on 1 konsulctl kv forget app/secret --always
  on 1 konsulctl autopilot set --max-trailing-logs 500
  on 1 konsulctl acl policy write app - <<<'key_prefix "app/" { policy = "write" }'
  curl --silent --fail --unix-socket "/proc/$(init_of 1)/root/run/konsul/admin.sock" --request PUT http://localhost/v1/acl/policy \
    --noproxy '*' --data '{"Name": "no-secret", "Rules": "key \"app/secret\" { policy = \"deny\" }", "Datacenters": ["fra1"]}'
  on 1 konsulctl acl token create --policy app --policy no-secret --json | jq --raw-output .SecretID >"$HOSTS_DIR/application.token"
  serve_web
  on 1 konsulctl cluster generate-token --role agent | on 4 konsulctl cluster join -
  wait_until "the service has its name" 30 has_name
  application_begin 4
}

teardown_file() {
  local file
  for file in "$HOSTS_DIR"/*.pid; do kill "$(cat "$file")" || true; done
  hosts_down
}

install_on() {
  HOSTS=$1 hosts_user /dev/null
  download "$1" "$PACKAGES"/konsul_*.deb konsul.deb
  as_alice "$1" "sudo apt install ./konsul.deb" >/dev/null
  wait_until "host $1 answers" 20 is_alive "$1"
}

configure_backups() {
  store_bucket "$1" "backup.recipient=$(age-keygen -y "$HOSTS_DIR/konsul-backup.key")"
}

serve_web() {
  on 4 install --mode=0644 /dev/stdin /etc/konsul/services.d/web.hcl <<<$'service {\n  name = "web"\n  port = 80\n}'
  on 4 systemctl reload konsul
  resolve_names 4
}

has_name() { [[ $(on 4 getent hosts web.service.fra1.consul) == "$(address 4) "* ]]; }

# status_of TOKEN KEY: prints the status of a read on the agent.
status_of() {
  ip netns exec "$HOSTS_NAME-4" curl --silent --noproxy '*' --output /dev/null --write-out '%{http_code}' \
    --header "X-Consul-Token: $1" "http://127.0.0.1:8500/v1/kv/$2?dc=fra1"
}

has_permissions() {
  local token
  token=$(<"$HOSTS_DIR/application.token")
  [[ "$(status_of "$token" app/0) $(status_of "$token" app/secret) $(status_of "" app/0)" == "200 403 403" ]]
}

has_no_problem() { on 1 konsulctl cluster check; }

# Prints what the API shows, without indexes, members, and the keys that the application is writing.
contents() {
  local path
  for path in acl/{policies,roles,tokens,auth-methods} operator/autopilot/configuration catalog/services catalog/service/web query \
    kv/app/secret; do
    curl --silent --fail --unix-socket "/proc/$(init_of 1)/root/run/konsul/admin.sock" --noproxy '*' "http://localhost/v1/$path" |
      jq --sort-keys --exit-status 'del(.. | objects | .CreateIndex, .ModifyIndex, .SecretID, .ID)' || return
  done
}

# typed_until HOST WORDS: repeats the next block until it succeeds, where the page says so.
typed_until() { typed "$@" || wait_until "$2" 60 typed_again "$BLOCK" "$@"; }

take_leadership() { [[ $(leader_host) == "$1" ]] || on "$1" konsulctl cluster transfer-leadership --to "n$1"; }

has_three_voters() { [[ $(on "$1" konsulctl cluster status) == *"of 3 voters"* ]]; }

@test "each server is replaced by the runbook" {
  local n other
  wait_until "the application has its permissions" 30 has_permissions
  for n in 1 2 3; do
    other=$((n % 3 + 1))
    page_begin replace-node console
    typed_until $other "cluster peers"
    wait_until "the cluster is healthy" 60 is_well
    wait_until "host $n leads" 30 take_leadership "$n"
    typed $other transfer-leadership
    typed "$n" "systemctl stop"
    host_stop "$n"
    host_replace "$n"
    install_on "$n"
    typed "$n" "systemctl start"
    typed $other generate-token
    copy token.txt $other "$n"
    typed_until "$n" "cluster join"
    wait_until "the cluster has three voters" 60 has_three_voters $other
    typed_until $other "autopilot health"
    wait_until "the cluster is healthy" 60 is_well
    typed "$n" "snapshot backup"
    grep 'Saved as s3://.*\.age' "$TYPED"
    # `runbooks/tests/run` types the two blocks that remove a server.
    BLOCK=$((BLOCK + 2))
    page_end
  done
  wait_until "the cluster has no problem" 60 has_no_problem
}

@test "after the loss of two servers, the script of the package continues with the third" {
  local id
  id=$(on 1 konsulctl cluster status --json | jq --raw-output .cluster_id)
  as_alice 1 "sudo $SCRIPTS/smoke"
  as_alice 1 "$SCRIPTS/rolling-upgrade --help" | grep -- --old-package
  host_stop 2
  host_stop 3
  wait_until "the recovery is possible" 60 as_alice 1 "sudo $SCRIPTS/recovery --dry-run"
  as_alice 1 "sudo $SCRIPTS/recovery --dead n2 --dead n3 --cluster $id"
  wait_until "the application writes" 60 has_recovered_after "$(last_write)"
}

@test "after the loss of all hosts, the bucket has the writes, the permissions, the settings and the names" {
  local deleted safe n
  deleted=$(on 1 konsulctl acl token create --management --json | jq --raw-output .AccessorID)
  as_alice 1 "sudo $SCRIPTS/backup"
  contents >"$BATS_TEST_TMPDIR/before"
  # These writes are newer than every archive, so only the log of a new server can have them.
  wait_until "the application writes" 30 has_recovered_after "$(last_write)"
  safe=$(acknowledged)
  on 1 install --mode=0600 /dev/stdin /root/key <"$HOSTS_DIR/konsul-backup.key"
  wait_until "the bucket has these writes" 20 bucket_has "${safe##*$'\n'}" /root/key
  host_stop 1
  host_stop 4
  kill "$(<"$HOSTS_DIR/application.pid")"
  rm "$HOSTS_DIR/application.pid"
  for n in $HOSTS; do
    host_replace "$n"
    install_on "$n"
  done
  serve_web
  form_cluster
  configure_backups 1
  on 1 install --owner=alice --mode=0600 /dev/stdin /home/alice/konsul-backup.key <"$HOSTS_DIR/konsul-backup.key"

  page_begin all-hosts-lost console
  ! typed 1 --dry-run || return 1
  grep 'http.datacenter = "fra1"' "$TYPED"
  typed "1 2 3" fra1
  wait_until "the cluster is healthy" 60 is_well
  typed 1 --yes "s:konsulctl snapshot restore:$SCRIPTS/restore:"
  grep "^Newest write: " "$TYPED"
  grep '^Settings from the archive: .*autopilot.*"app/secret"' "$TYPED"
  contents | diff "$BATS_TEST_TMPDIR/before" -
  typed 1 "acl token delete" "s/8d2c9f0e-.*/$deleted/"
  typed 1 generate-token
  copy token.txt 1 4
  typed 4 "cluster join"
  wait_until "the service has its name" 30 has_name
  typed 1 "snapshot backup"
  page_end

  has_permissions
  on 1 konsulctl kv list app/ >"$BATS_TEST_TMPDIR/keys"
  ! grep --invert-match --line-regexp --fixed-strings --file="$BATS_TEST_TMPDIR/keys" <<<"$safe" || return 1
  n=$(acknowledged | grep --count --invert-match --line-regexp --fixed-strings --file="$BATS_TEST_TMPDIR/keys") || true
  echo "# lost: the last $n of $(acknowledged | wc --lines) writes, at up to five a second" >&3
}
