- name: Ask this host for its name in the cluster
  ansible.builtin.command:
    argv: "{{ konsul_command + ['agent', 'self'] }}"
  register: konsul_self
  changed_when: false
  check_mode: false

- name: Ask for the grants of this host
  ansible.builtin.command:
    argv: "{{ konsul_command + ['nodes'] }}"
  delegate_to: "{{ konsul_member }}"
  register: konsul_nodes
  # A host that has just joined enters the catalog a moment later.
  until: konsul_nodes.rc == 0 and konsul_node in konsul_nodes.stdout | from_json | map(attribute='name')
  retries: 30
  delay: 1
  changed_when: false
  check_mode: false

- name: Grant the missing applications
  ansible.builtin.command:
    argv: "{{ konsul_command + ['nodes', 'allow', konsul_node] + konsul_apps }}"
  delegate_to: "{{ konsul_member }}"
  when: konsul_apps | difference(konsul_granted) | length > 0
  changed_when: true
