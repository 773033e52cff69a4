#!/usr/bin/env bats
# The packages from the view of their users: the commands of README.md and daemon/docs/operate.md, run on new hosts by a user who is not
# root. The tests also cover the files that an upgrade keeps and removal leaves behind, and the scripts of the .rpm.
# `scripts/test install` runs it.
# The tests depend on each other and run in this order.

load hosts

setup_file() {
  hosts_up kp
  UNITS="konsul.service konsul-http.socket konsul-https.socket konsul-rpc.socket konsul-dns.socket konsul-admin.socket"
  TIMERS="konsul-backup.timer konsul-verify.timer"
  export UNITS TIMERS
  hosts_user "$REPO/README.md" "$REPO"/daemon/docs/{production,operate}.md "$REPO/runbooks/secure-cluster.md"
}

tells_its_part() { [[ $(documented "$1" "systemctl status konsul") =~ Status:.*(leader|follower).*term ]]; }

has_color() { [[ $(on "$1" konsulctl --timeout 2s kv get color) == "$2" ]]; }

# Checks that no unit of Konsul runs on host $1, and that none would start at the next boot.
is_off() {
  local unit
  for unit in $UNITS $TIMERS; do
    ! on "$1" systemctl --quiet is-active "$unit" || return 1
    ! on "$1" systemctl --quiet is-enabled "$unit" 2>/dev/null || return 1
  done
}

is_on() {
  local unit
  for unit in $UNITS $TIMERS; do
    on "$1" systemctl --quiet is-enabled "$unit" || return 1
    # Without an address in the configuration, this socket has nothing to listen on.
    [[ $unit == konsul-https.socket ]] || on "$1" systemctl --quiet is-active "$unit" || return 1
  done
}

# Prints a metric about backups of host $1: a count or a time.
metric() { on "$1" konsulctl metrics | sed --quiet "s/^konsul_backup_$2{.*} //p"; }

has_metric() { [[ -n $(metric "$1" "$2") ]]; }

archives_of() { on "$1" find /var/lib/konsul-backup -name '*.kbs'; }

has_archive_in() { on "$1" find "$2" -name '*.kbs' -user konsul | grep .; }

has_no_failure() { [[ $(on "$1" konsulctl snapshot status --json | jq '.failures | length') == 0 ]]; }

has_logged_error() { on "$1" journalctl --priority=err --unit="$2" --output=cat | grep "$3"; }

has_lines() { [[ $(wc --lines <"$1") -ge $2 ]]; }

# Lists the files below /var/lib/konsul on host $1, with owners and modes.
data_of() { on "$1" find /var/lib/konsul -mindepth 1 -maxdepth 2 -printf '%P %u %m\n' | sort; }

# Creates a .deb of version $1 with an additional line in the default configuration.
make_deb() {
  local tree=$BATS_FILE_TMPDIR/deb
  rm -rf "$tree"
  dpkg-deb --raw-extract "$PACKAGES"/konsul_*.deb "$tree"
  sed --in-place "s/^Version: .*/Version: $1/" "$tree/DEBIAN/control"
  echo "# New in $1." >>"$tree/usr/share/konsul/etc/konsul/konsul.toml"
  dpkg-deb -Zgzip -z1 --root-owner-group --build "$tree" "$HOSTS_DIR/konsul_$1_amd64.deb" >/dev/null
}

# Creates an .rpm of version $1 with an additional line in the default configuration, using the original spec file.
make_rpm() {
  local tree=$BATS_FILE_TMPDIR/rpm program
  rm -rf "$tree"
  mkdir -p "$tree/stage"
  rpm2archive - <"$(echo "$PACKAGES"/konsul-[0-9]*.rpm)" | tar --extract --gzip --directory="$tree/stage"
  echo "# New in $1." >>"$tree/stage/etc/konsul/konsul.toml"
  for program in bin/konsuld bin/konsulctl; do
    objcopy --remove-section=.gnu_debuglink "$tree/stage/usr/$program"
  done
  rpmbuild -bb --quiet --define "_topdir $tree" --define "_rpmdir $HOSTS_DIR" --define "_rpmfilename %%{NAME}-%%{VERSION}.rpm" \
    --define "_binary_payload w1.gzdio" --define "konsul_version $1" --define "stage $tree/stage" --define "konsul_date Mon Nov 02 2026" \
    --define "konsul_maintainer Test <test@localhost>" \
    "$REPO/packaging/rpm/konsul.spec"
}

