- name: Wait until the node is healthy
  ansible.builtin.import_tasks: secret_command.yml
  vars:
    overswarm_command:
      - swarm
      - node
      - wait
      - --role={{ overswarm_role }}
      - --timeout={{ overswarm_timeout }}
      - --unlock-key-file=-
    overswarm_input: "{{ overswarm_unlock_key }}"
    overswarm_changes: false
