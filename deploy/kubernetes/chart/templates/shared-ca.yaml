{{- if .Values.sharedCA.issuerRef.name }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: clustermesh-peer
  namespace: {{ .Release.Namespace }}
spec:
  secretName: {{ .Values.sharedCA.secret | quote }}
  issuerRef: {{ .Values.sharedCA.issuerRef | toJson }}
  commonName: {{ .Values.cluster.name }}.peer.clustermesh.internal
  dnsNames: [{{ .Values.cluster.name }}.peer.clustermesh.internal]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
{{- end }}
