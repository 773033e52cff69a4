# The applications of applications.bats, and how each adapts the files of the page, which are written for "web". For bats, after hosts.bash.
# shellcheck shell=bash
# shellcheck disable=SC2028 # the backslashes are for sed
#
#   web      gunicorn with Type=notify and DynamicUser=; without threads, with which a reload resets connections
#   nginx    Debian's unit; a change reloads it
#   redis    Debian's unit, whose user owns the parent of the directory
#   dnsmasq  Debian's unit; it watches the directory with inotify
#   script   a start script with RemainAfterExit=
#   ttl      registers itself with a TTL check, and deregisters at its end

# shellcheck disable=SC2034 # for hosts.bash
ROOT_PACKAGES=systemd,systemd-sysv,dbus,libnss-systemd,procps,ca-certificates,sudo,curl,gunicorn,nginx,redis-server,dnsmasq

unit_of() { if [[ $1 == redis ]]; then echo redis-server; else echo "$1"; fi; }

port_of() {
  local -A ports=([web]=8080 [nginx]=8083 [redis]=6379 [dnsmasq]=53 [script]=8084 [ttl]=8085)
  echo "${ports[$1]}"
}

# Prints the sed script with the changes that the tables of the page ask of this application.
changes_of() {
  local wait_for_port without_url='s|http = "[^"]*"|tcp = "localhost:8080"|'
  wait_for_port=$(grep --only-matching 'ExecStartPost=+bash[^`]*' "${PAGE_OF_RECIPES%.md}-reference.md")
  case $1 in
    web) echo '/^ExecStartPost=/d; s/ --owner web//; s|^Restart=|LoadCredential=settings:/etc/web/settings\n&|' ;;
    nginx) echo 's/--owner web/--owner www-data/; s/try-restart/try-reload-or-restart/' ;;
    redis) echo "$without_url; /^ExecStartPost=/d" ;;
    dnsmasq) echo "$without_url; s|^ExecStartPost=.*|${wait_for_port//&/\\&}|; s/--owner web --one-at-a-time web/--in-place --mode 644/; /^COMMAND=/d" ;;
    script) echo '/^Restart/d; s/try-restart/restart/' ;;
    ttl) echo "/^service {\$/,/^}\$/c $(grep --only-matching 'check { name = "unit"[^`]*' "$PAGE_OF_RECIPES")" ;;
  esac
}

# Gives host $1 the applications, which know nothing of Konsul yet.
install_applications() {
  local name script=/usr/local/bin/applications.py
  on "$1" systemctl disable --now nginx redis-server dnsmasq
  for name in night applications; do put_file "$1" "/usr/local/bin/$name.py" 0755 <"$BATS_TEST_DIRNAME/$name.py"; done
  for name in script ttl worker report; do on "$1" useradd --system "$name"; done
  echo 'include /etc/nginx/settings/*.conf;' | put_file "$1" /etc/nginx/conf.d/settings.conf
  echo 'include /etc/redis/settings/redis.conf' >>"$HOSTS_DIR/$1/root/etc/redis/redis.conf"
  printf '%s\n' no-resolv hostsdir=/etc/dnsmasq/settings | put_file "$1" /etc/dnsmasq.d/settings.conf
  # shellcheck disable=SC2016 # for systemd
  put_unit "$1" web Type=notify DynamicUser=yes KillMode=mixed 'ExecReload=kill -HUP $MAINPID' \
    'ExecStart=/usr/bin/gunicorn --preload --workers 2 --bind :8080 --chdir /usr/local/bin applications:wsgi()'
  put_unit "$1" script User=script Type=oneshot RemainAfterExit=yes 'ExecStop=pkill --uid script --full plain' \
    "ExecStart=sh -c '$script plain 8084 /etc/script/settings/password &'"
  put_unit "$1" ttl User=ttl LoadCredential=token:/etc/konsul/ttl.token "ExecStart=$script registered 8085 /etc/ttl/settings/password"
  printf '#!/bin/sh\nexec %s worker\n' $script | put_file "$1" /usr/local/bin/worker 0755
  printf '#!/bin/sh\nuntil konsulctl kv get jobs/report; do :; done\n' | put_file "$1" /usr/local/bin/report 0755
  for name in worker report; do
    put_unit "$1" $name User=$name ExecStart=/usr/local/bin/$name StandardOutput=append:/var/log/$name StandardError=journal
  done
  # The job prints its own record.
  printf '%s\n' '[Service]' LoadCredential=token:/etc/konsul/report.token Environment=KONSUL_HTTP_TOKEN_FILE=%d/token |
    put_file "$1" /etc/systemd/system/report.service.d/token.conf
  printf '%s\n' '[Timer]' "OnCalendar=*:*:0/$PERIOD" RandomizedDelaySec=2s AccuracySec=100ms '[Install]' WantedBy=timers.target |
    put_file "$1" /etc/systemd/system/report.timer
}

