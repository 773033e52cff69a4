#!/usr/bin/env bats
# The drop-ins that the manuals of 0.6.0 and 0.7.0 gave for a standby and a job, through an upgrade.
# PREVIOUS_PACKAGES is the directory with the package of the last release. `scripts/test deploy` runs it.
# Host 1 is the server, and 2 an agent. The tests depend on each other and run in this order.

load hosts
load fleet

setup_file() {
  export HOSTS="1 2"
  hosts_up kc
  PACKAGES=${PREVIOUS_PACKAGES:?} on_each "$HOSTS" install_konsul
  on 1 konsulctl cluster init
  join_as_agent 2
  on 1 konsulctl acl enable >/dev/null
  on 1 konsulctl acl policy write locks - <<<'key_prefix "" { policy = "write" } session_prefix "" { policy = "write" }'
  on 1 konsulctl acl token create --policy locks >"$HOSTS_DIR/token"
  on_each "$HOSTS" install_units
}

# drop_in RELEASE UNIT NAME: prints the drop-in that the manual of this release has for the unit, for one of another name.
drop_in() {
  git -C "$REPO" show "$1:daemon/docs/applications.md" | sed --quiet "\,^# /etc/systemd/system/$2.service.d/konsul.conf\$,,/^\`\`\`/p" |
    grep --invert-match '^```' | sed "s|\([ /]\)$2\([./ ]\)|\1$3\2|g"
}

install_units() {
  local release name
  printf '#!/bin/sh\nexec sleep infinity\n' | put_file "$1" /usr/local/bin/worker 0755
  printf '#!/bin/sh\necho ran >>/var/log/report\n' | put_file "$1" /usr/local/bin/report 0755
  for release in f48de711 424018f1; do
    put_unit "$1" worker-$release ExecStart=/usr/local/bin/worker
    put_unit "$1" report-$release Type=oneshot ExecStart=/usr/local/bin/report
    printf '%s\n' '[Timer]' OnCalendar=2100-01-01 | put_file "$1" /etc/systemd/system/report-$release.timer
    for name in worker report; do
      drop_in $release $name $name-$release | put_file "$1" /etc/systemd/system/$name-$release.service.d/konsul.conf
      put_file "$1" /etc/konsul/$name-$release.token 0600 <"$HOSTS_DIR/token"
    done
  done
  on "$1" systemctl daemon-reload
}

runs_workers() { [[ $(on "$1" pgrep --count --full '^sleep infinity') == "$2" ]]; }
has_standbys() { [[ $(on "$1" systemctl show --property=StatusText 'worker-*' 'konsul-lock@*' | grep --count 'held by') == "$2" ]]; }

@test "a standby of 0.6.0 or 0.7.0 runs on through the upgrade, and then hands over as before" {
  local before
  on 1 systemctl start worker-{f48de711,424018f1}
  wait_until "host 1 runs both workers" 30 runs_workers 1 2
  before=$(on 1 pgrep --full '^sleep infinity')
  on_each "$HOSTS" install_konsul
  on 2 systemctl start worker-{f48de711,424018f1}
  wait_until "host 2 is their standby" 30 has_standbys 2 2
  [[ $(on 1 pgrep --full '^sleep infinity') == "$before" ]]
  on 1 systemctl restart 'worker-*'
  wait_until "host 2 runs both workers" 30 runs_workers 2 2
  wait_until "host 1 is their standby" 30 has_standbys 1 2
  runs_workers 1 0
}

@test "a job of 0.6.0 or 0.7.0 runs once after the upgrade" {
  local n
  for n in 2 1 2; do on $n systemctl start report-{f48de711,424018f1}; done
  [[ $(on 2 cat /var/log/report) == $'ran\nran' ]]
  ! on 1 test -e /var/log/report || false
}

@test "a converted standby takes over from a host with the copied drop-in" {
  on 1 systemctl stop worker-424018f1
  on 1 rm /etc/systemd/system/worker-424018f1.service.d/konsul.conf
  on 1 install --mode=644 /usr/share/konsul/lock.conf /etc/systemd/system/worker-424018f1.service.d/
  on 1 systemctl enable --now worker-424018f1
  wait_until "host 1 is a standby again" 30 has_standbys 1 2
  on 2 systemctl restart worker-424018f1
  wait_until "host 1 runs that worker" 30 runs_workers 1 1
}
