# The applications of applications.bats, and the command of each. The page is written for "web". For bats, after hosts.bash.
# shellcheck shell=bash
#
#   web      gunicorn with Type=notify and DynamicUser=; without threads, with which a reload resets connections
#   nginx    Debian's unit; a change reloads it
#   redis    Debian's unit, whose user owns the parent of the directory
#   dnsmasq  Debian's unit; it watches the directory with inotify
#   script   a start script with RemainAfterExit=
#   ttl      registers itself with a TTL check, and deregisters at its end; it has files that were written by hand, and a token

# shellcheck disable=SC2034 # for hosts.bash
ROOT_PACKAGES=systemd,systemd-sysv,dbus,libnss-systemd,procps,ca-certificates,sudo,curl,gunicorn,nginx,redis-server,dnsmasq,haproxy

unit_of() { if [[ $1 == redis ]]; then echo redis-server; else echo "$1"; fi; }

# Prints the arguments of `konsulctl unit service` for an application.
options_of() {
  case $1 in
    nginx) echo --port 8083 --http / --on-change reload --owner www-data ;;
    redis) echo --port 6379 --unit redis-server ;;
    dnsmasq) echo --port 53 --in-place --on-change nothing --owner dnsmasq ;;
    script) echo --port 8084 --http / ;;
  esac
  echo "$1 --settings /etc/$1/settings --wait 4m"
}

# Gives host $1 the applications, which know nothing of Konsul yet.
install_applications() {
  local name script=/usr/local/bin/applications.py
  on "$1" systemctl disable --now nginx redis-server dnsmasq haproxy
  for name in night applications; do put_file "$1" "/usr/local/bin/$name.py" 0755 <"$BATS_TEST_DIRNAME/$name.py"; done
  for name in script ttl worker; do on "$1" useradd --system "$name"; done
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
  put_unit "$1" worker User=worker ExecStart=/usr/local/bin/worker StandardOutput=append:/var/log/worker StandardError=journal
  # The job prints its own record.
  put_unit "$1" report 'ExecStart=sh -c "until konsulctl kv get jobs/report; do :; done"' StandardOutput=append:/var/log/report \
    StandardError=journal
  printf '%s\n' '[Timer]' "OnCalendar=*:*:0/$PERIOD" RandomizedDelaySec=2s AccuracySec=100ms '[Install]' WantedBy=timers.target |
    put_file "$1" /etc/systemd/system/report.timer
}

# Prints the lines of the files on the page whose paths match, each after its path.
page_files() {
  awk -v wanted="$1" '/^```/ { path = "" } path ~ wanted && path { print path, $0 } /^# \/etc\// { path = $2 }' "$PAGE_OF_RECIPES"
}

page_file() { page_files "^$1\$" | cut --delimiter=' ' --fields=2- | grep .; }

# Sets up ttl on host $1 with the files of the page, and the token in $HOSTS_DIR/ttl.token.
add_by_hand() {
  local names='s/\bweb\b/ttl/g; s/8080/8085/g' check
  check=$(grep --only-matching 'check { name = "unit"[^`]*' "${PAGE_OF_RECIPES%/*}/units.md")
  { echo "$check" && page_file /etc/konsul/services.d/web.hcl | sed '1,/^}/d'; } | sed "$names" | put_file "$1" /etc/konsul/services.d/ttl.hcl
  { page_file /etc/konsul/watch-web.conf && echo KONSUL_HTTP_TOKEN_FILE=/etc/konsul/web.token; } | sed "$names" |
    put_file "$1" /etc/konsul/watch-ttl.conf
  page_file /etc/systemd/system/web.service.d/konsul.conf | sed "$names" | put_file "$1" /etc/systemd/system/ttl.service.d/konsul.conf
  put_file "$1" /etc/konsul/ttl.token 0600 <"$HOSTS_DIR/ttl.token"
  on "$1" sh -c 'systemctl daemon-reload && systemctl reload konsul && systemctl enable --now konsul-watch@ttl'
  wait_until "ttl has its files on host $1" 60 on "$1" test -e /etc/ttl/settings/password
  on "$1" systemctl enable --now ttl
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
