# OpenTofu with the provider for Consul, from conda-forge, because Debian has neither.
# shellcheck shell=bash

OPENTOFU_PACKAGES=(opentofu=1.11.5 terraform-provider-consul=2.23.0)

# Prints the path of a directory with bin/tofu, and with the provider below plugins. It is created if necessary, which needs micromamba.
opentofu_environment() { # root of the repository
  local dir=${KONSUL_TEST_CACHE:-$1/target}/opentofu
  mkdir -p "${dir%/*}"
  (
    flock 9
    [[ $(cat "$dir/.made" 2>/dev/null) != "${OPENTOFU_PACKAGES[*]}" ]] || exit 0
    rm -rf "$dir" &&
      micromamba create --quiet --yes --prefix "$dir" --override-channels --channel conda-forge "${OPENTOFU_PACKAGES[@]}" &&
      echo "${OPENTOFU_PACKAGES[*]}" >"$dir/.made"
  ) 9>"$dir.lock" >&2 || return
  echo "$dir"
}
