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
# The server takes a user's name for the history from an audience of the token. With this policy, the API server vouches for it.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: clustermesh-users
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [serviceaccounts/token]
        resourceNames: [clustermesh-operator, clustermesh-responder, clustermesh-reader]
  validations:
    - expression: >-
        has(object.spec.audiences) && object.spec.audiences.filter(audience, audience.startsWith('clustermesh.io/enrolment/user/'))
        == ['clustermesh.io/enrolment/user/' + request.userInfo.username]
      reason: Forbidden
      message: a token for the mesh must name its user; use a clustermesh CLI as new as the chart
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: clustermesh-users
spec:
  policyName: clustermesh-users
  validationActions: [Deny]
  matchResources:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ .Release.Namespace }}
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
    resourceNames: [clustermesh-access-0, clustermesh-access-1]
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
    resourceNames: [clustermesh-access-0, clustermesh-access-1]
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
