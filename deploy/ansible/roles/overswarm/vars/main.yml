overswarm_project: "{{ role_path }}/../../../.."
overswarm_nodes: "{{ (groups.managers | default([])) + (groups.workers | default([])) }}"
overswarm_role: "{{ 'manager' if 'managers' in group_names else 'worker' }}"
overswarm_is_member: "{{ overswarm_info.Swarm != 'inactive' }}"
overswarm_long_heartbeat: "{{ (overswarm_timeout | int + 1) // 2 }}"
overswarm_heartbeat_unit: overswarm-restore-heartbeat
overswarm_heartbeat_script: /var/lib/overswarm-restore-heartbeat.sh
overswarm_debian_architectures: {x86_64: amd64, aarch64: arm64}
overswarm_files:
  deb: >-
    overswarm_{{ overswarm_version }}_{{
    overswarm_debian_architectures.get(ansible_facts.architecture, ansible_facts.architecture) }}.deb
  rpm: overswarm-{{ overswarm_version }}-1.{{ ansible_facts.architecture }}.rpm
  tar: overswarm-{{ overswarm_version }}-linux-{{ ansible_facts.architecture }}.tar.gz
overswarm_package: "{{ (overswarm_packages ~ '/' ~ overswarm_files[overswarm_format]) | realpath }}"
overswarm_existing_managers: >-
  {{ groups.managers | map('extract', hostvars) | rejectattr('overswarm_info.Swarm', 'eq', 'inactive')
     | map(attribute='inventory_hostname') | list }}
overswarm_host_options: >-
  {{ (['--drain'] if overswarm_drain | bool else [])
     + overswarm_accepted_losses | map('regex_replace', '^', '--accept-loss=') | list }}
# The networks on which the hosts have found standalone containers with NET_ADMIN.
overswarm_needs_bridge: >-
  {{ overswarm_nodes | map('extract', hostvars, ['overswarm_status', 'Findings']) | flatten
     | selectattr('Code', 'eq', 'needs-bridge') | map(attribute='Name') | list }}
overswarm_network_options: >-
  {{ ((overswarm_bridged + overswarm_needs_bridge | difference(overswarm_routed))
      | unique | map('regex_replace', '^', '--bridged=') | list)
     + (overswarm_routed | map('regex_replace', '^', '--routed=') | list) }}
