{{- if .Values.connector.enabled }}
{{- if or .Values.cni.chaining .Values.cluster.podNetworks .Values.cloud.provider .Values.kubeProxyReplacement .Values.machines.enabled }}
{{- fail "connector.enabled runs no agents. Turn off cni.chaining, cluster.podNetworks, cloud.provider, kubeProxyReplacement and machines.enabled" }}
{{- end }}
{{- if or .Values.proxy.enabled .Values.gateway.enabled .Values.runtime.enabled .Values.spiffe.enabled .Values.node.standbyResolver .Values.nat46x64Gateway.enabled }}
{{- fail "connector.enabled runs no agents. Turn off proxy.enabled, gateway.enabled, runtime.enabled, spiffe.enabled, node.standbyResolver and nat46x64Gateway.enabled" }}
{{- end }}
{{- if or .Values.bgp.enabled .Values.loadBalancer.metallbNamespace .Values.loadBalancer.ciliumNamespace .Values.loadBalancer.mode .Values.loadBalancer.acceleration .Values.ciliumCRDs }}
{{- fail "connector.enabled serves no LoadBalancer and none of Cilium's kinds. Turn off bgp.enabled and ciliumCRDs, and leave the values below loadBalancer empty" }}
{{- end }}
{{- if eq (toString .Values.encryption.interCluster) "false" }}
{{- fail "connector.enabled needs WireGuard. Leave encryption.interCluster empty" }}
{{- end }}
{{- if or .Values.encryption.backend .Values.node.routing }}
{{- fail "with connector.enabled, leave encryption.backend and node.routing empty. Kernels without WireGuard need connector.tun" }}
{{- end }}
{{- if contains ":" .Values.cluster.podCIDR }}
{{- fail "connector.enabled is IPv4 only. Set cluster.podCIDR to an unused IPv4 range" }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-connector
  namespace: {{ .Release.Namespace }}
---
# Connectors join here. They have no permissions with which they could look for the servers.
apiVersion: v1
kind: Service
metadata:
  name: clustermesh-enrolment
  namespace: {{ .Release.Namespace }}
spec:
  selector:
    app.kubernetes.io/name: clustermesh-server
  ports:
    - {name: enrolment, port: {{ .Values.machines.port }} }
---
# The cluster's service proxy takes an import's ports from the Service with its address, so the controller keeps those.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clustermesh-imports
rules:
  - apiGroups: [""]
    resources: [services]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: clustermesh-imports
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: clustermesh-imports}
subjects:
  - kind: ServiceAccount
    name: clustermesh-controller
    namespace: {{ .Release.Namespace }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: clustermesh-connector
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: clustermesh-connector
spec:
  replicas: {{ .Values.connector.replicas }}
  # Other clusters need a moment to learn of a new pod.
  minReadySeconds: 5
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-connector
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-connector
        {{- if .Values.podLabels }}
        {{- .Values.podLabels | toYaml | nindent 8 }}
        {{- end }}
      annotations:
        {{- if .Values.podAnnotations }}
        {{- .Values.podAnnotations | toYaml | nindent 8 }}
        {{- end }}
        # Changed settings need new pods.
        clustermesh.io/settings: {{ .Values.node.config | quote }}
    spec:
      serviceAccountName: clustermesh-connector
      automountServiceAccountToken: false
      priorityClassName: system-cluster-critical
      imagePullSecrets: {{ .Values.imagePullSecrets | toJson }}
      nodeSelector: {{ .Values.connector.nodeSelector | toJson }}
      tolerations: {{ .Values.connector.tolerations | toJson }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
                  - {key: type, operator: NotIn, values: [virtual-kubelet]}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: clustermesh-connector}}
          matchLabelKeys: [pod-template-hash]
      containers:
        - name: connector
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-vm, connector]
          args:
            - --server=$(CLUSTERMESH_ENROLMENT_SERVICE_HOST):{{ .Values.machines.port }}
            - --server-name={{ .Values.cluster.name }}.server.clustermesh.internal
            - --ca=/run/given/ca.crt
            - --token=/run/given/token
            - --settings=/run/given/node.toml
            - --name=$(POD_NAME)
            - --ready-socket=/run/clustermesh/ready.sock
          env:
            {{- if .Values.logLevel }}
            - {name: CLUSTERMESH_LOG_LEVEL, value: {{ .Values.logLevel | quote }} }
            {{- end }}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            seccompProfile: {type: RuntimeDefault}
            # For the tunnel and its probes, in the pod's own network namespace.
            capabilities: {drop: [ALL], add: [NET_ADMIN, NET_RAW]}
          readinessProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, /run/clustermesh/ready.sock]}
            periodSeconds: 2
            timeoutSeconds: {{ .Values.probes.timeoutSeconds | toJson }}
          lifecycle:
            # The cluster's service proxy must drop this pod first.
            preStop: {sleep: {seconds: 5}}
          resources: {{ .Values.connector.resources | toJson }}
          volumeMounts:
            - {name: given, mountPath: /run/given, readOnly: true}
            - {name: config, mountPath: /etc/clustermesh}
            - {name: state, mountPath: /var/lib/clustermesh}
            - {name: run, mountPath: /run/clustermesh}
            - {name: wireguard, mountPath: /var/run/wireguard}
            {{- if .Values.connector.tun }}
            - {name: tun, mountPath: /dev/net/tun}
            {{- end }}
      volumes:
        - name: given
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: clustermesh.io/enrolment, expirationSeconds: 600}
              - configMap: {name: clustermesh-ca, items: [{key: ca.crt, path: ca.crt}]}
              # The ConfigMap's file is two TOML documents in one, and would change under the pods that a rollout keeps.
              - downwardAPI: {items: [{path: node.toml, fieldRef: {fieldPath: "metadata.annotations['clustermesh.io/settings']"}}]}
        - {name: config, emptyDir: {medium: Memory}}
        - {name: state, emptyDir: {medium: Memory}}
        - {name: run, emptyDir: {medium: Memory}}
        - {name: wireguard, emptyDir: {medium: Memory}}
        {{- if .Values.connector.tun }}
        - {name: tun, hostPath: {path: /dev/net/tun, type: CharDevice}}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: clustermesh-connector
  namespace: {{ .Release.Namespace }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-connector
{{- end }}
