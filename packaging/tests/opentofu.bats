#!/usr/bin/env bats
# OpenTofu with the provider for Consul applies opentofu.tf. Host 1 has a real Consul that moves to Konsul, and host 2 a new cluster.
# `scripts/test opentofu` runs it.

load hosts
load consul
load small_consul

setup_file() {
  export HOSTS="1 2" OPENTOFU TF_VAR_expiry
  hosts_up kt
  # shellcheck source=/dev/null
  . "$REPO/scripts/lib/conda.bash"
  OPENTOFU=$(opentofu_environment "$REPO")
  TF_VAR_expiry=$(TZ=UTC-2 date --date='12 hours' --iso-8601=seconds)
}

# workspace HOST TOKEN: begins with an empty state, and directs the following commands at this host.
workspace() {
  host=$1 secret=$2
  cp "$BATS_TEST_DIRNAME/opentofu.tf" "$BATS_TEST_TMPDIR"
  openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 | openssl pkey -pubout -out "$BATS_TEST_TMPDIR/issuer.pem"
  tofu init -plugin-dir="$OPENTOFU/plugins" >/dev/null
}

tofu() {
  TF_CLI_CONFIG_FILE=/dev/null CONSUL_HTTP_ADDR=127.0.0.1:8500 CONSUL_HTTP_TOKEN=$secret ip netns exec "$HOSTS_NAME-$host" \
    "$OPENTOFU/bin/tofu" -chdir="$BATS_TEST_TMPDIR" "$1" -input=false -no-color "${@:2}"
}

# The list of the changes would hide the errors.
apply() { tofu apply -auto-approve "$@" >/dev/null; }

plan_is_empty() { tofu plan -detailed-exitcode -concise "$@"; }

get() { api "$host" "$secret" GET "$1" --fail-with-body; }

# Prints the names of the objects of all kinds in opentofu.tf.
objects() {
  local path
  for path in 'kv/?keys' catalog/nodes catalog/services query acl/{policies,tokens,roles,auth-methods,binding-rules}; do
    echo "$path: $(get "$path" | jq --compact-output '(objects | keys) // map(strings // .Name // .Node // .AccessorID // .ID) | sort')"
  done
}

change_and_destroy() {
  apply -var is_changed=true
  plan_is_empty -var is_changed=true
  [[ $(get 'kv/app/color?raw') == green ]]
  [[ $(get query/primary-db/execute | jq '.Nodes[].Service.Port') == 8081 ]]
  apply -var is_changed=true -destroy
}

@test "OpenTofu creates, changes and destroys its objects, and its plan is empty after each change" {
  install_from "$PACKAGES" 2
  on 2 konsulctl cluster init
  workspace 2 "$(management_token 2)"
  on 2 konsulctl kv put other 1
  wait_until "the server is in its catalog" 30 eval 'get catalog/services | grep consul'
  before=$(objects)
  apply
  plan_is_empty
  change_and_destroy
  diff <(echo "$before") <(objects)
}

@test "the plan is empty after the move from Consul, with the state from before it" {
  consul_install 1
  on 1 sed --in-place '/^server\|^retry_join\|^performance/d' /etc/consul.d/consul.hcl
  on 1 sed --in-place "s/$DEFAULT/$MANAGEMENT/" /etc/consul.d/acl.json
  put_file 1 /etc/consul.d/role.hcl <<<'server = true bootstrap = true performance { raft_multiplier = 1 }'
  on 1 systemctl enable --now consul.service
  wait_until "Consul has its management token" 60 manage GET acl/tokens
  workspace 1 "$MANAGEMENT"
  # Consul 1.8.7 refuses the queries that this provider writes.
  query='{"Name": "primary-db", "Service": {"Service": "db", "Tags": ["blue"], "OnlyPassing": true}, "DNS": {"TTL": "10s"}}'
  tofu import consul_prepared_query.db "$(manage POST query "$query" | jq --raw-output .ID)"
  apply
  plan_is_empty
  install_from "$PACKAGES" 1
  migrate 1 prepare --token-file - <<<"$MANAGEMENT"
  switch_when_ready
  has_no_process 1 consul.service
  plan_is_empty
  change_and_destroy
}
