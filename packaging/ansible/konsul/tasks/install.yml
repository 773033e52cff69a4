- name: Add the key of the package repository
  ansible.builtin.get_url:
    url: "{{ konsul_repository }}/konsul.asc"
    dest: /usr/share/keyrings/konsul.asc
    mode: "0644"
    # The package konsul-keyring replaces the key.
    force: false
  when: konsul_repository | length > 0 and konsul_has_apt

- name: Add the package repository
  ansible.builtin.template:
    src: "{{ konsul_source_file | basename }}.j2"
    dest: "{{ konsul_source_file }}"
    mode: "0644"
  register: konsul_source
  when: konsul_repository | length > 0

# The module for packages does not accept new keys of repositories.
- name: Accept the key of the package repository
  ansible.builtin.command: dnf --assumeyes --repo konsul makecache
  changed_when: false
  when: konsul_repository | length > 0 and not konsul_has_apt

# The settings precede the package, so that the service starts with them: names and addresses are hard to change later.
- name: Create the directory of the settings
  ansible.builtin.file:
    path: /etc/konsul
    state: directory
    mode: "0755"
  register: konsul_directory

- name: Write the settings
  ansible.builtin.template:
    src: konsul.toml.j2
    dest: /etc/konsul/konsul.toml
    mode: "0644"
    validate: sh -c "test ! -x /usr/bin/konsuld || /usr/bin/konsuld --config %s --check-config"
  when: not (ansible_check_mode and konsul_directory is changed)

# The times are compared, so that a run after a failed one restarts the service, too.
- name: Restart the service if it is older than its settings
  ansible.builtin.shell: |
    set -e
    test -x /usr/bin/konsuld || exit 0
    started=$(TZ=UTC systemctl show --property=ExecMainStartTimestamp --value konsul.service)
    test "$(date --date="$started" +%s)" -lt "$(stat --format=%Y /etc/konsul/konsul.toml)" || exit 0
    {{ konsul_ask_for_restart if konsul_is_server else '' }}
    systemctl restart konsul.service
    echo restarted
  register: konsul_restart
  changed_when: konsul_restart.stdout is search('restarted')

- name: Install konsul
  ansible.builtin.package:
    name: "{{ konsul_package_name }}"
    update_cache: true
  # With --check, a new host does not know the repository.
  when: not (ansible_check_mode and konsul_source is changed)

- name: Look for the program
  ansible.builtin.stat:
    path: /usr/bin/konsuld
  register: konsul_program

- name: Start the service
  ansible.builtin.service:
    name: konsul
    state: started
    enabled: true
  when: not konsul_is_missing
