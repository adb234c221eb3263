- name: Install the package if the node has another one
  when: chinthe_before.package != chinthe_found[0] | basename
  vars:
    chinthe_copy: "/var/cache/{{ chinthe_found[0] | basename }}"
    chinthe_installers:
      .deb: apt-get install --yes --allow-downgrades --option DPkg::Lock::Timeout=300 --option Dpkg::Options::=--force-confold
      .rpm: rpm --upgrade --oldpackage
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ chinthe_found[0] }}"
        dest: "{{ chinthe_copy }}"
        mode: "644"

    # Ansible's modules for apt and dnf need further Python packages on the node.
    - name: Install the package
      ansible.builtin.command: "{{ chinthe_installers[chinthe_copy | splitext | last] }} {{ chinthe_copy | quote }}"
      environment:
        DEBIAN_FRONTEND: noninteractive
      changed_when: true

    - name: Remove the copy of the package
      ansible.builtin.file:
        path: "{{ chinthe_copy }}"
        state: absent
