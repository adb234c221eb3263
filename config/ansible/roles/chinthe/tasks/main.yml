# The order matters. A new file can need a new program. An upgrade and a change of the secret read the file, so they
# come before its change. Ports open before the nodes use them, and close afterwards.
- name: Set up all nodes, and stop at the first failure of any node
  any_errors_fatal: true
  block:
    - name: Read the file, once for all nodes
      ansible.builtin.set_fact:
        chinthe_text: "{{ lookup('ansible.builtin.template', chinthe_file) }}"
      run_once: true

    - name: Read the secret, once for all nodes
      ansible.builtin.set_fact:
        chinthe_secret_text: "{{ chinthe_secret | trim }}"
      run_once: true
      no_log: true

    - name: Check play and secret
      ansible.builtin.assert:
        that:
          - ansible_play_batch | length == ansible_play_hosts_all | length
          - chinthe_secret_text | length not in range(1, 32)
        fail_msg: The role needs all nodes at once, without `serial`, and a secret of at least 32 characters.
        quiet: true
      run_once: true

    - name: Read the state of the node
      chinthe_node:
        text_sha256: "{{ chinthe_text | hash('sha256') }}"
        secret: "{{ chinthe_secret_text }}"
      register: chinthe_before

    - name: Check that the secret is that of the nodes
      vars:
        chinthe_states: "{{ ansible_play_hosts | map('extract', hostvars, 'chinthe_before') | selectattr('has_any_secret') | list }}"
        # A stopped node may have missed a change of the secret, so the running ones count if there are any.
        chinthe_witnesses: "{{ chinthe_states | selectattr('is_running') | list or chinthe_states }}"
      ansible.builtin.assert:
        that:
          # The nodes outside `--limit` may have a secret, too.
          - chinthe_secret_text | length > 0 or (chinthe_states | length == 0 and ansible_limit is not defined)
          - chinthe_rotate_secret | bool or chinthe_witnesses | rejectattr('has_secret') | list | length == 0
        fail_msg: >-
          The file `secret` is missing, or the nodes have another secret. Copy theirs into that file: `sudo cat /etc/chinthe/secret` on a node shows it.
          To give them the one in the file instead, add `--extra-vars chinthe_rotate_secret=true`.
        quiet: true
      run_once: true

    - name: Create the secret of a new cluster
      ansible.builtin.set_fact:
        chinthe_secret_text: >-
          {{ lookup('ansible.builtin.password', '/dev/null' if ansible_check_mode else playbook_dir ~ '/secret', length=48, chars=['ascii_letters', 'digits']) }}
      when: chinthe_secret_text | length == 0
      run_once: true
      no_log: true

    - name: Find the package and the running nodes
      ansible.builtin.set_fact:
        chinthe_found: "{{ query('ansible.builtin.fileglob', chinthe_packages ~ '/' ~ chinthe_before.package_pattern) }}"
        chinthe_running: "{{ ansible_play_hosts | map('extract', hostvars) | selectattr('chinthe_before.is_running') | map(attribute='inventory_hostname') | list }}"

    - name: Check that there is one package for the node
      ansible.builtin.assert:
        that: chinthe_found | length == 1
        fail_msg: "{{ chinthe_packages }} has to have one file {{ chinthe_before.package_pattern }}, and has {{ chinthe_found | length }}."
        quiet: true

    - name: Install on stopped nodes
      ansible.builtin.import_tasks: install.yml
      when: not chinthe_before.is_running

    - name: Find the running nodes with another package or program
      ansible.builtin.set_fact:
        chinthe_is_outdated: "{{ chinthe_before.is_running and (chinthe_before.package != chinthe_found[0] | basename or not chinthe_before.runs_installed_program) }}"

    # Every node includes every turn. With a condition on this task, the order of the turns would be random.
    - name: Upgrade one node after the other
      ansible.builtin.include_tasks:
        file: upgrade.yml
        apply:
          when: chinthe_turn == inventory_hostname
      loop: "{{ ansible_play_hosts | map('extract', hostvars) | selectattr('chinthe_is_outdated') | map(attribute='inventory_hostname') | list }}"
      loop_control:
        loop_var: chinthe_turn

    - name: Configure and start
      ansible.builtin.import_tasks: configure.yml
