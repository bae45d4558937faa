# promtool test rules alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  # The server decides which nodes are behind, and the alert waits three more minutes.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="node-behind", nodes="n2"}', values: "_x5 1x15"}
    alert_rule_test:
      - {alertname: ClustermeshNodeBehind, eval_time: 6m, exp_alerts: []}
    promql_expr_test:
      - expr: count by (nodes) (clustermesh:conditions:nodes and on (code) ALERTS{alertname="ClustermeshNodeBehind", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{nodes="n2"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'clustermesh_node_dropped_packets_total{instance="n1", reason="no-route"}', values: "0+6000x30"}
      - {series: 'clustermesh_node_dropped_packets_total{instance="n1", reason="policy-denied"}', values: "0+6000x30"}
    alert_rule_test:
      - alertname: ClustermeshPacketsDropped
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, reason: no-route}
            exp_annotations:
              summary: "Nodes drop 100 packets a second: no-route [n1]"
              description: "`clustermesh flows --dropped` names who sends them."
              runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"

  - interval: 1m
    input_series:
      - {series: 'clustermesh_node_map_usage_percent{instance="n1", map="backends"}', values: "100x20"}
      - {series: 'clustermesh_node_map_usage_percent{instance="n1", map="frontends"}', values: "3x20"}
      - {series: 'clustermesh_node_conditions{instance="n1", code="map-full"}', values: "2x20"}
    alert_rule_test:
      - alertname: ClustermeshMapFillsUp
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, map: backends}
            exp_annotations:
              summary: "The eBPF map backends is 100 % full [n1]"
              description: "docs/reference/limits.md says what fills it, and what is refused then."
              runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
    promql_expr_test:
      - expr: count by (code) (ALERTS{alertname="ClustermeshNotInForce", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{code="map-full"}', value: 1}]

  # A burst is no reason to wake anybody.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_node_lost_flows_total{instance="n1"}', values: "0+60000x40"}
      - {series: 'clustermesh_node_lost_flows_total{instance="n2"}', values: "0+60000x5 300000x35"}
    alert_rule_test:
      - alertname: ClustermeshFlowsLost
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Nodes lose 1k flow records a second [n1]"
              description: "Traffic is not affected, but `clustermesh flows` lacks them. The agent needs more processor time."
              runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"

  # Quarantined identities count. A follower's gauges are 0.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_identities_allocated{instance="r1"}', values: "10x10"}
      - {series: 'clustermesh_server_identities_quarantined{instance="r1"}', values: "75x10"}
      - {series: 'clustermesh_server_identities_limit{instance="r1"}', values: "100x10"}
      - {series: 'clustermesh_server_identities_allocated{instance="r2"}', values: "0x10"}
      - {series: 'clustermesh_server_identities_quarantined{instance="r2"}', values: "0x10"}
      - {series: 'clustermesh_server_identities_limit{instance="r2"}', values: "0x10"}
    alert_rule_test:
      - alertname: ClustermeshIdentitiesNearlyExhausted
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, instance: r1}
            exp_annotations:
              summary: 85% of the identities are taken
              description: "Soon the largest namespace starts no pod with new labels. See Identities in docs/reference/limits.md."
              runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"

  # The store and the pod range of r1 fill up, and those of r2 do not.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_data_bytes{instance="r1"}', values: "85x60"}
      - {series: 'clustermesh_server_data_bytes{instance="r2"}', values: "79x60"}
      - {series: 'clustermesh_server_data_quota_bytes{instance="r1"}', values: "100x60"}
      - {series: 'clustermesh_server_data_quota_bytes{instance="r2"}', values: "100x60"}
      - {series: 'clustermesh_server_early_compactions_total{instance="r1"}', values: "0+1x60"}
      - {series: 'clustermesh_server_early_compactions_total{instance="r2"}', values: "9x60"}
      - {series: 'clustermesh_server_pod_cidrs_allocated{instance="r1"}', values: "95x60"}
      - {series: 'clustermesh_server_pod_cidrs_allocated{instance="r2"}', values: "0x60"}
      - {series: 'clustermesh_server_pod_cidrs_limit{instance="r1"}', values: "100x60"}
      - {series: 'clustermesh_server_pod_cidrs_limit{instance="r2"}', values: "0x60"}
      - {series: 'clustermesh_server_condition_objects{instance="r1", code="store-alarm", object="replica r1"}', values: "1x60"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="ClustermeshStoreAlarm"}', value: 1}
          - {labels: '{alertname="ClustermeshStoreNearlyFull"}', value: 1}
          - {labels: '{alertname="ClustermeshStoreCompactsEarly", instance="r1"}', value: 1}
          - {labels: '{alertname="ClustermeshPodCidrsNearlyExhausted", instance="r1"}', value: 1}
