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
          - chinthe_secret_text | length >= 32
        fail_msg: The role needs all nodes at once, without `serial`, and a secret of at least 32 characters.
        quiet: true
      run_once: true

    - name: Read the state of the node
      chinthe_node:
        text_sha256: "{{ chinthe_text | hash('sha256') }}"
        secret: "{{ chinthe_secret_text }}"
      register: chinthe_before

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
