#!/usr/bin/env bats
# scripts/release from the view of users: apt and dnf install from the folder, upgrade, and refuse what the key does not vouch for.
# The packages are small stand-ins. `scripts/test release` runs it, in a network namespace of its own, where port 8000 is free.
# The tests depend on each other and run in this order.

setup_file() {
  REPO=$(cd "$BATS_TEST_DIRNAME/../.." && pwd)
  TREE=$BATS_FILE_TMPDIR/tree
  SITE=$BATS_FILE_TMPDIR/site
  # A socket of gpg has to have a short path.
  GNUPGHOME=$(mktemp --directory)
  FIRST=9.0.0
  SECOND=9.0.1
  # scripts/test has downloaded the crates.
  CARGO_NET_OFFLINE=true
  export REPO TREE SITE GNUPGHOME FIRST SECOND CARGO_NET_OFFLINE
  mkdir "$TREE" "$SITE" "$BATS_FILE_TMPDIR/packages"
  # Releases are made from commits, so the files of this source tree become one. This machine does not have the key of the owner.
  (cd "$REPO" && git ls-files -z --cached --others --exclude-standard | tar --create --null --files-from=-) | tar --extract --directory="$TREE"
  sed --in-place 's/^RELEASE_URL=.*/RELEASE_URL=/; s/^RELEASE_KEYS=.*/RELEASE_KEYS=()/; s/^RELEASE_CONTACT=.*/RELEASE_CONTACT=security@konsul.test/' "$TREE/packaging/release/owner.conf"
  git -C "$TREE" init --quiet
  set_version "$FIRST"
  python3 -m http.server --bind 127.0.0.1 --directory "$SITE" 8000 >"$BATS_FILE_TMPDIR/requests" 2>&1 3>&- &
  echo $! >"$BATS_FILE_TMPDIR/server"
}

teardown_file() {
  kill "$(cat "$BATS_FILE_TMPDIR/server")"
  gpgconf --kill gpg-agent
  rm --recursive --force "$GNUPGHOME"
}

commit() {
  git -C "$TREE" add --all
  git -C "$TREE" -c user.name=test -c user.email=test@localhost commit --quiet --message="$1"
}

# Gives the source version $1.
set_version() {
  local before
  before=$(sed --quiet '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' "$TREE/Cargo.toml")
  sed --in-place --regexp-extended "s/version = \"$before\"(, path|\$)/version = \"$1\"\1/" "$TREE/Cargo.toml"
  sed --in-place "/^name = \"konsul/{n;s/\"$before\"/\"$1\"/}" "$TREE/Cargo.lock"
  commit "Set version $1"
}

# Completes version $1: a dated section in the changelog, a tag, and packages.
prepare() {
  local notes="- [Agents](daemon\/docs\/agents.md) of $1, see [README](README.md#limits)."
  sed --in-place "0,/^## /s/^## .*/## [$1] - 2026-01-02\n\n$notes\n\n&/" "$TREE/CHANGELOG.md"
  commit "Describe version $1"
  git -C "$TREE" tag "v$1"
  make_packages "$1" amd64 x86_64
  make_packages "$1" arm64 aarch64
}

# make_packages VERSION DEBIAN_ARCHITECTURE RPM_ARCHITECTURE: builds stand-ins for the packages.
make_packages() {
  local to=$BATS_FILE_TMPDIR/packages tree=$BATS_FILE_TMPDIR/stand-in program
  rm --recursive --force "$tree"
  mkdir --parents "$tree"/usr/{bin,share/man/man8} "$tree/DEBIAN"
  # The image gets the libraries of its programs. This program needs none, and so none for arm64.
  for program in konsuld konsulctl; do cp /lib64/ld-linux-x86-64.so.2 "$tree/usr/bin/$program"; done
  gzip --no-name --stdout "$REPO/packaging/konsul.service.8" >"$tree/usr/share/man/man8/konsul.service.8.gz"
  printf '%s\n' "Package: konsul" "Version: $1-1" "Architecture: $2" "Maintainer: Test <test@localhost>" "Recommends: konsul-keyring" \
    "Description: stand-in" >"$tree/DEBIAN/control"
  dpkg-deb --root-owner-group --build "$tree" "$to/konsul_$1-1_$2.deb" >/dev/null
  rm --recursive "$tree/DEBIAN"
  cat >"$BATS_FILE_TMPDIR/stand-in.spec" <<END
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
Name: konsul
Version: $1
Release: 1
Summary: stand-in
License: MIT
AutoReqProv: no
%description
stand-in
%install
cp --recursive $tree/. %{buildroot}
%files
/usr
END
  rpmbuild -bb --quiet --define "_topdir $BATS_FILE_TMPDIR/rpmbuild" --define "_rpmdir $to" \
    --define "_rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm" --target "$3" "$BATS_FILE_TMPDIR/stand-in.spec"
}

