#!/usr/bin/env bats
# The packages on hosts with a real systemd: installation, operation, restarts, upgrades and stalls. packages.bats removes them.
# The first test and the last ones type daemon/docs/production.md. `scripts/test hosts` runs it.
# The tests depend on each other and run in this order. `scripts/test tour` runs those with the tag gate, which depend on no others.

load hosts
load pages
load guides
load standby

setup_file() {
  hosts_up kh 2
  cp "$PACKAGES"/konsul_*.deb "$HOSTS_DIR/konsul.deb"
  guide_begin production
  # The secret of the token that the clients of these tests use.
  TOKEN=$(</proc/sys/kernel/random/uuid)
  export TOKEN
}

teardown_file() {
  local server
  for server in s3 chat; do [[ ! -e $HOSTS_DIR/$server.pid ]] || kill "$(<"$HOSTS_DIR/$server.pid")"; done
  hosts_down
}

teardown() {
  end_left_running
  [[ ! -e $BATS_TEST_TMPDIR/frozen ]] || disk_thaw 2
  if_failed hosts_tell
}

# Stalls the threads with the name $2 in the daemon of host $1, until the daemon ends.
thread_stall() {
  local pid
  pid=$(pid_here "$1" "$(pid_of "$1")")
  "$BATS_TEST_DIRNAME/stall.py" "$pid" "$2" >"$BATS_TEST_TMPDIR/stall" 3>&- &
  echo $! >"$BATS_TEST_TMPDIR/stall.pid"
  wait_until "$2 of host $1 stands still" 10 grep --quiet stalled "$BATS_TEST_TMPDIR/stall"
}

# Freezes the disk of host $1, so that all writes wait.
disk_freeze() {
  touch "$BATS_TEST_TMPDIR/frozen"
  fsfreeze --freeze "$HOSTS_DIR/$1/disk"
}

disk_thaw() {
  fsfreeze --unfreeze "$HOSTS_DIR/$1/disk"
  rm "$BATS_TEST_TMPDIR/frozen"
}

# Starts a program on host 1 that continuously resolves the name of a service.
names_begin() {
  on 1 rm -f /run/enough
  on 1 python3 -u - >"$BATS_TEST_TMPDIR/names" 3>&- <<'END' &
import os, socket, time
while not os.path.exists("/run/enough"):
    try:
        print(socket.gethostbyname("web.service.consul"))
    except OSError:
        print("lost")
    time.sleep(0.02)
END
  echo $! >"$BATS_TEST_TMPDIR/names.pid"
}

# Checks that every lookup returned the address.
names_end() {
  wait_until "there are enough lookups" 30 has_lookups
  on 1 touch /run/enough
  wait "$(cat "$BATS_TEST_TMPDIR/names.pid")"
  rm "$BATS_TEST_TMPDIR/names.pid"
  sort "$BATS_TEST_TMPDIR/names" | uniq --count
  ! grep --quiet lost "$BATS_TEST_TMPDIR/names"
}

has_lookups() { [[ $(wc --lines <"$BATS_TEST_TMPDIR/names") -gt 20 ]]; }

status_of() { on "$1" systemctl show --property=StatusText --value konsul.service; }

has_status() { [[ $(status_of "$1") == *"$2"* ]]; }

# Returns whether the input is not empty and does not contain this text.
lacks() {
  local text
  text=$(tr '\0' '\n')
  [[ -n $text && $text != *"$1"* ]]
}

is_unknown() { ! on 1 getent hosts "$1"; }

# Creates a package of version $1. Its program has different last bytes, or is the file $2.
make_upgrade() {
  local tree=$BATS_FILE_TMPDIR/upgrade
  rm -rf "$tree"
  dpkg-deb --raw-extract "$HOSTS_DIR/konsul.deb" "$tree"
  sed --in-place "s/^Version: .*/Version: $1/" "$tree/DEBIAN/control"
  if [[ -n ${2:-} ]]; then install --mode=0755 "$2" "$tree/usr/bin/konsuld"; else echo "$1" >>"$tree/usr/bin/konsuld"; fi
  dpkg-deb -Zgzip -z1 --root-owner-group --build "$tree" "$HOSTS_DIR/upgrade.deb" >/dev/null
}

# Creates a package of version $1 whose daemon never becomes ready. It passes the start check, which wants any output and no error, or no host
# would restart with it. The unit's sandbox would not run a script.
make_broken_upgrade() { make_upgrade "$1" /bin/uname; }

