#!/usr/bin/env bats
# A cluster of the last release, with its settings in files and its backups in a real S3 server, is upgraded. Then the keys of the bucket are
# rotated, a server is replaced, and all hosts are lost. PREVIOUS_PACKAGES is the directory with that package. `scripts/test deploy` runs it.
# The tests depend on each other and run in this order.

load hosts
load pages

setup_file() {
  local n
  export HOSTS="1 2 3"
  hosts_up ks
  store_begin old new
  wait_until "the store has a bucket" 60 s3 old --request PUT "$(endpoint)/backups"
  chat_begin
  age-keygen -o "$HOSTS_DIR/key" 2>/dev/null
  for n in $HOSTS; do
    install_package "$n" "${PREVIOUS_PACKAGES:?}"
    on "$n" install -D --mode=0600 /dev/stdin /etc/credstore/aws-credentials <<<$'[default]\naws_access_key_id = old\naws_secret_access_key = xyzzy-old'
    on "$n" tee --append /etc/konsul/backup.conf >/dev/null <<END
KONSUL_BACKUP_TO=s3://backups/konsul
AWS_REGION=us-east-1
AWS_ENDPOINT_URL=$(endpoint)
KONSUL_ARCHIVE_OPTIONS=--every 1s
KONSUL_NOTIFY_TO=$(chat_url)
KONSUL_NOTIFY_AFTER=5s
END
    on "$n" systemctl restart konsul-archive konsul-notify
  done
  form_cluster
  management_token 1 >/dev/null
}

