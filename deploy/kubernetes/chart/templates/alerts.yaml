{{- if .Values.prometheus.rules }}
{{- if .Values.prometheus.rules.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: clustermesh
  namespace: {{ .Release.Namespace }}
  labels: {{ .Values.prometheus.rules.labels | toJson }}
spec:
  {{- .Files.Get "alerts.yaml" | replace "docs/reference/conditions.md" .Values.prometheus.rules.runbookUrl | nindent 2 }}
{{- end }}
{{- end }}
