# ../../../README.md explains these variables.
chinthe_file: "{{ playbook_dir }}/chinthe.toml"
chinthe_packages: "{{ playbook_dir }}/packages"
chinthe_secret: "{{ lookup('ansible.builtin.file', playbook_dir ~ '/secret') if (playbook_dir ~ '/secret') is file else '' }}"
chinthe_rotate_secret: false
chinthe_force: false
chinthe_firewall: true
chinthe_firewalld_zones: []
chinthe_nodes: []
chinthe_clients: []
chinthe_scrapers: "{{ chinthe_clients }}"
chinthe_backend_ports: []
chinthe_routers: []
chinthe_wait_seconds: 120
