- name: List the nodes
  ansible.builtin.shell: timeout 20 swarm node ls || timeout 20 docker node ls
  delegate_to: "{{ item }}"
  loop: "{{ groups.managers }}"
  register: overswarm_lists
  changed_when: false
  failed_when: false
  ignore_unreachable: true

- name: Say what state the cluster is in
  ansible.builtin.fail:
    msg:
      stopped: >-
        At {{ inventory_hostname }}, with the error above. Repair it ("swarm doctor" there may help),
        and run the playbook again to continue.
      done: "{{ ansible_play_hosts_all[: overswarm_position | int] }}"
      waiting: "{{ ansible_play_hosts_all[overswarm_position | int + 1 :] }}"
      nodes: >-
        {{ overswarm_lists.results | map(attribute='stdout_lines', default=[]) | select | first
           | default('No manager answers.') }}
  vars:
    overswarm_position: "{{ ansible_play_hosts_all.index(inventory_hostname) }}"
