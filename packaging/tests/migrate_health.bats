#!/usr/bin/env bats
# The restarts of Consul in a move change the health of no service. Host 2 has no directory of configuration.
# The tests depend on each other and run in this order.

load hosts
load consul
load small_consul

PASSES='"tcp": "127.0.0.1:80", "interval": "30s"'
FAILS='"tcp": "127.0.0.1:81", "interval": "30s"'

# register HOST TOKEN NUMBER CHECK [PORT]: registers an instance whose address ends with that number.
register() {
  api "$1" "$2" PUT agent/service/register --fail-with-body \
    --data "{\"ID\": \"api$3\", \"Name\": \"api\", \"Address\": \"10.9.0.$3\", \"Port\": ${5:-1}, \"Check\": {$4}}"
}

# stored HOST DIRECTORY FILTER: applies the filter to the list of these files of Consul.
stored() { find "$HOSTS_DIR/$1/root/opt/consul/$2" -maxdepth 1 -type f -exec cat {} + | jq --slurp --exit-status "$3"; }

has_instances() { [[ $(manage GET 'health/service/api?passing' | jq length) == "$1" ]]; }

is_watched() { [[ $(on 2 tail --lines=1 /srv/watched) == 6 ]]; }

# Records the number of instances in each response of DNS, other than failures while Consul restarts.
ask_dns() {
  while sleep 0.05; do
    ip netns exec "$HOSTS_NAME-$1" dig +tcp +time=1 +tries=1 @127.0.0.1 -p 8600 api.service.consul |
      sed --quiet '/status: \(NOERROR\|NXDOMAIN\)/{n;s/.*ANSWER: \([0-9]*\).*/\1/p}' || true
  done >>"$HOSTS_DIR/dns"
}

observe() {
  wait_until "six instances pass" 60 has_instances 6
  wait_until "the watch has them" 30 is_watched
  on 2 sh -c 'echo 6 >/srv/watched'
  : >"$HOSTS_DIR/dns"
  ask_dns 2 3>&- &
  observer=$!
}

nothing_has_changed() {
  local n
  wait_until "both systems agree" 60 all_hosts_are prepared
  # The agent responds when the catalog has its state.
  for n in $HOSTS; do api "$n" "$MANAGEMENT" PUT 'agent/maintenance?enable=false' --fail; done
  manage GET health/service/api | jq --compact-output '.[] | [.Service.ID, (.Checks[] | .CheckID, .Status)]'
  uniq --count "$HOSTS_DIR/dns"
  on 2 cat /srv/watched
  has_instances 6
  [[ $(sort --unique "$HOSTS_DIR/dns") == 6 && $(on 2 sort --unique /srv/watched) == 6 ]]
  for n in $HOSTS; do
    [[ -z $(on "$n" find /etc/consul.d /opt/consul /run -name '?konsul-migrate.hcl' -o -path '*/checks/konsul-migrate' -o -name '57-konsul*') ]]
  done
}

