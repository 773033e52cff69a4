#!/usr/bin/env bats
# The pages of the manual that scripts/reference writes.

load helper

# shellcheck disable=SC2154 # helper.bash sets the variables
@test "the references of the commands, the configuration keys and the metrics are those of the built programs" {
  "$root/scripts/reference" --check --bin "$bin"
}

@test "the reference of the configuration has a row for each key of the code" {
  local keys
  keys=$(grep --count --extended-regexp '^    [A-Z_]+: .* = ([a-z_]+\()+"' "$root/daemon/src/config/keys.rs")
  [[ $(grep --count '^| `' "$root/daemon/docs/configuration.md") == "$keys" ]]
}
