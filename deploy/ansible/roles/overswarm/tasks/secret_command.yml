# Runs overswarm_command with overswarm_input. no_log alone would hide its errors, too.
- name: Run {{ overswarm_command[:3] | join(' ') }}
  ansible.builtin.command:
    argv: "{{ overswarm_command }}"
    stdin: "{{ overswarm_input | default('') | string }}"
  register: overswarm_result
  changed_when: overswarm_changes | default(true) | bool
  failed_when: false
  no_log: true

- name: Report its failure
  ansible.builtin.fail:
    msg: >-
      {{ (overswarm_result.stdout_lines | default([]) + overswarm_result.stderr_lines | default([])
          + [overswarm_hint | default(overswarm_result.msg)])
         | map('regex_replace', 'SWM(TKN|KEY)-\S+', '(hidden)') | list }}
  when: overswarm_result.rc | default(1) != 0
