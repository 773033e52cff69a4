#!/usr/bin/env bats
# shellcheck disable=SC2030,SC2031 # each test is a subshell
# Agents on hosts with a real systemd: the commands of daemon/docs/agents.md, restarts, a power cut, leaving and removal.
# Host 1 is the server.
# `scripts/test hosts` runs it.
# The tests depend on each other and run in this order.

load hosts

setup_file() {
  hosts_up ka
  hosts_user "$REPO/daemon/docs/agents.md"
  local n
  for n in 1 2 3; do download "$n" "$(echo "$PACKAGES"/konsul_*.deb)"; done
  INSTALL="sudo apt install ./konsul_$(own_version)-1_amd64.deb"
  export INSTALL
  as_alice 1 "$INSTALL"
  on 1 konsulctl cluster init
  wait_until "the server has a service" 30 on 1 konsulctl services register --name web --port 80
}

# Checks that a DNS query on host $1 returns the service on exactly these hosts. Their numbers are the last parts of their addresses.
finds() {
  local found
  found=$(on "$1" getent hosts web.service.consul | awk -F '[. ]' '{ print $4 }' | sort | paste --serial --delimiters=' ')
  [[ $found == "$2" ]]
}

# Prints the response of the server to a read.
server_reads() { ip netns exec "$HOSTS_NAME-1" curl --silent --fail "http://127.0.0.1:8500$1"; }

# Prints the checks of host 2 and all instances of the service. Their indexes differ after every change.
rows() { server_reads /v1/health/node/n2 && server_reads /v1/catalog/service/web; }

is_critical() {
  server_reads "/v1/health/node/n$1" | jq --exit-status 'any(.CheckID == "serfHealth" and .Status == "critical")'
}

has_members() { [[ $(on 1 konsulctl cluster status --json | jq '.members | length') == "$1" ]]; }

@test "documents: three commands take a bare host to a DNS answer for a service" {
  local token began=$SECONDS
  token=$(documented 1 "sudo konsulctl cluster generate-token --role agent")
  documented 2 "sudo apt install konsul" "$INSTALL"
  documented 2 "sudo konsulctl cluster join -" "echo $token | sudo konsulctl cluster join -"
  resolve_names 2
  wait_until "host 2 finds the service" 30 finds 2 "1"
  echo "found after $((SECONDS - began)) s" >&3
  as_alice 2 "sudo konsulctl services register --name web --port 80"
}

@test "documents: a host with a token in a file joins by itself, and registers the services in its files" {
  documented 1 "sudo konsulctl cluster generate-token --role agent" >"$HOSTS_DIR/3/root/home/alice/token.txt"
  documented 3 "sudo install -D -m 600 token.txt /etc/credstore/join-token"
  on 3 install -D --mode=0644 /dev/stdin /etc/konsul/services.d/web.hcl <<<$'service {\n  name = "web"\n  port = 80\n}'
  documented 3 "sudo apt install konsul" "$INSTALL"
  resolve_names 3
  wait_until "host 3 finds all instances" 30 finds 3 "1 2 3"
}

# Checks that host $1 listens only on loopback addresses.
has_no_open_port() {
  local sockets
  sockets=$(on "$1" ss --no-header --listening --numeric --tcp --udp --processes) || return
  ! grep --extended-regexp '"(konsuld|systemd)"' <<<"$sockets" | grep --invert-match --extended-regexp ' (127\.[0-9.]+|\[::1\]):[0-9]+ '
}

@test "an agent has no port that other hosts can reach, however it has joined" {
  wait_until "host 2 has closed its ports" 30 has_no_open_port 2
  wait_until "host 3 has closed its ports" 30 has_no_open_port 3
  run has_no_open_port 1
  [[ $status -ne 0 && $output == *:8300* ]]
}

