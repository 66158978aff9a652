# Both the running and the stored rules, because a reload would interrupt Docker's traffic.
- name: Open the ports in firewalld's default zone
  ansible.builtin.command: >-
    firewall-cmd {{ item[1] }}
    {% for match in overswarm_matches %}
    --add-rich-rule='rule family={{ "ipv6" if ":" in item[0] else "ipv4" }}
    source address={{ item[0] }} {{ match }} accept'
    {% endfor %}
  vars:
    overswarm_matches: >-
      {{ overswarm_ports.tcp | map('regex_replace', '^', 'port protocol=tcp port=') | list
         + overswarm_ports.udp | map('regex_replace', '^', 'port protocol=udp port=') | list
         + (['protocol value=esp'] if overswarm_open_esp | bool else []) }}
  loop: "{{ overswarm_peers | product(['', '--permanent']) | list }}"
  register: overswarm_rules
  changed_when: overswarm_rules.stderr.count('ALREADY_ENABLED') < overswarm_matches | length
