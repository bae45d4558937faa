# Alert rules for Prometheus; see docs/operations/alerts.md. `critical`: connections fail now, or soon will. `warning`: look at it today.
# deploy/monitoring/alerts.yaml links to this file, because Helm reads only files within the chart.
groups:
  - name: clustermesh-server
    rules:
      - record: clustermesh:server_down
        expr: max_over_time(up{job="clustermesh-server"}[2m]) == 0 and up{job="clustermesh-server"} == 0 and up{job="clustermesh-server"} offset 2m == 0
      - alert: ClustermeshServerDown
        # The lost quorum has paged already.
        expr: count(clustermesh:server_down) unless on () ALERTS{alertstate="firing", alertname="ClustermeshNoQuorum"}
        labels: {severity: critical}
        annotations:
          summary: "Servers that do not answer: {{ $value }}{{ range query `topk(5, clustermesh:server_down)` | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "Traffic goes on, but with fewer than half of the replicas nothing can be changed. `clustermesh status` shows the replicas."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - record: clustermesh:store_nearly_full
        expr: clustermesh_server_data_bytes / (clustermesh_server_data_quota_bytes > 0) > 0.8
      - alert: ClustermeshStoreNearlyFull
        expr: max(clustermesh:store_nearly_full)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The store has used {{ $value | humanizePercentage }} of its quota{{ range query `topk(5, clustermesh:store_nearly_full)` | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "At 100 % it refuses writes. See docs/operations/store.md for quota and compaction."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - alert: ClustermeshStoreCompactsEarly
        expr: increase(clustermesh_server_early_compactions_total[30m]) > 3
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The store on {{ $labels.instance }} keeps dropping history for lack of space"
          description: "Slow agents and peers must list all records again. Find the busy peer by its rate of changed records, or raise quota_bytes."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - alert: ClustermeshIdentitiesNearlyExhausted
        expr: (clustermesh_server_identities_allocated + clustermesh_server_identities_quarantined) / (clustermesh_server_identities_limit > 0) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the identities are taken"
          description: "Soon the largest namespace starts no pod with new labels. See Identities in docs/reference/limits.md."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - alert: ClustermeshPodCidrsNearlyExhausted
        expr: clustermesh_server_pod_cidrs_allocated / (clustermesh_server_pod_cidrs_limit > 0) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Nodes have {{ $value | humanizePercentage }} of the pod CIDRs"
          description: "At 100 % no node or VM can join. See Pod CIDRs in docs/reference/limits.md."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - alert: ClustermeshStoreDiskLow
        expr: clustermesh_server_disk_free_bytes < clustermesh_server_disk_needed_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of the store on {{ $labels.instance }} has {{ $value | humanize1024 }}B left"
          description: "Log and snapshots may need more than that. Make room on the data's disk."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - alert: ClustermeshSnapshotsFail
        expr: increase(clustermesh_server_snapshot_failures_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The server on {{ $labels.instance }} cannot write snapshots"
          description: "Its log grows until it can. The server's log says why."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - alert: ClustermeshControllerFails
        expr: increase(clustermesh_server_controllers_failures_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "Controller {{ $labels.controller }} fails again and again"
          description: "Services may lack backends. The server's log says why."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"

  - name: clustermesh-node
    rules:
      # Each agent must be down for two minutes. During a rollout, some agent is down at any time.
      - record: clustermesh:node_down
        expr: max_over_time(up{job="clustermesh-node"}[2m]) == 0 and up{job="clustermesh-node"} == 0 and up{job="clustermesh-node"} offset 2m == 0
      - alert: ClustermeshNodeDown
        expr: count(clustermesh:node_down)
        labels: {severity: critical}
        annotations:
          summary: "Agents that do not answer: {{ $value }}{{ range query `topk(5, clustermesh:node_down)` | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "The kernel goes on forwarding, but learns nothing new, and no pod can start there."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - record: clustermesh:map_fills_up
        expr: clustermesh_node_map_usage_percent > 80
      - alert: ClustermeshMapFillsUp
        expr: max by (map) (clustermesh:map_fills_up)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The eBPF map {{ $labels.map }} is {{ $value }} % full{{ range printf `topk(5, clustermesh:map_fills_up{map=%q})` $labels.map | query | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "docs/reference/limits.md says what fills it, and what is refused then."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - record: clustermesh:pods_cannot_start
        expr: sum by (instance, code) (increase(clustermesh_node_cni_calls_total{command="ADD", code!="0"}[10m])) > 3
      - alert: ClustermeshPodsCannotStart
        expr: sum by (code) (clustermesh:pods_cannot_start)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Pods get no network: CNI error {{ $labels.code }}{{ range printf `topk(5, clustermesh:pods_cannot_start{code=%q})` $labels.code | query | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "`kubectl describe pod` and the log of clustermesh-node show the reason."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - record: clustermesh:packets_dropped
        expr: sum by (instance, reason) (rate(clustermesh_node_dropped_packets_total{reason!~"policy-.*"}[5m])) > 10
      - alert: ClustermeshPacketsDropped
        expr: sum by (reason) (clustermesh:packets_dropped)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Nodes drop {{ $value | humanize }} packets a second: {{ $labels.reason }}{{ range printf `topk(5, clustermesh:packets_dropped{reason=%q})` $labels.reason | query | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "`clustermesh flows --dropped` names who sends them."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - record: clustermesh:flows_lost
        expr: rate(clustermesh_node_lost_flows_total[5m]) > 100
      - alert: ClustermeshFlowsLost
        expr: sum(clustermesh:flows_lost)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Nodes lose {{ $value | humanize }} flow records a second{{ range query `topk(5, clustermesh:flows_lost)` | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "Traffic is not affected, but `clustermesh flows` lacks them. The agent needs more processor time."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - record: clustermesh:flows_refused
        expr: increase(clustermesh_node_sent_flows_total{outcome="refused"}[15m]) > 0
      - alert: ClustermeshFlowsRefused
        expr: sum(clustermesh:flows_refused)
        labels: {severity: warning}
        annotations:
          summary: "The OpenTelemetry collector refuses flows{{ range query `topk(5, clustermesh:flows_refused)` | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "They are not sent again. The logs of clustermesh-node and of the collector say why."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"

  - name: clustermesh-certificates
    rules:
      - record: clustermesh:certificate_ends_soon
        expr: clustermesh_certificate_end_seconds - time() < 7 * 86400 and clustermesh_certificate_end_seconds == clustermesh_certificate_end_seconds offset 4d
      - alert: ClustermeshCertificateEndsSoon
        # One that has been there for four days is none of those that programs renew every day.
        expr: min by (file) (clustermesh:certificate_ends_soon)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} ends in {{ $value | humanizeDuration }}{{ range printf `bottomk(5, clustermesh:certificate_ends_soon{file=%q})` $labels.file | query | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "Issue it anew before that. Programs take a changed file without a restart."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - record: clustermesh:certificate_ends
        expr: clustermesh_certificate_end_seconds - time() < 4 * 3600
      - alert: ClustermeshCertificateEnds
        expr: min by (file) (clustermesh:certificate_ends)
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.file }} ends in {{ $value | humanizeDuration }}{{ range printf `bottomk(5, clustermesh:certificate_ends{file=%q})` $labels.file | query | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "After that nobody takes connections from there. If programs renew it, their log says why they did not."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - record: clustermesh:spiffe_ca_ends_soon
        expr: (clustermesh_server_spiffe_ca_end_seconds > 0) - time() < 86400
      - alert: ClustermeshSpiffeCaEndsSoon
        expr: min(clustermesh:spiffe_ca_ends_soon)
        labels: {severity: warning}
        annotations:
          summary: "The CA of SVIDs ends in {{ $value | humanizeDuration }}{{ range query `bottomk(5, clustermesh:spiffe_ca_ends_soon)` | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "Replace it before that. No SVID outlasts it."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"
      - record: clustermesh:spiffe_cannot_sign
        expr: rate(clustermesh_server_spiffe_refused_total{reason=~"no-key|unpublished-root|expired-root"}[5m]) > 0
      - alert: ClustermeshSpiffeCannotSign
        expr: sum by (reason) (clustermesh:spiffe_cannot_sign)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Servers sign no SVIDs: {{ $labels.reason }}{{ range printf `topk(5, clustermesh:spiffe_cannot_sign{reason=%q})` $labels.reason | query | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "New pods get none, and those of running pods will expire. The server's log says why."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"

  - name: clustermesh-kubernetes
    rules:
      - alert: ClustermeshKubernetesObjectsRefused
        expr: increase(clustermesh_kubernetes_refused_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The mesh refuses objects of Kubernetes"
          description: "Other clusters do not see them. The log of clustermesh-kubernetes names them."
          runbook_url: "docs/reference/conditions.md#alerts-without-a-condition"

  # The rules of a group run in order, and these build on each other.
  - name: clustermesh-conditions
    rules:
      # An agent's own gauge counts only while no server speaks for it. The server leaves out what another condition explains.
      - record: clustermesh:conditions:local
        expr: |
          max by (instance, code) (
            clustermesh_node_conditions > 0 and on (instance) clustermesh_node_conditions{code=~"session-lost|session-refused|session-mismatch"} > 0
            or clustermesh_node_conditions > 0 unless on () clustermesh_server_conditions)

      # The servers' list comes first. A replica that alone has lost the quorum knows nothing of the cluster.
      - record: clustermesh:conditions:all
        expr: |
          max by (code, object, nodes) (
            clustermesh_server_condition_objects unless on (instance) (
              clustermesh_server_condition_objects{code="no-quorum"}
                and on () (clustermesh_server_revision unless on (instance) clustermesh_server_condition_objects{code="no-quorum"})))
          or on (code) max by (code, object, nodes) (
            label_replace(clustermesh:conditions:local, "nodes", "$1", "instance", "(.+)"))
      - record: clustermesh:conditions:nodes
        expr: clustermesh:conditions:all{nodes!=""}

      # Each pair of lines has consequences, and the critical alerts that explain them.
      - record: clustermesh:conditions:explained
        expr: |
          clustermesh:conditions:all{code=~"peer-cut-off|peer-nodes-dead|node-unreachable|service-stranded|traffic-withheld"}
            and on () ALERTS{alertstate="firing", severity="critical", code=~"wireguard-fails|forwarder-down|underlay-unusable|strict-cuts-off"}
          or clustermesh:conditions:all{code=~"service-stranded|no-handshake|calls-unanswered"}
            and on () ALERTS{alertstate="firing", severity="critical", code="peer-cut-off"}
          or clustermesh:conditions:all{code="peer-disconnected"}
            and on (object) ALERTS{alertstate="firing", severity="critical", code="peer-cut-off"}
          or clustermesh:conditions:all{code=~"peer-disconnected|agent-disconnected|node-behind"}
            and on () ALERTS{alertstate="firing", severity="critical", code="no-quorum"}
          or clustermesh:conditions:all{code=~"replica-unreachable|session-lost|record-stream-broken"}
            and on () ALERTS{alertstate="firing", alertname=~"ClustermeshServerDown|ClustermeshNoQuorum"}
          or clustermesh:conditions:all{code="certificate-expired"}
            and on () ALERTS{alertstate="firing", alertname="ClustermeshCertificateEnds"}
      - record: clustermesh:conditions:causes
        expr: max by (code, object) (clustermesh:conditions:all unless clustermesh:conditions:explained)

      - alert: ClustermeshConsequence
        expr: max by (code) (clustermesh:conditions:explained)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.code }}, probably caused by a critical alert that is firing"
          description: "Repair that cause first. `clustermesh status` lists all conditions with their objects."
          runbook_url: "docs/reference/conditions.md#{{ $labels.code }}"
      # The programs are newer than these rules.
      - alert: ClustermeshUnknownCondition
        expr: clustermesh:conditions:causes unless on (code) ALERTS{alertname=~"Clustermesh.+", alertname!="ClustermeshUnknownCondition"}
        for: 5m
        labels: {severity: warning}
        # The nodes are no label of the alert, so it stays the same alert while a fault spreads.
        annotations: &condition
          summary: >-
            {{ $labels.code }}{{ with $labels.object }}: {{ . }}{{ end }}
            {{- range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }}
            [{{ .Labels.nodes }}]{{ end }}
          description: >-
            {{ range printf `topk(1, clustermesh_server_condition_objects{code=%q})` $labels.code | query }}Remedy: {{ .Labels.remedy }}.
            {{ end }}`clustermesh status` names the cause.
          runbook_url: "docs/reference/conditions.md#{{ $labels.code }}"

      # The rest of this file is generated by `make reference`.
      - alert: ClustermeshCriticalCondition
        expr: clustermesh:conditions:causes{code=~"forwarder-down|certificate-expired|strict-cuts-off|service-refuses"}
        for: 1m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshEgressGatewayFault
        expr: clustermesh:conditions:causes{code=~"egress-gateway-fails|egress-without-gateway"}
        for: 1m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshEncryptionFault
        expr: clustermesh:conditions:causes{code=~"wireguard-fails"}
        for: 1m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshErrorCondition
        expr: clustermesh:conditions:causes{code=~"service-edit-refused|calls-without-proxy|active-cluster-conflict|peer-misconfigured|agent-disconnected|agent-outdated|peer-outdated|encryption-mixed|controller-absent|history-failing|agent-too-new|founder-behind|session-lost|session-refused|session-mismatch|record-stream-broken|host-unrepaired|pods-misrouted|chaining-incomplete|packet-loss|conntrack-full|traffic-withheld|host-traffic-dropped|relay-paths-fail|peer-certificate-expired|encryption-pending|strict-pending|routing-pending|calls-unanswered|gateway-closed|policy-addresses-left-out|conntrack-quota-full|dns-blocked|egress-ambiguous|vm-egress-fails|l2-fails|l2-conflict|bgp-session-down|connector-port-closed|workload-api-down|vm-resolver-fails|limit-reached"}
        for: 5m
        labels: {severity: warning}
        annotations: *condition
      - alert: ClustermeshKernelMapsFail
        expr: clustermesh:conditions:causes{code=~"kernel-write-fails"}
        for: 5m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshNoMasquerading
        expr: clustermesh:conditions:causes{code=~"masquerade-fails"}
        for: 1m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshNoNames
        expr: clustermesh:conditions:causes{code=~"dns-not-listening"}
        for: 1m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshNoQuorum
        expr: clustermesh:conditions:causes{code=~"no-quorum"}
        for: 1m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshNodeBehind
        expr: clustermesh:conditions:causes{code=~"node-behind"}
        for: 3m
        labels: {severity: warning}
        annotations: *condition
      - alert: ClustermeshNodeDead
        expr: clustermesh:conditions:causes{code=~"peer-nodes-dead|node-unreachable|node-dead"}
        for: 2m
        labels: {severity: warning}
        annotations: *condition
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code=~"allocated-twice|malformed|too-large|not-own-name|foreign-identity|address-conflict|local-address-conflict|cluster-id-conflict|frontend-conflict|foreign-backend|no-underlay-family|map-full|too-many-backends|duplicate-key|retained|refused|pod-outside-cidr|pod-isolated|pod-not-recorded|pod-lost|not-enforced|policy-not-in-store|not-announced|not-served|trust-domain|tracing-policy-refused|proxy-fails|gateway-without-identity|mtls-fails"}
        for: 5m
        labels: {severity: warning}
        annotations: *condition
      - alert: ClustermeshPathLosesPackets
        expr: clustermesh:conditions:causes{code=~"mtu-black-hole"}
        for: 5m
        labels: {severity: warning}
        annotations: *condition
      - alert: ClustermeshPeerCutOff
        expr: clustermesh:conditions:causes{code=~"peer-cut-off"}
        for: 2m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshPeerNotSynced
        expr: clustermesh:conditions:causes{code=~"peer-disconnected"}
        for: 5m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshPeerRecordsRefused
        expr: clustermesh:conditions:causes{code=~"peer-records-refused"}
        for: 0m
        labels: {severity: warning}
        annotations: *condition
      - alert: ClustermeshPoliciesTooLarge
        expr: clustermesh:conditions:causes{code=~"policy-too-large|egress-policy-too-large"}
        for: 0m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshServiceStranded
        expr: clustermesh:conditions:causes{code=~"service-stranded"}
        for: 3m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshServiceUnusable
        expr: clustermesh:conditions:causes{code=~"service-unusable"}
        for: 1m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshSpiffeFilesRefused
        expr: clustermesh:conditions:causes{code=~"spiffe-files-refused"}
        for: 10m
        labels: {severity: warning}
        annotations: *condition
      - alert: ClustermeshStoreAlarm
        expr: clustermesh:conditions:causes{code=~"store-alarm"}
        for: 0m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshTracingPoliciesNotInForce
        expr: clustermesh:conditions:causes{code=~"tracing-fails"}
        for: 5m
        labels: {severity: warning}
        annotations: *condition
      - alert: ClustermeshUnderlayUnusable
        expr: clustermesh:conditions:causes{code=~"underlay-unusable"}
        for: 1m
        labels: {severity: critical}
        annotations: *condition
      - alert: ClustermeshWarningCondition
        expr: clustermesh:conditions:causes{code=~"service-not-ready|service-not-global|service-unknown-cluster|host-not-exported|host-down|calls-denied|requests-denied|service-mismatch|active-cluster-differs|active-cluster-outdated|service-port-closed|service-without-failover|peer-unverified|meeting-point-unusable|peer-syncing|peer-address-not-accepted|replica-unreachable|server-task-fails|enrolment-refused|kubernetes-task-fails|no-stable-address|rules-unsupported|evacuated|drain-ignored|drill|mesh-join-fails|founder-unreachable|roster-report-refused|member-ca-disputed|removed-from-mesh|other|reads-from-peer|peer-unreadable|record-cache-fails|configuration-unreadable|underlay-differs|underlay-doubtful|host-setting-unsupported|route-conflict|foreign-program|bandwidth-bypassed|tunnel-settings|bridge-filters|chaining-unproven|probes-blocked|too-many-addresses|excluded-features|setting-ignored|no-handshake|next-key-unanswered|key-rotation-overdue|encryption-cluster-unknown|strict-mode-incomplete|kill-switch-missing|wireguard-blocked|relay-needs-encryption|relay-unreachable|entry-point-hides-replicas|certificate-expiring|peer-certificate-expiring|gateway-certificate-expiring|clock-differs|ca-rotation-stalled|peer-locked-out|ca-unusable|vm-unencrypted|shared-settings-held|shared-settings-overridden|shared-settings-differ|agent-upgrade-failed|pod-cidr-taken|pool-overlaps-peer|peer-entry-ignored|relay-one-sided|store-copy-pending|store-restored|vm-not-returned|vm-no-stable-address|backend-refuses|backend-silent|backend-ejected|connections-displaced|proxy-without-failover|route-not-applied|svid-missing|dns-upstream-unhealthy|dns-without-fallback|egress-gateway-fenced|l2-unavailable|bgp-session-degraded|srv6-incomplete|cloud-addresses-missing|dns-containers-unknown|export-fails|state-not-stored|kernel-feature-missing|port-unavailable|port-full|egress-sync-fails|certificate-unusable|sidecar-fails|task-fails"}
        for: 60m
        labels: {severity: warning}
        annotations: *condition
