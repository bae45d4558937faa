{{- if .Values.resourceQuota }}
apiVersion: v1
kind: ResourceQuota
metadata:
  name: clustermesh-critical-pods
  namespace: {{ .Release.Namespace }}
spec:
  hard: {pods: 100k}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-cluster-critical, system-node-critical]}
{{- end }}
