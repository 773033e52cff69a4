#!/usr/bin/env bats
# Runbooks as they are typed: on hosts with the package, by a user who needs sudo, on a closed cluster. Hosts 1 to 3 are the first site,
# host 4 is a learner in the second one, and host 6 runs Consul. On host 5, an agent, an application reads, writes and resolves all the time.
# `scripts/test typed` runs it.
# The tests depend on each other and run in this order.

load hosts
load pages

setup_file() {
  local n
  export HOSTS="1 2 3 4 5 6"
  hosts_up kr
  hosts_user /dev/null
  bucket_begin
  receiver_begin
  cp "$PACKAGES"/konsul_*.deb "$HOSTS_DIR/old.deb"
  # Host 6 has Consul, so the package starts nothing there.
  consul_begin 6
  for n in $HOSTS; do
    download "$n" "$HOSTS_DIR/old.deb"
    as_alice "$n" "sudo apt install ./old.deb" >/dev/null
  done
  on 1 sed --in-place "s/^listen = .*/listen = [\"127.0.0.1:8500\", \"$(address 1):8500\"]/" /etc/konsul/konsul.toml
  on 1 sh -c "systemctl daemon-reload; systemctl stop konsul.service 'konsul-*.socket'; systemctl start konsul"
  # The first page closes the cluster.
  form_cluster --open
  store_bucket 1 backup.recipient=none
  on 1 konsulctl cluster generate-token --role learner | on 4 konsulctl cluster join -
  on 5 install --mode=0644 /dev/stdin /etc/konsul/services.d/web.hcl <<<$'service {\n  name = "web"\n  port = 80\n}'
  on 5 systemctl reload konsul
  on 1 konsulctl cluster generate-token --role agent | on 5 konsulctl cluster join -
  wait_until "the agent finds its service" 30 has_web 5
  application_begin 5
}

teardown_file() {
  local file
  for file in "$HOSTS_DIR"/*.pid; do kill "$(cat "$file")" || true; done
  hosts_down
}

teardown() { if_failed tell; }

tell() {
  local n
  grep '^FAILED ' "$HOSTS_DIR/application" | tail
  for n in 1 2 3 4; do on "$n" journalctl --no-pager --lines=15 --unit=konsul-archive.service; done
  hosts_tell
}

is_unready() { ! on "$1" konsulctl health --ready; }

is_leaderless() { [[ $(on "$1" konsulctl cluster status --json | jq .leader) == null ]] && is_unready "$1"; }

# Starts a webhook that appends each message to the file $HOSTS_DIR/messages.
receiver_begin() {
  ip netns exec "$SWITCH" python3 -u - "$(address 254)" >"$HOSTS_DIR/messages" 2>/dev/null 3>&- <<'END' &
import http.server, sys
class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.send_response(204)
        self.end_headers()
http.server.HTTPServer((sys.argv[1], 8080), Receiver).serve_forever()
END
  echo $! >"$HOSTS_DIR/receiver.pid"
}

consul_begin() {
  # shellcheck source=/dev/null
  . "$REPO/scripts/lib/consul.bash"
  install --mode=0755 "$(consul_program "$REPO")" "$HOSTS_DIR/$1/root/usr/bin/consul"
  as_alice "$1" "cat /proc/sys/kernel/random/uuid >consul.token"
  echo "acl { enabled = true, default_policy = \"deny\", tokens { master = \"$(cat "$(home "$1")/consul.token")\" } }" \
    >"$HOSTS_DIR/$1/root/etc/consul.hcl"
  cat >"$HOSTS_DIR/$1/root/etc/systemd/system/consul.service" <<END
[Service]
ExecStart=/usr/bin/consul agent -server -bootstrap -data-dir=/var/lib/consul -bind=$(address "$1") -config-file=/etc/consul.hcl
[Install]
WantedBy=multi-user.target
END
  on "$1" systemctl enable --now consul.service
}

# Creates new.deb with the version $1, and gives it to the hosts in $2….
new_package() {
  local tree=$BATS_TEST_TMPDIR/package n
  rm -rf "$tree"
  dpkg-deb --raw-extract "$HOSTS_DIR/old.deb" "$tree"
  sed --in-place "s/^Version: .*/Version: $1/" "$tree/DEBIAN/control"
  dpkg-deb -Znone --root-owner-group --build "$tree" "$HOSTS_DIR/new.deb" >/dev/null
  for n in "${@:2}"; do download "$n" "$HOSTS_DIR/new.deb"; done
}

