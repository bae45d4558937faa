{{- if .Values.gateway.enabled }}
# The controller adds a GatewayClass of the same name once Gateway API's CRDs are installed.
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: clustermesh
spec:
  controller: clustermesh.io/gateway
---
# The settings of classes without parameters. As JSON, the values need not be strings.
apiVersion: v1
kind: ConfigMap
metadata:
  name: clustermesh-gateway
  namespace: {{ .Release.Namespace }}
data:
  external-traffic-policy: {{ .Values.gateway.externalTrafficPolicy | quote }}
  values.json: {{ .Values.gateway.config | toJson | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clustermesh-gateway
rules:
  # The controller asks only for those of type kubernetes.io/tls and Opaque. RBAC cannot express that.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [list, watch]
  # Settings of classes, and certificate authorities. Outside its namespace it keeps only the key ca.crt.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [ingressclasses, ingresses]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [ingresses/status]
    verbs: [patch]
  - apiGroups: [gateway.networking.k8s.io]
    resources:
      - backendlbpolicies
      - backendtlspolicies
      - gatewayclasses
      - gateways
      - grpcroutes
      - httproutes
      - listenersets
      - referencegrants
      - tcproutes
      - tlsroutes
      - udproutes
    verbs: [list, watch]
  - apiGroups: [gateway.networking.k8s.io]
    resources:
      - backendtlspolicies/status
      - gatewayclasses/status
      - gateways/status
      - grpcroutes/status
      - httproutes/status
      - listenersets/status
      - tcproutes/status
      - tlsroutes/status
      - udproutes/status
    verbs: [patch]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses]
    verbs: [create]
  # The policies of other implementations. The controller refuses routes and listeners that would lose their access control.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [get, list, watch]
  - apiGroups:
      - agentgateway.dev
      - alb.networking.azure.io
      - application-networking.k8s.aws
      - consul.hashicorp.com
      - extensions.istio.io
      - extensions.kuadrant.io
      - gateway.envoyproxy.io
      - gateway.kgateway.dev
      - gateway.networking.x-k8s.io
      - gateway.nginx.org
      - gateway.solo.io
      - kuadrant.io
      - microgateway.airlock.com
      - networking.gke.io
      - security.istio.io
    resources: ["*"]
    verbs: [list, watch]
  - apiGroups: [networking.istio.io]
    resources: [envoyfilters]
    verbs: [list, watch]
---
# The Services that give gateways their addresses
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: clustermesh-gateway
  namespace: {{ .Release.Namespace }}
rules:
  - apiGroups: [""]
    resources: [services]
    verbs: [create, delete, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: clustermesh-gateway
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: clustermesh-gateway
subjects:
  - kind: ServiceAccount
    name: clustermesh-controller
    namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: clustermesh-gateway
  namespace: {{ .Release.Namespace }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: clustermesh-gateway
subjects:
  - kind: ServiceAccount
    name: clustermesh-controller
    namespace: {{ .Release.Namespace }}
{{- end }}
