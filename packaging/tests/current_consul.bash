# The stand-in for a current Consul (current_consul.py), with the access control that its documents recommend. For bats, after hosts.bash and
# consul.bash. Host 1 is a server, and $MANAGEMENT its management token.
# shellcheck shell=bash

CURRENT_HOME=/usr/lib/current-consul
# The secrets of the tokens are this and one digit: 1 read-only, 2 a service, 3 a role, 4 DNS.
CURRENT_SECRET=00000000-0000-4000-8000-00000000010

# Turns the Consul in /usr/bin and /etc/consul.d of host $1 into the stand-in, before its first start, and switches access control on.
current_consul_install() {
  # The move looks for a process `consul agent`. So the interpreter gets the first name, and the script the second.
  put_file "$1" $CURRENT_HOME/agent <"$REPO/packaging/tests/current_consul.py"
  on "$1" mv /usr/bin/consul $CURRENT_HOME/engine
  on "$1" cp /usr/bin/python3 /usr/bin/consul
  put_file "$1" /etc/systemd/system/consul.service.d/10-stand-in.conf <<END
[Service]
WorkingDirectory=$CURRENT_HOME
KillMode=mixed
END
  put_file "$1" /etc/consul.d/access.json <<END
{"acl": {"enabled": true, "default_policy": "deny", "enable_token_persistence": true, "tokens": {"master": "$MANAGEMENT", "agent": "$MANAGEMENT"}}}
END
  current_consul_plant "$1" none
}

# current_consul_plant HOST NAME: from now on, this agent responds in a way that no setting or object explains.
#   dns         ledger.service.consul has another address than in the catalog
#   anonymous   clients without a token may read keys and the catalog
#   permission  the token of the service ledger may read everything, and write nothing
#   none        ends the difference
current_consul_plant() {
  [[ $2 =~ ^(dns|anonymous|permission|none)$ ]] || return
  echo "$2" >"$HOSTS_DIR/$1/root$CURRENT_HOME/planted"
}

# Makes the server of host $1 look as if it had last run eight days ago.
current_consul_age() {
  on "$1" install --owner=consul /dev/stdin /opt/consul/server_metadata.json <<<"{\"last_seen_unix\": $(date --date='8 days ago' +%s)}"
}

base64_url() { basenc --base64url --wrap=0 | tr --delete =; }

# current_consul_login HOST JOB: logs in as a task does, and prints the secret.
current_consul_login() {
  local message signature
  message=$(echo '{"alg": "RS256"}' | base64_url).$(jq --null-input --arg job "$2" \
    '{$job, aud: "tasks", sub: (now | tostring), iat: (now | floor), exp: (now + 600 | floor)}' | base64_url)
  signature=$(printf %s "$message" | openssl sha256 -sign "$HOSTS_DIR/issuer.key" | base64_url)
  api "$1" "" POST acl/login --fail-with-body --data "{\"AuthMethod\": \"tasks\", \"BearerToken\": \"$message.$signature\"}" |
    jq --exit-status --raw-output .SecretID
}

