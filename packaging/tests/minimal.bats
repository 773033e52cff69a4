#!/usr/bin/env bats
# Hosts with nothing but systemd, sudo and the dependencies that the package declares. `scripts/test install` runs it.
# The tests depend on each other and run in this order.

load hosts

# shellcheck disable=SC2034 # for hosts_up
setup_file() {
  local depends
  depends=$(dpkg-deb --field "${PACKAGES:-$BATS_TEST_DIRNAME/../../target/package/test}"/konsul_*.deb Depends)
  # The hosts reach no mirror, so their root file system has the dependencies: without versions, and the first of alternatives.
  ROOT_PACKAGES=systemd,systemd-sysv,sudo,$(sed --regexp-extended 's/[(|][^,]*//g; s/ //g' <<<"$depends")
  hosts_up kn
  hosts_user "$REPO/README.md" "$REPO"/daemon/docs/{production,operate,backups}.md "$REPO/runbooks/secure-cluster.md"
}

# Prints the findings on host $1 that are not ok, and fails if there are any. The clock and the disk are those of the test machine.
doctor_is_content() {
  as_alice "$1" "sudo konsulctl doctor --json" | jq --exit-status --slurp '.[0].findings |
    map(select(.verdict != "ok" and (.check | IN("clock", "file system", "flush", "free space", "open files") | not))) | ., length == 0'
}

@test "the first cluster of the README needs only the declared dependencies" {
  local n token
  for n in 1 2 3; do
    download "$n" "$(echo "$PACKAGES"/konsul_*.deb)"
    as_alice "$n" "sudo apt install --no-install-recommends ./konsul_*.deb"
    wait_until "host $n answers" 20 is_alive "$n"
  done
  documented 1 "sudo konsulctl cluster init"
  token=$(documented 1 "sudo konsulctl cluster generate-token --uses 2")
  for n in 2 3; do documented "$n" "sudo konsulctl cluster join -" <<<"$token"; done
  wait_until "the cluster is healthy" 60 is_well
  documented 2 "sudo konsulctl cluster status"
  documented 2 "sudo konsulctl kv put app/color blue"
  [[ $(as_alice 3 "sudo konsulctl kv get app/color") == blue ]]
  as_alice 1 "sudo systemctl reload konsul"
  on "$(leader_host)" systemctl start konsul-backup.service
}

@test "the doctor has no warning on a cluster that is secured and monitored by the manual" {
  local n recipient listen
  recipient=$(age-keygen 2>/dev/null | age-keygen -y)
  listen='listen = ["0.0.0.0:8501"]'
  documented 1 "sudo konsulctl ca export >konsul-ca.pem"
  for n in 1 2 3; do
    install "$(command -v age)" "$HOSTS_DIR/$n/root/usr/bin/"
    on "$n" tee --append /etc/konsul/konsul.toml <<<$'[https]\n'"$listen"
    on "$n" systemctl restart konsul
    wait_until "the cluster is healthy" 60 is_well
  done
  on 1 konsulctl settings set "backup.recipient=$recipient"
  for n in 1 2 3; do
    documented "$n" "sudo konsulctl snapshot backup"
    ip netns exec "$SWITCH" curl --silent --show-error --noproxy '*' --cacert "$HOSTS_DIR/1/root/home/alice/konsul-ca.pem" \
      "https://$(address "$n"):8501/metrics" | grep ^konsul_build_info
  done
  for n in 1 2 3; do wait_until "the doctor is content with host $n" 30 doctor_is_content "$n"; done
}
