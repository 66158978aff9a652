- name: Upgrade the node
  block:
    - name: Check that this manager may restart
      ansible.builtin.include_tasks: before_restart.yml
      when: overswarm_info.Version != overswarm_version and overswarm_role == 'manager'

    - name: Install the package, which restarts the daemon
      ansible.builtin.include_tasks: package.yml
      when: overswarm_info.Version != overswarm_version

    - name: Wait for the node
      ansible.builtin.import_tasks: wait.yml
  rescue:
    - name: Stop
      ansible.builtin.include_tasks: stop.yml
