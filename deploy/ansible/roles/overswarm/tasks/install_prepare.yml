- name: Inspect the host
  ansible.builtin.import_tasks: inspect.yml

- name: Ask Docker
  ansible.builtin.shell: if command -v docker; then docker info || true; fi
  register: overswarm_docker
  changed_when: false

- name: Refuse what this playbook cannot do
  ansible.builtin.fail:
    msg: "{{ overswarm_refusals | selectattr('applies') | map(attribute='reason') | list }}"
  when: overswarm_refusals | selectattr('applies') | list | length > 0
  vars:
    overswarm_all: "{{ overswarm_nodes | map('extract', hostvars, 'overswarm_info') | list }}"
    overswarm_refusals:
      - applies: >-
          {{ not overswarm_is_member and overswarm_docker.stdout is search('Swarm: (?!inactive)') }}
        reason: Docker is in swarm mode on this host. Use migrate.yml.
      - applies: "{{ overswarm_all | map(attribute='ClusterID') | select | unique | list | length > 1 }}"
        reason: The hosts belong to different clusters. Give each cluster its own inventory.
      - applies: >-
          {{ overswarm_info.Swarm == 'active'
             and overswarm_info.IsManager != (overswarm_role == 'manager') }}
        reason: >-
          This node is not a {{ overswarm_role }}. Correct the inventory, or use "swarm node promote"
          or "swarm node demote".
      - applies: "{{ overswarm_is_member and not overswarm_existing_managers }}"
        reason: This host is part of a swarm, but none of its managers is in the inventory.
      - applies: "{{ overswarm_firewall not in ['', 'ufw', 'firewalld'] }}"
        reason: overswarm_firewall must be ufw, firewalld or empty.

- name: Choose the manager that the others join
  ansible.builtin.group_by: {key: overswarm_first}
  changed_when: false
  when: inventory_hostname == (overswarm_existing_managers + groups.managers) | first

- name: Tell the other hosts this one's address
  ansible.builtin.set_fact:
    overswarm_node_address: "{{ overswarm_info.get('NodeAddress') or overswarm_address }}"

- name: Install Overswarm where it is missing
  ansible.builtin.import_tasks: first_package.yml

- name: Install Docker where it is missing
  ansible.builtin.include_tasks: docker.yml
  when: overswarm_install_docker | bool and not overswarm_docker.stdout

- name: Open the ports to the other nodes
  ansible.builtin.include_tasks: "{{ overswarm_firewall }}.yml"
  vars:
    overswarm_peers: >-
      {{ overswarm_nodes | reject('eq', inventory_hostname)
         | map('extract', hostvars, 'overswarm_node_address') | list }}
  when: overswarm_firewall | length > 0
