# Keeps the results of slow builds in the directory $KONSUL_TEST_CACHE, for other clones. Without that variable, nothing is kept.
# shellcheck shell=bash

# Prints the name of an archive that is valid for the current compiler and dependencies, and for the inputs in $2….
cache_archive() {
  local key
  key=$({ rustc --verbose --version && cat Cargo.lock Cargo.toml {ctl,daemon,daemon/*}/Cargo.toml && echo "${@:2}"; } | sha256sum) &&
    echo "$KONSUL_TEST_CACHE/$1-${key::16}.tar"
}

# cache_restore NAME [INPUT...]: unpacks an archive into target/. Fails if there is none.
cache_restore() {
  local archive
  [[ -n ${KONSUL_TEST_CACHE:-} ]] && archive=$(cache_archive "$@") && [[ -e $archive ]] || return
  echo "scripts/test: using $archive"
  mkdir -p target && tar --extract --no-same-owner --directory=target --file="$archive"
}

# cache_store NAME [INPUT...]: archives the files of target/ that the standard input lists, in place of those for other inputs.
cache_store() {
  local archive
  [[ -n ${KONSUL_TEST_CACHE:-} ]] || return 0
  archive=$(cache_archive "$@") || return
  [[ ! -e $archive ]] || return 0
  mkdir -p "$KONSUL_TEST_CACHE" && rm -f "$KONSUL_TEST_CACHE/$1"-*.tar* || return
  # Cargo compares the times of files, and only this format keeps their fractions of a second.
  tar --create --format=posix --directory=target --files-from=- --file="$archive.$$" && mv "$archive.$$" "$archive"
}

# Lists what cargo has compiled for the dependencies, relative to target/. The programs of tests have names without a dot.
compiled_dependencies() (
  cd target &&
    find debug/{build,.fingerprint} -mindepth 1 -maxdepth 1 ! -name 'konsul*' &&
    find debug/deps -name '*.*' ! -name '*konsul*'
)
