{{- if not .Values.connector.enabled }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: clustermesh-node
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: clustermesh-node
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-node
  updateStrategy: {{ .Values.node.updateStrategy | toJson }}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-node
        {{- if .Values.podLabels }}
        {{- .Values.podLabels | toYaml | nindent 8 }}
        {{- end }}
      annotations:
        {{- if .Values.podAnnotations }}
        {{- .Values.podAnnotations | toYaml | nindent 8 }}
        {{- end }}
        kubectl.kubernetes.io/default-container: agent
        # Changed settings need new pods.
        clustermesh.io/settings: {{ .Values.node.config | quote }}
        clustermesh.io/encryption: {{ .Values.encryption.interCluster | quote }}
        {{- if eq (toString .Values.encryption.withinCluster) "true" "false" }}
        clustermesh.io/encryption-within-cluster: {{ .Values.encryption.withinCluster | quote }}
        {{- end }}
        {{- if eq (toString .Values.encryption.strict) "true" "false" }}
        clustermesh.io/encryption-strict: {{ .Values.encryption.strict | quote }}
        {{- end }}
        {{- if eq (toString .Values.encryption.nodes) "true" "false" }}
        clustermesh.io/encryption-nodes: {{ .Values.encryption.nodes | quote }}
        {{- end }}
        {{- if .Values.encryption.backend }}
        clustermesh.io/encryption-backend: {{ .Values.encryption.backend | quote }}
        {{- end }}
        {{- if .Values.encryption.forwarder }}
        clustermesh.io/forwarder: "true"
        {{- end }}
        {{- if .Values.cni.calico }}
        clustermesh.io/calico: "true"
        {{- end }}
        {{- if .Values.node.routing }}
        clustermesh.io/routing: {{ .Values.node.routing | quote }}
        {{- end }}
        {{- if or .Values.nat46x64Gateway.enabled .Values.nat46x64Gateway.prefix }}
        clustermesh.io/nat64: {{ .Values.nat46x64Gateway | toJson | quote }}
        {{- end }}
        {{- if .Values.loadBalancer.mode }}
        clustermesh.io/load-balancer-mode: {{ .Values.loadBalancer.mode | quote }}
        {{- end }}
        {{- if .Values.loadBalancer.acceleration }}
        clustermesh.io/load-balancer-acceleration: {{ .Values.loadBalancer.acceleration | quote }}
        {{- end }}
        {{- if .Values.bpf.lbModeAnnotation }}
        clustermesh.io/load-balancer-mode-annotation: "true"
        {{- end }}
        {{- if .Values.cloud.provider }}
        clustermesh.io/cloud-addresses: "true"
        {{- end }}
        {{- if not .Values.node.egressPoliciesForNode }}
        clustermesh.io/egress-policies-for-node: "false"
        {{- end }}
        {{- if .Values.runtime.enabled }}
        clustermesh.io/runtime: {{ .Values.runtime | toJson | quote }}
        {{- end }}
        {{- if .Values.proxy.flowHeaders }}
        clustermesh.io/flow-headers: {{ .Values.proxy.flowHeaders | toJson | quote }}
        {{- end }}
        {{- if .Values.proxy.traces.otlp }}
        clustermesh.io/traces: {{ .Values.proxy.traces | toJson | quote }}
        {{- end }}
        {{- if .Values.kubeProxyReplacement }}
        clustermesh.io/kube-proxy-replacement: "true"
        {{- end }}
    spec:
      serviceAccountName: clustermesh-node
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      imagePullSecrets: {{ .Values.imagePullSecrets | toJson }}
      nodeSelector: {{ .Values.node.nodeSelector | toJson }}
      {{- if .Values.uninstall }}
      nodeName: none.invalid
      {{- end }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
                  - {key: type, operator: NotIn, values: [virtual-kubelet]}
      tolerations: {{ .Values.node.tolerations | toJson }}
      securityContext:
        seLinuxOptions: {{ .Values.seLinuxOptions | toJson }}
      initContainers:
        - name: setup
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-kubernetes, setup, node]
          resources: {{ .Values.initResources | toJson }}
          args:
            - --cluster={{ .Values.cluster.name }}
            - --port={{ .Values.server.port }}
            - --enrolment-port={{ .Values.machines.port }}
            {{- if .Values.cluster.podNetworks }}
            - --pod-networks={{ .Values.cluster.podNetworks }}
            {{- end }}
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- if .Values.kubernetes.host }}
            - name: KUBERNETES_SERVICE_HOST
              value: {{ .Values.kubernetes.host | quote }}
            - name: KUBERNETES_SERVICE_PORT
              value: {{ .Values.kubernetes.port | quote }}
            {{- end }}
            - name: CLUSTER_ID
              value: {{ .Values.cluster.id | quote }}
            - {name: DEFER_CNI, value: "true"}
            - name: PEER_PORT
              value: {{ .Values.server.peerPort | quote }}
          securityContext:
            privileged: true
          volumeMounts:
            - {name: settings, mountPath: /etc/clustermesh}
            - {name: token, mountPath: /var/run/secrets/clustermesh.io, readOnly: true}
            - {name: state, mountPath: /var/lib/clustermesh/node}
            {{- if .Values.cni.chaining }}
            - {name: cni-results, mountPath: /host/var/lib/cni, readOnly: true}
            {{- end }}
            - {name: cni-bin, mountPath: /host/opt/cni/bin}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d}
            - {name: cgroup, mountPath: /host/cgroup}
            - {name: bpffs, mountPath: /sys/fs/bpf, mountPropagation: Bidirectional}
      containers:
        - name: agent
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-node, --config, /var/lib/clustermesh/node/node.toml]
          env:
            {{- if .Values.logLevel }}
            - {name: CLUSTERMESH_LOG_LEVEL, value: {{ .Values.logLevel | quote }} }
            {{- end }}
            - name: CLUSTERMESH_NODE_CONFIG
              value: /var/lib/clustermesh/node/node.toml
          securityContext:
            privileged: true
          startupProbe:
            httpGet: {host: 127.0.0.1, port: 19964, path: /livez}
            periodSeconds: 1
            timeoutSeconds: {{ .Values.probes.timeoutSeconds | toJson }}
            failureThreshold: {{ .Values.probes.startupSeconds | toJson }}
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 19964, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: {{ .Values.probes.timeoutSeconds | toJson }}
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: 19964, path: /livez}
            periodSeconds: 60
            timeoutSeconds: {{ .Values.probes.timeoutSeconds | toJson }}
            failureThreshold: {{ .Values.probes.livenessMinutes | default 10 }}
          resources: {{ .Values.node.resources | toJson }}
          {{- if .Values.node.removeCNI }}
          lifecycle:
            preStop: {exec: {command: [clustermesh-kubernetes, remove-cni]}}
          {{- end }}
          volumeMounts:
            {{- if .Values.cni.chaining }}
            - {name: cni-results, mountPath: /host/var/lib/cni, readOnly: true}
            {{- end }}
            {{- if or .Values.node.removeCNI .Values.cni.chaining }}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d}
            {{- end }}
            - {name: state, mountPath: /var/lib/clustermesh/node}
            - {name: run, mountPath: /run/clustermesh}
            - {name: netns, mountPath: /var/run/netns, mountPropagation: HostToContainer}
            - {name: cgroup, mountPath: /host/cgroup}
            - {name: proc, mountPath: /host/proc, readOnly: true}
            - {name: bpffs, mountPath: /sys/fs/bpf, mountPropagation: HostToContainer}
        - name: certificate
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-kubernetes, renew, node]
          args:
            - --cluster={{ .Values.cluster.name }}
            - --port={{ .Values.server.port }}
            - --enrolment-port={{ .Values.machines.port }}
          env:
            {{- if .Values.logLevel }}
            - {name: CLUSTERMESH_LOG_LEVEL, value: {{ .Values.logLevel | quote }} }
            {{- end }}
            {{- if .Values.identityLabels }}
            - name: IDENTITY_LABELS
              value: {{ .Values.identityLabels | quote }}
            {{- end }}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- if .Values.kubernetes.host }}
            - name: KUBERNETES_SERVICE_HOST
              value: {{ .Values.kubernetes.host | quote }}
            - name: KUBERNETES_SERVICE_PORT
              value: {{ .Values.kubernetes.port | quote }}
            {{- end }}
            {{- if or .Values.prometheus.enabled .Values.prometheus.serviceMonitor.enabled }}
            - name: METRICS_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- end }}
          resources: {{ .Values.sidecarResources | toJson }}
          volumeMounts:
            - {name: settings, mountPath: /etc/clustermesh}
            - {name: state, mountPath: /var/lib/clustermesh/node}
            - {name: token, mountPath: /var/run/secrets/clustermesh.io, readOnly: true}
            {{- if not .Values.cni.chaining }}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d}
            {{- end }}
      volumes:
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: clustermesh.io/enrolment, expirationSeconds: 600}
        - name: settings
          configMap: {name: clustermesh-config}
        - name: state
          hostPath: {path: /var/lib/clustermesh/node, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/clustermesh, type: DirectoryOrCreate}
        - name: netns
          hostPath: {path: /var/run/netns, type: DirectoryOrCreate}
        - name: cni-bin
          hostPath: {path: {{ .Values.cni.binPath | quote }}, type: DirectoryOrCreate}
        - name: cni-conf
          hostPath: {path: {{ .Values.cni.confPath | quote }}, type: DirectoryOrCreate}
        {{- if .Values.cni.chaining }}
        - name: cni-results
          hostPath: {path: /var/lib/cni, type: DirectoryOrCreate}
        {{- end }}
        - name: cgroup
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        - name: proc
          hostPath: {path: /proc, type: Directory}
        - name: bpffs
          hostPath: {path: /sys/fs/bpf, type: DirectoryOrCreate}
{{- end }}
