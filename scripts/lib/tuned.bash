# Builds programs that the compiler tunes for what servers do most. Sourced by scripts/package.
# shellcheck shell=bash

# The groups of scripts/bench that run before the compiler decides. The second list has those that kill servers, whose counts are lost then.
TUNED_FOR=("keys,services,watchers,catalog,dns,tls" "many-keys")

# Sets merger to the program that merges counts. Their format changes with LLVM, so it has to be of the compiler's version.
find_merger() {
  local llvm
  llvm=$(rustc --verbose --version | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  merger=$(command -v "llvm-profdata-$llvm") && return
  merger=$(rustc --print target-libdir)/../bin/llvm-profdata
  [[ -x $merger ]] || rustup component add llvm-tools ||
    fail "--tuned needs llvm-profdata-$llvm, and rustup could not add it; install LLVM $llvm, or give the --counts of an earlier build"
}

# build_tuned GIVEN LAST_STAGE DIR COMMAND...: runs a build of cargo twice. The first programs count how often each part of the code runs while
# scripts/bench measures them, and the compiler tunes the second ones for that. They are in DIR/release, and the counts in DIR/tuned.counts.
# GIVEN is empty, or such a file of an earlier build, which replaces the first programs. LAST_STAGE is that of --until, or empty.
build_tuned() {
  local given=$1 last_stage=$2 dir=$3 counting=$3/counting counts groups
  shift 3
  mkdir -p "$counting"
  # The compiler runs again for another path, and for a newer file at the same path.
  if [[ -n $given ]]; then
    counts=$counting/$(checksum "$given").counts
    [[ -f $counts ]] || cp "$given" "$counts"
  else
    # With the time of each new commit, the C dependencies would be compiled again.
    env --unset=SOURCE_DATE_EPOCH RUSTFLAGS="$RUSTFLAGS -Cprofile-generate=$counting/raw" "$@" --target-dir "$counting"
    [[ $last_stage != counting ]] || return 0
    counts=$counting/$(checksum "$counting"/release/konsul{d,ctl} scripts/lib/tuned.bash scripts/bench scripts/lib/bench/*.py).counts
    if [[ ! -f $counts ]]; then
      # Programs that ran during the build have counted, too.
      rm -rf "$counting/raw" "$counting"/*.counts
      for groups in "${TUNED_FOR[@]}"; do scripts/bench --bin "$counting/release" --against none --quick --only "$groups" >&2; done
      "$merger" merge --sparse --output="$counts.new" "$counting/raw"
      mv "$counts.new" "$counts"
    fi
  fi
  [[ $last_stage != counts ]] || return 0
  RUSTFLAGS="$RUSTFLAGS -Cprofile-use=$counts" "$@" --target-dir "$dir"
  cp "$counts" "$dir/tuned.counts"
}

# Prints the beginning of the checksum of files.
checksum() { cat "$@" | sha256sum | cut --characters=1-16; }
