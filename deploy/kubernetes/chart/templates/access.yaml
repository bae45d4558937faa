# Readers and responders reach the servers by a port-forward to these pods. One to a server's pod would open every loopback port of its node.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-access
  namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: clustermesh-access
  namespace: {{ .Release.Namespace }}
rules:
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [clustermesh-server-0, clustermesh-server-1, clustermesh-server-2, clustermesh-server-3, clustermesh-server-4]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: clustermesh-access
  namespace: {{ .Release.Namespace }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: clustermesh-access
subjects:
  - kind: ServiceAccount
    name: clustermesh-access
    namespace: {{ .Release.Namespace }}
---
# A StatefulSet, because RBAC needs fixed names.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: clustermesh-access
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: clustermesh-access
spec:
  {{- if or .Values.uninstall .Values.node.removeCNI }}
  replicas: 0
  {{- else }}
  replicas: 2
  {{- end }}
  podManagementPolicy: Parallel
  serviceName: clustermesh-access
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-access
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-access
        {{- if .Values.podLabels }}
        {{- .Values.podLabels | toYaml | nindent 8 }}
        {{- end }}
      annotations: {{ .Values.podAnnotations | toJson }}
    spec:
      serviceAccountName: clustermesh-access
      terminationGracePeriodSeconds: 1
      imagePullSecrets: {{ .Values.imagePullSecrets | toJson }}
      nodeSelector: {{ .Values.access.nodeSelector | toJson }}
      tolerations: {{ .Values.access.tolerations | toJson }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app.kubernetes.io/name: clustermesh-access}}
      containers:
        - name: access
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-kubernetes, access]
          args:
            - --ports={{ .Values.server.port }},{{ .Values.machines.port }}
            - --ready-socket=/run/clustermesh-access/ready.sock
          readinessProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, /run/clustermesh-access/ready.sock]}
            periodSeconds: 10
            timeoutSeconds: {{ .Values.probes.timeoutSeconds | toJson }}
          env:
            {{- if .Values.logLevel }}
            - {name: CLUSTERMESH_LOG_LEVEL, value: {{ .Values.logLevel | quote }} }
            {{- end }}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          resources: {{ .Values.sidecarResources | toJson }}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: run, mountPath: /run/clustermesh-access}
      volumes:
        - name: run
          emptyDir: {medium: Memory}
