#!/usr/bin/env bats
# The scripts that the packages run as root on a host, with fake versions of systemctl and konsulctl that only record their arguments.

setup() {
  cd "$BATS_TEST_DIRNAME/../.." || return
  mkdir "$BATS_TEST_TMPDIR/bin"
  said=$BATS_TEST_TMPDIR/said
  # shellcheck disable=SC2016 # the stand-ins' own
  stand_in systemctl '[ "$1" != show ] || echo 2 3 5'
  stand_in konsulctl 'echo "yes: it may"'
  PATH=$BATS_TEST_TMPDIR/bin:$PATH
}

# stand_in NAME WHAT: creates a program that records its arguments, and then runs WHAT.
stand_in() {
  # shellcheck disable=SC2016 # the stand-in's own
  printf '#!/bin/sh\necho "%s $*" >>"%s"\n%s\n' "$1" "$said" "$2" >"$BATS_TEST_TMPDIR/bin/$1"
  chmod +x "$BATS_TEST_TMPDIR/bin/$1"
}

@test "an upgrade asks the daemon of this host, whatever server the environment names" {
  KONSUL_HTTP_ADDR=http://127.0.0.1:1 CONSUL_HTTP_ADDR=http://127.0.0.1:1 run packaging/restart-safely
  cat "$said"
  [[ $status -eq 0 ]]
  grep --quiet '^konsulctl --server unix:///run/konsul/admin.sock .*cluster can-restart' "$said"
}

@test "a timer repeats a restart that the cluster does not allow, until the old binary no longer runs" {
  local program=$BATS_TEST_TMPDIR/program old
  stand_in konsulctl 'echo "no: without n1, 1 of 3 voters would be healthy"; exit 1'
  run packaging/restart-safely
  [[ $status -eq 0 && $output == *"still running"*"1 of 3 voters"*"every 5 minutes"* ]]
  grep --quiet '^systemctl restart konsul-restart.timer$' "$said"

  # The program of this shell is the installed one.
  # shellcheck disable=SC2016 # expanded by the stand-in
  stand_in systemctl '[ "$1" != show ] || echo '$$
  : >"$said"
  run packaging/restart-safely --deferred
  [[ $status -eq 0 && -z $output ]]
  ! grep --quiet '^konsulctl' "$said" || return 1

  cp "$(command -v sleep)" "$program"
  "$program" 60 3>&- &
  old=$!
  until [[ $(readlink "/proc/$old/exe") == "$program" ]]; do sleep 0.01; done
  rm "$program"
  # shellcheck disable=SC2016 # expanded by the stand-in
  stand_in systemctl '[ "$1" != show ] || echo '$old
  run packaging/restart-safely --deferred
  kill "$old"
  grep --quiet '^konsulctl .*cluster can-restart' "$said"
  grep --quiet '^systemctl restart konsul-restart.timer$' "$said"
}

