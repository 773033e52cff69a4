# Keeps the results of slow builds in the directory $TEST_CACHE, for other clones. Without that variable, nothing is kept.
# shellcheck shell=bash

# Prints the name of an archive that is valid for the current compilers, their settings and the dependencies, and for the inputs in $2….
cache_archive() {
  local key
  key=$({
    rustc --verbose --version && cc --version && cat Cargo.lock Cargo.toml {ctl,daemon,daemon/*}/Cargo.toml &&
      env | sed --quiet --regexp-extended '/^(RUSTFLAGS|CFLAGS|CARGO_HOME|CARGO_PROFILE_[A-Z_]*)=/p' | sort && echo "${@:2}"
  } | sha256sum) && echo "$TEST_CACHE/$1-${key::16}.tar"
}

# cache_restore DIRECTORY [INPUT...]: creates this directory of target/ from its archive. Fails if there is none.
cache_restore() {
  local archive unpacked=target/$1.unpacked
  [[ -n ${TEST_CACHE:-} ]] && archive=$(cache_archive "$@") && [[ -e $archive ]] || return
  rm -rf "$unpacked" && mkdir -p "$unpacked" || return
  # Cargo would trust a file that is cut short.
  tar --extract --no-same-owner --directory="$unpacked" --file="$archive" || {
    echo "scripts/test: warning: $archive cannot be unpacked, so it is built again"
    rm -rf "$archive" "$unpacked"
    return 1
  }
  rm -rf "target/$1" && mv "$unpacked" "target/$1" && echo "scripts/test: target/$1 is from $archive"
}

# cache_store DIRECTORY [INPUT...]: archives the files of this directory of target/ that the standard input lists, in place of the archive
# for other inputs. A failure only costs later runs time.
cache_store() {
  local archive partial=${TEST_CACHE:-}/$1.partial
  [[ -n ${TEST_CACHE:-} ]] || return 0
  archive=$(cache_archive "$@") && (
    flock 9 || exit
    [[ ! -e $archive ]] || exit 0
    trap 'rm -f "$partial"' EXIT
    rm -f "$TEST_CACHE/$1"-*.tar
    # Cargo compares the times of files, and only this format keeps their fractions of a second.
    tar --create --format=posix --directory="target/$1" --files-from=- --file="$partial" && sync "$partial" && mv "$partial" "$archive"
  ) 9>"$TEST_CACHE/$1.lock" && return
  echo "scripts/test: warning: target/$1 cannot be stored in $TEST_CACHE"
}

# Lists what cargo has compiled for the dependencies, relative to target/debug. Each package has a directory of its own.
compiled_dependencies() (cd target/debug && find build -mindepth 1 -maxdepth 1 ! -name 'konsul*')
