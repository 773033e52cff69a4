#!/usr/bin/env bats
# The package on a host with Consul: it leaves Consul untouched, and replaces a single server without access control.
# `scripts/test install` runs it.
# The tests depend on each other and run in this order. `scripts/test beside` runs those with the tag gate, which depend on no others.

load hosts

setup_file() {
  # shellcheck source=/dev/null
  . "$BATS_TEST_DIRNAME/../../scripts/lib/consul.bash"
  export HOSTS="1 2"
  hosts_up kb
  for n in $HOSTS; do install --mode=0755 "$(consul_program "$REPO")" "$HOSTS_DIR/$n/root/usr/bin/consul"; done
  cat >"$HOSTS_DIR/1/root/etc/systemd/system/consul.service" <<END
[Unit]
After=network-online.target
[Service]
ExecStart=/usr/bin/consul agent -server -bootstrap-expect=1 -data-dir=/var/lib/consul -bind=$(address 1) -hcl='performance { raft_multiplier = 1 }'
[Install]
WantedBy=multi-user.target
END
  on 1 systemctl enable --now consul.service
  wait_until "Consul serves" 60 consul_serves
}

# Checks that Consul uses its port and accepts writes.
consul_serves() { on 1 consul kv put consul/runs yes && [[ $(on 1 consul info) == *"server = true"* ]]; }

reboot() {
  local before
  before=$(init_of 1)
  # PID 1 may be gone before it answers.
  on 1 systemctl reboot || true
  wait_until "host 1 has rebooted" 90 has_rebooted 1 "$before"
}

# bats test_tags=gate
@test "the package starts nothing on a host of Consul, and Consul keeps running, also after a reboot" {
  cp "$PACKAGES"/konsul_*.deb "$HOSTS_DIR/1/root/root/konsul.deb"
  run on 1 apt-get install --quiet --yes /root/konsul.deb
  echo "$output"
  [[ $status -eq 0 && $output == *"Consul is enabled on this host"*migrate-from-consul.md* ]]
  consul_serves
  reboot
  wait_until "Consul serves" 60 consul_serves
  run on 1 systemctl is-active konsul.service konsul-http.socket konsul-rpc.socket konsul-dns.socket konsul-admin.socket konsul-backup.timer
  [[ $(sort --unique <<<"$output") == inactive ]]
}

@test "doctor names a disabled Konsul, unless Consul is enabled" {
  [[ $(on 1 konsulctl doctor) != *"konsul.service is disabled"* ]]
  on 1 systemctl disable consul
  run on 1 konsulctl doctor
  on 1 systemctl enable consul
  [[ $output == *"konsul.service is disabled"*"enable --now konsul konsul-backup.timer"* ]]
}

@test "with Consul's ports, Konsul stops with the reason, and is not started again and again" {
  run on 1 systemctl start konsul
  wait_until "it has stopped" 30 is_stopped 1
  [[ $(on 1 systemctl show --property=NRestarts --value konsul.service) == 0 ]]
  wait_logged 1 "configure another port for Konsul"
  consul_serves
}

# bats test_tags=gate
@test "a prepared host runs Consul and Konsul, also after a reboot" {
  on 1 consul services register -name=web -port=80
  on 1 konsulctl migrate prepare
  run on 1 konsulctl --server http://127.0.0.1:18500 cluster generate-token
  [[ $status -eq 1 && $output == *"serves no clients"* ]]
  reboot
  wait_until "Consul serves" 60 consul_serves
  wait_until "Konsul has the service" 60 on 1 konsulctl services web --passing
  run on 1 konsulctl --server http://127.0.0.1:18500 services web
  [[ $status -eq 1 && $output == *"serves no clients"* ]]
}