@test "documents: a user with sudo installs the package and forms the first cluster" {
  local n token
  [[ -s $HOSTS_DIR/pages.md ]]
  for n in 1 2 3; do
    download "$n" "$(echo "$PACKAGES"/konsul_*.deb)"
    documented "$n" "sudo apt install ./konsul_$(own_version)-1_amd64.deb"
    wait_until "host $n answers" 20 is_alive "$n"
    # The doctor may report problems of the container, but it must be able to run all checks.
    run documented "$n" "sudo konsulctl doctor"
    [[ $status -le 1 && $output == *"configuration"* ]]
  done
  documented 1 "sudo konsulctl cluster init"
  token=$(documented 1 "sudo konsulctl cluster generate-token --uses 2" | grep --only-matching --max-count=1 'konsul-join-v1\.[^ ]*')
  for n in 2 3; do
    documented "$n" "sudo konsulctl cluster join -" "echo $token | sudo konsulctl cluster join -"
  done
  wait_until "the cluster is healthy" 60 is_well
  run documented 2 "sudo konsulctl cluster status"
  [[ $status -eq 0 && $output == *n1* && $output == *n2* && $output == *n3* ]]
  wait_until "host 3 reports its role" 20 tells_its_part 3
  as_alice 2 "sudo konsulctl kv put color blue"
}

@test "backups: every server saves an archive, and tests it" {
  local n leader archive
  for n in 1 2 3; do
    is_on "$n"
    on "$n" systemctl start konsul-backup.service
  done
  leader=$(leader_host)
  for n in 1 2 3; do
    # konsul-archive.service has already saved the first archive.
    archive=$(archives_of "$n" | sort | tail --lines=1)
    [[ $(on "$n" stat --format='%U %a' "$archive") == "konsul 600" ]]
    [[ $(on "$n" stat --format='%U %a' /var/lib/konsul-backup) == "konsul 700" ]]
  done
  as_alice 2 "sudo konsulctl snapshot status"
  run as_alice 2 "sudo konsulctl snapshot status --json"
  [[ $(jq '.saved.index > 0' <<<"$output") == true ]]
  for n in 1 2 3; do wait_until "host $n reports the backup" 20 has_metric "$n" last_success_timestamp_seconds; done
  for n in 1 2 3; do on "$n" systemctl start konsul-verify.service; done
  for n in 1 2 3; do wait_logged "$n" "Test restore succeeded" konsul-verify.service; done
  on "$leader" konsulctl status | grep "^Backups  *only on the servers' own disks"
  [[ $(as_alice 2 "sudo konsulctl snapshot status --json" | jq '.verified.index == .saved.index') == true ]]
  wait_until "host 2 reports the test restore" 20 has_metric 2 last_verified_timestamp_seconds
}

@test "a backup that fails is a failed unit, and is counted" {
  local leader n
  leader=$(leader_host)
  [[ $(metric "$leader" failures_total | paste --serial --delimiters=' ') == "0 0" ]]
  for n in 1 2 3; do on "$n" install --directory --owner=konsul --group=konsul --mode=0700 /srv/backups; done
  on 1 konsulctl settings set backup.to=/srv/backups backup.recipient=none
  for n in 1 2 3; do wait_until "host $n saves there" 60 has_archive_in "$n" /srv/backups; done
  on "$leader" install -D /dev/stdin /run/systemd/system/konsul-backup.service.d/test.conf <<<$'[Service]\nReadOnlyPaths=/srv/backups'
  on "$leader" systemctl daemon-reload
  run on "$leader" systemctl start konsul-backup.service
  [[ $status -ne 0 ]]
  wait_until "the journal has the failure" 10 has_logged_error "$leader" konsul-backup.service 'Error: .*/srv/backups'
  on "$leader" konsulctl metrics | grep '^konsul_backup_failures_total{.*kind="base".*} 1$'
  # The backups of the other servers are on other disks, so they do not end this failure.
  for n in 1 2 3; do [[ $n == "$leader" ]] || on "$n" systemctl start konsul-backup.service; done
  on "$leader" konsulctl snapshot status | grep "the backup on n$leader, since .*/srv/backups"
  on "$leader" rm /run/systemd/system/konsul-backup.service.d/test.conf
  on "$leader" systemctl daemon-reload
  on 1 konsulctl settings unset backup.to backup.recipient
  # Root copies the backups of another cluster there, for a restore.
  on "$leader" sh -c 'umask 077; mkdir --parents /var/lib/konsul-backup/other/e0/base'
  on "$leader" systemctl restart konsul-backup.service
  [[ -z $(on "$leader" find /var/lib/konsul-backup -user root) ]]
  wait_until "no job fails" 60 has_no_failure "$leader"
}