has_refusals() { on 1 konsulctl acl refusals | grep --quiet 'key:write app/'; }

# Repeats the last two blocks, because an agent may report a refusal after the list was cleared.
is_list_empty_after_clearing() {
  typed_again $((BLOCK - 1)) 1 --watch && typed_again "$BLOCK" 1 refusals && grep "nothing was refused" "$TYPED"
}

@test "Secure a cluster" {
  local recipient n enforce
  page_begin secure-cluster
  typed 1 "acl enable --watch"
  wait_until "the application lacks a permission" 30 has_refusals
  as_alice 1 "sudo konsulctl acl refusals"
  typed 1 --as-policy
  typed 1 "acl token create"
  grep --line-regexp '[0-9a-f-]\{36\}' "$TYPED" >"$HOSTS_DIR/token"
  mv "$HOSTS_DIR/token" "$HOSTS_DIR/application.token"
  application_is_whole 1
  typed 1 "acl enable --watch"
  typed 1 "acl refusals"
  wait_until "nothing is refused" 30 is_list_empty_after_clearing
  typed 1 "acl enable"
  enforce=$BLOCK
  typed 6 age-keygen
  copy konsul-backup.key 6 1
  recipient=$(sed --quiet 's/^Public key: //p' "$TYPED")
  as_alice 1 "$(sed --quiet "s/age1…/$recipient/; s/^\$ \(sudo konsulctl settings set\)/\1/p" "$PAGE")" <<<"http://$(address 254):8080/" 2>&1 |
    grep 'saved, encrypted and tested'
  [[ $(grep --count . "$HOSTS_DIR/messages") -ge 3 ]]
  typed 1 "acl status"
  typed 1 "acl enable --watch"
  page_end
  typed_again "$enforce" 1 "acl enable"
  run as_alice 5 "konsulctl kv put app/color red"
  [[ $status -ne 0 ]]
  application_is_whole 1
}

@test "Upgrade and roll back" {
  local pid
  hosts_let_in
  on 6 install -d --owner=alice --mode=0700 /home/alice/.ssh
  on 6 install --owner=alice --mode=0600 /dev/stdin /home/alice/.ssh/id_ed25519 <"$HOSTS_DIR/ssh/key"
  on 6 install --owner=alice /dev/stdin /home/alice/.ssh/known_hosts <"$HOSTS_DIR/ssh/known"
  new_package 9.0.0-1 6
  page_begin rolling-upgrade
  typed 1 "upgrade status"
  grep "on 1 agent: n5" "$TYPED"
  typed 6 --dry-run
  typed 6 "upgrade run" 's/$/ --yes --soak 2s/'
  grep --after-context=1 "does not upgrade agents" "$TYPED" | grep "on 1 agent: n5"
  new_package 9.0.0-2 3 5
  typed 3 can-restart
  typed 3 "apt install"
  wait_until "the cluster is healthy" 60 is_well
  typed 3 "health --ready"
  pid=$(pid_of 5)
  typed 5 "apt install"
  has_other_pid 5 "$pid"
  typed 1 "upgrade status"
  typed 1 "upgrade finalize"
  page_end
  application_is_whole 1
}

