#!/usr/bin/env bats
# One set-up of Consul moves, returns, moves again, and ends without Consul. Its clients notice what the plan has named, and nothing else.
# SETUP is the name of a file in setups/ [debian]. `scripts/test setup:NAME` runs it.
# The tests depend on each other and run in this order.

load hosts
load consul
load migrate_setups
load "setups/${SETUP:-debian}"

# Without access control, no token can administer Konsul.
if [[ -z $TOKEN ]]; then
  for n in $HOSTS; do NAMED+=("$n|administration|consul (snapshot save|reload)"); done
fi

setup_file() {
  local n
  hosts_up ks
  for n in $HOSTS; do
    setup_install "$n"
    clients_install "$n"
    on "$n" systemctl enable --now --no-block nginx.service consul.service app.service
  done
  setup_fill
  for n in $HOSTS; do
    wait_until "Consul serves host $n" 60 cli "$n" kv put secret/a hidden
    request "$n" "$API/v1/agent/service/register" --request PUT \
      --data "{\"Name\": \"job$n\", \"Port\": 80, \"Check\": {\"TCP\": \"127.0.0.1:80\", \"Interval\": \"30s\"}}"
  done
  for n in $HOSTS; do
    cp "$PACKAGES"/konsul_*.deb "$HOSTS_DIR/$n/root/root/konsul.deb"
    on "$n" dpkg --install /root/konsul.deb
    app_restart "$n"
  done
  wait_until "the services pass" 60 all_resolve
}

teardown_file() {
  local file
  for file in "$HOSTS_DIR"/*.pid; do [[ ! -e $file ]] || kill -KILL "$(<"$file")" || true; done
  hosts_down
}

teardown() { if_failed tell; }

tell() {
  local n unit
  on 1 konsulctl migrate status
  for n in $HOSTS; do
    for unit in konsul-migrate konsul consul; do on "$n" journalctl --no-pager --lines=12 --unit=$unit.service; done
  done
}

@test "the clients work with Consul" {
  observe | tee "$HOSTS_DIR/before"
  ! grep --extended-regexp '^n. (DNS.* at 127.0.0.1|write|reverse proxy|consul .*|application.*): fails' "$HOSTS_DIR/before" || false
}

@test "the plan on each host names what clients will notice, and no other loss" {
  for n in $HOSTS; do plan_is_true "$n"; done
  clients_see consul
}

@test "clients notice neither the preparation nor a switch that is refused" {
  on 1 konsulctl migrate prepare --token-file - <<<"$TOKEN" >"$HOSTS_DIR/prepared"
  for n in ${HOSTS#1}; do grep --line-regexp '[^ ]*+[^ ]*' "$HOSTS_DIR/prepared" | on "$n" konsulctl migrate prepare -; done
  wait_until "both systems agree" 30 systems_agree
  if [[ -n $ACCEPTED_KINDS ]]; then
    run on 1 konsulctl migrate switch ${FAILED_HOST:+"--without=$FAILED_HOST"}
    echo "$output"
    [[ $status -eq 3 && "$output " == *"--accept-losses=$ACCEPTED_KINDS"[!,]* ]]
  fi
  setup_prepared
  clients_see consul
}

@test "after the switch clients notice exactly what the plan has named" {
  switch
  [[ -z $FAILED_HOST ]] || on 1 konsulctl migrate status | grep "^$FAILED_HOST .*not prepared"
  clients_see konsul
}

@test "the way back keeps healthy services in DNS, reports the pause that clients had, and restores everything" {
  move back
  # The client also counts its own timeout and the time of an ordinary write.
  # shellcheck disable=SC2154 # set by migrate_setups.bash
  ((observed_ms <= reported_ms * 3 / 2 + 3000))
  clients_see consul
}

@test "a second switch has the same result" {
  wait_until "both systems agree" 30 systems_agree
  # Consul forgets its failed members when all of its agents restart.
  FAILED_HOST='' switch
  clients_see konsul
}

@test "clients do not notice the end of the move" {
  on 1 konsulctl migrate finish --yes
  for n in $HOSTS; do wait_until "the move has ended on host $n" 30 eval "! on $n systemctl is-active konsul-migrate.service"; done
  clients_see konsul
}

@test "clients do not notice that Consul is purged" {
  for n in $HOSTS; do
    setup_purge "$n"
    on "$n" systemctl daemon-reload
    on "$n" sh -c "! command -v consul && ! getent passwd consul && test ! -e $CONFIG_DIR"
  done
  clients_see konsul
}

@test "everything returns after a reboot of all hosts" {
  for n in $HOSTS; do
    inits[n]=$(init_of "$n")
    on "$n" systemctl start --no-block reboot.target
  done
  for n in $HOSTS; do
    wait_until "host $n has rebooted" 60 has_rebooted "$n" "${inits[n]}"
    on "$n" systemctl is-active app.service
    app_invocation "$n" >"$HOSTS_DIR/$n/app"
  done
  wait_until "Konsul accepts writes" 60 cli 1 kv put probe
  wait_until "the services pass" 60 all_resolve
  # Each check is critical from its host's return until its first result.
  wait_until "clients see the same as before" 60 clients_see konsul
}
