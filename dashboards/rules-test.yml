# Each alert of rules.yml, firing and not firing. `promtool test rules rules-test.yml`
rule_files:
  - rules.yml
evaluation_interval: 15s
tests:
  - name: ChintheVipTwoHolders fires while two nodes hold a VIP
    interval: 15s
    input_series:
      - series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}'
        values: '1x20'
      - series: 'chinthe_vip_active{cluster="c",node="b",vip="v"}'
        values: '0 0 1x18'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheVipTwoHolders
        exp_alerts:
          - exp_labels: { severity: "critical", cluster: "c", vip: "v" }
            exp_annotations:
              summary: "2 nodes hold v of c"
              description: "Several nodes report that they hold the VIP. Clients reach any one of them."
              runbook_url: "RUNBOOK.md#chinthe-vip-two-holders"
              dashboard_url: "/d/chinthe-failover?var-cluster=c&var-vip=v"
  - name: ChintheVipTwoHolders keeps quiet when hands change between two scrapes
    interval: 15s
    input_series:
      - series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}'
        values: '1 1 1 1 0x20'
      - series: 'chinthe_vip_active{cluster="c",node="b",vip="v"}'
        values: '0 0 0 1 1x20'
    alert_rule_test:
      - eval_time: 1m30s
        alertname: ChintheVipTwoHolders
        exp_alerts: []
  - name: ChintheVipUnreachable fires when the path checks of all nodes fail
    interval: 15s
    input_series:
      - series: 'chinthe_vip_path_up{cluster="c",node="a",vip="v",service="s"}'
        values: '1 1 0x20'
      - series: 'chinthe_vip_path_up{cluster="c",node="b",vip="v",service="s"}'
        values: '1 1 0x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheVipUnreachable
        exp_alerts:
          - exp_labels: { severity: "critical", cluster: "c", vip: "v", service: "s" }
            exp_annotations:
              summary: "s of c can't be reached through v"
              description: "The other nodes connect to the VIP as clients do, and get no connection."
              runbook_url: "RUNBOOK.md#chinthe-vip-unreachable"
              dashboard_url: "/d/chinthe-cluster?var-cluster=c"
  - name: ChintheVipUnreachable keeps quiet while one node reaches the service
    interval: 15s
    input_series:
      - series: 'chinthe_vip_path_up{cluster="c",node="a",vip="v",service="s"}'
        values: '1x22'
      - series: 'chinthe_vip_path_up{cluster="c",node="b",vip="v",service="s"}'
        values: '1 1 0x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheVipUnreachable
        exp_alerts: []
  - name: ChintheVipNoHolder fires when no node holds a VIP
    interval: 15s
    input_series:
      - series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}'
        values: '1 1 0x20'
      - series: 'chinthe_vip_active{cluster="c",node="b",vip="v"}'
        values: '0x22'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheVipNoHolder
        exp_alerts:
          - exp_labels: { severity: "critical", cluster: "c", vip: "v" }
            exp_annotations:
              summary: "no node holds v of c"
              description: "No scraped node holds the VIP, or its nodes can't be scraped any more. Clients get no answer."
              runbook_url: "RUNBOOK.md#chinthe-vip-no-holder"
              dashboard_url: "/d/chinthe-failover?var-cluster=c&var-vip=v"
  - name: ChintheVipNoHolder keeps quiet while a node does
    interval: 15s
    input_series:
      - series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}'
        values: '1 1 0x20'
      - series: 'chinthe_vip_active{cluster="c",node="b",vip="v"}'
        values: '0 0 0 1x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheVipNoHolder
        exp_alerts: []
  - name: ChintheVipNoHolder fires when the only node that knew of it is gone
    interval: 15s
    input_series:
      - series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}'
        values: '1x8 stale'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheVipNoHolder
        exp_alerts:
          - exp_labels: { severity: "critical", cluster: "c", vip: "v" }
            exp_annotations:
              summary: "no node holds v of c"
              description: "No scraped node holds the VIP, or its nodes can't be scraped any more. Clients get no answer."
              runbook_url: "RUNBOOK.md#chinthe-vip-no-holder"
              dashboard_url: "/d/chinthe-failover?var-cluster=c&var-vip=v"
  - name: ChintheVipNoHolder keeps quiet when it is back
    interval: 15s
    input_series:
      - series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}'
        values: '1x8 stale _x4 1x40'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheVipNoHolder
        exp_alerts: []
  - name: ChintheVipConflict fires when another machine claims it
    interval: 15s
    input_series:
      - series: 'chinthe_vip_conflicts_total{cluster="c",node="a",vip="v",source="arp"}'
        values: '0 0 1x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheVipConflict
        exp_alerts:
          - exp_labels: { severity: "critical", cluster: "c", vip: "v" }
            exp_annotations:
              summary: "another machine claimed v of c"
              description: "Within the last 5 minutes another machine answered for the VIP or advertised it."
              runbook_url: "RUNBOOK.md#chinthe-vip-conflict"
              dashboard_url: "/d/chinthe-failover?var-cluster=c&var-vip=v"
  - name: ChintheVipConflict keeps quiet while no other machine does
    interval: 15s
    input_series:
      - series: 'chinthe_vip_conflicts_total{cluster="c",node="a",vip="v",source="arp"}'
        values: '3x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheVipConflict
        exp_alerts: []
  - name: ChintheVipFlapping fires after three takeovers in ten minutes
    interval: 15s
    input_series:
      - series: 'chinthe_vip_transitions_total{cluster="c",node="a",vip="v",to="active",cause="priority"}'
        values: '0 0 1x10 2x30'
      - series: 'chinthe_vip_transitions_total{cluster="c",node="b",vip="v",to="active",cause="holder_silent"}'
        values: '0x20 1x20'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheVipFlapping
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", vip: "v" }
            exp_annotations:
              summary: "v of c moves again and again"
              description: "The VIP was taken over about 3 times within 10 minutes."
              runbook_url: "RUNBOOK.md#chinthe-vip-flapping"
              dashboard_url: "/d/chinthe-failover?var-cluster=c&var-vip=v"
  - name: ChintheVipFlapping keeps quiet after one
    interval: 15s
    input_series:
      - series: 'chinthe_vip_transitions_total{cluster="c",node="a",vip="v",to="active",cause="priority"}'
        values: '0 0 1x40'
      - series: 'chinthe_vip_transitions_total{cluster="c",node="b",vip="v",to="active",cause="holder_silent"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheVipFlapping
        exp_alerts: []
  - name: ChintheVipNotInKernel fires when the kernel hasn't the address of a holder
    interval: 15s
    input_series:
      - series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}'
        values: '1x20'
      - series: 'chinthe_vip_address_present{cluster="c",node="a",vip="v"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheVipNotInKernel
        exp_alerts:
          - exp_labels: { severity: "critical", cluster: "c", node: "a", vip: "v" }
            exp_annotations:
              summary: "a and its kernel disagree about v"
              description: "The node holds the VIP without its address, or has the address without holding the VIP."
              runbook_url: "RUNBOOK.md#chinthe-vip-not-in-kernel"
              dashboard_url: "/d/chinthe-failover?var-cluster=c&var-vip=v"
  - name: ChintheVipNotInKernel keeps quiet while it has
    interval: 15s
    input_series:
      - series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}'
        values: '1x20'
      - series: 'chinthe_vip_address_present{cluster="c",node="a",vip="v"}'
        values: '0 1x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheVipNotInKernel
        exp_alerts: []
  - name: ChintheFailoverSlow fires after a takeover of two seconds
    interval: 15s
    input_series:
      - series: 'chinthe_failover_duration_seconds_bucket{cluster="c",node="a",vip="v",phase="total",le="0.2"}'
        values: '0x40'
      - series: 'chinthe_failover_duration_seconds_bucket{cluster="c",node="a",vip="v",phase="total",le="1.0"}'
        values: '0x40'
      - series: 'chinthe_failover_duration_seconds_bucket{cluster="c",node="a",vip="v",phase="total",le="2.0"}'
        values: '0 0 1x40'
      - series: 'chinthe_failover_duration_seconds_bucket{cluster="c",node="a",vip="v",phase="total",le="+Inf"}'
        values: '0 0 1x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: ChintheFailoverSlow
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", vip: "v" }
            exp_annotations:
              summary: "a takeover of v of c took 1.99s"
              description: "More than 1 s passed from the old holder's last advertisement to the first announcement, within the last 15 minutes."
              runbook_url: "RUNBOOK.md#chinthe-failover-slow"
              dashboard_url: "/d/chinthe-failover?var-cluster=c&var-vip=v"
  - name: ChintheFailoverSlow keeps quiet after one of a fifth of a second
    interval: 15s
    input_series:
      - series: 'chinthe_failover_duration_seconds_bucket{cluster="c",node="a",vip="v",phase="total",le="0.2"}'
        values: '0 0 1x40'
      - series: 'chinthe_failover_duration_seconds_bucket{cluster="c",node="a",vip="v",phase="total",le="1.0"}'
        values: '0 0 1x40'
      - series: 'chinthe_failover_duration_seconds_bucket{cluster="c",node="a",vip="v",phase="total",le="2.0"}'
        values: '0 0 1x40'
      - series: 'chinthe_failover_duration_seconds_bucket{cluster="c",node="a",vip="v",phase="total",le="+Inf"}'
        values: '0 0 1x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: ChintheFailoverSlow
        exp_alerts: []
  - name: ChintheVipNoSpare fires when one node alone is left
    interval: 15s
    input_series:
      - series: 'chinthe_vip_eligible{cluster="c",node="a",vip="v"}'
        values: '1x40'
      - series: 'chinthe_vip_eligible{cluster="c",node="b",vip="v"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: ChintheVipNoSpare
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", vip: "v" }
            exp_annotations:
              summary: "fewer than two nodes could hold v of c"
              description: "1 node(s) hold the VIP or could. After the next failure it has no holder."
              runbook_url: "RUNBOOK.md#chinthe-vip-no-spare"
              dashboard_url: "/d/chinthe-cluster?var-cluster=c"
  - name: ChintheVipNoSpare keeps quiet while two could hold it
    interval: 15s
    input_series:
      - series: 'chinthe_vip_eligible{cluster="c",node="a",vip="v"}'
        values: '1x40'
      - series: 'chinthe_vip_eligible{cluster="c",node="b",vip="v"}'
        values: '0 0 1x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: ChintheVipNoSpare
        exp_alerts: []
  - name: ChintheNodeDown fires while a node can't be scraped
    interval: 15s
    input_series:
      - series: 'up{cluster="c",node="a",job="chinthe",instance="i"}'
        values: '1 1 0x20'
    alert_rule_test:
      - eval_time: 3m
        alertname: ChintheNodeDown
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", node: "a", job: "chinthe", instance: "i" }
            exp_annotations:
              summary: "a of c can't be scraped"
              description: "Its daemon, its host or the way there is down."
              runbook_url: "RUNBOOK.md#chinthe-node-down"
              dashboard_url: "/d/chinthe-node?var-cluster=c&var-instance=i"
  - name: ChintheNodeDown keeps quiet for other jobs and short gaps
    interval: 15s
    input_series:
      - series: 'up{cluster="c",node="a",job="chinthe",instance="i"}'
        values: '1 1 0 0 1x20'
      - series: 'up{cluster="c",node="a",job="node",instance="i"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 3m
        alertname: ChintheNodeDown
        exp_alerts: []
  - name: ChintheMemberMissing fires while fewer are alive than configured
    interval: 15s
    input_series:
      - series: 'chinthe_cluster_members{cluster="c",node="a",state="alive"}'
        values: '2x40'
      - series: 'chinthe_cluster_expected_members{cluster="c",node="a"}'
        values: '3x40'
    alert_rule_test:
      - eval_time: 6m
        alertname: ChintheMemberMissing
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", node: "a" }
            exp_annotations:
              summary: "a of c sees 2 member(s), which are fewer than configured"
              description: "A node that the configuration names does not run, or its messages don't arrive here."
              runbook_url: "RUNBOOK.md#chinthe-member-missing"
              dashboard_url: "/d/chinthe-cluster?var-cluster=c"
  - name: ChintheMemberMissing keeps quiet while all are
    interval: 15s
    input_series:
      - series: 'chinthe_cluster_members{cluster="c",node="a",state="alive"}'
        values: '3x40'
      - series: 'chinthe_cluster_expected_members{cluster="c",node="a"}'
        values: '3x40'
    alert_rule_test:
      - eval_time: 6m
        alertname: ChintheMemberMissing
        exp_alerts: []
  - name: ChintheMembersDisagree fires when a member misses one that is scraped
    interval: 15s
    input_series:
      - series: 'chinthe_cluster_members{cluster="c",node="a",state="alive"}'
        values: '3x40'
      - series: 'chinthe_cluster_members{cluster="c",node="b",state="alive"}'
        values: '3x40'
      - series: 'chinthe_cluster_members{cluster="c",node="d",state="alive"}'
        values: '2x40'
      - series: 'chinthe_build_info{cluster="c",node="a",version="1"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="b",version="1"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="d",version="1"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 6m
        alertname: ChintheMembersDisagree
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", node: "d", state: "alive" }
            exp_annotations:
              summary: "d of c sees 2 living member(s), and another number is scraped"
              description: "Nodes that Prometheus reaches don't reach each other, or Prometheus doesn't reach a node that they do."
              runbook_url: "RUNBOOK.md#chinthe-members-disagree"
              dashboard_url: "/d/chinthe-cluster?var-cluster=c"
  - name: ChintheMembersDisagree keeps quiet while all agree
    interval: 15s
    input_series:
      - series: 'chinthe_cluster_members{cluster="c",node="a",state="alive"}'
        values: '3x40'
      - series: 'chinthe_cluster_members{cluster="c",node="b",state="alive"}'
        values: '3x40'
      - series: 'chinthe_cluster_members{cluster="c",node="d",state="alive"}'
        values: '3x40'
      - series: 'chinthe_build_info{cluster="c",node="a",version="1"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="b",version="1"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="d",version="1"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 6m
        alertname: ChintheMembersDisagree
        exp_alerts: []
  - name: ChintheNodeIsolated fires when one of three is alone
    interval: 15s
    input_series:
      - series: 'chinthe_cluster_members{cluster="c",node="a",instance="a:7781",state="alive"}'
        values: '2x40'
      - series: 'chinthe_cluster_members{cluster="c",node="b",instance="b:7781",state="alive"}'
        values: '2x40'
      - series: 'chinthe_cluster_members{cluster="c",node="d",instance="d:7781",state="alive"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="a",instance="a:7781",version="1"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="b",instance="b:7781",version="1"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="d",instance="d:7781",version="1"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheNodeIsolated
        exp_alerts:
          - exp_labels: { severity: "critical", cluster: "c", node: "d", instance: "d:7781", state: "alive" }
            exp_annotations:
              summary: "d of c receives almost no other node"
              description: "It sees 1 living member(s), itself included, while Prometheus reaches more. It may hold VIPs that others hold as well."
              runbook_url: "RUNBOOK.md#chinthe-node-isolated"
              dashboard_url: "/d/chinthe-node?var-cluster=c&var-instance=d:7781"
  - name: ChintheNodeIsolated keeps quiet while a pair is together
    interval: 15s
    input_series:
      - series: 'chinthe_cluster_members{cluster="c",node="a",state="alive"}'
        values: '2x40'
      - series: 'chinthe_cluster_members{cluster="c",node="b",state="alive"}'
        values: '2x40'
      - series: 'chinthe_build_info{cluster="c",node="a",version="1"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="b",version="1"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheNodeIsolated
        exp_alerts: []
  - name: ChintheNodeIsolated fires when each of a pair is alone
    interval: 15s
    input_series:
      - series: 'chinthe_cluster_members{cluster="c",node="a",instance="a:7781",state="alive"}'
        values: '1x40'
      - series: 'chinthe_cluster_members{cluster="c",node="b",instance="b:7781",state="alive"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="a",instance="a:7781",version="1"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="b",instance="b:7781",version="1"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheNodeIsolated
        exp_alerts:
          - exp_labels: { severity: "critical", cluster: "c", node: "a", instance: "a:7781", state: "alive" }
            exp_annotations:
              summary: "a of c receives almost no other node"
              description: "It sees 1 living member(s), itself included, while Prometheus reaches more. It may hold VIPs that others hold as well."
              runbook_url: "RUNBOOK.md#chinthe-node-isolated"
              dashboard_url: "/d/chinthe-node?var-cluster=c&var-instance=a:7781"
          - exp_labels: { severity: "critical", cluster: "c", node: "b", instance: "b:7781", state: "alive" }
            exp_annotations:
              summary: "b of c receives almost no other node"
              description: "It sees 1 living member(s), itself included, while Prometheus reaches more. It may hold VIPs that others hold as well."
              runbook_url: "RUNBOOK.md#chinthe-node-isolated"
              dashboard_url: "/d/chinthe-node?var-cluster=c&var-instance=b:7781"
  - name: ChintheNodeIsolated keeps quiet when one was left alone on purpose
    interval: 15s
    input_series:
      - series: 'chinthe_cluster_members{cluster="c",node="a",state="alive"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="a",version="1"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheNodeIsolated
        exp_alerts: []
  - name: ChintheNoMajority fires where one of three is alone
    interval: 15s
    input_series:
      - series: 'chinthe_quorum_nodes{cluster="c",node="a",instance="a:7781",kind="present"}'
        values: '1x40'
      - series: 'chinthe_quorum_nodes{cluster="c",node="a",instance="a:7781",kind="needed"}'
        values: '2x40'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheNoMajority
        exp_alerts:
          - exp_labels: { severity: "critical", cluster: "c", node: "a", instance: "a:7781" }
            exp_annotations:
              summary: "a of c sees no majority"
              description: "It sees 1 node(s) that count, which are fewer than it needs: it holds no VIP."
              runbook_url: "RUNBOOK.md#chinthe-no-majority"
              dashboard_url: "/d/chinthe-node?var-cluster=c&var-instance=a:7781"
  - name: ChintheNoMajority keeps quiet with two of three, and where none is needed
    interval: 15s
    input_series:
      - series: 'chinthe_quorum_nodes{cluster="c",node="a",kind="present"}'
        values: '2x40'
      - series: 'chinthe_quorum_nodes{cluster="c",node="a",kind="needed"}'
        values: '2x40'
      - series: 'chinthe_quorum_nodes{cluster="d",node="a",kind="present"}'
        values: '0x40'
      - series: 'chinthe_quorum_nodes{cluster="d",node="a",kind="needed"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheNoMajority
        exp_alerts: []
  - name: ChinthePeerMessagesRejected fires while another secret knocks
    interval: 15s
    input_series:
      - series: 'chinthe_peer_messages_rejected_total{cluster="c",node="a",instance="a:7781",channel="gossip",reason="key"}'
        values: '0+15x60'
    alert_rule_test:
      - eval_time: 12m
        alertname: ChinthePeerMessagesRejected
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", node: "a", instance: "a:7781", channel: "gossip", reason: "key" }
            exp_annotations:
              summary: "a of c refuses messages: key"
              description: "1 message(s) a second on the channel gossip are refused."
              runbook_url: "RUNBOOK.md#chinthe-peer-messages-rejected"
              dashboard_url: "/d/chinthe-node?var-cluster=c&var-instance=a:7781"
  - name: ChinthePeerMessagesRejected keeps quiet at first acquaintances
    interval: 15s
    input_series:
      - series: 'chinthe_peer_messages_rejected_total{cluster="c",node="a",channel="gossip",reason="unproven"}'
        values: '0+15x60'
      - series: 'chinthe_peer_messages_rejected_total{cluster="c",node="a",channel="gossip",reason="key"}'
        values: '3x60'
    alert_rule_test:
      - eval_time: 12m
        alertname: ChinthePeerMessagesRejected
        exp_alerts: []
  - name: ChintheDriverStalls fires after stall upon stall
    interval: 15s
    input_series:
      - series: 'chinthe_driver_stalls_total{cluster="c",node="a",instance="a:7781"}'
        values: '0+1x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheDriverStalls
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", node: "a", instance: "a:7781" }
            exp_annotations:
              summary: "the control loop of a of c wakes late"
              description: "About 40 stalls within 10 minutes: the host is overloaded, or other virtual machines use its processors."
              runbook_url: "RUNBOOK.md#chinthe-driver-stalls"
              dashboard_url: "/d/chinthe-node?var-cluster=c&var-instance=a:7781"
  - name: ChintheDriverStalls keeps quiet after one
    interval: 15s
    input_series:
      - series: 'chinthe_driver_stalls_total{cluster="c",node="a"}'
        values: '0 1x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheDriverStalls
        exp_alerts: []
  - name: ChintheConfigDiffers fires when nodes run two configurations
    interval: 15s
    input_series:
      - series: 'chinthe_config_info{cluster="c",node="a",sha256="1"}'
        values: '1x100'
      - series: 'chinthe_config_info{cluster="c",node="b",sha256="2"}'
        values: '1x100'
    alert_rule_test:
      - eval_time: 20m
        alertname: ChintheConfigDiffers
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c" }
            exp_annotations:
              summary: "2 configurations are in use in c"
              description: "All nodes of a cluster should have the same file."
              runbook_url: "RUNBOOK.md#chinthe-config-differs"
              dashboard_url: "/d/chinthe-cluster?var-cluster=c"
  - name: ChintheConfigDiffers keeps quiet while all run one
    interval: 15s
    input_series:
      - series: 'chinthe_config_info{cluster="c",node="a",sha256="1"}'
        values: '1x100'
      - series: 'chinthe_config_info{cluster="c",node="b",sha256="1"}'
        values: '1x100'
    alert_rule_test:
      - eval_time: 20m
        alertname: ChintheConfigDiffers
        exp_alerts: []
  - name: ChintheVersionDiffers fires when nodes run two versions
    interval: 15s
    input_series:
      - series: 'chinthe_build_info{cluster="c",node="a",version="1"}'
        values: '1x400'
      - series: 'chinthe_build_info{cluster="c",node="b",version="2"}'
        values: '1x400'
    alert_rule_test:
      - eval_time: 80m
        alertname: ChintheVersionDiffers
        exp_alerts:
          - exp_labels: { severity: "info", cluster: "c" }
            exp_annotations:
              summary: "2 versions run in c"
              description: "An upgrade has not reached every node within an hour."
              runbook_url: "RUNBOOK.md#chinthe-version-differs"
              dashboard_url: "/d/chinthe-cluster?var-cluster=c"
  - name: ChintheVersionDiffers keeps quiet while all run one
    interval: 15s
    input_series:
      - series: 'chinthe_build_info{cluster="c",node="a",version="1"}'
        values: '1x400'
      - series: 'chinthe_build_info{cluster="c",node="b",version="1"}'
        values: '1x400'
    alert_rule_test:
      - eval_time: 80m
        alertname: ChintheVersionDiffers
        exp_alerts: []
  - name: ChintheReloadFailed fires after a file was refused
    interval: 15s
    input_series:
      - series: 'chinthe_config_last_reload_successful{cluster="c",node="a",instance="a:7781"}'
        values: '1 0x40'
    alert_rule_test:
      - eval_time: 3m
        alertname: ChintheReloadFailed
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", node: "a", instance: "a:7781" }
            exp_annotations:
              summary: "a of c refused its configuration file"
              description: "It continues with the previous configuration."
              runbook_url: "RUNBOOK.md#chinthe-reload-failed"
              dashboard_url: "/d/chinthe-node?var-cluster=c&var-instance=a:7781"
  - name: ChintheReloadFailed keeps quiet after one was taken
    interval: 15s
    input_series:
      - series: 'chinthe_config_last_reload_successful{cluster="c",node="a"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 3m
        alertname: ChintheReloadFailed
        exp_alerts: []
  - name: ChintheMetricsAbsent fires when nothing is scraped
    interval: 15s
    input_series:
      - series: 'up{cluster="c",node="a"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: ChintheMetricsAbsent
        exp_alerts:
          - exp_labels: { severity: "warning" }
            exp_annotations:
              summary: "no chinthe node is scraped"
              description: "None of the other alerts can fire."
              runbook_url: "RUNBOOK.md#chinthe-metrics-absent"
              dashboard_url: "/d/chinthe-cluster"
  - name: ChintheMetricsAbsent keeps quiet while one node is
    interval: 15s
    input_series:
      - series: 'chinthe_build_info{cluster="c",node="a",version="1"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: ChintheMetricsAbsent
        exp_alerts: []
  - name: ChintheBackendDown fires when no node reaches a backend
    interval: 15s
    input_series:
      - series: 'chinthe_backend_check_up{cluster="c",node="a",service="s",backend="b"}'
        values: '0x40'
      - series: 'chinthe_backend_check_up{cluster="c",node="b",service="s",backend="b"}'
        values: '0x40'
      - series: 'chinthe_backend_admin_state{cluster="c",node="a",service="s",backend="b",state="maint"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 3m
        alertname: ChintheBackendDown
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", service: "s", backend: "b" }
            exp_annotations:
              summary: "s/b of c is down"
              description: "Its health check fails on all nodes, and it is not in maintenance."
              runbook_url: "RUNBOOK.md#chinthe-backend-down"
              dashboard_url: "/d/chinthe-service?var-cluster=c&var-service=s"
  - name: ChintheBackendDown keeps quiet when one node does
    interval: 15s
    input_series:
      - series: 'chinthe_backend_check_up{cluster="c",node="a",service="s",backend="b"}'
        values: '0x40'
      - series: 'chinthe_backend_check_up{cluster="c",node="b",service="s",backend="b"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 3m
        alertname: ChintheBackendDown
        exp_alerts: []
  - name: ChintheBackendDown keeps quiet for replicas that answer with status 503
    interval: 15s
    input_series:
      - series: 'chinthe_backend_check_up{cluster="c",node="a",service="s",backend="b"}'
        values: '0x40'
      - series: 'chinthe_backend_unavailable{cluster="c",node="a",service="s",backend="b"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 3m
        alertname: ChintheBackendDown
        exp_alerts: []
  - name: ChintheBackendDown fires when an operator ends its maintenance
    interval: 15s
    input_series:
      - series: 'chinthe_backend_check_up{cluster="c",node="a",service="s",backend="b"}'
        values: '0x40'
      - series: 'chinthe_backend_admin_state{cluster="c",node="a",service="s",backend="b",state="maint"}'
        values: '1 0x40'
    alert_rule_test:
      - eval_time: 3m
        alertname: ChintheBackendDown
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", service: "s", backend: "b" }
            exp_annotations:
              summary: "s/b of c is down"
              description: "Its health check fails on all nodes, and it is not in maintenance."
              runbook_url: "RUNBOOK.md#chinthe-backend-down"
              dashboard_url: "/d/chinthe-service?var-cluster=c&var-service=s"
  - name: ChintheBackendDown keeps quiet during maintenance
    interval: 15s
    input_series:
      - series: 'chinthe_backend_check_up{cluster="c",node="a",service="s",backend="b"}'
        values: '0x40'
      - series: 'chinthe_backend_check_up{cluster="c",node="b",service="s",backend="b"}'
        values: '0x40'
      - series: 'chinthe_backend_admin_state{cluster="c",node="a",service="s",backend="b",state="maint"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 3m
        alertname: ChintheBackendDown
        exp_alerts: []
  - name: ChintheBackendFlapping fires after three deaths
    interval: 15s
    input_series:
      - series: 'chinthe_backend_transitions_total{cluster="c",node="a",service="s",backend="b",to="down"}'
        values: '0 1x10 2x10 3x40'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheBackendFlapping
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", service: "s", backend: "b" }
            exp_annotations:
              summary: "s/b of c goes down again and again"
              description: "It went down about 3 times within 15 minutes."
              runbook_url: "RUNBOOK.md#chinthe-backend-flapping"
              dashboard_url: "/d/chinthe-service?var-cluster=c&var-service=s"
  - name: ChintheBackendFlapping keeps quiet after one
    interval: 15s
    input_series:
      - series: 'chinthe_backend_transitions_total{cluster="c",node="a",service="s",backend="b",to="down"}'
        values: '0 1x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheBackendFlapping
        exp_alerts: []
  - name: ChintheServiceEmpty fires when no node can serve
    interval: 15s
    input_series:
      - series: 'chinthe_service_up{cluster="c",node="a",service="s"}'
        values: '0x20'
      - series: 'chinthe_service_up{cluster="c",node="b",service="s"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheServiceEmpty
        exp_alerts:
          - exp_labels: { severity: "critical", cluster: "c", service: "s" }
            exp_annotations:
              summary: "s of c has no usable backend"
              description: "No node can serve it: clients are turned away."
              runbook_url: "RUNBOOK.md#chinthe-service-empty"
              dashboard_url: "/d/chinthe-service?var-cluster=c&var-service=s"
  - name: ChintheServiceEmpty keeps quiet while one can
    interval: 15s
    input_series:
      - series: 'chinthe_service_up{cluster="c",node="a",service="s"}'
        values: '0x20'
      - series: 'chinthe_service_up{cluster="c",node="b",service="s"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheServiceEmpty
        exp_alerts: []
  - name: ChintheServiceDegraded fires with one backend of three
    interval: 15s
    input_series:
      - series: 'chinthe_service_backends{cluster="c",node="a",service="s",state="up"}'
        values: '1x40'
      - series: 'chinthe_service_backends{cluster="c",node="a",service="s",state="down"}'
        values: '2x40'
      - series: 'chinthe_service_backends{cluster="c",node="a",service="s",state="maint"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: ChintheServiceDegraded
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", service: "s" }
            exp_annotations:
              summary: "s of c has 33.33% of its backends"
              description: "More than half of the backends are out of use, apart from those that an operator has taken out."
              runbook_url: "RUNBOOK.md#chinthe-service-degraded"
              dashboard_url: "/d/chinthe-service?var-cluster=c&var-service=s"
  - name: ChintheServiceDegraded keeps quiet about replicas, but not about web servers that have become unavailable
    interval: 15s
    input_series:
      - series: 'chinthe_service_backends{cluster="c",node="a",service="database",state="up"}'
        values: '1x40'
      - series: 'chinthe_service_backends{cluster="c",node="a",service="database",state="down"}'
        values: '2x40'
      - series: 'chinthe_service_backends{cluster="c",node="a",service="web",state="up"}'
        values: '4x10 1x30'
      - series: 'chinthe_service_backends{cluster="c",node="a",service="web",state="down"}'
        values: '0x10 3x30'
      - series: 'chinthe_backend_unavailable{cluster="c",node="a",service="database",backend="b"}'
        values: '1x40'
      - series: 'chinthe_backend_unavailable{cluster="c",node="a",service="web",backend="b"}'
        values: '0x10 1x30'
    alert_rule_test:
      - eval_time: 8m
        alertname: ChintheServiceDegraded
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", service: "web" }
            exp_annotations:
              summary: "web of c has 25% of its backends"
              description: "More than half of the backends are out of use, apart from those that an operator has taken out."
              runbook_url: "RUNBOOK.md#chinthe-service-degraded"
              dashboard_url: "/d/chinthe-service?var-cluster=c&var-service=web"
  - name: ChintheServiceDegraded keeps quiet with two of three, a fourth in maintenance
    interval: 15s
    input_series:
      - series: 'chinthe_service_backends{cluster="c",node="a",service="s",state="up"}'
        values: '2x40'
      - series: 'chinthe_service_backends{cluster="c",node="a",service="s",state="down"}'
        values: '1x40'
      - series: 'chinthe_service_backends{cluster="c",node="a",service="s",state="maint"}'
        values: '3x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: ChintheServiceDegraded
        exp_alerts: []
  - name: ChintheViewsDisagree fires while a node sees otherwise
    interval: 15s
    input_series:
      - series: 'chinthe_backend_disagreement{cluster="c",node="a",service="s",backend="b"}'
        values: '0 1x40'
    alert_rule_test:
      - eval_time: 4m
        alertname: ChintheViewsDisagree
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", node: "a", service: "s", backend: "b" }
            exp_annotations:
              summary: "a sees s/b differently from the other nodes of c"
              description: "Its own link to the backend is broken, or the others' are."
              runbook_url: "RUNBOOK.md#chinthe-views-disagree"
              dashboard_url: "/d/chinthe-service?var-cluster=c&var-service=s"
  - name: ChintheViewsDisagree keeps quiet for a moment's difference
    interval: 15s
    input_series:
      - series: 'chinthe_backend_disagreement{cluster="c",node="a",service="s",backend="b"}'
        values: '0 1 1 0x40'
    alert_rule_test:
      - eval_time: 4m
        alertname: ChintheViewsDisagree
        exp_alerts: []
  - name: ChintheConnectFailures fires when a tenth of the connects fail
    interval: 15s
    input_series:
      - series: 'chinthe_backend_connect_failures_total{cluster="c",node="a",service="s",backend="b",reason="refused"}'
        values: '0+15x80'
      - series: 'chinthe_backend_connections_total{cluster="c",node="a",service="s",backend="b"}'
        values: '0+135x80'
    alert_rule_test:
      - eval_time: 15m
        alertname: ChintheConnectFailures
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", service: "s" }
            exp_annotations:
              summary: "10% of the connects to backends of s of c fail"
              description: "Clients are handed on to the next backend, and wait for it."
              runbook_url: "RUNBOOK.md#chinthe-connect-failures"
              dashboard_url: "/d/chinthe-service?var-cluster=c&var-service=s"
  - name: ChintheConnectFailures keeps quiet when a hundredth do
    interval: 15s
    input_series:
      - series: 'chinthe_backend_connect_failures_total{cluster="c",node="a",service="s",backend="b",reason="refused"}'
        values: '0+15x80'
      - series: 'chinthe_backend_connections_total{cluster="c",node="a",service="s",backend="b"}'
        values: '0+1485x80'
    alert_rule_test:
      - eval_time: 15m
        alertname: ChintheConnectFailures
        exp_alerts: []
  - name: ChintheConnectSlow fires when packets are lost
    interval: 15s
    input_series:
      - series: 'chinthe_service_connect_duration_seconds_bucket{cluster="c",node="a",service="s",le="0.001"}'
        values: '0+90x80'
      - series: 'chinthe_service_connect_duration_seconds_bucket{cluster="c",node="a",service="s",le="0.25"}'
        values: '0+90x80'
      - series: 'chinthe_service_connect_duration_seconds_bucket{cluster="c",node="a",service="s",le="1.0"}'
        values: '0+100x80'
      - series: 'chinthe_service_connect_duration_seconds_bucket{cluster="c",node="a",service="s",le="+Inf"}'
        values: '0+100x80'
    alert_rule_test:
      - eval_time: 15m
        alertname: ChintheConnectSlow
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", service: "s" }
            exp_annotations:
              summary: "connects to backends of s of c take 925ms at the 99th percentile"
              description: "On a local network they take less than a millisecond; near a second, packets are lost."
              runbook_url: "RUNBOOK.md#chinthe-connect-slow"
              dashboard_url: "/d/chinthe-service?var-cluster=c&var-service=s"
  - name: ChintheConnectSlow keeps quiet on a good network
    interval: 15s
    input_series:
      - series: 'chinthe_service_connect_duration_seconds_bucket{cluster="c",node="a",service="s",le="0.001"}'
        values: '0+100x80'
      - series: 'chinthe_service_connect_duration_seconds_bucket{cluster="c",node="a",service="s",le="0.25"}'
        values: '0+100x80'
      - series: 'chinthe_service_connect_duration_seconds_bucket{cluster="c",node="a",service="s",le="1.0"}'
        values: '0+100x80'
      - series: 'chinthe_service_connect_duration_seconds_bucket{cluster="c",node="a",service="s",le="+Inf"}'
        values: '0+100x80'
    alert_rule_test:
      - eval_time: 15m
        alertname: ChintheConnectSlow
        exp_alerts: []
  - name: ChintheConnectionsRejected fires while clients are turned away
    interval: 15s
    input_series:
      - series: 'chinthe_service_connections_rejected_total{cluster="c",node="a",service="s",reason="no_backend"}'
        values: '0+15x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheConnectionsRejected
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", service: "s", reason: "no_backend" }
            exp_annotations:
              summary: "s of c turns clients away: no_backend"
              description: "1 connection(s) a second are closed unserved."
              runbook_url: "RUNBOOK.md#chinthe-connections-rejected"
              dashboard_url: "/d/chinthe-service?var-cluster=c&var-service=s"
  - name: ChintheConnectionsRejected keeps quiet when clients go by themselves
    interval: 15s
    input_series:
      - series: 'chinthe_service_connections_rejected_total{cluster="c",node="a",service="s",reason="no_backend"}'
        values: '2x60'
      - series: 'chinthe_service_connections_rejected_total{cluster="c",node="a",service="s",reason="client_gone"}'
        values: '0+15x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheConnectionsRejected
        exp_alerts: []
  - name: ChintheDescriptorsShort fires with nine of ten in use
    interval: 15s
    input_series:
      - series: 'process_open_fds{cluster="c",node="a",job="j",instance="i"}'
        values: '900x60'
      - series: 'process_max_fds{cluster="c",node="a",job="j",instance="i"}'
        values: '1000x60'
      - series: 'chinthe_build_info{cluster="c",node="a",job="j",instance="i",version="1"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheDescriptorsShort
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", node: "a", job: "j", instance: "i" }
            exp_annotations:
              summary: "a of c uses 90% of its descriptors"
              description: "Each proxied connection needs two."
              runbook_url: "RUNBOOK.md#chinthe-descriptors-short"
              dashboard_url: "/d/chinthe-node?var-cluster=c&var-instance=i"
  - name: ChintheDescriptorsShort keeps quiet with half of them, and for others' processes
    interval: 15s
    input_series:
      - series: 'process_open_fds{cluster="c",node="a",job="j",instance="i"}'
        values: '500x60'
      - series: 'process_max_fds{cluster="c",node="a",job="j",instance="i"}'
        values: '1000x60'
      - series: 'chinthe_build_info{cluster="c",node="a",job="j",instance="i",version="1"}'
        values: '1x60'
      - series: 'process_open_fds{job="o",instance="i"}'
        values: '10x60'
      - series: 'process_max_fds{job="o",instance="i"}'
        values: '10x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheDescriptorsShort
        exp_alerts: []
  - name: ChintheConnectionsShort fires with nine of ten open
    interval: 15s
    input_series:
      - series: 'chinthe_service_connections_active{cluster="c",node="a",instance="a:7781",service="s"}'
        values: '400x60'
      - series: 'chinthe_service_connections_active{cluster="c",node="a",instance="a:7781",service="t"}'
        values: '500x60'
      - series: 'chinthe_proxy_connections_limit{cluster="c",node="a",instance="a:7781"}'
        values: '1000x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheConnectionsShort
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", node: "a", instance: "a:7781" }
            exp_annotations:
              summary: "a of c has 90% of the connections it may have"
              description: "At the limit new clients wait in the kernel's queue."
              runbook_url: "RUNBOOK.md#chinthe-connections-short"
              dashboard_url: "/d/chinthe-node?var-cluster=c&var-instance=a:7781"
  - name: ChintheConnectionsShort keeps quiet with half of them
    interval: 15s
    input_series:
      - series: 'chinthe_service_connections_active{cluster="c",node="a",service="s"}'
        values: '200x60'
      - series: 'chinthe_service_connections_active{cluster="c",node="a",service="t"}'
        values: '300x60'
      - series: 'chinthe_proxy_connections_limit{cluster="c",node="a"}'
        values: '1000x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheConnectionsShort
        exp_alerts: []
  - name: ChintheLogLinesDropped fires when lines were given up
    interval: 15s
    input_series:
      - series: 'chinthe_log_lines_dropped_total{cluster="c",node="a",instance="a:7781"}'
        values: '0 0 7x60'
    alert_rule_test:
      - eval_time: 5m
        alertname: ChintheLogLinesDropped
        exp_alerts:
          - exp_labels: { severity: "info", cluster: "c", node: "a", instance: "a:7781" }
            exp_annotations:
              summary: "a of c drops log lines"
              description: "Its standard error is blocked."
              runbook_url: "RUNBOOK.md#chinthe-log-lines-dropped"
              dashboard_url: "/d/chinthe-node?var-cluster=c&var-instance=a:7781"
  - name: ChintheLogLinesDropped keeps quiet when that was long ago
    interval: 15s
    input_series:
      - series: 'chinthe_log_lines_dropped_total{cluster="c",node="a"}'
        values: '7x60'
    alert_rule_test:
      - eval_time: 5m
        alertname: ChintheLogLinesDropped
        exp_alerts: []
  - name: recording rules say what the boards ask for
    interval: 15s
    input_series:
      - series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}'
        values: '1x40'
      - series: 'chinthe_vip_active{cluster="c",node="b",vip="v"}'
        values: '0x40'
      - series: 'chinthe_service_connections_total{cluster="c",node="a",service="s"}'
        values: '0+150x40'
      - series: 'chinthe_service_connections_total{cluster="c",node="b",service="s"}'
        values: '0+15x40'
    promql_expr_test:
      - expr: cluster_vip:chinthe_vip_active:sum
        eval_time: 5m
        exp_samples:
          - labels: 'cluster_vip:chinthe_vip_active:sum{cluster="c",vip="v"}'
            value: 1
      - expr: cluster_service:chinthe_service_connections:rate5m
        eval_time: 10m
        exp_samples:
          - labels: 'cluster_service:chinthe_service_connections:rate5m{cluster="c",service="s"}'
            value: 11
  - name: ChintheProblem fires while a node reports a check that fails
    interval: 15s
    input_series:
      - series: 'chinthe_problems{cluster="c",node="a",kind="check_fails"}'
        values: '0 0 1x20'
      - series: 'chinthe_problems{cluster="c",node="b",kind="check_fails"}'
        values: '0x22'
    alert_rule_test:
      - eval_time: 4m
        alertname: ChintheProblem
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", kind: "check_fails" }
            exp_annotations:
              summary: "c has a problem: check_fails"
              description: "`chinthe status` on any node describes it, with the cause and the next step."
              runbook_url: "RUNBOOK.md#chinthe-problem"
              dashboard_url: "/d/chinthe-cluster?var-cluster=c"
  - name: ChintheProblem does not fire for a note or for a kind with an alert of its own
    interval: 15s
    input_series:
      - series: 'chinthe_problems{cluster="c",node="a",kind="hand_back_delayed"}'
        values: '1x20'
      - series: 'chinthe_problems{cluster="c",node="a",kind="backend_down"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 4m
        alertname: ChintheProblem
        exp_alerts: []
  - name: ChintheVipNoHolder keeps quiet about a VIP that was removed
    interval: 15s
    input_series:
      - series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}'
        values: '1x8 stale'
      - series: 'chinthe_build_info{cluster="c",node="a"}'
        values: '1x240'
    alert_rule_test:
      - eval_time: 4m
        alertname: ChintheVipNoHolder
        exp_alerts: []
      - eval_time: 50m
        alertname: ChintheVipNoHolder
        exp_alerts: []
  - name: ChintheVipFlapping keeps quiet after a drain and a restart
    interval: 15s
    input_series:
      - series: 'chinthe_vip_transitions_total{cluster="c",node="a",vip="v",to="active",cause="resignation"}'
        values: '0 0 1x10 2x30'
      - series: 'chinthe_vip_transitions_total{cluster="c",node="b",vip="v",to="active",cause="resignation"}'
        values: '0 0 1x10 2x30'
      - series: 'chinthe_vip_transitions_total{cluster="c",node="a",vip="v",to="initialize",cause="drain"}'
        values: '0 0 1x40'
      - series: 'chinthe_member_transitions_total{cluster="c",node="b",to="left"}'
        values: '0x12 1x30'
    alert_rule_test:
      - eval_time: 5m
        alertname: ChintheVipFlapping
        exp_alerts: []
      - eval_time: 10m
        alertname: ChintheVipFlapping
        exp_alerts: []
  - name: ChintheVipFlapping fires if one drain does not explain the takeovers
    interval: 15s
    input_series:
      - series: 'chinthe_vip_transitions_total{cluster="c",node="a",vip="v",to="active",cause="resignation"}'
        values: '0 0 1 2 3x40'
      - series: 'chinthe_vip_transitions_total{cluster="c",node="b",vip="v",to="active",cause="resignation"}'
        values: '0 0 1 2 3x40'
      - series: 'chinthe_vip_transitions_total{cluster="c",node="a",vip="v",to="initialize",cause="drain"}'
        values: '0 0 1x40'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheVipFlapping
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", vip: "v" }
            exp_annotations:
              summary: "v of c moves again and again"
              description: "The VIP was taken over about 6 times within 10 minutes."
              runbook_url: "RUNBOOK.md#chinthe-vip-flapping"
              dashboard_url: "/d/chinthe-failover?var-cluster=c&var-vip=v"
  - name: ChintheVipNoSpare keeps quiet while an operator drains the spare
    interval: 15s
    input_series:
      - series: 'chinthe_vip_eligible{cluster="c",node="a",vip="v"}'
        values: '1x40'
      - series: 'chinthe_vip_eligible{cluster="c",node="b",vip="v"}'
        values: '0x40'
      - series: 'chinthe_node_admin_state{cluster="c",node="b",state="drain"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheVipNoSpare
        exp_alerts: []
  - name: ChintheNodeDown keeps quiet about a node that was stopped or removed, and about a similar job
    interval: 15s
    input_series:
      - series: 'up{cluster="c",node="a",job="chinthe",instance="a:7781"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="a",job="chinthe",instance="a:7781"}'
        values: '1x40'
      - series: 'chinthe_member_up{cluster="c",node="a",member="a"}'
        values: '1x40'
      - series: 'up{cluster="c",node="b",job="chinthe",instance="b:7781"}'
        values: '1 1 0x40'
      - series: 'chinthe_member_up{cluster="c",node="a",member="b"}'
        values: '1 1 stale'
      - series: 'up{cluster="c",node="a",job="chinthe-hosts",instance="a:9100"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheNodeDown
        exp_alerts: []
      - eval_time: 10m
        alertname: ChintheNodeDown
        exp_alerts: []
  - name: ChintheNodeDown fires for a dead node in a job of any name
    interval: 15s
    input_series:
      - series: 'up{cluster="c",node="a",job="lb",instance="a:7781"}'
        values: '1x40'
      - series: 'chinthe_build_info{cluster="c",node="a",job="lb",instance="a:7781"}'
        values: '1x40'
      - series: 'chinthe_member_up{cluster="c",node="a",member="a"}'
        values: '1x40'
      - series: 'up{cluster="c",node="b",job="lb",instance="b:7781"}'
        values: '1 1 0x40'
      - series: 'chinthe_member_up{cluster="c",node="a",member="b"}'
        values: '1 1 0x40'
    alert_rule_test:
      - eval_time: 2m
        alertname: ChintheNodeDown
        exp_alerts:
          - exp_labels: { severity: "warning", cluster: "c", node: "b", job: "lb", instance: "b:7781" }
            exp_annotations:
              summary: "b of c can't be scraped"
              description: "Its daemon, its host or the way there is down."
              runbook_url: "RUNBOOK.md#chinthe-node-down"
              dashboard_url: "/d/chinthe-node?var-cluster=c&var-instance=b:7781"
  - name: ChintheServiceDegraded keeps quiet while an operator drains two backends of three
    interval: 15s
    input_series:
      - series: 'chinthe_service_backends{cluster="c",node="a",service="s",state="up"}'
        values: '1x40'
      - series: 'chinthe_service_backends{cluster="c",node="a",service="s",state="drain"}'
        values: '2x40'
    alert_rule_test:
      - eval_time: 10m
        alertname: ChintheServiceDegraded
        exp_alerts: []
