{{- if or .Values.prometheus.enabled .Values.prometheus.serviceMonitor.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: clustermesh-server-metrics
  namespace: {{ .Release.Namespace }}
  labels: {clustermesh.io/job: clustermesh-server}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: clustermesh-server}
  ports: [{name: metrics, port: 19962}]
---
apiVersion: v1
kind: Service
metadata:
  name: clustermesh-node-metrics
  namespace: {{ .Release.Namespace }}
  labels: {clustermesh.io/job: clustermesh-node}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: clustermesh-node}
  ports: [{name: metrics, port: 19964}]
---
apiVersion: v1
kind: Service
metadata:
  name: clustermesh-controller-metrics
  namespace: {{ .Release.Namespace }}
  labels: {clustermesh.io/job: clustermesh-kubernetes}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: clustermesh-controller}
  ports: [{name: metrics, port: 19966}]
{{- if .Values.prometheus.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: clustermesh
  namespace: {{ .Release.Namespace }}
  labels: {{ .Values.prometheus.serviceMonitor.labels | toJson }}
spec:
  # The jobs have the names that the alerts and the dashboard of deploy/monitoring use.
  jobLabel: clustermesh.io/job
  selector:
    matchExpressions: [{key: clustermesh.io/job, operator: Exists}]
  endpoints: [{port: metrics}]
{{- end }}
{{- end }}