# Creates the objects that only a current Consul has, and the logins of two running tasks.
current_consul_fill() {
  local n=0 grant job
  wait_until "Consul accepts policies" 60 manage PUT acl/policy '{"Name": "team/ledger", "Rules": "key_prefix \"ledger/\" { policy = \"write\" }"}'
  manage PUT acl/policy '{"Name": "job-billing", "Rules": "key_prefix \"billing/\" { policy = \"write\" }"}'
  manage PUT acl/role '{"Name": "books", "Policies": [{"Name": "team/ledger"}],
    "TemplatedPolicies": [{"TemplateName": "builtin/node", "TemplateVariables": {"Name": "books"}}]}'
  for grant in '"Policies": [{"Name": "builtin/global-read-only"}]' \
    '"TemplatedPolicies": [{"TemplateName": "builtin/service", "TemplateVariables": {"Name": "ledger"}}]' \
    '"Roles": [{"Name": "books"}]' '"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]'; do
    manage PUT acl/token "{\"SecretID\": \"$CURRENT_SECRET$((++n))\", $grant}"
  done
  for n in $HOSTS; do
    wait_until "host $n has a token for DNS" 60 api "$n" "$MANAGEMENT" PUT agent/token/dns --fail --data "{\"Token\": \"${CURRENT_SECRET}4\"}"
  done
  manage PUT kv/ledger/total 7
  manage PUT catalog/register '{"Node": "books", "Address": "10.9.7.1", "NodeMeta": {"external-node": "true"}, "Service": {"Service": "ledger", "Port": 81}}'
  manage POST query '{"Name": "any-ledger", "Service": {"Service": "ledger"}}'

  openssl genpkey -quiet -algorithm RSA -out "$HOSTS_DIR/issuer.key"
  manage PUT acl/auth-method "$(openssl pkey -pubout <"$HOSTS_DIR/issuer.key" | jq --raw-input --slurp '{Name: "tasks", Type: "jwt",
    MaxTokenTTL: "8h", Config: {JWTValidationPubKeys: [.], BoundAudiences: ["tasks"], ClaimMappings: {job: "job"}}}')"
  # shellcheck disable=SC2016 # Consul's variables
  for grant in '"BindType": "policy", "BindName": "job-${value.job}"' \
    '"BindType": "templated-policy", "BindName": "builtin/service", "BindVars": {"Name": "${value.job}"}' \
    '"BindType": "templated-policy", "BindName": "builtin/dns", "Selector": "value.job == resolver"'; do
    manage PUT acl/binding-rule "{\"AuthMethod\": \"tasks\", $grant}"
  done
  for job in billing resolver; do current_consul_login 1 $job >"$HOSTS_DIR/$job.token"; done
}

# current_consul_permissions HOST SECRET: prints the status of a read, and the permissions of the token.
current_consul_permissions() {
  local each list=
  for each in acl: operator: key:{ledger,billing}/total service:{ledger,billing,resolver} node:books query:any-ledger; do
    printf -v list '%s,{"Resource": "%s", "Segment": "%s", "Access": "%s"}' \
      "$list" "${each%:*}" "${each#*:}" read "" "${each%:*}" "${each#*:}" write
  done
  api "$1" "$2" GET kv/ledger/total --output /dev/null --write-out '%{http_code} '
  api "$1" "$2" POST internal/acl/authorize --data "[${list#,}]" |
    jq --raw-output 'map(select(.Allow) | "\(.Resource):\(.Segment // ""):\(.Access)") | join(" ")'
}

# Prints lines "NAME: RESULT" with what the clients of host $1 [1] may do. They are equal in both systems.
current_consul_responses() {
  local n=${1:-1} secret job name
  for secret in "" "$CURRENT_SECRET"{1..4}; do echo "token ${secret:-none}: $(current_consul_permissions "$n" "$secret")"; done
  for job in billing resolver; do
    secret=$(<"$HOSTS_DIR/$job.token")
    echo "running task $job: $(current_consul_permissions "$n" "$secret")" \
      "$(api "$n" "$secret" GET acl/token/self | jq --compact-output '[.AuthMethod, .ExpirationTime[:19]]')"
    secret=$(current_consul_login "$n" $job)
    echo "new task $job: $(current_consul_permissions "$n" "$secret"), logout $(api "$n" "$secret" POST acl/logout)"
  done
  echo "services without a token: $(api "$n" "" GET catalog/services | jq --compact-output keys)"
  echo "read-only policy: $(manage GET acl/policy/00000000-0000-0000-0000-000000000002 | jq .Name)"
  for name in ledger.service any-ledger.query books.node; do
    echo "DNS for $name: $(ip netns exec "$HOSTS_NAME-$n" dig -r +short -p 8600 @127.0.0.1 $name.consul)"
  done
}