@test "the sockets are closed after an exit code that a restart cannot fix, and after no other one" {
  local ended
  for ended in exited:0 exited:1 killed:TERM killed:3 exited:130; do
    EXIT_CODE=${ended%:*} EXIT_STATUS=${ended#*:} run packaging/close-sockets
    [[ $status -eq 0 && -z $output ]]
    ! grep --quiet 'systemctl stop' "$said" || return 1
  done
  EXIT_CODE=exited EXIT_STATUS=3 run packaging/close-sockets
  [[ $status -eq 0 && $output == *"exit code 3"*"systemctl start konsul"* ]]
  [[ $(tail --lines=1 "$said") == "systemctl stop --no-block konsul-http.socket konsul-https.socket konsul-rpc.socket konsul-dns.socket konsul-admin.socket" ]]
}

@test "on a host of Consul the first installation starts nothing, unless Konsul has ports of its own" {
  stand_in systemctl 'echo enabled'
  stand_in konsuld "echo 'listen = [\"127.0.0.1:8500\"]'"
  run packaging/beside-consul
  [[ $status -eq 0 && $output == *"Consul is enabled"*migrate-from-consul.md*"systemctl enable --now konsul"* ]]
  stand_in konsuld "echo 'listen = [\"127.0.0.1:18500\"]'"
  run packaging/beside-consul
  [[ $status -eq 1 && -z $output ]]
}

# Runs the upgrade from 0.1.0 on a host of Consul. `$1` is true or false: whether Konsul runs. $2 is the answer about its cluster, which the
# running daemon gives, or else the data.
upgrade_beside_consul() {
  local asked=konsuld
  [[ $1 == false ]] || asked=konsulctl
  : >"$said"
  echo "$2" >"$BATS_TEST_TMPDIR/answer"
  # shellcheck disable=SC2016 # expanded by the stand-in
  stand_in systemctl 'case "$*" in *is-enabled*) echo enabled ;; *is-active*) '"$1"' ;; esac'
  # shellcheck disable=SC2016 # expanded by the stand-in
  stand_in konsuld 'case $1 in --print-config) cat '"$BATS_TEST_TMPDIR/config"' ;; data) cat '"$BATS_TEST_TMPDIR/answer"' ;; esac'
  stand_in konsulctl "cat $BATS_TEST_TMPDIR/answer"
  run packaging/beside-consul --upgrade
  cat "$said"
  grep --quiet "^$asked .*\(cluster status --json\|data inspect\)$" "$said"
}

@test "after an upgrade on a host of Consul the units are off, unless the host may be a member" {
  local runs answer
  stand_in sleep true
  cat >"$BATS_TEST_TMPDIR/config" <<'END'
[peer]
listen = "0.0.0.0:8300" # default

[http]
listen = ["127.0.0.1:8500"] # /etc/konsul/konsul.toml:22

[storage]
data_dir = "/var/lib/konsul" # default
END
  for runs in true false; do
    for answer in '  "cluster_id": "0b9c53cd-0f4c-4a6e-8a3f-6d1b7a1f2c11",' "data directory /var/lib/konsul is in use by another konsuld" ""; do
      upgrade_beside_consul $runs "$answer"
      [[ $status -eq 1 && -z $output ]]
      ! grep --quiet 'systemctl .*\(disable\|stop\)' "$said" || return 1
    done
    upgrade_beside_consul $runs '  "cluster_id": "",'
    [[ $status -eq 0 && $output == *"Consul is enabled"* ]]
    grep --quiet '^systemctl --no-reload disable konsul.service konsul-http.socket .*konsul-verify.timer$' "$said"
  done
  upgrade_beside_consul false $'  "cluster_id": "",\n  "damage": "a bit is wrong",'
  [[ $status -eq 1 && -z $output ]]
  upgrade_beside_consul false "/var/lib/konsul contains no log of a node; is it the data directory (\`storage.data_dir\`)?"
  [[ $status -eq 0 ]]
}

@test "an upgrade from 0.1.0 keeps the whole log where there is one" {
  local root=$BATS_TEST_TMPDIR/root before
  upgrade() { DPKG_ROOT=$root sh packaging/debian/konsul.preinst upgrade "$1" && find "$root/etc/systemd" -name keep-whole-log.conf | wc --lines; }
  mkdir --parents "$root/etc/systemd/system" "$root/etc/konsul" "$root/mnt/backups/c/e0/log"
  [[ $(upgrade 0.1.0-1) -eq 0 ]]
  echo 'KONSUL_BACKUP_TO="/mnt/backups"' >"$root/etc/konsul/backup.conf"
  touch "$root/mnt/backups/c/e0/log/1-2-3-4.kls"
  for before in 0.2.0-1:0 0.1.0-1:2; do [[ $(upgrade "${before%:*}") -eq ${before#*:} ]]; done
}

@test "the backup directory is created or taken over for the user konsul, unless others use it" {
  local dir=$BATS_TEST_TMPDIR/backups to
  stand_in install true
  stand_in chown true
  KONSUL_BACKUP_TO=$dir packaging/backup-folder
  grep --quiet "^install --directory --owner=konsul .* $dir\$" "$said"
  mkdir --parents "$dir/lost+found"
  KONSUL_BACKUP_TO=$dir packaging/backup-folder
  [[ $(id --user) -ne 0 ]] || grep --quiet "^chown --no-dereference konsul:konsul $dir\$" "$said"
  : >"$said"
  touch "$dir/file"
  for to in "$dir" /var/lib/konsul-backup s3://bucket/prefix ""; do KONSUL_BACKUP_TO=$to packaging/backup-folder; done
  [[ ! -s $said ]]
  for to in /home/me/backups backups; do
    KONSUL_BACKUP_TO=$to run packaging/backup-folder
    [[ $status -eq 3 && $output == *"KONSUL_BACKUP_TO=$to"* ]]
  done
}
