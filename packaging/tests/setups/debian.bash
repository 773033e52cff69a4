# Debian's package on one server, with templates for its addresses and a script check. It leaves the cluster when it is stopped.
# shellcheck shell=bash

setup_install() {
  debian_download "$HOSTS_DIR/$1/root/root" bullseye consul pipexec
  on "$1" sh -c 'dpkg --install /root/*.deb'
  put_file "$1" /etc/consul.d/20-server.hcl <<'END'
server = true
bootstrap_expect = 1
disable_update_check = true
bind_addr = "{{ GetInterfaceIP \"eth0\" }}"
client_addr = "127.0.0.1 {{ GetInterfaceIP \"eth0\" }}"
leave_on_terminate = true
enable_local_script_checks = true
check { name = "disk" args = ["/bin/df", "/"] interval = "5s" }
END
}

setup_purge() {
  on "$1" dpkg --purge consul
  on "$1" rm -r /etc/consul.d
}
