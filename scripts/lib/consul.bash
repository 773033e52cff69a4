# Consul and etcd from the packages of Debian, for tests and measurements that compare them with Konsul.
# shellcheck shell=bash

# shellcheck source=/dev/null
. "$(dirname "${BASH_SOURCE[0]}")/mirror.bash"

# Prints the path of the program of Consul, in the last version that Debian contains.
consul_program() { # root of the repository
  debian_program "$1" bullseye consul usr/bin/consul
}

# Prints the path of the program of etcd. etcdctl and etcdutl are beside it.
etcd_program() { # root of the repository
  debian_program "$1" trixie etcd-client usr/bin/etcdctl >/dev/null &&
    debian_program "$1" trixie etcd-server usr/bin/etcdutl >/dev/null &&
    debian_program "$1" trixie etcd-server usr/bin/etcd
}

# Prints the path of a program, and fetches the package first if necessary.
debian_program() { # root of the repository, release, package, path in the package
  local dir=${TEST_CACHE:-$1/target}/debian-$2 release=$2 package=$3 path=$4 own
  local program=$dir/${path##*/}
  mkdir -p "$dir"
  (
    flock 9
    [[ -x $program ]] && exit
    own=$(mktemp --directory) && trap 'rm -rf "$own"' EXIT
    debian_packages "$own" "$release" "$package" && mv "$own/$path" "$program"
  ) 9>"$dir/lock" >&2 || return
  echo "$program"
}

# Extracts packages into a directory.
debian_packages() ( # directory, release, package...
  files=$(mktemp --directory) && trap 'rm -rf "$files"' EXIT
  debian_download "$files" "${@:2}" || exit
  for package in "$files"/*.deb; do dpkg-deb --extract "$package" "$1" || exit; done
)

# Downloads packages into a directory, which needs apt-get and the archive of Debian. The package sources of this machine are not changed,
# and nothing is installed.
debian_download() ( # directory, release, package...
  into=$1 release=$2
  shift 2
  mirror=$(debian_mirror) || exit
  own=$(mktemp --directory) && trap 'rm -rf "$own"' EXIT
  # root fetches the packages as root, because the user of apt may not be able to write here.
  mkdir -p "$own"/{lists,cache/archives}/partial && cd "$own" && : >status &&
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $release main" >sources.list &&
    printf '%s\n' "Dir::Etc::sourcelist \"$own/sources.list\";" 'Dir::Etc::sourceparts "/dev/null";' \
      "Dir::State::lists \"$own/lists\";" "Dir::State::status \"$own/status\";" "Dir::Cache \"$own/cache\";" 'APT::Sandbox::User "root";' \
      'Acquire::IndexTargets::deb::DEP-11::DefaultEnabled "false";' >apt.conf &&
    APT_CONFIG=$own/apt.conf apt-get --quiet --quiet update &&
    APT_CONFIG=$own/apt.conf apt-get --quiet --quiet download "$@" && mv ./*.deb "$into"
)
