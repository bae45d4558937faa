{{- if or .Values.proxy.enabled .Values.gateway.enabled }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: clustermesh-proxy
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: clustermesh-proxy
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-proxy
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-proxy
      annotations: {{ .Values.podAnnotations | toJson }}
    spec:
      automountServiceAccountToken: false
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      imagePullSecrets: {{ .Values.imagePullSecrets | toJson }}
      nodeSelector: {{ .Values.node.nodeSelector | toJson }}
      tolerations: {{ .Values.node.tolerations | toJson }}
      containers:
        - name: proxy
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-proxy, --admin, "127.0.0.1:9969"]
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 9969, path: /readyz}
            periodSeconds: 2
          securityContext:
            # It writes the sysctls of its own network namespace. Runtimes mount /proc/sys read-only in other containers.
            privileged: true
            readOnlyRootFilesystem: true
          resources: {{ .Values.proxy.resources | toJson }}
          volumeMounts:
            - {name: run, mountPath: /run/clustermesh, readOnly: true}
      volumes:
        - name: run
          hostPath: {path: /run/clustermesh, type: DirectoryOrCreate}
{{- end }}
