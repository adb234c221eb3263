# Recording and alert rules for clusters of chinthe nodes, for Prometheus' `rule_files`.
#
# One cause fires one alert, and `critical` means that clients are hurt now.
#
# * An alert is for the cluster, not for each node that sees the cause. If several VIPs or backends are affected, there is one
#   alert without the label `vip` or `backend`.
# * `unless ALERTS{…}` leaves out a consequence while the alert of its cause is pending or firing. So all rules are in one
#   group, whose rules Prometheus evaluates in order, and causes come first.
# * `for` is at least two scrape intervals of 15 s, because a takeover between two scrapes would look like an error.
#
# The rules use the labels `cluster` and `node` that service discovery adds (see `chinthe prometheus-config`). RUNBOOK.md has a
# paragraph for each alert, rules-test.yml a test.
groups:
  - name: chinthe
    rules:
      - record: cluster_node:chinthe_member_up:max
        expr: max by (cluster, node) (label_replace(chinthe_member_up, "node", "$1", "member", "(.+)"))
      - record: cluster_node:chinthe_node_drained:bool
        # A drained node stays drained while it is switched off.
        expr: max by (cluster, node) (last_over_time(chinthe_node_admin_state{state=~"drain|maint"}[1d]))
      - record: cluster:chinthe_members_missing:count
        expr: |
          max by (cluster) (chinthe_cluster_expected_members)
            - max by (cluster) (sum without (state) (chinthe_cluster_members{state=~"alive|suspect"}))
            - (
              sum by (cluster) (cluster_node:chinthe_node_drained:bool unless on (cluster, node) chinthe_build_info)
                or 0 * max by (cluster) (chinthe_build_info)
            )
      - record: cluster_kind:chinthe_problems:max
        expr: max by (cluster, kind) (chinthe_problems)
      - record: cluster_vip:chinthe_vip_active:sum
        expr: sum by (cluster, vip) (chinthe_vip_active)
      - record: cluster_vip:chinthe_vip_has_two_holders:bool
        expr: cluster_vip:chinthe_vip_active:sum > bool 1
      - record: cluster_vip:chinthe_vip_has_no_holder:bool
        # A holder that is not scraped counts if another node sees it. If the series of a VIP ends while nodes are scraped, an
        # operator has removed the VIP.
        expr: |
          sum by (cluster, vip) (chinthe_vip_active * chinthe_vip_address_present) == bool 0
              unless on (cluster, vip) (
                label_replace(chinthe_vip_holder_info, "node", "$1", "holder", "(.+)")
                  unless on (cluster, node) chinthe_build_info
              )
            or group by (cluster, vip) (max_over_time(cluster_vip:chinthe_vip_active:sum[1h]))
              unless on (cluster) chinthe_build_info
      - record: cluster_vip:chinthe_vip_has_no_spare:bool
        expr: |
          sum by (cluster, vip) (chinthe_vip_eligible)
            + on (cluster) group_left () sum by (cluster) (cluster_node:chinthe_node_drained:bool) < bool 2
      - record: cluster_vip:chinthe_vip_flaps:bool
        # Each drain, move, stop and reload can move a VIP away and back.
        expr: |
          sum by (cluster, vip) (increase(chinthe_vip_transitions_total{to="active"}[10m]))
            > bool on (cluster) group_left () 2.5 + 2 * sum by (cluster) (
              max by (cluster, node, cause) (increase(chinthe_vip_transitions_total{to!="active",cause=~"drain|moved"}[10m]))
                or max by (cluster, to) (increase(chinthe_member_transitions_total{to="left"}[10m]))
                or max by (cluster, result) (increase(chinthe_config_reloads_total{result="success"}[10m]))
            )
      - record: cluster_backend:chinthe_backend_drained:bool
        expr: max by (cluster, service, backend) (chinthe_backend_admin_state{state=~"drain|maint"})
      - record: cluster_backend:chinthe_backend_down:bool
        # Down on all nodes, or down more often than deployments explain, or up although it refuses most clients.
        expr: |
          (
            group by (cluster, service, backend) (
              max by (cluster, service, backend) (chinthe_backend_check_up) == 0
                or min by (cluster, service, backend) (increase(chinthe_backend_transitions_total{to="down"}[15m])) > 6.5
                  unless max_over_time(cluster_backend:chinthe_backend_drained:bool[15m]) == 1
                or sum by (cluster, service, backend) (rate(chinthe_backend_connect_failures_total[1m]))
                  > sum by (cluster, service, backend) (rate(chinthe_backend_connections_total[1m]))
            )
              unless cluster_backend:chinthe_backend_drained:bool == 1
              unless max by (cluster, service, backend) (chinthe_backend_unavailable) == 1
          )
            or 0 * max by (cluster, service, backend) (chinthe_backend_check_up)
      - record: cluster_backend:chinthe_backend_fails_clients:bool
        # More than a tenth of its connections fail, and that goes on. The backends of protocols such as syslog never reply.
        expr: |
          (
            sum by (cluster, service, backend) (rate(chinthe_backend_connections_closed_total{end=~"backend_reset|reply_timeout|no_reply"}[5m]))
              > bool 0.1 * sum by (cluster, service, backend) (rate(chinthe_backend_connections_closed_total[5m]))
          )
            * (sum by (cluster, service, backend) (rate(chinthe_backend_connections_closed_total{end=~"backend_reset|reply_timeout|no_reply"}[2m])) > bool 0)
            * on (cluster, service) group_left () (max by (cluster, service) (max_over_time(chinthe_service_bytes_total{direction="out"}[1d])) > bool 0)

      - alert: ChinthePeerRefused
        expr: max by (cluster) (cluster_kind:chinthe_problems:max{kind=~"peer_refused|name_taken"} > 0)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: 'nodes of {{ $labels.cluster }} refuse each other: their secrets, cluster names or versions differ'
          description: "`chinthe status` names the node and the reason. The nodes do not work together."
          runbook_url: RUNBOOK.md#chinthe-peer-refused
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheNetworkSplit
        expr: |
          max by (cluster) (cluster_kind:chinthe_problems:max{kind="one_way_traffic"} > 0)
            or (
              min by (cluster) (sum without (state) (chinthe_cluster_members{state=~"alive|suspect"}))
                < count by (cluster) (chinthe_build_info)
            )
              and on (cluster) cluster_kind:chinthe_problems:max{kind=~"member_lost|member_missing"} > 0
              unless on (cluster) ALERTS{alertname="ChinthePeerRefused"}
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: 'the network between the nodes of {{ $labels.cluster }} is split'
          description: "Nodes that Prometheus reaches do not reach each other."
          runbook_url: RUNBOOK.md#chinthe-network-split
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheServiceEmpty
        # Backends can also pass their checks, and refuse clients or be full.
        expr: |
          max by (cluster, service) (chinthe_service_up) == 0
            or sum by (cluster, service) (rate(chinthe_service_connections_rejected_total{reason="no_backend"}[2m])) > 0
              and on (cluster) cluster_kind:chinthe_problems:max{kind="service_without_backend"} > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.service }} of {{ $labels.cluster }} has no usable backend'
          description: "Its clients are turned away."
          runbook_url: RUNBOOK.md#chinthe-service-empty
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheConnectionLimit
        expr: |
          max by (cluster, service) (chinthe_service_connections_active / chinthe_service_connections_limit) > 0.9
              and on (cluster) cluster_kind:chinthe_problems:max{kind="connection_limit"} > 0
            or on (cluster) max by (cluster) (cluster_kind:chinthe_problems:max{kind=~"connection_limit|connection_table_full|out_of_resources"} > 0)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: '{{ or $labels.service "a node" }} of {{ $labels.cluster }} has reached a limit of connections'
          description: "Further clients wait. `chinthe status` names the limit, and a client that has most of the connections."
          runbook_url: RUNBOOK.md#chinthe-connection-limit
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheConnectionsFail
        expr: |
          (
            cluster_backend:chinthe_backend_fails_clients:bool == 1 and on (cluster, service) sum by (cluster, service) (cluster_backend:chinthe_backend_fails_clients:bool) == 1
              or sum by (cluster, service) (cluster_backend:chinthe_backend_fails_clients:bool) > 1
          )
            unless on (cluster, service) ALERTS{alertname="ChintheServiceEmpty"}
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: 'connections of {{ $labels.service }} of {{ $labels.cluster }} fail at {{ or $labels.backend "several backends" }}'
          description: "The backend accepts them, but resets more than a tenth or leaves them without a reply."
          runbook_url: RUNBOOK.md#chinthe-connections-fail
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheVipNoHolder
        # A VIP can require a healthy service.
        expr: |
          (
            cluster_vip:chinthe_vip_has_no_holder:bool == 1 and on (cluster) sum by (cluster) (cluster_vip:chinthe_vip_has_no_holder:bool) == 1
              or sum by (cluster) (cluster_vip:chinthe_vip_has_no_holder:bool) > 1
          )
            unless on (cluster) (
              ALERTS{alertname="ChintheServiceEmpty"}
                and on (cluster, service) label_replace(chinthe_vip_track_weight{kind="service"} == 0, "service", "$1", "tracked", "(.+)")
            )
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: 'no node holds {{ or $labels.vip "several VIPs" }} of {{ $labels.cluster }}'
          description: "Clients get no reply, or no node of the cluster can be scraped any more."
          runbook_url: RUNBOOK.md#chinthe-vip-no-holder
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipTwoHolders
        expr: |
          cluster_vip:chinthe_vip_has_two_holders:bool == 1 and on (cluster) sum by (cluster) (cluster_vip:chinthe_vip_has_two_holders:bool) == 1
            or sum by (cluster) (cluster_vip:chinthe_vip_has_two_holders:bool) > 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: 'split brain: several nodes hold {{ or $labels.vip "several VIPs" }} of {{ $labels.cluster }}'
          description: "Clients reach any one of them."
          runbook_url: RUNBOOK.md#chinthe-vip-two-holders
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipUsedElsewhere
        expr: |
          max by (cluster) (cluster_kind:chinthe_problems:max{kind="vip_used_elsewhere"} > 0)
            unless on (cluster) ALERTS{alertname=~"Chinthe(PeerRefused|NetworkSplit)"}
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'a machine outside of {{ $labels.cluster }} uses the address of a VIP'
          description: "`chinthe status` has its MAC address. Clients may reach that machine."
          runbook_url: RUNBOOK.md#chinthe-vip-used-elsewhere
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheVipUnreachable
        # From all nodes that check, so that a fault of one of them doesn't count.
        expr: |
          count by (cluster) (max by (cluster, vip, service) (chinthe_vip_path_up) == 0)
            unless on (cluster) ALERTS{alertname=~"Chinthe(NetworkSplit|ServiceEmpty|ConnectionLimit|VipNoHolder)"}
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'a service of {{ $labels.cluster }} is not reachable through its VIP'
          description: "The other nodes connect to the VIP as clients do, and get no connection."
          runbook_url: RUNBOOK.md#chinthe-vip-unreachable
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheNodeDown
        # A job is chinthe's if it has that name or its metrics. Prometheus keeps the last list of targets that it got from a
        # removed node, so the other nodes decide which ones should run. A node that was stopped cleanly, or never started, has
        # five minutes.
        expr: |
          (
            max by (cluster, node) (
              (up{job=~"chinthe(-.+)?"} == 0 or (up == 0 and on (job, cluster) max_over_time(chinthe_build_info[1d])))
                unless (
                  up
                    and on (cluster) (cluster_node:chinthe_member_up:max and on (cluster, node) chinthe_build_info)
                    unless on (cluster, node) cluster_node:chinthe_member_up:max
                )
            )
                unless cluster_node:chinthe_node_drained:bool == 1
              or on (cluster) min_over_time(cluster:chinthe_members_missing:count[4m]) > 0
                and cluster:chinthe_members_missing:count offset 4m
                unless on (cluster) ALERTS{alertname=~"Chinthe(PeerRefused|NetworkSplit)"}
          )
            unless on (cluster) (ALERTS{alertname="ChintheVipNoHolder"} unless on (cluster) chinthe_build_info)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ or $labels.node "a node" }} of {{ $labels.cluster }} is down'
          description: "Its daemon, its host or the network to it is down."
          runbook_url: RUNBOOK.md#chinthe-node-down
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheBackendDown
        expr: |
          (
            cluster_backend:chinthe_backend_down:bool == 1 and on (cluster, service) sum by (cluster, service) (cluster_backend:chinthe_backend_down:bool) == 1
              or sum by (cluster, service) (cluster_backend:chinthe_backend_down:bool) > 1
          )
            unless on (cluster, service) ALERTS{alertname="ChintheServiceEmpty"}
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.service }} of {{ $labels.cluster }} has lost {{ or $labels.backend "several backends" }}'
          description: "The backend fails its health checks or refuses clients, and no operator has drained it."
          runbook_url: RUNBOOK.md#chinthe-backend-down
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheBackendUnreachable
        expr: |
          count by (cluster, node) (
            chinthe_backend_check_up == 0
              and on (cluster, service, backend) chinthe_backend_check_up == 1
              unless on (cluster, service, backend) cluster_backend:chinthe_backend_drained:bool == 1
          )
            and on (cluster) cluster_kind:chinthe_problems:max{kind="backend_down"} > 0
            unless on (cluster) ALERTS{alertname="ChintheNetworkSplit"}
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.node }} of {{ $labels.cluster }} does not reach {{ $value }} backend(s) that other nodes reach'
          description: "Its routes, or a firewall on the way, are wrong."
          runbook_url: RUNBOOK.md#chinthe-backend-unreachable
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChinthePathFails
        expr: |
          max by (cluster) (cluster_kind:chinthe_problems:max{kind=~"path_fails|path_avoided"} > 0)
            unless on (cluster) ALERTS{alertname=~"Chinthe(NetworkSplit|ServiceEmpty|ConnectionLimit|VipNoHolder|VipUnreachable|BackendUnreachable)"}
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: 'a node of {{ $labels.cluster }} could not serve clients: its path check fails'
          description: "Often its firewall closes a port. `chinthe status` names the node, the port and the chain."
          runbook_url: RUNBOOK.md#chinthe-path-fails
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheProblem
        # Kinds with an alert of their own are left out, and notes.
        expr: |
          cluster_kind:chinthe_problems:max{
            kind!~"node_starting|vip_without_holder|vip_conflict|vip_used_elsewhere|service_without_backend|no_majority",
            kind!~"name_taken|peer_refused|member_lost|member_missing|one_way_traffic|path_fails|path_avoided|configuration_differs",
            kind!~"connection_limit|connection_table_full|out_of_resources|connections_fail|backend_down",
            kind!~"address_differs|node_unknown|backend_unavailable|subnet_unknown|path_check_blocked|draining_unavailable|node_late|secret_changes|hand_back_delayed"
          } > 0
            unless (
              cluster_kind:chinthe_problems:max{kind=~"clients_unreachable|node_not_ready"}
                and on (cluster) ALERTS{alertname=~"Chinthe(PeerRefused|NetworkSplit)"}
            )
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.cluster }} has a problem: {{ $labels.kind }}'
          description: "`chinthe status` on any node describes it, with the cause and the next step."
          runbook_url: RUNBOOK.md#chinthe-problem
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheVipFlapping
        expr: |
          (
            cluster_vip:chinthe_vip_flaps:bool == 1 and on (cluster) sum by (cluster) (cluster_vip:chinthe_vip_flaps:bool) == 1
              or sum by (cluster) (cluster_vip:chinthe_vip_flaps:bool) > 1
          )
            unless on (cluster) ALERTS{alertname=~"Chinthe(ConnectionLimit|VipUnreachable|PathFails)"}
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: 'the holder of {{ or $labels.vip "several VIPs" }} of {{ $labels.cluster }} changes again and again'
          description: "There were at least three takeovers within 10 minutes that no operator has caused."
          runbook_url: RUNBOOK.md#chinthe-vip-flapping
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipNoSpare
        expr: |
          (
            cluster_vip:chinthe_vip_has_no_spare:bool == 1 and on (cluster) sum by (cluster) (cluster_vip:chinthe_vip_has_no_spare:bool) == 1
              or sum by (cluster) (cluster_vip:chinthe_vip_has_no_spare:bool) > 1
          )
            unless on (cluster) chinthe_cluster_expected_members == 1
            unless on (cluster) ALERTS{alertname=~"Chinthe(PeerRefused|NetworkSplit|ServiceEmpty|VipNoHolder|NodeDown|BackendUnreachable|PathFails)"}
            unless on (cluster) ALERTS{alertname="ChintheProblem", kind!~"clocks_differ|reload_refused"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'no other node could take over {{ or $labels.vip "several VIPs" }} of {{ $labels.cluster }}'
          description: "After the next failure it has no holder. `chinthe explain VIP` has the reasons."
          runbook_url: RUNBOOK.md#chinthe-vip-no-spare
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheDrainForgotten
        expr: cluster_node:chinthe_node_drained:bool == 1 or cluster_backend:chinthe_backend_drained:bool == 1
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: '{{ or $labels.node $labels.backend }} of {{ $labels.cluster }} has been drained for a day'
          description: "`chinthe ready` ends a drain or maint."
          runbook_url: RUNBOOK.md#chinthe-drain-forgotten
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheConfigDiffers
        expr: |
          count by (cluster) (count by (cluster, sha256) (chinthe_config_info)) > 1
            unless on (cluster) ALERTS{alertname="ChintheProblem", kind="reload_refused"}
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} configurations are in use in {{ $labels.cluster }}'
          description: "All nodes of a cluster should have the same file."
          runbook_url: RUNBOOK.md#chinthe-config-differs
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheLimitNear
        expr: |
          max by (cluster) (
            sum without (service) (chinthe_service_connections_active) / chinthe_proxy_connections_limit > 0.8
              or process_open_fds / process_max_fds > 0.8 and on (job, instance) chinthe_build_info
          )
            unless on (cluster) ALERTS{alertname="ChintheConnectionLimit"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'a node of {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its connections or file descriptors'
          description: "At the limit new clients have to wait."
          runbook_url: RUNBOOK.md#chinthe-limit-near
          dashboard_url: /d/chinthe-node?var-cluster={{ $labels.cluster }}
      - alert: ChintheMetricsAbsent
        expr: absent(chinthe_build_info) unless on () ALERTS{alertname=~"Chinthe(VipNoHolder|NodeDown)"}
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: 'no chinthe node is scraped'
          description: "None of the other alerts can fire."
          runbook_url: RUNBOOK.md#chinthe-metrics-absent
          dashboard_url: /d/chinthe-cluster
