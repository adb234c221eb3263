# The upgrade of one running node.
- name: Install
  ansible.builtin.import_tasks: install.yml

# The package has tried this already, but its installation also succeeds if the new program can't start.
- name: Switch to the installed program
  ansible.builtin.command: /usr/bin/chinthe upgrade --if-new
  changed_when: true

# An installation can cause the note `node_late` on a small machine. `draining_unavailable` describes the host.
- name: Wait until the node runs the installed program and reports no new problem
  chinthe_node:
  register: chinthe_upgraded
  until: >-
    chinthe_upgraded.runs_installed_program and chinthe_upgraded.members > 0 and
    (chinthe_upgraded.is_well or
     chinthe_upgraded.problem_kinds | difference(chinthe_before.problem_kinds + ['node_late', 'draining_unavailable']) | length == 0)
  retries: "{{ chinthe_wait_seconds }}"
  delay: 1
  when: not ansible_check_mode
