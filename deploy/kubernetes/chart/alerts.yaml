# Alert rules for Prometheus; see docs/operations/alerts.md. `critical`: connections fail now, or soon will. `warning`: look at it today.
# Edit deploy/monitoring/alerts.yaml, and run `make reference`, which also copies it into the chart.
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
      - record: clustermesh:spiffe_files_refused
        expr: clustermesh_server_spiffe_files_refused == 1
      - alert: ClustermeshSpiffeFilesRefused
        expr: max(clustermesh:spiffe_files_refused)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Servers cannot use their CA or their JWT key for SVIDs{{ range query `topk(5, clustermesh:spiffe_files_refused)` | sortByLabel `instance` }} [{{ .Labels.instance }}]{{ end }}"
          description: "The server's log says why. It signs with its previous keys until it restarts."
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

      # Programs up to 0.2.0, and plain stores, have only these metrics.
      - record: clustermesh:conditions:released
        expr: label_replace(clustermesh_node_problems > 0 unless on (instance) clustermesh_node_conditions, "code", "$1", "reason", "(.+)")
      - record: clustermesh:conditions:released
        expr: max(clustermesh_server_alarms) > 0
        labels: {code: store-alarm}
      - record: clustermesh:conditions:released
        expr: label_replace(max by (cluster) (clustermesh_server_peer_synced) == 0, "object", "peer $1", "cluster", "(.+)")
        labels: {code: peer-disconnected}
      - record: clustermesh:conditions:released
        expr: label_replace(max by (cluster) (increase(clustermesh_server_peer_records_refused_total[15m])) > 0, "object", "peer $1", "cluster", "(.+)")
        labels: {code: peer-records-refused}
      - record: clustermesh:conditions:released
        # Changes that are two minutes old; the second part is the node's own cluster, which is no peer.
        expr: |
          clustermesh_node_applied_revision
            < on (source) group_left () max by (source) (
              label_replace(clustermesh_server_peer_revision offset 2m, "source", "$1", "cluster", "(.+)"))
          or
          (clustermesh_node_applied_revision
            unless on (source) label_replace(clustermesh_server_peer_revision, "source", "$1", "cluster", "(.+)"))
            < on () group_left () max(clustermesh_server_revision offset 2m)
        labels: {code: node-behind}
      - record: clustermesh:conditions:released
        expr: |
          label_join(max by (cluster, node) (clustermesh_node_dead_nodes == 1), "instance", "/", "cluster", "node")
            unless on () clustermesh_server_conditions
        labels: {code: node-dead}
      - record: clustermesh:conditions:released
        expr: increase(clustermesh_node_map_failures_total[10m]) > 0
        labels: {code: kernel-write-fails}
      - record: clustermesh:conditions:released
        expr: clustermesh_node_policies_too_large > 0
        labels: {code: policy-too-large}
      - record: clustermesh:conditions:released
        expr: egress_too_large > 0
        labels: {code: egress-policy-too-large}
      - record: clustermesh:conditions:released
        expr: clustermesh_node_masquerade_fault == 1
        labels: {code: masquerade-fails}
      - record: clustermesh:conditions:released
        expr: clustermesh_node_runtime_fault == 1
        labels: {code: tracing-fails}
      - record: clustermesh:conditions:released
        expr: clustermesh_node_dns_fault == 1
        labels: {code: dns-not-listening}
      - record: clustermesh:conditions:released
        expr: clustermesh_node_encryption_fault == 1
        labels: {code: wireguard-fails}
      - record: clustermesh:conditions:released
        expr: clustermesh_node_underlay_unusable == 1
        labels: {code: underlay-unusable}
      - record: clustermesh:conditions:released
        expr: max by (instance) (clustermesh_node_path_black_hole == 1)
        labels: {code: mtu-black-hole}
      - record: clustermesh:conditions:released
        expr: egress_gateway_fault == 1
        labels: {code: egress-gateway-fails}
      - record: clustermesh:conditions:released
        expr: egress_policies_without_gateway > 0
        labels: {code: egress-without-gateway}
      - record: clustermesh:conditions:released
        expr: |
          (clustermesh_node_warnings > 0 or clustermesh_node_chaining_faults > 0 or clustermesh_node_encryption_warnings > 0)
            unless on (instance) clustermesh_node_conditions
        labels: {code: other}

      # The servers' list comes first. A replica that alone has lost the quorum knows nothing of the cluster.
      - record: clustermesh:conditions:all
        expr: |
          max by (code, object, nodes) (
            clustermesh_server_condition_objects unless on (instance) (
              clustermesh_server_condition_objects{code="no-quorum"}
                and on () (clustermesh_server_revision unless on (instance) clustermesh_server_condition_objects{code="no-quorum"})))
          or on (code) max by (code, object, nodes) (
            label_replace(clustermesh:conditions:local or clustermesh:conditions:released, "nodes", "$1", "instance", "(.+)"))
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
      - alert: ClustermeshUnknownCondition
        expr: clustermesh:conditions:causes unless on (code) ALERTS{alertname=~"Clustermesh.+", alertname!="ClustermeshUnknownCondition"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.code }}{{ with $labels.object }}: {{ . }}{{ end }}"
          description: "These rules are older than the programs; update them. `clustermesh status` names cause and remedy."
          runbook_url: "docs/reference/conditions.md#{{ $labels.code }}"

      # The rest of this file is generated by `make reference`.
      - alert: ClustermeshWarnings
        expr: clustermesh:conditions:causes{code="other"}
        for: 60m
        labels: {severity: warning, code: other}
        annotations:
          summary: "other{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "An agent of another release reports a condition that this release does not know. Remedy: read the agent's log on that node."
          runbook_url: "docs/reference/conditions.md#other"
      - alert: ClustermeshSessionLost
        expr: clustermesh:conditions:causes{code="session-lost"}
        for: 5m
        labels: {severity: warning, code: session-lost}
        annotations:
          summary: "session-lost{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The agent reaches no server. Traffic continues, but the node learns of no new pod, backend or policy. Remedy: let this machine reach the servers' TCP ports. If they have moved to hosts that it does not know, put one into `server.endpoints`. If the cause names a certificate's dates, check the clock (`timedatectl`)."
          runbook_url: "docs/reference/conditions.md#session-lost"
      - alert: ClustermeshSessionRefused
        expr: clustermesh:conditions:causes{code="session-refused"}
        for: 5m
        labels: {severity: warning, code: session-refused}
        annotations:
          summary: "session-refused{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The server answers, but refuses the node. Other nodes do not learn of its pods. Remedy: do what the server's message says. Each node needs its own name, underlay address and certificate. A VM that was copied or revoked must leave, and join with a new token."
          runbook_url: "docs/reference/conditions.md#session-refused"
      - alert: ClustermeshSessionMismatch
        expr: clustermesh:conditions:causes{code="session-mismatch"}
        for: 5m
        labels: {severity: warning, code: session-mismatch}
        annotations:
          summary: "session-mismatch{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The agent's configuration does not fit the server that answers, so the agent opens no session. Remedy: correct the setting that the cause names, and restart the agent."
          runbook_url: "docs/reference/conditions.md#session-mismatch"
      - alert: ClustermeshRecordStreamBroken
        expr: clustermesh:conditions:causes{code="record-stream-broken"}
        for: 5m
        labels: {severity: warning, code: record-stream-broken}
        annotations:
          summary: "record-stream-broken{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The agent has a session, but its stream of records has broken. The node works with outdated backends and policies. Remedy: check the servers' load and log."
          runbook_url: "docs/reference/conditions.md#record-stream-broken"
      - alert: ClustermeshRecordCacheFails
        expr: clustermesh:conditions:causes{code="record-cache-fails"}
        for: 60m
        labels: {severity: warning, code: record-cache-fails}
        annotations:
          summary: "record-cache-fails{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The agent cannot store the records on disk. After a reboot, the node would have no Services until it reaches a server. Remedy: free disk space in the agent's `state_dir`; the agent retries every ten minutes."
          runbook_url: "docs/reference/conditions.md#record-cache-fails"
      - alert: ClustermeshConfigurationUnreadable
        expr: clustermesh:conditions:causes{code="configuration-unreadable"}
        for: 60m
        labels: {severity: warning, code: configuration-unreadable}
        annotations:
          summary: "configuration-unreadable{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The agent cannot read its configuration file again. It keeps the previous settings, and may fail at its next start. Remedy: correct the agent's configuration file."
          runbook_url: "docs/reference/conditions.md#configuration-unreadable"
      - alert: ClustermeshKernelMapsFail
        expr: clustermesh:conditions:causes{code="kernel-write-fails"}
        for: 5m
        labels: {severity: critical, code: kernel-write-fails}
        annotations:
          summary: "kernel-write-fails{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The kernel refuses writes to eBPF maps or nftables. The node works with outdated entries, and keeps retrying. Remedy: check the node's free memory, and that its kernel has the modules of docs/install/requirements.md."
          runbook_url: "docs/reference/conditions.md#kernel-write-fails"
      - alert: ClustermeshUnderlayUnusable
        expr: clustermesh:conditions:causes{code="underlay-unusable"}
        for: 1m
        labels: {severity: critical, code: underlay-unusable}
        annotations:
          summary: "underlay-unusable{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The devices or addresses by which the node reaches other nodes are gone or down. Its pods are cut off. Remedy: bring the devices up with a usable address, or change underlay_devices and underlay_addresses and restart the agent."
          runbook_url: "docs/reference/conditions.md#underlay-unusable"
      - alert: ClustermeshUnderlayDiffers
        expr: clustermesh:conditions:causes{code="underlay-differs"}
        for: 60m
        labels: {severity: warning, code: underlay-differs}
        annotations:
          summary: "underlay-differs{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The agent has followed its addresses to another device. It would not find that device after a restart. Remedy: name the present devices in underlay_devices."
          runbook_url: "docs/reference/conditions.md#underlay-differs"
      - alert: ClustermeshUnderlayDoubtful
        expr: clustermesh:conditions:causes{code="underlay-doubtful"}
        for: 60m
        labels: {severity: warning, code: underlay-doubtful}
        annotations:
          summary: "underlay-doubtful{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The node reaches no other node by the device of its default route, but reaches its server by another device. Remedy: name the device of the nodes' shared network in underlay_devices, and restart the agent."
          runbook_url: "docs/reference/conditions.md#underlay-doubtful"
      - alert: ClustermeshHostUnrepaired
        expr: clustermesh:conditions:causes{code="host-unrepaired"}
        for: 5m
        labels: {severity: warning, code: host-unrepaired}
        annotations:
          summary: "host-unrepaired{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The agent cannot restore its devices, routes, nftables tables or eBPF programs. It is not ready, and traffic may fail. Remedy: stop the network manager or firewall that changes the object, or exempt the devices `cm_*` and the tables `clustermesh*`."
          runbook_url: "docs/reference/conditions.md#host-unrepaired"
      - alert: ClustermeshHostSettingUnsupported
        expr: clustermesh:conditions:causes{code="host-setting-unsupported"}
        for: 60m
        labels: {severity: warning, code: host-setting-unsupported}
        annotations:
          summary: "host-setting-unsupported{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The kernel lacks support for a network setting that the agent wants. The agent works without it. Remedy: compare the kernel with docs/install/requirements.md."
          runbook_url: "docs/reference/conditions.md#host-setting-unsupported"
      - alert: ClustermeshPodsMisrouted
        expr: clustermesh:conditions:causes{code="pods-misrouted"}
        for: 5m
        labels: {severity: warning, code: pods-misrouted}
        annotations:
          summary: "pods-misrouted{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A routing rule of another program takes the host's packets to pods. Remedy: a routing rule of another program, such as a VPN, may precede ours: see `ip rule`, and give it a priority above 3000."
          runbook_url: "docs/reference/conditions.md#pods-misrouted"
      - alert: ClustermeshForeignProgram
        expr: clustermesh:conditions:causes{code="foreign-program"}
        for: 60m
        labels: {severity: warning, code: foreign-program}
        annotations:
          summary: "foreign-program{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "An eBPF program of other software runs before ours, and may drop or redirect the mesh's packets. Remedy: remove it, or restart this agent, which puts its programs first."
          runbook_url: "docs/reference/conditions.md#foreign-program"
      - alert: ClustermeshBandwidthBypassed
        expr: clustermesh:conditions:causes{code="bandwidth-bypassed"}
        for: 60m
        labels: {severity: warning, code: bandwidth-bypassed}
        annotations:
          summary: "bandwidth-bypassed{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The CNI plugin `bandwidth` limits a pod's rate, but the pod's packets bypass its queue. Remedy: take the plugin `bandwidth` out of the CNI configuration and give clustermesh-cni the capability `bandwidth`."
          runbook_url: "docs/reference/conditions.md#bandwidth-bypassed"
      - alert: ClustermeshTunnelSettings
        expr: clustermesh:conditions:causes{code="tunnel-settings"}
        for: 60m
        labels: {severity: warning, code: tunnel-settings}
        annotations:
          summary: "tunnel-settings{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The tunnel is slower than it could be, or nodes of Cilium or of an earlier release may not take its packets. Remedy: use a tunnel_port that no other overlay has. Nodes of Cilium need the same port, and IPv4 on the underlay."
          runbook_url: "docs/reference/conditions.md#tunnel-settings"
      - alert: ClustermeshBridgeFilters
        expr: clustermesh:conditions:causes{code="bridge-filters"}
        for: 60m
        labels: {severity: warning, code: bridge-filters}
        annotations:
          summary: "bridge-filters{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The underlay is a bridge whose reverse path filter drops translated packets, such as those to NodePorts. Remedy: set the bridge's rp_filter to 2."
          runbook_url: "docs/reference/conditions.md#bridge-filters"
      - alert: ClustermeshPathLosesPackets
        expr: clustermesh:conditions:causes{code="mtu-black-hole"}
        for: 5m
        labels: {severity: warning, code: mtu-black-hole}
        annotations:
          summary: "mtu-black-hole{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Large packets to other nodes vanish without an ICMP error. The agent sends smaller ones until they pass again. Remedy: give the devices between the nodes the MTU of the path, or set `mtu`."
          runbook_url: "docs/reference/conditions.md#mtu-black-hole"
      - alert: ClustermeshChainingIncomplete
        expr: clustermesh:conditions:causes{code="chaining-incomplete"}
        for: 5m
        labels: {severity: warning, code: chaining-incomplete}
        annotations:
          summary: "chaining-incomplete{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "With CNI chaining, pods run or would start without network policies and global Services. Remedy: check the first CNI plugin as docs/guides/cni-chaining.md says, and restart the pods that the cause names."
          runbook_url: "docs/reference/conditions.md#chaining-incomplete"
      - alert: ClustermeshChainingUnproven
        expr: clustermesh:conditions:causes{code="chaining-unproven"}
        for: 60m
        labels: {severity: warning, code: chaining-unproven}
        annotations:
          summary: "chaining-unproven{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "With CNI chaining, the first plugin is unknown. The agent joins its configuration once it has adopted one of its pods. Remedy: start a pod on this node."
          runbook_url: "docs/reference/conditions.md#chaining-unproven"
      - alert: ClustermeshCertificateExpiring
        expr: clustermesh:conditions:causes{code="certificate-expiring"}
        for: 60m
        labels: {severity: warning, code: certificate-expiring}
        annotations:
          summary: "certificate-expiring{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A certificate, or a CA above it, expires soon and was not renewed. Afterwards its holder cannot connect. Remedy: give the servers the CA's key so that they renew it, or replace the file; for a CA, run `clustermesh ca rotate`."
          runbook_url: "docs/reference/conditions.md#certificate-expiring"
      - alert: ClustermeshCertificateExpired
        expr: clustermesh:conditions:causes{code="certificate-expired"}
        for: 1m
        labels: {severity: critical, code: certificate-expired}
        annotations:
          summary: "certificate-expired{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A certificate, or a CA above it, has expired. Open connections and pods' traffic go on, but new connections can fail. Remedy: check the clock, and replace the file; for a CA, run `clustermesh ca rotate`."
          runbook_url: "docs/reference/conditions.md#certificate-expired"
      - alert: ClustermeshCaRotationStalled
        expr: clustermesh:conditions:causes{code="ca-rotation-stalled"}
        for: 60m
        labels: {severity: warning, code: ca-rotation-stalled}
        annotations:
          summary: "ca-rotation-stalled{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A rotation of the CA or a revocation has waited for ten minutes. Traffic goes on, but the old certificates may still count. Remedy: `clustermesh ca status` lists who holds it up; start or upgrade them, or run `clustermesh ca rotate --skip-absent`."
          runbook_url: "docs/reference/conditions.md#ca-rotation-stalled"
      - alert: ClustermeshPeerLockedOut
        expr: clustermesh:conditions:causes{code="peer-locked-out"}
        for: 60m
        labels: {severity: warning, code: peer-locked-out}
        annotations:
          summary: "peer-locked-out{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A listed peer cannot read this cluster. Its certificate is revoked, or its CA was removed for good. Remedy: run `clustermesh connect` again, or give the peer our `ca.crt` and a new certificate; otherwise disconnect it."
          runbook_url: "docs/reference/conditions.md#peer-locked-out"
      - alert: ClustermeshCaUnusable
        expr: clustermesh:conditions:causes{code="ca-unusable"}
        for: 60m
        labels: {severity: warning, code: ca-unusable}
        annotations:
          summary: "ca-unusable{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A server cannot read or update the CA's files. It keeps the last usable ones, but renewals and rotations may stop. Remedy: correct the file, and let the server's user write to its directory."
          runbook_url: "docs/reference/conditions.md#ca-unusable"
      - alert: ClustermeshBackendRefuses
        expr: clustermesh:conditions:causes{code="backend-refuses"}
        for: 60m
        labels: {severity: warning, code: backend-refuses}
        annotations:
          summary: "backend-refuses{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A backend refuses connections although it is reported as ready. New connections go to other backends. Remedy: check its program, and the agent and server that report it."
          runbook_url: "docs/reference/conditions.md#backend-refuses"
      - alert: ClustermeshBackendEjected
        expr: clustermesh:conditions:causes{code="backend-ejected"}
        for: 60m
        labels: {severity: warning, code: backend-ejected}
        annotations:
          summary: "backend-ejected{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Outlier detection has ejected a backend. New connections go to other backends. Remedy: check its load, its policies, and the path to its node."
          runbook_url: "docs/reference/conditions.md#backend-ejected"
      - alert: ClustermeshConnectionsDisplaced
        expr: clustermesh:conditions:causes{code="connections-displaced"}
        for: 60m
        labels: {severity: warning, code: connections-displaced}
        annotations:
          summary: "connections-displaced{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Established connections remain on a cluster that the Service no longer prefers, so two clusters serve it. Remedy: if only one cluster may serve it, make those clients reconnect."
          runbook_url: "docs/reference/conditions.md#connections-displaced"
      - alert: ClustermeshProxyWithoutFailover
        expr: clustermesh:conditions:causes{code="proxy-without-failover"}
        for: 60m
        labels: {severity: warning, code: proxy-without-failover}
        annotations:
          summary: "proxy-without-failover{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Connections under L7 rules or mTLS do not move to another backend when theirs fails. Remedy: load the kernel modules nfnetlink_queue, nft_queue and nft_reject_inet."
          runbook_url: "docs/reference/conditions.md#proxy-without-failover"
      - alert: ClustermeshRouteNotApplied
        expr: clustermesh:conditions:causes{code="route-not-applied"}
        for: 60m
        labels: {severity: warning, code: route-not-applied}
        annotations:
          summary: "route-not-applied{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A route between Services does not apply on this node. Remedy: change the route as the cause says; docs/reference/exclusions.md names the nodes that apply no routes."
          runbook_url: "docs/reference/conditions.md#route-not-applied"
      - alert: ClustermeshGatewayClosed
        expr: clustermesh:conditions:causes{code="gateway-closed"}
        for: 5m
        labels: {severity: warning, code: gateway-closed}
        annotations:
          summary: "gateway-closed{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The network policies of a gateway are too large, so it accepts no connection. Remedy: name fewer ranges and ports."
          runbook_url: "docs/reference/conditions.md#gateway-closed"
      - alert: ClustermeshPolicyAddressesLeftOut
        expr: clustermesh:conditions:causes{code="policy-addresses-left-out"}
        for: 5m
        labels: {severity: warning, code: policy-addresses-left-out}
        annotations:
          summary: "policy-addresses-left-out{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A policy allows more addresses than the node has room for. Connections with the rest are dropped. Remedy: allow them by CIDR or by entity."
          runbook_url: "docs/reference/conditions.md#policy-addresses-left-out"
      - alert: ClustermeshConntrackQuotaFull
        expr: clustermesh:conditions:causes{code="conntrack-quota-full"}
        for: 5m
        labels: {severity: warning, code: conntrack-quota-full}
        annotations:
          summary: "conntrack-quota-full{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A namespace has used up its conntrack quota on a node. Its pods under network policies get no new TCP connections. Remedy: spread its pods over more nodes, or close idle connections."
          runbook_url: "docs/reference/conditions.md#conntrack-quota-full"
      - alert: ClustermeshSvidMissing
        expr: clustermesh:conditions:causes{code="svid-missing"}
        for: 60m
        labels: {severity: warning, code: svid-missing}
        annotations:
          summary: "svid-missing{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Workloads have no valid SVID, so the Workload API gives them no certificate. Remedy: check that the agent has a session, and that the workload has a service account."
          runbook_url: "docs/reference/conditions.md#svid-missing"
      - alert: ClustermeshNoNames
        expr: clustermesh:conditions:causes{code="dns-not-listening"}
        for: 1m
        labels: {severity: critical, code: dns-not-listening}
        annotations:
          summary: "dns-not-listening{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The node's resolver cannot listen, so names of the mesh do not resolve there. Remedy: restrict other DNS servers to their own addresses, or set dns.port."
          runbook_url: "docs/reference/conditions.md#dns-not-listening"
      - alert: ClustermeshDnsUpstreamUnhealthy
        expr: clustermesh:conditions:causes{code="dns-upstream-unhealthy"}
        for: 60m
        labels: {severity: warning, code: dns-upstream-unhealthy}
        annotations:
          summary: "dns-upstream-unhealthy{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Upstream DNS resolvers are slow or silent. The node asks the others first. Remedy: check those resolvers, or remove them from the node's settings."
          runbook_url: "docs/reference/conditions.md#dns-upstream-unhealthy"
      - alert: ClustermeshDnsWithoutFallback
        expr: clustermesh:conditions:causes{code="dns-without-fallback"}
        for: 60m
        labels: {severity: warning, code: dns-without-fallback}
        annotations:
          summary: "dns-without-fallback{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Pods would resolve no names while the agent restarts. Remedy: check that the kernel has nftables with NAT, and that `state_dir` has free space."
          runbook_url: "docs/reference/conditions.md#dns-without-fallback"
      - alert: ClustermeshNoMasquerading
        expr: clustermesh:conditions:causes{code="masquerade-fails"}
        for: 1m
        labels: {severity: critical, code: masquerade-fails}
        annotations:
          summary: "masquerade-fails{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The masquerade rules are missing. Pods may not reach outside networks, or Services of kube-proxy. Remedy: load the kernel modules nf_tables, nft_chain_nat and nft_masq, and stop any program that holds the table."
          runbook_url: "docs/reference/conditions.md#masquerade-fails"
      - alert: ClustermeshEgressGatewayFault
        expr: clustermesh:conditions:causes{code="egress-gateway-fails"}
        for: 1m
        labels: {severity: critical, code: egress-gateway-fails}
        annotations:
          summary: "egress-gateway-fails{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The node cannot be the egress gateway that policies want. Their pods leave by another one, or not at all. Remedy: give the node the address, device or route that the cause names, or choose another gateway."
          runbook_url: "docs/reference/conditions.md#egress-gateway-fails"
      - alert: ClustermeshEgressGatewayFenced
        expr: clustermesh:conditions:causes{code="egress-gateway-fenced"}
        for: 60m
        labels: {severity: warning, code: egress-gateway-fenced}
        annotations:
          summary: "egress-gateway-fenced{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "An egress gateway is cut off from the servers and most nodes. It has given its shared addresses up to the next gateway. Remedy: restore the node's connection to the servers."
          runbook_url: "docs/reference/conditions.md#egress-gateway-fenced"
      - alert: ClustermeshEgressGatewayFault
        expr: clustermesh:conditions:causes{code="egress-without-gateway"}
        for: 1m
        labels: {severity: critical, code: egress-without-gateway}
        annotations:
          summary: "egress-without-gateway{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "No gateway of an egress policy answers, so its pods do not reach the destinations. Remedy: check that the policy selects a gateway, and that this gateway runs and is reachable."
          runbook_url: "docs/reference/conditions.md#egress-without-gateway"
      - alert: ClustermeshEgressAmbiguous
        expr: clustermesh:conditions:causes{code="egress-ambiguous"}
        for: 5m
        labels: {severity: warning, code: egress-ambiguous}
        annotations:
          summary: "egress-ambiguous{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Egress policies give one identity different addresses on one gateway. It drops those pods' packets from other nodes. Remedy: name another gateway in one of the policies."
          runbook_url: "docs/reference/conditions.md#egress-ambiguous"
      - alert: ClustermeshVmEgressFails
        expr: clustermesh:conditions:causes{code="vm-egress-fails"}
        for: 5m
        labels: {severity: warning, code: vm-egress-fails}
        annotations:
          summary: "vm-egress-fails{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A VM cannot send its connections to its egress gateways. They may fail, or leave under its own address. Remedy: check that the kernel has nftables with NAT, and policy routing."
          runbook_url: "docs/reference/conditions.md#vm-egress-fails"
      - alert: ClustermeshL2Fails
        expr: clustermesh:conditions:causes{code="l2-fails"}
        for: 5m
        labels: {severity: warning, code: l2-fails}
        annotations:
          summary: "l2-fails{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The node cannot hold LoadBalancer addresses that it has won, so clients do not reach them. Remedy: check the device that the cause names, and that the kernel has nftables."
          runbook_url: "docs/reference/conditions.md#l2-fails"
      - alert: ClustermeshL2Unavailable
        expr: clustermesh:conditions:causes{code="l2-unavailable"}
        for: 60m
        labels: {severity: warning, code: l2-unavailable}
        annotations:
          summary: "l2-unavailable{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "This node cannot announce some LoadBalancer addresses. Remedy: bring the device up, or let the node serve the address with kube_proxy_replacement or kube-proxy."
          runbook_url: "docs/reference/conditions.md#l2-unavailable"
      - alert: ClustermeshL2Conflict
        expr: clustermesh:conditions:causes{code="l2-conflict"}
        for: 5m
        labels: {severity: warning, code: l2-conflict}
        annotations:
          summary: "l2-conflict{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Another host answers for a LoadBalancer address, so clients may reach that host. Remedy: take the address from that host, or out of the pool."
          runbook_url: "docs/reference/conditions.md#l2-conflict"
      - alert: ClustermeshBgpSessionDown
        expr: clustermesh:conditions:causes{code="bgp-session-down"}
        for: 5m
        labels: {severity: warning, code: bgp-session-down}
        annotations:
          summary: "bgp-session-down{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A BGP session is not established, so that router has no routes through this node. Remedy: check that clustermesh-bgp runs, and compare address, AS numbers and password with the router's; see `clustermesh bgp status`."
          runbook_url: "docs/reference/conditions.md#bgp-session-down"
      - alert: ClustermeshBgpSessionDegraded
        expr: clustermesh:conditions:causes{code="bgp-session-degraded"}
        for: 60m
        labels: {severity: warning, code: bgp-session-degraded}
        annotations:
          summary: "bgp-session-degraded{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A BGP session is established, but lacks some routes or its BFD. Remedy: change the BGPNeighbor or the router as the cause says; see `clustermesh bgp status`."
          runbook_url: "docs/reference/conditions.md#bgp-session-degraded"
      - alert: ClustermeshSrv6Incomplete
        expr: clustermesh:conditions:causes{code="srv6-incomplete"}
        for: 60m
        labels: {severity: warning, code: srv6-incomplete}
        annotations:
          summary: "srv6-incomplete{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Some traffic does not use SRv6 as configured. Remedy: correct the routes or ranges that the cause names."
          runbook_url: "docs/reference/conditions.md#srv6-incomplete"
      - alert: ClustermeshCloudAddressesMissing
        expr: clustermesh:conditions:causes{code="cloud-addresses-missing"}
        for: 60m
        labels: {severity: warning, code: cloud-addresses-missing}
        annotations:
          summary: "cloud-addresses-missing{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The cloud does not deliver the node's whole pod CIDR. New pods may get no address. Remedy: read the events of the Node; check the cloud's quotas, and the controller's permissions."
          runbook_url: "docs/reference/conditions.md#cloud-addresses-missing"
      - alert: ClustermeshConnectorPortClosed
        expr: clustermesh:conditions:causes{code="connector-port-closed"}
        for: 5m
        labels: {severity: warning, code: connector-port-closed}
        annotations:
          summary: "connector-port-closed{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A connector cannot open a port, so it does not carry that Service or answer DNS. Remedy: give the Service a free targetPort in the connector's range."
          runbook_url: "docs/reference/conditions.md#connector-port-closed"
      - alert: ClustermeshWorkloadApiDown
        expr: clustermesh:conditions:causes{code="workload-api-down"}
        for: 5m
        labels: {severity: warning, code: workload-api-down}
        annotations:
          summary: "workload-api-down{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The Workload API cannot listen, so no workload on the node gets its SVID. Remedy: check that the agent can write to the directory `spiffe` in its `run_dir`."
          runbook_url: "docs/reference/conditions.md#workload-api-down"
      - alert: ClustermeshDnsContainersUnknown
        expr: clustermesh:conditions:causes{code="dns-containers-unknown"}
        for: 60m
        labels: {severity: warning, code: dns-containers-unknown}
        annotations:
          summary: "dns-containers-unknown{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A VM's agent cannot list its bridges, so containers on new ones resolve no names of the mesh. Remedy: check that `ip address` works on that machine, and restart the agent."
          runbook_url: "docs/reference/conditions.md#dns-containers-unknown"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="malformed"}
        for: 5m
        labels: {severity: warning, code: malformed}
        annotations:
          summary: "malformed{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A record does not follow its schema, so the node ignores it. Remedy: correct or delete the record in the cluster that has written it. If that cluster runs a newer release, upgrade this one."
          runbook_url: "docs/reference/conditions.md#malformed"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="too-large"}
        for: 5m
        labels: {severity: warning, code: too-large}
        annotations:
          summary: "too-large{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A record exceeds the size limit of its kind, so the node ignores it. Remedy: make the object smaller; docs/reference/limits.md has the limits."
          runbook_url: "docs/reference/conditions.md#too-large"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="not-own-name"}
        for: 5m
        labels: {severity: warning, code: not-own-name}
        annotations:
          summary: "not-own-name{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A record contradicts its key, or speaks for another cluster. The node ignores it. Remedy: correct or delete the record in the cluster that has written it."
          runbook_url: "docs/reference/conditions.md#not-own-name"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="foreign-identity"}
        for: 5m
        labels: {severity: warning, code: foreign-identity}
        annotations:
          summary: "foreign-identity{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A record has an identity outside its cluster's range, so the node ignores it. Remedy: check that cluster's id, and give all clusters the same max_connected_clusters."
          runbook_url: "docs/reference/conditions.md#foreign-identity"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="address-conflict"}
        for: 5m
        labels: {severity: warning, code: address-conflict}
        annotations:
          summary: "address-conflict{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Two nodes or clusters claim one address. Packets reach at most one of them. Remedy: delete the node that is gone, or give one of the two another address."
          runbook_url: "docs/reference/conditions.md#address-conflict"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="local-address-conflict"}
        for: 5m
        labels: {severity: warning, code: local-address-conflict}
        annotations:
          summary: "local-address-conflict{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A peer's node has an address in this node's own network, and does not answer there. Remedy: check that the peer's nodes run. If the two networks only have the same range, connect through an entry point."
          runbook_url: "docs/reference/conditions.md#local-address-conflict"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="cluster-id-conflict"}
        for: 5m
        labels: {severity: warning, code: cluster-id-conflict}
        annotations:
          summary: "cluster-id-conflict{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A peer has the id 0, this cluster's, or another peer's. The node ignores its records. Remedy: give each cluster an id of its own."
          runbook_url: "docs/reference/conditions.md#cluster-id-conflict"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="frontend-conflict"}
        for: 5m
        labels: {severity: warning, code: frontend-conflict}
        annotations:
          summary: "frontend-conflict{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Two Services have the same address and port. Only one gets the connections. Remedy: give one of the Services another address or port."
          runbook_url: "docs/reference/conditions.md#frontend-conflict"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="foreign-backend"}
        for: 5m
        labels: {severity: warning, code: foreign-backend}
        annotations:
          summary: "foreign-backend{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "For five seconds, a peer has listed a ready backend that is none of its pods or nodes. It gets no connections. Remedy: remove that address from the Service's endpoints in the peer."
          runbook_url: "docs/reference/conditions.md#foreign-backend"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="no-underlay-family"}
        for: 5m
        labels: {severity: warning, code: no-underlay-family}
        annotations:
          summary: "no-underlay-family{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Two nodes share no address family, so their pods do not reach each other. Remedy: give both nodes an underlay address of the same family."
          runbook_url: "docs/reference/conditions.md#no-underlay-family"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="map-full"}
        for: 5m
        labels: {severity: warning, code: map-full}
        annotations:
          summary: "map-full{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "An eBPF map has no room for the object, so the node does not serve it. Remedy: remove objects of that kind, or raise map_scale; docs/reference/limits.md has the limits."
          runbook_url: "docs/reference/conditions.md#map-full"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="too-many-backends"}
        for: 5m
        labels: {severity: warning, code: too-many-backends}
        annotations:
          summary: "too-many-backends{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A Service has more backends than the datapath takes. The rest get no connections. Remedy: split the Service; docs/reference/limits.md has the limit."
          runbook_url: "docs/reference/conditions.md#too-many-backends"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="duplicate-key"}
        for: 5m
        labels: {severity: warning, code: duplicate-key}
        annotations:
          summary: "duplicate-key{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Two nodes have the same WireGuard key, as after cloning a disk. Packets to them are dropped. Remedy: delete the key files in the copy's `state_dir`, and restart its agent."
          runbook_url: "docs/reference/conditions.md#duplicate-key"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="retained"}
        for: 5m
        labels: {severity: warning, code: retained}
        annotations:
          summary: "retained{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The store was restored or replaced, and lacks an object that the node still serves. Remedy: apply the object again if it is still needed; otherwise wait."
          runbook_url: "docs/reference/conditions.md#retained"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="refused"}
        for: 5m
        labels: {severity: warning, code: refused}
        annotations:
          summary: "refused{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "An agent of another release refuses an object for a reason that this release does not know. Remedy: read the agent's log on that node."
          runbook_url: "docs/reference/conditions.md#refused"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="pod-outside-cidr"}
        for: 5m
        labels: {severity: warning, code: pod-outside-cidr}
        annotations:
          summary: "pod-outside-cidr{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A pod's address is no longer in its node's range, so other nodes do not reach it. Remedy: restart the pod."
          runbook_url: "docs/reference/conditions.md#pod-outside-cidr"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="pod-isolated"}
        for: 5m
        labels: {severity: warning, code: pod-isolated}
        annotations:
          summary: "pod-isolated{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The store has lost a running pod's Workload. Policies treat the pod as unknown. Remedy: apply the Workload again, or delete the pod."
          runbook_url: "docs/reference/conditions.md#pod-isolated"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="pod-not-recorded"}
        for: 5m
        labels: {severity: warning, code: pod-not-recorded}
        annotations:
          summary: "pod-not-recorded{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The server refuses a pod's address, so other nodes do not know the pod. Remedy: do what the server's message says, or restart the pod."
          runbook_url: "docs/reference/conditions.md#pod-not-recorded"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="pod-lost"}
        for: 5m
        labels: {severity: warning, code: pod-lost}
        annotations:
          summary: "pod-lost{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The agent's state files lack a running pod, so it has no network. Remedy: restart the pod."
          runbook_url: "docs/reference/conditions.md#pod-lost"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="not-enforced"}
        for: 5m
        labels: {severity: warning, code: not-enforced}
        annotations:
          summary: "not-enforced{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The node cannot enforce a network policy as it is written. Remedy: change the setting or the policy that the cause names."
          runbook_url: "docs/reference/conditions.md#not-enforced"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="policy-not-in-store"}
        for: 5m
        labels: {severity: warning, code: policy-not-in-store}
        annotations:
          summary: "policy-not-in-store{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The store was restored or replaced, and lacks a network policy. The node enforces it for ten more minutes. Remedy: apply the policy again."
          runbook_url: "docs/reference/conditions.md#policy-not-in-store"
      - alert: ClustermeshPoliciesTooLarge
        expr: clustermesh:conditions:causes{code="policy-too-large"}
        for: 0m
        labels: {severity: critical, code: policy-too-large}
        annotations:
          summary: "policy-too-large{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The network policies of an identity do not fit into the eBPF maps. Its pods get and send nothing. Remedy: select fewer peers, ports or ranges."
          runbook_url: "docs/reference/conditions.md#policy-too-large"
      - alert: ClustermeshPoliciesTooLarge
        expr: clustermesh:conditions:causes{code="egress-policy-too-large"}
        for: 0m
        labels: {severity: critical, code: egress-policy-too-large}
        annotations:
          summary: "egress-policy-too-large{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The egress policies of an identity do not fit into the eBPF map. Its pods reach no outside network. Remedy: name fewer destinations."
          runbook_url: "docs/reference/conditions.md#egress-policy-too-large"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="not-announced"}
        for: 5m
        labels: {severity: warning, code: not-announced}
        annotations:
          summary: "not-announced{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "No node has a device with a link for a LoadBalancer address, so clients do not reach it. Remedy: bring a device in that network up, or correct the pool's interfaces."
          runbook_url: "docs/reference/conditions.md#not-announced"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="not-served"}
        for: 5m
        labels: {severity: warning, code: not-served}
        annotations:
          summary: "not-served{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The proxy does not serve a gateway's listener, because its port is in use or its certificate is unusable. Remedy: free the port or choose another one, or correct the certificate."
          runbook_url: "docs/reference/conditions.md#not-served"
      - alert: ClustermeshNotInForce
        expr: clustermesh:conditions:causes{code="trust-domain"}
        for: 5m
        labels: {severity: warning, code: trust-domain}
        annotations:
          summary: "trust-domain{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A peer signs for an unexpected SPIFFE trust domain, so mTLS with its pods fails. Remedy: correct spiffe.peer_trust_domains on this cluster's servers."
          runbook_url: "docs/reference/conditions.md#trust-domain"
      - alert: ClustermeshTracingPolicyRefused
        expr: clustermesh:conditions:causes{code="tracing-policy-refused"}
        for: 5m
        labels: {severity: warning, code: tracing-policy-refused}
        annotations:
          summary: "tracing-policy-refused{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The node cannot load a TracingPolicy, so it neither reports nor enforces it. Remedy: change the part of the policy that the cause names, or use a kernel that has it."
          runbook_url: "docs/reference/conditions.md#tracing-policy-refused"
      - alert: ClustermeshTracingPoliciesNotInForce
        expr: clustermesh:conditions:causes{code="tracing-fails"}
        for: 5m
        labels: {severity: warning, code: tracing-fails}
        annotations:
          summary: "tracing-fails{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Pods are not traced, or lack TracingPolicies that select them. Remedy: set runtime.enabled, check that clustermesh-runtime runs on that node, and read its log."
          runbook_url: "docs/reference/conditions.md#tracing-fails"
      - alert: ClustermeshProxyFails
        expr: clustermesh:conditions:causes{code="proxy-fails"}
        for: 5m
        labels: {severity: warning, code: proxy-fails}
        annotations:
          summary: "proxy-fails{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The node needs its proxy, which is missing, hangs or cannot work. Connections under L7 rules, mTLS, routes or gateways fail. Remedy: check that clustermesh-proxy runs on that node, and read its log."
          runbook_url: "docs/reference/conditions.md#proxy-fails"
      - alert: ClustermeshGatewayWithoutIdentity
        expr: clustermesh:conditions:causes{code="gateway-without-identity"}
        for: 5m
        labels: {severity: warning, code: gateway-without-identity}
        annotations:
          summary: "gateway-without-identity{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A gateway lacks its identity pod on a node, so it cannot connect to its backends from there. Remedy: check the gateway's pods with `kubectl describe`, or add its identity pod on that node."
          runbook_url: "docs/reference/conditions.md#gateway-without-identity"
      - alert: ClustermeshMtlsFails
        expr: clustermesh:conditions:causes{code="mtls-fails"}
        for: 5m
        labels: {severity: warning, code: mtls-fails}
        annotations:
          summary: "mtls-fails{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The node cannot provide the mTLS that policies require. Remedy: change the setting that the cause names, and check that the servers issue SVIDs."
          runbook_url: "docs/reference/conditions.md#mtls-fails"
      - alert: ClustermeshPolicyFault
        expr: clustermesh:conditions:causes{code="policy-fault"}
        for: 5m
        labels: {severity: warning, code: policy-fault}
        annotations:
          summary: "policy-fault{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "An agent up to 0.2.0 does not enforce a policy as it is written. Remedy: do what the cause says, and read the agent's log."
          runbook_url: "docs/reference/conditions.md#policy-fault"
      - alert: ClustermeshTooManyAddresses
        expr: clustermesh:conditions:causes{code="too-many-addresses"}
        for: 60m
        labels: {severity: warning, code: too-many-addresses}
        annotations:
          summary: "too-many-addresses{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The node has more addresses than it can report. Network policies would treat the rest as external. Remedy: remove addresses from the node, or name them by CIDR in policies."
          runbook_url: "docs/reference/conditions.md#too-many-addresses"
      - alert: ClustermeshExcludedFeatures
        expr: clustermesh:conditions:causes{code="excluded-features"}
        for: 60m
        labels: {severity: warning, code: excluded-features}
        annotations:
          summary: "excluded-features{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The node uses features that do not work together. Remedy: turn one of them off; docs/reference/exclusions.md has the alternatives."
          runbook_url: "docs/reference/conditions.md#excluded-features"
      - alert: ClustermeshSettingIgnored
        expr: clustermesh:conditions:causes{code="setting-ignored"}
        for: 60m
        labels: {severity: warning, code: setting-ignored}
        annotations:
          summary: "setting-ignored{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A setting or an annotation has no effect on this node. Remedy: provide what the cause names, or remove the setting."
          runbook_url: "docs/reference/conditions.md#setting-ignored"
      - alert: ClustermeshServiceUnusable
        expr: clustermesh:conditions:causes{code="service-unusable"}
        for: 1m
        labels: {severity: critical, code: service-unusable}
        annotations:
          summary: "service-unusable{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A global Service has no usable backend in any cluster, so calls to it are refused. Remedy: compare the Service's selector, port names and `targetPort` with its pods in each cluster; `clustermesh service status` lists the backends."
          runbook_url: "docs/reference/conditions.md#service-unusable"
      - alert: ClustermeshServiceStranded
        expr: clustermesh:conditions:causes{code="service-stranded"}
        for: 3m
        labels: {severity: critical, code: service-stranded}
        annotations:
          summary: "service-stranded{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "All backends of a Service are on nodes that answer no probes. They get connections all the same. Remedy: bring those nodes or the path to them back, or start a backend on another node."
          runbook_url: "docs/reference/conditions.md#service-stranded"
      - alert: ClustermeshServiceNotReady
        expr: clustermesh:conditions:causes{code="service-not-ready"}
        for: 60m
        labels: {severity: warning, code: service-not-ready}
        annotations:
          summary: "service-not-ready{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A Service that is not global has backends, and none is ready. Remedy: check its pods and its `targetPort`; `clustermesh service status` lists the backends."
          runbook_url: "docs/reference/conditions.md#service-not-ready"
      - alert: ClustermeshServiceMismatch
        expr: clustermesh:conditions:causes{code="service-mismatch"}
        for: 60m
        labels: {severity: warning, code: service-mismatch}
        annotations:
          summary: "service-mismatch{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A peer declares the ports of a global Service differently, so its backends are not used for them. Remedy: give each port the same name and protocol in all clusters."
          runbook_url: "docs/reference/conditions.md#service-mismatch"
      - alert: ClustermeshServicePortClosed
        expr: clustermesh:conditions:causes{code="service-port-closed"}
        for: 60m
        labels: {severity: warning, code: service-port-closed}
        annotations:
          summary: "service-port-closed{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "One port of a global Service has no usable backend in any cluster, although its other ports have. Remedy: correct its `targetPort`, or remove the port if no program uses it."
          runbook_url: "docs/reference/conditions.md#service-port-closed"
      - alert: ClustermeshServiceWithoutFailover
        expr: clustermesh:conditions:causes{code="service-without-failover"}
        for: 60m
        labels: {severity: warning, code: service-without-failover}
        annotations:
          summary: "service-without-failover{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A global Service is meant to run in several clusters, and only one has usable backends. Remedy: repair or start its backends in a second cluster."
          runbook_url: "docs/reference/conditions.md#service-without-failover"
      - alert: ClustermeshPeerCutOff
        expr: clustermesh:conditions:causes{code="peer-cut-off"}
        for: 2m
        labels: {severity: critical, code: peer-cut-off}
        annotations:
          summary: "peer-cut-off{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Nodes of this cluster get no answer from any node of a peer. Remedy: check that the peer's nodes run, and that firewalls pass the UDP ports of WireGuard or the tunnel."
          runbook_url: "docs/reference/conditions.md#peer-cut-off"
      - alert: ClustermeshNodeDead
        expr: clustermesh:conditions:causes{code="peer-nodes-dead"}
        for: 3m
        labels: {severity: warning, code: peer-nodes-dead}
        annotations:
          summary: "peer-nodes-dead{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Some nodes of a peer answer no probes. New connections to Services go to backends elsewhere. Remedy: check that these nodes run, and that firewalls pass the UDP ports of WireGuard or the tunnel."
          runbook_url: "docs/reference/conditions.md#peer-nodes-dead"
      - alert: ClustermeshPeerUnverified
        expr: clustermesh:conditions:causes{code="peer-unverified"}
        for: 60m
        labels: {severity: warning, code: peer-unverified}
        annotations:
          summary: "peer-unverified{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "No node has a result of probes to a peer, so it is unknown whether packets pass. Remedy: turn probes on (`node_probe_interval_ms`), upgrade old agents, or give both clusters' nodes a common address family."
          runbook_url: "docs/reference/conditions.md#peer-unverified"
      - alert: ClustermeshPeerNotSynced
        expr: clustermesh:conditions:causes{code="peer-disconnected"}
        for: 5m
        labels: {severity: critical, code: peer-disconnected}
        annotations:
          summary: "peer-disconnected{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The server cannot copy a peer's records. Nodes keep using the last copy, and learn of no new pods there. Remedy: on the server's host, run `clustermesh troubleshoot PEER --server-config FILE`."
          runbook_url: "docs/reference/conditions.md#peer-disconnected"
      - alert: ClustermeshPeerSyncing
        expr: clustermesh:conditions:causes{code="peer-syncing"}
        for: 60m
        labels: {severity: warning, code: peer-syncing}
        annotations:
          summary: "peer-syncing{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The server is still copying a peer's records. Remedy: wait; if the numbers in `clustermesh status` do not grow, check the link to the peer's server."
          runbook_url: "docs/reference/conditions.md#peer-syncing"
      - alert: ClustermeshPeerMisconfigured
        expr: clustermesh:conditions:causes{code="peer-misconfigured"}
        for: 5m
        labels: {severity: warning, code: peer-misconfigured}
        annotations:
          summary: "peer-misconfigured{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Two clusters are connected, but their settings for each other do not fit. Remedy: correct `[[peers]]` in the configuration of both servers."
          runbook_url: "docs/reference/conditions.md#peer-misconfigured"
      - alert: ClustermeshPeerRecordsRefused
        expr: clustermesh:conditions:causes{code="peer-records-refused"}
        for: 0m
        labels: {severity: warning, code: peer-records-refused}
        annotations:
          summary: "peer-records-refused{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The server refuses records of a peer, so this cluster does not reach what they describe. Remedy: the server's log names each record, and why it is refused."
          runbook_url: "docs/reference/conditions.md#peer-records-refused"
      - alert: ClustermeshNodeDead
        expr: clustermesh:conditions:causes{code="node-unreachable"}
        for: 2m
        labels: {severity: warning, code: node-unreachable}
        annotations:
          summary: "node-unreachable{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Nodes answer no probes although their agents are connected, so the network between the nodes is at fault. Remedy: if these machines still run, let the nodes reach each other at UDP 8472 (`tunnel_port`), and with encryption at 51871 and 51872."
          runbook_url: "docs/reference/conditions.md#node-unreachable"
      - alert: ClustermeshNodeDead
        expr: clustermesh:conditions:causes{code="node-dead"}
        for: 2m
        labels: {severity: warning, code: node-dead}
        annotations:
          summary: "node-dead{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Nodes neither answer probes nor have a session. New connections to Services go to backends elsewhere. Remedy: start these machines, or run `clustermesh delete node NAME` if they are gone for good."
          runbook_url: "docs/reference/conditions.md#node-dead"
      - alert: ClustermeshAgentDisconnected
        expr: clustermesh:conditions:causes{code="agent-disconnected"}
        for: 5m
        labels: {severity: warning, code: agent-disconnected}
        annotations:
          summary: "agent-disconnected{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Agents have no session. Their nodes keep forwarding, but learn of no new pods or backends. Remedy: run `clustermesh-node status` or `clustermesh-vm doctor` there; usual causes are a stopped agent, a firewall, the clock and the certificate."
          runbook_url: "docs/reference/conditions.md#agent-disconnected"
      - alert: ClustermeshNodeBehind
        expr: clustermesh:conditions:causes{code="node-behind"}
        for: 3m
        labels: {severity: warning, code: node-behind}
        annotations:
          summary: "node-behind{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Nodes make no progress in applying a cluster's changes, so they may not reach new pods and Services. Remedy: `clustermesh status` names the feature for which each node waits, and the agent's log says why."
          runbook_url: "docs/reference/conditions.md#node-behind"
      - alert: ClustermeshAgentOutdated
        expr: clustermesh:conditions:causes{code="agent-outdated"}
        for: 60m
        labels: {severity: warning, code: agent-outdated}
        annotations:
          summary: "agent-outdated{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Agents of an earlier release ignore some kinds of objects. The server accepts no new object that they would ignore. Remedy: upgrade these agents."
          runbook_url: "docs/reference/conditions.md#agent-outdated"
      - alert: ClustermeshRoutingMixed
        expr: clustermesh:conditions:causes{code="routing-mixed"}
        for: 5m
        labels: {severity: warning, code: routing-mixed}
        annotations:
          summary: "routing-mixed{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Two agents of 0.2.0 or earlier have different `routing`, so they do not reach each other. Remedy: upgrade servers and agents, or give all nodes the same `routing`."
          runbook_url: "docs/reference/conditions.md#routing-mixed"
      - alert: ClustermeshEncryptionMixed
        expr: clustermesh:conditions:causes{code="encryption-mixed"}
        for: 5m
        labels: {severity: warning, code: encryption-mixed}
        annotations:
          summary: "encryption-mixed{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Some nodes send clear text within the cluster, although others encrypt everything. Remedy: give all nodes the same `encryption.mode`."
          runbook_url: "docs/reference/conditions.md#encryption-mixed"
      - alert: ClustermeshAllocatedTwice
        expr: clustermesh:conditions:causes{code="allocated-twice"}
        for: 5m
        labels: {severity: warning, code: allocated-twice}
        annotations:
          summary: "allocated-twice{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "After a restore, an address or identity has two owners. Remedy: delete the object, and create it again."
          runbook_url: "docs/reference/conditions.md#allocated-twice"
      - alert: ClustermeshNoQuorum
        expr: clustermesh:conditions:causes{code="no-quorum"}
        for: 1m
        labels: {severity: critical, code: no-quorum}
        annotations:
          summary: "no-quorum{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The store has no quorum. Traffic goes on, but nothing can be changed and no pod can start. Remedy: more than half of the replicas must run and reach each other: `clustermesh status` names them."
          runbook_url: "docs/reference/conditions.md#no-quorum"
      - alert: ClustermeshReplicaUnreachable
        expr: clustermesh:conditions:causes{code="replica-unreachable"}
        for: 60m
        labels: {severity: warning, code: replica-unreachable}
        annotations:
          summary: "replica-unreachable{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A replica of the store does not answer another replica, or the command. The store needs more than half of them. Remedy: check that clustermesh-server runs there, and that the other replicas and this machine may reach it."
          runbook_url: "docs/reference/conditions.md#replica-unreachable"
      - alert: ClustermeshStoreAlarm
        expr: clustermesh:conditions:causes{code="store-alarm"}
        for: 0m
        labels: {severity: critical, code: store-alarm}
        annotations:
          summary: "store-alarm{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A replica has raised an alarm, so the store may refuse writes. Remedy: `clustermesh alarm list` says what to do."
          runbook_url: "docs/reference/conditions.md#store-alarm"
      - alert: ClustermeshHistoryFailing
        expr: clustermesh:conditions:causes{code="history-failing"}
        for: 5m
        labels: {severity: warning, code: history-failing}
        annotations:
          summary: "history-failing{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A replica cannot write its change history. Remedy: free space in its `data_dir`."
          runbook_url: "docs/reference/conditions.md#history-failing"
      - alert: ClustermeshNoStableAddress
        expr: clustermesh:conditions:causes{code="no-stable-address"}
        for: 60m
        labels: {severity: warning, code: no-stable-address}
        annotations:
          summary: "no-stable-address{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Two clusters know each other only by addresses of nodes. They lose each other if those are all replaced at once, as after scaling to zero. Remedy: run `clustermesh upgrade --set entryPoint.type=LoadBalancer` for one of them, or set `entryPoint.address`; then connect them again."
          runbook_url: "docs/reference/conditions.md#no-stable-address"
      - alert: ClustermeshAgentTooNew
        expr: clustermesh:conditions:causes{code="agent-too-new"}
        for: 5m
        labels: {severity: warning, code: agent-too-new}
        annotations:
          summary: "agent-too-new{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Agents run a later release than the server. Remedy: upgrade the servers: they come before the agents."
          runbook_url: "docs/reference/conditions.md#agent-too-new"
      - alert: ClustermeshRulesUnsupported
        expr: clustermesh:conditions:causes{code="rules-unsupported"}
        for: 60m
        labels: {severity: warning, code: rules-unsupported}
        annotations:
          summary: "rules-unsupported{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A policy has rules that no node can enforce. Traffic that only they allow is dropped. Remedy: rewrite or remove these rules."
          runbook_url: "docs/reference/conditions.md#rules-unsupported"
      - alert: ClustermeshEvacuated
        expr: clustermesh:conditions:causes{code="evacuated"}
        for: 60m
        labels: {severity: warning, code: evacuated}
        annotations:
          summary: "evacuated{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "An operator has ordered that a cluster gets no new connections. Remedy: to end it, run `clustermesh evacuate CLUSTER --undo` where the order was given."
          runbook_url: "docs/reference/conditions.md#evacuated"
      - alert: ClustermeshDrill
        expr: clustermesh:conditions:causes{code="drill"}
        for: 60m
        labels: {severity: warning, code: drill}
        annotations:
          summary: "drill{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Some nodes treat a peer as dead, to rehearse a failover. Remedy: it ends by itself, or with `clustermesh delete drill CLUSTER`."
          runbook_url: "docs/reference/conditions.md#drill"
      - alert: ClustermeshEncryptionPending
        expr: clustermesh:conditions:causes{code="encryption-pending"}
        for: 5m
        labels: {severity: warning, code: encryption-pending}
        annotations:
          summary: "encryption-pending{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Two nodes that talked in clear text must now encrypt. They go on in clear until both have a key and have shaken hands. Remedy: check that both agents reach their servers, and let WireGuard's UDP ports (51871 and 51872) pass between the nodes."
          runbook_url: "docs/reference/conditions.md#encryption-pending"
      - alert: ClustermeshStrictPending
        expr: clustermesh:conditions:causes{code="strict-pending"}
        for: 5m
        labels: {severity: warning, code: strict-pending}
        annotations:
          summary: "strict-pending{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Strict mode is new, and a node's settings still allow clear text. Strict nodes accept that from it until their agents restart. Remedy: give that node the same `mode` and `nodes` in [encryption]. On a VM, undo the edit of vm.toml, or upgrade an agent of 0.2.0 or earlier."
          runbook_url: "docs/reference/conditions.md#strict-pending"
      - alert: ClustermeshStrictCutsOff
        expr: clustermesh:conditions:causes{code="strict-cuts-off"}
        for: 1m
        labels: {severity: critical, code: strict-cuts-off}
        annotations:
          summary: "strict-cuts-off{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "One node is strict and the other does not encrypt, so no traffic passes between them. Remedy: set `encryption.mode` on the node that lacks it, or remove `encryption.strict` until all have it."
          runbook_url: "docs/reference/conditions.md#strict-cuts-off"
      - alert: ClustermeshRoutingPending
        expr: clustermesh:conditions:causes{code="routing-pending"}
        for: 5m
        labels: {severity: warning, code: routing-pending}
        annotations:
          summary: "routing-pending{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Two nodes now have `routing = \"direct\"`, but a natively routed probe gets no answer. They go on using the tunnel. Remedy: give the network routes to both nodes' pod CIDRs, and let ICMP echo pass between those. Do so before a node reboots or joins."
          runbook_url: "docs/reference/conditions.md#routing-pending"
      - alert: ClustermeshSharedSettingsHeld
        expr: clustermesh:conditions:causes{code="shared-settings-held"}
        for: 60m
        labels: {severity: warning, code: shared-settings-held}
        annotations:
          summary: "shared-settings-held{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A VM or connector cannot take some of the cluster's shared settings. It keeps the previous values, and tries again. Remedy: remove the cause, or give the machine a value of its own in /etc/clustermesh/vm.toml."
          runbook_url: "docs/reference/conditions.md#shared-settings-held"
      - alert: ClustermeshSharedSettingsOverridden
        expr: clustermesh:conditions:causes{code="shared-settings-overridden"}
        for: 60m
        labels: {severity: warning, code: shared-settings-overridden}
        annotations:
          summary: "shared-settings-overridden{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "An edit of a VM's configuration overrides a shared setting, so the VM is protected less than its cluster wants. Remedy: change that key in /etc/clustermesh/vm.toml to the cluster's value, and restart the agent."
          runbook_url: "docs/reference/conditions.md#shared-settings-overridden"
      - alert: ClustermeshSharedSettingsDiffer
        expr: clustermesh:conditions:causes{code="shared-settings-differ"}
        for: 60m
        labels: {severity: warning, code: shared-settings-differ}
        annotations:
          summary: "shared-settings-differ{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The replicas have different shared settings. VMs follow the file that changed last, but join with that of their replica. Remedy: give all replicas the same file as `enrolment.agent_settings`, and restart them."
          runbook_url: "docs/reference/conditions.md#shared-settings-differ"
      - alert: ClustermeshRelayOneSided
        expr: clustermesh:conditions:causes{code="relay-one-sided"}
        for: 60m
        labels: {severity: warning, code: relay-one-sided}
        annotations:
          summary: "relay-one-sided{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Only one of two clusters has `relay` for the other. Nodes with a direct path talk, and nothing is relayed. Remedy: set `relay = true` for the peer in both clusters, or in neither."
          runbook_url: "docs/reference/conditions.md#relay-one-sided"
      - alert: ClustermeshStoreCopyPending
        expr: clustermesh:conditions:causes{code="store-copy-pending"}
        for: 60m
        labels: {severity: warning, code: store-copy-pending}
        annotations:
          summary: "store-copy-pending{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The store has changes that its copy in Kubernetes lacks. They are in force, but would be lost with all replicas. Remedy: the servers keep trying; check the Kubernetes API, the Role `clustermesh-server` and the namespace's quota of Secrets."
          runbook_url: "docs/reference/conditions.md#store-copy-pending"
      - alert: ClustermeshStoreRestored
        expr: clustermesh:conditions:causes{code="store-restored"}
        for: 60m
        labels: {severity: warning, code: store-restored}
        annotations:
          summary: "store-restored{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Within the last hour, the store has started from a backup of Kubernetes objects. VMs, tokens, peers and certificates that were revoked after that backup are valid again. Remedy: repeat later revocations with `clustermesh vm revoke`, `vm token revoke`, `ca revoke` and `disconnect`; this warning ends after an hour."
          runbook_url: "docs/reference/conditions.md#store-restored"
      - alert: ClustermeshEncryptionFault
        expr: clustermesh:conditions:causes{code="wireguard-fails"}
        for: 1m
        labels: {severity: critical, code: wireguard-fails}
        annotations:
          summary: "wireguard-fails{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A WireGuard device is missing, hangs, or refuses its configuration. The node may look dead to all that encrypt to it. Remedy: the agent keeps retrying, and replaces a device that hangs. Check that its UDP ports are free, and that the kernel has WireGuard or /dev/net/tun."
          runbook_url: "docs/reference/conditions.md#wireguard-fails"
      - alert: ClustermeshTrafficWithheld
        expr: clustermesh:conditions:causes{code="traffic-withheld"}
        for: 5m
        labels: {severity: warning, code: traffic-withheld}
        annotations:
          summary: "traffic-withheld{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The node drops its packets to other nodes, because they must be encrypted and no usable key exists. Remedy: `clustermesh encryption status` on that node names the others; turn encryption on there."
          runbook_url: "docs/reference/conditions.md#traffic-withheld"
      - alert: ClustermeshNoHandshake
        expr: clustermesh:conditions:causes{code="no-handshake"}
        for: 60m
        labels: {severity: warning, code: no-handshake}
        annotations:
          summary: "no-handshake{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "Other nodes have not answered a WireGuard handshake for 30 seconds. They are down, or the path is closed. Remedy: let both WireGuard ports, by default UDP 51871 and 51872, pass both ways between the nodes."
          runbook_url: "docs/reference/conditions.md#no-handshake"
      - alert: ClustermeshNextKeyUnanswered
        expr: clustermesh:conditions:causes{code="next-key-unanswered"}
        for: 60m
        labels: {severity: warning, code: next-key-unanswered}
        annotations:
          summary: "next-key-unanswered{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A key rotation waits, because other nodes answer only under the old key. Traffic continues. Remedy: let both WireGuard ports, by default UDP 51871 and 51872, pass both ways between the nodes."
          runbook_url: "docs/reference/conditions.md#next-key-unanswered"
      - alert: ClustermeshKeyRotationOverdue
        expr: clustermesh:conditions:causes{code="key-rotation-overdue"}
        for: 60m
        labels: {severity: warning, code: key-rotation-overdue}
        annotations:
          summary: "key-rotation-overdue{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A key rotation has waited too long for other nodes or clusters. Traffic continues under the old key. Remedy: check that their agents and servers run and are connected, or remove them from the mesh."
          runbook_url: "docs/reference/conditions.md#key-rotation-overdue"
      - alert: ClustermeshEncryptionClusterUnknown
        expr: clustermesh:conditions:causes{code="encryption-cluster-unknown"}
        for: 60m
        labels: {severity: warning, code: encryption-cluster-unknown}
        annotations:
          summary: "encryption-cluster-unknown{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The encryption settings name a cluster that is not in the mesh. After a typing error, traffic may be unencrypted. Remedy: correct the name in encryption.clusters, or connect that cluster."
          runbook_url: "docs/reference/conditions.md#encryption-cluster-unknown"
      - alert: ClustermeshHostTrafficDropped
        expr: clustermesh:conditions:causes{code="host-traffic-dropped"}
        for: 5m
        labels: {severity: warning, code: host-traffic-dropped}
        annotations:
          summary: "host-traffic-dropped{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "This node accepts only encrypted traffic from other nodes, and some of them do not encrypt their own. Remedy: set encryption.nodes there, and encryption.strict = false here until all have it."
          runbook_url: "docs/reference/conditions.md#host-traffic-dropped"
      - alert: ClustermeshStrictModeIncomplete
        expr: clustermesh:conditions:causes{code="strict-mode-incomplete"}
        for: 60m
        labels: {severity: warning, code: strict-mode-incomplete}
        annotations:
          summary: "strict-mode-incomplete{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "On a device, the eBPF program of strict mode is missing or runs after another one. Unencrypted packets may pass. Remedy: remove the program or queue that blocks the device, or remove the device."
          runbook_url: "docs/reference/conditions.md#strict-mode-incomplete"
      - alert: ClustermeshKillSwitchMissing
        expr: clustermesh:conditions:causes{code="kill-switch-missing"}
        for: 60m
        labels: {severity: warning, code: kill-switch-missing}
        annotations:
          summary: "kill-switch-missing{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The kernel refuses the kill switch. The host's packets to pods leave unencrypted if another program changes its routes. Remedy: run `modprobe nf_tables`, or install a kernel with CONFIG_NF_TABLES."
          runbook_url: "docs/reference/conditions.md#kill-switch-missing"
      - alert: ClustermeshForwarderDown
        expr: clustermesh:conditions:causes{code="forwarder-down"}
        for: 1m
        labels: {severity: critical, code: forwarder-down}
        annotations:
          summary: "forwarder-down{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The forwarder does not run, or hangs. The node reaches no peer through the relay. Remedy: a forwarder that hangs is replaced within a minute. Otherwise read the agent's log, or check this node's pod of clustermesh-forwarder."
          runbook_url: "docs/reference/conditions.md#forwarder-down"
      - alert: ClustermeshRelayPathsFail
        expr: clustermesh:conditions:causes{code="relay-paths-fail"}
        for: 5m
        labels: {severity: warning, code: relay-paths-fail}
        annotations:
          summary: "relay-paths-fail{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The agent cannot start the forwarder, or give WireGuard the chosen paths. Relayed peers may be unreachable. Remedy: check the node's free memory and its WireGuard device, then restart the agent."
          runbook_url: "docs/reference/conditions.md#relay-paths-fail"
      - alert: ClustermeshRelayNeedsEncryption
        expr: clustermesh:conditions:causes{code="relay-needs-encryption"}
        for: 60m
        labels: {severity: warning, code: relay-needs-encryption}
        annotations:
          summary: "relay-needs-encryption{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "A peer has `relay`, but this node does not encrypt to it. Only direct paths work. Remedy: turn encryption on for that peer, or remove its `relay`."
          runbook_url: "docs/reference/conditions.md#relay-needs-encryption"
      - alert: ClustermeshRelayUnreachable
        expr: clustermesh:conditions:causes{code="relay-unreachable"}
        for: 60m
        labels: {severity: warning, code: relay-unreachable}
        annotations:
          summary: "relay-unreachable{{ with $labels.object }}: {{ . }}{{ end }}{{ range printf `topk(5, clustermesh:conditions:nodes{code=%q, object=%q})` $labels.code $labels.object | query | sortByLabel `nodes` }} [{{ .Labels.nodes }}]{{ end }}"
          description: "The node has no connection to one of its `relay.servers`. Nodes without a direct path need another relay. Remedy: check that the relay's agent runs with `relay.listen`, and let this node reach that TCP port."
          runbook_url: "docs/reference/conditions.md#relay-unreachable"
