# Shared code of the tests of scripts: one cluster of three nodes per file, in a temporary directory.
# shellcheck shell=bash disable=SC2154 # bats sets its own variables

root=$(cd "$BATS_TEST_DIRNAME/../.." && pwd)
bin=${STAGING_BIN:-$root/target/debug}
export STAGING_DIR=$BATS_FILE_TMPDIR/cluster

env_() { "$root/scripts/env" "$@"; }

start_cluster() { # port base, more options
  [[ -x $bin/konsuld ]] || {
    echo "no konsuld in $bin; run: cargo build, or set STAGING_BIN" >&2
    return 1
  }
  # If the tests run as root, the nodes run as other users and need access.
  chmod 755 "$BATS_FILE_TMPDIR" "$BATS_RUN_TMPDIR"
  env_ --bin "$bin" --port-base "$1" "${@:2}" start
}

teardown_file() { [[ ! -d $STAGING_DIR ]] || env_ reset; }

servers() { env_ json | jq -r '[.nodes[].http] | join(",")'; }

admin_sockets() { env_ json | jq -r '["unix://" + .nodes[].admin_socket] | join(",")'; }

ctl() { "$STAGING_DIR/bin/konsulctl" --server "$(admin_sockets)" "$@"; }

cluster_id() { ctl --json cluster status | jq -r .cluster_id; }
