#!/usr/bin/env bats
# `can-restart` says yes exactly when systemd then starts the node, on a host of each kind. `scripts/test install` runs it.

load hosts

DROP_IN=/etc/systemd/system/konsul.service.d/test.conf
TOKEN=Environment=KONSUL_HTTP_DEFAULT_TOKEN_FILE

setup_file() {
  local n
  export HOSTS="1 2" HARDENED=2
  hosts_up kc
  for n in $HOSTS; do
    cp "$PACKAGES"/konsul_*.deb "$HOSTS_DIR/$n/root/root/konsul.deb"
    on "$n" dpkg --install /root/konsul.deb
    wait_until "host $n answers" 20 is_alive "$n"
    on "$n" konsulctl cluster init
    on "$n" sh -ec ': >/etc/empty; echo secret | tee /etc/staff.token /etc/konsul.token /home/token /root/token
      chgrp staff /etc/staff.token; chmod 640 /etc/staff.token; chown konsul /etc/konsul.token; chmod 600 /etc/konsul.token /root/token'
  done
}

# The tests of this file do not depend on each other.
setup() { :; }

# edit_unit HOST SETTING...
edit_unit() {
  printf '%s\n' '[Service]' "${@:2}" | on "$1" install -D --mode=644 /dev/stdin $DROP_IN
  on "$1" systemctl daemon-reload
}

# predicts ANSWER SETTING...: checks the answer of can-restart, which is a pattern, against a real restart with these settings.
predicts() {
  local n before answer
  for n in $HOSTS; do
    edit_unit "$n" "${@:2}"
    before=$(pid_of "$n")
    answer=$(on "$n" konsulctl cluster can-restart) || true
    echo "n$n with ${*:2}: $answer"
    # shellcheck disable=SC2053 # a pattern
    [[ $answer == $1 && $(pid_of "$n") == "$before" ]]
    run on "$n" systemctl restart konsul
    [[ "${answer%%:*} $status" == "yes 0" || "${answer%%:*} $status" == "no 1" ]]
    [[ $status -ne 0 ]] || continue
    edit_unit "$n"
    on "$n" systemctl restart konsul
  done
}

@test "the check has the user and the groups of the next start" {
  predicts 'yes*' Group=staff "$TOKEN=/etc/staff.token"
  predicts 'no*Permission denied*' "$TOKEN=/etc/staff.token"
  predicts 'yes*' SupplementaryGroups=staff "$TOKEN=/etc/staff.token"
  predicts 'no*Permission denied*' User=daemon "$TOKEN=/etc/konsul.token"
  predicts 'yes*' User=daemon
  predicts 'yes*'
}

@test "the check has the sandbox, the variables, the conditions and the command line of the next start" {
  predicts 'no*/home/token*' "$TOKEN=/home/token"
  predicts 'no*environment files*' EnvironmentFile=/etc/absent
  predicts 'yes*' EnvironmentFile=-/etc/absent 'ExecStartPre=+/bin/mkdir /run/only-once'
  predicts 'no*n7*' ExecStart= 'ExecStart=/bin/sh -c "exec konsuld --node-name n7"' ExecPaths=/usr/bin
  predicts 'no*' '[Unit]' AssertPathExists=/absent
}

@test "the check has the directories and the limits of the next start, and finds programs that cannot be executed" {
  predicts 'no*cannot write to /srv*' Environment=KONSUL_STORAGE_DATA_DIR=/srv/data
  predicts 'yes*' CacheDirectory=konsul
  predicts 'no*LimitAS*' LimitAS=4G
  predicts 'no*not executable*' ExecStartPre=+/absent
  predicts 'no*not executable*' ExecStartPost=/bin/true
  predicts 'yes*' ExecStartPre=-/absent ExecStartPost=/bin/true ExecPaths=/bin/true
}

# configure HOST LINE...
configure() {
  printf '%s\n' "${@:2}" | on "$1" tee /etc/konsul/konsul.toml
  on "$1" systemctl daemon-reload
}

@test "a new address needs no privileges of the service" {
  local n
  for n in $HOSTS; do
    edit_unit "$n"
    configure "$n" "dns.listen = ['127.0.0.1:53']"
    on "$n" sh -ec "konsulctl cluster can-restart; systemctl restart konsul; konsulctl cluster can-restart"
    configure "$n" "http.listen = ['0.0.0.0:8500']"
    on "$n" konsulctl cluster can-restart
    configure "$n"
    on "$n" sh -ec "systemctl stop konsul.service 'konsul-*.socket'; systemctl start konsul"
  done
}

