#!/usr/bin/env bats
# The ends of a move from Consul: giving up, a late host, service files after the switch, and finishing.
# The tests depend on each other and run in this order.

load hosts
load consul
load small_consul

CONVERTED=/etc/konsul/services.d/from-consul.json

setup_file() {
  export HOSTS="1 2"
  hosts_up ke
  small_consul_install
  on 1 sh -c 'cd /etc/consul.d && consul tls ca create && consul tls cert create -server && chmod 0644 ./*.pem'
  put_file 1 /etc/consul.d/https.hcl <<END
ports { https = 8501 }
cert_file = "/etc/consul.d/dc1-server-consul-0.pem"
key_file = "/etc/consul.d/dc1-server-consul-0-key.pem"
END
  put_file 2 /etc/consul.d/check 0755 <<<$'#!/bin/sh\ntest ! -e /srv/down'
  put_file 2 /etc/consul.d/handler 0755 <<<$'#!/bin/sh\ncat >/srv/watched || consul members'
  on 2 install --owner=consul /dev/null /srv/watched
  put_file 2 /etc/consul.d/db.hcl <<END
service { name = "db" check { args = ["/etc/consul.d/check"] interval = "1s" } }
watches = [{ type = "key" key = "color" args = ["/etc/consul.d/handler"] }]
END
  put_file 2 /etc/systemd/system/app.service <<<$'[Unit]\nRequires=consul.service\nAfter=consul.service\n[Service]\nExecStart=sleep infinity'
  put_file 2 /etc/systemd/system/consul.service.d/override.conf <<<$'[Service]\nExecStop=/usr/bin/consul leave'
  small_consul_start
  install_from "$PACKAGES" 1 2
}

teardown() { if_failed tell_of_move; }

settings_of() { on "$1" sh -c 'find /etc/konsul /etc/systemd/system /var/lib/konsul* ! -type d | sort; cat /etc/konsul/konsul.toml'; }

@test "cancel leaves nothing, also without a cluster, and the token of another cluster points to it" {
  before=$(settings_of 1 && settings_of 2)
  token=$(invitation)
  migrate 2 prepare - <<<"$token"
  put_file 2 /etc/consul.d/broken.hcl <<<'ports {'
  wait_until "status names the file" 30 eval 'migrate 1 status | grep "failed: .*broken.hcl"'
  on 2 rm /etc/consul.d/broken.hcl
  fails_with 3 "only after the switch" migrate 1 finish --yes
  fails_with 2 --yes migrate 2 cancel
  migrate 2 cancel --yes
  [[ $(on 2 journalctl --unit=konsul.service) != *"'stop-post' timed out"* ]]
  migrate 2 prepare - <<<"$token"
  migrate 2 prepare - <<<"$token"
  migrate 1 cancel --yes
  after=$(settings_of 1)
  token=$(invitation)
  fails_with 3 "migrate cancel" migrate 2 prepare - <<<"$token"
  migrate 2 cancel --yes
  migrate 2 cancel --yes
  diff <(echo "$before") <(echo "$after" && settings_of 2)
  has_no_process 2 konsul.service
  passes web
}

@test "a client that has missed the switch is taken over with its services" {
  api 2 "$MANAGEMENT" PUT agent/service/register --fail --data '{"Name": "worker"}'
  on 2 systemctl stop consul.service
  switch_when_ready
  on 2 systemctl start app.service
  wait_until "Consul runs without its server" 30 api 2 "" GET status/none
  put_file 2 /etc/consul.d/exec.hcl <<<'disable_remote_exec = false'
  invitation | fails_with 3 --accept-losses=exec migrate 2 prepare -
  invitation | migrate 2 prepare --accept-losses=exec -
  on 2 rm /etc/consul.d/exec.hcl
  # The first reload reports the changed setting.
  migrate 2 reload || migrate 2 reload
  for name in web db worker; do wait_until "$name passes" 30 passes "$name"; done
  [[ $(api 2 "" GET 'kv/color?raw') == blue ]]
  has_no_process 2 consul.service
  fails_with 3 "migrate back" migrate 2 cancel --yes
}

@test "each way to reload Consul reads its service files" {
  wait_until "the hosts have switched" 30 all_hosts_are switched
  for command in "consul reload" "systemctl reload consul" "systemctl restart consul"; do
    put_file 2 /etc/consul.d/new.hcl 0600 <<<"service { name = \"${command// /-}\" }"
    on 2 sh -c "$command"
    wait_until "the new service passes" 30 passes "${command// /-}"
  done
  wait_until "the deleted service is gone" 30 is_unknown consul-reload
  on 2 systemctl is-active app.service
}

