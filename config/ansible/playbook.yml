# All nodes have to be in one play, without `serial`: the role reloads them together, and upgrades them one after the other.
- name: Set up a cluster of chinthe
  hosts: chinthe
  become: true
  gather_facts: false
  roles:
    - chinthe
