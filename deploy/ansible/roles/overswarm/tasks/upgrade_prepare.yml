- name: Require a passphrase for the backup
  ansible.builtin.assert:
    that: overswarm_backup_passphrase | string | length > 0
    fail_msg: Set overswarm_backup_passphrase, which encrypts the backup.
    quiet: true

- name: Inspect the host
  ansible.builtin.import_tasks: inspect.yml

- name: Require a node of this or the previous minor release
  ansible.builtin.assert:
    that:
      - overswarm_is_member
      - overswarm_info.Version is version(overswarm_version, '<=')
      - overswarm_version.split('.')[1] | int - overswarm_info.Version.split('.')[1] | int <= 1
    fail_msg: >-
      {{ 'This node runs ' ~ overswarm_info.Version ~ ': set overswarm_version to the next minor release.'
         if overswarm_is_member else 'This host is not part of a swarm: leave it out of the inventory.' }}
    quiet: true

- name: Require that the node is ready, and has the role that the inventory says
  ansible.builtin.command: swarm node inspect {{ overswarm_info.NodeID or ansible_facts.hostname }}
  delegate_to: "{{ groups.managers[0] }}"
  register: overswarm_answer
  changed_when: false
  until: overswarm_answer.rc == 0 and (overswarm_answer.stdout | from_json)[0].Status.State == 'ready'
  retries: "{{ overswarm_timeout | int // 5 + 1 }}"
  delay: 5
  failed_when: >-
    overswarm_answer.rc != 0 or (overswarm_answer.stdout | from_json)[0].Spec.Role != overswarm_role

- name: Undo what an interrupted run has changed in the cluster's settings
  ansible.builtin.import_tasks: upgrade_restore_heartbeat.yml

- name: Read the cluster's settings
  ansible.builtin.uri: {url: "http://localhost/swarm", unix_socket: /run/swarm/docker.sock}
  delegate_to: "{{ groups.managers[0] }}"
  run_once: true  # noqa: run-once[task]
  register: overswarm_swarm
  no_log: true  # they include the join tokens

- name: Remember the heartbeat period, in nanoseconds
  ansible.builtin.set_fact:
    overswarm_heartbeat: "{{ overswarm_swarm.json.Spec.Dispatcher.HeartbeatPeriod | default(5000000000, true) }}"

# Not group_by, which adds the hosts in the order in which their workers end.
- name: Start with the managers that do not lead, so that there is only one election
  ansible.builtin.add_host: {name: "{{ item }}", groups: overswarm_first}
  loop: "{{ groups.managers }}"
  changed_when: false
  when: >-
    groups.managers | length == 1
    or not (hostvars[item].overswarm_answer.stdout | from_json)[0].ManagerStatus.get('Leader')

- name: Take a backup
  when:
    - inventory_hostname == groups.managers[0]
    - >-
      overswarm_nodes | map('extract', hostvars, ['overswarm_info', 'Version'])
      | reject('eq', overswarm_version) | list | length > 0
  block:
    - name: Write the backup
      ansible.builtin.import_tasks: secret_command.yml
      vars:
        overswarm_command: [swarm, backup, /run/overswarm-upgrade.backup, --passphrase-file=-]
        overswarm_input: "{{ overswarm_backup_passphrase }}"

    - name: Fetch the backup
      ansible.builtin.fetch:
        src: /run/overswarm-upgrade.backup
        dest: "{{ overswarm_backups }}/{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}.backup"
        flat: true

    - name: Remove it from the manager
      ansible.builtin.file: {path: /run/overswarm-upgrade.backup, state: absent}
