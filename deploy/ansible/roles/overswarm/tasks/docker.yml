- name: Update the package lists
  ansible.builtin.apt: {update_cache: true, cache_valid_time: 3600}
  when: ansible_facts.pkg_mgr == 'apt'

- name: Install Docker's packages
  ansible.builtin.package: {name: "{{ overswarm_docker_packages }}"}

- name: Start Docker
  ansible.builtin.systemd: {name: docker.service, state: started, enabled: true}