release() { "$TREE/scripts/release" "$1" --packages "$BATS_FILE_TMPDIR/packages" --out "$SITE" "${@:2}"; }

make_key() {
  gpg --batch --quiet --passphrase '' --quick-generate-key "$1" rsa2048 sign never
  gpg --list-keys --with-colons "$1" | awk -F: '/^fpr/ { print $10; exit }'
}

# Creates a host in directory $1 that knows the repository at $2 as its users do: by the files of the first page.
new_host() {
  local host=$1 url=$2
  mkdir --parents "$host"/{etc/apt/{sources.list,preferences,apt.conf}.d,etc/yum.repos.d,usr/share/keyrings,var/log} \
    "$host"/var/{lib/dpkg,lib/apt/lists/partial,cache/apt/archives/partial}
  : >"$host/var/lib/dpkg/status"
  # apt reads this file first, so nothing of the configuration of this machine applies.
  printf '%s;\n' "Dir \"$host\"" "Dir::State::status \"$host/var/lib/dpkg/status\"" "DPkg::Options { \"--root=$host\"; \"--log=$host/var/log/dpkg.log\"; }" \
    'APT::Sandbox::User "root"' 'APT::Update::Error-Mode "any"' >"$host/apt.conf"
  curl --silent --fail --output "$host/usr/share/keyrings/konsul.asc" "$url/konsul.asc"
  # The key is in the directory of the host, which is not the root of this machine.
  curl --silent --fail "$url/konsul.sources" | sed "s|/usr/share/keyrings|$host&|; s|http://127.0.0.1:8000|$url|" >"$host/etc/apt/sources.list.d/konsul.sources"
  curl --silent --fail "$url/konsul.repo" | sed "s|http://127.0.0.1:8000|$url|" >"$host/etc/yum.repos.d/konsul.repo"
}

apt_on() {
  local host=$1
  shift
  APT_CONFIG=$host/apt.conf apt-get --yes --quiet "$@"
}

dnf_on() { dnf --installroot="$1" --releasever=1 --assumeyes --quiet "${@:2}"; }

version_deb() { dpkg-query --admindir="$1/var/lib/dpkg" --show --showformat='${Version}' konsul; }
version_rpm() { rpm --root "$1" --query --queryformat '%{VERSION}' konsul; }

# Makes a changed copy of the folder, and a host that installs from it.
copy_site() {
  rm --recursive --force "$BATS_TEST_TMPDIR"/{copy,host}
  cp --recursive "$SITE" "$BATS_TEST_TMPDIR/copy"
  new_host "$BATS_TEST_TMPDIR/host" "file://$BATS_TEST_TMPDIR/copy"
}

@test "a release needs a clean tree, the version of Cargo.toml, a dated section and an address" {
  run release "$FIRST"
  [[ $status -eq 2 && $output == *"no section \"## [$FIRST] - "*"rename \"## [Unreleased]\""* ]]
  prepare "$FIRST"
  run release 9.9.9
  [[ $status -eq 2 && $output == *"Cargo.toml has version $FIRST, not 9.9.9"* ]]
  touch "$TREE/new"
  run release "$FIRST"
  [[ $status -eq 2 && $output == *"commit or remove these changes"*"?? new"* ]]
  rm "$TREE/new"
  sed --in-place 's|^RELEASE_URL=.*|RELEASE_URL=https://konsul.test|' "$TREE/packaging/release/owner.conf"
  commit "Set the address"
  run release "$FIRST"
  [[ $status -eq 2 && $output == *"README.md does not name https://konsul.test"* ]]
  git -C "$TREE" reset --quiet --hard "v$FIRST"
  run release "$FIRST" --key 0000
  [[ $status -eq 2 && $output == *"no address"* ]]
  run release "$FIRST" --key 0000 --url http://127.0.0.1:8000
  [[ $status -eq 2 && $output == *"no secret key 0000"* ]]
  [[ -z $(ls "$SITE") ]]
}