@test "Secure a cluster: backups are encrypted and tested without the private key, and the service sends the test message" {
  local leader n recipient archive
  leader=$(leader_host)
  recipient=$(documented "$leader" "age-keygen -o konsul-backup.key" 2>&1 | sed --quiet 's/^Public key: //p')
  for n in 1 2 3; do
    # shellcheck disable=SC2016 # a script
    on "$n" install /dev/stdin /usr/sbin/sendmail <<<'#!/bin/sh
cat >"$STATE_DIRECTORY/mail"'
  done
  as_alice "$leader" "sudo konsulctl settings set backup.recipient=$recipient notify.to=mailto:ops@example.net"
  wait_until "the test message is sent" 30 documented "$leader" "sudo konsulctl notify --test"
  on "$leader" grep ops@example.net /var/lib/konsul-notify/mail
  archive=$(as_alice "$leader" "sudo konsulctl snapshot backup" | sed --quiet 's/^Saved as \(.*\.age\), verified .*/\1/p')
  on "$leader" konsulctl snapshot verify "$archive" --identity /home/alice/konsul-backup.key
  on "$leader" systemctl restart konsul-verify.service
  wait_logged "$leader" "verified by a test restore, and encrypted" konsul-verify.service
  has_no_failure "$leader"
  on "$leader" konsulctl settings unset backup.recipient notify.to
  for n in 1 2 3; do on "$n" rm /usr/sbin/sendmail; done
}

