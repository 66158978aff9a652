- name: Leave upgrades to upgrade.yml
  ansible.builtin.assert:
    that: not overswarm_is_member or overswarm_info.Version == overswarm_version
    fail_msg: >-
      This node runs {{ overswarm_info.Version }}, not {{ overswarm_version }}:
      run upgrade.yml first, or set overswarm_version.
    quiet: true

- name: Install Overswarm
  ansible.builtin.include_tasks: package.yml
  when: overswarm_info.Version != overswarm_version
