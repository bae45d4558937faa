# For users of the command `clustermesh`. A token of one of these accounts gets a certificate from the server. The accounts have no
# permissions in Kubernetes, and no pod runs as one of them.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-reader
  namespace: {{ .Release.Namespace }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-responder
  namespace: {{ .Release.Namespace }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-operator
  namespace: {{ .Release.Namespace }}
automountServiceAccountToken: false
---
# Commands that only read, such as status, get, flows, explain and ui. The chart binds it to nobody.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clustermesh-reader
rules:
  - apiGroups: [""]
    resources: [serviceaccounts/token]
    resourceNames: [clustermesh-reader]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [clustermesh-ca, clustermesh-config]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [clustermesh-server-0, clustermesh-server-1, clustermesh-server-2, clustermesh-server-3, clustermesh-server-4]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods/portforward]
    resourceNames: [clustermesh-server-0, clustermesh-server-1, clustermesh-server-2, clustermesh-server-3, clustermesh-server-4]
    verbs: [create, get]
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [clustermesh-node]
    verbs: [get]
---
# Also evacuate, drill, and the test packets of troubleshoot. The chart binds it to nobody.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clustermesh-responder
rules:
  - apiGroups: [""]
    resources: [serviceaccounts/token]
    resourceNames: [clustermesh-responder]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [clustermesh-ca, clustermesh-config]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [clustermesh-server-0, clustermesh-server-1, clustermesh-server-2, clustermesh-server-3, clustermesh-server-4]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods/portforward]
    resourceNames: [clustermesh-server-0, clustermesh-server-1, clustermesh-server-2, clustermesh-server-3, clustermesh-server-4]
    verbs: [create, get]
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [clustermesh-node]
    verbs: [get]
---
# Also commands that change the mesh, such as apply, mesh invite and vm token create. The chart binds it to nobody.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: clustermesh-operator
rules:
  - apiGroups: [""]
    resources: [serviceaccounts/token]
    resourceNames: [clustermesh-operator]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [clustermesh-ca, clustermesh-config]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [clustermesh-server-0, clustermesh-server-1, clustermesh-server-2, clustermesh-server-3, clustermesh-server-4]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods/portforward]
    resourceNames: [clustermesh-server-0, clustermesh-server-1, clustermesh-server-2, clustermesh-server-3, clustermesh-server-4]
    verbs: [create, get]
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [clustermesh-node]
    verbs: [get]
