- name: Create the directories of systemd-resolved
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    mode: "0755"
  loop: [/etc/systemd/resolved.conf.d, /etc/dnssec-trust-anchors.d]
  register: konsul_resolver_directories

- name: Link the files that forward .consul
  ansible.builtin.file:
    src: /usr/share/konsul/{{ item.key }}
    dest: "{{ item.value }}"
    state: link
  loop: "{{ konsul_resolver_links | dict2items }}"
  vars:
    konsul_resolver_links:
      resolved.conf: /etc/systemd/resolved.conf.d/konsul.conf
      resolved.negative: /etc/dnssec-trust-anchors.d/konsul.negative
  when: not (ansible_check_mode and konsul_resolver_directories is changed)

# systemd-resolved is asked, so that a run after a failed one restarts it, too.
- name: Restart systemd-resolved unless it forwards .consul
  ansible.builtin.shell: |
    case $(resolvectl domain) in
      *'~consul'*) ;;
      *) systemctl restart systemd-resolved.service && echo restarted ;;
    esac
  register: konsul_resolver
  changed_when: konsul_resolver.stdout is search('restarted')
