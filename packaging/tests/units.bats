#!/usr/bin/env bats
# shellcheck disable=SC2030,SC2031 # each test is a subshell
# `konsulctl unit` with Debian's units, mistakes and interruptions. Host 1 is a server, and host 2 an agent with the applications.
# Host 3 is an agent with another application. `scripts/test applications` runs it.

load hosts
load fleet
load recipes

setup_file() {
  export HOSTS="1 2 3"
  hosts_up ku
  export PAGE_OF_RECIPES=$REPO/daemon/docs/applications.md
  on_each "$HOSTS" install_konsul
  on 1 konsulctl cluster init
  on 1 konsulctl cluster generate-token --role agent --apps web,dump,cache | on 2 konsulctl cluster join -
  on 1 konsulctl cluster generate-token --role agent --apps shop | on 3 konsulctl cluster join -
  on 1 konsulctl kv put web/health fine
  on 2 useradd --system web
  put_unit 2 web User=web ProtectSystem=strict 'ExecStart=python3 -m http.server --directory /etc/web/settings 8080'
}

# The tests are independent, so a failure skips no other.
setup() { :; }

teardown() { if_failed on 2 journalctl --no-pager --lines=30; }

WEB=(service web --port 8080 --http /health --settings /etc/web/settings)

unit() { on 2 konsulctl unit "$@"; }

# Prints the checksums of everything that the command may write.
host_files() { on 2 find /etc/konsul /etc/systemd/system /usr/local/lib -type f -exec md5sum {} + | sort; }

# refused WORDS ARGUMENT...: checks that the command names this obstacle, and changes nothing.
refused() {
  local before
  before=$(host_files)
  run unit "${@:2}"
  echo "$output"
  [[ $status == [23] && $output == *"$1"* && $(host_files) == "$before" ]]
}

is_unchanged() { [[ $(unit "$@" --json | jq .changed) == false ]]; }

@test "a service gets the files of the manual, a repetition changes nothing, and remove undoes it" {
  local before path
  before=$(host_files)
  [[ $(unit "${WEB[@]}" --dry-run) == *"write /etc/konsul/watch-web.conf"* && $(host_files) == "$before" ]]
  # The units use neither the caller's server and token, nor its umask.
  on 2 sh -c 'umask 077; KONSUL_HTTP_ADDR=127.0.0.1:9 KONSUL_HTTP_TOKEN=wrong konsulctl unit "$@"' sh "${WEB[@]}"
  for path in /etc/konsul/{services.d/web.hcl,watch-web.conf} /etc/systemd/system/web.service.d/konsul.conf; do
    diff <(page_file "$path") <(on 2 tail --lines=+2 "$path")
  done
  [[ $(unit "${WEB[@]}") == "unchanged: web is in DNS with $(address 2), port 8080" ]]
  [[ $(unit "${WEB[@]:0:6}" --dry-run) == *"the files no longer follow the keys"* ]]
  on 2 systemctl restart web
  wait_logged 2 "clients have had 5s to leave web" web.service
  unit remove web
  [[ $(host_files) == "$before" ]]
  on 2 systemctl is-active web
  ! on 1 konsulctl services web || false
  is_unchanged remove web
}

@test "a wrong URL is named and cannot break the next start, and the corrected command works" {
  run unit service web --port 8080 --http /wrong --wait 10s
  echo "$output"
  [[ $status == 7 && $output == *404* ]]
  on 2 test ! -e /etc/systemd/system/web.service.d/konsul.conf
  unit "${WEB[@]}"
  refused "nothing accepts connections at localhost:8099" service web --port 8099 --settings /etc/web/settings
  unit remove web
}

@test "after a failure at any step, the same command finishes the work" {
  local step command
  # shellcheck disable=SC2016 # for the script
  printf '%s\n' '#!/bin/sh' '[ "$1" = show ] || { echo >>/run/steps; [ "$(wc -l </run/steps)" != "$FAIL_AT" ] || exit 1; }' \
    'exec /usr/bin/systemctl "$@"' | put_file 2 /opt/failing/systemctl 0755
  fails_at() { on 2 sh -c "rm -f /run/steps; FAIL_AT=$1 PATH=/opt/failing:\$PATH konsulctl unit $2"; }
  for command in service standby; do
    for ((step = 1; ; step++)); do
      on 2 systemctl disable --now web
      ! fails_at $step "$command ${WEB[*]:1}" || break
      unit $command "${WEB[@]:1}"
      is_unchanged $command "${WEB[@]:1}"
      [[ $(on 2 systemctl show --value --property=DropInPaths web) == *.conf ]]
      fails_at $step "remove web" || unit remove web
      [[ -z $(on 2 systemctl show --value --property=DropInPaths web) ]]
      ! on 2 systemctl is-active konsul-watch@web konsul-failover@web || false
    done
    ((step > 4))
    unit remove web
  done
}

