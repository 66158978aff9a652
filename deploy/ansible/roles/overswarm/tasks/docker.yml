- name: Update the package lists
  ansible.builtin.apt: {update_cache: true, cache_valid_time: 3600}
  when: ansible_facts.pkg_mgr == 'apt'

- name: Install Docker's packages
  ansible.builtin.package: {name: "{{ overswarm_docker_packages }}"}

# Since Debian 13, docker.io only recommends it, and many hosts skip recommended packages.
- name: Install the docker command
  ansible.builtin.apt: {name: docker-cli}
  when:
    - "'docker.io' in overswarm_docker_packages"
    - ansible_facts.distribution == 'Debian'
    - ansible_facts.distribution_major_version not in ['11', '12']

- name: Start Docker
  ansible.builtin.systemd: {name: docker.service, state: started, enabled: true}
