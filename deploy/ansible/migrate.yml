# Takes over a running Docker swarm. The inventory lists the nodes with their current roles.

- name: Prepare all hosts
  hosts: managers:workers
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Install and check
      ansible.builtin.import_role: {name: overswarm, tasks_from: migrate_prepare}

- name: Migrate the leader, the other managers, then the workers
  hosts: overswarm_first:managers:workers
  serial: 1
  become: true
  gather_facts: false
  tasks:
    - name: Migrate one node
      ansible.builtin.import_role: {name: overswarm, tasks_from: migrate_node}

- name: Check the cluster
  hosts: overswarm_first
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Run swarm doctor
      ansible.builtin.import_role: {name: overswarm, tasks_from: doctor}
