- name: Open the ports in ufw
  ansible.builtin.shell: |
    set -e
    {% for protocol, ports in overswarm_ports.items() %}
    ufw allow proto {{ protocol }} from {{ item | quote }} to any port {{ ports | join(',') }}
    {% endfor %}
    {% if overswarm_open_esp | bool %}
    ufw allow proto esp from {{ item | quote }}
    {% endif %}
  environment: {LC_ALL: C}
  loop: "{{ overswarm_peers }}"
  register: overswarm_rules
  changed_when: overswarm_rules.stdout is search('added|updated')
