- name: Migrate the node
  block:
    - name: Move it to Overswarm
      ansible.builtin.include_tasks: secret_command.yml
      vars: &migration
        overswarm_command: >-
          {{ ['swarm', 'migrate', '--timeout=' ~ overswarm_timeout] + overswarm_host_options
             + (overswarm_network_options if inventory_hostname in groups.overswarm_first else [])
             + (['--unlock-key-file=-'] if overswarm_unlock_key else []) }}
        overswarm_input: "{{ overswarm_unlock_key }}"
      when: not overswarm_status.Finished

    - name: Restore its role
      when: overswarm_role == 'manager' and inventory_hostname not in groups.overswarm_first
      block:
        - name: Promote it
          ansible.builtin.command: swarm node promote {{ overswarm_status.NodeID }}
          delegate_to: "{{ groups.overswarm_first[0] }}"
          register: overswarm_promotion
          changed_when: "'already' not in overswarm_promotion.stdout"

        - name: Give its proxies the new socket
          ansible.builtin.include_tasks: secret_command.yml
          vars: *migration
          when: not overswarm_status.Finished

    - name: Wait for the node
      ansible.builtin.import_tasks: wait.yml
  rescue:
    - name: Stop
      ansible.builtin.include_tasks: stop.yml
