# For fresh machines with Debian 12. A later run writes changed files, but restarts nothing: that would stop all nodes at once.
- name: Set up etcd, Patroni and PostgreSQL
  hosts: chinthe
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Install the packages
      ansible.builtin.shell:
        cmd: apt-get update && apt-get install --yes --option DPkg::Lock::Timeout=300 etcd-server patroni postgresql
        creates: /etc/patroni/config.yml
      environment:
        DEBIAN_FRONTEND: noninteractive

    - name: Stop the server of the package, because Patroni starts its own
      ansible.builtin.systemd:
        name: postgresql
        enabled: false
        state: stopped

    - name: Write the files
      ansible.builtin.copy:
        content: "{{ lookup('ansible.builtin.file', item.file) | replace('THIS_NODE', inventory_hostname) | replace('THIS_ADDRESS', ansible_host) }}\n"
        dest: "{{ item.path }}"
        owner: "{{ item.owner }}"
        mode: "600"
      diff: false
      loop:
        - { file: etcd.env, path: /etc/default/etcd, owner: root }
        - { file: patroni.yml, path: /etc/patroni/config.yml, owner: postgres }

    # The package has started etcd as a cluster of one node. The restart returns when two nodes have found each other.
    - name: Start the cluster of etcd
      ansible.builtin.command:
        cmd: systemctl restart etcd
        creates: /var/lib/etcd/cluster

    - name: Start Patroni
      ansible.builtin.systemd:
        name: patroni
        enabled: true
        state: started

    - name: Wait until the node is the primary or a replica
      ansible.builtin.uri:
        url: http://{{ ansible_host }}:8008/read-only
        use_proxy: false
      register: answer
      until: answer.status == 200
      retries: 60
      delay: 2
      when: not ansible_check_mode

    # Patroni chooses it some seconds later. Only that replica can become the primary.
    - name: Wait for the synchronous replica
      ansible.builtin.uri:
        url: http://{{ ansible_host }}:8008/cluster
        use_proxy: false
      register: cluster
      until: "'sync_standby' in cluster.json.members | default([]) | map(attribute='role')"
      retries: 60
      delay: 2
      run_once: true
      when: not ansible_check_mode