@test "a mistake, a changed setting, a removed directory or an edit fails the reload, and costs no service" {
  put_file 2 /etc/consul.d/web.hcl <<<'service {'
  put_file 2 /etc/consul.d/new.hcl <<<'service { name = "bad" port = "x" } service { name = "good" }'
  fails_with 1 /etc/consul.d/web.hcl on 2 consul reload
  fails_with 1 "service bad" on 2 consul reload
  fails_with 1 failed on 2 systemctl reload consul
  wait_until "the valid service passes" 30 passes good
  on 2 mv /etc/consul.d /etc/away
  fails_with 1 /etc/consul.d on 2 consul reload
  on 2 mkdir /etc/consul.d
  fails_with 1 "was removed" on 2 consul reload
  on 2 mv --no-target-directory /etc/away /etc/consul.d
  on 2 grep '"web"' "$CONVERTED"
  put_file 2 /etc/consul.d/web.hcl <<<'service { name = "web" port = 80 }'
  put_file 2 /etc/consul.d/new.hcl <<<'disable_update_check = true'
  fails_with 1 disable_update_check on 2 consul reload
  put_file 2 /etc/consul.d/proxy.hcl <<<'service { name = "proxy" kind = "mesh-gateway" }'
  fails_with 1 "service proxy" on 2 consul reload
  on 2 rm /etc/consul.d/proxy.hcl
  on 2 sed --in-place s/80/81/ "$CONVERTED"
  on 2 consul reload
  put_file 2 /etc/consul.d/web.hcl <<<'service { name = "web" port = 82 }'
  fails_with 1 "may have edits" on 2 consul reload
  on 2 grep 81 "$CONVERTED"
  on 2 rm "$CONVERTED"
  on 2 consul reload
  on 2 grep 82 "$CONVERTED"
}

@test "a dry run of finish names the dependencies, and leaves the way back open" {
  run migrate 1 finish --dry-run
  echo "$output"
  [[ $status -eq 0 && $output == *"n2, /etc/consul.d/check"*"n1, /etc/consul.d/dc1-server"*app.service*"runs as consul"*"handler runs"*"cannot roll back"* ]]
  fails_with 2 --yes migrate 1 finish
  fails_with 3 "on a server" migrate 2 finish --yes
  put_file 2 /etc/consul.d/secret.hcl 0600 <<<'service { name = "secret" prot = 1 }'
  fails_with 3 "on n2: Consul does not start" migrate 1 back
  on 2 rm /etc/consul.d/secret.hcl
  wait_until "the hosts have returned" 60 all_hosts_are switched
  migrate 1 back
  on 2 systemctl is-active app.service
  migrate 2 prepare
  switch_when_ready
  manage GET acl/tokens | grep --quiet "migrate back"
}

@test "the hosts finish although the command is killed and one of them loses power" {
  # A directory in place of the drop-in lets host 2 fail halfway.
  obstacle=/etc/systemd/system/consul.service.d/zz-konsul-migrate.conf
  on 2 mkdir "$obstacle"
  on 1 systemd-run --unit=finish --collect konsulctl migrate finish --yes
  wait_until "host 2 fails" 60 eval 'migrate 1 status | grep "n2 failed"'
  on 1 systemctl kill --signal=KILL finish.service
  host_stop 2
  rmdir "$HOSTS_DIR/2/root$obstacle"
  wait_until "host 1 finishes" 60 has_no_process 1 konsul-migrate.service
  for command in switch back prepare cancel; do fails_with 3 "the migration is finished" migrate 1 "$command"; done
  host_boot 2
  wait_until "host 2 finishes" 60 all_hosts_are finished
  migrate 1 finish
  for n in $HOSTS; do
    wait_until "the service ends" 30 has_no_process "$n" konsul-migrate.service
    on "$n" test ! -e /var/lib/konsul-migrate
    on "$n" systemctl start consul.service
    has_no_process "$n" consul.service
  done
  [[ $(manage GET acl/tokens && manage GET acl/policies) != *"migrate back"* ]]
  manage GET cluster/join-token | jq --exit-status 'all(.state != "valid")'
}

@test "everything works after Consul is purged and the hosts reboot" {
  on 2 touch /srv/down
  wait_until "the check fails" 30 eval '! passes db'
  for n in $HOSTS; do
    on "$n" rm --recursive /etc/consul.d /opt/consul /usr/bin/consul /etc/systemd/system/consul.service
    on "$n" userdel --force consul
    host_stop "$n"
    host_boot "$n"
  done
  on 2 rm /srv/down
  on 2 systemctl restart app.service
  wait_until "the check passes" 60 passes db
  ip netns exec "$HOSTS_NAME-1" curl --fail --silent --insecure --noproxy '*' --request PUT --data red https://127.0.0.1:8501/v1/kv/color
  wait_until "the watch runs" 30 on 2 grep "$(printf red | base64)" /srv/watched
}
