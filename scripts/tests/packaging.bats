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

@test "no holder is touched if the scripts of 1.1.0 ask for that at an upgrade" {
  stand_in find true
  packaging/stop-holder-units
  packaging/stop-holder-units failover
  [[ ! -e $said ]]
}

# install_deb VERSION: lets dpkg install a small package below $root, without a terminal for questions. Its konsul.toml and backup.conf contain
# the version. Before 2.0.0 they are conffiles, and from then on the package has the scripts of this tree.
install_deb() {
  local tree=$BATS_TEST_TMPDIR/deb-$1 files=etc/konsul script
  root=$BATS_TEST_TMPDIR/root
  mkdir --parents "$root"/var/lib/{misc,dpkg} "$tree"/{DEBIAN,etc/konsul}
  printf '%s\n' "Package: konsul" "Version: $1" "Architecture: all" "Maintainer: Test <test@localhost>" "Description: test" >"$tree/DEBIAN/control"
  if [[ $1 == [01].* ]]; then
    printf '/etc/konsul/%s\n' konsul.toml backup.conf >"$tree/DEBIAN/conffiles"
  else
    files=usr/share/konsul/$files
    for script in preinst postinst postrm; do install "packaging/debian/konsul.$script" "$tree/DEBIAN/$script"; done
    sed --in-place -e '/^@BEFORE_UPGRADE@$/{r packaging/before-upgrade' -e 'd}' "$tree/DEBIAN/preinst"
  fi
  mkdir --parents "$tree/$files"
  echo "toml $1" >"$tree/$files/konsul.toml"
  echo "conf $1" >"$tree/$files/backup.conf"
  chmod -R u=rwX,go=rX "$tree"
  dpkg-deb --root-owner-group --build "$tree" "$tree.deb" >/dev/null
  dpkg --root="$root" --log=/dev/null --force-script-chrootless --force-not-root --install "$tree.deb" </dev/null
}

etc_has() { [[ $(cat "$root"/etc/konsul/* | xargs) == "$1" ]]; }

@test "the .deb refuses an upgrade from before 1.1.0, and says what to do" {
  install_deb 1.0.0-1
  run install_deb 2.0.0-1
  [[ $status -ne 0 && $output == *"cannot upgrade version 1.0.0-1. First upgrade"*"to 1.1.0"* ]]
  [[ $(dpkg-query --root="$root" --show --showformat='${Version} ${Status}' konsul) == "1.0.0-1 install ok installed" ]]
}

# put_in_root PATH LINE...
put_in_root() { printf '%s\n' "${@:2}" | install -D --mode=644 /dev/stdin "$root/$1"; }

@test "the .deb refuses an upgrade that would break a unit, and names the unit and the step" {
  local units=etc/systemd/system
  install_deb 1.1.0-1
  put_in_root $units/old.service.d/lock.conf '[Unit]' 'Wants=konsul-lock@%N.service'
  put_in_root $units/main.service '[Service]' "ExecStart=/usr/bin/konsulctl lock main/lock \\" '  --standby -- main'
  put_in_root $units/ready.service '[Service]' Type=notify 'ExecStart=konsulctl lock ready/lock -- ready'
  put_in_root $units/konsul-failover@slow.service.d/override.conf '[Service]' 'ExecStart=konsulctl lock slow --standby --unit %i.service'
  put_in_root $units/plain.service '[Service]' '# Wants=konsul-lock@plain.service' 'ExecStart=konsulctl lock jobs/a -- a --standby'
  put_in_root $units/pair.service.d/lock.conf '[Unit]' 'Wants=konsul-failover@%N.service'
  run install_deb 2.0.0-1
  [[ $status -ne 0 && $output == *'old.service uses konsul-lock@'*'"Convert a pair"'* ]]
  [[ $output == *"konsul-failover@slow.service has its own ExecStart="* ]]
  [[ $output == *"main.service has konsulctl lock as"* && $output == *"ready.service has konsulctl lock as"* ]]
  [[ $output != *plain.service* && $output != *pair.service* && ! -e $root/var/lib/konsul-lock ]]
  [[ $(dpkg-query --root="$root" --show --showformat='${Version} ${Status}' konsul) == "1.1.0-1 install ok installed" ]]
  rm -r "$root/$units"/{old.service.d,main.service,ready.service,konsul-failover@slow.service.d}
  install_deb 2.0.0-1
}

@test "an upgrade of the .deb from 1.1.0 records the key of each pair" {
  local name state=var/lib/konsul-lock
  install_deb 1.1.0-1
  for name in web php8.2-fpm 'app@a\x2db' pool@; do
    put_in_root "usr/local/lib/systemd/system/$name.service.d/lock.conf" "$(<packaging/failover.conf)"
  done
  put_in_root etc/konsul/failover-php8.2-fpm.conf GRACE=1m 'KEY="php/lock"'
  put_in_root etc/konsul/failover-pool@one.conf KEY=one/lock
  put_in_root run/konsul-lock/php8.2-fpm/environment KONSUL_LOCK_KEY=php/earlier
  put_in_root $state/web.service.failed cause
  install_deb 2.0.0-1
  install_deb 1.1.0-1
  install_deb 2.0.0-1
  cd "$root/$state"
  [[ $(<web.service.keys) == konsul/locks/web && ! -e web.service.failed ]]
  [[ $(<php8.2-fpm.service.keys) == $'php/lock\nphp/earlier' ]]
  [[ $(<'app@a\x2db.service.keys') == 'konsul/locks/app@a\x2db' ]]
  [[ $(<pool@one.service.keys) == one/lock ]]
}

@test "upgrades and rollbacks of the .deb keep an edited file, renew the others, and ask nothing" {
  install_deb 1.1.0-1
  echo edited >"$root/etc/konsul/konsul.toml"
  chmod 0640 "$root/etc/konsul/backup.conf"
  install_deb 2.0.0-1
  etc_has "conf 2.0.0-1 edited"
  install_deb 1.1.0-1
  etc_has "conf 2.0.0-1 edited"
  install_deb 2.1.0-1
  etc_has "conf 2.1.0-1 edited"
  [[ $(stat --format=%a "$root/etc/konsul/backup.conf") == 640 ]]
  rm "$root/etc/konsul/backup.conf"
  install_deb 2.2.0-1
  etc_has edited
}

@test "a first installation of the .deb keeps a prepared file, and goes back to 1.1.0 without a question" {
  mkdir --parents "$BATS_TEST_TMPDIR/root/etc/konsul"
  echo prepared >"$BATS_TEST_TMPDIR/root/etc/konsul/konsul.toml"
  install_deb 2.0.0-1
  etc_has "conf 2.0.0-1 prepared"
  install_deb 1.1.0-1
  etc_has "conf 2.0.0-1 prepared"
  install_deb 2.1.0-1
  etc_has "conf 2.1.0-1 prepared"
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