# Runs scripts/rolling-upgrade from konsul.deb to upgrade.deb on a machine to which no node serves HTTP.
roll() {
  XDG_STATE_HOME=$BATS_TEST_TMPDIR ip netns exec "$SWITCH" "$REPO/scripts/rolling-upgrade" --via "$(address 1)" \
    --ssh-config "$HOSTS_DIR/ssh/config" --package "$HOSTS_DIR/upgrade.deb" --old-package "$HOSTS_DIR/konsul.deb" \
    --soak 4 --gate 30 "$@"
}

# shellcheck disable=SC2016 # dpkg-query's own
version_of() { on "$1" dpkg-query --show --showformat='${Version}' konsul; }

# Prints the checksum of the program that the daemon of host $1 runs.
program_of() { on "$1" sha256sum "/proc/$(pid_of "$1")/exe" | cut --delimiter=' ' --fields=1; }

install_deb() {
  cp "$2" "$HOSTS_DIR/$1/root/root/konsul.deb"
  on "$1" apt-get install --quiet --yes --allow-downgrades /root/konsul.deb
}

# bats test_tags=gate
@test "Install for production: three hosts get the package, form a healthy cluster, and obey systemctl" {
  local n
  for n in 1 2 3; do download "$n" "$(echo "$PACKAGES"/konsul_*.deb)"; done
  type_section "Install the package"
  for n in 1 2 3; do
    [[ $(on "$n" systemctl is-enabled konsul.service konsul-http.socket konsul-https.socket konsul-rpc.socket konsul-dns.socket konsul-admin.socket | sort -u) == enabled ]]
  done
  type_section "Form the cluster"
  wait_until "the cluster is healthy" 60 is_well
  wait_until "host 3 may restart" 60 as_alice 3 "sudo konsulctl cluster can-restart"
  as_alice 3 "sudo systemctl stop konsul.service 'konsul-*.socket' && sudo systemctl start konsul"
  wait_until "host 3 is back" 60 has_status 3 "0 entries behind"
  wait_until "the cluster is healthy" 60 is_well
  on 2 konsulctl kv put color blue
  [[ $(on 3 konsulctl kv get color) == blue ]]
  on 1 konsulctl acl token create --keys load/ --keys color --secret-file - <<<"$TOKEN"
}

# bats test_tags=gate
@test "systemd holds the sockets, and the daemon uses them" {
  local unit
  for unit in konsul-http konsul-rpc konsul-dns konsul-admin; do
    [[ $(on 1 systemctl is-active $unit.socket) == active ]]
  done
  on 1 ss --no-header --listening --tcp --processes | grep ':8500 ' | grep --quiet systemd
  on 1 ss --no-header --listening --tcp --processes | grep ':8500 ' | grep --quiet konsuld
  on 1 ls -l /run/konsul/admin.sock | grep --quiet '^srw-rw---- .* root konsul '
}

# bats test_tags=gate
@test "the units are valid, and the running daemon is sandboxed" {
  run on 1 systemd-analyze verify --man=no konsul.service konsul-http.socket konsul-https.socket konsul-rpc.socket konsul-dns.socket konsul-admin.socket
  echo "$output"
  [[ $status -eq 0 && -z $output ]]
  local exposure
  exposure=$(on 1 systemd-analyze security konsul.service | sed --quiet 's/.*Overall exposure level for konsul.service: \([0-9.]*\).*/\1/p')
  echo "exposure $exposure"
  awk -v exposure="$exposure" 'BEGIN { exit !(exposure > 0 && exposure <= 1.4) }'
  local pid
  pid=$(pid_of 1)
  on 1 grep --quiet '^CapEff:\s*0000000000000000$' "/proc/$pid/status"
  on 1 grep --quiet '^Seccomp:\s*2$' "/proc/$pid/status"
  on 1 grep --quiet '^NoNewPrivs:\s*1$' "/proc/$pid/status"
  # The sandbox lets background threads lower their priority.
  on 1 ps -L --pid "$pid" --format comm=,nice= | awk 'NR == 1 { main = $2 } $1 == "large" { is_lower = $2 > main } END { exit !is_lower }'
}

