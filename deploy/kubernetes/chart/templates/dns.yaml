# One address for names in clusterset.local. The controller keeps its EndpointSlice, which leads to the agents' resolvers.
apiVersion: v1
kind: Service
metadata:
  name: clustermesh-dns
  namespace: {{ .Release.Namespace }}
spec:
  {{- if .Values.connector.enabled }}
  selector:
    app.kubernetes.io/name: clustermesh-connector
  ports:
    - {name: dns, port: 53, protocol: UDP, targetPort: 10053}
    - {name: dns-tcp, port: 53, protocol: TCP, targetPort: 10053}
  {{- end }}
  {{- if not .Values.connector.enabled }}
  ports:
    - {name: dns, port: 53, protocol: UDP}
    - {name: dns-tcp, port: 53, protocol: TCP}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: clustermesh-dns
  namespace: {{ .Release.Namespace }}
rules:
  - apiGroups: [""]
    resources: [services]
    resourceNames: [clustermesh-dns]
    verbs: [get]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    resourceNames: [clustermesh-dns]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: clustermesh-dns
  namespace: {{ .Release.Namespace }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: clustermesh-dns}
subjects:
  - kind: ServiceAccount
    name: clustermesh-controller
    namespace: {{ .Release.Namespace }}
{{- if .Values.configureCoreDNS }}
---
# The controller adds a server block for clusterset.local. The patch creates coredns-custom where the Corefile imports it.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: clustermesh-coredns
  namespace: kube-system
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [coredns, coredns-custom]
    verbs: [create, get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: clustermesh-coredns
  namespace: kube-system
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: clustermesh-coredns}
subjects:
  - kind: ServiceAccount
    name: clustermesh-controller
    namespace: {{ .Release.Namespace }}
{{- end }}
