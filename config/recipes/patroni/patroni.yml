# /etc/patroni/config.yml. Replace THIS_NODE and THIS_ADDRESS by the name and the address of each node, and change the passwords.
scope: postgres
name: THIS_NODE

etcd3:
  hosts: 192.168.56.21:2379,192.168.56.22:2379,192.168.56.23:2379

# chinthe's health checks ask this port. They need no password.
restapi:
  listen: THIS_ADDRESS:8008
  connect_address: THIS_ADDRESS:8008
  authentication: { username: patroni, password: change-me }

bootstrap:
  dcs:
    # A dead primary is replaced after `ttl` seconds.
    ttl: 20
    loop_wait: 2
    retry_timeout: 9
    # A commit waits for one replica, and only that replica can become the primary.
    synchronous_mode: true
    postgresql:
      use_pg_rewind: true
  initdb:
    - encoding: UTF8
    - data-checksums

postgresql:
  listen: THIS_ADDRESS:5432
  connect_address: THIS_ADDRESS:5432
  bin_dir: /usr/lib/postgresql/15/bin
  data_dir: /var/lib/postgresql/patroni
  pgpass: /var/lib/postgresql/patroni.pgpass
  authentication:
    superuser: { username: postgres, password: change-me }
    replication: { username: replicator, password: change-me }
  # PostgreSQL sees the nodes as its clients.
  pg_hba:
    - local all all peer
    - host all all 192.168.56.0/24 scram-sha-256
    - host replication replicator 192.168.56.0/24 scram-sha-256
  parameters:
    unix_socket_directories: /var/run/postgresql
    # A node that loses its power closes no connection. These end its sessions after about 20 s, and free their locks.
    tcp_keepalives_idle: 10
    tcp_keepalives_interval: 3
    tcp_keepalives_count: 3
    tcp_user_timeout: 20000
