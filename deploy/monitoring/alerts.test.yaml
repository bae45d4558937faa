# promtool test rules alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  # One condition makes one alert, however many daemons count it, and the alert ends with it.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_conditions{instance="r1", code="service-unusable", severity="critical"}', values: "1x4 0x4"}
      - {series: 'clustermesh_server_conditions{instance="r2", code="service-unusable", severity="critical"}', values: "1x4 0x4"}
      - {series: 'clustermesh_server_conditions{instance="r1", code="evacuated", severity="warning"}', values: "1x9"}
    alert_rule_test:
      - alertname: ClustermeshCriticalCondition
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, code: service-unusable}
            exp_annotations:
              summary: The mesh has the condition service-unusable
              description: "`clustermesh status` names object, cause and remedy. See docs/reference/conditions.md#service-unusable."
      - {alertname: ClustermeshCriticalCondition, eval_time: 6m, exp_alerts: []}
      - {alertname: ClustermeshWarningCondition, eval_time: 6m, exp_alerts: []}

  # Who follows with a delay of less than two minutes is not behind; who stands still is.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_server_peer_revision{cluster="west"}', values: "0+10x20"}
      - {series: 'clustermesh_server_revision', values: "100+10x20"}
      - {series: 'clustermesh_node_applied_revision{instance="n1", source="west"}', values: "0+10x20"}
      - {series: 'clustermesh_node_applied_revision{instance="n1", source="east"}', values: "90+10x20"}
      - {series: 'clustermesh_node_applied_revision{instance="n2", source="west"}', values: "0+10x5 50x15"}
      - {series: 'clustermesh_node_applied_revision{instance="n2", source="east"}', values: "100+10x5 150x15"}
    alert_rule_test:
      - {alertname: ClustermeshNodeBehind, eval_time: 6m, exp_alerts: []}
      - alertname: ClustermeshNodeBehind
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: n2, source: west}
            exp_annotations:
              summary: n2 has not applied the changes of cluster west
              description: "New pods and services may not be reached from there. The log of clustermesh-node says why."
          - exp_labels: {severity: warning, instance: n2, source: east}
            exp_annotations:
              summary: n2 has not applied the changes of cluster east
              description: "New pods and services may not be reached from there. The log of clustermesh-node says why."

  - interval: 1m
    input_series:
      - {series: 'clustermesh_node_dropped_packets_total{instance="n1", reason="no-route"}', values: "0+6000x30"}
      - {series: 'clustermesh_node_dropped_packets_total{instance="n1", reason="policy-denied"}', values: "0+6000x30"}
    alert_rule_test:
      - alertname: ClustermeshPacketsDropped
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, reason: no-route}
            exp_annotations:
              summary: "n1 drops 100 packets a second: no-route"
              description: "`clustermesh flows --dropped` names who sends them."

  - interval: 1m
    input_series:
      - {series: 'clustermesh_node_map_usage_percent{instance="n1", map="backends"}', values: "100x20"}
      - {series: 'clustermesh_node_map_usage_percent{instance="n1", map="frontends"}', values: "3x20"}
      - {series: 'clustermesh_node_problems{instance="n1", reason="map-full"}', values: "2x20"}
    alert_rule_test:
      - alertname: ClustermeshMapFillsUp
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, map: backends}
            exp_annotations:
              summary: "The eBPF map backends of n1 is 100 % full"
              description: "docs/reference/limits.md says what fills it, and what is refused then."
      - alertname: ClustermeshNotInForce
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, reason: map-full}
            exp_annotations:
              summary: "Nodes refuse, retain or do not enforce objects: map-full"
              description: "`clustermesh status` names the nodes and the objects."

  # A burst is no reason to wake anybody.
  - interval: 1m
    input_series:
      - {series: 'clustermesh_node_lost_flows_total{instance="n1"}', values: "0+60000x40"}
      - {series: 'clustermesh_node_lost_flows_total{instance="n2"}', values: "0+60000x5 300000x35"}
    alert_rule_test:
      - alertname: ClustermeshFlowsLost
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations:
              summary: "n1 loses 1k flow records a second"
              description: "Traffic is not affected, but `clustermesh flows` lacks them. The agent needs more processor time."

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
      - {series: 'clustermesh_server_alarms{instance="r1"}', values: "1x60"}
      - {series: 'clustermesh_server_alarms{instance="r2"}', values: "0x60"}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="ClustermeshStoreAlarm", instance="r1"}', value: 1}
          - {labels: '{alertname="ClustermeshStoreNearlyFull", instance="r1"}', value: 1}
          - {labels: '{alertname="ClustermeshStoreCompactsEarly", instance="r1"}', value: 1}
          - {labels: '{alertname="ClustermeshPodCidrsNearlyExhausted", instance="r1"}', value: 1}
