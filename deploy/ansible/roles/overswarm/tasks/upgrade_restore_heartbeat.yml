# Runs the scripts from upgrade_raise_heartbeat.yml. A manager that cannot do so now has its timer.
- name: Restore the heartbeat period
  ansible.builtin.command:
    cmd: sh {{ overswarm_heartbeat_script }}
    removes: "{{ overswarm_heartbeat_script }}"
  delegate_to: "{{ item }}"
  loop: "{{ groups.managers }}"
  run_once: true  # noqa: run-once[task]
  register: overswarm_restored
  failed_when: overswarm_restored.rc | default(0) != 0 and not overswarm_has_failed | default(false)
  ignore_unreachable: true
