#!/usr/bin/env bats
# The Ansible role on hosts with a real systemd, with the inventory and the playbook of daemon/docs/ansible.md. Host 4 is web7.
# `scripts/test deploy` runs it.
# The tests depend on each other and run in this order.

load hosts

setup_file() {
  export HOSTS="1 2 3 4"
  hosts_up kp
  hosts_let_in
  local ansible n name
  ansible=$(ansible_environment)/bin
  # A socket of gpg has to have a short path.
  GNUPGHOME=$(mktemp --directory)
  PLAY=$BATS_FILE_TMPDIR/play
  PATH=$ansible:$PATH
  export GNUPGHOME PLAY PATH
  mkdir -p "$PLAY/roles"
  "$REPO/packaging/ansible/pack" "$(own_version)" "$PLAY"
  tar --extract --file="$PLAY/ansible-role-konsul.tar.gz" --directory="$PLAY/roles"
  write_block inventory.ini
  write_block konsul.yml
  mkdir "$PLAY/group_vars"
  write_block group_vars/web.yml
  for n in $HOSTS; do
    name=n$n
    [[ $n != 4 ]] || name=web7
    printf 'Host %s\n  HostName %s\n  User admin\n' "$name" "$(address "$n")" >>"$HOSTS_DIR/ssh/config"
    # The hosts reach no other repository.
    on "$n" rm -rf /etc/apt/sources.list /etc/apt/sources.list.d
    on "$n" mkdir /etc/apt/sources.list.d
  done
  install_applications
  serve_repository
}

# Gives web7 the units that the page names.
install_applications() {
  local units=$HOSTS_DIR/4/root/etc/systemd/system
  printf '%s\n' '[Service]' 'ExecStart=python3 -m http.server 8080' '[Install]' WantedBy=multi-user.target >"$units/web.service"
  printf '%s\n' '[Service]' Type=oneshot ExecStart=true >"$units/report.service"
  printf '%s\n' '[Timer]' OnCalendar=daily '[Install]' WantedBy=timers.target >"$units/report.timer"
}

teardown_file() {
  [[ ! -e $BATS_FILE_TMPDIR/server ]] || kill "$(cat "$BATS_FILE_TMPDIR/server")"
  if [[ -d ${GNUPGHOME:-} ]]; then
    gpgconf --kill gpg-agent
    rm -r "$GNUPGHOME"
  fi
  hosts_down
}

# Writes the code block of the page that begins with a comment with this name to a file.
write_block() {
  awk -v line="# $1" '/^```/ { is_it = 0; next } $0 == line { is_it = 1 } is_it' "$REPO/daemon/docs/ansible.md" |
    sed "s|https://packages.example.org|http://$(address 254):8000|" >"$PLAY/$1"
  [[ -s $PLAY/$1 ]] || { echo "the page has no $1" >&2; return 1; }
}

# Creates a signed repository with the package, in the layout of scripts/release, and serves it to the hosts.
serve_repository() {
  local site=$BATS_FILE_TMPDIR/site index=main/binary-amd64/Packages
  mkdir -p "$site/deb/dists/stable/main/binary-amd64"
  cp "$PACKAGES"/konsul_*.deb "$site/deb"
  gpg --batch --quiet --passphrase '' --quick-generate-key test rsa2048 sign never
  gpg --armor --export >"$site/konsul.asc"
  (cd "$site/deb" && dpkg-scanpackages . >"dists/stable/$index")
  (
    cd "$site/deb/dists/stable" || exit
    printf '%s\n' "Suite: stable" "Components: main" "Architectures: amd64" "Date: $(LC_ALL=C date --utc --rfc-email)" "SHA256:" \
      " $(sha256sum "$index" | cut --delimiter=' ' --fields=1) $(stat --format=%s "$index") $index" | gpg --clearsign --output InRelease
  )
  ip netns exec "$SWITCH" python3 -m http.server --bind "$(address 254)" --directory "$site" 8000 >"$BATS_FILE_TMPDIR/requests" 2>&1 3>&- &
  echo $! >"$BATS_FILE_TMPDIR/server"
  wait_until "the repository is served" 10 ip netns exec "$SWITCH" curl --silent --fail "http://$(address 254):8000/konsul.asc"
}

# Runs the playbook, prints its output, and checks that it has succeeded on all hosts.
play() {
  # A connection serves many tasks, and ends soon after the last one.
  local ssh="-F $HOSTS_DIR/ssh/config -o ControlMaster=auto -o ControlPersist=10s"
  run env --chdir="$PLAY" ANSIBLE_HOME="$PLAY/home" ANSIBLE_PIPELINING=1 ANSIBLE_SSH_ARGS="$ssh" \
    ip netns exec "$SWITCH" ansible-playbook --inventory inventory.ini konsul.yml "$@"
  echo "$output"
  [[ $status -eq 0 ]]
}

# Checks that the last run changed nothing on any host.
nothing_changed() { [[ $(grep --count 'ok=.* changed=0 ' <<<"$output") -eq 4 ]]; }

