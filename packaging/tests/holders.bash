# The units of holders.bats, which know nothing of Konsul. For bats, after hosts.bash.
# shellcheck shell=bash
#
#   Debian's own   nginx, memcached, HAProxy, PostgreSQL, Postfix, keepalived, and cron, which leaves its jobs running when it stops
#   dynamic        gunicorn with Type=notify, DynamicUser= and Restart=always
#   activated      gunicorn with a socket
#   script         a start script with RemainAfterExit=
#   address        takes an address in ExecStartPre=, drops it in ExecStopPost=, and has no process
#   sudoer         a program below sudo
#   slow           has TimeoutStopSec=1h, and needs longer to stop than a lost lock allows

# shellcheck disable=SC2034 # for hosts.bash
ROOT_PACKAGES=systemd,systemd-sysv,dbus,libnss-systemd,iproute2,procps,ca-certificates,sudo,needrestart,dpkg-repack,gunicorn,nginx,memcached,haproxy,postgresql,postfix,keepalived,cron

# Sets UNITS, and the names that depend on the release of Debian.
name_units() {
  local postfix=postfix
  [[ $SUITE != bookworm ]] || postfix=postfix@-
  POSTGRESQL_VERSION=$(on 2 ls /etc/postgresql)
  export POSTGRESQL_VERSION POSTGRESQL=postgresql@$POSTGRESQL_VERSION-main
  export UNITS="nginx memcached haproxy $POSTGRESQL $postfix keepalived cron dynamic activated script address sudoer slow"
}

install_units() {
  local gunicorn='ExecStart=/usr/bin/gunicorn --chdir /usr/local/bin empty:respond'
  printf '%s\n' '#!/bin/sh' "trap 'sleep \$1; exit 0' TERM" 'while :; do sleep 600 & wait; done' | put_file "$1" /usr/local/bin/stops-in 0755
  printf '%s\n' 'def respond(_, start):' '    start("200 OK", [])' '    return []' | put_file "$1" /usr/local/bin/empty.py
  put_unit "$1" dynamic Type=notify DynamicUser=yes KillMode=mixed Restart=always "$gunicorn --bind :8080"
  put_unit "$1" activated Type=notify KillMode=mixed "$gunicorn" '[Unit]' Requires=activated.socket
  printf '%s\n' '[Socket]' ListenStream=8081 '[Install]' WantedBy=sockets.target | put_file "$1" /etc/systemd/system/activated.socket
  put_unit "$1" script Type=oneshot RemainAfterExit=yes "ExecStart=sh -c 'stops-in 1 &'"
  put_unit "$1" address Type=oneshot RemainAfterExit=yes "ExecStartPre=ip address add $(address 200)/32 dev eth0" ExecStart=true \
    "ExecStopPost=-ip address delete $(address 200)/32 dev eth0"
  put_unit "$1" sudoer 'ExecStart=sudo --user nobody /usr/local/bin/stops-in 1'
  put_unit "$1" slow KillMode=mixed TimeoutStopSec=1h 'ExecStart=/usr/local/bin/stops-in 17'
  # With different ids, VRRP itself would give the address to both hosts.
  printf '%s\n' 'vrrp_instance test {' 'interface eth0' "virtual_router_id $1" 'virtual_ipaddress {' "$(address 201)/32" '}' '}' |
    put_file "$1" /etc/keepalived/keepalived.conf
  echo '* * * * * root sleep 601' | put_file "$1" /etc/cron.d/long
  put_unit "$1" report Type=oneshot 'ExecStart=runuser -u nobody -- timeout 1h /usr/local/bin/report'
  printf '%s\n' '[Timer]' OnCalendar=2100-01-01 '[Install]' WantedBy=timers.target | put_file "$1" /etc/systemd/system/report.timer
}
