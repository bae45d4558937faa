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
  # Daily, because cert-manager updates ca.crt only then. All clusters must know a renewed CA before the first one uses it.
  duration: 2160h0m0s
  renewBefore: 2136h0m0s
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
{{- end }}
