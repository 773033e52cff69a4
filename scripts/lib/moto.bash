# Provides programs from PyPI to tests in bash, such as moto, a simulation of S3.
# shellcheck shell=bash

# Prints the path of a virtual environment with moto, shared with the tests of the daemon.
moto_environment() { # root of the repository
  python_environment "$1" "$(sed --quiet 's/^const MOTO: &str = "\(.*\)";/\1/p' "$1/daemon/tests/discovery/moto.rs")"
}

# Prints the path of a virtual environment with a package. It is created if necessary, which needs PyPI.
python_environment() { # root of the repository, package==version
  local what=$2 dir=${TEST_CACHE:-$1/target/tmp} name
  name=$(tr --complement '[:alnum:].\n' - <<<"$what")
  mkdir -p "$dir"
  (
    flock 9
    [[ -e $dir/$name.done ]] || {
      python3 -m venv --clear "$dir/$name" && "$dir/$name/bin/pip" install --quiet --no-compile "$what" && touch "$dir/$name.done"
    } >&2
  ) 9>"$dir/moto.lock" || return
  echo "$dir/$name"
}
