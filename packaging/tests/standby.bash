# A unit with the manual's recipe for a standby. For bats, after hosts.bash.
# shellcheck shell=bash

# Gives host $1 a unit that knows nothing of Konsul, and the files for a standby.
standby_begin() {
  local root=$HOSTS_DIR/$1/root
  on 1 konsulctl acl token create --keys worker/ >"$root/etc/konsul/worker.token"
  cp "$root/usr/bin/sleep" "$root/usr/local/bin/napping"
  install <(printf '%s\n' '#!/bin/sh' 'exec napping infinity') "$root/usr/local/bin/worker"
  printf '%s\n' '[Service]' ExecStart=/usr/local/bin/worker '[Install]' WantedBy=multi-user.target >"$root/etc/systemd/system/worker.service"
  on "$1" install -D --mode=644 /usr/share/konsul/failover.conf /usr/local/lib/systemd/system/worker.service.d/lock.conf
  echo 'service { name = "worker" checks = [{ unit = "worker.service" }, { unit = "konsul-failover@worker.service" }] }' \
    >"$root/etc/konsul/services.d/worker.hcl"
  on "$1" systemctl reload konsul
  on "$1" systemctl enable --now worker
}

standby_end() { on "$1" sh -c 'systemctl disable --now worker && rm /etc/konsul/services.d/worker.hcl && systemctl reload konsul'; }

runs_worker() { on "$1" pgrep --exact napping; }

is_standby() { [[ $(on "$1" systemctl status konsul-failover@worker) == *"standby: waiting for the lock"* ]]; }
