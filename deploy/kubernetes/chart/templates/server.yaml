apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: clustermesh-server
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: clustermesh-server
spec:
  replicas: {{ .Values.server.replicas }}
  # They wait for each other.
  podManagementPolicy: Parallel
  serviceName: clustermesh-server
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-server
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-server
        {{- if .Values.podLabels }}
        {{- .Values.podLabels | toYaml | nindent 8 }}
        {{- end }}
      annotations:
        {{- if .Values.podAnnotations }}
        {{- .Values.podAnnotations | toYaml | nindent 8 }}
        {{- end }}
        kubectl.kubernetes.io/default-container: server
        # Changed settings need new pods.
        clustermesh.io/settings: {{ .Values.server.config | quote }}
        {{- if .Values.machines.enabled }}
        # The server hands them to machines that join.
        clustermesh.io/machine-settings: {{ .Values.node.config | quote }}
        clustermesh.io/machine-encryption: {{ .Values.encryption.interCluster | quote }}
        {{- if eq (toString .Values.encryption.withinCluster) "true" "false" }}
        clustermesh.io/machine-encryption-within-cluster: {{ .Values.encryption.withinCluster | quote }}
        {{- end }}
        {{- if eq (toString .Values.encryption.strict) "true" "false" }}
        clustermesh.io/machine-encryption-strict: {{ .Values.encryption.strict | quote }}
        {{- end }}
        {{- if eq (toString .Values.encryption.nodes) "true" "false" }}
        clustermesh.io/machine-encryption-nodes: {{ .Values.encryption.nodes | quote }}
        {{- end }}
        clustermesh.io/machine-routing: {{ .Values.node.routing | quote }}
        {{- end }}
    spec:
      serviceAccountName: clustermesh-server
      # The server must run before pods have a network, and its data lies in a folder of its node.
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-cluster-critical
      terminationGracePeriodSeconds: 45
      imagePullSecrets: {{ .Values.imagePullSecrets | toJson }}
      nodeSelector: {{ .Values.server.nodeSelector | toJson }}
      tolerations: {{ include "clustermesh.serverTolerations" .Values.server.tolerations }}
      securityContext:
        seLinuxOptions: {{ .Values.seLinuxOptions | toJson }}
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions:
                  - {key: clustermesh.io/server, operator: Exists}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app.kubernetes.io/name: clustermesh-server}}
      {{- if eq (toString .Values.server.replicas) "3" "5" }}
      # With a skew of 1, an empty zone would attract a pod as strongly as the node with its data.
      topologySpreadConstraints:
        - maxSkew: 2
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: clustermesh-server}}
      {{- end }}
      initContainers:
        - name: setup
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-kubernetes, setup, server]
          # `clustermesh status` shows the last line.
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ .Values.initResources | toJson }}
          args:
            - --cluster={{ .Values.cluster.name }}
            - --cluster-id={{ .Values.cluster.id }}
            - --pod-cidr={{ .Values.cluster.podCIDR }}
            {{- if include "clustermesh.replaces" . }}
            - --replaces={{ include "clustermesh.replaces" . }}
            {{- end }}
            {{- if .Values.cluster.podNetworks }}
            - --pod-networks={{ .Values.cluster.podNetworks }}
            {{- end }}
            {{- if .Values.cluster.exportableRanges }}
            - --exportable-ranges={{ .Values.cluster.exportableRanges }}
            {{- end }}
            {{- if .Values.cloud.provider }}
            - --cloud-node-mask-size={{ .Values.cloud.nodeMaskSize }}
            {{- end }}
            - --port={{ .Values.server.port }}
            - --peer-port={{ .Values.server.peerPort }}
            {{- if or .Values.entryPoint.type .Values.entryPoint.address }}
            - --entry-port={{ .Values.entryPoint.targetPort }}
            {{- end }}
            {{- if .Values.roster.joinSecret }}
            - --token-file=/run/clustermesh-invitation/token
            {{- end }}
            - --replicas={{ .Values.server.replicas }}
            - --enrolment-port={{ .Values.machines.port }}
            {{- if not .Values.clustermesh.policyDefaultLocalCluster }}
            - --policy-default-local-cluster=false
            {{- end }}
            {{- if .Values.spiffe.enabled }}
            - --spiffe
            {{- if .Values.spiffe.caSecret }}
            - --spiffe-ca-secret={{ .Values.spiffe.caSecret }}
            {{- end }}
            {{- if .Values.spiffe.jwtIssuer }}
            - --spiffe-jwt-issuer={{ .Values.spiffe.jwtIssuer }}
            {{- end }}
            {{- end }}
            {{- if .Values.connector.enabled }}
            - --connectors
            {{- end }}
            {{- if .Values.ui.enabled }}
            - --ui
            {{- end }}
            {{- if .Values.server.snapshots.volume }}
            - --snapshots=/var/lib/clustermesh/snapshots
            {{- end }}
            {{- if .Values.machines.enabled }}
            - --machines
            {{- if .Values.entryPoint.address }}
            - --stable-entry-point
            {{- else }}
            {{- if eq .Values.entryPoint.type "LoadBalancer" }}
            - --stable-entry-point
            {{- end }}
            {{- end }}
            {{- end }}
            {{- if .Values.machines.host }}
            - --machines-host={{ .Values.machines.host }}
            {{- end }}
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- if .Values.kubernetes.host }}
            - name: KUBERNETES_SERVICE_HOST
              value: {{ .Values.kubernetes.host | quote }}
            - name: KUBERNETES_SERVICE_PORT
              value: {{ .Values.kubernetes.port | quote }}
            {{- end }}
          volumeMounts:
            - {name: settings, mountPath: /etc/clustermesh}
            - {name: run, mountPath: /run/clustermesh-server}
            - {name: data, mountPath: /var/lib/clustermesh/server}
            {{- if .Values.server.snapshots.volume }}
            - {name: snapshots, mountPath: /var/lib/clustermesh/snapshots}
            {{- end }}
      containers:
        - name: server
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-server, --config, /run/clustermesh-server/server.toml]
          # For `clustermesh status` and others in this pod.
          env:
            {{- if .Values.logLevel }}
            - {name: CLUSTERMESH_LOG_LEVEL, value: {{ .Values.logLevel | quote }} }
            {{- end }}
            - name: CLUSTERMESH_ENDPOINT
              value: https://127.0.0.1:{{ .Values.server.port }}
            - name: CLUSTERMESH_CA
              value: /run/clustermesh-server/ca.crt
            - name: CLUSTERMESH_CERT
              value: /run/clustermesh-server/operator.crt
            - name: CLUSTERMESH_KEY
              value: /run/clustermesh-server/operator.key
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- if .Values.kubernetes.host }}
            - name: KUBERNETES_SERVICE_HOST
              value: {{ .Values.kubernetes.host | quote }}
            - name: KUBERNETES_SERVICE_PORT
              value: {{ .Values.kubernetes.port | quote }}
            {{- end }}
          lifecycle:
            # A single server takes its data along when its node is drained.
            preStop:
              exec:
                command:
                  - clustermesh-kubernetes
                  - hand-over
                  - --cluster={{ .Values.cluster.name }}
                  - --cluster-id={{ .Values.cluster.id }}
                  - --pod-cidr={{ .Values.cluster.podCIDR }}
                  - --port={{ .Values.server.port }}
                  - --replicas={{ .Values.server.replicas }}
          startupProbe:
            httpGet: {host: 127.0.0.1, port: 19962, path: /livez}
            periodSeconds: 1
            timeoutSeconds: {{ .Values.probes.timeoutSeconds | toJson }}
            failureThreshold: {{ .Values.probes.startupSeconds | toJson }}
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 19962, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: {{ .Values.probes.timeoutSeconds | toJson }}
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: 19962, path: /livez}
            periodSeconds: 60
            timeoutSeconds: {{ .Values.probes.timeoutSeconds | toJson }}
            failureThreshold: {{ .Values.probes.livenessMinutes | default 10 }}
          resources: {{ .Values.server.resources | toJson }}
          volumeMounts:
            - {name: run, mountPath: /run/clustermesh-server}
            - {name: data, mountPath: /var/lib/clustermesh/server}
            {{- if .Values.roster.joinSecret }}
            - {name: invitation, mountPath: /run/clustermesh-invitation, readOnly: true}
            {{- end }}
        - name: certificates
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-kubernetes, renew, server]
          args:
            - --cluster={{ .Values.cluster.name }}
            - --cluster-id={{ .Values.cluster.id }}
            - --pod-cidr={{ .Values.cluster.podCIDR }}
            - --port={{ .Values.server.port }}
            {{- if .Values.server.snapshots.volume }}
            - --snapshots=/var/lib/clustermesh/snapshots
            - --snapshot-hours={{ .Values.server.snapshots.hours }}
            - --snapshots-kept={{ .Values.server.snapshots.kept }}
            {{- end }}
            {{- if .Values.machines.host }}
            - --machines-host={{ .Values.machines.host }}
            {{- end }}
          env:
            {{- if .Values.logLevel }}
            - {name: CLUSTERMESH_LOG_LEVEL, value: {{ .Values.logLevel | quote }} }
            {{- end }}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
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
            - {name: run, mountPath: /run/clustermesh-server}
            {{- if .Values.server.snapshots.volume }}
            - {name: snapshots, mountPath: /var/lib/clustermesh/snapshots}
            {{- end }}
      volumes:
        - name: settings
          configMap: {name: clustermesh-config}
        - name: run
          emptyDir: {medium: Memory}
        - name: data
          hostPath: {path: /var/lib/clustermesh/server, type: DirectoryOrCreate}
        {{- if .Values.roster.joinSecret }}
        # The Secret may come later, and may go once the cluster has joined.
        - name: invitation
          secret: {secretName: {{ .Values.roster.joinSecret | quote }}, optional: true}
        {{- end }}
        {{- if .Values.server.snapshots.volume }}
        - name: snapshots
          {{- .Values.server.snapshots.volume | nindent 10 }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: clustermesh-server
  namespace: {{ .Release.Namespace }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-server