@test "doctor reports that a packaged node is sandboxed and owns its ports" {
  # The containers are on an overlay file system and may have lower file limits than a host. The doctor reports that correctly.
  run on 1 konsulctl doctor --json
  echo "$output"
  [[ $(jq '[.findings[] | select(.check == "sandbox" or .check == "port") | .verdict] | unique | join(" ")' <<<"$output") == '"ok"' ]]
}

# listen_on ADDRESS...: configures host 1 with these addresses beside that of the load, and restarts it.
listen_on() {
  on 1 sed --in-place "0,/^listen = .*/s//listen = [$(printf '"%s", ' "$@" 127.0.0.1:8500)]/" /etc/konsul/konsul.toml
  on 1 systemctl restart konsul.service
  wait_until "the cluster is healthy" 60 is_well
}

answers() { ip netns exec "$HOSTS_NAME-2" curl --silent --fail --max-time 10 "http://10.77.0.1:$1/health/live" >/dev/null; }

# bats test_tags=gate
@test "a restart alone adds, narrows and removes addresses, and a removal refuses no client of the others" {
  on 1 cp /etc/konsul/konsul.toml /root/konsul.toml
  on 1 sh -c 'cd /etc/systemd/system && mkdir konsul-http.socket.d && printf "[Socket]\nListenStream=10.77.0.1:8600\n" >konsul-http.socket.d/own.conf'
  listen_on 0.0.0.0:80 10.77.0.1:8500
  answers 80 && answers 8500 && answers 8600 || false
  listen_on 127.0.0.1:80
  ! answers 80 && ! answers 8500 && answers 8600 || false
  run on 1 konsulctl doctor
  [[ $output == *"127.0.0.1:80 is held"* && $output == *"10.77.0.1:8600 is open too"* && $output != *"not in the configuration"* ]]
  load_begin 1
  on 1 sh -c 'rm -r /etc/systemd/system/konsul-http.socket.d && cp /root/konsul.toml /etc/konsul/ && systemctl restart konsul'
  wait_until "the cluster is healthy" 60 is_well
  ! answers 8600 || false
  load_end 1
  load_is_whole 1
}

@test "the addresses of the sockets come from the configuration" {
  on 1 sed --in-place 's/^listen = .*/listen = ["127.0.0.1:8500", "10.77.0.1:8500"]/' /etc/konsul/konsul.toml
  printf '\n[https]\nlisten = ["10.77.0.1:8501"]\n' >>"$HOSTS_DIR/1/root/etc/konsul/konsul.toml"
  on 1 systemctl restart konsul.service
  wait_until "the cluster is healthy" 60 is_well
  ip netns exec "$HOSTS_NAME-2" curl --silent --fail "http://10.77.0.1:8500/v1/kv/color?raw&token=$TOKEN" | grep --quiet blue
  on 1 systemctl is-active konsul-https.socket
  on 1 konsulctl ca export >"$BATS_TEST_TMPDIR/ca.pem"
  ip netns exec "$HOSTS_NAME-2" curl --silent --fail --cacert "$BATS_TEST_TMPDIR/ca.pem" "https://10.77.0.1:8501/v1/kv/color?raw&token=$TOKEN" |
    grep --quiet blue
  # The status would report that only one server has this port.
  on 1 sed --in-place '/^\[https\]$/,+1d' /etc/konsul/konsul.toml
  on 1 systemctl restart konsul.service
  wait_until "the cluster is healthy" 60 is_well
}

# bats test_tags=gate
@test "restarting each node in turn under load fails no request" {
  local n
  for n in 1 2 3; do
    load_begin "$n"
    on "$n" konsulctl cluster can-restart --hand-over --wait 1m
    on "$n" systemctl restart konsul.service
    wait_until "the cluster is healthy" 60 is_well
    load_end "$n"
    load_is_whole "$n"
  done
}

# bats test_tags=gate
@test "a service is found by its name through systemd-resolved, and no query is lost while the node restarts" {
  on 1 sed --in-place '/^\[Resolve\]/a DNSSEC=yes' /etc/systemd/resolved.conf
  resolve_names 1
  on 1 resolvectl dnssec | grep '^Global: yes'
  on 1 curl --silent --fail --unix-socket /run/konsul/admin.sock --request PUT http://localhost/v1/catalog/register \
    --data '{"Node":"web-1","Address":"10.1.0.1","Service":{"Service":"web","Port":80}}'
  [[ $(on 1 getent hosts web.service.consul) == "10.1.0.1 "*web.service.consul* ]]
  names_begin
  on 1 konsulctl cluster can-restart --hand-over --wait 1m
  on 1 systemctl restart konsul.service
  wait_until "the cluster is healthy" 60 is_well
  names_end
}

