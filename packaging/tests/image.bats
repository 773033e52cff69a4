#!/usr/bin/env bats
# The container image and compose.yml: three containers with the settings of compose.yml, started by runc, because Docker needs its daemon.
# `scripts/test deploy` runs it.
# The tests depend on each other and run in this order.

load hosts

setup_file() {
  REPO=$(cd "$BATS_TEST_DIRNAME/../.." && pwd)
  PACKAGES=${PACKAGES:-$REPO/target/package/test}
  HOSTS_NAME=ki$$
  SWITCH=$HOSTS_NAME-sw
  OUT=$BATS_FILE_TMPDIR/out
  # As in Cargo.toml: a tag of an image cannot contain the tilde of Debian's release candidates.
  VERSION=$(own_version | tr '~' -)
  export REPO PACKAGES HOSTS_NAME SWITCH OUT VERSION
  local python n
  # It contains a parser for YAML.
  python=$(ansible_environment)/bin/python
  "$REPO/packaging/image/build" "$VERSION" "$PACKAGES" "$OUT"
  "$python" -c 'import json, sys, yaml; json.dump(yaml.safe_load(sys.stdin), sys.stdout)' <"$OUT/compose.yml" >"$OUT/compose.json"
  mkdir "$OUT/layout"
  tar --extract --file="$OUT/konsul-$VERSION-image.tar" --directory="$OUT/layout"
  umoci unpack --image "$OUT/layout:$VERSION" "$OUT/image"
  for n in 1 2 3; do echo "$(address "$n") n$n"; done >"$OUT/hosts"
  # The DNS server of Docker is here, too, but /etc/hosts is sufficient.
  echo "nameserver 127.0.0.11" >"$OUT/resolv.conf"
  hosts_network
  for n in 1 2 3; do host_connect "$n"; done
}

teardown_file() {
  local n
  for n in 1 2 3; do
    runc delete --force "$HOSTS_NAME-$n" 2>/dev/null || true
    [[ ! -e $OUT/$n.log ]] || wait_until "runc has ended" 20 test -s "$OUT/$n.exit" || true
    ip netns del "$HOSTS_NAME-$n" 2>/dev/null || true
  done
  ip netns del "$SWITCH" 2>/dev/null || true
}

