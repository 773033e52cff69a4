- name: Check the variables
  ansible.builtin.assert:
    that:
      - groups[konsul_group] | default([]) | length > 0
      - konsul_acl_mode in ['', 'off', 'watch', 'on']
      - ansible_facts.pkg_mgr in ['apt', 'dnf', 'dnf5']
    fail_msg: >-
      This role needs the servers in the group "{{ konsul_group }}" of the inventory, "off", "watch" or "on" in konsul_acl, and hosts with
      apt or dnf
    quiet: true

- name: Check that no agent is to serve HTTPS without a certificate
  ansible.builtin.assert:
    that: konsul_is_server or not konsul_settings.https.listen | default([]) or konsul_has_own_certificate
    fail_msg: An agent has no certificate for https.listen. Move it from konsul_settings to konsul_server_settings
    quiet: true

- name: Check the applications
  ansible.builtin.assert:
    that:
      - konsul_apps is none or (konsul_apps is sequence and konsul_apps is not string)
      - konsul_units | rejectattr('name', 'defined') | length == 0
      - konsul_units | map(attribute='form', default='') | reject('in', ['service', 'standby', 'once', 'remove']) | length == 0
    fail_msg: konsul_apps has to be a list of names, and each of konsul_units needs a name, and the form service, standby, once or remove
    quiet: true

- name: Install the package
  ansible.builtin.import_tasks: install.yml

- name: Form the cluster, and join it
  ansible.builtin.import_tasks: cluster.yml

- name: Store the settings of the cluster
  ansible.builtin.import_tasks: cluster_settings.yml
  when: konsul_cluster_settings | length > 0 and konsul_has_cluster

- name: Set up the resolver
  ansible.builtin.import_tasks: resolver.yml
  when: konsul_resolved | bool and not konsul_is_missing

- name: Grant applications to this host
  ansible.builtin.import_tasks: grants.yml
  when: konsul_manages_grants

- name: Define the services of this host
  ansible.builtin.import_tasks: services.yml
  when: not konsul_is_missing

- name: Connect the units of this host
  ansible.builtin.import_tasks: units.yml
  when: konsul_is_member

# After the units, so that an application that is removed can still release its lock.
- name: Withdraw the other applications
  ansible.builtin.command:
    argv: "{{ konsul_command + ['nodes', 'withdraw', konsul_node] + konsul_granted | difference(konsul_apps) }}"
  delegate_to: "{{ konsul_member }}"
  when: konsul_manages_grants and konsul_granted | difference(konsul_apps) | length > 0
  changed_when: true

- name: Set access control
  ansible.builtin.import_tasks: acl.yml
  when: konsul_acl_mode | length > 0