# bats test_tags=gate
@test "a file defines a service, and its name is gone as soon as its unit stops" {
  local began
  printf '[Service]\nExecStart=/bin/sleep 1000\n' >"$HOSTS_DIR/1/root/etc/systemd/system/shop.service"
  on 1 systemctl daemon-reload
  on 1 systemctl start shop.service
  printf 'service {\n  name = "shop"\n  port = 80\n  check {\n    unit = "shop.service"\n  }\n}\n' \
    >"$HOSTS_DIR/1/root/etc/konsul/services.d/shop.hcl"
  on 1 systemctl reload konsul.service
  wait_until "the name is found" 30 on 1 getent hosts shop.service.consul
  on 1 systemctl stop shop.service
  began=$(date +%s%N)
  wait_until "the name is gone" 30 is_unknown shop.service.consul
  echo "gone after $((($(date +%s%N) - began) / 1000000)) ms" >&3
  on 1 systemctl start shop.service
  wait_until "the name is back" 30 on 1 getent hosts shop.service.consul
  echo 'service { prot = 80 }' >"$HOSTS_DIR/1/root/etc/konsul/services.d/shop.hcl"
  run on 1 systemctl reload konsul.service
  [[ $status -eq 1 ]]
  on 1 systemctl is-active konsul.service
  rm "$HOSTS_DIR/1/root/etc/konsul/services.d/shop.hcl"
  on 1 systemctl reload konsul.service
  wait_until "the service is gone with its file" 30 is_unknown shop.service.consul
}

@test "rolling-upgrade: a first node that is unhealthy with the new package gets the old one back, and no other is touched" {
  local leader first n old before=()
  hosts_let_in
  on 1 konsulctl snapshot save --verify --report --to /var/tmp
  make_broken_upgrade 9.0.0-1
  run roll --user nobody
  echo "$output"
  [[ $status -eq 3 && $output == *"no command can be run on 10.77.0.1 as nobody"* ]]

  leader=$(leader_host)
  first=$((leader == 1 ? 2 : 1))
  old=$(program_of "$first")
  for n in 1 2 3; do
    before[n]=$(pid_of "$n")
    load_begin "$n"
  done
  run roll
  echo "$output"
  [[ $status -eq 6 ]]
  [[ $output == *"the service was restarted, but does not become ready"* ]]
  [[ $output == *"n$first runs the old version again and is healthy; no other node was changed"* ]]
  for n in 1 2 3; do
    load_end "$n"
    if [[ $n == "$first" ]]; then
      # The broken program generates no drop-ins, so the rollback has to open added addresses again. That one restart of the socket unit
      # resets the four requests that wait in it.
      jq --exit-status '.reset <= 4 and .failed == 0 and .done > 20' "$BATS_TEST_TMPDIR/load-$n"
    else
      load_is_whole "$n"
    fi
    [[ $(version_of "$n") == "$(own_version)-1" && $(program_of "$n") == "$old" ]]
    [[ $n == "$first" || $(pid_of "$n") == "${before[n]}" ]]
  done
  has_other_pid "$first" "${before[first]}"
  is_well
}

@test "rolling-upgrade: one node after the other, the leader last, under load, and no request fails" {
  local leader n new
  make_upgrade 9.0.0-2
  leader=$(leader_host)
  run roll --user admin --dry-run
  echo "$output"
  [[ $status -eq 0 && $(tail --lines=1 <<<"$output") == "would upgrade n$leader "* ]]
  for n in 1 2 3; do load_begin "$n"; done
  run roll --user admin
  echo "$output"
  [[ $status -eq 0 && $(grep ': upgrading$' <<<"$output" | tail --lines=1) == "n$leader: upgrading" ]]
  new=$(dpkg-deb --fsys-tarfile "$HOSTS_DIR/upgrade.deb" | tar --extract --to-stdout ./usr/bin/konsuld | sha256sum | cut --delimiter=' ' --fields=1)
  for n in 1 2 3; do
    load_end "$n"
    load_is_whole "$n"
    [[ $(version_of "$n") == 9.0.0-2 && $(program_of "$n") == "$new" ]]
  done
  is_well
}

