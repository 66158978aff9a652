# Copy this file. roles/overswarm/defaults/main.yml lists all variables.
all:
  vars:
    ansible_user: admin  # a user with sudo
    overswarm_install_docker: true
    overswarm_config:
      replace-docker-socket: true  # plain "docker" sees the swarm
  children:
    managers:
      hosts:
        m1: {ansible_host: 192.0.2.11}
        m2: {ansible_host: 192.0.2.12}
        m3: {ansible_host: 192.0.2.13}
    workers:
      hosts:
        w1: {ansible_host: 192.0.2.21}
