# The layout of the Ansible role for Consul, which also writes settings that have no effect. Access control denies by default, and Consul is
# the only resolver of its host.
# shellcheck shell=bash disable=SC2034

DNS_PORT=53
TOKEN=$MANAGEMENT
CONFIG_DIR=/etc/consul/consul.d

setup_install() {
  put_file "$1" /usr/local/bin/consul 0755 <"$(consul_program "$REPO")"
  on "$1" useradd --system --create-home --home-dir /var/consul --gid bin consul
  # systemd-nspawn replaces the file before each boot.
  put_file "$1" /etc/tmpfiles.d/resolver.conf <<<"f+ /etc/resolv.conf - - - - nameserver 127.0.0.1"
  on "$1" systemd-tmpfiles --create resolver.conf
  put_file "$1" /etc/consul/config.json <<END
{
  "node_name": "n$1", "datacenter": "dc1", "primary_datacenter": "dc1", "domain": "consul", "data_dir": "/var/consul",
  "server": true, "bootstrap": false, "bootstrap_expect": 1, "raft_protocol": 3, "ui": true, "disable_update_check": true,
  "bind_addr": "$(address "$1")", "advertise_addr": "$(address "$1")", "advertise_addr_wan": "$(address "$1")", "translate_wan_addrs": false,
  "client_addr": "127.0.0.1", "addresses": {"dns": "127.0.0.1", "http": "127.0.0.1", "https": "127.0.0.1", "grpc": "127.0.0.1"},
  "ports": {"dns": 53, "http": 8500, "https": -1, "grpc": -1, "serf_lan": 8301, "serf_wan": 8302, "server": 8300},
  "recursors": ["$(address 254)"],
  "retry_join": ["$(address 1)"], "retry_interval": "30s", "retry_max": 0, "rejoin_after_leave": true,
  "encrypt": "$(cli "$1" keygen)", "encrypt_verify_incoming": true, "encrypt_verify_outgoing": true,
  "performance": {"raft_multiplier": 1, "leave_drain_time": "5s", "rpc_hold_timeout": "7s"},
  "log_level": "INFO", "log_file": "/var/consul/consul.log", "log_rotate_bytes": 0, "log_rotate_duration": "24h", "log_rotate_max_files": 0,
  "enable_script_checks": false, "enable_local_script_checks": false,
  "acl": {
    "enabled": true, "default_policy": "deny", "down_policy": "extend-cache", "token_ttl": "30s", "enable_token_persistence": true,
    "tokens": {"master": "$TOKEN", "agent": "$TOKEN"}
  }
}
END
  put_file "$1" /usr/lib/systemd/system/consul.service <<'END'
[Service]
User=consul
Group=bin
RuntimeDirectory=consul
PIDFile=/run/consul/consul.pid
AmbientCapabilities=CAP_NET_BIND_SERVICE
ExecStart=/usr/local/bin/consul agent -config-file=/etc/consul/config.json -config-dir=/etc/consul/consul.d -pid-file=/run/consul/consul.pid
ExecReload=/bin/kill -HUP $MAINPID
KillMode=process
Restart=always
RestartSec=42s
[Install]
WantedBy=multi-user.target
END
}

setup_fill() {
  beside_hosts recursor dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/test/ --host-record=mirror.test,10.9.0.1
  wait_until "Consul accepts policies" 60 cli 1 acl policy create -name=dns \
    -rules='node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
  cli 1 acl token update -id=anonymous -policy-name=dns
  wait_until "the host resolves other names" 30 on 1 getent hosts mirror.test
}

setup_observe() { observation "resolver" on "$1" getent hosts mirror.test site1.service.consul; }
