#!/usr/bin/env bats
# Three servers and an agent go from the package of the last release to this one, back, and forward again, and finalize, under load.
# PREVIOUS_PACKAGES is the directory with that package. `scripts/test deploy` runs it.
# The cluster is closed. previous_sites.bats also has an open one.
# The tests depend on each other and run in this order.

load hosts

setup_file() {
  export HOSTS="1 2 3 4" PAUSE=0.1
  hosts_up kv
  local n
  for n in $HOSTS; do install_package "$n" "${PREVIOUS_PACKAGES:?}"; done
  on 1 konsulctl cluster init
  for n in 2 3; do on 1 konsulctl cluster generate-token | on "$n" konsulctl cluster join -; done
  wait_until "the servers are healthy" 60 is_well
  on 1 konsulctl cluster generate-token --role agent | on 4 konsulctl cluster join -
  on 4 konsulctl services register --name web --port 80
  on 2 sh -c 'echo "# Edited." >>/etc/konsul/konsul.toml'
  TOKEN=$(on 1 konsulctl acl enable)
  export TOKEN
}

install_package() {
  cp "$2"/konsul_*.deb "$HOSTS_DIR/$1/root/root/konsul.deb"
  on "$1" apt-get install --quiet --yes --allow-downgrades /root/konsul.deb </dev/null
}

# Installs the package from the directory $1 on each host in turn, while all hosts have clients.
roll_to() {
  local n before
  for n in $HOSTS; do load_begin "$n"; done
  for n in $HOSTS; do
    before=$(pid_of "$n")
    install_package "$n" "$1"
    has_other_pid "$n" "$before"
    wait_until "host $n is ready" 60 on "$n" konsulctl health --ready
    wait_until "the servers are healthy" 60 is_well
  done
  for n in $HOSTS; do load_end "$n"; done
  for n in $HOSTS; do load_is_whole "$n"; done
}

# Checks that the package from the directory $1 takes over the keys, the services and a backup of the installed one.
takes_over() {
  local archive=/root/$BATS_TEST_NUMBER.kbs n
  on 1 konsulctl kv put round "$BATS_TEST_NUMBER"
  on 1 konsulctl snapshot save "$archive"
  roll_to "$1"
  [[ $(on 2 konsulctl kv get round) == "$BATS_TEST_NUMBER" ]]
  [[ $(on 2 konsulctl services web) == *n4*passing* ]]
  on 1 konsulctl cluster compare
  [[ $(on 1 konsulctl acl status --json | jq --raw-output .mode) == on ]]
  on 1 konsulctl snapshot verify "$archive"
  on 2 grep --quiet '^# Edited.$' /etc/konsul/konsul.toml
  on 1 cmp - /etc/konsul/konsul.toml <"$REPO/packaging/konsul.toml"
  for n in $HOSTS; do [[ -z $(on "$n" systemctl list-units --failed --no-legend 'konsul*') ]]; done
}

@test "an upgrade from the last release fails no request" {
  takes_over "$PACKAGES"
}

@test "a rollback to the last release fails no request" {
  takes_over "$PREVIOUS_PACKAGES"
}

@test "an upgrade after a rollback fails no request" {
  takes_over "$PACKAGES"
}

@test "an address that the last release has added stays open through an upgrade, and closes when it is removed" {
  install_package 4 "$PREVIOUS_PACKAGES"
  on 4 cp /etc/konsul/konsul.toml /root/konsul.toml
  on 4 sed --in-place "s/^listen = .*/listen = [\"127.0.0.1:8500\", \"$(address 4):8500\"]/" /etc/konsul/konsul.toml
  on 4 systemctl restart konsul.service
  install_package 4 "$PACKAGES"
  on 1 konsulctl --server "http://$(address 4):8500" health --live
  on 4 sh -c 'cp /root/konsul.toml /etc/konsul/ && systemctl restart konsul.service'
  [[ -z $(on 4 ss --no-header --listening --tcp src "$(address 4):8500") ]]
}

@test "finalizing fails no request, and enables the newest cluster version" {
  local n
  for n in $HOSTS; do load_begin "$n"; done
  on 1 konsulctl upgrade finalize
  for n in $HOSTS; do load_end "$n"; done
  for n in $HOSTS; do load_is_whole "$n"; done
  on 1 konsulctl upgrade status --json | jq --exit-status '.cluster_version == .newest'
  on 1 konsulctl cluster compare
}
