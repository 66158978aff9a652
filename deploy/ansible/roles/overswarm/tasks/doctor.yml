- name: Run swarm doctor
  ansible.builtin.command: swarm doctor
  register: overswarm_doctor
  changed_when: false
  until: overswarm_doctor is succeeded  # the last node may not have met all others yet
  retries: 5
  delay: 3

- name: Show its report
  ansible.builtin.debug: {var: overswarm_doctor.stdout_lines}
