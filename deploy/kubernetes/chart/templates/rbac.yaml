apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-server
  namespace: {{ .Release.Namespace }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-controller
  namespace: {{ .Release.Namespace }}
  {{- if .Values.cloud.serviceAccountAnnotations }}
  annotations: {{ .Values.cloud.serviceAccountAnnotations | toJson }}
  {{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-node
  namespace: {{ .Release.Namespace }}
---
# The server marks the node that has its data, makes the cluster's CA, and asks whose a pod's token is.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clustermesh-server
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, patch, watch]
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: clustermesh-server
  namespace: {{ .Release.Namespace }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [clustermesh-ca, clustermesh-peers]
    verbs: [get, list, patch, watch]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [clustermesh-next-ca]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [clustermesh-ca]
    verbs: [get, list, patch, watch]
  # It tells peers where the entry point is.
  - apiGroups: [""]
    resources: [configmaps, services]
    resourceNames: [clustermesh-config, clustermesh-entry-point]
    verbs: [get, list, watch]
  {{- if .Values.spiffe.enabled }}
  - apiGroups: [""]
    resources: [secrets]
    {{- if .Values.spiffe.caSecret }}
    resourceNames: [{{ .Values.spiffe.caSecret | quote }}, clustermesh-spiffe-jwt]
    {{- end }}
    {{- if not .Values.spiffe.caSecret }}
    resourceNames: [clustermesh-spiffe-ca, clustermesh-spiffe-jwt]
    {{- end }}
    verbs: [get, list, watch]
  {{- end }}
  # A pod that is not where the data lies deletes itself, and starts there.
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [clustermesh-server-0, clustermesh-server-1, clustermesh-server-2, clustermesh-server-3, clustermesh-server-4]
    verbs: [delete, get]
  # The data of a single server, while it moves to another node
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [clustermesh-handover]
    verbs: [delete, get]
  # The copy of the store, and the further parts of a large one
  - apiGroups: [""]
    resources: [secrets]
    resourceNames:
      - clustermesh-store
      - clustermesh-store-a1
      - clustermesh-store-a2
      - clustermesh-store-a3
      - clustermesh-store-a4
      - clustermesh-store-a5
      - clustermesh-store-a6
      - clustermesh-store-a7
      - clustermesh-store-b1
      - clustermesh-store-b2
      - clustermesh-store-b3
      - clustermesh-store-b4
      - clustermesh-store-b5
      - clustermesh-store-b6
      - clustermesh-store-b7
      - clustermesh-store-history
    verbs: [get, patch]
  # Rights to create cannot be limited to names.
  - apiGroups: [""]
    resources: [configmaps, secrets]
    verbs: [create]
---
# Owners of a namespace may write its egress policies. These count only as far as annotations of the Namespace allow.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clustermesh-egress-policies
  labels:
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
  - apiGroups: [clustermesh.io]
    resources: [egressgatewaypolicies]
    verbs: [create, delete, get, list, patch, update, watch]
---
# The controller reads what becomes manifests.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clustermesh-controller
rules:
  - apiGroups: [""]
    resources: [namespaces, nodes, pods, services]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list, watch]
  - apiGroups: [cilium.io]
    resources: [ciliumnetworkpolicies, ciliumclusterwidenetworkpolicies, ciliumegressgatewaypolicies, ciliumcidrgroups]
    verbs: [list, watch]
  - apiGroups: [cilium.io]
    resources: [ciliumnetworkpolicies/status, ciliumclusterwidenetworkpolicies/status]
    verbs: [patch]
  {{- if .Values.runtime.enabled }}
  - apiGroups: [cilium.io]
    resources: [tracingpolicies, tracingpoliciesnamespaced]
    verbs: [list, watch]
  {{- end }}
  - apiGroups: [clustermesh.io]
    resources: [egressgatewaypolicies, clusteregressgatewaypolicies, egressippools, evacuations, peerviews, serviceimportpolicies]
    verbs: [list, watch]
  - apiGroups: [policy.networking.k8s.io]
    resources: [clusternetworkpolicies, adminnetworkpolicies, baselineadminnetworkpolicies]
    verbs: [list, watch]
  # Services of type LoadBalancer get their addresses from the pools.
  - apiGroups: [clustermesh.io]
    resources: [loadbalancerippools, bgpneighbors]
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [services/status]
    verbs: [patch]
  - apiGroups: [metallb.io]
    resources: [ipaddresspools, l2advertisements, bgpadvertisements, bgppeers, bfdprofiles, communities]
    verbs: [list, watch]
  - apiGroups: [cilium.io]
    resources:
      - ciliumloadbalancerippools
      - ciliuml2announcementpolicies
      - ciliumbgpclusterconfigs
      - ciliumbgppeerconfigs
      - ciliumbgpadvertisements
      - ciliumbgpnodeconfigoverrides
      - ciliumbgppeeringpolicies
    verbs: [list, watch]
  {{- if .Values.bgp.secrets }}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ .Values.bgp.secrets | toJson }}
    verbs: [get]
  {{- end }}
  # Helm does not upgrade CRDs, so the controller does.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames:
      - bgpneighbors.clustermesh.io
      - clusterconnections.clustermesh.io
      - clusteregressgatewaypolicies.clustermesh.io
      - egressgatewaypolicies.clustermesh.io
      - egressippools.clustermesh.io
      - evacuations.clustermesh.io
      - loadbalancerippools.clustermesh.io
      - peerviews.clustermesh.io
      - serviceexports.multicluster.x-k8s.io
      - serviceimportpolicies.clustermesh.io
      - serviceimports.multicluster.x-k8s.io
      {{- if .Values.ciliumCRDs }}
      - ciliumcidrgroups.cilium.io
      - ciliumclusterwidenetworkpolicies.cilium.io
      - ciliumegressgatewaypolicies.cilium.io
      - ciliumnetworkpolicies.cilium.io
      {{- if .Values.loadBalancer.ciliumNamespace }}
      - ciliumbgpadvertisements.cilium.io
      - ciliumbgpclusterconfigs.cilium.io
      - ciliumbgpnodeconfigoverrides.cilium.io
      - ciliumbgppeerconfigs.cilium.io
      - ciliumbgppeeringpolicies.cilium.io
      - ciliuml2announcementpolicies.cilium.io
      - ciliumloadbalancerippools.cilium.io
      {{- end }}
      {{- end }}
    verbs: [create, get, patch]
  {{- if not .Values.connector.enabled }}
  # The condition NetworkUnavailable keeps pods off a node whose agent is down.
  - apiGroups: [""]
    resources: [nodes/status]
    verbs: [patch]
  {{- end }}
  # What the mesh ignores of an object, it says there.
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
  # Services across clusters. A cluster without this API ignores these rights.
  - apiGroups: [multicluster.x-k8s.io]
    resources: [serviceexports]
    verbs: [list, watch]
  - apiGroups: [multicluster.x-k8s.io]
    resources: [serviceimports]
    verbs: [create, delete, list, patch, watch]
  - apiGroups: [multicluster.x-k8s.io]
    resources: [serviceexports/status, serviceimports/status]
    verbs: [patch]
  # A Service without pods gives an import its address. It is deleted with the import, by Kubernetes.
  - apiGroups: [""]
    resources: [services]
    verbs: [create]
  # The pods of imports, for controllers that balance by themselves
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [create, delete, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: clustermesh-controller
  namespace: {{ .Release.Namespace }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [clustermesh-ca]
    verbs: [get]
  # The clusters that ClusterConnections declare go where `clustermesh connect` writes. The patch creates the Secret.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [clustermesh-peers]
    verbs: [create, get, patch]
  {{- if .Values.peers }}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ .Values.sharedCA.secret | quote }}]
    verbs: [get]
  {{- end }}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [clustermesh-ca, clustermesh-config]
    verbs: [get, list, watch]
  {{- if .Values.cni.chaining }}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [clustermesh-config]
    verbs: [patch]
  {{- end }}
  {{- if .Values.entryPoint.type }}
  # It adds and removes the UDP port.
  - apiGroups: [""]
    resources: [services]
    resourceNames: [clustermesh-entry-point]
    verbs: [patch]
  {{- end }}
  - apiGroups: [clustermesh.io]
    resources: [clusterconnections]
    verbs: [list, watch]
  - apiGroups: [clustermesh.io]
    resources: [clusterconnections/status]
    verbs: [patch]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [clustermesh-controller]
    verbs: [get, update]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