@test "apt and dnf install from the repository, and its first page says that the key is for tests" {
  local host=$BATS_FILE_TMPDIR/host
  release "$FIRST"
  grep --quiet "This release is for tests" "$SITE/index.html"
  gpg --show-keys "$SITE/konsul.asc" | grep --quiet "TEST KEY"
  grep --quiet "mailto:security@konsul.test" "$SITE/index.html"
  new_host "$host" http://127.0.0.1:8000
  apt_on "$host" update
  apt_on "$host" install konsul
  [[ $(version_deb "$host") == "$FIRST-1" && -x $host/usr/bin/konsuld ]]
  # apt asks for the index by its checksum, so that it never gets that of another release.
  grep 'by-hash/SHA256/.* 200 ' "$BATS_FILE_TMPDIR/requests"
  new_host "$host-dnf" http://127.0.0.1:8000
  dnf_on "$host-dnf" install konsul
  [[ $(version_rpm "$host-dnf") == "$FIRST" && -x $host-dnf/usr/bin/konsuld ]]
}

@test "equal input gives equal files" {
  local site=$SITE
  SITE=$BATS_TEST_TMPDIR/again release "$FIRST"
  diff --recursive "$site" "$BATS_TEST_TMPDIR/again"
  release "$FIRST"
  diff --recursive "$site" "$BATS_TEST_TMPDIR/again"
}

@test "the checksums, the list of dependencies, the archives, the notes and the search are complete" {
  local to=$SITE/$FIRST architecture
  (cd "$SITE" && sha256sum --check --quiet SHA256SUMS)
  gpg --quiet --import "$SITE/konsul.asc"
  gpg --verify "$SITE/SHA256SUMS.asc" "$SITE/SHA256SUMS"
  jq --exit-status '[.components[].name] | ["openraft", "lmdb", "zstd", "jemalloc"] - . == [] and index("proptest") == null' "$to/konsul-$FIRST.cdx.json"
  jq --exit-status --arg sum "$(sha256sum <"$BATS_FILE_TMPDIR/packages/konsul-$FIRST-1.x86_64.rpm" | cut --delimiter=' ' --fields=1)" \
    '.unsigned_packages | any(. == $sum)' "$to/provenance.json"
  for architecture in amd64 arm64; do
    tar --list --file="$to/konsul-$FIRST-linux-$architecture.tar.zst" | grep "^konsul-$FIRST/konsuld$"
    grep "^Filename: pool/k/konsul/konsul_$FIRST-1_$architecture.deb$" "$SITE/deb/dists/stable/main/binary-$architecture/Packages"
  done
  tar --extract --to-stdout --file="$to/konsul-$FIRST-image.tar" manifest.json | jq --exit-status 'length == 2'
  grep "image: konsul:$FIRST$" "$to/compose.yml"
  tar --list --file="$to/ansible-role-konsul.tar.gz" | grep '^konsul/tasks/main.yml$'
  grep --quiet --fixed-strings "[Agents](../docs/daemon/docs/agents.html) of $FIRST, see [README](../docs/index.html#limits)." "$to/notes.md"
  cat "$SITE/docs/pages.js" "$SITE/docs/search.js" - >"$BATS_TEST_TMPDIR/search.js" \
    <<<'for (const word of ["ansible", "reinstallation"]) console.log(find(PAGES, word)[0].address)'
  [[ $(node "$BATS_TEST_TMPDIR/search.js" | xargs) == "daemon/docs/ansible.html man/konsul.service.8.html" ]]
}