has_all_hosts() { on 1 konsulctl cluster status --json | jq --exit-status '(.members | length) == 3 and .agents.count == 1'; }

apps_of_agent() { on 1 konsulctl nodes --json | jq --raw-output '.[] | select(.name == "n4") | .apps // [] | join(" ")'; }

setting() { on 1 konsulctl settings show --json | jq --raw-output --arg name "$1" '.settings[] | select(.name == $name) | .value // "secret"'; }

finds_service() { on "$1" konsulctl services | grep --quiet web; }

@test "the role is packed twice with the same bytes" {
  "$REPO/packaging/ansible/pack" "$(own_version)" "$BATS_TEST_TMPDIR"
  cmp "$PLAY/ansible-role-konsul.tar.gz" "$BATS_TEST_TMPDIR/ansible-role-konsul.tar.gz"
}

@test "with --check, fresh hosts stay as they are" {
  local n
  play --check
  for n in $HOSTS; do on "$n" test ! -e /etc/konsul -a ! -e /etc/apt/sources.list.d/konsul.sources; done
}

@test "the first run forms a cluster of three servers with an agent, and the second one changes nothing" {
  play
  wait_until "the cluster is healthy" 60 is_well
  wait_until "the cluster has three servers and an agent" 30 has_all_hosts
  wait_until "host 2 finds the service" 30 finds_service 2
  [[ $(apps_of_agent) == "report web" && $(on 4 systemctl show --value --property=Unit report.timer) == konsul-once@report.service ]]
  on 4 test -d /etc/web/settings
  play
  nothing_changed
}

@test "the cluster stores its settings once, and no output shows a secret" {
  local settings='{"konsul_cluster_settings": {"backup.keep": "all", "proxy.url": "http://a:hidden-word@127.0.0.1:9", "notify.after": null}}'
  play --check --extra-vars "$settings"
  [[ -z $(setting backup.keep) ]]
  echo "$settings" >"$PLAY/vault.json"
  play -vvv --extra-vars @vault.json
  [[ $output != *hidden-word* && $(setting backup.keep) == all && $(setting proxy.url) == secret ]]
  play --extra-vars "$settings"
  nothing_changed
  play --extra-vars '{"konsul_cluster_settings": {"proxy.url": null}}'
  [[ -z $(setting proxy.url) ]]
  run play --extra-vars '{"konsul_cluster_settings": {"backup.kep": "all"}}'
  [[ $status -ne 0 && $output == *backup.kep* ]]
}

@test "only servers get the HTTPS port, the resolver is set up, and an application leaves with its grant" {
  local https='{"https": {"listen": ["0.0.0.0:8501"]}}' n settings
  run play --extra-vars "{\"konsul_settings\": $https}"
  [[ $status -ne 0 && $output == *"Move it from konsul_settings to konsul_server_settings"* ]]
  settings="{\"konsul_server_settings\": $https, \"konsul_resolved\": true}"
  mkdir "$PLAY/host_vars"
  echo '{konsul_apps: [web], konsul_units: [{name: web, form: service, port: 8080, tags: [a, b]}, {name: report, form: remove}]}' \
    >"$PLAY/host_vars/web7.yml"
  for n in $HOSTS; do on "$n" systemctl unmask systemd-resolved.service; done
  play --extra-vars "$settings"
  on 1 bash -c ': </dev/tcp/127.0.0.1/8501'
  ! on 4 grep https /etc/konsul/konsul.toml || false
  [[ $(apps_of_agent) == web && $(on 4 systemctl is-enabled report.timer) == disabled ]]
  wait_until "host 2 resolves the service" 30 on 2 resolvectl query b.web.service.consul
  play --extra-vars "$settings"
  nothing_changed
}

@test "changed settings are in force after a run, also addresses, and the cluster continues" {
  local n settings='{"konsul_settings": {"http": {"listen": ["0.0.0.0:8500"], "datacenter": "eu1"}}}'
  play --extra-vars "$settings"
  wait_until "the cluster is healthy" 60 is_well
  for n in $HOSTS; do
    ip netns exec "$SWITCH" curl --silent --fail "http://$(address "$n"):8500/v1/agent/self" | jq --exit-status '.Config.Datacenter == "eu1"'
  done
  play --extra-vars "$settings"
  nothing_changed
}

@test "settings with a mistake change nothing" {
  run play --extra-vars '{"konsul_settings": {"http": {"lisen": "0.0.0.0:8500"}}}'
  echo "$output"
  [[ $status -ne 0 && $output == *lisen* ]]
  on 1 konsuld --check-config
}

@test "the cluster is closed, and its mode is changed once" {
  [[ $(on 3 konsulctl acl status --json | jq --raw-output .mode) == on ]]
  play --extra-vars konsul_acl=watch
  [[ $(on 3 konsulctl acl status --json | jq --raw-output .mode) == watch ]]
  play --extra-vars konsul_acl=watch
  nothing_changed
}