---
# An agent finds the server. While the server is away it asks for the labels of new pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clustermesh-node
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [namespaces, pods]
    verbs: [get]
  # Policies decide which of those labels count.
  - apiGroups: [cilium.io]
    resources: [ciliumnetworkpolicies, ciliumclusterwidenetworkpolicies]
    verbs: [list]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list]
  - apiGroups: [policy.networking.k8s.io]
    resources: [clusternetworkpolicies, adminnetworkpolicies, baselineadminnetworkpolicies]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: clustermesh-node
  namespace: {{ .Release.Namespace }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [clustermesh-ca]
    verbs: [get]
  {{- if .Values.cni.chaining }}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [clustermesh-config]
    verbs: [get]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: clustermesh-server
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: clustermesh-server
subjects:
  - kind: ServiceAccount
    name: clustermesh-server
    namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: clustermesh-server
  namespace: {{ .Release.Namespace }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: clustermesh-server
subjects:
  - kind: ServiceAccount
    name: clustermesh-server
    namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: clustermesh-controller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: clustermesh-controller
subjects:
  - kind: ServiceAccount
    name: clustermesh-controller
    namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: clustermesh-controller
  namespace: {{ .Release.Namespace }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: clustermesh-controller
subjects:
  - kind: ServiceAccount
    name: clustermesh-controller
    namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: clustermesh-node
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: clustermesh-node
subjects:
  - kind: ServiceAccount
    name: clustermesh-node
    namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: clustermesh-node
  namespace: {{ .Release.Namespace }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: clustermesh-node
subjects:
  - kind: ServiceAccount
    name: clustermesh-node
    namespace: {{ .Release.Namespace }}
