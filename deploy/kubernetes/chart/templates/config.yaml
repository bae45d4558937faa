apiVersion: v1
kind: ConfigMap
metadata:
  name: clustermesh-config
  namespace: {{ .Release.Namespace }}
data:
  version: {{ .Chart.AppVersion | quote }}
  image: {{ .Values.image | quote }}
  chaining: {{ .Values.cni.chaining | quote }}
  {{- if .Values.connector.enabled }}
  connectors: "true"
  {{- end }}
  {{- if .Values.cni.calico }}
  calico: "true"
  {{- end }}
  {{- if .Values.cloud.provider }}
  cloud: {{ .Values.cloud.provider | quote }}
  {{- end }}
  name: {{ .Values.cluster.name | quote }}
  id: {{ .Values.cluster.id | quote }}
  podCIDRs: {{ .Values.cluster.podCIDR | quote }}
  {{- if .Values.cluster.podNetworks }}
  podNetworks: {{ .Values.cluster.podNetworks | quote }}
  {{- end }}
  port: {{ .Values.server.port | quote }}
  enrolmentPort: {{ .Values.machines.port | quote }}
  # Without this key, `clustermesh connect` of 0.3.0 accepts no pod CIDR of a peer.
  acceptsPodCIDRs: "true"
  entryPointType: {{ .Values.entryPoint.type | quote }}
  entryPointAddress: {{ .Values.entryPoint.address | quote }}
  {{- if .Values.peers }}
  {{- if not .Values.uninstall }}
  peers: {{ .Values.peers | toJson | quote }}
  sharedCASecret: {{ .Values.sharedCA.secret | quote }}
  {{- end }}
  {{- end }}
  server.toml: |
    # Settings of the chart's server.config
    {{- .Values.server.config | nindent 4 }}
  node.toml: |
    {{- if .Values.kubeProxyReplacement }}
    kube_proxy_replacement = true
    {{- end }}
    {{- if .Values.loadBalancer.mode }}
    load_balancer.mode = {{ .Values.loadBalancer.mode | quote }}
    {{- end }}
    {{- if .Values.loadBalancer.acceleration }}
    load_balancer.acceleration = {{ .Values.loadBalancer.acceleration | quote }}
    {{- end }}
    {{- if .Values.bpf.lbModeAnnotation }}
    load_balancer.mode_annotation = true
    {{- end }}
    {{- if .Values.nat46x64Gateway.enabled }}
    nat64.enabled = true
    {{- end }}
    {{- if .Values.nat46x64Gateway.prefix }}
    nat64.prefix = {{ .Values.nat46x64Gateway.prefix | quote }}
    {{- end }}
    {{- if .Values.nat46x64Gateway.dns64 }}
    nat64.dns64 = true
    {{- end }}
    {{- if eq (toString .Values.encryption.interCluster) "false" }}
    {{- if .Values.encryption.withinCluster }}
    {{- fail "encryption.withinCluster also encrypts to other clusters. Leave encryption.interCluster empty" }}
    {{- end }}
    encryption.mode = "off"
    {{- end }}
    {{- if .Values.encryption.withinCluster }}
    encryption.mode = "all"
    {{- end }}
    {{- if eq (toString .Values.encryption.withinCluster) "false" }}
    {{- if eq (toString .Values.encryption.interCluster) "" "true" }}
    encryption.mode = "inter-cluster"
    {{- end }}
    {{- end }}
    {{- if eq (toString .Values.encryption.strict) "true" "false" }}
    encryption.strict = {{ .Values.encryption.strict }}
    {{- end }}
    {{- if eq (toString .Values.encryption.nodes) "true" "false" }}
    encryption.nodes = {{ .Values.encryption.nodes }}
    {{- end }}
    {{- if .Values.encryption.backend }}
    encryption.backend = {{ .Values.encryption.backend | quote }}
    encryption.socket_dir = "/run/clustermesh/wireguard"
    {{- end }}
    {{- if .Values.encryption.forwarder }}
    {{- if eq (toString .Values.encryption.interCluster) "" "true" }}
    encryption.start_forwarder = false
    {{- end }}
    {{- end }}
    {{- if .Values.node.routing }}
    routing = {{ .Values.node.routing | quote }}
    {{- end }}
    {{- if not .Values.node.egressPoliciesForNode }}
    egress_policies_for_node = false
    {{- end }}
    {{- if .Values.cloud.provider }}
    {{- if not .Values.node.routing }}
    routing = "direct"
    {{- end }}
    cloud_addresses = true
    {{- end }}
    {{- if .Values.cni.chaining }}
    chaining.enabled = true
    {{- if .Values.cni.calico }}
    chaining.calico = true
    {{- end }}
    {{- end }}
    {{- if .Values.runtime.enabled }}
    runtime.enabled = true
    {{- if .Values.runtime.redact }}
    runtime.redact = {{ .Values.runtime.redact | toJson }}
    {{- end }}
    {{- if .Values.runtime.share }}
    runtime.share = {{ .Values.runtime.share | quote }}
    {{- end }}
    {{- if .Values.runtime.exportFile }}
    runtime.export_file = "/var/lib/clustermesh/node/events.json"
    {{- end }}
    {{- if .Values.runtime.exportStdout }}
    runtime.export_stdout = true
    {{- end }}
    {{- if .Values.runtime.exportAllowList }}
    runtime.export_allow_list = {{ .Values.runtime.exportAllowList | toJson }}
    {{- end }}
    {{- if .Values.runtime.exportDenyList }}
    runtime.export_deny_list = {{ .Values.runtime.exportDenyList | toJson }}
    {{- end }}
    {{- if eq (toString .Values.runtime.failurePolicy) "ignore" }}
    runtime.failure_policy = "ignore"
    {{- end }}
    {{- if .Values.runtime.otlp }}
    runtime.otlp = {{ .Values.runtime.otlp | quote }}
    {{- end }}
    {{- end }}
    {{- if .Values.proxy.flowHeaders }}
    proxy.flow_headers = {{ .Values.proxy.flowHeaders | toJson }}
    {{- end }}
    {{- if .Values.proxy.traces.otlp }}
    proxy.traces_otlp = {{ .Values.proxy.traces.otlp | quote }}
    proxy.traces_ratio = {{ .Values.proxy.traces.ratio }}
    {{- end }}
    # Settings of the chart's node.config
    {{- .Values.node.config | nindent 4 }}