@test "Leave Konsul" {
  local key
  key=$(last_write)
  as_alice 1 "umask 077; sudo konsulctl acl token create --management >konsul.token"
  copy konsul.token 1 6
  page_begin leave-konsul
  typed 6 "kv list" s/consul1/127.0.0.1/
  typed 6 "acl import"
  typed 6 "kv import"
  typed 6 "services import"
  typed 6 "kv export --output"
  grep --quiet "\"$key\"" "$(home 6)/keys.ndjson"
  grep --quiet "$(address 5)" "$(home 6)/services.json"
  typed 6 "consul catalog services"
  page_end
  minute_after_last_line
  [[ $(on 6 consul kv get -token="$(cat "$HOSTS_DIR/application.token")" "$key") == "$key" ]]
  on 6 consul catalog services -token="$(cat "$(home 6)/consul.token")" | grep --line-regexp web
  application_is_whole 1
}

@test "A site is lost" {
  local safe last n
  safe=$(last_write)
  wait_until "the learner has a write" 30 on 4 konsulctl kv get "$safe" --stale
  for n in 1 2 3; do host_stop "$n"; done
  wait_until "the learner misses its leader" 30 is_leaderless 4
  page_begin second-site
  typed 4 "cluster status"
  last=$(last_write)
  typed 4 "recover run --dry-run"
  typed 4 "recover run --dead" "s/8d2c9f0e-.*/$(on 4 konsulctl cluster status | awk '$1 == "Cluster" { print $2 }')/"
  outage_end "$safe" "$last"
  for n in 1 2 3; do host_boot "$n"; done
  # The services for backups may start when the node has closed its sockets already.
  wait_until "host 1 has closed its sockets" 30 is_refused 1
  on 1 systemctl restart konsul-archive konsul-notify
  typed 4 generate-token
  copy token.txt 4 1 2 3
  typed "1 2 3" "recover rejoin"
  typed 4 "cluster move"
  typed 1 "autopilot health"
  page_end
  minute_after_last_line
  application_is_whole 1
  ! grep '^FAILED name' "$HOSTS_DIR/application" || return 1
}

@test "All hosts are lost" {
  local deleted safe last n
  deleted=$(on 1 konsulctl acl token create --management --json | jq --raw-output .AccessorID)
  application_is_whole 1
  safe=$(last_write)
  wait_until "the archived log has a write" 20 bucket_has "$safe" /home/alice/konsul-backup.key
  for n in 1 2 3 4; do
    host_stop "$n"
    find "$HOSTS_DIR/$n"/root/var/lib/konsul*/ -mindepth 1 -delete
  done
  for n in 1 2 3; do host_boot "$n"; done
  last=$(last_write)
  form_cluster
  store_bucket 1 "backup.recipient=$(age-keygen -y "$(home 1)/konsul-backup.key")"
  page_begin all-hosts-lost
  typed 1 --dry-run
  typed 1 --yes
  as_alice 1 "sudo konsulctl acl token list" | grep "$deleted"
  typed 1 "acl token delete" "s/8d2c9f0e-.*/$deleted/"
  typed 1 generate-token
  copy token.txt 1 5
  # The new cluster may be there before the agent has noticed that its servers are gone.
  wait_until "the agent misses its servers" 30 is_unready 5
  typed 5 "cluster join"
  outage_end "$safe" "$last"
  typed 1 "snapshot backup"
  ! grep serfHealth "$TYPED" || false
  page_end
  run as_alice 5 "konsulctl kv put app/color red"
  [[ $status -ne 0 ]]
  minute_after_last_line
  application_is_whole 1
}

@test "An agent is silent" {
  page_begin agent-silent
  typed 1 "checks --state critical"
  # In a container, the doctor may report problems.
  typed 5 "konsulctl doctor" 's/doctor$/& || (($? == 1))/'
  on 1 konsulctl cluster remove n5
  stays_stopped 5
  typed 5 "systemctl start"
  typed 5 "cluster join -" 's/join -/& <token.txt/'
  wait_until "the service is back" 30 has_web 1
  host_stop 5
  typed 1 "cluster remove" s/web7/n5/
  typed 1 "checks --state critical"
  page_end
}