# bats test_tags=gate
@test "a single server of Consul is replaced, comes back, and is replaced again" {
  on 1 consul kv put color blue
  on 1 konsulctl migrate switch
  [[ $(on 1 konsulctl --server http://127.0.0.1:8500 kv get color) == blue ]]
  on 1 consul kv put color green
  on 1 konsulctl migrate back
  consul_serves
  [[ $(on 1 consul kv get color) == green ]]
  on 1 consul kv put color red
  on 1 konsulctl migrate switch
  reboot
  wait_until "Konsul has Consul's port" 60 on 1 konsulctl --server http://127.0.0.1:8500 cluster leader
  [[ $(on 1 consul catalog services) == *web* && $(on 1 systemctl show --property=MainPID --value consul.service) == 0 ]]
}

@test "a Consul with only HTTPS is found and replaced, and what its unit adds is carried over or named" {
  on 2 sh -c 'mkdir /etc/consul.d && cd /etc/consul.d && consul tls ca create && consul tls cert create -server && chmod a+r ./*'
  cat >"$HOSTS_DIR/2/root/etc/consul.d/consul.hcl" <<END
server = true
bootstrap_expect = 1
data_dir = "/var/lib/consul"
bind_addr = "$(address 2)"
client_addr = "$(address 2)"
ports { http = -1 https = 8443 }
ca_file = "/etc/consul.d/consul-agent-ca.pem"
cert_file = "/etc/consul.d/dc1-server-consul-0.pem"
key_file = "/etc/consul.d/dc1-server-consul-0-key.pem"
verify_incoming_https = true
enable_local_script_checks = true
services = [{ name = "consul" }]
service { name = "db" check { args = ["/bin/true"] interval = "1s" } }
performance { raft_multiplier = 1 }
watches = [{ type = "key" key = "color" args = ["/bin/sh", "-c", "printenv SITE >/run/site"] }]
END
  units=$HOSTS_DIR/2/root/etc/systemd/system
  # shellcheck disable=SC2016 # characters that need quoting
  printf '[Service]\nEnvironment="SITE=a \\"b\\" `c`"\nExecStart=/usr/bin/consul agent -config-dir=/etc/consul.d\n' >"$units/consul.service"
  printf '[Unit]\nBindsTo=consul.service\n[Service]\nExecStart=sleep infinity\n' >"$units/bound.service"
  on 2 systemctl start bound.service
  secure() {
    on 2 env --chdir=/etc/consul.d CONSUL_HTTP_ADDR="https://$(address 2):8443" CONSUL_TLS_SERVER_NAME=localhost CONSUL_CACERT=consul-agent-ca.pem \
      CONSUL_CLIENT_CERT=dc1-server-consul-0.pem CONSUL_CLIENT_KEY=dc1-server-consul-0-key.pem consul "$@"
  }
  cp "$PACKAGES"/konsul_*.deb "$HOSTS_DIR/2/root/root/konsul.deb"
  on 2 apt-get install --quiet --yes /root/konsul.deb
  wait_until "Consul serves" 60 secure kv put color blue
  run on 2 konsulctl migrate plan
  echo "$output"
  [[ $status -eq 7 && $output == *"Not carried over"*"the variable SITE of consul.service"*"BindsTo=consul.service of bound.service"* ]]
  [[ $output == *"migrate finish"*dc1-server-consul-0.pem*--accept-losses=checks,units. ]]
  # The plan names what `prepare` refuses, and neither changes the host.
  for setting in 'acl { enabled = true }' 'check { name = "without an interval" tcp = "localhost:1" }'; do
    echo "$setting" >"$HOSTS_DIR/2/root/etc/consul.d/refused.hcl"
    run on 2 konsulctl migrate prepare
    [[ $status -eq 3 && $output == *"$(on 2 konsulctl migrate plan --json | jq --raw-output '.stops[0].detail')"* ]]
    on 2 test ! -e /var/lib/konsul-migrate
  done
  on 2 rm /etc/consul.d/refused.hcl
  on 2 konsulctl migrate prepare
  on 2 rm --force /run/site
  on 2 konsulctl migrate switch --accept-losses=checks,units
  [[ $(on 2 ss --listening --tcp --numeric) != *"8500 "* ]]
  [[ $(secure kv get color) == blue && $(on 2 systemctl show --property=MainPID --value consul.service) == 0 ]]
  wait_until "the watch runs" 30 on 2 test -s /run/site
  # shellcheck disable=SC2016
  [[ $(on 2 cat /run/site) == 'a "b" `c`' ]]
  secure kv put color green
  on 2 konsulctl migrate back --accept-losses
  [[ $(secure kv get color) == green && $(secure info) == *"server = true"* ]]
}
