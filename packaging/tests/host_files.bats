#!/usr/bin/env bats
# A host follows the changes of its files: addresses, drop-ins, and the keys of its bucket. `scripts/test install` runs it.

load hosts
load pages

setup_file() {
  export HOSTS=1
  hosts_up kf
  cp "$PACKAGES"/konsul_*.deb "$HOSTS_DIR/1/root/root/konsul.deb"
  on 1 dpkg --install /root/konsul.deb
  wait_until "the host answers" 20 is_alive 1
  on 1 konsulctl cluster init --open
}

teardown_file() {
  [[ ! -e $HOSTS_DIR/s3.pid ]] || kill "$(<"$HOSTS_DIR/s3.pid")"
  hosts_down
}

# The tests of this file do not depend on each other.
setup() { :; }

listen_on() {
  on 1 sed --in-place "0,/^listen = .*/s//listen = [$(printf '"%s:8500", ' "$@")]/" /etc/konsul/konsul.toml
  on 1 systemctl restart konsul.service
}

edit_socket() {
  printf '%s\n' '[Socket]' "$@" | on 1 install -D --mode=644 /dev/stdin /etc/systemd/system/konsul-http.socket.d/override.conf
  on 1 systemctl daemon-reload
}

answers_others() { ip netns exec "$SWITCH" curl --silent --fail --noproxy '*' --max-time 3 "http://$(address 1):8500/health/live"; }

doctor_report() { on 1 konsulctl doctor --json || true; }

# doctor_warns CHECK TEXT
doctor_warns() {
  doctor_report | jq --exit-status --arg check "$1" --arg text "$2" \
    'any(.findings[]; .check == $check and .verdict == "warning" and (.found | contains($text)))'
}

@test "a filter of the socket unit also applies to an address that a restart has added before" {
  listen_on 127.0.0.1 "$(address 1)"
  wait_until "it answers other hosts" 20 answers_others
  edit_socket IPAddressDeny=any IPAddressAllow=localhost
  ! answers_others || false
  edit_socket
  wait_until "it answers other hosts" 20 answers_others
  listen_on 127.0.0.1
  ! answers_others || false
}

@test "doctor warns about an address that the host lacks, and about one that a drop-in opens without access control" {
  edit_socket "ListenStream=$(address 1):8500"
  listen_on 127.0.0.1 "$(address 77)"
  doctor_warns port "does not have that address"
  listen_on 127.0.0.1
  doctor_warns "access control" "$(address 1):8500"
  edit_socket
  listen_on 127.0.0.1
}

@test "the host keeps serving if another program has the UDP port of an added DNS address" {
  on 1 cp --archive /etc/konsul/konsul.toml /root/konsul.toml
  on 1 systemd-run --unit=other --service-type=forking perl -MIO::Socket::INET \
    -e 'for (IO::Socket::INET->new(Proto => "udp", LocalAddr => shift) or die) { exit if fork; sleep 600 }' "$(address 1):53"
  on 1 tee --append /etc/konsul/konsul.toml <<<"[dns]"$'\n'"listen = [\"127.0.0.1:8600\", \"$(address 1):53\"]"
  on 1 systemctl restart konsul.service
  wait_until "the host answers" 20 is_alive 1
  on 1 systemctl is-active konsul-dns.socket
  on 1 systemctl stop other.service
  on 1 mv /root/konsul.toml /etc/konsul/konsul.toml
  on 1 systemctl restart konsul.service
}

# serves EXPECTED ADDRESS...: restarts the host with these addresses, and compares those at which it then answers.
serves() {
  local ip answering=()
  listen_on "${@:2}"
  for ip in 127.0.0.1 "$(address 1)" "[::1]"; do
    ! ip netns exec "$HOSTS_NAME-1" curl --silent --fail --noproxy '*' --max-time 10 "http://$ip:8500/health/live" >/dev/null ||
      answering+=("$ip")
  done
  echo "with ${*:2}: ${answering[*]}"
  [[ ${answering[*]} == "$1" ]]
  [[ $(doctor_report | jq '[.findings[] | select(.check == "port") | .verdict] | unique | join(" ")') == '"ok"' ]]
}

@test "a restart opens and closes the wildcard of IPv6, alone and beside other addresses" {
  local all
  all="127.0.0.1 $(address 1) [::1]"
  serves "$all" "[::]"
  serves "$all" "[::]" 0.0.0.0
  serves "127.0.0.1 $(address 1)" 0.0.0.0
  serves "$all" 0.0.0.0 "[::]"
  serves "127.0.0.1 [::1]" 127.0.0.1 "[::]"
  serves "$all" "[::]"
  serves "[::1]" "[::1]"
  serves 127.0.0.1 127.0.0.1
}

# Writes a key, and waits until the bucket has the log up to that write.
archives_a_write() {
  local index
  on 1 konsulctl kv put color "$RANDOM"
  index=$(on 1 konsulctl --json cluster status | jq .node.applied_index)
  wait_until "the bucket has the log" 120 bucket_has_index "$index"
}

bucket_has_index() {
  echo list >"$HOSTS_DIR/s3"
  tail --lines=1 "$HOSTS_DIR/s3.told" |
    jq --exit-status --argjson index "$1" '[keys[] | capture("/log/[^-]*-(?<last>[0-9]+)").last | tonumber] | max >= $index'
}

@test "the archived log continues with renewed keys, without a command" {
  bucket_begin
  # Temporary keys stay in their file.
  use_bucket_keys 1
  on 1 systemctl restart konsul-settings
  on 1 konsulctl settings set backup.to=s3://backups/konsul backup.recipient=none "backup.endpoint=$(jq --raw-output .endpoint "$HOSTS_DIR/s3.told")"
  on 1 systemctl restart konsul-archive
  archives_a_write
  echo "renew $HOSTS_DIR/renewed" >"$HOSTS_DIR/s3"
  wait_until "the old keys are invalid" 20 test -s "$HOSTS_DIR/renewed"
  on 1 install --mode=0600 /dev/stdin /etc/credstore/aws-credentials <"$HOSTS_DIR/renewed"
  archives_a_write
  journal_has 1 "the store answers" konsul-archive.service
}

check_files() { on 1 find /run -maxdepth 3 -name 'konsulctl.*' -o -name 'konsul-check-*'; }

has_no_check_files() { [[ -z $(check_files) ]]; }

@test "a start check that is killed leaves no files" {
  printf '%s\n' '[Service]' ExecStart= "ExecStart=sh -c '[ -z \"\$\$KONSULD_START_CHECK\" ] || sleep 10; exec konsuld'" |
    on 1 install -D --mode=644 /dev/stdin /etc/systemd/system/konsul.service.d/slow.conf
  on 1 systemctl daemon-reload
  # shellcheck disable=SC2016 # a script
  on 1 timeout 60 sh -c 'konsulctl cluster can-restart & until [ -s /run/systemd/system/konsul-check-* ]; do sleep 0.1; done; kill -KILL $!'
  wait_until "the files are gone" 20 has_no_check_files
  on 1 systemctl revert konsul.service
}
