{{- if .Values.ui.enabled }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-ui
  namespace: {{ .Release.Namespace }}
---
# The page's pod finds the servers, and asks them for an operator's certificate.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clustermesh-ui
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: clustermesh-ui
  namespace: {{ .Release.Namespace }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [clustermesh-ca]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: clustermesh-ui
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: clustermesh-ui
subjects:
  - kind: ServiceAccount
    name: clustermesh-ui
    namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: clustermesh-ui
  namespace: {{ .Release.Namespace }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: clustermesh-ui
subjects:
  - kind: ServiceAccount
    name: clustermesh-ui
    namespace: {{ .Release.Namespace }}
---
# The server's pods under one address, for the page
apiVersion: v1
kind: Service
metadata:
  name: clustermesh-ui-server
  namespace: {{ .Release.Namespace }}
spec:
  selector:
    app.kubernetes.io/name: clustermesh-server
  ports:
    - {name: server, port: {{ .Values.server.port }}, protocol: TCP}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: clustermesh-ui
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: clustermesh-ui
spec:
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-ui
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-ui
        {{- if .Values.podLabels }}
        {{- .Values.podLabels | toYaml | nindent 8 }}
        {{- end }}
      annotations:
        {{- if .Values.podAnnotations }}
        {{- .Values.podAnnotations | toYaml | nindent 8 }}
        {{- end }}
        kubectl.kubernetes.io/default-container: ui
    spec:
      serviceAccountName: clustermesh-ui
      terminationGracePeriodSeconds: 1
      imagePullSecrets: {{ .Values.imagePullSecrets | toJson }}
      nodeSelector: {{ .Values.ui.nodeSelector | toJson }}
      tolerations: {{ .Values.ui.tolerations | toJson }}
      initContainers:
        - name: setup
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-kubernetes, setup, ui]
          resources: {{ .Values.initResources | toJson }}
          args:
            - --cluster={{ .Values.cluster.name }}
            - --enrolment-port={{ .Values.machines.port }}
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          volumeMounts:
            - {name: run, mountPath: /run/clustermesh-ui}
            - {name: token, mountPath: /var/run/secrets/clustermesh.io, readOnly: true}
      containers:
        # It listens on the pod's loopback address only, because the page asks for no password.
        - name: ui
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh, ui]
          args: [--no-token, --ready-socket=/run/clustermesh-ui/ready.sock]
          readinessProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, /run/clustermesh-ui/ready.sock]}
            periodSeconds: 10
            timeoutSeconds: {{ .Values.probes.timeoutSeconds | toJson }}
          env:
            - name: CLUSTERMESH_ENDPOINT
              value: https://clustermesh-ui-server:{{ .Values.server.port }}
            # A name in every server's certificate
            - name: CLUSTERMESH_SERVER_NAME
              value: localhost
            - name: CLUSTERMESH_CA
              value: /run/clustermesh-ui/ca.crt
            - name: CLUSTERMESH_CERT
              value: /run/clustermesh-ui/operator.crt
            - name: CLUSTERMESH_KEY
              value: /run/clustermesh-ui/operator.key
          resources: {{ .Values.ui.resources | toJson }}
          volumeMounts:
            - {name: run, mountPath: /run/clustermesh-ui}
        - name: certificates
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-kubernetes, renew, ui]
          args:
            - --cluster={{ .Values.cluster.name }}
            - --enrolment-port={{ .Values.machines.port }}
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          resources: {{ .Values.sidecarResources | toJson }}
          volumeMounts:
            - {name: run, mountPath: /run/clustermesh-ui}
            - {name: token, mountPath: /var/run/secrets/clustermesh.io, readOnly: true}
        # The chart's ui.containers
        {{- .Values.ui.containers | nindent 8 }}
      volumes:
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: clustermesh.io/enrolment, expirationSeconds: 600}
        - name: run
          emptyDir: {medium: Memory}
{{- end }}
