#!/usr/bin/env bash
# Creates a CA and a certificate for each node with `konsulctl tls`, as files that end in .crt and .key.
set -euo pipefail

self=scripts/${0##*/}
ctl=${KONSULCTL:-konsulctl}
cluster=konsul
nodes=3
directory=certs
NODES_MAX=99

usage() {
  cat <<END
usage: $self [--cluster-name NAME] [--nodes N] [--dir DIR]

Writes ca.crt and ca.key, and node1.crt, node1.key and so on for the nodes node1 to nodeN. Existing
files stay, so a larger N adds nodes. Give each host ca.crt and its two files, but never ca.key.
For nodes with other names, use \`konsulctl tls\`.

  --cluster-name  part of the name of a new CA [default: konsul]
  --nodes         1 to $NODES_MAX [default: 3]
  --dir           where the files go [default: certs]

examples:
  $self --cluster-name prod --nodes 3

environment:
  KONSULCTL  the konsulctl to use [default: the first in the PATH]

exit codes:
  0 done, 1 failed, 2 wrong usage
END
}

refuse() {
  echo "$self: $*" >&2
  exit 2
}

while [[ $# -gt 0 ]]; do
  case $1 in
    -h | --help) usage && exit 0 ;;
    --*=*) set -- "${1%%=*}" "${1#*=}" "${@:2}" && continue ;;
    --cluster-name) cluster=${2:-} ;;
    --nodes) nodes=${2:-} ;;
    --dir) directory=${2:-} ;;
    *) refuse "unknown argument \"$1\"; see --help" ;;
  esac
  [[ ${2:--} != -* ]] || refuse "$1 needs a value, which does not begin with -"
  shift 2
done
[[ $nodes =~ ^[1-9][0-9]?$ ]] || refuse "--nodes is a number from 1 to $NODES_MAX, not \"$nodes\""
command -v "$ctl" >/dev/null || refuse "no $ctl; install the package konsul, or set KONSULCTL to where it is"

for certificate in "$directory"/ca.crt "$directory"/node[0-9]*.crt; do
  [[ -e $certificate ]] || continue
  for needed in "${certificate%.crt}.key" "$directory/ca.crt"; do
    [[ -e $needed ]] || refuse "$certificate exists without $needed; restore that, or use another directory"
  done
done

mkdir --parents -- "$directory"
scratch=$(mktemp --directory --tmpdir="$directory")
trap 'rm -rf "$scratch"' EXIT

# create NAME ARGUMENT...: runs konsulctl tls, unless NAME has a certificate. The certificate moves last, because it marks the pair as complete.
create() {
  local output
  [[ ! -e $directory/$1.crt ]] || return 0
  output=$("$ctl" tls "${@:2}" --dir "$scratch" 2>&1) || {
    echo "$output" >&2
    exit 1
  }
  mv --backup=numbered -- "$scratch/$1-key.pem" "$directory/$1.key"
  mv -- "$scratch/$1.pem" "$directory/$1.crt"
  echo "wrote $directory/$1.crt and $directory/$1.key"
}

create ca ca --name "Konsul $cluster"
for ((number = 1; number <= nodes; number++)); do
  create "node$number" node --name "node$number" --ca "$directory/ca.crt" --ca-key "$directory/ca.key"
done
