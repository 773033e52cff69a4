# Types the sections of a guide whose prompts name the hosts, and compares the output that it shows. For bats, after hosts.bash.
# shellcheck shell=bash

# shellcheck source=/dev/null
. "$(dirname "${BASH_SOURCE[0]}")/../../scripts/lib/transcript.bash"

# These commands change nothing, and show a state that may take a moment to arrive. So they are repeated until their output is right.
LOOKS='^(systemctl status|promtool|amtool) |konsulctl (.*status|nodes|health --ready|cluster can-restart)$'

# Splits the page $1 of the manual into its commands, and creates the user who types them.
guide_begin() {
  transcript_split "$REPO/daemon/docs/$1.md" "$HOSTS_DIR/guide"
  hosts_user /dev/null
}

# Fails if a command of the guide was not typed.
guide_end() {
  local step
  for step in "$HOSTS_DIR"/guide/*; do
    [[ -e $step/output ]] || {
      echo "not typed: $(<"$step/command")" >&2
      return 1
    }
  done
}

to_clipboard() { cat >"$HOSTS_DIR/join.token"; }

# type_step STEP HOST: types one command. The sed script in $EXAMPLES replaces its example values.
type_step() {
  local command status=0
  command=$(sed "${EXAMPLES:-}" "$1/command")
  # The reader pastes what was copied last, such as a join token that was printed.
  touch "$HOSTS_DIR/join.token"
  as_alice "$2" "set -eo pipefail; $command" <"$HOSTS_DIR/join.token" >"$1/output" 2>&1 || status=$?
  if [[ $command == *generate-token* ]]; then sed --quiet '/^konsul-[a-z]*-v1\./p' "$1/output" >"$HOSTS_DIR/join.token"; fi
  # In a container, the doctor may report problems.
  if [[ $status -ne 0 && $(<"$1/shown") != *Error:* && "$status $command" != "1 sudo konsulctl doctor" ]]; then
    printf 'exit code %s:\n%s\n' "$status" "$(<"$1/output")" >&2
    return 1
  fi
  is_as_shown "$1"
}

# type_on HOST STEP...
type_on() {
  local step
  for step in "${@:2}"; do
    echo "n$1\$ $(<"$step/command")"
    if [[ $(<"$step/command") =~ $LOOKS ]]; then
      wait_until "the output is as shown" 60 type_step "$step" "$1"
    else
      type_step "$step" "$1"
    fi
  done
}

# type_section HEADING [LAST]: types the remaining commands of this section, or those up to the first one that contains LAST.
# Consecutive commands for all servers are completed on one server before the next.
type_section() {
  local step prompt n for_servers=() count=0
  for step in "$HOSTS_DIR"/guide/*; do
    [[ $(<"$step/section") == *"$1" && ! -e $step/output ]] || continue
    count=$((count + 1))
    prompt=$(<"$step/prompt")
    if [[ $prompt == servers ]]; then
      for_servers+=("$step")
    else
      for n in 1 2 3; do type_on "$n" "${for_servers[@]}"; done
      for_servers=()
      # The last host also stands for the reader's own machine.
      [[ $prompt != laptop ]] || prompt=n4
      type_on "${prompt#n}" "$step"
    fi
    [[ -z ${2:-} || $(<"$step/command") != *"$2"* ]] || break
  done
  for n in 1 2 3; do type_on "$n" "${for_servers[@]}"; done
  ((count > 0))
}

# Gives host $1 the files of Debian's Prometheus and Alertmanager from this machine, because the hosts reach no mirror.
install_prometheus() {
  dpkg --listfiles prometheus prometheus-alertmanager |
    grep --extended-regexp '^/(etc/(default|prometheus)|usr/(bin|share/prometheus))/|\.service$' |
    tar --create --no-recursion --files-from=- 2>/dev/null | tar --extract --keep-directory-symlink --directory="$HOSTS_DIR/$1/root"
  on "$1" useradd --system --user-group prometheus
  on "$1" install --directory --owner=prometheus /var/lib/prometheus
  # Debian's unit needs user namespaces, as the guide says.
  ! is_hardened "$1" ||
    on "$1" install -D --mode=644 /dev/stdin /etc/systemd/system/prometheus.service.d/override.conf <<<$'[Service]\nPrivateUsers=no'
  on "$1" systemctl daemon-reload
}

# Starts the webhooks of the example for Alertmanager on host $1. They append the path and the body of each request to the file $2.
webhooks_begin() {
  ip netns exec "$HOSTS_NAME-$1" python3 -u - >"$2" 2>/dev/null 3>&- <<'END' &
import http.server
class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.path, self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.send_response(204)
        self.end_headers()
http.server.HTTPServer(("127.0.0.1", 9099), Receiver).serve_forever()
END
  echo $! >"$BATS_TEST_TMPDIR/webhooks.pid"
}
