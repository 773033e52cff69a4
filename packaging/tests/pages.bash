# Types the blocks of a runbook in their order, as a user who needs sudo, and watches an application meanwhile. For bats, after hosts.bash.
# shellcheck shell=bash

# Splits the page $1 into its blocks of commands. With `console` as $2, the blocks with a prompt count, too.
page_begin() {
  PAGE=$REPO/runbooks/$1.md
  BLOCK=0
  awk -v to="$BATS_TEST_TMPDIR/block-" -v also="${2:-bash}" '
    /^```/ { is_in = $0 == "```bash" || $0 == "```" also; count += is_in; next }
    is_in { sub(/^\$ /, ""); print >(to count) }' "$PAGE"
}

# Fails if a block of the page was not typed.
page_end() {
  [[ ! -e $BATS_TEST_TMPDIR/block-$((BLOCK + 1)) ]] || {
    echo "not typed: $(cat "$BATS_TEST_TMPDIR/block-$((BLOCK + 1))")" >&2
    return 1
  }
}

# typed HOSTS WORDS [SED_SCRIPT]: types the next block on each of these hosts. It has to contain the words, and every line has to succeed.
# The script replaces the examples in it. Exported variables remain for the next block on the same host.
typed() {
  BLOCK=$((BLOCK + 1))
  typed_again "$BLOCK" "$@"
}

# typed_again NUMBER HOSTS WORDS [SED_SCRIPT]: like `typed`, for an earlier block. The output is also in the file $TYPED.
typed_again() {
  local block=$BATS_TEST_TMPDIR/block-$1 n status=0
  grep --quiet --fixed-strings -- "$3" "$block" || {
    echo "block $1 of $PAGE lacks: $3" >&2
    return 1
  }
  TYPED=$BATS_TEST_TMPDIR/typed
  for n in $2; do
    sed "${4:-}" "$block" | tee "$(home "$n")/.block" | sed "s/^/n$n\$ /"
    as_alice "$n" 'set -eo pipefail; touch .exported; . ./.exported; . ./.block; export -p >.exported' >"$TYPED" 2>&1 || status=$?
    cat "$TYPED"
    ((status == 0)) || return "$status"
  done
  date +%s >"$HOSTS_DIR/last-line"
}

# Prints the directory of the user on host $1.
home() { echo "$HOSTS_DIR/$1/root/home/alice"; }

# copy FILE FROM TO...: copies a file of the user to other hosts.
copy() {
  local n
  for n in "${@:3}"; do cp --preserve=all "$(home "$2")/$1" "$(home "$n")/"; done
}

# Starts the application on host $1. Its token is in the file $HOSTS_DIR/application.token.
application_begin() {
  touch "$HOSTS_DIR"/{application.token,may-be-lost}
  echo 0 >"$HOSTS_DIR/failures"
  ip netns exec "$HOSTS_NAME-$1" "$BATS_TEST_DIRNAME/application.py" "$HOSTS_DIR/application.token" >>"$HOSTS_DIR/application" 2>&1 3>&- &
  echo $! >"$HOSTS_DIR/application.pid"
}

acknowledged() { sed --quiet 's/^wrote //p' "$HOSTS_DIR/application"; }

last_write() { acknowledged | tail --lines=1; }

# Returns whether the application has completed ten rounds since the last failure.
application_works() { [[ $(tail --lines=10 "$HOSTS_DIR/application" | grep --count '^wrote ') == 10 ]]; }

# Forgets the failures of an outage when the application works again, and the writes that the outage may have lost. The arguments are the
# last write that must have survived, and the last one before the outage.
outage_end() {
  local key is_lost=
  wait_until "the application works again" 60 has_recovered_after "$2"
  acknowledged | while read -r key; do
    [[ -z $is_lost ]] || echo "$key"
    [[ $key != "$1" ]] || is_lost=yes
    [[ $key != "$2" ]] || is_lost=
  done >>"$HOSTS_DIR/may-be-lost"
  grep --count '^FAILED ' "$HOSTS_DIR/application" >"$HOSTS_DIR/failures" || true
}

has_recovered_after() { application_works && ! acknowledged | tail --lines=10 | grep --quiet --line-regexp "$1"; }

# Checks that the application has had no failure outside of an outage, and that host $1 has all acknowledged writes.
application_is_whole() {
  local keys
  wait_until "the application writes" 30 has_recovered_after "$(last_write)"
  ! grep '^FAILED ' "$HOSTS_DIR/application" | tail --lines=+$(($(<"$HOSTS_DIR/failures") + 1)) | grep . || return 1
  keys=$(acknowledged)
  on "$1" konsulctl kv list app/ | cat - "$HOSTS_DIR/may-be-lost" >"$BATS_TEST_TMPDIR/keys"
  ! grep --invert-match --line-regexp --fixed-strings --file="$BATS_TEST_TMPDIR/keys" <<<"$keys"
}

# Some consequences of a command show only after a timeout or a periodic task.
minute_after_last_line() {
  local left=$(($(<"$HOSTS_DIR/last-line") + 60 - $(date +%s)))
  ((left <= 0)) || sleep "$left"
}

# form_cluster [OPTION...]: forms a cluster of hosts 1 to 3, with these options of `cluster init`.
# shellcheck disable=SC2120 # most callers have none
form_cluster() {
  local n
  wait_until "host 1 answers" 20 is_alive 1
  on 1 konsulctl cluster init "$@"
  for n in 2 3; do
    wait_until "host $n answers" 20 is_alive "$n"
    on 1 konsulctl cluster generate-token | on "$n" konsulctl cluster join -
  done
  wait_until "the cluster is healthy" 60 is_well
}

has_web() { on "$1" konsulctl services web --passing; }

bucket_begin() {
  local moto
  moto=$(moto_environment "$REPO")
  # The simulated S3 runs until its input ends, and this pipe does not end.
  mkfifo "$HOSTS_DIR/s3"
  ip netns exec "$SWITCH" "$moto/bin/python" "$REPO/daemon/tests/support/s3.py" "$(address 254)" \
    <>"$HOSTS_DIR/s3" >"$HOSTS_DIR/s3.told" 2>"$HOSTS_DIR/s3.log" 3>&- &
  echo $! >"$HOSTS_DIR/s3.pid"
  wait_until "S3 is served" 60 test -s "$HOSTS_DIR/s3.told"
}

bucket_keys() { head --lines=1 "$HOSTS_DIR/s3.told" | jq --raw-output '"\(.access_key_id):\(.secret_access_key)"'; }

# store_bucket HOST SETTING...: makes that bucket the backup destination of the cluster.
store_bucket() {
  bucket_keys | on "$1" konsulctl settings set backup.to=s3://backups/konsul backup.credentials=- \
    "backup.endpoint=$(head --lines=1 "$HOSTS_DIR/s3.told" | jq --raw-output .endpoint)" "${@:2}"
}

# bucket_has KEY IDENTITY: returns whether the backups in that bucket have this key. The command asks no node, because it would also read
# the log of that node. So it needs the settings in its environment.
bucket_has() {
  local settings
  mapfile -t settings < <(head --lines=1 "$HOSTS_DIR/s3.told" |
    jq --raw-output '"AWS_ACCESS_KEY_ID=\(.access_key_id)", "AWS_SECRET_ACCESS_KEY=\(.secret_access_key)", "AWS_ENDPOINT_URL=\(.endpoint)"')
  on 1 env "${settings[@]}" konsulctl --server unix:///absent snapshot get s3://backups/konsul "$1" --at "10s ago" --identity "$2"
}

# Starts a webhook that all hosts reach. It appends each message to $HOSTS_DIR/chat, or answers 400 while $HOSTS_DIR/chat.dead exists.
chat_begin() {
  ip netns exec "$SWITCH" python3 -u - "$(address 254)" "$HOSTS_DIR/chat.dead" >"$HOSTS_DIR/chat" 2>/dev/null 3>&- <<'END' &
import http.server, os, socketserver, sys
class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        is_dead = os.path.exists(sys.argv[2])
        if not is_dead:
            print(body + "\n", end="")
        self.send_response(400 if is_dead else 204)
        self.end_headers()
server = socketserver.ThreadingTCPServer((sys.argv[1], 9098), Receiver)
print("listening")
server.serve_forever()
END
  echo $! >"$HOSTS_DIR/chat.pid"
  wait_until "the webhook listens" 20 test -s "$HOSTS_DIR/chat"
}

chat_url() { echo "http://$(address 254):9098/hooks/xyzzy-secret"; }

# Gives host $1 the keys of that bucket as a file.
use_bucket_keys() {
  jq --raw-output '"[default]\naws_access_key_id = \(.access_key_id)\naws_secret_access_key = \(.secret_access_key)"' "$HOSTS_DIR/s3.told" |
    on "$1" install -D --mode=0600 /dev/stdin /etc/credstore/aws-credentials
}
