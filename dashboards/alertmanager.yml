# A configuration of Alertmanager for the alerts of rules.yml. Add your mail, chat or pager to the
# receiver. If you have a configuration already, copy the route below your own one, with
# `matchers: [alertname =~ "Chinthe.+"]`, and copy the inhibitions.
route:
  receiver: chinthe
  # One notification lists all nodes, VIPs or backends of a cluster that have the same alert.
  group_by: [cluster, alertname, kind]
  group_wait: 30s
  # The outage of a second service or VIP joins the group of the first one, and waits for this time.
  group_interval: 30s

receivers:
  - name: chinthe

# A cause inhibits its consequences only for the same service, VIP or node. Alertmanager takes a
# label that both alerts lack as equal, so each source has all labels of its `equal`.
inhibit_rules:
  # The same service
  - source_matchers: [alertname = ChintheServiceEmpty]
    target_matchers: ['alertname =~ "Chinthe(BackendDown|BackendRefuses|ServiceLimitNear|VipUnreachable|PathFails)"']
    equal: [cluster, service]
  - source_matchers: [alertname = ChintheServiceSilent]
    target_matchers: [alertname = ChintheBackendSilent]
    equal: [cluster, service]
  - source_matchers: [alertname = ChintheConnectionLimit, 'service != ""']
    target_matchers: ['alertname =~ "Chinthe(ServiceLimitNear|VipUnreachable|PathFails)"']
    equal: [cluster, service]
  - source_matchers: [alertname = ChintheVipUnreachable]
    target_matchers: [alertname = ChinthePathFails]
    equal: [cluster, service]

  # The same backend
  - source_matchers: [alertname = ChintheLookupFails]
    target_matchers: ['alertname =~ "Chinthe(BackendDown|BackendUnreachable)"']
    equal: [cluster, service, backend]
  - source_matchers: ['alertname =~ "Chinthe(BackendDown|BackendFlapping)"']
    target_matchers: ['alertname =~ "Chinthe(BackendRefuses|BackendSilent)"']
    equal: [cluster, service, backend]

  # The same VIP
  - source_matchers: [alertname = ChintheVipTwoHolders]
    target_matchers: ['alertname =~ "Chinthe(VipUsedElsewhere|VipUnreachable|VipNoSpare)"']
    equal: [cluster, vip]
  - source_matchers: [alertname = ChintheVipUsedElsewhere]
    target_matchers: ['alertname =~ "Chinthe(VipNoHolder|VipUnreachable|PathFails|VipFlapping)"']
    equal: [cluster, vip]
  - source_matchers: ['alertname =~ "Chinthe(VipNoHolder|VipUnreachable)"']
    target_matchers: ['alertname =~ "Chinthe(PathFails|VipFlapping|VipNoSpare)"']
    equal: [cluster, vip]
  - source_matchers: [alertname = ChintheCheckFlapping]
    target_matchers: [alertname = ChintheVipFlapping]
    equal: [cluster, vip]

  # The same node
  - source_matchers: [alertname = ChinthePeerRefused]
    target_matchers: [alertname = ChintheNetworkSplit]
    equal: [cluster, node]
  - source_matchers: [alertname = ChintheNetworkSplit]
    target_matchers: ['alertname =~ "Chinthe(BackendUnreachable|PathFails)"']
    equal: [cluster, node]
  - source_matchers: ['alertname =~ "Chinthe(PeerRefused|NetworkSplit)"']
    target_matchers: [alertname = ChintheProblem, 'kind =~ "clients_unreachable|node_not_ready"']
    equal: [cluster, node]
  - source_matchers: [alertname = ChintheProblem, 'kind =~ "forwarding_missing|listener_missing"']
    target_matchers: [alertname = ChintheProblem, kind = node_not_ready]
    equal: [cluster, node]
  - source_matchers: [alertname = ChintheProblem, kind = reload_refused]
    target_matchers: [alertname = ChintheConfigDiffers]
    equal: [cluster, node]
  - source_matchers: [alertname = ChintheConnectionLimit]
    target_matchers: [alertname = ChintheLimitNear]
    equal: [cluster, node]
  - source_matchers: [alertname = ChintheConnectionLimit]
    target_matchers: [alertname = ChintheProblem, 'kind =~ "connection_limit|port_full"']
    equal: [cluster, node]
  - source_matchers: [alertname = ChintheNodeRestarts]
    target_matchers: [alertname = ChintheNodeNotScraped]
    equal: [cluster, node]
