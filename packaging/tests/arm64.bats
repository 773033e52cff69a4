#!/usr/bin/env bats
# The programs for arm64 on a machine with amd64, in an emulator. It shows that they start and store data, but nothing about their speed, nor
# about real disks and processors. `scripts/test arm64 release` builds and runs it.

setup_file() {
  PROGRAMS=$BATS_FILE_TMPDIR/package/usr/bin
  export PROGRAMS
  local package
  for package in "$BATS_TEST_DIRNAME"/../../target/package/arm64/konsul_*_arm64.deb; do
    [[ ! -e $package ]] || dpkg-deb --extract "$package" "$BATS_FILE_TMPDIR/package"
  done
}

setup() {
  [[ -d $PROGRAMS ]] || skip "the package for arm64 is missing; run: scripts/package --arch arm64"
  local emulator=(qemu-aarch64-static)
  # The emulator cannot map the 64 GiB that the state may have by default.
  konsuld=("${emulator[@]}" "$PROGRAMS/konsuld" --data-dir "$BATS_TEST_TMPDIR/data" --http 127.0.0.1:28500 --set storage.map_size=1GiB)
  konsuld+=(--set "http.admin_socket=$BATS_TEST_TMPDIR/admin.sock")
  konsulctl=("${emulator[@]}" "$PROGRAMS/konsulctl" --server "unix://$BATS_TEST_TMPDIR/admin.sock")
  node=
}

teardown() {
  [[ -z $node ]] || { kill -KILL "$node" && wait "$node"; } || true
  [[ -n ${BATS_TEST_COMPLETED:-} ]] || tail --lines=15 "$BATS_TEST_TMPDIR/log" || true
}

@test "a node stores a key, returns it, and stops" {
  local end=$((SECONDS + 120))
  "${konsuld[@]}" --version
  "${konsuld[@]}" </dev/null >"$BATS_TEST_TMPDIR/log" 2>&1 3>&- &
  node=$!
  until "${konsulctl[@]}" health --ready; do
    kill -0 "$node"
    [[ $SECONDS -lt $end ]]
    sleep 0.5
  done
  "${konsulctl[@]}" kv put color blue
  [[ $("${konsulctl[@]}" kv get color) == blue ]]
  kill "$node"
  wait "$node"
  node=
}

@test "konsuld refuses a host with pages of 64 KiB" {
  [[ $(qemu-aarch64-static --version) == *" version "[1-8].* ]] || skip "qemu has no such option since version 9"
  # With such pages, the emulator crashes programs that write thread-local data with SVE instructions. This processor has none.
  run env QEMU_PAGESIZE=65536 QEMU_CPU=cortex-a72 timeout 60 "${konsuld[@]}"
  [[ $status -eq 2 && $output == *"this host has memory pages of 65536 bytes, but konsuld supports only 4096 and 16384"* ]]
}
