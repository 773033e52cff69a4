# Programs from conda-forge that Debian lacks.
# shellcheck shell=bash

# Prints the path of a directory with bin/tofu, and with the provider for Consul below plugins.
opentofu_environment() { # root of the repository
  conda_environment "$1" opentofu=1.11.5 terraform-provider-consul=2.23.0
}

# Prints the path of a directory with these packages. It is created if necessary, which needs micromamba.
conda_environment() { # root of the repository, package=version...
  local dir
  dir=${TEST_CACHE:-$1/target}/conda/$(tr --complement '[:alnum:].\n' - <<<"${*:2}")
  mkdir -p "${dir%/*}"
  (
    flock 9
    [[ ! -e $dir/.made ]] || exit 0
    rm -rf "$dir" && micromamba create --quiet --yes --prefix "$dir" --override-channels --channel conda-forge "${@:2}" && touch "$dir/.made"
  ) 9>"$dir.lock" >&2 || return
  echo "$dir"
}
