# Installs a package from standard input. Exits with 0 only if the program of the package runs afterwards.
# $1: name of the package; $2: "restart": restart a service that runs another program, or none
# shellcheck shell=sh
runs_what_is_installed() { cmp -s /usr/bin/konsuld "/proc/$(systemctl show --property=MainPID --value konsul.service)/exe"; }
dir=$(mktemp -d) || exit
trap 'rm -rf "$dir"' EXIT
# apt-get reads the package as a separate user.
chmod 755 "$dir" && cat >"$dir/$1" || exit
export DEBIAN_FRONTEND=noninteractive
# A changed configuration file is kept. If another package manager is running, apt-get waits for it.
apt-get install --quiet --yes --allow-downgrades --option DPkg::Lock::Timeout=120 \
  --option Dpkg::Options::=--force-confdef --option Dpkg::Options::=--force-confold "$dir/$1" </dev/null || exit
# The package leaves the old program running if the cluster needs the node. An unhealthy node can be restarted anyway.
runs_what_is_installed || { [ "$2" = restart ] && systemctl restart konsul.service </dev/null; }
runs_what_is_installed && exit
systemctl --quiet is-active konsul.service && exit 90
exit 91