@test "every link of the pages leads to a file" {
  local page link count=0
  while IFS=: read -r page link; do
    link=${link#*\"} link=${link%%[\"#]*}
    [[ -z $link || $link =~ ^[a-z]+: ]] && continue
    count=$((count + 1))
    [[ -e ${page%/*}/$link ]] || { echo "$page: nothing at $link"; return 1; }
  done < <(grep --recursive --only-matching --include='*.html' --extended-regexp '(href|src)="[^"]*"' "$SITE")
  [[ $count -gt 200 ]]
}

@test "a changed index, a changed package and an unsigned one are refused" {
  local copy=$BATS_TEST_TMPDIR/copy host=$BATS_TEST_TMPDIR/host
  copy_site
  apt_on "$host" update
  echo >>"$copy/deb/pool/k/konsul/konsul_$FIRST-1_amd64.deb"
  run apt_on "$host" install konsul
  [[ $status -ne 0 && $output == *"Hash Sum mismatch"* ]]
  copy_site
  sed --in-place 's/^Suite: .*/Suite: other/' "$copy/deb/dists/stable/InRelease"
  run apt_on "$host" update
  [[ $status -ne 0 && $output == *BADSIG* ]]
  copy_site
  rm "$copy"/deb/dists/stable/{InRelease,Release.gpg}
  run apt_on "$host" update
  [[ $status -ne 0 && $output == *"is not signed"* ]]
  copy_site
  echo >>"$copy/rpm/x86_64/repodata/repomd.xml"
  run dnf_on "$host" --setopt=konsul.skip_if_unavailable=0 install konsul
  [[ $status -ne 0 && $output == *"repomd.xml GPG signature verification error"* ]]
  copy_site
  cp "$BATS_FILE_TMPDIR/packages/konsul-$FIRST-1.x86_64.rpm" "$copy/rpm/x86_64"
  createrepo_c --quiet "$copy/rpm/x86_64"
  run dnf_on "$host" --setopt=konsul.repo_gpgcheck=0 install konsul
  [[ $status -ne 0 && $output == *"is not signed"* ]]
}

@test "a second release upgrades hosts, and the first one stays" {
  local host=$BATS_FILE_TMPDIR/host sum file
  cp "$SITE/deb/dists/stable/Release" "$BATS_TEST_TMPDIR/Release"
  set_version "$SECOND"
  prepare "$SECOND"
  release "$SECOND"
  apt_on "$host" update
  apt_on "$host" upgrade
  [[ $(version_deb "$host") == "$SECOND-1" ]]
  apt_on "$host" install --allow-downgrades "konsul=$FIRST-1"
  [[ $(version_deb "$host") == "$FIRST-1" ]]
  dnf_on "$host-dnf" --refresh upgrade
  [[ $(version_rpm "$host-dnf") == "$SECOND" ]]
  # A client that has read the first index finds its files.
  while read -r sum _ file; do
    [[ -e $SITE/deb/dists/stable/${file%/*}/by-hash/SHA256/$sum ]]
  done < <(grep '^ [0-9a-f]\{64\} ' "$BATS_TEST_TMPDIR/Release")
  [[ -e $SITE/$FIRST/notes.md && -e $SITE/$SECOND/notes.md ]]
}

@test "other packages under a released version are refused, and a release candidate beside final releases" {
  run release "$SECOND-rc.1"
  [[ $status -eq 2 && $output == *"a folder of its own"* ]]
  echo >>"$BATS_FILE_TMPDIR/packages/konsul-$SECOND-1.x86_64.rpm"
  run release "$SECOND"
  truncate --size=-1 "$BATS_FILE_TMPDIR/packages/konsul-$SECOND-1.x86_64.rpm"
  [[ $status -eq 2 && $output == *"already has $SECOND with other packages"* ]]
}

@test "while a new key replaces the old one, hosts with the old one update and get the new one" {
  local host=$BATS_TEST_TMPDIR/host old new
  old=$(make_key old)
  new=$(make_key new)
  SITE=$BATS_TEST_TMPDIR/site
  git -C "$TREE" checkout --quiet "v$FIRST"
  release "$FIRST" --key "$old" --url "file://$SITE"
  new_host "$host" "file://$SITE"
  new_host "$host-late" "file://$SITE"
  apt_on "$host" update
  apt_on "$host" install konsul
  git -C "$TREE" checkout --quiet "v$SECOND"
  release "$SECOND" --key "$old" --key "$new" --url "file://$SITE"
  # dnf with librpm refuses more.
  [[ $(gpg --list-packets "$SITE/rpm/x86_64/repodata/repomd.xml.asc" | grep --count '^:signature') -eq 1 ]]
  apt_on "$host" update
  apt_on "$host" upgrade
  release "$SECOND" --key "$new" --url "file://$SITE"
  apt_on "$host" update
  run apt_on "$host-late" update
  [[ $status -ne 0 && $output == *NO_PUBKEY* ]]
}