teardown_file() {
  local file
  for file in "$HOSTS_DIR"/*.pid; do kill -KILL "$(<"$file")" || true; done
  hosts_down
}

install_package() {
  cp "$2"/konsul_*.deb "$HOSTS_DIR/$1/root/root/konsul.deb"
  install "$(command -v age)" "$HOSTS_DIR/$1/root/usr/bin/"
  on "$1" apt-get install --quiet --yes --allow-downgrades /root/konsul.deb </dev/null >/dev/null
  wait_until "host $1 answers" 60 is_alive "$1"
}

endpoint() { echo "http://$(address 254):8333"; }

# s3 KEY CURL_ARGUMENT...
s3() { ip netns exec "$SWITCH" curl --silent --fail --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 --user "$1:xyzzy-$1" --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "${@:2}"; }

# store_begin KEY...: starts SeaweedFS, or restarts it with its data, so that it accepts only the keys with these names.
store_begin() {
  local weed
  # shellcheck source=/dev/null
  . "$REPO/scripts/lib/conda.bash"
  weed=$(conda_environment "$REPO" seaweedfs=4.18)/bin/weed
  if [[ -e $HOSTS_DIR/store.pid ]]; then
    kill "$(<"$HOSTS_DIR/store.pid")"
    wait_until "the store has stopped" 60 is_gone "$(<"$HOSTS_DIR/store.pid")"
  fi
  jq --null-input --args '{identities: [$ARGS.positional[] |
    {name: ., credentials: [{accessKey: ., secretKey: "xyzzy-\(.)"}], actions: ["Admin", "Read", "Write", "List"]}]}' "$@" >"$HOSTS_DIR/keys.json"
  mkdir --parents "$HOSTS_DIR/store"
  ip -n "$SWITCH" link set lo up
  ip netns exec "$SWITCH" "$weed" -logtostderr server -dir="$HOSTS_DIR/store" -ip="$(address 254)" -master.volumeSizeLimitMB=64 \
    -volume.max=30 -master.telemetry=false -s3 -s3.config="$HOSTS_DIR/keys.json" >"$HOSTS_DIR/store.log" 2>&1 3>&- &
  echo $! >"$HOSTS_DIR/store.pid"
  wait_until "the store answers" 120 s3 "$1" "$(endpoint)/"
}

# Writes a value, and waits until the archived log has it. The index is appended to the file `points`.
write_and_archive() {
  local index
  on 1 konsulctl kv put step "$1"
  index=$(on 1 konsulctl kv get step --json | jq .ModifyIndex)
  echo "$index $1" >>"$HOSTS_DIR/points"
  wait_until "the bucket has $1" 90 has_at "$index" "$1"
}

has_at() { [[ $(on 1 konsulctl snapshot get s3://backups/konsul step --at-index "$1") == "$2" ]]; }

# Lets a new service with this name fail, and waits for the message.
is_announced() {
  on 1 konsulctl services register --name "$1" --port 9 --tcp 127.0.0.1:9
  wait_until "the webhook knows of $1" 120 grep --quiet "service/$1" "$HOSTS_DIR/chat"
  on 1 konsulctl services deregister "$1"
}

status_has() { on 1 konsulctl status | tee "$HOSTS_DIR/status" | grep "$1"; }

teardown() { if_failed tell_services; }

tell_services() {
  local n
  cat "$HOSTS_DIR"/{status,chat}
  for n in $HOSTS; do on "$n" journalctl --no-pager --lines=20 --unit=konsul-{archive,backup,verify,notify,settings} || true; done
}

is_revoked() { ! s3 "$1" "$(endpoint)/backups" >/dev/null; }

@test "the files apply during the upgrade, and voters that differ cannot finalize it" {
  local n
  write_and_archive before
  for n in $HOSTS; do
    install_package "$n" "$PACKAGES"
    wait_until "the cluster is healthy" 60 is_well
    write_and_archive "upgraded-$n"
  done
  is_announced upgraded
  run on 1 konsulctl settings set notify.after=1m
  [[ $status -eq 1 && $output == *"upgrade finalize"* ]]
  on 3 sed --in-place 's/xyzzy-old/xyzzy-stale/' /etc/credstore/aws-credentials
  run on 1 konsulctl upgrade finalize --yes
  echo "$output"
  [[ $status -eq 1 && $output == *"differ in backup.credentials (n1 and n3)"* && $output != *xyzzy* ]]
  [[ $(on 1 konsulctl upgrade status --json | jq .cluster_version) == 7 ]]
  on 3 sed --in-place 's/xyzzy-stale/xyzzy-old/' /etc/credstore/aws-credentials
}

@test "finalizing imports the files, and backups, the archived log and notifications continue without a gap" {
  local index value n
  on 1 konsulctl upgrade finalize --yes
  on 2 konsulctl settings show | tee /dev/stderr | grep '^backup.credentials *(secret)$'
  for n in $HOSTS; do on "$n" rm /etc/credstore/aws-credentials; done
  write_and_archive finalized
  is_announced finalized
  for n in $HOSTS; do on "$n" systemctl restart konsul-backup konsul-verify; done
  while read -r index value; do has_at "$index" "$value" </dev/null; done <"$HOSTS_DIR/points"
  wait_until "the missing encryption is a problem" 30 status_has "are not encrypted"
  on 1 konsulctl settings set backup.recipient=none
  wait_until "everything works" 60 status_has "Everything works"
}

@test "one command rotates the keys of the bucket on all servers, and wrong keys change nothing" {
  local n
  run on 1 konsulctl settings set backup.credentials=- <<<new:wrong
  echo "$output"
  [[ $status -eq 1 && $output == *"n3: write: "*SignatureDoesNotMatch* ]]
  on 1 konsulctl settings set backup.credentials=- <<<new:xyzzy-new
  store_begin new
  wait_until "the old keys are revoked" 30 is_revoked old
  for n in $HOSTS; do
    [[ $(leader_host) == "$n" ]] || wait_until "host $n leads" 30 on 1 konsulctl cluster transfer-leadership "n$n"
    write_and_archive "led-by-$n"
  done
  wait_until "everything works" 60 status_has "Everything works"
}

@test "a changed backup.conf overrides nothing, and is a problem" {
  on 2 sed --in-place 's|^KONSUL_BACKUP_TO=.*|KONSUL_BACKUP_TO=/srv/other|' /etc/konsul/backup.conf
  on 2 systemctl restart konsul-archive konsul-backup
  wait_until "the file is a problem" 60 status_has "settings without effect"
  [[ -z $(on 2 find /srv/other -type f) ]]
  on 2 sh -c ': >/etc/konsul/backup.conf; systemctl restart konsul-archive'
  wait_until "everything works" 60 status_has "Everything works"
}

@test "a server that is replaced needs only its join" {
  host_stop 3
  host_replace 3
  install_package 3 "$PACKAGES"
  on 1 konsulctl cluster generate-token >"$BATS_TEST_TMPDIR/token"
  # shellcheck disable=SC2016 # expanded at each attempt
  wait_until "host 3 has joined" 90 eval 'on 3 konsulctl cluster join - <"$BATS_TEST_TMPDIR/token"'
  wait_until "the cluster is healthy" 120 is_well
  wait_until "host 3 leads" 60 on 1 konsulctl cluster transfer-leadership n3
  write_and_archive replaced
  on 3 konsulctl notify --test
  wait_until "everything works" 120 status_has "Everything works"
}

@test "after the loss of all hosts, a new cluster restores the last write with keys from the provider" {
  local n
  for n in $HOSTS; do host_stop "$n"; done
  host_replace 1
  install_package 1 "$PACKAGES"
  on 1 konsulctl cluster init
  on 1 konsulctl settings set backup.to=s3://backups/konsul "backup.endpoint=$(endpoint)" \
    "backup.recipient=$(age-keygen -y "$HOSTS_DIR/key")" backup.credentials=- <<<new:xyzzy-new
  on 1 konsulctl snapshot restore s3://backups/konsul --allow-cluster-change --yes
  [[ $(on 1 konsulctl kv get step) == replaced ]]
  [[ $(on 1 konsulctl settings show --json | jq '[.settings[].name | select(startswith("notify"))] | length') == 0 ]]
}
