# Sets up a cluster, adds new hosts to it, and applies changes of the configuration.

- name: Prepare all hosts
  hosts: managers:workers
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Check and install
      ansible.builtin.import_role: {name: overswarm, tasks_from: install_prepare}

- name: Form the cluster
  hosts: overswarm_first:managers:workers
  serial: 1
  become: true
  gather_facts: false
  tasks:
    - name: Configure and join one node
      ansible.builtin.import_role: {name: overswarm, tasks_from: install_node}

- name: Check the cluster
  hosts: overswarm_first
  any_errors_fatal: true
  become: true
  gather_facts: false
  tasks:
    - name: Run swarm doctor
      ansible.builtin.import_role: {name: overswarm, tasks_from: doctor}
