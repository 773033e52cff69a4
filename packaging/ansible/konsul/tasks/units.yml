# One host at a time, because the first run may restart a unit.
- name: Run konsulctl unit
  ansible.builtin.command:
    argv: "{{ konsul_command + ['unit', item.form, item.name] + konsul_dry_run + konsul_unit_options.splitlines() }}"
  vars:
    konsul_unit_options: "{{ lookup('ansible.builtin.template', 'unit-options.j2') | default('', true) }}"
  loop: "{{ konsul_units }}"
  loop_control:
    label: "{{ item.form }} {{ item.name }}"
  throttle: 1
  register: konsul_unit
  # Exit code 3: a precondition is not met. With --check, that may be a unit or a grant that the real run would have created.
  changed_when: (ansible_check_mode and konsul_unit.rc == 3) or (konsul_unit.rc == 0 and (konsul_unit.stdout | from_json).changed)
  failed_when: konsul_unit.rc != 0 and not (ansible_check_mode and konsul_unit.rc == 3)
  check_mode: false
