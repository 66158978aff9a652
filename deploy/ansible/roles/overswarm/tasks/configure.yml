- name: Keep what "swarm migrate" or "swarm docker-socket" has set
  ansible.builtin.command: grep -Eqs '^replace-docker-socket *= *true' /etc/swarm/daemon.toml
  register: overswarm_socket_setting
  changed_when: false
  failed_when: false

- name: Compare daemon.toml
  ansible.builtin.template: &configuration
    src: daemon.toml.j2
    dest: /etc/swarm/daemon.toml
    mode: "0644"
    validate: swarm daemon --validate --config %s
  check_mode: true
  register: overswarm_comparison

- name: Apply the configuration  # noqa: no-handler
  when: overswarm_comparison['changed']
  block:
    - name: Check that this manager may restart
      ansible.builtin.include_tasks: before_restart.yml
      when: overswarm_is_member and overswarm_role == 'manager'

    - name: Create /etc/swarm
      ansible.builtin.file: {path: /etc/swarm, state: directory, mode: "0755"}

    - name: Write daemon.toml
      ansible.builtin.template: *configuration

    - name: Restart the daemon
      ansible.builtin.systemd: {name: swarm.service, state: restarted}
