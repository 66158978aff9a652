# Takes a backup, and upgrades one node at a time. Containers keep running if each node is back
# within overswarm_timeout.

- name: Prepare the upgrade
  hosts: managers:workers
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Check and back up
      ansible.builtin.import_role: {name: overswarm, tasks_from: upgrade_prepare}

- name: Upgrade the other managers, the leader, then the workers
  hosts: overswarm_first:managers:workers
  serial: 1
  become: true
  gather_facts: false
  tasks:
    - name: Upgrade one node
      ansible.builtin.import_role: {name: overswarm, tasks_from: upgrade_node}

- name: Check the cluster
  hosts: managers[0]
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Undo the change to the cluster's settings
      ansible.builtin.import_role: {name: overswarm, tasks_from: upgrade_restore_heartbeat}

    - name: Run swarm doctor
      ansible.builtin.import_role: {name: overswarm, tasks_from: doctor}