setup_file() {
  local n
  export HOSTS="1 2"
  hosts_up kl
  small_consul_install
  for n in $HOSTS; do
    put_file "$n" /etc/systemd/system/api.socket <<<$'[Socket]\nListenStream=127.0.0.1:80\nAccept=yes'
    put_file "$n" /etc/systemd/system/api@.service <<<$'[Service]\nExecStart=true'
    on "$n" systemctl start api.socket
    put_file "$n" /etc/consul.d/api.json <<END
{"services": [{"id": "api${n}1", "name": "api", "address": "10.9.0.${n}1", "meta": {"a": "\${b"}, "connect": {"native": true},
               "check": {$PASSES, "status": "passing"}, "checks": [{"ttl": "1h"}]},
              {"id": "api${n}0", "name": "api", "address": "10.9.0.${n}0", "check": {$FAILS}}],
 "check": {"name": "host", $PASSES, "status": "passing"}}
END
  done
  on 2 install --owner=consul /dev/null /srv/watched
  put_file 2 /etc/consul.d/watch.hcl <<'END'
watches = [{ type = "service" service = "api" passingonly = true args = ["/bin/sh", "-c", "grep -o EnableTagOverride | wc -l >>/srv/watched"] }]
END
  on 2 sed --in-place "s|-config-dir=.*|$(on 2 find /etc/consul.d -type f -printf '-config-file=%p ')|" /etc/systemd/system/consul.service
  put_file 2 /etc/systemd/system/consul.service.d/hold.conf <<<$'[Service]\nExecStartPre=sh -c "while test -e /srv/hold; do sleep 0.1; done"'
  small_consul_start
  token "$APP" app 'service "api" { policy = "write" }'
  token "$AGENT" job 'service "api" { policy = "write" }'
  for n in $HOSTS; do
    # Only the first start may name a status.
    on "$n" sed --in-place 's/, "status": "passing"//' /etc/consul.d/api.json
    api "$n" "$APP" PUT "agent/check/pass/service:api${n}1:1" --fail
    register "$n" "$APP" "${n}2" "$PASSES, \"Status\": \"passing\""
    register "$n" "$AGENT" "${n}3" "$PASSES, \"Status\": \"passing\""
    register "$n" "$APP" "${n}4" "$FAILS"
  done
  install_from "$PACKAGES" 1 2
  invitation | migrate 2 prepare -
  wait_until "both systems agree" 60 all_hosts_are prepared
}

teardown() {
  [[ -z ${observer:-} ]] || kill "$observer"
  if_failed tell_of_move
}

is_held() { [[ $(on 2 systemctl show --property=SubState --value consul.service) == start-pre ]]; }

@test "after a killed switch, each check has its status and its file" {
  observe
  on 2 touch /srv/hold
  migrate 1 switch --accept-losses 3>&- &
  switch=$!
  wait_until "the client restarts aside" 60 is_held
  on 1 systemctl kill --signal=KILL konsul-migrate.service
  on 2 rm /srv/hold
  if wait "$switch"; then false; fi
  nothing_has_changed
  for n in $HOSTS; do stored "$n" checks 'length == 3'; done
}

@test "the way back keeps health and tokens, and writes only what has changed" {
  written() { on 1 sh -c 'grep -l -d skip api12 /opt/consul/services/* /opt/consul/checks/* | xargs stat --format=%y'; }
  indexes() { manage GET health/service/printer | jq '[.. | .ModifyIndex?, .ID? | values]' && manage GET query | jq .; }
  manage PUT catalog/register "{\"Node\": \"hall\", \"ID\": \"$MOVER\", \"Address\": \"10.9.1.1\", \"Service\": {\"Service\": \"printer\"},
    \"Check\": {\"Name\": \"up\", \"Definition\": {$PASSES}}}"
  manage POST query '{"Name": "print", "Service": {"Service": "printer"}}'
  before=$(written && indexes)
  switch_when_ready --accept-losses
  register 2 "$APP" 22 "$PASSES" 2
  api 2 "$AGENT" PUT agent/service/deregister/api23 --fail
  # The agent keeps the change, with its token, until it has reached the restarted server.
  wait_until "the instance is removed" 30 has_instances 5
  register 2 "$APP" 25 "$PASSES"
  manage DELETE "acl/token/$(api 1 "$AGENT" GET acl/token/self | jq --raw-output .AccessorID)"
  observe
  migrate 1 back
  nothing_has_changed
  diff <(echo "$before") <(written && indexes)
  stored 2 services "any(.Service.Port == 2 and .Token == \"$APP\")"
  stored 1 services "all(.Token != \"$AGENT\")"
  for n in $HOSTS; do
    api "$n" "$MANAGEMENT" PUT agent/reload --fail
    api "$n" "$MANAGEMENT" GET agent/checks | jq --exit-status 'length == 7'
  done
}
