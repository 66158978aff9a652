- name: Create a directory for the package
  ansible.builtin.tempfile: {state: directory, path: /var/tmp, prefix: overswarm-}
  register: overswarm_directory

- name: Install the package
  vars:
    overswarm_copy: "{{ overswarm_directory.path }}/{{ overswarm_package | basename }}"
  block:
    - name: Copy the package
      ansible.builtin.copy: {src: "{{ overswarm_package }}", dest: "{{ overswarm_copy }}", mode: "0644"}

    - name: Update the package lists, for its dependencies
      ansible.builtin.apt: {update_cache: true, cache_valid_time: 3600}
      when: overswarm_format == 'deb'

    # The apt module would fail on a recommended package that the distribution lacks.
    - name: Install the .deb  # noqa: command-instead-of-module
      ansible.builtin.command: apt-get install --yes -o DPkg::Lock::Timeout=120 {{ overswarm_copy }}
      environment: {DEBIAN_FRONTEND: noninteractive, NEEDRESTART_SUSPEND: "1"}
      changed_when: true
      when: overswarm_format == 'deb'

    - name: Install the .rpm, which is not signed
      ansible.builtin.dnf: {name: "{{ overswarm_copy }}", disable_gpg_check: true}
      when: overswarm_format == 'rpm'

    - name: Install the tarball
      ansible.builtin.shell: >-
        cd {{ overswarm_directory.path }} && tar -xf {{ overswarm_copy }}
        && overswarm-{{ overswarm_version }}/install.sh
      changed_when: true
      when: overswarm_format == 'tar'
  always:
    - name: Remove the copy
      ansible.builtin.file: {path: "{{ overswarm_directory.path }}", state: absent}
