- name: Ask for the mode of access control
  ansible.builtin.command: konsulctl --server {{ konsul_socket }} acl status --json
  delegate_to: "{{ konsul_member }}"
  run_once: true
  register: konsul_mode
  changed_when: false

- name: Change the mode of access control
  ansible.builtin.command: konsulctl --server {{ konsul_socket }} acl {{ konsul_acl_commands[konsul_acl_mode] }}
  delegate_to: "{{ konsul_member }}"
  run_once: true
  when: not ansible_check_mode and (konsul_mode.stdout | from_json).mode != konsul_acl_mode
  changed_when: true
