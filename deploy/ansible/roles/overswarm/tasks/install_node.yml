- name: Set up the node
  vars:
    overswarm_manager: "{{ groups.overswarm_first[0] }}"
  block:
    - name: Configure the daemon
      ansible.builtin.include_tasks: configure.yml
      when: overswarm_config is not none

    - name: Create the cluster
      ansible.builtin.include_tasks: secret_command.yml
      vars:
        overswarm_command: >-
          {{ ['swarm', 'init', '--advertise-addr=' ~ overswarm_address] + overswarm_init_options }}
      when: not overswarm_is_member and inventory_hostname == overswarm_manager

    - name: Join the cluster
      when: not overswarm_is_member and inventory_hostname != overswarm_manager
      block:
        - name: Read the token and the manager's address
          ansible.builtin.command: swarm join-token {{ overswarm_role }}
          delegate_to: "{{ overswarm_manager }}"
          register: overswarm_invitation
          changed_when: false
          no_log: true

        - name: Join with them
          ansible.builtin.include_tasks: secret_command.yml
          vars:
            overswarm_words: "{{ overswarm_invitation.stdout.partition('--token')[2].split() }}"
            overswarm_input: "{{ overswarm_words[0] }}"
            overswarm_command: >-
              {{ ['swarm', 'join', overswarm_words[1], '--token=-',
                  '--advertise-addr=' ~ overswarm_address] + overswarm_join_options }}

    - name: Wait for the node
      ansible.builtin.import_tasks: wait.yml
  rescue:
    - name: Stop
      ansible.builtin.include_tasks: stop.yml
