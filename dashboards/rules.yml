# Recording and alert rules for clusters of chinthe nodes, for Prometheus' `rule_files`.
#
# They use the labels `cluster` and `node` that service discovery adds (see `chinthe prometheus-config`). Where a normal takeover
# between two scrapes would look like an error, `for` is at least two scrape intervals of 15 s. RUNBOOK.md has a paragraph for each
# alert, rules-test.yml a test.
groups:
  - name: chinthe-recording
    rules:
      - record: cluster_vip:chinthe_vip_active:sum
        expr: sum by (cluster, vip) (chinthe_vip_active)
      - record: cluster_vip:chinthe_vip_eligible:sum
        expr: sum by (cluster, vip) (chinthe_vip_eligible)
      - record: cluster:chinthe_build_info:count
        expr: count by (cluster) (chinthe_build_info)
      - record: cluster_node:chinthe_member_up:max
        expr: max by (cluster, node) (label_replace(chinthe_member_up, "node", "$1", "member", "(.+)"))
      - record: cluster_vip:chinthe_takeovers:increase10m
        expr: sum by (cluster, vip) (increase(chinthe_vip_transitions_total{to="active"}[10m]))
      - record: cluster:chinthe_planned_changes:increase10m
        # Drains and moves, stops, and reloads.
        expr: |
          sum by (cluster) (
            max by (cluster, node, cause) (increase(chinthe_vip_transitions_total{to!="active",cause=~"drain|moved"}[10m]))
              or max by (cluster, to) (increase(chinthe_member_transitions_total{to="left"}[10m]))
              or max by (cluster, result) (increase(chinthe_config_reloads_total{result="success"}[10m]))
          )
      - record: cluster_service:chinthe_service_connections:rate5m
        expr: sum by (cluster, service) (rate(chinthe_service_connections_total[5m]))
      - record: cluster_service:chinthe_backends_up:ratio
        expr: |
          max by (cluster, service) (
            chinthe_service_backends{state="up"}
              / ignoring (state) (sum without (state) (chinthe_service_backends{state!~"drain|maint"}) > 0)
          )
      - record: cluster_service:chinthe_connect_failures:ratio_rate5m
        expr: |
          sum by (cluster, service) (rate(chinthe_backend_connect_failures_total[5m]))
            / (
              sum by (cluster, service) (rate(chinthe_backend_connect_failures_total[5m]))
                + sum by (cluster, service) (rate(chinthe_backend_connections_total[5m]))
              > 0
            )
      - record: cluster_vip:chinthe_failover_duration_seconds:p99_1d
        expr: |
          histogram_quantile(0.99, sum by (cluster, vip, le) (increase(chinthe_failover_duration_seconds_bucket{phase="total"}[1d])))

  - name: chinthe-vips
    rules:
      - alert: ChintheVipTwoHolders
        expr: cluster_vip:chinthe_vip_active:sum > 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} nodes hold {{ $labels.vip }} of {{ $labels.cluster }}"
          description: "Several nodes report that they hold the VIP. Clients reach any one of them."
          runbook_url: RUNBOOK.md#chinthe-vip-two-holders
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipNoHolder
        # If the only node with this VIP is gone, its series ends, so the sum doesn't become 0. If the series ends while nodes
        # are scraped, an operator has removed the VIP.
        expr: |
          cluster_vip:chinthe_vip_active:sum == 0
            or
          (
            max_over_time(cluster_vip:chinthe_vip_active:sum[1h])
              unless cluster_vip:chinthe_vip_active:sum
              unless on (cluster) chinthe_build_info
          )
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "no node holds {{ $labels.vip }} of {{ $labels.cluster }}"
          description: "No scraped node holds the VIP, or its nodes can't be scraped any more. Clients get no answer."
          runbook_url: RUNBOOK.md#chinthe-vip-no-holder
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipConflict
        expr: sum by (cluster, vip) (increase(chinthe_vip_conflicts_total[5m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "another machine claimed {{ $labels.vip }} of {{ $labels.cluster }}"
          description: "Within the last 5 minutes another machine answered for the VIP or advertised it."
          runbook_url: RUNBOOK.md#chinthe-vip-conflict
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipFlapping
        # Each planned change can move a VIP away and back.
        expr: |
          cluster_vip:chinthe_takeovers:increase10m > 2.5
            unless
          cluster_vip:chinthe_takeovers:increase10m <= on (cluster) group_left () 2.5 + 2 * cluster:chinthe_planned_changes:increase10m
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.vip }} of {{ $labels.cluster }} moves again and again"
          description: "The VIP was taken over about {{ $value | humanize }} times within 10 minutes."
          runbook_url: RUNBOOK.md#chinthe-vip-flapping
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipNotInKernel
        expr: chinthe_vip_active != chinthe_vip_address_present
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} and its kernel disagree about {{ $labels.vip }}"
          description: "The node holds the VIP without its address, or has the address without holding the VIP."
          runbook_url: RUNBOOK.md#chinthe-vip-not-in-kernel
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipUnreachable
        # From all nodes that check, so that a fault of one of them doesn't count.
        expr: max by (cluster, vip, service) (chinthe_vip_path_up) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.service }} of {{ $labels.cluster }} can't be reached through {{ $labels.vip }}"
          description: "The other nodes connect to the VIP as clients do, and get no connection."
          runbook_url: RUNBOOK.md#chinthe-vip-unreachable
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheFailoverSlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, vip, le) (increase(chinthe_failover_duration_seconds_bucket{phase="total"}[15m]))) > 1
        labels: { severity: warning }
        annotations:
          summary: "a takeover of {{ $labels.vip }} of {{ $labels.cluster }} took {{ $value | humanizeDuration }}"
          description: "More than 1 s passed from the old holder's last advertisement to the first announcement, within the last 15 minutes."
          runbook_url: RUNBOOK.md#chinthe-failover-slow
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipNoSpare
        expr: cluster_vip:chinthe_vip_eligible:sum < 2 unless on (cluster) chinthe_node_admin_state{state=~"drain|maint"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "fewer than two nodes could hold {{ $labels.vip }} of {{ $labels.cluster }}"
          description: "{{ $value }} node(s) hold the VIP or could. After the next failure it has no holder."
          runbook_url: RUNBOOK.md#chinthe-vip-no-spare
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}

  - name: chinthe-members
    rules:
      - alert: ChintheNodeDown
        # A job is chinthe's if it has that name or its metrics. Prometheus keeps the last list of targets that it got from a
        # removed node, so the other nodes decide which ones should run. That needs the nodes' names in the label `node`.
        expr: |
          (up{job="chinthe"} == 0 or (up == 0 and on (job, cluster) max_over_time(chinthe_build_info[1d])))
            unless (
              up
                and on (cluster) (cluster_node:chinthe_member_up:max and on (cluster, node) chinthe_build_info)
                unless on (cluster, node) cluster_node:chinthe_member_up:max
            )
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} can't be scraped"
          description: "Its daemon, its host or the way there is down."
          runbook_url: RUNBOOK.md#chinthe-node-down
          dashboard_url: /d/chinthe-node?var-cluster={{ $labels.cluster }}&var-instance={{ $labels.instance }}
      - alert: ChintheMemberMissing
        expr: chinthe_cluster_members{state="alive"} < ignoring (state) chinthe_cluster_expected_members
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} sees {{ $value }} member(s), which are fewer than configured"
          description: "A node that the configuration names does not run, or its messages don't arrive here."
          runbook_url: RUNBOOK.md#chinthe-member-missing
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheMembersDisagree
        expr: |
          (chinthe_cluster_members{state="alive"} != on (cluster) group_left () cluster:chinthe_build_info:count)
            and on (cluster) (cluster:chinthe_build_info:count > 1)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} sees {{ $value }} living member(s), and another number is scraped"
          description: "Nodes that Prometheus reaches don't reach each other, or Prometheus doesn't reach a node that they do."
          runbook_url: RUNBOOK.md#chinthe-members-disagree
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheNodeIsolated
        # Fewer than half. With two nodes: one that doesn't see the other although both run.
        expr: |
          (chinthe_cluster_members{state="alive"} < on (cluster) group_left () (cluster:chinthe_build_info:count / 2))
            or
          ((chinthe_cluster_members{state="alive"} == 1) and on (cluster) (cluster:chinthe_build_info:count > 1))
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} receives almost no other node"
          description: "It sees {{ $value }} living member(s), itself included, while Prometheus reaches more. It may hold VIPs that others hold as well."
          runbook_url: RUNBOOK.md#chinthe-node-isolated
          dashboard_url: /d/chinthe-node?var-cluster={{ $labels.cluster }}&var-instance={{ $labels.instance }}
      - alert: ChintheNoMajority
        # Both are 0 with `quorum = "none"`.
        expr: chinthe_quorum_nodes{kind="present"} < ignoring (kind) chinthe_quorum_nodes{kind="needed"}
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} sees no majority"
          description: "It sees {{ $value }} node(s) that count, which are fewer than it needs: it holds no VIP."
          runbook_url: RUNBOOK.md#chinthe-no-majority
          dashboard_url: /d/chinthe-node?var-cluster={{ $labels.cluster }}&var-instance={{ $labels.instance }}
      - alert: ChinthePeerMessagesRejected
        # `unproven` is normal: every first contact begins with it.
        expr: |
          sum by (cluster, node, instance, channel, reason) (rate(chinthe_peer_messages_rejected_total{reason!="unproven"}[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} refuses messages: {{ $labels.reason }}"
          description: "{{ $value | humanize }} message(s) a second on the channel {{ $labels.channel }} are refused."
          runbook_url: RUNBOOK.md#chinthe-peer-messages-rejected
          dashboard_url: /d/chinthe-node?var-cluster={{ $labels.cluster }}&var-instance={{ $labels.instance }}
      - alert: ChintheDriverStalls
        expr: increase(chinthe_driver_stalls_total[10m]) > 5
        labels: { severity: warning }
        annotations:
          summary: "the control loop of {{ $labels.node }} of {{ $labels.cluster }} wakes late"
          description: "About {{ $value | humanize }} stalls within 10 minutes: the host is overloaded, or other virtual machines use its processors."
          runbook_url: RUNBOOK.md#chinthe-driver-stalls
          dashboard_url: /d/chinthe-node?var-cluster={{ $labels.cluster }}&var-instance={{ $labels.instance }}

  - name: chinthe-problems
    rules:
      - alert: ChintheProblem
        # Kinds with an alert of their own are left out, and notes.
        expr: |
          max by (cluster, kind) (
            chinthe_problems{kind!~"node_starting|vip_without_holder|vip_conflict|service_without_backend|no_majority|member_lost|member_missing|backend_down|reload_refused|configuration_differs|address_differs|node_unknown|backend_unavailable|subnet_unknown|node_late|secret_changes|path_avoided|hand_back_delayed"}
          ) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.cluster }} has a problem: {{ $labels.kind }}"
          description: "`chinthe status` on any node describes it, with the cause and the next step."
          runbook_url: RUNBOOK.md#chinthe-problem
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}

  - name: chinthe-configuration
    rules:
      - alert: ChintheConfigDiffers
        expr: count by (cluster) (count by (cluster, sha256) (chinthe_config_info)) > 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} configurations are in use in {{ $labels.cluster }}"
          description: "All nodes of a cluster should have the same file."
          runbook_url: RUNBOOK.md#chinthe-config-differs
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheVersionDiffers
        expr: count by (cluster) (count by (cluster, version) (chinthe_build_info)) > 1
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "{{ $value }} versions run in {{ $labels.cluster }}"
          description: "An upgrade has not reached every node within an hour."
          runbook_url: RUNBOOK.md#chinthe-version-differs
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheReloadFailed
        expr: chinthe_config_last_reload_successful == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} refused its configuration file"
          description: "It continues with the previous configuration."
          runbook_url: RUNBOOK.md#chinthe-reload-failed
          dashboard_url: /d/chinthe-node?var-cluster={{ $labels.cluster }}&var-instance={{ $labels.instance }}
      - alert: ChintheMetricsAbsent
        expr: absent(chinthe_build_info)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "no chinthe node is scraped"
          description: "None of the other alerts can fire."
          runbook_url: RUNBOOK.md#chinthe-metrics-absent
          dashboard_url: /d/chinthe-cluster

  - name: chinthe-services
    rules:
      - alert: ChintheBackendDown
        # On all nodes, so that a broken link of one node doesn't count as a dead backend.
        expr: |
          max by (cluster, service, backend) (chinthe_backend_check_up) == 0
            unless max by (cluster, service, backend) (chinthe_backend_admin_state{state="maint"}) == 1
            unless max by (cluster, service, backend) (chinthe_backend_unavailable) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.service }}/{{ $labels.backend }} of {{ $labels.cluster }} is down"
          description: "Its health check fails on all nodes, and it is not in maintenance."
          runbook_url: RUNBOOK.md#chinthe-backend-down
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheBackendFlapping
        expr: max by (cluster, service, backend) (increase(chinthe_backend_transitions_total{to="down"}[15m])) > 2.5
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.service }}/{{ $labels.backend }} of {{ $labels.cluster }} goes down again and again"
          description: "It went down about {{ $value | humanize }} times within 15 minutes."
          runbook_url: RUNBOOK.md#chinthe-backend-flapping
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheServiceEmpty
        expr: max by (cluster, service) (chinthe_service_up) == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.service }} of {{ $labels.cluster }} has no usable backend"
          description: "No node can serve it: clients are turned away."
          runbook_url: RUNBOOK.md#chinthe-service-empty
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheServiceDegraded
        # Replicas that refuse clients on purpose are no loss: then it has been like this for a day.
        expr: |
          cluster_service:chinthe_backends_up:ratio < 0.5
            unless on (cluster, service) (
              max by (cluster, service) (chinthe_backend_unavailable) == 1
                and on (cluster, service)
              max by (cluster, service) (chinthe_service_backends{state="up"})
                >= 0.5 * max by (cluster, service) (max_over_time(chinthe_service_backends{state="up"}[1d]))
            )
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.service }} of {{ $labels.cluster }} has {{ $value | humanizePercentage }} of its backends"
          description: "More than half of the backends are out of use, apart from those that an operator has taken out."
          runbook_url: RUNBOOK.md#chinthe-service-degraded
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheViewsDisagree
        expr: chinthe_backend_disagreement == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} sees {{ $labels.service }}/{{ $labels.backend }} differently from the other nodes of {{ $labels.cluster }}"
          description: "Its own link to the backend is broken, or the others' are."
          runbook_url: RUNBOOK.md#chinthe-views-disagree
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheConnectFailures
        expr: cluster_service:chinthe_connect_failures:ratio_rate5m > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the connects to backends of {{ $labels.service }} of {{ $labels.cluster }} fail"
          description: "Clients are handed on to the next backend, and wait for it."
          runbook_url: RUNBOOK.md#chinthe-connect-failures
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheConnectSlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, service, le) (rate(chinthe_service_connect_duration_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "connects to backends of {{ $labels.service }} of {{ $labels.cluster }} take {{ $value | humanizeDuration }} at the 99th percentile"
          description: "On a local network they take less than a millisecond; near a second, packets are lost."
          runbook_url: RUNBOOK.md#chinthe-connect-slow
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheConnectionsRejected
        expr: sum by (cluster, service, reason) (rate(chinthe_service_connections_rejected_total{reason!="client_gone"}[5m])) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.service }} of {{ $labels.cluster }} turns clients away: {{ $labels.reason }}"
          description: "{{ $value | humanize }} connection(s) a second are closed unserved."
          runbook_url: RUNBOOK.md#chinthe-connections-rejected
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}

  - name: chinthe-limits
    rules:
      - alert: ChintheDescriptorsShort
        expr: process_open_fds / process_max_fds > 0.8 and on (job, instance) chinthe_build_info
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its descriptors"
          description: "Each proxied connection needs two."
          runbook_url: RUNBOOK.md#chinthe-descriptors-short
          dashboard_url: /d/chinthe-node?var-cluster={{ $labels.cluster }}&var-instance={{ $labels.instance }}
      - alert: ChintheConnectionsShort
        expr: sum without (service) (chinthe_service_connections_active) / chinthe_proxy_connections_limit > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} has {{ $value | humanizePercentage }} of the connections it may have"
          description: "At the limit new clients wait in the kernel's queue."
          runbook_url: RUNBOOK.md#chinthe-connections-short
          dashboard_url: /d/chinthe-node?var-cluster={{ $labels.cluster }}&var-instance={{ $labels.instance }}
      - alert: ChintheLogLinesDropped
        expr: increase(chinthe_log_lines_dropped_total[15m]) > 0
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.cluster }} drops log lines"
          description: "Its standard error is blocked."
          runbook_url: RUNBOOK.md#chinthe-log-lines-dropped
          dashboard_url: /d/chinthe-node?var-cluster={{ $labels.cluster }}&var-instance={{ $labels.instance }}
