#!/usr/bin/env bats
# A move that the previous release has begun is completed by this version. PREVIOUS_PACKAGES is the directory with its package.

load hosts
load consul
load small_consul

setup() {
  export HOSTS="1 2"
  BATS_FILE_TMPDIR=$BATS_TEST_TMPDIR hosts_up ku
  small_consul_install
  small_consul_start
  install_from "${PREVIOUS_PACKAGES:?}" 1 2
  invitation | migrate 2 prepare -
  wait_until "both systems agree" 60 all_hosts_are prepared
}

teardown() {
  if_failed tell_of_move
  hosts_down
}

teardown_file() { :; }

prepare_again_and_switch() {
  migrate 1 prepare
  migrate 2 prepare
  switch_when_ready
}

# The server of Consul restarts last. Its client notices the broken connection only at its next request, which fails.
go_back() {
  migrate 1 back
  wait_until "the client reaches its server" 30 api 2 "" GET kv/color --fail
}

return_and_finish() {
  manage PUT kv/color red
  go_back
  [[ $(api 2 "" GET 'kv/color?raw') == red ]]
  prepare_again_and_switch
  migrate 1 finish --yes
  [[ $(api 2 "" GET 'kv/color?raw') == red ]]
  passes web
}

@test "a cluster that the previous release has prepared switches, returns and finishes" {
  install_from "$PACKAGES" 1 2
  switch_when_ready
  return_and_finish
}

@test "a cluster that the previous release has switched reads service files, returns and finishes" {
  switch_when_ready
  install_from "$PACKAGES" 1 2
  wait_until "the unit of Consul is active" 30 on 2 systemctl is-active consul.service
  put_file 2 /etc/consul.d/new.hcl <<<'service { name = "new" }'
  on 2 systemctl reload consul.service
  wait_until "the new service passes" 30 passes new
  return_and_finish
}

@test "after a downgrade the previous release returns, and removing this version stops its service" {
  switch_when_ready
  install_from "$PACKAGES" 1 2
  for n in $HOSTS; do wait_until "the unit of Consul is active" 30 on "$n" systemctl is-active consul.service; done
  install_from "$PREVIOUS_PACKAGES" 1 2
  for n in $HOSTS; do on "$n" systemctl restart konsul-migrate.service; done
  go_back
  install_from "$PACKAGES" 2
  on 2 dpkg --remove konsul
  has_no_process 2 konsul-migrate.service
  [[ $(api 2 "" GET 'kv/color?raw') == blue ]]
}
