- name: Reload all nodes or none
  vars:
    chinthe_in_play: "{{ ansible_play_hosts | map('extract', hostvars, ['chinthe_started', 'name']) | list }}"
    chinthe_left_out: "{{ chinthe_started.expected | difference(chinthe_in_play) if ansible_limit is defined else [] }}"
  ansible.builtin.command:
    argv: "{{ ['/usr/bin/chinthe', 'reload', '--cluster'] + (['--force'] if chinthe_force | bool else []) + chinthe_left_out | map('regex_replace', '^', '--without=') | list }}"
  register: chinthe_reload
  run_once: true
  changed_when: chinthe_reload.rc == 0
  failed_when: false

# Otherwise a node would read the refused file at its next start.
- name: Go back to the previous file
  when: chinthe_reload.rc != 0
  block:
    - name: Restore the previous file
      ansible.builtin.command:
        cmd: mv /etc/chinthe/chinthe.toml.previous /etc/chinthe/chinthe.toml
        removes: /etc/chinthe/chinthe.toml.previous

    # Each node alone, because a dead node prevents a reload of the cluster. A port that only the refused file has may have clients by now.
    - name: Reload the previous file
      ansible.builtin.command: /usr/bin/chinthe reload --force
      changed_when: true

    - name: Report the refusal
      ansible.builtin.fail:
        msg: "The cluster has refused the new file, and uses the previous one.\n{{ chinthe_reload.stdout }}\n{{ chinthe_reload.stderr }}"
      run_once: true

- name: Remove the previous file
  ansible.builtin.file:
    path: /etc/chinthe/chinthe.toml.previous
    state: absent