teardown() { if_failed tail --lines=15 "$OUT"/*.log; }

# Runs a command in container $1.
inside() { runc exec "$HOSTS_NAME-$1" "${@:2}"; }

is_healthy() {
  local check
  mapfile -t check < <(jq --raw-output ".services.n$1.healthcheck.test[1:][]" "$OUT/compose.json")
  [[ ${#check[@]} -gt 1 ]] && inside "$1" "${check[@]}"
}

# Writes the configuration of container $1: that of the image, changed as Docker does for the service in compose.yml.
configure() {
  local bundle=$OUT/$1
  mkdir "$bundle"
  # A new volume has the owner and the mode of the directory in the image.
  cp --archive "$OUT/image/rootfs/var/lib/konsul" "$bundle/data"
  jq --arg out "$OUT" --arg n "$1" --arg network "/run/netns/$HOSTS_NAME-$1" --slurpfile compose "$OUT/compose.json" '
    def bound($from; $to; $mode): {destination: $to, source: $from, type: "none", options: ["bind", $mode]};
    $compose[0].services["n" + $n] as $service
    | .root = {path: ($out + "/image/rootfs"), readonly: $service.read_only}
    | .process.terminal = false
    | .process.capabilities = (if $service.cap_drop == ["ALL"] then {} else error("capabilities") end)
    | .process.env += [$service.environment | to_entries[] | "\(.key)=\(.value)"]
    | (.linux.namespaces[] | select(.type == "network")).path = $network
    | .mounts |= map(select(.destination != "/var/lib/konsul"))
    | .mounts += [
        bound($out + "/" + $n + "/data"; $service.volumes[0] | split(":")[1]; "rw"),
        bound($out + "/join.token"; "/run/secrets/" + $service.secrets[0]; "ro"),
        bound($out + "/hosts"; "/etc/hosts"; "ro"),
        bound($out + "/resolv.conf"; "/etc/resolv.conf"; "ro")
      ]' "$OUT/image/config.json" >"$bundle/config.json"
}

# Starts container $1. When it has ended, the file $1.exit contains its exit code.
begin() {
  rm -f "$OUT/$1.exit"
  (
    code=0
    runc run --bundle "$OUT/$1" "$HOSTS_NAME-$1" || code=$?
    echo "$code" >"$OUT/$1.exit"
  ) </dev/null >>"$OUT/$1.log" 2>&1 3>&- &
}

@test "the same packages give the same image" {
  "$REPO/packaging/image/build" "$VERSION" "$PACKAGES" "$OUT/again"
  cmp "$OUT/konsul-$VERSION-image.tar" "$OUT/again/konsul-$VERSION-image.tar"
}

# run_alone VARIABLE...: runs one container with the settings of the image and these variables, until it is ready.
run_alone() {
  rm -rf "$OUT/1"
  mkdir "$OUT/1"
  cp --archive "$OUT/image/rootfs/var/lib/konsul" "$OUT/1/data"
  jq --arg out "$OUT" --arg network "/run/netns/$HOSTS_NAME-1" '
    .root.path = $out + "/image/rootfs" | .process.terminal = false | .process.env += $ARGS.positional
    | (.linux.namespaces[] | select(.type == "network")).path = $network
    | .mounts |= map(select(.destination != "/var/lib/konsul"))
    + [{destination: "/var/lib/konsul", source: ($out + "/1/data"), type: "none", options: ["bind", "rw"]}]' \
    "$OUT/image/config.json" --args "$@" >"$OUT/1/config.json"
  begin 1
  wait_until "the container is ready" 20 inside 1 /usr/bin/konsulctl health --ready
}

end_alone() {
  runc kill "$HOSTS_NAME-1" TERM
  wait_until "the container has ended" 20 test -s "$OUT/1.exit"
  rm -rf "$OUT/1"
}

from_outside() { ip netns exec "$SWITCH" curl --silent --fail --noproxy '*' "${@:2}" "http://$(address 1):8500/$1"; }

@test "one container answers others only with the variables of the manual" {
  run_alone
  ! from_outside health/ready || false
  end_alone
  # shellcheck disable=SC2046 # several variables
  run_alone $(grep '^\$ docker run ' "$REPO/daemon/docs/applications.md" | grep --only-matching 'KONSUL_[^ ]*')
  from_outside health/ready
  [[ $(from_outside v1/kv/color --request PUT --data blue) == true ]]
  end_alone
}

@test "three containers form a cluster without root and without capabilities" {
  local n status
  chroot "$OUT/image/rootfs" /usr/bin/konsulctl cluster generate-token --bootstrap --nodes 3 >"$OUT/join.token"
  for n in 1 2 3; do
    configure "$n"
    begin "$n"
  done
  for n in 1 2 3; do
    wait_until "container $n is healthy" 20 is_healthy "$n"
    status=/proc/$(runc state "$HOSTS_NAME-$n" | jq .pid)/status
    [[ $(awk '/^Uid:/ { print $2, $3 }' "$status") == "65532 65532" ]]
    [[ $(awk '/^Cap(Prm|Eff|Bnd|Amb):/ { print $2 }' "$status" | sort --unique) == 0000000000000000 ]]
  done
  [[ $(inside 1 /usr/bin/konsulctl cluster status --json | jq '.members | length') == 3 ]]
}

@test "clients with a token reach the containers, and each container has the data of the others" {
  local token
  ! from_outside v1/kv/color --request PUT --data blue || false
  token=$(inside 1 /usr/bin/konsulctl acl token create --keys color)
  [[ $(from_outside v1/kv/color --request PUT --data blue --header "X-Consul-Token: $token") == true ]]
  [[ $(inside 3 /usr/bin/konsulctl kv get color) == blue ]]
}

@test "containers end with exit code 0 after SIGTERM, and start again with their data" {
  local n signal
  signal=$(jq --raw-output '.annotations["org.opencontainers.image.stopSignal"]' "$OUT/image/config.json")
  for n in 1 2 3; do runc kill "$HOSTS_NAME-$n" "$signal"; done
  for n in 1 2 3; do
    wait_until "container $n has ended" 20 test -s "$OUT/$n.exit"
    [[ $(cat "$OUT/$n.exit") == 0 ]]
  done
  for n in 1 2 3; do begin "$n"; done
  wait_until "container 1 is healthy" 20 is_healthy 1
  [[ $(inside 1 /usr/bin/konsulctl kv get color) == blue ]]
}
