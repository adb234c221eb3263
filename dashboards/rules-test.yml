# Each test lists all alerts that fire, without the inhibitions. `promtool test rules rules-test.yml`
# tests/e2e/monitoring/incidents.rs replays the metrics of real nodes, also to Alertmanager.
rule_files:
  - rules.yml
evaluation_interval: 1m
tests:
  - name: a cluster that is gone fires for as long as it lasts
    interval: 5m
    input_series:
      - { series: 'chinthe_build_info{cluster="d",node="a"}', values: 1x300 }
      - { series: 'up{cluster="c",node="a",job="chinthe"}', values: 0x300 }
      - { series: 'up{cluster="c",node="b",job="chinthe"}', values: 0x300 }
    promql_expr_test:
      - expr: &firing count without (alertstate, cluster, severity) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples:
          - { labels: '{alertname="ChintheClusterUnreachable"}', value: 1 }
  - name: nothing is discovered
    interval: 1m
    input_series:
      - { series: 'up{cluster="c",node="a",job="other"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheMetricsAbsent"}', value: 1 }
  - name: one of two jobs discovers nothing
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'prometheus_sd_discovered_targets{config="chinthe"}', values: 2x15 }
      - { series: 'prometheus_sd_discovered_targets{config="chinthe-d"}', values: 0x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheMetricsAbsent",config="chinthe-d"}', value: 1 }
  - name: stale targets and those of other programs are ignored
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'up{cluster="c",node="a",job="chinthe"}', values: 1x15 }
      - { series: 'up{cluster="c",node="a",job="chinthe",instance="old"}', values: 0x15 }
      - { series: 'up{cluster="c",node="removed",job="chinthe"}', values: 0x15 }
      - { series: 'up{cluster="d",job="other"}', values: 0x15 }
      - { series: 'chinthe_member_up{cluster="c",node="a",member="a"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: []
  - name: a holder that only Prometheus does not reach is not down, and is no outage
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_member_up{cluster="c",node="a",member="b"}', values: 1x15 }
      - { series: 'chinthe_member_drained{cluster="c",node="a",member="b"}', values: 0x15 }
      - { series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}', values: 0x15 }
      - { series: 'chinthe_vip_vacant{cluster="c",node="a",vip="v"}', values: 0x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheNodeNotScraped",node="b"}', value: 1 }
  - name: a node is down
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_member_up{cluster="c",node="a",member="b"}', values: 0x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheNodeDown",node="b"}', value: 1 }
  - name: a node that was stopped cleanly is quiet during a reboot
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_member_stopped{cluster="c",node="a",member="b"}', values: 1x15 }
      - { series: 'chinthe_member_drained{cluster="c",node="a",member="b"}', values: 0x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
  - name: the only spare stays stopped
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_member_stopped{cluster="c",node="a",member="b"}', values: 1x15 }
      - { series: 'chinthe_member_drained{cluster="c",node="a",member="b"}', values: 0x15 }
      - { series: 'chinthe_vip_spare_missing{cluster="c",node="a",vip="v"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheNodeStopped",node="b"}', value: 1 }
          - { labels: '{alertname="ChintheVipNoSpare",vip="v"}', value: 1 }
  - name: drained nodes may be switched off
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_member_stopped{cluster="c",node="a",member="b"}', values: 1x15 }
      - { series: 'chinthe_member_drained{cluster="c",node="a",member="b"}', values: 1x15 }
      - { series: 'chinthe_member_up{cluster="c",node="a",member="d"}', values: 0x15 }
      - { series: 'chinthe_member_drained{cluster="c",node="a",member="d"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: []
  - name: a daemon starts every two minutes, and another one is upgraded twice
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'process_start_time_seconds{cluster="c",node="a",job="chinthe"}', values: 1 1 2 2 3 3 4 4 5 5 6 }
      - { series: 'process_start_time_seconds{cluster="c",node="b",job="chinthe"}', values: 1 2 3x8 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="ChintheNodeRestarts",node="a"}', value: 1 }
  - name: a node with a wrong secret takes the holder for a foreign machine
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="b",kind="peer_refused",subject="a"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="b",kind="vip_used_elsewhere",subject="v"}', values: 1x15 }
      - { series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}', values: 1x15 }
      - { series: 'chinthe_vip_active{cluster="c",node="b",vip="v"}', values: 0x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChinthePeerRefused",node="b",subject="a"}', value: 1 }
  - name: a split gives two holders
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_build_info{cluster="c",node="b"}', values: 1x15 }
      - { series: 'chinthe_member_up{cluster="c",node="a",member="a"}', values: 1x15 }
      - { series: 'chinthe_member_up{cluster="c",node="a",member="b"}', values: 0x15 }
      - { series: 'chinthe_member_up{cluster="c",node="b",instance="b",member="a"}', values: 0x15 }
      - { series: 'chinthe_member_up{cluster="c",node="b",instance="b",member="b"}', values: 1x15 }
      - { series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}', values: 1x15 }
      - { series: 'chinthe_vip_active{cluster="c",node="b",vip="v"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheNetworkSplit",node="a",member="b"}', value: 1 }
          - { labels: '{alertname="ChintheNetworkSplit",node="b",member="a"}', value: 1 }
          - { labels: '{alertname="ChintheVipTwoHolders",vip="v"}', value: 1 }
  - name: messages arrive in one direction only
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="one_way_traffic",subject="b"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheNetworkSplit",node="a",member="b"}', value: 1 }
  - name: one node of three has another configuration
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_config_info{cluster="c",node="a",sha256="1"}', values: 1x15 }
      - { series: 'chinthe_config_info{cluster="c",node="b",sha256="2"}', values: 1x15 }
      - { series: 'chinthe_config_info{cluster="c",node="d",sha256="1"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="ChintheConfigDiffers",node="b"}', value: 1 }
  - name: a node is near its limit
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_proxy_connections_limit{cluster="c",node="a"}', values: 100x15 }
      - { series: 'chinthe_service_connections_active{cluster="c",node="a",service="s"}', values: 90x15 }
      - { series: 'chinthe_service_connections_limit{cluster="c",node="a",service="s"}', values: 100x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheLimitNear",node="a"}', value: 1 }
  - name: the connections that the kernel forwards count for no limit
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_proxy_connections_limit{cluster="c",node="a"}', values: 100x15 }
      - { series: 'chinthe_service_connections_active{cluster="c",node="a",service="s"}', values: 900x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: []
  - name: a service is near its own limit
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_proxy_connections_limit{cluster="c",node="a"}', values: 100x15 }
      - { series: 'chinthe_service_connections_active{cluster="c",node="a",service="s"}', values: 9x15 }
      - { series: 'chinthe_service_connections_limit{cluster="c",node="a",service="s"}', values: 10x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheServiceLimitNear",node="a",service="s"}', value: 1 }
  - name: full backends turn clients away in bursts, and at another service only once
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_service_connections_rejected_total{cluster="c",node="a",service="s",reason="backend_full"}', values: 0+48x15 }
      - { series: 'chinthe_service_connections_rejected_total{cluster="c",node="a",service="t",reason="backend_full"}', values: 0x4 16x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheServiceLimitNear",node="a",service="s"}', value: 1 }
  - name: a backend is near its limit, and at another service `first` fills one as intended
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_backend_connections_limit{cluster="c",node="a",service="s",backend="b"}', values: 10x15 }
      - { series: 'chinthe_backend_connections_limit_used{cluster="c",node="a",service="s",backend="b"}', values: 9x15 }
      - { series: 'chinthe_service_limit_near{cluster="c",node="a",service="s"}', values: 1x15 }
      - { series: 'chinthe_backend_connections_limit{cluster="c",node="a",service="t",backend="b"}', values: 10x15 }
      - { series: 'chinthe_backend_connections_limit_used{cluster="c",node="a",service="t",backend="b"}', values: 9x15 }
      - { series: 'chinthe_service_limit_near{cluster="c",node="a",service="t"}', values: 0x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheServiceLimitNear",node="a",service="s"}', value: 1 }
  - name: full backends keep turning clients away, and at another service they have turned one away
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="connection_limit",subject="s"}', values: 1x15 }
      - { series: 'chinthe_outage{cluster="c",node="a",service="s",cause="full"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="connection_limit",subject="t"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheConnectionLimit",node="a",service="s"}', value: 1 }
          - { labels: '{alertname="ChintheProblem",node="a",kind="connection_limit",subject="s"}', value: 1 }
          - { labels: '{alertname="ChintheProblem",node="a",kind="connection_limit",subject="t"}', value: 1 }
  - name: a service and a kernel are at their limits
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="port_full",subject="s"}', values: 1x15 }
      - { series: 'chinthe_outage{cluster="c",node="a",service="s",cause="full"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="b",kind="connection_table_full",subject="b"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheConnectionLimit",node="a",service="s"}', value: 1 }
          - { labels: '{alertname="ChintheProblem",node="a",kind="port_full",subject="s"}', value: 1 }
          - { labels: '{alertname="ChintheConnectionLimit",node="b"}', value: 1 }
  - name: a problem has no alert of its own
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="reload_refused",subject="a"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheProblem",node="a",kind="reload_refused",subject="a"}', value: 1 }
  - name: drains are forgotten after a day
    interval: 5m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x300 }
      - { series: 'chinthe_member_drained{cluster="c",node="a",member="b"}', values: 1x300 }
      - { series: 'chinthe_backend_admin_state{cluster="c",node="a",service="s",backend="b1",state="maint"}', values: 1x300 }
    promql_expr_test:
      - expr: *firing
        eval_time: 1d5m
        exp_samples:
          - { labels: '{alertname="ChintheDrainForgotten",node="b"}', value: 1 }
          - { labels: '{alertname="ChintheDrainForgotten",service="s",backend="b1"}', value: 1 }
  - name: a takeover between two scrapes is quiet
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}', values: 1 1 0x5 }
      - { series: 'chinthe_vip_active{cluster="c",node="b",vip="v"}', values: 0 1x6 }
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
  - name: all nodes report that a VIP has no holder
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}', values: 0x15 }
      - { series: 'chinthe_vip_vacant{cluster="c",node="a",vip="v"}', values: 1x15 }
      # Only one node is cut off from the holder of `w`, which is not scraped.
      - { series: 'chinthe_vip_active{cluster="c",node="a",vip="w"}', values: 0x15 }
      - { series: 'chinthe_vip_vacant{cluster="c",node="a",vip="w"}', values: 1x15 }
      - { series: 'chinthe_vip_active{cluster="c",node="b",vip="w"}', values: 0x15 }
      - { series: 'chinthe_vip_vacant{cluster="c",node="b",vip="w"}', values: 0x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheVipNoHolder",vip="v"}', value: 1 }
  - name: a VIP that an operator has removed is quiet
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}', values: 1 1 stale }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: []
  - name: a foreign machine answers beside the holder, or instead of one
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="vip_used_elsewhere",subject="v"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="vip_used_elsewhere",subject="w"}', values: 1x15 }
      - { series: 'chinthe_vip_active{cluster="c",node="a",vip="v"}', values: 1x15 }
      - { series: 'chinthe_vip_active{cluster="c",node="a",vip="w"}', values: 0x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheVipUsedElsewhere",vip="v"}', value: 1 }
          - { labels: '{alertname="ChintheVipUsedElsewhere",vip="w"}', value: 1 }
          - { labels: '{alertname="ChintheVipNoHolder",vip="w"}', value: 1 }
  - name: no node reaches a service through its VIP
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_vip_path_up{cluster="c",node="a",vip="v",service="s"}', values: 0x15 }
      - { series: 'chinthe_outage{cluster="c",node="a",vip="v",service="s",cause="port_closed"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheVipUnreachable",vip="v",service="s"}', value: 1 }
  - name: a path that fails from one node only is a warning
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_vip_path_up{cluster="c",node="a",vip="v",service="s"}', values: 0x15 }
      - { series: 'chinthe_vip_path_up{cluster="c",node="b",vip="v",service="s"}', values: 1x15 }
      - { series: 'chinthe_service_up{cluster="c",node="a",service="s"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="path_fails",subject="s",unreachable="b"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChinthePathFails",node="b",service="s"}', value: 1 }
  - name: a tracked check flaps
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_vip_track_weight{cluster="c",node="a",vip="v",kind="check",tracked="k"}', values: 0x15 }
      - { series: 'chinthe_check_up{cluster="c",node="a",check="k"}', values: 1 0 1 0 1 0 1 }
      - { series: 'chinthe_check_up{cluster="c",node="a",check="untracked"}', values: 1 0 1 0 1 0 1 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheCheckFlapping",node="a",vip="v",check="k"}', value: 1 }
  - name: five takeovers in ten minutes
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_vip_transitions_total{cluster="c",node="a",vip="v",to="active"}', values: 0+0.5x15 }
      - { series: 'chinthe_config_reloads_total{cluster="c",node="a",result="success"}', values: 0x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="ChintheVipFlapping",vip="v"}', value: 1 }
  - name: takeovers that reloads explain are quiet
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_vip_transitions_total{cluster="c",node="a",vip="v",to="active"}', values: 0+0.5x15 }
      - { series: 'chinthe_config_reloads_total{cluster="c",node="a",result="success"}', values: 0+0.5x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
  - name: no node has a backend of a service
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_service_up{cluster="c",node="a",service="s"}', values: 0x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="service_without_backend",subject="s"}', values: 1x15 }
      - { series: 'chinthe_outage{cluster="c",node="a",service="s",cause="no_backend"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheServiceEmpty",service="s"}', value: 1 }
  - name: clients that a former holder has turned away are no outage any more
    interval: 15s
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x20 }
      - { series: 'chinthe_service_up{cluster="c",node="a",service="s"}', values: 0x20 }
      - { series: 'chinthe_service_up{cluster="c",node="b",service="s"}', values: 1x20 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="service_without_backend",subject="s"}', values: 1x20 }
      - { series: 'chinthe_service_connections_rejected_total{cluster="c",node="a",service="s",reason="no_backend"}', values: 0 7x19 }
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
  - name: clients wait for a failing primary beside a healthy backup
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_service_up{cluster="c",node="a",service="s"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="service_without_backend",subject="s"}', values: 1x15 }
      - { series: 'chinthe_outage{cluster="c",node="a",service="s",cause="no_backend"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheServiceEmpty",service="s"}', value: 1 }
  - name: a service that is down for another reason blames no backend
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_service_up{cluster="c",node="a",service="s"}', values: 0x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: []
  - name: a backup that alone does not reach the only backend is a warning
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_service_up{cluster="c",node="a",service="s"}', values: 0x15 }
      - { series: 'chinthe_service_up{cluster="c",node="b",service="s"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="service_without_backend",subject="s"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="backend_down",subject="s/b1"}', values: 1x15 }
      - { series: 'chinthe_backend_check_up{cluster="c",node="a",service="s",backend="b1"}', values: 0x15 }
      - { series: 'chinthe_backend_check_up{cluster="c",node="b",service="s",backend="b1"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheBackendUnreachable",node="a",service="s",backend="b1"}', value: 1 }
  - name: an overloaded backend fails the checks of a node now and then
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="backend_down",subject="s/b1"}', values: 1 1 1 1 stale 1 1 1 1 }
      - { series: 'chinthe_backend_check_up{cluster="c",node="b",service="s",backend="b1"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples: []
  - name: each backend that is down has its alert
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="backend_down",subject="s/b1"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="backend_down",subject="s/b2"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheBackendDown",service="s",backend="b1"}', value: 1 }
          - { labels: '{alertname="ChintheBackendDown",service="s",backend="b2"}', value: 1 }
  - name: servers behind a name are down
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_backend_check_up{cluster="c",node="a",service="s",backend="b1"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="backend_down",subject="s/b1"}', values: 2x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheBackendDown",service="s",backend="b1"}', value: 1 }
  - name: the only backend is silent
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_outage{cluster="c",node="a",service="s",cause="silent_backends"}', values: 1x15 }
      - { series: 'chinthe_backend_silent{cluster="c",node="a",service="s",backend="b1"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="service_without_backend",subject="s"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="backend_refuses",subject="s/b1"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheServiceSilent",service="s"}', value: 1 }
          - { labels: '{alertname="ChintheBackendSilent",service="s",backend="b1"}', value: 1 }
  - name: a backend passes its check and refuses clients
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_backend_connections_total{cluster="c",node="a",service="s",backend="b1"}', values: 0x15 }
      - { series: 'chinthe_backend_connect_failures_total{cluster="c",node="a",service="s",backend="b1"}', values: 0+5x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheBackendRefuses",service="s",backend="b1"}', value: 1 }
  - name: a node reports a backend that refuses its rare clients
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="backend_refuses",subject="s/b1"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheBackendRefuses",service="s",backend="b1"}', value: 1 }
  - name: one burst of refused connects is quiet
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_backend_connections_total{cluster="c",node="a",service="s",backend="b1"}', values: 0x15 }
      - { series: 'chinthe_backend_connect_failures_total{cluster="c",node="a",service="s",backend="b1"}', values: 0 500x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
  - name: a backend goes down every minute
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_backend_transitions_total{cluster="c",node="a",service="s",backend="b1",to="down"}', values: 0+1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="ChintheBackendFlapping",service="s",backend="b1"}', value: 1 }
  - name: a name does not resolve
    interval: 1m
    input_series:
      - { series: 'chinthe_build_info{cluster="c",node="a"}', values: 1x15 }
      - { series: 'chinthe_node_problems{cluster="c",node="a",kind="lookup_fails",subject="s/b1"}', values: 1x15 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ChintheLookupFails",service="s",backend="b1"}', value: 1 }
  - name: the description names the object, and the summary does not
    interval: 1m
    input_series:
      - { series: 'chinthe_member_up{cluster="shop",node="ha1",member="ha3"}', values: 0x5 }
    alert_rule_test:
      - alertname: ChintheNodeDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: shop, node: ha3 }
            exp_annotations:
              summary: A node is down.
              description: ha3 of shop is down. No node that Prometheus reaches gets messages from it.
              runbook_url: RUNBOOK.md#chinthe-node-down
              dashboard_url: /d/chinthe-cluster?var-cluster=shop
