# No plain port, and no access control. The server requires client certificates, and a client gets its certificate through `auto_encrypt`.
# shellcheck shell=bash disable=SC2034

HOSTS="1 2"
API=https://127.0.0.1:8501
NAMED=(
  "1|renewals of /etc/consul.d/server-key.pem|renewal"
  "1|renewals of /etc/consul.d/server.pem|renewal"
  "2|the certificate for HTTPS|HTTPS at 127.0.0.1|write|consul .*"
)
ACCEPTED_KINDS=tls,renewals

create_certificates() (
  mkdir "$HOSTS_DIR/tls" && cd "$HOSTS_DIR/tls" || exit
  cli 1 tls ca create
  cli 1 tls cert create -server
  cli 1 tls cert create -server
  cli 1 tls cert create -cli
  cp consul-agent-ca.pem trusted.pem
)

setup_install() {
  local own='auto_encrypt { tls = true }'
  if (($1 == 1)); then
    create_certificates
    put_file 1 /etc/consul.d/server.pem <"$HOSTS_DIR/tls/dc1-server-consul-0.pem"
    put_file 1 /etc/consul.d/server-key.pem 0600 <"$HOSTS_DIR/tls/dc1-server-consul-0-key.pem"
    own='auto_encrypt { allow_tls = true } verify_incoming = true
      cert_file = "/etc/consul.d/server.pem" key_file = "/etc/consul.d/server-key.pem"'
  fi
  put_file "$1" /etc/consul.d/ca.pem <"$HOSTS_DIR/tls/consul-agent-ca.pem"
  vendor_install "$1" 1 <<END
ports { http = -1 https = 8501 }
ca_file = "/etc/consul.d/ca.pem"
verify_outgoing = true
verify_server_hostname = true
$own
END
  on "$1" chown -R consul: /etc/consul.d
}

# The certificate of the client is from Consul's own CA.
setup_fill() {
  wait_until "the client has its certificate" 60 anonymous 2 "$API/v1/status/leader" --fail --insecure
  request 1 "$API/v1/connect/ca/roots" | jq --raw-output '.Roots[].RootCert' >>"$HOSTS_DIR/tls/trusted.pem"
}

# deploy_certificate NUMBER: replaces the files of the server, and returns whether it presents that certificate after a reload.
deploy_certificate() {
  local name=$HOSTS_DIR/tls/dc1-server-consul-$1
  on 1 dd status=none of=/etc/consul.d/server.pem <"$name.pem" && on 1 dd status=none of=/etc/consul.d/server-key.pem <"$name-key.pem" &&
    { cli 1 reload || on 1 systemctl reload konsul; } && [[ $(request 1 "$API/v1/status/leader" --write-out '%{certs}') == *"$(<"$name.pem")"* ]]
}

setup_observe() {
  (($1 == 1)) || return 0
  observation renewal works deploy_certificate 1
  deploy_certificate 0 >/dev/null || true
}

setup_keeps_api() { (($1 == 1)); }
