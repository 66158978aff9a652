- name: Inspect the host
  ansible.builtin.import_tasks: inspect.yml

- name: Install Overswarm, whose daemon is idle until the host is migrated
  ansible.builtin.import_tasks: first_package.yml

# "swarm migrate" redirects Docker's socket after its check, and "swarm migrate undo" gives it back.
- name: Configure the idle daemon
  ansible.builtin.include_tasks: configure.yml
  vars: {overswarm_ignored_keys: [replace-docker-socket]}
  when: overswarm_config is not none and not overswarm_is_member

- name: Check the host, and on the leader the swarm
  ansible.builtin.command:
    argv: "{{ ['swarm', 'migrate', 'status', '--format=json'] + overswarm_host_options }}"
  register: overswarm_answer
  changed_when: false
  failed_when: overswarm_answer.rc not in [0, 2]

- name: Remember the result
  ansible.builtin.set_fact:
    overswarm_status: "{{ overswarm_answer.stdout | from_json }}"

- name: Show the findings, and what will be interrupted
  ansible.builtin.debug:
    msg: "{{ overswarm_status.Findings + overswarm_status.Plan }}"
  failed_when: not overswarm_status.Ready

# An election may follow an interrupted takeover, which must continue where it began.
- name: Choose the host that takes the swarm over
  ansible.builtin.group_by: {key: overswarm_first}
  changed_when: false
  when: inventory_hostname == overswarm_candidates | first | default('')
  vars:
    overswarm_candidates: >-
      {{ groups.managers | map('extract', hostvars) | selectattr('overswarm_status.TakesOver')
         | sort(attribute='overswarm_status.Started', reverse=true)
         | map(attribute='inventory_hostname') | list }}

- name: Check the swarm again with the networks that are to be bridged or routed
  when: inventory_hostname in groups.overswarm_first | default([]) and overswarm_network_options | length > 0
  block:
    - name: Repeat the check
      ansible.builtin.command:
        argv: >-
          {{ ['swarm', 'migrate', 'status', '--format=json'] + overswarm_host_options
             + overswarm_network_options }}
      register: overswarm_answer
      changed_when: false
      failed_when: overswarm_answer.rc not in [0, 2]

    - name: Show the final findings
      ansible.builtin.debug:
        msg: "{{ overswarm_final.Findings + overswarm_final.Plan }}"
      failed_when: not overswarm_final.Ready
      vars: {overswarm_final: "{{ overswarm_answer.stdout | from_json }}"}

- name: Compare the inventory with the swarm
  ansible.builtin.assert:
    that:
      - groups.overswarm_first is defined
      - overswarm_swarm.Started or overswarm_roles.get(overswarm_status.NodeID) == overswarm_role
      - >-
        overswarm_swarm.Started
        or overswarm_roles.values() | select('eq', 'manager') | list | length == groups.managers | length
    fail_msg: >-
      The inventory must list all managers of one swarm under "managers", and only its workers under
      "workers": see "docker node ls".
    quiet: true
  vars:
    overswarm_swarm: "{{ hostvars[groups.overswarm_first[0]].overswarm_status }}"
    overswarm_roles: "{{ overswarm_swarm.Nodes | items2dict(key_name='ID', value_name='Role') }}"

- name: Stop unless the takeover keeps this host's default encryption
  ansible.builtin.assert:
    that: "'encrypted' in hostvars[groups.overswarm_first[0]].overswarm_status.NetworkDefaults | default({})"
    fail_msg: >-
      This host encrypts overlay networks through default-network-opts, but {{ groups.overswarm_first[0] }},
      which takes the swarm over, does not. Add that setting there and restart Docker, or accept
      unencrypted networks by adding encryption to the list overswarm_accepted_losses.
    quiet: true
  when:
    - "'encrypted' in overswarm_status.NetworkDefaults | default({})"
    - "'encryption' not in overswarm_accepted_losses"
    - not overswarm_status.Started