@test "upgrading each node in turn under load fails no request, and no query for a name" {
  local n before
  make_upgrade 9.1.0-1
  names_begin
  for n in 1 2 3; do
    before=$(pid_of "$n")
    load_begin "$n"
    install_deb "$n" "$HOSTS_DIR/upgrade.deb"
    has_other_pid "$n" "$before"
    wait_until "the cluster is healthy" 60 is_well
    load_end "$n"
    load_is_whole "$n"
  done
  names_end
}

@test "three hosts that are upgraded in the same second restart one after the other, and no request fails" {
  local n before=() upgrades=()
  make_upgrade 9.1.0-2
  for n in 1 2 3; do
    before[n]=$(pid_of "$n")
    load_begin "$n"
  done
  for n in 1 2 3; do
    install_deb "$n" "$HOSTS_DIR/upgrade.deb" >"$BATS_TEST_TMPDIR/upgrade-$n" 3>&- &
    upgrades[n]=$!
  done
  for n in 1 2 3; do wait "${upgrades[n]}"; done
  cat "$BATS_TEST_TMPDIR"/upgrade-*
  # On a slow machine, a package may give up after a minute. Then the timer restarts the service.
  for n in 1 2 3; do wait_until "host $n runs the new program" 90 has_other_pid "$n" "${before[n]}"; done
  wait_until "the cluster is healthy" 60 is_well
  for n in 1 2 3; do load_end "$n"; done
  for n in 1 2 3; do load_is_whole "$n"; done
}

# Returns whether the program of the daemon on host $1 was replaced ($2 is 1) or not (0).
has_old_program() { on "$1" konsulctl metrics | grep --quiet "^konsul_program_replaced{.*} $2"; }

@test "a broken version stays on one host: on the others, upgrades and needrestart wait, say why, and are repeated" {
  local before=() n needrestart
  for n in 1 2; do before[n]=$(pid_of "$n"); done
  # The running program no longer exists on the disk, as after the upgrade of a library.
  on 2 cp --preserve=all /usr/bin/konsuld /usr/bin/konsuld.new
  on 2 mv /usr/bin/konsuld.new /usr/bin/konsuld
  run on 2 needrestart -b
  echo "$output"
  [[ $output == *"NEEDRESTART-SVC: konsul.service"* ]]

  make_broken_upgrade 9.2.0-1
  load_begin 1
  run install_deb 3 "$HOSTS_DIR/upgrade.deb"
  echo "$output"
  [[ $status -eq 0 && $output == *"does not become ready"* ]]
  on 2 needrestart -r a >"$BATS_TEST_TMPDIR/needrestart" 2>&1 3>&- &
  needrestart=$!
  make_upgrade 9.2.0-2
  run install_deb 1 "$HOSTS_DIR/upgrade.deb"
  echo "$output"
  [[ $status -eq 0 ]]
  wait "$needrestart"
  cat "$BATS_TEST_TMPDIR/needrestart"
  [[ $output == *"not healthy: n3"* && $output == *"systemctl restart konsul"* ]]
  grep 'not healthy: n3' "$BATS_TEST_TMPDIR/needrestart"
  for n in 1 2; do [[ $(pid_of "$n") == "${before[n]}" ]]; done
  load_end 1
  load_is_whole 1
  has_old_program 1 1

  install_deb 3 "$HOSTS_DIR/upgrade.deb"
  wait_until "the cluster is healthy" 60 is_well
  run on 2 needrestart -r a
  echo "$output"
  has_other_pid 2 "${before[2]}"
  wait_until "the cluster is healthy" 60 is_well
  # The timer does this after 5 minutes.
  on 1 systemctl is-active konsul-restart.timer
  # A mistake that was never applied would keep the service from starting.
  on 1 sed --in-place '1i mistyped = 1' /etc/konsul/konsul.toml
  run on 1 konsulctl cluster can-restart
  [[ $status -eq 1 && $output == "no: the configuration has a mistake"*mistyped* ]]
  run on 1 /usr/libexec/konsul/restart-safely
  [[ $output == *"the configuration has a mistake"*mistyped* && $(pid_of 1) == "${before[1]}" ]]
  on 1 sed --in-place 1d /etc/konsul/konsul.toml
  # The next start has a group that the running process lacks.
  on 1 sh -c 'chgrp staff /etc/konsul/konsul.toml && chmod 640 /etc/konsul/konsul.toml'
  run on 1 konsulctl cluster can-restart
  [[ $status -eq 1 && $output == *"Permission denied"* ]]
  on 1 usermod --append --groups staff konsul
  on 1 systemctl start konsul-restart.service
  has_other_pid 1 "${before[1]}"
  wait_until "the cluster is healthy" 60 is_well
  on 1 chmod 644 /etc/konsul/konsul.toml
  has_old_program 1 0
}

