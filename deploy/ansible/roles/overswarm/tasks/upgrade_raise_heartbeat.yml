# Lets a node be away for overswarm_timeout without losing its tasks. Managers give up after three
# heartbeat periods, of which one may have passed when the daemon stops.
#
# Every manager first gets a script that restores the period, and a timer that runs the script if
# this playbook does not get that far.
- name: Schedule the return to the configured heartbeat period  # noqa: command-instead-of-module
  ansible.builtin.shell: |
    set -e
    cat > {{ overswarm_heartbeat_script }} <<'END'
    set -e
    swarm update --dispatcher-heartbeat {{ overswarm_heartbeat }}ns
    rm "$0"
    systemctl stop {{ overswarm_heartbeat_unit }}.timer || true
    END
    systemctl stop {{ overswarm_heartbeat_unit }}.timer {{ overswarm_heartbeat_unit }}.service || true
    systemd-run --unit={{ overswarm_heartbeat_unit }} --collect \
      --on-active={{ 3 * overswarm_timeout | int }} --timer-property=AccuracySec=1 \
      --property=Restart=on-failure --property=RestartSec=10 \
      --property=ConditionPathExists={{ overswarm_heartbeat_script }} \
      /bin/sh {{ overswarm_heartbeat_script }}
  delegate_to: "{{ item }}"
  loop: "{{ groups.managers }}"
  changed_when: true

- name: Lengthen the heartbeat period
  ansible.builtin.command: swarm update --dispatcher-heartbeat {{ overswarm_long_heartbeat }}s
  delegate_to: "{{ groups.managers[0] }}"
  changed_when: true

# Not the pause module, which needs a terminal.
- name: Wait for the next heartbeat, with which the node learns the new period
  ansible.builtin.command: sleep {{ overswarm_heartbeat | int // 1000000000 + 2 }}
  changed_when: false
