# Every value is one line of stdin, so that no secret becomes an argument.
- name: Check that each setting of the cluster is one line of text
  ansible.builtin.assert:
    that: konsul_settings_to_set | selectattr('value', 'string') | rejectattr('value', 'search', '\n') | length == konsul_settings_to_set | length
    fail_msg: >-
      Each value of konsul_cluster_settings has to be null or one line of text, as in {backup.keep: "all"}
    quiet: true
  run_once: true

- name: Set the settings of the cluster
  ansible.builtin.command:
    argv: >-
      {{ konsul_command + ['settings', 'set'] + konsul_dry_run
         + konsul_settings_to_set | map(attribute='key') | map('regex_replace', '$', '=-') | list }}
    stdin: "{{ konsul_settings_to_set | map(attribute='value') | join('\n') }}"
  delegate_to: "{{ konsul_member }}"
  run_once: true
  register: konsul_stored
  when: konsul_settings_to_set | length > 0
  changed_when: konsul_stored.rc == 0 and (konsul_stored.stdout | from_json).changed | length > 0
  failed_when: false
  check_mode: false
  no_log: true

# The task above hides its output, too.
- name: Check that the cluster has accepted its settings
  ansible.builtin.assert:
    that: konsul_stored.rc | default(0) == 0
    fail_msg: "{{ konsul_stored.stderr | default('') }}"
    quiet: true
  run_once: true

- name: Unset settings of the cluster
  ansible.builtin.command:
    argv: "{{ konsul_command + ['settings', 'unset'] + konsul_settings_to_unset }}"
  delegate_to: "{{ konsul_member }}"
  run_once: true
  register: konsul_unset
  when: konsul_settings_to_unset | length > 0
  changed_when: konsul_unset.rc == 0 and (konsul_unset.stdout | from_json).changed | length > 0