# bats test_tags=gate
@test "a host returns to its cluster after a power cut and after a reboot" {
  local before
  host_stop 2
  host_boot 2
  wait_until "the cluster is healthy" 90 is_well
  [[ $(on 2 konsulctl kv get color) == blue ]]
  before=$(init_of 3)
  # PID 1 may be gone before it answers.
  on 3 systemctl reboot || true
  wait_until "host 3 has rebooted" 90 has_rebooted 3 "$before"
  wait_until "the cluster is healthy" 90 is_well
  [[ $(on 3 konsulctl kv get color) == blue ]]
}

@test "a frozen process is restarted" {
  local before
  before=$(pid_of 2)
  on 2 kill -STOP "$before"
  wait_until "host 2 has another process" 15 has_other_pid 2 "$before"
  wait_until "the cluster is healthy" 60 is_well
  wait_logged 2 'Watchdog timeout'
}

@test "a killed daemon restarts without rebuilding its state" {
  local before
  before=$(pid_of 2)
  on 2 kill -KILL "$before"
  wait_until "host 2 has another process" 15 has_other_pid 2 "$before"
  wait_until "the cluster is healthy" 60 is_well
  on 2 journalctl "_PID=$(pid_of 2)" --output=cat | lacks 'the state is rebuilt'
}

@test "a stalled thread causes a restart of the process" {
  local thread before
  for thread in log-writer apply; do
    before=$(pid_of 2)
    thread_stall 2 "$thread"
    wait_until "host 2 has another process" 15 has_other_pid 2 "$before"
    wait_logged 2 'a thread makes no progress'
    wait_until "the cluster is healthy" 60 is_well
  done
}

@test "a slow disk alone causes no restart" {
  [[ -d $HOSTS_DIR/2/disk ]] || skip "no loop device here"
  local before
  before=$(pid_of 2)
  load_begin 1
  disk_freeze 2
  wait_until "host 2 reports that its disk is slow" 30 has_status 2 "slow disk"
  sleep 20 # twice the timeout of the watchdog
  disk_thaw 2
  load_end 1
  wait_until "the cluster is healthy" 60 is_well
  [[ $(pid_of 2) == "$before" ]]
}

@test "a journal that blocks for a minute delays no request, and dropped lines are reported" {
  local journald daemon
  journald=$(on 1 systemctl show --property=MainPID --value systemd-journald.service)
  daemon=$(pid_of 1)
  on 1 kill -STOP "$journald"
  # This writes far more lines than can be buffered.
  printf '\n[log]\nlevel = "debug"\n' >>"$HOSTS_DIR/1/root/etc/konsul/konsul.toml"
  on 1 kill -HUP "$daemon"
  PAUSE=0 load_begin 1
  sleep 60 # the test checks the behaviour during this minute
  on 1 kill -CONT "$journald"
  load_end 1
  on 1 sed --in-place 's/^level = .*/level = "info"/' /etc/konsul/konsul.toml
  on 1 kill -HUP "$daemon"
  load_is_whole 1
  # A request that waits for the journal would wait until the end of the minute.
  jq --exit-status '.gap_ms < 30000' "$BATS_TEST_TMPDIR/load-1"
  wait_logged 1 'the journal accepted no lines for some time: [0-9]* log lines were dropped'
  on 1 konsulctl metrics | grep --quiet '^konsul_log_dropped_lines_total{.*} [1-9]'
}

