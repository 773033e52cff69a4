# Reading the health needs no token. A member that has just started is not ready for a moment.
- name: Ask this host whether it has a cluster
  ansible.builtin.command: "{{ konsul_ask_for_health }}"
  register: konsul_health
  until: konsul_health.rc == 0 or konsul_health.stdout is search(konsul_is_new)
  retries: 30
  delay: 1
  changed_when: false
  failed_when: konsul_health.rc != 0 and konsul_health.stdout is not search(konsul_is_new)
  check_mode: false
  when: not konsul_is_missing

# The servers outside the play, too: one of them may have the cluster.
- name: Ask all servers whether they have a cluster
  ansible.builtin.command: "{{ konsul_ask_for_health }}"
  loop: "{{ groups[konsul_group] }}"
  delegate_to: "{{ item }}"
  run_once: true
  register: konsul_servers
  failed_when: false
  # Both are needed: otherwise the play would end here for all hosts, without an error, if a server cannot be reached.
  ignore_unreachable: true
  ignore_errors: true # noqa: ignore-errors
  changed_when: false
  check_mode: false

- name: Form the cluster on the first server
  when:
    - konsul_members | length == 0
    - not ansible_check_mode
  run_once: true
  block:
    - name: Check that no server can have a cluster already
      ansible.builtin.assert:
        that: konsul_unknown | length == 0 and konsul_founders | length > 0
        fail_msg: >-
          No server is known to have a cluster. To form one, the play needs a host of the group {{ konsul_group }}, and every server has
          to answer. These do not: {{ konsul_unknown | join(', ') }}
        quiet: true

    - name: Form the cluster
      ansible.builtin.command: konsulctl --server {{ konsul_socket }} cluster init
      delegate_to: "{{ konsul_member }}"
      changed_when: true

- name: Join the cluster
  when:
    - konsul_health.stdout | default('') is search(konsul_is_new)
    - konsul_members | length > 0 or inventory_hostname != konsul_member
    - not ansible_check_mode
  block:
    - name: Create a token on a member
      ansible.builtin.command: >-
        konsulctl --server {{ konsul_socket }} cluster generate-token --ttl 10m --uses 1
        --role {{ 'voter' if konsul_is_server else 'agent' }}
      delegate_to: "{{ konsul_member }}"
      register: konsul_token
      changed_when: true
      failed_when: false
      no_log: true

    - name: Join with the token
      ansible.builtin.command:
        cmd: konsulctl --server {{ konsul_socket }} cluster join -
        stdin: "{{ konsul_token.stdout }}"
      register: konsul_joined
      when: konsul_token.rc == 0
      changed_when: true
      failed_when: false
      no_log: true

    # The tasks above hide their output, because it contains the token.
    - name: Check that the host has joined
      ansible.builtin.assert:
        that: konsul_joined.rc | default(1) == 0
        fail_msg: "{{ konsul_joined.stderr | default(konsul_token.stderr) }}"
        quiet: true

- name: Wait until the host is ready
  ansible.builtin.command: "{{ konsul_ask_for_health }}"
  register: konsul_ready
  until: konsul_ready.rc == 0
  retries: 60
  delay: 1
  changed_when: false
