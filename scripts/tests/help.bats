#!/usr/bin/env bats
# The help of all scripts.

@test "every script can be run and explains itself" {
  cd "$BATS_TEST_DIRNAME/../.."
  for script in scripts/* .ci/*; do
    [[ -f $script ]] || continue
    echo "$script"
    [[ $(stat --format %A "$script") == ???x??x??x ]]
    help=$("$script" --help)
    [[ ${help,,} == "usage: "* ]]
  done
}