# Prints the lines of the files on the page whose paths match, each after its path.
page_files() {
  awk -v wanted="$1" '/^```/ { path = "" } path ~ wanted && path { print path, $0 } /^# \/etc\// { path = $2 }' "$PAGE_OF_RECIPES"
}

page_file() { page_files "^$1\$" | cut --delimiter=' ' --fields=2- | grep .; }

# Prints the sed script that replaces the names of the page by those of an application.
names_of() {
  local unit
  unit=$(unit_of "$1")
  echo "s/\"web.service/\"$unit.service/; s/restart web\$/restart $unit/; s/\\bweb\\b/$1/g; s/8080/$(port_of "$1")/g"
}

adapted() { page_file "$2" | sed "$(changes_of "$1")" | sed "$(names_of "$1")"; }

# Gives each application on host $1 the files of the recipes for a service and for settings.
add_recipes() {
  local name unit own_stop
  for name in $APPLICATIONS; do
    unit=$(unit_of "$name")
    own_stop=$(on "$1" systemctl cat "$unit" | grep ^ExecStop= || true)
    adapted "$name" /etc/konsul/services.d/web.hcl | put_file "$1" "/etc/konsul/services.d/$name.hcl"
    adapted "$name" /etc/konsul/watch-web.conf | put_file "$1" "/etc/konsul/watch-$name.conf"
    printf '[Service]\nExecStop=\n%s\n%s\n' "$(adapted "$name" /etc/systemd/system/web.service.d/konsul.conf)" "$own_stop" |
      put_file "$1" "/etc/systemd/system/$unit.service.d/konsul.conf"
  done
}

# add_standby_recipe HOST NAME
add_standby_recipe() {
  local unit
  unit=$(unit_of "$2")
  on "$1" sed --in-place "s/checks = \[/&{ unit = \"konsul-failover@$unit.service\" }, /" "/etc/konsul/services.d/$2.hcl"
  on "$1" systemctl reload konsul
  [[ $unit == "$2" ]] || on "$1" cp "/etc/konsul/$2.token" "/etc/konsul/$unit.token"
  on "$1" install -D --mode=644 /usr/share/konsul/failover.conf "/usr/local/lib/systemd/system/$unit.service.d/lock.conf"
  on "$1" systemctl enable --now "$unit"
}

# set_value NAME VALUE: changes the settings of an application, which then serves this value. It cannot use "broken".
set_value() {
  case $1/$2 in
    nginx/broken) on 1 konsulctl kv put nginx/site.conf 'server { listen 8083 }' ;;
    nginx/*) on 1 konsulctl kv put nginx/site.conf "server { listen 8083; return 200 $2; }" ;;
    redis/broken) on 1 konsulctl kv put redis/redis.conf 'no-such-setting yes' ;;
    redis/*) on 1 konsulctl kv put redis/redis.conf "$(printf '%s\n' 'bind 0.0.0.0' 'protected-mode no' "dbfilename $2")" ;;
    dnsmasq/broken) on 1 konsulctl kv put dnsmasq/first/below "is no file" ;;
    dnsmasq/*) on 1 konsulctl kv delete dnsmasq/first/below && on 1 konsulctl kv put "dnsmasq/$2" "192.0.2.1 $2.test" ;;
    *) on 1 konsulctl kv put "$1/password" "$2" ;;
  esac
}

# serves NAME VALUE HOST...
serves() {
  local n hosts=()
  for n in "${@:3}"; do hosts+=("$(address "$n")"); done
  ip netns exec "$SWITCH" "$PROGRAM" serves "$1" "$2" "${hosts[@]}"
}
