- name: Upgrade the node
  block:
    - name: Check that this manager may restart
      ansible.builtin.include_tasks: before_restart.yml
      when: overswarm_info.Version != overswarm_version and overswarm_role == 'manager'

    - name: Give the node time to restart
      ansible.builtin.include_tasks: upgrade_raise_heartbeat.yml
      when:
        - overswarm_info.Version != overswarm_version
        - overswarm_heartbeat | int < overswarm_long_heartbeat | int * 1000000000

    - name: Install the package, which restarts the daemon
      ansible.builtin.include_tasks: package.yml
      when: overswarm_info.Version != overswarm_version

    - name: Wait for the node
      ansible.builtin.import_tasks: wait.yml
  rescue:
    - name: Undo the change to the cluster's settings
      ansible.builtin.import_tasks: upgrade_restore_heartbeat.yml
      vars: {overswarm_has_failed: true}

    - name: Stop
      ansible.builtin.include_tasks: stop.yml
