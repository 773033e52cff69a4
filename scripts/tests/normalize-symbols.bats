#!/usr/bin/env bats
# scripts/lib/normalize-symbols, on small programs whose symbols have names like those of ThinLTO.

setup() { cd "$BATS_TEST_TMPDIR" || return; }

# build NAME HASH HASH CODE: builds and normalizes a program that exits with CODE. Two of its functions differ only in these hashes.
build() {
  cc -g -x c -c -o "$1.o" - <<<"int first(void) { return $4; } int second(void) { return first(); } int main(void) { return second(); }"
  objcopy --redefine-sym "first=f.llvm.$2" --redefine-sym "second=f.llvm.$3" --keep-global-symbol=main "$1.o"
  cc "-Wl,--build-id=${BUILD_ID:-sha1}" -o "$1" "$1.o"
  "$BATS_TEST_DIRNAME/../lib/normalize-symbols" "$1"
}

build_id() { readelf --notes "$1" | grep 'Build ID'; }

@test "programs that differ only in the hashes of their modules get the same bytes, and still run" {
  build once 17121557388058054395 5 7
  build again 2 11091733866368469428 7
  cmp once again
  run ./once
  [[ $status -eq 7 ]]
}

@test "programs with different code keep different build IDs" {
  build old 1 2 7
  build new 1 2 8
  [[ $(build_id old) != "$(build_id new)" ]]
}

@test "programs that were linked without a build ID get one, and still run" {
  BUILD_ID=none build old 1 2 7
  BUILD_ID=none build new 1 2 8
  [[ $(build_id old) =~ [0-9a-f]{40}$ && $(build_id old) != "$(build_id new)" ]]
  run ./old
  [[ $status -eq 7 ]]
}
