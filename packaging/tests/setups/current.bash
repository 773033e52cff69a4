# The stand-in for a current Consul with access control, on a server and a client.
# shellcheck shell=bash disable=SC2034

load current_consul

HOSTS="1 2"
TOKEN=$MANAGEMENT

setup_install() {
  vendor_install "$1" 1 </dev/null
  current_consul_install "$1"
}

setup_fill() { current_consul_fill; }

# The requests of the client also pass the server.
setup_observe() { (($1 == 1)) || current_consul_responses "$1"; }

# stops_switch HOST DIFFERENCE KIND TEXT: checks that the switch finds a planted difference before it touches Consul.
stops_switch() {
  local steps code=0
  current_consul_plant "$1" "$2"
  steps=$(on 1 konsulctl migrate switch --json) || code=$?
  current_consul_plant "$1" none
  echo "$steps"
  [[ $code -eq 3 && $(jq --arg kind "$3" '.result.by_kind[$kind]' <<<"$steps") == *"$4"* ]]
}

setup_prepared() {
  stops_switch 2 dns dns-answers ledger.service.consul
  stops_switch 2 anonymous responses "without a token"
  stops_switch 1 permission permissions "acl:read is allowed in Consul, denied in Konsul"
}
