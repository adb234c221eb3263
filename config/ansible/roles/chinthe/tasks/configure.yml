- name: Check the file
  ansible.builtin.command:
    cmd: /usr/bin/chinthe check /dev/stdin
    stdin: "{{ chinthe_text }}"
  changed_when: false
  when: not chinthe_before.has_text

- name: Open ports
  chinthe_firewall: &chinthe_openings
    openings: "{{ chinthe_text | chinthe_openings(chinthe_nodes, chinthe_clients, chinthe_scrapers, chinthe_backend_ports, chinthe_routers) }}"
    zones: "{{ chinthe_firewalld_zones }}"
  register: chinthe_opened
  when: chinthe_firewall | bool

- name: Change the secret of the running nodes
  when:
    - chinthe_before.is_running
    - chinthe_running | map('extract', hostvars) | rejectattr('chinthe_before.has_secret') | list | length > 0
    - not ansible_check_mode
  block:
    # In a file, because Ansible stores the arguments of a background command.
    - name: Copy the new secret
      ansible.builtin.copy:
        content: "{{ chinthe_secret_text }}\n"
        dest: /run/chinthe-next-secret
        mode: "600"
      no_log: true
      diff: false

    # In the background, because each node waits for the others, and Ansible works on only five nodes at a time.
    - name: Start the change of the secret
      ansible.builtin.command: /usr/bin/chinthe secret rotate /run/chinthe-next-secret
      async: 900
      poll: 0
      register: chinthe_rotation
      changed_when: true

    - name: Wait until all nodes use the new secret
      ansible.builtin.async_status:
        jid: "{{ chinthe_rotation.ansible_job_id }}"
      register: chinthe_rotated
      until: chinthe_rotated.finished | bool
      retries: 900
      delay: 1

    - name: Remove the copy of the secret
      ansible.builtin.file:
        path: /run/chinthe-next-secret
        state: absent

- name: Write the secret
  ansible.builtin.copy:
    content: "{{ chinthe_secret_text }}\n"
    dest: /etc/chinthe/secret
    owner: chinthe
    mode: "600"
  no_log: true
  diff: false
  when: not chinthe_before.is_running

# While this copy exists, a reload is due. So the next run completes a run that was interrupted.
# A hard link has the owner and the mode of the file.
- name: Keep the file that the node uses
  ansible.builtin.command:
    cmd: ln /etc/chinthe/chinthe.toml /etc/chinthe/chinthe.toml.previous
    creates: /etc/chinthe/chinthe.toml.previous
  when: chinthe_before.is_running and not chinthe_before.has_text

# The file can have passwords. An existing one keeps its group and its mode.
- name: Write the file
  ansible.builtin.copy:
    content: "{{ chinthe_text }}"
    dest: /etc/chinthe/chinthe.toml
    owner: root
    group: "{{ omit if chinthe_before.has_file else 'chinthe' }}"
    mode: "{{ omit if chinthe_before.has_file else '640' }}"

# One at a time, because `doctor` uses the ports of the cluster. Backends may start later: those of Kubernetes need the VIP first.
- name: Check the host before the start
  ansible.builtin.command: /usr/bin/chinthe doctor
  register: chinthe_doctor
  changed_when: false
  failed_when: chinthe_doctor.stdout_lines | select('match', 'error ') | reject('match', 'error +backend ') | list | length > 0
  throttle: 1
  when: not chinthe_before.is_running

# In check mode, a fresh machine has no unit.
- name: Enable and start the node
  ansible.builtin.systemd:
    name: chinthe
    enabled: true
    state: started
  when: chinthe_before.is_running or not ansible_check_mode

- name: Wait until the nodes have found each other
  chinthe_node:
  register: chinthe_started
  until: chinthe_started.members >= ansible_play_hosts | length and 'node_starting' not in chinthe_started.problem_kinds
  retries: "{{ chinthe_wait_seconds }}"
  delay: 1
  when: not ansible_check_mode

- name: Reload if a node has a new file
  ansible.builtin.include_tasks: reload.yml
  when:
    - not ansible_check_mode
    - ansible_play_hosts | map('extract', hostvars) | selectattr('chinthe_started.has_previous_file') | list | length > 0

- name: Close the ports that the file doesn't have any more
  chinthe_firewall:
    <<: *chinthe_openings
    close_others: true
  when: chinthe_opened.has_others | default(false)

- name: Read the problems of the cluster
  chinthe_node:
  register: chinthe_after
  run_once: true

# They are no failure of the run: the backends may not be set up yet.
- name: Show the problems of the cluster
  ansible.builtin.debug:
    var: chinthe_after.problems
  run_once: true
  when: chinthe_after.problems | length > 0
