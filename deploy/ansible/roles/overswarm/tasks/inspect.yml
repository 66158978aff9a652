# Sets overswarm_info to the output of "swarm info", after unlocking a manager if need be.
- name: Check the inventory
  ansible.builtin.assert:
    that:
      - groups.managers | default([]) | length > 0
      - overswarm_nodes | sort == ansible_play_hosts_all | sort
      - not ansible_check_mode
    fail_msg: >-
      List each host in either "managers" or "workers", with at least one manager,
      and use neither --limit nor --check.
    quiet: true

- name: Identify the platform
  ansible.builtin.setup:
    gather_subset: ["!all", "!min", platform, distribution, pkg_mgr, network]

- name: Ask the daemon, if it is installed
  ansible.builtin.shell: if command -v swarm > /dev/null; then swarm info --format json; fi
  register: overswarm_answer
  changed_when: false

- name: Remember its answer
  ansible.builtin.set_fact:
    overswarm_info: >-
      {{ overswarm_answer.stdout | from_json | first if overswarm_answer.stdout
         else {'Swarm': 'inactive', 'Version': '', 'ClusterID': '', 'IsManager': false} }}

- name: Find the package
  ansible.builtin.assert:
    that: overswarm_info.Version == overswarm_version or overswarm_package is file
    fail_msg: >-
      {{ overswarm_package }} is missing: put the package there, or set overswarm_packages.
      In a checkout, run "make package ARCH={{ ansible_facts.architecture }}".
    quiet: true

- name: Unlock a manager that an interrupted run has left locked
  ansible.builtin.include_tasks: secret_command.yml
  vars:
    overswarm_command: [swarm, unlock]
    overswarm_input: "{{ overswarm_unlock_key }}"
    overswarm_hint: This manager is locked; check overswarm_unlock_key.
  when: overswarm_info.Swarm == 'locked'
