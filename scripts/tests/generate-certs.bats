#!/usr/bin/env bats
# shellcheck disable=SC2154 # the helper sets root and bin
# scripts/generate-certs.sh.

load helper

setup() {
  export KONSULCTL=$bin/konsulctl
  cd "$BATS_TEST_TMPDIR" || return
}

generate() { "$root/scripts/generate-certs.sh" "$@"; }

@test "a node accepts the files, and a second run only adds nodes" {
  generate --cluster-name prod --nodes 2
  [[ $(echo certs/*) == "certs/ca.crt certs/ca.key certs/node1.crt certs/node1.key certs/node2.crt certs/node2.key" ]]
  [[ $(stat --format=%a certs/*.key | sort --unique) == 600 ]]
  sha256sum certs/* >before
  generate --nodes=3
  sha256sum --check before
  openssl verify -CAfile certs/ca.crt certs/node{1,2,3}.crt
  KONSUL_RAFT_TLS_ENABLED=true KONSUL_RAFT_TLS_CERT_FILE=$PWD/certs/node3.crt KONSUL_RAFT_TLS_KEY_FILE=$PWD/certs/node3.key \
    KONSUL_RAFT_TLS_CA_FILE=$PWD/certs/ca.crt "$bin/konsuld" --check-config --data-dir "$PWD/data" --node-name node3
}

@test "wrong arguments create nothing" {
  local arguments
  for arguments in "--nodes 0" "--nodes 100" "--nodes three" --nodes --node --dir=-x "--cluster-name --nodes"; do
    # shellcheck disable=SC2086 # several words
    run generate $arguments
    [[ $status -eq 2 && ! -e certs ]]
  done
}

@test "a directory that has lost a file gets no new one" {
  local lost
  generate --nodes 2
  for lost in ca.crt ca.key node2.key; do
    mv "certs/$lost" lost
    run generate --nodes 3
    [[ $status -eq 2 && $output == *"without certs/$lost"* && ! -e certs/node3.crt && ! -e certs/$lost ]]
    mv lost "certs/$lost"
  done
}