@test "a unit that systemd cannot load prevents a restart, and what was not checked is named" {
  local n
  for n in $HOSTS; do
    edit_unit "$n" ExecStart=/usr/bin/konsuld
    run on "$n" konsulctl cluster can-restart
    [[ $status -eq 1 && $output == *"konsul.service is bad-setting"* ]]
    edit_unit "$n" '[Unit]' Requires=absent.service
    run on "$n" konsulctl cluster can-restart
    [[ $status -eq 1 && $output == *"absent.service is not-found"* ]]
    edit_unit "$n" ExecStartPre=+/bin/false
    on "$n" konsulctl cluster can-restart 2>&1 | grep "left out the unit's ExecStartPre="
    edit_unit "$n"
    on "$n" konsulctl --server 127.0.0.1:8500 cluster can-restart 2>&1 | grep "was not checked"
    [[ $(on "$n" konsulctl cluster can-restart 2>&1) != *Note* ]]
    on "$n" touch "${DROP_IN%/*}/new.conf"
    run on "$n" konsulctl cluster can-restart
    [[ $status -eq 0 && $output == *"systemctl daemon-reload"* ]]
    on "$n" sh -c "rm ${DROP_IN%/*}/new.conf && systemctl daemon-reload"
  done
}

@test "the check has the credentials of the next start" {
  predicts 'no*CREDENTIALS*' LoadCredential=token:/root/absent
  predicts 'no*konsul.service/token*' "$TOKEN=/run/credentials/konsul.service/token"
  predicts 'yes*' LoadCredential=token:/root/token "$TOKEN=/run/credentials/konsul.service/token"
  predicts 'no*token*' LoadCredential=token:/etc/empty "$TOKEN=%d/token"
}

@test "another data directory prevents a restart, and an edit without a reload is named" {
  local n
  for n in $HOSTS; do
    edit_unit "$n" Environment=KONSUL_STORAGE_DATA_DIR=/var/lib/konsul/other
    run on "$n" konsulctl cluster can-restart
    [[ $status -eq 1 && $output == *"not the directory that the node uses"* ]]
    on "$n" sed --in-place /^Environment/d $DROP_IN
    run on "$n" konsulctl cluster can-restart
    [[ $status -eq 0 && $output == *"systemctl daemon-reload"* ]]
    on "$n" systemctl daemon-reload
    on "$n" systemctl --no-reload enable konsul-reboot.timer
    on "$n" konsulctl cluster can-restart
  done
}

@test "doctor finds the reason why a stopped node does not start" {
  edit_unit 2 "$TOKEN=/etc/staff.token"
  on 2 systemctl stop konsul.service 'konsul-*.socket'
  run on 2 konsulctl doctor
  [[ $output == *"/etc/staff.token"*"Permission denied"* ]]
  edit_unit 2
  on 2 systemctl start konsul
}

# issue HOST OFFSET: gives the host a certificate for 30 days, which began this long ago.
issue() {
  faketime -f "$2" openssl req -x509 -nodes -newkey ed25519 -days 30 -subj "/CN=n$1" -CA "$BATS_TEST_TMPDIR/ca.pem" \
    -CAkey "$BATS_TEST_TMPDIR/ca.key" -addext basicConstraints=CA:FALSE -addext "subjectAltName=DNS:n$1" \
    -keyout "$HOSTS_DIR/$1/root/root/key" -out "$HOSTS_DIR/$1/root/root/cert" 2>/dev/null
}

reports() { [[ $(on "$1" konsulctl status) == *"$2"* ]]; }

@test "a certificate that is a credential is renewed by the restart that the warning asks for" {
  local n dir=/run/credentials/konsul.service
  faketime -f -40d openssl req -x509 -nodes -newkey ed25519 -days 365 -subj /CN=ca -keyout "$BATS_TEST_TMPDIR/ca.key" \
    -out "$BATS_TEST_TMPDIR/ca.pem" 2>/dev/null
  for n in $HOSTS; do
    on "$n" install --mode=644 /dev/stdin /etc/ca.pem <"$BATS_TEST_TMPDIR/ca.pem"
    issue "$n" -29d
    edit_unit "$n" LoadCredential={cert:/root/cert,key:/root/key} \
      Environment=KONSUL_TLS_{CERT_FILE=$dir/cert,KEY_FILE=$dir/key,CA_FILE=/etc/ca.pem}
    on "$n" systemctl restart konsul
    wait_until "the status asks for a restart" 30 reports "$n" "and then restart the node"
    issue "$n" -31d
    run on "$n" konsulctl cluster can-restart
    [[ $status -eq 1 && $output == *expired* ]]
    issue "$n" -1d
    on "$n" sh -c "$(grep --only-matching 'konsulctl cluster can-restart .* && systemctl .*' "$REPO/daemon/docs/own-certificates.md")"
    wait_until "the warning is gone" 30 reports "$n" "Everything works"
    ! reports "$n" "restart the node" || false
  done
}

@test "the checks leave nothing behind" {
  local n
  for n in $HOSTS; do
    on "$n" sh -c 'systemctl list-units --all; ls -A /run /run/systemd/system /run/credentials' >"$BATS_TEST_TMPDIR/names"
    ! grep -e konsul-check -e '^\.tmp' "$BATS_TEST_TMPDIR/names" || false
  done
}
