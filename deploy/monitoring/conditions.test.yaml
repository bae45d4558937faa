# promtool test rules conditions.test.yaml
# `max_over_time` finds every alert that has fired at any time.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  # Three replicas make one alert, which ends with the condition.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="service-unusable", object="service shop/web"}', values: "1x4 stale"}
      - {series: 'clustermesh_server_condition_objects{instance="r2", code="service-unusable", object="service shop/web"}', values: "1x4 stale"}
      - {series: 'clustermesh_server_condition_objects{instance="r3", code="service-unusable", object="service shop/web"}', values: "1x4 stale"}
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="evacuated", object="cluster b"}', values: "1x20"}
    promql_expr_test:
      - expr: count by (alertname, object) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="ClustermeshServiceUnusable", object="service shop/web"}', value: 1}
    alert_rule_test:
      - {alertname: ClustermeshServiceUnusable, eval_time: 6m, exp_alerts: []}

  # Server and agents make one alert, also while the fault spreads.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="dns-not-listening", nodes="n1"}', values: "1x2 stale"}
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="dns-not-listening", nodes="n1, n2, n3", remedy="set dns.port"}', values: "_x3 1x9"}
      - {series: 'clustermesh_node_conditions{instance="n1", code="dns-not-listening"}', values: "1x9"}
      - {series: 'clustermesh_node_conditions{instance="n2", code="dns-not-listening"}', values: "1x9"}
      - {series: 'clustermesh_node_conditions{instance="n3", code="dns-not-listening"}', values: "1x9"}
    promql_expr_test:
      - expr: count by (alertname, object) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="ClustermeshNoNames"}', value: 1}
    alert_rule_test:
      - alertname: ClustermeshNoNames
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, code: dns-not-listening}
            exp_annotations:
              summary: "dns-not-listening [n1, n2, n3]"
              description: "Remedy: set dns.port. `clustermesh status` names the cause."
              runbook_url: "docs/reference/conditions.md#dns-not-listening"

  # A WAN cut pages once. Another peer is a cause of its own.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="peer-cut-off", object="peer b"}', values: "1x20"}
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="peer-disconnected", object="peer b"}', values: "1x20"}
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="service-stranded", object="service shop/web"}', values: "1x20"}
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="service-stranded", object="service shop/db"}', values: "1x20"}
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="peer-disconnected", object="peer c"}', values: "1x20"}
      - {series: 'clustermesh_server_conditions{code="peer-cut-off"}', values: "1x9"}
      - {series: 'clustermesh_server_peer_synced{cluster="b"}', values: "0x9"}
      - {series: 'clustermesh_node_dead_nodes{instance="n1", cluster="b", node="b1"}', values: "1x9"}
    promql_expr_test:
      - expr: count by (alertname, object) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="ClustermeshPeerCutOff", object="peer b"}', value: 1}
          - {labels: '{alertname="ClustermeshPeerNotSynced", object="peer c"}', value: 1}

  # A consequence that lasts becomes a warning.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="wireguard-fails", nodes="n1"}', values: "1x20"}
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="peer-cut-off", object="peer b"}', values: "1x20"}
    promql_expr_test:
      - expr: count by (alertname, object) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="ClustermeshEncryptionFault"}', value: 1}
          - {labels: '{alertname="ClustermeshConsequence"}', value: 1}

  # A consequence that outlasts its cause pages.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="wireguard-fails", nodes="n1"}', values: "1x2 stale"}
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="peer-cut-off", object="peer b"}', values: "1x20"}
    promql_expr_test:
      - expr: count by (alertname, object) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="ClustermeshEncryptionFault"}', value: 1}
          - {labels: '{alertname="ClustermeshPeerCutOff", object="peer b"}', value: 1}

  # One replica is cut off, and the others have a quorum.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="no-quorum", object="store"}', values: "1x20"}
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="peer-disconnected", object="peer b"}', values: "1x20"}
      - {series: 'clustermesh_server_revision{instance="r1"}', values: "5x9"}
      - {series: 'clustermesh_server_revision{instance="r2"}', values: "5x9"}
      - {series: 'clustermesh_server_revision{instance="r3"}', values: "5x9"}
    promql_expr_test:
      - expr: count by (alertname, object) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 8m
        exp_samples: []

  # Two replicas are down.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="no-quorum", object="store"}', values: "1x20"}
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="peer-disconnected", object="peer b"}', values: "1x20"}
      - {series: 'clustermesh_server_revision{instance="r1"}', values: "5x9"}
      - {series: 'up{job="clustermesh-server", instance="r2"}', values: "0x9"}
      - {series: 'up{job="clustermesh-server", instance="r3"}', values: "0x9"}
    promql_expr_test:
      - expr: count by (alertname, object) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="ClustermeshNoQuorum", object="store"}', value: 1}

  # All servers are down, and an agent has a fault of its own.
  - interval: 1m
    input_series:
      - {series: 'up{job="clustermesh-server", instance="r1"}', values: "0x9"}
      - {series: 'up{job="clustermesh-server", instance="r2"}', values: "0x9"}
      - {series: 'up{job="clustermesh-server", instance="r3"}', values: "0x9"}
      - {series: 'clustermesh_node_conditions{instance="n1", code="session-lost"}', values: "1x9"}
      - {series: 'clustermesh_node_conditions{instance="n1", code="forwarder-down"}', values: "1x9"}
    promql_expr_test:
      - expr: count by (alertname, object) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="ClustermeshServerDown"}', value: 1}
          - {labels: '{alertname="ClustermeshCriticalCondition"}', value: 1}

  # Many agents are down.
  - interval: 1m
    input_series:
      - {series: 'up{job="clustermesh-node", instance="n1"}', values: "0x9"}
      - {series: 'up{job="clustermesh-node", instance="n2"}', values: "0x9"}
      - {series: 'up{job="clustermesh-node", instance="n3"}', values: "0x9"}
    promql_expr_test:
      - expr: count by (alertname, object) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="ClustermeshNodeDown"}', value: 1}

  # A rollout restarts one after the other.
  - interval: 1m
    input_series:
      - {series: 'up{job="clustermesh-node", instance="n1"}', values: "0 0 1x7"}
      - {series: 'up{job="clustermesh-node", instance="n2"}', values: "1 1 0 0 1x5"}
      - {series: 'up{job="clustermesh-node", instance="n3"}', values: "1x3 0 0 1x3"}
    promql_expr_test:
      - expr: count by (alertname, object) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 8m
        exp_samples: []

  # A later release has more codes.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="of-tomorrow", object="peer b"}', values: "1x20"}
    promql_expr_test:
      - expr: count by (alertname, object) (max_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="ClustermeshUnknownCondition", object="peer b"}', value: 1}

  # The server speaks for n1, but not for n2.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_conditions{code="agent-disconnected"}', values: "1x9"}
      - {series: 'clustermesh_node_conditions{instance="n1", code="service-refuses"}', values: "1x9"}
      - {series: 'clustermesh_node_conditions{instance="n2", code="session-lost"}', values: "1x9"}
      - {series: 'clustermesh_node_conditions{instance="n2", code="underlay-unusable"}', values: "1x9"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="ClustermeshUnderlayUnusable"}', value: 1}
