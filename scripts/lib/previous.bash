# Prepares the previous version from the history of this repository. Sourced by scripts/test.
# shellcheck shell=bash

# Prints the lines of a Cargo.toml in tables whose names begin with $1, or with $1 = -NAME those in all other tables.
toml_tables() {
  awk -v name="${1#-}" -v others="$([[ $1 == -* ]] && echo 1)" \
    '/^\[/ { inside = index($0, "[" name) == 1 } inside != (others == 1)' "$2"
}

# previous_source COMMIT DIR: extracts the sources of a commit, so that its build can reuse the dependencies that were compiled for the
# current version. This requires the same versions, optimisations and features of the dependencies. So a placeholder package requests all
# features that the current version uses, except for dependencies with an exact version, of which the commit keeps its own. The crates of
# the commit are in a directory with the name of the commit, because cargo identifies them by name and path, and would otherwise confuse
# the two versions.
previous_source() {
  local commit=$1 src=$2 its=$2/$1
  rm -rf "$src" && mkdir -p "$its" "$src/others/src" && git archive "$commit" | tar x -C "$its" || return
  mv "$its/Cargo.toml" "$src/was.toml" && cp Cargo.lock "$src/" && touch "$src/others/src/lib.rs" || return
  {
    toml_tables -profile "$src/was.toml" | sed 's,"\(daemon\|ctl\)\([/"]\),"'"$commit"'/\1\2,g; s/^members = \[/&"others", /'
    toml_tables profile Cargo.toml
  } >"$src/Cargo.toml"
  {
    printf '[package]\nname = "others"\nedition = "2024"\n\n[dependencies]\n'
    toml_tables workspace.dependencies Cargo.toml | grep -v '^\[\|^konsul\|"='
  } >"$src/others/Cargo.toml"
}
