# Names that only the tasks of this role use.

# This socket always belongs to the daemon of the host, while KONSUL_HTTP_ADDR may name another cluster.
konsul_socket: unix:///run/konsul/admin.sock

konsul_command: [konsulctl, --server, "{{ konsul_socket }}", --json]
konsul_dry_run: "{{ ['--dry-run'] if ansible_check_mode else [] }}"

konsul_is_server: "{{ inventory_hostname in groups[konsul_group] }}"
konsul_host_settings: "{{ konsul_settings | combine(konsul_server_settings if konsul_is_server else {}, recursive=True) }}"
konsul_has_own_certificate: "{{ konsul_settings.https.cert_file is defined or konsul_settings.tls.cert_file is defined }}"

konsul_has_apt: "{{ ansible_facts.pkg_mgr == 'apt' }}"
konsul_source_file: "{{ '/etc/apt/sources.list.d/konsul.sources' if konsul_has_apt else '/etc/yum.repos.d/konsul.repo' }}"
# Packages have a tilde in the version of a release candidate, such as 2.1.0~rc.1.
konsul_package_version: "{{ konsul_version | replace('-', '~') }}"
konsul_package_name: >-
  {{ 'konsul' if konsul_version | length == 0
     else 'konsul=' ~ konsul_package_version ~ '-*' if konsul_has_apt
     else 'konsul-' ~ konsul_package_version }}

# Waits until the cluster can do without this server for a moment. If the service has failed, there is nothing to ask.
konsul_ask_for_restart: >-
  ! systemctl --quiet is-active konsul.service ||
  konsulctl --server {{ konsul_socket }} --timeout 10s cluster can-restart --hand-over --wait 2m

# With --check, the package is missing on new hosts.
konsul_is_missing: "{{ not konsul_program.stat.exists }}"

konsul_ask_for_health: konsulctl --server {{ konsul_socket }} --timeout 5s health --ready --json
# A host without a cluster names the command that it waits for. An agent names its server.
konsul_is_new: konsulctl cluster join
konsul_is_agent: '"server":'

konsul_answers: "{{ konsul_servers.results | selectattr('rc', 'defined') }}"
konsul_members: >-
  {{ konsul_answers | selectattr('rc', 'equalto', 0) | rejectattr('stdout', 'search', konsul_is_agent) | map(attribute='item') }}
konsul_without_cluster: "{{ konsul_answers | selectattr('stdout', 'search', konsul_is_new) | map(attribute='item') }}"
# The exit code if konsulctl is missing.
konsul_without_program: "{{ konsul_answers | selectattr('rc', 'equalto', 2) | map(attribute='item') }}"
konsul_unknown: "{{ groups[konsul_group] | reject('in', konsul_members + konsul_without_cluster + konsul_without_program) }}"

# Servers that may form the cluster.
konsul_founders: "{{ groups[konsul_group] | select('in', ansible_play_batch) }}"
# The server that creates tokens: a member, or the first server of a new cluster. Ansible needs a value even for tasks that it skips.
konsul_member: "{{ (konsul_members + konsul_founders) | first | default(inventory_hostname) }}"

# With --check, new hosts neither form a cluster nor join it.
konsul_has_cluster: "{{ not ansible_check_mode or konsul_members | length > 0 }}"
konsul_is_member: "{{ not ansible_check_mode or konsul_health.rc | default(1) == 0 }}"

# Servers need no grant.
konsul_manages_grants: "{{ konsul_apps is not none and not konsul_is_server and konsul_is_member }}"
konsul_node: "{{ (konsul_self.stdout | from_json).Config.NodeName }}"
konsul_granted: "{{ (konsul_nodes.stdout | from_json | selectattr('name', 'equalto', konsul_node) | first).apps | default([]) }}"

konsul_settings_to_set: "{{ konsul_cluster_settings | dict2items | rejectattr('value', 'none') }}"
konsul_settings_to_unset: "{{ konsul_cluster_settings | dict2items | selectattr('value', 'none') | map(attribute='key') }}"

# YAML reads the words on and off as booleans.
konsul_acl_mode: "{{ {'True': 'on', 'False': 'off'}.get(konsul_acl | string, konsul_acl) }}"
konsul_acl_commands: {"off": disable, "watch": enable --watch, "on": enable}