@test "an idle agent stores less than 1 MiB, and needs little memory" {
  local n stored_kib memory_kib bound_mib=10
  # The programs of the tests are not optimized and have another allocator.
  [[ $PACKAGES != "$REPO/target/package/test" ]] || bound_mib=20
  for n in 2 3; do
    stored_kib=$(on "$n" du --summarize --block-size=1K /var/lib/konsul | cut --fields=1)
    # shellcheck disable=SC2016 # a field of awk
    memory_kib=$(on "$n" awk '/^RssAnon:/ { print $2 }' "/proc/$(pid_of "$n")/status")
    echo "host $n: $stored_kib KiB stored, $memory_kib KiB of anonymous memory" >&3
    [[ $stored_kib -lt 1024 ]]
    [[ $memory_kib -gt 0 && $memory_kib -lt $((bound_mib * 1024)) ]]
  done
}

@test "a restart and a reinstallation under load fail no request, and change nothing in the catalog" {
  local before pid
  before=$(rows)
  [[ $before == *passing*web* ]]
  TOKEN=$(on 1 konsulctl acl token create --keys load/) load_begin 2
  pid=$(pid_of 2)
  on 2 systemctl restart konsul.service
  has_other_pid 2 "$pid"
  pid=$(pid_of 2)
  as_alice 2 "${INSTALL/install/install --yes --reinstall}"
  has_other_pid 2 "$pid"
  load_end 2
  load_is_whole 2
  [[ $(rows) == "$before" ]]
}

@test "a host without power leaves DNS, and returns with its services, but without the units of a server" {
  local unit
  host_stop 2
  wait_until "host 3 no longer finds the service of host 2" 30 finds 3 "1 3"
  is_critical 2
  host_boot 2
  wait_until "host 3 finds the service of host 2 again" 30 finds 3 "1 2 3"
  for unit in konsul-rpc.socket konsul-archive.service konsul-notify.service konsul-backup.service \
    konsul-verify.service; do
    on 2 systemctl start "$unit"
    [[ $(on 2 systemctl show --property=ConditionResult --value "$unit") == no ]]
  done
}

# Checks that the service of host $1 ended with the exit code $2 and does not start again, and that its status says $3.
has_ended() {
  stays_stopped "$1"
  [[ $(on "$1" systemctl show --property=ExecMainStatus --value konsul.service) == "$2" ]]
  run as_alice "$1" "sudo systemctl status konsul"
  echo "$output"
  [[ $output == *"$3"* ]]
}

@test "documents: an agent that leaves or is removed stays stopped, and its status names the reason" {
  documented 3 "sudo konsulctl cluster leave"
  documented 1 "sudo konsulctl cluster remove web7" "sudo konsulctl cluster remove n2"
  has_ended 2 3 "this host was removed from the cluster"
  has_ended 3 4 "this host has left its cluster"
  [[ $(server_reads /v1/catalog/service/web | jq --raw-output '.[].Node') == n1 ]]
}

@test "an agent with leave_on_shutdown stays through a restart, and leaves when its host is powered off" {
  local joined
  on 3 sed --in-place 's/^\[cluster\]$/&\nleave_on_shutdown = true/' /etc/konsul/konsul.toml
  on 3 systemctl start konsul.service
  wait_until "host 3 has joined again" 30 finds 3 "1 3"
  joined=$(server_reads /v1/catalog/node/n3 | jq --exit-status .Node.CreateIndex)
  on 3 systemctl restart konsul.service
  [[ $(server_reads /v1/catalog/node/n3 | jq .Node.CreateIndex) == "$joined" ]]
  # The shutdown may end the command.
  on 3 systemctl poweroff || true
  wait_until "host 3 is off" 90 is_gone "$(cat "$HOSTS_DIR/3/nspawn")"
  [[ $(server_reads /v1/catalog/node/n3) == null ]]
  host_boot 3
  wait_until "host 3 has joined with the token in its file" 30 finds 3 "1 3"
}

@test "a host whose agent was removed can become a server" {
  on 2 systemctl start konsul.service
  on 1 konsulctl cluster generate-token | on 2 konsulctl cluster join -
  wait_until "the cluster has two members" 30 has_members 2
  [[ $(on 2 systemctl is-active konsul-rpc.socket) == active ]]
}
