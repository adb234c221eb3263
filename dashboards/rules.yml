# Recording and alert rules for clusters of chinthe nodes, for Prometheus' `rule_files`.
#
# * Each alert states one condition of one object, and has that object's labels. It reads no other
#   alert: alertmanager.yml groups the alerts, and inhibits the consequences of a cause.
# * `summary` is a constant text, so it fits a notification with several alerts. `description` names
#   the object.
# * `critical` means that clients are hurt now, or that no alert could show it.
# * The alerts about an outage show the nodes' verdict, `chinthe_outage` or `chinthe_vip_vacant`. They
#   don't judge again from checks and counters.
# * The `for` of a cause is not longer than that of the alerts which it inhibits.
# * The rules work with a scrape interval of up to one minute. A takeover between the scrapes of two
#   nodes looks like no holder or two for that long.
#
# The rules use the job and the labels `cluster` and `node` of `chinthe prometheus-config`.
# RUNBOOK.md has a paragraph for each alert, rules-test.yml a test.
groups:
  - name: chinthe
    rules:
      # The nodes report which members there are. The targets of Prometheus can be stale, because it
      # keeps the last list that it got from a dead node.
      - record: cluster_node:chinthe_member_up:max
        expr: max by (cluster, node) (label_replace(chinthe_member_up, "node", "$1", "member", "(.+)"))
      - record: cluster_node:chinthe_member_stopped:max
        expr: max by (cluster, node) (label_replace(chinthe_member_stopped, "node", "$1", "member", "(.+)"))
      - record: cluster_node:chinthe_member_drained:max
        expr: max by (cluster, node) (label_replace(chinthe_member_drained, "node", "$1", "member", "(.+)"))
      - record: cluster_backend:chinthe_backend_drained:max
        expr: max by (cluster, service, backend) (chinthe_backend_admin_state{state=~"drain|maint"})
      - record: cluster_node_backend:chinthe_node_problems:max
        expr: |
          max by (cluster, node, kind, service, backend) (
            label_replace(
              label_replace(chinthe_node_problems{subject=~".+/.+",kind!~"path_fails|port_full"}, "service", "$1", "subject", "(.+)/.+"),
              "backend", "$1", "subject", ".+/(.+)"
            )
          )

      # Scrapes
      - alert: ChintheClusterUnreachable
        expr: max by (cluster) (up{job=~"chinthe(-.+)?"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus reaches no node of a cluster."
          description: >-
            Prometheus reaches no node of {{ $labels.cluster }}.
            All nodes are down, or the network to them is. No other alert of this cluster can fire.
          runbook_url: RUNBOOK.md#chinthe-cluster-unreachable
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheMetricsAbsent
        # Prometheus forgets its targets when it restarts. The first line finds one such job beside
        # others, if Prometheus scrapes itself.
        expr: |
          max by (config) (prometheus_sd_discovered_targets{config=~"chinthe(-.+)?"}) == 0
            or on () absent(up{job=~"chinthe(-.+)?"} or chinthe_build_info)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus has discovered no node."
          description: >-
            Prometheus has discovered no node for {{ or $labels.config "chinthe" }}.
            No node has answered since Prometheus started, or the job is missing. No other alert can fire.
          runbook_url: RUNBOOK.md#chinthe-metrics-absent
          dashboard_url: /d/chinthe-cluster
      - alert: ChintheNodeNotScraped
        # The discovery of a new node takes up to a minute.
        expr: cluster_node:chinthe_member_up:max == 1 unless on (cluster, node) chinthe_build_info
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus does not reach a node."
          description: >-
            Prometheus does not reach {{ $labels.node }} of {{ $labels.cluster }}.
            The other nodes report that it is alive. Alerts that need its metrics cannot fire.
          runbook_url: RUNBOOK.md#chinthe-node-not-scraped
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}

      # Nodes
      - alert: ChintheNodeDown
        expr: |
          cluster_node:chinthe_member_up:max == 0
            unless cluster_node:chinthe_member_drained:max == 1
            unless cluster_node:chinthe_member_stopped:max == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A node is down."
          description: >-
            {{ $labels.node }} of {{ $labels.cluster }} is down.
            No node that Prometheus reaches gets messages from it.
          runbook_url: RUNBOOK.md#chinthe-node-down
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheNodeStopped
        expr: |
          cluster_node:chinthe_member_stopped:max == 1
            unless cluster_node:chinthe_member_drained:max == 1
            unless cluster_node:chinthe_member_up:max == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A node has not been started."
          description: >-
            {{ $labels.node }} of {{ $labels.cluster }} has not been started.
            It was stopped cleanly or added to the configuration more than five minutes ago, and is not drained.
          runbook_url: RUNBOOK.md#chinthe-node-stopped
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheNodeRestarts
        expr: |
          max by (cluster, node) (changes(process_start_time_seconds{job=~"chinthe(-.+)?"}[30m])) > 3
            unless cluster_node:chinthe_member_drained:max == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A daemon restarts again and again."
          description: >-
            The daemon on {{ $labels.node }} of {{ $labels.cluster }} has started {{ $value }} times in 30 minutes.
            It probably crashes or is killed. Its journal has the reason.
          runbook_url: RUNBOOK.md#chinthe-node-restarts
          dashboard_url: /d/chinthe-node?var-cluster={{ $labels.cluster }}
      - alert: ChinthePeerRefused
        expr: max by (cluster, node, subject) (chinthe_node_problems{kind="peer_refused"})
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A node refuses the messages of another one."
          description: >-
            {{ $labels.node }} of {{ $labels.cluster }} refuses the messages of {{ $labels.subject }}.
            Their secrets, cluster names or versions differ, or their names are equal. `chinthe status` has the reason.
          runbook_url: RUNBOOK.md#chinthe-peer-refused
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheNetworkSplit
        expr: |
          group by (cluster, node, member) (
            chinthe_member_up == 0
              and on (cluster, member) label_replace(chinthe_build_info, "member", "$1", "node", "(.+)")
            or label_replace(chinthe_node_problems{kind="one_way_traffic"}, "member", "$1", "subject", "(.+)")
          )
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Messages between two nodes do not arrive."
          description: >-
            Messages between {{ $labels.node }} and {{ $labels.member }} of {{ $labels.cluster }} do not arrive.
            Both nodes run. The network between them is split, in one direction or in both.
          runbook_url: RUNBOOK.md#chinthe-network-split
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheConfigDiffers
        # At most half of the nodes have the digest of this one.
        expr: |
          max by (cluster, node) (
            chinthe_config_info * on (cluster, sha256) group_left () count by (cluster, sha256) (chinthe_config_info)
              <= on (cluster) group_left () count by (cluster) (chinthe_config_info) / 2
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The nodes have different configurations."
          description: >-
            {{ $labels.node }} of {{ $labels.cluster }} has another configuration than other nodes.
            All nodes of a cluster should have the same file.
          runbook_url: RUNBOOK.md#chinthe-config-differs
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheLimitNear
        # A service that the kernel forwards has no limit.
        expr: |
          max by (cluster, node) (
            sum without (service) (chinthe_service_connections_active and chinthe_service_connections_limit)
              / chinthe_proxy_connections_limit > 0.8
              or process_open_fds{job=~"chinthe(-.+)?"} / process_max_fds > 0.8
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A node is near its limit of connections or file descriptors."
          description: >-
            {{ $labels.node }} of {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its connections or file descriptors.
            At the limit new clients have to wait.
          runbook_url: RUNBOOK.md#chinthe-limit-near
          dashboard_url: /d/chinthe-node?var-cluster={{ $labels.cluster }}
      - alert: ChintheProblem
        # The kinds that other alerts cover are left out.
        expr: |
          max by (cluster, node, kind, subject) (chinthe_node_problems{
            kind!~"node_starting|vip_without_holder|vip_conflict|vip_used_elsewhere|service_without_backend|no_majority|no_spare",
            kind!~"peer_refused|member_lost|member_missing|one_way_traffic|path_fails|configuration_differs",
            kind!~"connection_table_full|out_of_resources|backend_refuses|backend_down|lookup_fails"
          })
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A node reports a problem."
          description: >-
            {{ $labels.node }} of {{ $labels.cluster }} reports {{ $labels.kind }} for {{ $labels.subject }}.
            `chinthe status` on any node describes the problem, with the cause and the next step.
          runbook_url: RUNBOOK.md#chinthe-problem
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheDrainForgotten
        expr: cluster_node:chinthe_member_drained:max == 1 or cluster_backend:chinthe_backend_drained:max == 1
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "A node or backend has been drained for a day."
          description: >-
            {{ or $labels.node $labels.backend }} of {{ $labels.cluster }} has been drained for a day.
            An operator has taken it out of service. `chinthe ready` puts it back.
          runbook_url: RUNBOOK.md#chinthe-drain-forgotten
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}

      # VIPs
      - alert: ChintheVipNoHolder
        # All nodes have to agree, because one that is cut off knows no holder.
        expr: |
          max by (cluster, vip) (chinthe_vip_active) == 0
            unless on (cluster, vip) chinthe_vip_vacant == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No node holds a VIP."
          description: >-
            No node holds {{ $labels.vip }} of {{ $labels.cluster }}.
            All services at this VIP are down. `chinthe explain VIP` shows why each node does not take it.
          runbook_url: RUNBOOK.md#chinthe-vip-no-holder
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipTwoHolders
        expr: sum by (cluster, vip) (max by (cluster, vip, node) (chinthe_vip_active)) > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Split brain: several nodes hold a VIP."
          description: >-
            Split brain: {{ $value }} nodes hold {{ $labels.vip }} of {{ $labels.cluster }}.
            Clients reach any one of them.
          runbook_url: RUNBOOK.md#chinthe-vip-two-holders
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipUsedElsewhere
        # If there is a holder, only its report counts: a node that doesn't get the holder's
        # messages takes the holder for a foreign machine.
        expr: |
          group by (cluster, vip) (
            label_replace(chinthe_node_problems{kind="vip_used_elsewhere"}, "vip", "$1", "subject", "(.+)")
              and on (cluster, node, vip) (
                chinthe_vip_active == 1 or (chinthe_vip_active unless on (cluster, vip) chinthe_vip_active == 1)
              )
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A machine outside the cluster uses the address of a VIP."
          description: >-
            A machine outside of {{ $labels.cluster }} uses the address of {{ $labels.vip }}.
            `chinthe status` has its MAC address. Clients may reach that machine.
          runbook_url: RUNBOOK.md#chinthe-vip-used-elsewhere
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipUnreachable
        expr: group by (cluster, vip, service) (chinthe_outage{cause=~"port_closed|no_listener|check_fails"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A service is not reachable through its VIP."
          description: >-
            {{ $labels.service }} of {{ $labels.cluster }} is not reachable through {{ $labels.vip }}.
            The test connections of all other nodes to the VIP fail, or the program behind the VIP fails its check on all nodes that serve it.
          runbook_url: RUNBOOK.md#chinthe-vip-unreachable
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChinthePathFails
        expr: |
          group by (cluster, node, service) (
            label_replace(
              label_replace(chinthe_node_problems{kind="path_fails"}, "service", "$1", "subject", "(.+)"),
              "node", "$1", "unreachable", "(.*)"
            ) and on (cluster, service) (chinthe_service_up or chinthe_outage)
          )
            or group by (cluster, node, vip) (
              label_replace(chinthe_node_problems{kind="path_fails"}, "vip", "$1", "subject", "(.+)")
                and on (cluster, vip) chinthe_vip_active
            )
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A path check fails."
          description: >-
            A path check of {{ or $labels.service $labels.vip }} fails{{ with $labels.node }} on {{ . }}{{ end }} in {{ $labels.cluster }}.
            A path check is a test connection to a service. It often fails because a firewall closes a port. `chinthe status` names the node and the port.
          runbook_url: RUNBOOK.md#chinthe-path-fails
          dashboard_url: /d/chinthe-cluster?var-cluster={{ $labels.cluster }}
      - alert: ChintheCheckFlapping
        expr: |
          group by (cluster, node, vip, check) (
            label_replace(chinthe_vip_track_weight{kind="check"}, "check", "$1", "tracked", "(.+)")
              and on (cluster, node, check) changes(chinthe_check_up[10m]) > 2
          )
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: "A tracked check fails again and again."
          description: >-
            The check {{ $labels.check }} on {{ $labels.node }} of {{ $labels.cluster }} fails again and again.
            A VIP tracks it, and its result has changed at least three times in 10 minutes.
          runbook_url: RUNBOOK.md#chinthe-check-flapping
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipFlapping
        # Each drain, move, stop and reload can move a VIP away and back.
        expr: |
          sum by (cluster, vip) (increase(chinthe_vip_transitions_total{to="active"}[10m]))
            > on (cluster) group_left () 2.5 + 2 * sum by (cluster) (
              max by (cluster, node, cause) (increase(chinthe_vip_transitions_total{to!="active",cause=~"drain|moved"}[10m]))
                or max by (cluster, to) (increase(chinthe_member_transitions_total{to="left"}[10m]))
                or max by (cluster, result) (increase(chinthe_config_reloads_total{result="success"}[10m]))
            )
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The holder of a VIP changes again and again."
          description: >-
            The holder of {{ $labels.vip }} of {{ $labels.cluster }} changes again and again.
            There were at least three takeovers within 10 minutes that no operator has caused.
          runbook_url: RUNBOOK.md#chinthe-vip-flapping
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}
      - alert: ChintheVipNoSpare
        expr: max by (cluster, vip) (chinthe_vip_spare_missing) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "No other node could take over a VIP."
          description: >-
            No other node could take over {{ $labels.vip }} of {{ $labels.cluster }}.
            If one more node fails, the services at this VIP may be down. `chinthe explain VIP` has the reasons.
          runbook_url: RUNBOOK.md#chinthe-vip-no-spare
          dashboard_url: /d/chinthe-failover?var-cluster={{ $labels.cluster }}&var-vip={{ $labels.vip }}

      # Services
      - alert: ChintheServiceEmpty
        expr: group by (cluster, service) (chinthe_outage{cause="no_backend"})
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "A service has no usable backend."
          description: >-
            The service {{ $labels.service }} of the cluster {{ $labels.cluster }} has no usable backend.
            The service is down: its clients wait or are turned away.
          runbook_url: RUNBOOK.md#chinthe-service-empty
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheServiceSilent
        expr: group by (cluster, service) (chinthe_outage{cause="silent_backends"})
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No backend of a service replies to its clients."
          description: >-
            No backend of {{ $labels.service }} of {{ $labels.cluster }} replies to its clients.
            Each backend has sent no byte to its last ten clients or more. Scanners can cause this on a service without other clients.
          runbook_url: RUNBOOK.md#chinthe-service-silent
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheConnectionLimit
        expr: |
          group by (cluster, node, service) (
            label_replace(chinthe_node_problems{kind=~"port_full|connection_limit"}, "service", "$1", "subject", "(.+)")
              and on (cluster, service) chinthe_outage{cause="full"}
              or chinthe_node_problems{kind=~"connection_table_full|out_of_resources"}
          )
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "A limit of connections is reached."
          description: >-
            {{ or $labels.service "The kernel" }} on {{ $labels.node }} of {{ $labels.cluster }} has reached a limit of connections, or its backends have.
            Further clients wait or are turned away. `chinthe status` names the limit, and a client that has most of the connections.
          runbook_url: RUNBOOK.md#chinthe-connection-limit
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheServiceLimitNear
        # A service without a limit of its own has the node's. The note leaves out the backends that
        # `balance = "first"` is meant to fill. The third part finds backends that are full again and
        # again: each burst of clients is too short for `ChintheConnectionLimit`.
        expr: |
          max by (cluster, node, service) (
            chinthe_service_connections_active
              / (chinthe_service_connections_limit != ignoring (service) group_left () chinthe_proxy_connections_limit)
          ) > 0.8
            or max by (cluster, node, service) (chinthe_backend_connections_limit_used / chinthe_backend_connections_limit) > 0.8
              and on (cluster, node, service) chinthe_service_limit_near == 1
            or group by (cluster, node, service) (
              increase(chinthe_service_connections_rejected_total{reason="backend_full"}[2m]) > 0
                and increase(chinthe_service_connections_rejected_total{reason="backend_full"}[2m] offset 2m) > 0
            )
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A service is near its limit of connections."
          description: >-
            {{ $labels.service }} on {{ $labels.node }} of {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its `max_connections`, or of that of its backends.
            At the limit new clients have to wait, and full backends turn them away after `timeout.queue`.
          runbook_url: RUNBOOK.md#chinthe-service-limit-near
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}

      # Backends
      - alert: ChintheBackendDown
        # A node that reports a backend whose checks pass has lost only one address of its name.
        expr: |
          group by (cluster, service, backend) (cluster_node_backend:chinthe_node_problems:max{kind="backend_down"})
            unless on (cluster, service, backend) chinthe_backend_check_up == 1
            unless on (cluster, service, backend) chinthe_backend_unavailable == 1
            or group by (cluster, service, backend) (
              cluster_node_backend:chinthe_node_problems:max{kind="backend_down"}
                and on (cluster, node, service, backend) chinthe_backend_check_up == 1
            )
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A backend is down."
          description: >-
            {{ $labels.service }}/{{ $labels.backend }} of {{ $labels.cluster }} is down, or one of its addresses is.
            It fails the health checks of all nodes, or one of the addresses of its DNS name fails the health checks of a node. No operator has drained it.
          runbook_url: RUNBOOK.md#chinthe-backend-down
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheBackendUnreachable
        # An overloaded backend fails the checks of one node and then those of another, so `for` is
        # long.
        expr: |
          group by (cluster, node, service, backend) (cluster_node_backend:chinthe_node_problems:max{kind="backend_down"})
            and on (cluster, service, backend) chinthe_backend_check_up == 1
            unless on (cluster, node, service, backend) chinthe_backend_check_up == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A backend is down for some nodes only."
          description: >-
            {{ $labels.service }}/{{ $labels.backend }} of {{ $labels.cluster }} is down for {{ $labels.node }}, but not for all nodes.
            The health checks of this node have failed for five minutes, while those of another node have succeeded.
          runbook_url: RUNBOOK.md#chinthe-backend-unreachable
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheBackendSilent
        expr: |
          max by (cluster, service, backend) (chinthe_backend_silent) == 1
            unless cluster_backend:chinthe_backend_drained:max == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A backend does not reply to its clients."
          description: >-
            {{ $labels.service }}/{{ $labels.backend }} of {{ $labels.cluster }} does not reply to its clients.
            It has sent no byte to its last ten clients or more. It still gets new ones.
          runbook_url: RUNBOOK.md#chinthe-backend-silent
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheBackendRefuses
        # `for` is longer than the window, so a single burst fires nothing.
        expr: |
          sum by (cluster, service, backend) (rate(chinthe_backend_connect_failures_total[3m]))
            > sum by (cluster, service, backend) (rate(chinthe_backend_connections_total[3m]))
            unless cluster_backend:chinthe_backend_drained:max == 1
            or group by (cluster, service, backend) (
              cluster_node_backend:chinthe_node_problems:max{kind="backend_refuses"}
                unless on (cluster, service, backend) chinthe_backend_silent == 1
            )
        for: 4m
        labels: { severity: warning }
        annotations:
          summary: "Most connects to a backend fail."
          description: >-
            Most connects to {{ $labels.service }}/{{ $labels.backend }} of {{ $labels.cluster }} fail.
            The proxy retries these connections at another backend.
          runbook_url: RUNBOOK.md#chinthe-backend-refuses
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheBackendFlapping
        expr: |
          min by (cluster, service, backend) (increase(chinthe_backend_transitions_total{to="down"}[15m])) > 6.5
            unless cluster_backend:chinthe_backend_drained:max == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A backend goes down again and again."
          description: >-
            {{ $labels.service }}/{{ $labels.backend }} of {{ $labels.cluster }} goes down again and again.
            It went down at least seven times in 15 minutes, which is more than deployments explain.
          runbook_url: RUNBOOK.md#chinthe-backend-flapping
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
      - alert: ChintheLookupFails
        expr: group by (cluster, service, backend) (cluster_node_backend:chinthe_node_problems:max{kind="lookup_fails"})
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The name of a backend does not resolve."
          description: >-
            The name of {{ $labels.service }}/{{ $labels.backend }} of {{ $labels.cluster }} does not resolve.
            A node uses the last addresses that it has found, but only until its daemon restarts.
          runbook_url: RUNBOOK.md#chinthe-lookup-fails
          dashboard_url: /d/chinthe-service?var-cluster={{ $labels.cluster }}&var-service={{ $labels.service }}