@test "runbooks: the commands for hosts with the packages succeed" {
  local leader command commands
  leader=$(leader_host)
  # The time synchronization of a container is controlled from outside, so chrony only observes the clock.
  on "$leader" sh -c 'echo DAEMON_OPTS=-x >/etc/default/chrony'
  on "$leader" install -D /dev/stdin /etc/systemd/system/chrony.service.d/container.conf <<<$'[Unit]\nConditionCapability='
  on "$leader" systemctl daemon-reload
  on "$leader" systemctl start chrony
  # Commands with a placeholder need values of the operator.
  # shellcheck disable=SC2016 # a prompt
  mapfile -t commands < <(sed --quiet '/^```console$/,/^```$/s/^\$ //p' "$REPO"/runbooks/*.md | grep --invert-match …)
  [[ ${#commands[@]} -ge 5 ]]
  # The restarts of earlier tests count for the limit of systemd.
  on "$leader" systemctl reset-failed konsul-archive.service
  on "$leader" cp --archive /etc/konsul/konsul.toml /root/konsul.toml
  for command in "${commands[@]}"; do as_alice "$leader" "set -eu; $command"; done
  # The test of the upgrade needs a configuration that nobody has edited.
  on "$leader" mv /root/konsul.toml /etc/konsul/konsul.toml
}

@test "backups into a bucket, encrypted: the leader saves them, and tests the newest one" {
  local moto s3 told key_pair recipient n leader saved archive failures=()
  moto=$(moto_environment "$REPO")
  # The simulated S3 runs as long as this pipe is open for writing.
  mkfifo "$BATS_TEST_TMPDIR/s3"
  exec {s3}<>"$BATS_TEST_TMPDIR/s3"
  ip netns exec "$SWITCH" "$moto/bin/python" "$REPO/daemon/tests/support/s3.py" "$(address 254)" \
    <"$BATS_TEST_TMPDIR/s3" >"$BATS_TEST_TMPDIR/s3.told" 2>"$BATS_TEST_TMPDIR/s3.log" {s3}>&- 3>&- &
  wait_until "S3 is served" 60 test -s "$BATS_TEST_TMPDIR/s3.told"
  told=$(cat "$BATS_TEST_TMPDIR/s3.told")
  recipient=$(age-keygen --output "$BATS_TEST_TMPDIR/identity" 2>&1 | sed --quiet 's/^Public key: //p')
  for n in 1 2 3; do
    on "$n" install -D --mode=0600 /dev/stdin /etc/credstore/backup-identity <"$BATS_TEST_TMPDIR/identity"
    failures[n]=$(metric "$n" failures_total)
  done
  key_pair=$(jq --raw-output '"\(.access_key_id):\(.secret_access_key)"' <<<"$told")
  on 1 konsulctl settings set backup.to=s3://backups/konsul "backup.endpoint=$(jq --raw-output .endpoint <<<"$told")" \
    backup.credentials=- "backup.recipient=$recipient" \
    "backup.verify_options=--identity /run/credentials/konsul-verify.service/backup-identity" <<<"$key_pair"
  saved=$(on 2 konsulctl snapshot status --json | jq .saved.index)
  as_alice 2 "sudo konsulctl kv put color blue"

  leader=$(leader_host)
  for n in 1 2 3; do on "$n" systemctl start konsul-backup.service; done
  echo list >&"$s3"
  wait_until "it lists the bucket" 20 has_lines "$BATS_TEST_TMPDIR/s3.told" 2
  archive=$(tail --lines=1 "$BATS_TEST_TMPDIR/s3.told" | jq --raw-output 'keys | map(select(contains("/base/"))) | last')
  [[ $archive =~ ^konsul/[^[:space:]]*\.kbs\.age$ ]]
  for n in 1 2 3; do
    if [[ $n == "$leader" ]]; then wait_logged "$n" "$archive" konsul-backup.service; else wait_logged "$n" "Nothing to do" konsul-backup.service; fi
  done
  [[ $(on 2 konsulctl snapshot status --json | jq --argjson before "$saved" '.saved.index > $before') == true ]]
  [[ $(on 2 konsulctl status) != *"only on the servers"* ]]

  for n in 1 2 3; do on "$n" systemctl start konsul-verify.service; done
  [[ $(on 2 konsulctl snapshot status --json | jq '.verified.index == .saved.index') == true ]]
  # Without the identity, the archive cannot be read.
  run on "$leader" konsulctl snapshot verify "s3://backups/$archive"
  echo "$output"
  [[ $status -eq 3 && $output == *"--identity"* ]]
  for n in 1 2 3; do [[ $(metric "$n" failures_total) == "${failures[n]}" ]]; done
  on 1 konsulctl settings unset backup.to backup.endpoint backup.credentials backup.recipient backup.verify_options
  exec {s3}>&-
  wait
}

@test "the package konsulctl starts nothing, works with a profile, and neither package removes the other" {
  local laptop=4
  on 1 cp --archive /etc/konsul/konsul.toml /root/konsul.toml
  on 1 tee --append /etc/konsul/konsul.toml <<<$'[https]\nlisten = ["0.0.0.0:8501"]'
  on 1 systemctl restart konsul
  wait_until "the cluster is healthy" 60 is_well
  host_make "$laptop"
  cp "$HOSTS_DIR/pages.md" "$BATS_TEST_TMPDIR/pages.md"
  HOSTS=$laptop hosts_user "$BATS_TEST_TMPDIR/pages.md" "$REPO/daemon/docs/access-control.md"
  download "$laptop" "$(echo "$PACKAGES"/konsulctl_*.deb)"
  documented "$laptop" "sudo apt install ./konsulctl_*.deb"
  [[ -z $(on "$laptop" systemctl list-unit-files --no-legend 'konsul*') ]]
  on 1 konsulctl acl token create --keys billing/ --description ben --ttl 90d --profile >"$HOSTS_DIR/ben.toml"
  download "$laptop" "$HOSTS_DIR/ben.toml"
  documented "$laptop" "install -D -m 600 ben.toml ~/.config/konsul/config.toml"
  documented "$laptop" "konsulctl kv put billing/currency EUR"
  on 1 mv /root/konsul.toml /etc/konsul/konsul.toml
  on 1 systemctl restart konsul

  download "$laptop" "$(echo "$PACKAGES"/konsul_*.deb)"
  as_alice "$laptop" "sudo apt install --yes ./konsul_*.deb"
  as_alice "$laptop" "sudo apt install --yes --reinstall ./konsulctl_*.deb"
  as_alice "$laptop" "sudo apt remove --yes konsulctl"
  wait_until "its daemon answers" 20 is_alive "$laptop"
  wait_until "the cluster is healthy" 60 is_well
}

@test "documents: a changed address applies after a restart" {
  as_alice 2 "sudo sed --in-place 's/^listen = .*/listen = [\"127.0.0.1:8500\", \"10.77.0.2:8500\"]/' /etc/konsul/konsul.toml"
  documented 2 "systemctl restart konsul" "sudo systemctl restart konsul"
  wait_until "the cluster is healthy" 60 is_well
  [[ $(as_alice 1 "KONSUL_HTTP_TOKEN=$(management_token 1) konsulctl --server http://10.77.0.2:8500 kv get color") == blue ]]
  documented 2 "konsulctl cluster can-restart" "sudo konsulctl cluster can-restart"
}

@test "documents: an upgrade keeps an edited configuration" {
  local n before
  make_deb 9.0.0-1
  for n in 1 2 3; do
    before=$(pid_of "$n")
    download "$n" "$HOSTS_DIR/konsul_9.0.0-1_amd64.deb"
    # On host 2, the file was changed by the user and by the package. A question of dpkg would fail without a terminal.
    as_alice "$n" "sudo apt install ./konsul_9.0.0-1_amd64.deb" </dev/null
    has_other_pid "$n" "$before"
    wait_until "the cluster is healthy" 60 is_well
  done
  on 2 grep --quiet '10.77.0.2:8500' /etc/konsul/konsul.toml
  on 1 grep --quiet 'New in 9.0.0-1' /etc/konsul/konsul.toml
  [[ $(as_alice 1 "KONSUL_HTTP_TOKEN=$(management_token 1) konsulctl --server http://10.77.0.2:8500 kv get color") == blue ]]
}

@test "a reinstallation starts nothing that was stopped" {
  # shellcheck disable=SC2086 # several units
  on 3 systemctl stop $UNITS $TIMERS
  as_alice 3 "sudo apt install --reinstall --yes ./konsul_9.0.0-1_amd64.deb"
  # shellcheck disable=SC2086
  [[ $(on 3 systemctl is-active $UNITS $TIMERS konsul-archive.service | sort --unique) == inactive ]]
  # shellcheck disable=SC2086
  on 3 systemctl start konsul.service $TIMERS
  wait_until "the cluster is healthy" 60 is_well
}

@test "documents: removing or purging the package keeps the data" {
  # The remaining two nodes tolerate no failure, so the command needs a confirmation.
  run documented 3 "konsulctl cluster leave" "sudo konsulctl cluster leave"
  [[ $status -ne 0 ]]
  as_alice 3 "sudo konsulctl cluster leave --force"
  wait_until "host 3 has stopped" 30 is_stopped 3
  ! on 3 systemctl --quiet is-failed konsul.service || return 1
  documented 3 "apt remove konsul" "sudo apt remove --yes konsul"
  is_off 3
  on 3 test -d /var/lib/konsul/raft
  on 3 test -e /etc/konsul/konsul.toml
  run documented 3 "apt purge" "sudo apt purge --yes konsul"
  echo "$output"
  [[ $status -eq 0 && $output == *"the data stays in /var/lib/konsul"* ]]
  on 3 test -d /var/lib/konsul/raft
  run on 3 test -e /etc/konsul/konsul.toml
  [[ $status -ne 0 ]]
}

@test "documents: with delete-data-on-purge, purging deletes the data" {
  as_alice 3 "sudo apt install --yes ./konsul_9.0.0-1_amd64.deb"
  # The node was removed from its cluster. It reports that instead of starting.
  as_alice 3 "sudo mkdir -p /etc/konsul"
  documented 3 "/etc/konsul/delete-data-on-purge" "sudo touch /etc/konsul/delete-data-on-purge"
  as_alice 3 "sudo apt purge --yes konsul"
  run on 3 ls /var/lib/konsul /etc/konsul
  echo "$output"
  [[ $output != *raft* && $output != *toml* ]]
  is_off 3
}

@test "a node keeps its identity when its package is removed or purged and installed again" {
  as_alice 3 "sudo apt install --yes ./konsul_$(own_version)-1_amd64.deb"
  wait_until "host 3 answers" 20 is_alive 3
  on 3 konsulctl cluster init
  wait_until "host 3 leads" 30 on 3 konsulctl kv put color green
  local how before
  for how in remove purge; do
    before=$(on 3 konsulctl cluster status --json | jq '[.cluster_id, .members[].id]')
    as_alice 3 "sudo apt $how --yes konsul"
    is_off 3
    as_alice 3 "sudo apt install --yes ./konsul_$(own_version)-1_amd64.deb"
    wait_until "the data is back" 60 has_color 3 green
    [[ $(on 3 konsulctl cluster status --json | jq '[.cluster_id, .members[].id]') == "$before" ]]
    is_on 3
  done
}

@test "the .rpm installs: user, directories, sockets, service" {
  as_alice 3 "sudo touch /etc/konsul/delete-data-on-purge"
  as_alice 3 "sudo apt purge --yes konsul"
  on 3 userdel konsul || true
  download 3 "$(echo "$PACKAGES"/konsul-[0-9]*.rpm)" konsul.rpm
  # dpkg manages the dependencies, so rpm does not know them.
  run on 3 rpm --install --nodeps /home/alice/konsul.rpm
  echo "$output"
  [[ $status -eq 0 && ${output,,} != *error* && ${output,,} != *warning* && ${output,,} != *failed* ]]
  is_on 3
  on 3 getent passwd konsul
  [[ $(on 3 stat --format='%U %G %a' /var/lib/konsul) == "konsul konsul 700" ]]
  [[ $(on 3 stat --format='%U %a' /etc/konsul/backup.conf) == "root 600" ]]
  wait_until "host 3 answers" 20 is_alive 3
  on 3 konsulctl cluster init
  wait_until "host 3 leads" 30 on 3 konsulctl kv put color red
  [[ -z $(on 3 rpm --verify --nodeps konsul) ]]
}

@test "an upgrade of the .rpm restarts the daemon, and keeps the edited configuration and the data" {
  local before
  make_rpm 9.0.0
  download 3 "$HOSTS_DIR/konsul-9.0.0.rpm"
  on 3 sed --in-place 's/^listen = .*/listen = ["127.0.0.1:8500", "10.77.0.3:8500"]/' /etc/konsul/konsul.toml
  before=$(pid_of 3)
  on 3 rpm --upgrade --nodeps /home/alice/konsul-9.0.0.rpm
  [[ $(on 3 rpm --query --queryformat '%{VERSION}' konsul) == 9.0.0 ]]
  has_other_pid 3 "$before"
  wait_until "the data is there" 60 has_color 3 red
  on 3 grep --quiet '10.77.0.3:8500' /etc/konsul/konsul.toml
  on 3 grep --quiet 'New in 9.0.0' /etc/konsul/konsul.toml.rpmnew
  is_on 3
}

@test "the .rpm is erased: nothing runs, the data and the changed configuration stay, and it comes back with them" {
  local data
  on 3 rpm --erase konsul
  is_off 3
  data=$(data_of 3)
  [[ $data == *"raft konsul 700"* ]]
  on 3 grep --quiet '10.77.0.3:8500' /etc/konsul/konsul.toml.rpmsave
  run on 3 test -e /usr/bin/konsuld
  [[ $status -ne 0 ]]
  on 3 rpm --install --nodeps /home/alice/konsul-9.0.0.rpm
  wait_until "the data is back" 60 has_color 3 red
}
