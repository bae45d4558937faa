# Alert rules for Prometheus. `critical`: connections fail now, or soon will. `warning`: look at it today.
# Each `description` says what to do. The rules expect the job names of prometheus.yaml.
groups:
  # These cover every condition that a daemon raises. An agent's own gauge counts too, because it may have no server.
  - name: clustermesh-conditions
    rules:
      - alert: ClustermeshCriticalCondition
        expr: max by (code) (clustermesh_server_conditions{severity="critical"} or clustermesh_node_conditions{severity="critical"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The mesh has the condition {{ $labels.code }}"
          description: "`clustermesh status` names object, cause and remedy. See docs/reference/conditions.md#{{ $labels.code }}."
      - alert: ClustermeshErrorCondition
        expr: max by (code) (clustermesh_server_conditions{severity="error"} or clustermesh_node_conditions{severity="error"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The mesh has the condition {{ $labels.code }}"
          description: "`clustermesh status` names object, cause and remedy. See docs/reference/conditions.md#{{ $labels.code }}."
      - alert: ClustermeshWarningCondition
        expr: max by (code) (clustermesh_server_conditions{severity="warning"} or clustermesh_node_conditions{severity="warning"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The mesh has the condition {{ $labels.code }}"
          description: "`clustermesh status` names object, cause and remedy. See docs/reference/conditions.md#{{ $labels.code }}."

  - name: clustermesh-server
    rules:
      - alert: ClustermeshServerDown
        expr: up{job="clustermesh-server"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The server on {{ $labels.instance }} does not answer"
          description: "Traffic goes on, but with fewer than half of the replicas nothing can be changed. `clustermesh status` shows the replicas."
      - alert: ClustermeshStoreAlarm
        expr: clustermesh_server_alarms > 0
        labels: {severity: critical}
        annotations:
          summary: "The store has raised an alarm"
          description: "It may refuse writes. `clustermesh alarm list` says why, and what to do."
      - alert: ClustermeshStoreNearlyFull
        expr: clustermesh_server_data_bytes / (clustermesh_server_data_quota_bytes > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The store on {{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota"
          description: "At 100 % it refuses writes. See docs/operations/store.md for quota and compaction."
      - alert: ClustermeshStoreCompactsEarly
        expr: increase(clustermesh_server_early_compactions_total[30m]) > 3
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The store on {{ $labels.instance }} keeps dropping history for lack of space"
          description: "Slow agents and peers must list all records again. Find the busy peer by its rate of changed records, or raise quota_bytes."
      - alert: ClustermeshIdentitiesNearlyExhausted
        expr: (clustermesh_server_identities_allocated + clustermesh_server_identities_quarantined) / (clustermesh_server_identities_limit > 0) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the identities are taken"
          description: "Soon the largest namespace starts no pod with new labels. See Identities in docs/reference/limits.md."
      - alert: ClustermeshPodCidrsNearlyExhausted
        expr: clustermesh_server_pod_cidrs_allocated / (clustermesh_server_pod_cidrs_limit > 0) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Nodes have {{ $value | humanizePercentage }} of the pod CIDRs"
          description: "At 100 % no node or VM can join. See Pod CIDRs in docs/reference/limits.md."
      - alert: ClustermeshStoreDiskLow
        expr: clustermesh_server_disk_free_bytes < clustermesh_server_disk_needed_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of the store on {{ $labels.instance }} has {{ $value | humanize1024 }}B left"
          description: "Log and snapshots may need more than that. Make room on the data's disk."
      - alert: ClustermeshSnapshotsFail
        expr: increase(clustermesh_server_snapshot_failures_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The server on {{ $labels.instance }} cannot write snapshots"
          description: "Its log grows until it can. The server's log says why."
      - alert: ClustermeshPeerNotSynced
        expr: clustermesh_server_peer_synced == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} is not in step"
          description: "Nodes use what was known last. `clustermesh status` shows the error of the connection."
      - alert: ClustermeshPeerRecordsRefused
        expr: increase(clustermesh_server_peer_records_refused_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Records of cluster {{ $labels.cluster }} are refused: {{ $labels.reason }}"
          description: "What they describe is not reached from this cluster. The server's log names them."
      - alert: ClustermeshControllerFails
        expr: increase(clustermesh_server_controllers_failures_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "Controller {{ $labels.controller }} fails again and again"
          description: "Services may lack backends. The server's log says why."

  - name: clustermesh-node
    rules:
      - alert: ClustermeshNodeDown
        expr: up{job="clustermesh-node"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The agent on {{ $labels.instance }} does not answer"
          description: "The kernel goes on forwarding, but learns nothing new, and no pod can start there."
      - alert: ClustermeshNodeBehind
        # Changes that are two minutes old; the second part is the node's own cluster, which is no peer.
        expr: |
          clustermesh_node_applied_revision
            < on (source) group_left () max by (source) (
              label_replace(clustermesh_server_peer_revision offset 2m, "source", "$1", "cluster", "(.+)"))
          or
          (clustermesh_node_applied_revision
            unless on (source) label_replace(clustermesh_server_peer_revision, "source", "$1", "cluster", "(.+)"))
            < on () group_left () max(clustermesh_server_revision offset 2m)
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not applied the changes of cluster {{ $labels.source }}"
          description: "New pods and services may not be reached from there. The log of clustermesh-node says why."
      - alert: ClustermeshKernelMapsFail
        expr: increase(clustermesh_node_map_failures_total[10m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write the eBPF map {{ $labels.map }}"
          description: "The kernel lacks what the map should hold. The log of clustermesh-node names the error."
      - alert: ClustermeshMapFillsUp
        expr: clustermesh_node_map_usage_percent > 80
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The eBPF map {{ $labels.map }} of {{ $labels.instance }} is {{ $value }} % full"
          description: "docs/reference/limits.md says what fills it, and what is refused then."
      - alert: ClustermeshNotInForce
        expr: max by (reason) (clustermesh_node_problems) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nodes refuse, retain or do not enforce objects: {{ $labels.reason }}"
          description: "`clustermesh status` names the nodes and the objects."
      - alert: ClustermeshPodsCannotStart
        expr: sum by (instance, code) (increase(clustermesh_node_cni_calls_total{command="ADD", code!="0"}[10m])) > 3
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Pods on {{ $labels.instance }} get no network: CNI error {{ $labels.code }}"
          description: "`kubectl describe pod` and the log of clustermesh-node show the reason."
      - alert: ClustermeshPoliciesTooLarge
        expr: clustermesh_node_policies_too_large > 0 or egress_too_large > 0
        labels: {severity: critical}
        annotations:
          summary: "Policies for {{ $value }} identities find no room on {{ $labels.instance }}"
          description: "Their pods get and send nothing. Use fewer or wider rules; the log names the policies."
      - alert: ClustermeshNoMasquerading
        expr: clustermesh_node_masquerade_fault == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Pods on {{ $labels.instance }} may not reach outside networks"
          description: "The agent cannot install its netfilter rules. Its log says why."
      - alert: ClustermeshTracingPoliciesNotInForce
        expr: clustermesh_node_runtime_fault == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Pods on {{ $labels.instance }} are not traced, or lack TracingPolicies"
          description: "`clustermesh status` says why."
      - alert: ClustermeshNoNames
        expr: clustermesh_node_dns_fault == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} answers no DNS queries of pods"
          description: "Another program has the port. Free it, or set `dns.port`."
      - alert: ClustermeshEncryptionFault
        expr: clustermesh_node_encryption_fault == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Encryption on {{ $labels.instance }} has a fault"
          description: "`clustermesh encryption status` on that machine says more."
      - alert: ClustermeshUnderlayUnusable
        expr: clustermesh_node_underlay_unusable == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot use its network devices or addresses as they are"
          description: "Traffic goes by what they were before. The log of clustermesh-node names the device."
      - alert: ClustermeshNodeDead
        expr: count by (cluster, node) (clustermesh_node_dead_nodes == 1) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.cluster }}/{{ $labels.node }} does not answer {{ $value }} nodes"
          description: "Its backends get no new connections from them. Check that machine, and the network to it."
      - alert: ClustermeshPathLosesPackets
        expr: clustermesh_node_path_black_hole == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Large packets from {{ $labels.instance }} to node {{ $labels.cluster }}/{{ $labels.node }} vanish"
          description: "A device between them has a smaller MTU and does not say so. Smaller packets are used meanwhile."
      - alert: ClustermeshEgressGatewayFault
        expr: egress_gateway_fault == 1 or egress_policies_without_gateway > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Selected pods do not reach outside networks by their egress gateway ({{ $labels.instance }})"
          description: "`clustermesh egress status` shows the gateways of each policy."
      - alert: ClustermeshPacketsDropped
        expr: sum by (instance, reason) (rate(clustermesh_node_dropped_packets_total{reason!~"policy-.*"}[5m])) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops {{ $value | humanize }} packets a second: {{ $labels.reason }}"
          description: "`clustermesh flows --dropped` names who sends them."
      - alert: ClustermeshFlowsLost
        expr: rate(clustermesh_node_lost_flows_total[5m]) > 100
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} loses {{ $value | humanize }} flow records a second"
          description: "Traffic is not affected, but `clustermesh flows` lacks them. The agent needs more processor time."
      - alert: ClustermeshFlowsRefused
        expr: increase(clustermesh_node_sent_flows_total{outcome="refused"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The OpenTelemetry collector refuses flows of {{ $labels.instance }}"
          description: "They are not sent again. The logs of clustermesh-node and of the collector say why."
      - alert: ClustermeshWarnings
        expr: clustermesh_node_warnings > 0 or clustermesh_node_chaining_faults > 0 or clustermesh_node_encryption_warnings > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has something to look at"
          description: "`clustermesh-node status` on that machine says what."

  - name: clustermesh-certificates
    rules:
      - alert: ClustermeshCertificateEndsSoon
        # One that has been there for four days is none of those that programs renew every day.
        expr: |
          clustermesh_certificate_end_seconds - time() < 7 * 86400
            and clustermesh_certificate_end_seconds == clustermesh_certificate_end_seconds offset 4d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: "Issue it anew before that. Programs take a changed file without a restart."
      - alert: ClustermeshCertificateEnds
        expr: clustermesh_certificate_end_seconds - time() < 4 * 3600
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: "After that nobody takes connections from there. If programs renew it, their log says why they did not."
      - alert: ClustermeshSpiffeFilesRefused
        expr: clustermesh_server_spiffe_files_refused == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its CA or its JWT key for SVIDs"
          description: "The server's log says why. It signs with its previous keys until it restarts."
      - alert: ClustermeshSpiffeCaEndsSoon
        expr: (clustermesh_server_spiffe_ca_end_seconds > 0) - time() < 86400
        labels: {severity: warning}
        annotations:
          summary: "The CA of SVIDs on {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: "Replace it before that. No SVID outlasts it."
      - alert: ClustermeshSpiffeCannotSign
        expr: rate(clustermesh_server_spiffe_refused_total{reason=~"no-key|unpublished-root|expired-root"}[5m]) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} signs no SVIDs: {{ $labels.reason }}"
          description: "New pods get none, and those of running pods will expire. The server's log says why."

  - name: clustermesh-kubernetes
    rules:
      - alert: ClustermeshKubernetesObjectsRefused
        expr: increase(clustermesh_kubernetes_refused_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The mesh refuses objects of Kubernetes"
          description: "Other clusters do not see them. The log of clustermesh-kubernetes names them."
