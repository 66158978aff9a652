# A manager must not restart while another one is away, or if it could not be unlocked.
# This runs before an upgrade, so it uses only commands that the previous release has.
- name: Require that all managers are reachable
  ansible.builtin.command: swarm node ls --filter role=manager
  register: overswarm_managers
  changed_when: false
  failed_when: overswarm_managers.rc != 0 or ' Unreachable ' in overswarm_managers.stdout
  until: overswarm_managers is succeeded
  retries: "{{ overswarm_timeout | int // 5 + 1 }}"
  delay: 5

- name: Read the unlock key
  ansible.builtin.command: swarm unlock-key --quiet
  register: overswarm_actual_key
  changed_when: false
  failed_when: overswarm_actual_key.rc != 0 and 'no unlock key' not in overswarm_actual_key.stderr
  no_log: true

- name: Require that you have it, too
  ansible.builtin.assert:
    that: overswarm_actual_key.stdout in ['', overswarm_unlock_key | trim]
    fail_msg: This swarm uses autolock. Set overswarm_unlock_key to the output of "swarm unlock-key -q".
    quiet: true