@test "a node whose configuration is wrong, or that was removed, stays stopped while clients connect" {
  local config=$HOSTS_DIR/3/root/etc/konsul/konsul.toml
  cp "$config" "$BATS_TEST_TMPDIR/konsul.toml"
  echo 'listen_on = "nowhere"' >>"$config"
  run on 3 systemctl restart konsul.service
  [[ $status -ne 0 ]]
  stays_stopped 3
  wait_logged 3 'unknown key .http.listen_on'
  cp "$BATS_TEST_TMPDIR/konsul.toml" "$config"
  on 3 systemctl start konsul.service
  wait_until "the cluster is healthy" 60 is_well

  # The remaining two nodes tolerate no failure, so the command needs a confirmation.
  on 1 konsulctl cluster remove n3 --force
  stays_stopped 3
  on 3 find /var/lib/konsul -mindepth 1 -delete
  on 3 systemctl start konsul.service
  wait_until "host 3 waits for a command" 30 has_status 3 "waiting for"
  on 1 konsulctl cluster generate-token | on 3 konsulctl cluster join -
  wait_until "the cluster is healthy" 60 is_well
}

@test "a host joins by a credential, which other users cannot read, and takes a new one at a restart" {
  local wrong right secret pid
  # The remaining two nodes tolerate no failure, so the command needs a confirmation.
  on 3 konsulctl cluster leave --force
  wait_until "host 3 has stopped" 30 is_stopped 3
  on 3 find /var/lib/konsul -mindepth 1 -delete
  wrong=$(on 1 konsulctl cluster generate-token)
  on 1 konsulctl cluster revoke-token "$(cut --delimiter=. --fields=2 <<<"$wrong")"
  mkdir -p "$HOSTS_DIR/3/root/etc/systemd/system/konsul.service.d"
  printf '[Service]\nLoadCredential=join-token:/root/join.token\n' >"$HOSTS_DIR/3/root/etc/systemd/system/konsul.service.d/join.conf"
  install --mode=0600 <(echo "$wrong") "$HOSTS_DIR/3/root/root/join.token"
  on 3 systemctl daemon-reload
  on 3 systemctl start --no-block konsul.service
  wait_until "host 3 reports that its token is not valid" 30 has_status 3 "not admitted yet"

  right=$(on 1 konsulctl cluster generate-token)
  install --mode=0600 <(echo "$right") "$HOSTS_DIR/3/root/root/join.token"
  on 3 systemctl restart konsul.service
  wait_until "the cluster is healthy" 60 is_well

  pid=$(pid_of 3)
  for secret in "$(cut --delimiter=. --fields=3 <<<"$wrong")" "$(cut --delimiter=. --fields=3 <<<"$right")"; do
    [[ ${#secret} -gt 16 ]]
    on 3 systemctl show konsul.service | lacks "$secret"
    on 3 cat "/proc/$pid/environ" "/proc/$pid/cmdline" | lacks "$secret"
    on 3 journalctl --output=export | lacks "$secret"
  done
  run on 3 setpriv --reuid=65534 --regid=65534 --clear-groups cat /run/credentials/konsul.service/join-token
  [[ $status -ne 0 ]]
  on 3 rm /etc/systemd/system/konsul.service.d/join.conf
  on 3 systemctl daemon-reload
}

# bats test_tags=gate
@test "Install for production: encrypted backups in a bucket, notifications and an agent, in ten commands and without an edited file" {
  local n recipient
  host_make 4
  HOSTS=4 hosts_user /dev/null
  download 4 "$(echo "$PACKAGES"/konsul_*.deb)"
  bucket_begin
  chat_begin
  type_section "Store backups off-host" age-keygen
  recipient=$(age-keygen -y "$(home 4)/konsul-backup.key")
  export EXAMPLES
  EXAMPLES="s|https://s3.example.net|$(jq --raw-output .endpoint "$HOSTS_DIR/s3.told")|; s/age1…/$recipient/"
  bucket_keys | to_clipboard
  type_section "Store backups off-host"
  chat_url | to_clipboard
  type_section "Get notified"
  for n in 1 2 3; do grep "a test message of Konsul on n$n" "$HOSTS_DIR/chat"; done
  type_section "Add applications"
  guide_end
  [[ $(grep --count --extended-regexp '^(n[123]|servers)\$ ' "$REPO/daemon/docs/production.md") -le 11 ]]
  # The commands of the last section.
  copy konsul-backup.key 4 1
  as_alice 1 "sudo /usr/share/konsul/scripts/restore s3://backups/konsul --identity konsul-backup.key --dry-run"
}

# bats test_tags=gate
@test "a backup from the bucket restores a deleted key" {
  local index
  on 1 konsulctl kv put invoice 42
  as_alice 1 "sudo konsulctl snapshot backup"
  index=$(on 1 konsulctl snapshot status --json | jq .saved.index)
  on 1 konsulctl kv delete invoice
  as_alice 1 "sudo /usr/share/konsul/scripts/restore s3://backups/konsul --at-index $index --identity konsul-backup.key --yes"
  [[ $(on 2 konsulctl kv get invoice) == 42 ]]
  wait_until "the cluster is healthy" 60 is_well
}

# bats test_tags=gate
@test "a unit runs on one of two hosts, stays through an upgrade of Konsul, and moves when its host reboots" {
  local before
  standby_begin 4
  wait_until "host 4 runs the worker" 30 runs_worker 4
  standby_begin 1
  wait_until "host 1 is the standby" 30 is_standby 1
  ! runs_worker 1 || false
  # That is all that an upgrade does to the process of konsulctl.
  on 4 sh -c 'cp --preserve=all /usr/bin/konsulctl /usr/bin/konsulctl.new && mv /usr/bin/konsulctl.new /usr/bin/konsulctl'
  on 4 needrestart -b | lacks worker
  before=$(init_of 4)
  # PID 1 may be gone before it answers.
  on 4 konsulctl reboot || true
  # Polling inside of the host would delay the end of its shutdown.
  wait_until "host 4 has stopped" 60 is_gone "$before"
  wait_until "host 1 runs the worker" 30 runs_worker 1
  wait_until "host 4 has rebooted" 60 has_rebooted 4 "$before"
  wait_until "host 4 is the standby" 30 is_standby 4
  ! runs_worker 4 || false
  standby_end 4
  standby_end 1
}

@test "access control: from open to enforced with three commands, under load, and no client is refused" {
  local TOKEN n
  TOKEN=$(</proc/sys/kernel/random/uuid)
  export TOKEN
  on 1 konsulctl acl disable
  for n in 1 2 3; do load_begin "$n"; done
  names_begin
  on 1 konsulctl acl enable --watch
  wait_until "host 2 has seen what it would refuse" 30 lacks_key 2 load/
  on 2 konsulctl acl refusals --as-policy | on 1 konsulctl acl policy write load -
  # The secret is the one that the program already uses.
  on 1 konsulctl acl token create --policy load --secret-file - <<<"$TOKEN"
  on 1 konsulctl acl enable
  # Clients without a token can no longer write.
  on 2 bash -c '! curl --fail --silent --request PUT --data x http://127.0.0.1:8500/v1/kv/load/other'
  names_end
  for n in 1 2 3; do load_end "$n"; done
  for n in 1 2 3; do load_is_whole "$n"; done
}

lacks_key() { on "$1" konsulctl acl refusals | grep --quiet "key:write $2"; }

has_heard_three() { on 4 promtool query instant http://localhost:9090 cluster:konsul_members_heard:count | grep ' => 3 @'; }

# bats test_tags=gate
@test "when two servers stop, Debian's Prometheus and Alertmanager deliver an alert to a webhook" {
  local n commands
  install_prometheus 4
  webhooks_begin 4 "$BATS_TEST_TMPDIR/alerts"
  for n in 1 2 3; do
    on "$n" tee --append /etc/konsul/konsul.toml <<<$'[https]\nlisten = ["0.0.0.0:8501"]'
    on "$n" systemctl restart konsul
    wait_until "the cluster is healthy" 60 is_well
  done
  on 4 install --mode=640 --group=prometheus /usr/share/konsul/grafana/alertmanager.example.yml /etc/prometheus/alertmanager.yml
  on 4 systemctl restart prometheus-alertmanager
  commands=$(awk '/^## / { is_in = $0 == "## Set up Prometheus" } is_in && sub(/^\$ /, "") && ++count <= 3' "$REPO/grafana/README.md")
  as_alice 4 "set -eo pipefail; $commands"
  wait_until "Prometheus has scraped three servers" 120 has_heard_three
  for n in 2 3; do on "$n" systemctl stop konsul.service 'konsul-*.socket'; done
  wait_until "the pager has the alert" 180 grep '^/pager .*"status":"firing".*KonsulNoLeader.*/ui/runbooks/no-leader.md' "$BATS_TEST_TMPDIR/alerts"
  for n in 2 3; do on "$n" systemctl start konsul; done
  wait_until "the cluster is healthy" 60 is_well
}