@test "a file that was written or edited by hand is neither replaced nor removed" {
  echo '# mine' | put_file 2 /etc/konsul/services.d/web.hcl
  refused "web.hcl exists, and this command has not written it" "${WEB[@]}"
  refused "web.hcl exists" remove web
  on 2 rm /etc/konsul/services.d/web.hcl
  unit "${WEB[@]}"
  on 2 sed --in-place s/2s/3s/ /etc/konsul/services.d/web.hcl
  refused "web.hcl was edited" "${WEB[@]}"
  refused "web.hcl was edited" remove web
  on 2 sed --in-place s/3s/2s/ /etc/konsul/services.d/web.hcl
  refused "belongs to the application web" standby cache --unit web
  unit remove web
}

@test "each obstacle is named before anything changes" {
  put_unit 2 lone Type=oneshot ExecStart=true
  refused "missing.service is not installed" service missing
  refused "add --unit php8.2-fpm" service php8.2-fpm
  refused "this is a template" service tty --unit getty@
  refused "is a job that ends" service lone
  refused "lone.timer is not installed; create it" once lone
  refused "has no OnCalendar=" once dump --unit systemd-tmpfiles-clean
  refused "sudo konsulctl nodes allow n2 nginx" service nginx --settings /etc/nginx/settings
  refused "sudo konsulctl nodes allow n2 nginx" standby nginx
  refused "sudo konsulctl nodes allow n2 shop" service shop --unit nginx --port 80
  printf '%s\n' '[Socket]' ListenStream=8090 | put_file 2 /etc/systemd/system/activated.socket
  put_unit 2 activated 'ExecStart=sleep infinity' '[Unit]' Requires=activated.socket
  refused ConditionPathExists=/run/konsul-lock/activated/held standby web --unit activated
  put_unit 2 dropping 'ExecStart=setpriv --reuid web sleep infinity'
  on 2 systemctl start dropping
  refused "add --owner web" service web --unit dropping --settings /etc/dropping/settings
  refused "name a new or empty directory" service web --settings /etc/nginx
  refused "omit --server" service web --server "$(address 1):8500"
  echo 'service {' | put_file 2 /etc/konsul/services.d/broken.hcl
  refused broken.hcl service web
  on 2 rm /etc/konsul/services.d/broken.hcl
}

@test "Debian's nginx keeps running, and later stops with its own command after the drain" {
  local pid
  pid=$(on 2 systemctl show --value --property=MainPID nginx)
  unit service nginx --port 80 --http /
  [[ $(on 2 systemctl show --value --property=MainPID nginx) == "$pid" ]]
  is_unchanged service nginx --port 80 --http /
  on 2 systemctl stop nginx
  [[ $(on 2 systemctl show --value --property=ExecStop nginx) == *"drain nginx"*code=exited*start-stop-daemon*"code=exited ; status=0"* ]]
  unit remove nginx
}

@test "an application that starts while its check fails keeps running, and returns to DNS when the check passes" {
  local page=(service page --port 8081 --http /health)
  echo fine | put_file 2 /srv/page/health
  put_unit 2 page TimeoutStartSec=9s 'ExecStart=python3 -m http.server --directory /srv/page 8081'
  unit "${page[@]}"
  on 2 rm /srv/page/health
  on 2 systemctl restart page
  run unit "${page[@]}" --wait 5s
  echo "$output"
  [[ $status != 0 && $output == *404* ]]
  on 2 touch /srv/page/health
  [[ $(unit "${page[@]}") == *"unchanged: page is in DNS"* ]]
  unit remove page
}

@test "a running unit becomes a pair by its alias, and is stopped before it loses its guard" {
  refused "accepts connections only on localhost" standby cache --unit redis --port 6379
  unit standby cache --unit redis --port 6379 --address 127.0.0.1
  on 2 systemctl is-active konsul-failover@redis-server
  on 1 konsulctl kv get konsul/locks/cache --json | jq --exit-status .Session
  refused "keeps redis-server.service under a lock" service cache --unit redis --port 6379
  unit remove cache
  [[ $(on 2 systemctl is-active redis-server) == inactive && $(on 2 systemctl is-enabled redis-server) == disabled ]]
}

@test "a timer with a dot and an instance in its name runs its job under the key of the application" {
  printf '%s\n' '[Service]' Type=oneshot 'ExecStart=touch /run/dumped-%i' | put_file 2 /etc/systemd/system/pg.dump@.service
  printf '%s\n' '[Timer]' OnCalendar=2100-01-01 '[Install]' WantedBy=timers.target | put_file 2 /etc/systemd/system/pg.dump@.timer
  unit once dump --unit pg.dump@15-main
  is_unchanged once dump --unit pg.dump@15-main.timer
  on 2 systemctl start --wait konsul-once@pg.dump@15-main.service
  on 2 test -e /run/dumped-15-main
  on 1 konsulctl kv get jobs/dump | jq --exit-status '.exit_code == 0'
  unit remove dump
  [[ $(on 2 systemctl is-active pg.dump@15-main.timer) == inactive ]]
}
