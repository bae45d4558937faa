{{- if .Values.bgp.enabled }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: clustermesh-bgp
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: clustermesh-bgp
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-bgp
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-bgp
    spec:
      automountServiceAccountToken: false
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      containers:
        - name: bgp
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [clustermesh-bgp]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 5m, memory: 16Mi}
          volumeMounts:
            - {name: feed, mountPath: /run/clustermesh/bgp}
      volumes:
        - name: feed
          hostPath: {path: /run/clustermesh/bgp, type: DirectoryOrCreate}
{{- end }}
