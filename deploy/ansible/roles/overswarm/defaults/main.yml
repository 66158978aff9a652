# The directory on this machine that holds the packages: dist/ in a checkout, otherwise the
# inventory's directory.
overswarm_packages: >-
  {{ overswarm_project ~ '/dist' if (overswarm_project ~ '/deploy/package.sh') is file
     else inventory_dir }}
# The version to install. These playbooks belong to this one.
overswarm_version: "0.14.0"
# deb, rpm or tar.
overswarm_format: >-
  {{ {'apt': 'deb', 'dnf': 'rpm', 'dnf5': 'rpm'}.get(ansible_facts.pkg_mgr, 'tar') }}

# The keys and values of daemon.toml. With null, the file is left alone.
overswarm_config: null
# Seconds for a node to become healthy, and for each step of a migration.
overswarm_timeout: 300
# Needed with autolock. Keep it in a vault.
overswarm_unlock_key: ""

# install.yml
# The IP address at which the other nodes reach a host.
overswarm_address: "{{ ansible_facts.default_ipv4.address }}"
# More arguments for "swarm init" and "swarm join".
overswarm_init_options: []
overswarm_join_options: []
overswarm_install_docker: false
# The RHEL family has no Docker of its own. Add Docker's repository there first.
overswarm_docker_packages: >-
  {{ ['docker.io'] if ansible_facts.pkg_mgr == 'apt'
     else ['moby-engine'] if ansible_facts.distribution == 'Fedora'
     else ['docker-ce'] if ansible_facts.pkg_mgr in ['dnf', 'dnf5', 'yum']
     else ['docker'] }}
# ufw or firewalld: the firewall in which to open these ports to the other nodes.
overswarm_firewall: ""
overswarm_ports: {tcp: [2377, 7946], udp: [4789, 7946]}
# Also open IP protocol 50. A new cluster only needs it with "esp-in-udp = false".
overswarm_open_esp: true

# migrate.yml
# Replace a host's tasks instead of keeping them running.
overswarm_drain: false
# Networks stay bridged if one of their containers has NET_ADMIN. These lists of names override that.
overswarm_bridged: []
overswarm_routed: []
# The protections that the migration may end: some of encryption, authorization and firewall.
overswarm_accepted_losses: []

# upgrade.yml
# Required. Keep it in a vault.
overswarm_backup_passphrase: ""
# The directory on this machine that receives the backup.
overswarm_backups: "{{ inventory_dir }}/backups"

# Sends tokens and keys over the SSH connection only, and not through temporary files.
ansible_pipelining: true
