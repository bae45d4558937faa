apiVersion: v1
kind: Namespace
metadata:
  name: clustermesh
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: ResourceQuota
metadata:
  name: clustermesh-critical-pods
  namespace: clustermesh
spec:
  hard: {pods: 100k}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-cluster-critical, system-node-critical]}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-server
  namespace: clustermesh
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-controller
  namespace: clustermesh
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-node
  namespace: clustermesh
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
  namespace: clustermesh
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
    verbs: [create, get, patch]
  # The condition NetworkUnavailable keeps pods off a node whose agent is down.
  - apiGroups: [""]
    resources: [nodes/status]
    verbs: [patch]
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
  namespace: clustermesh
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
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [clustermesh-ca, clustermesh-config]
    verbs: [get, list, watch]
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
  namespace: clustermesh
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [clustermesh-ca]
    verbs: [get]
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
    namespace: clustermesh
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: clustermesh-server
  namespace: clustermesh
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: clustermesh-server
subjects:
  - kind: ServiceAccount
    name: clustermesh-server
    namespace: clustermesh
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
    namespace: clustermesh
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: clustermesh-controller
  namespace: clustermesh
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: clustermesh-controller
subjects:
  - kind: ServiceAccount
    name: clustermesh-controller
    namespace: clustermesh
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
    namespace: clustermesh
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: clustermesh-node
  namespace: clustermesh
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: clustermesh-node
subjects:
  - kind: ServiceAccount
    name: clustermesh-node
    namespace: clustermesh
---
# For users of the command `clustermesh`. A token of one of these accounts gets a certificate from the server. The accounts have no
# permissions in Kubernetes, and no pod runs as one of them.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-reader
  namespace: clustermesh
automountServiceAccountToken: false
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-responder
  namespace: clustermesh
automountServiceAccountToken: false
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-operator
  namespace: clustermesh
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
        kubernetes.io/metadata.name: clustermesh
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
---
# kubectl rejects the commonest mistakes in a Service's annotations at once. The controller finds the others, and keeps the previous
# annotations. A value that is there already blocks no other edit.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: clustermesh-services
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [services]
  variables:
    - name: now
      expression: "has(object.metadata.annotations) ? object.metadata.annotations : {}"
    - name: before
      expression: "oldObject != null && has(oldObject.metadata.annotations) ? oldObject.metadata.annotations : {}"
    - name: changed
      expression: variables.now.filter(key, !(key in variables.before) || variables.before[key] != variables.now[key])
  validations:
    - expression: >-
        ['service.cilium.io/global', 'service.cilium.io/shared', 'clustermesh.io/nat46x64'].all(key,
        !(key in variables.changed) || variables.now[key].lowerAscii() in ['true', 'false'])
      message: the annotations service.cilium.io/global, service.cilium.io/shared and clustermesh.io/nat46x64 must be "true" or "false"
    - expression: >-
        !('service.cilium.io/affinity' in variables.changed)
        || variables.now['service.cilium.io/affinity'].lowerAscii() in ['local', 'remote', 'none']
      message: the annotation service.cilium.io/affinity must be "local", "remote" or "none"
    - expression: >-
        !('service.cilium.io/affinity' in variables.changed || 'clustermesh.io/clusters' in variables.changed)
        || !('service.cilium.io/affinity' in variables.now && 'clustermesh.io/clusters' in variables.now)
        || variables.now['service.cilium.io/affinity'].lowerAscii() == 'none'
        || !variables.now['clustermesh.io/clusters'].matches(r'"(order|weights|active|nearest)"\s*:\s*([\[{]\s*"|"|true)')
      message: the annotation clustermesh.io/clusters takes the place of service.cilium.io/affinity; remove that in the same command
    - expression: >-
        !('clustermesh.io/clusters' in variables.changed)
        || !variables.now['clustermesh.io/clusters'].matches(r'":\s*(-|[0-9]+\.)')
      message: the numbers in the annotation clustermesh.io/clusters must be whole, and not negative
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: clustermesh-services
spec:
  policyName: clustermesh-services
  validationActions: [Deny]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: clustermesh-config
  namespace: clustermesh
data:
  version: "0.3.0"
  image: "clustermesh:0.3.0"
  chaining: "false"
  name: "main"
  id: "1"
  podCIDRs: "10.244.0.0/16"
  port: "12379"
  enrolmentPort: "12381"
  # Without this key, `clustermesh connect` of 0.3.0 accepts no pod CIDR of a peer.
  acceptsPodCIDRs: "true"
  entryPointType: ""
  entryPointAddress: ""
  server.toml: |
    # Settings of the chart's server.config
  node.toml: |
    encryption.start_forwarder = false
    # Settings of the chart's node.config
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: clustermesh-server
  namespace: clustermesh
  labels:
    app.kubernetes.io/name: clustermesh-server
spec:
  replicas: 1
  # They wait for each other.
  podManagementPolicy: Parallel
  serviceName: clustermesh-server
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-server
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-server
      annotations:
        kubectl.kubernetes.io/default-container: server
        # Changed settings need new pods.
        clustermesh.io/settings: ""
    spec:
      serviceAccountName: clustermesh-server
      # The server must run before pods have a network, and its data lies in a folder of its node.
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-cluster-critical
      terminationGracePeriodSeconds: 45
      imagePullSecrets: []
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"key":"CriticalAddonsOnly","operator":"Exists"},{"key":"node-role.kubernetes.io/control-plane","operator":"Exists"},{"key":"node-role.kubernetes.io/etcd","operator":"Exists"},{"key":"node-role.kubernetes.io/master","operator":"Exists"},{"key":"node.cilium.io/agent-not-ready","operator":"Exists"},{"key":"node.cloudprovider.kubernetes.io/uninitialized","operator":"Exists"},{"key":"node.kubernetes.io/disk-pressure","operator":"Exists"},{"key":"node.kubernetes.io/memory-pressure","operator":"Exists"},{"key":"node.kubernetes.io/network-unavailable","operator":"Exists"},{"key":"node.kubernetes.io/not-ready","operator":"Exists"},{"key":"node.kubernetes.io/pid-pressure","operator":"Exists"},{"effect":"NoExecute","key":"node.kubernetes.io/unreachable","operator":"Exists"}]
      securityContext:
        seLinuxOptions: {"level":"s0","type":"spc_t"}
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions:
                  - {key: clustermesh.io/server, operator: Exists}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app.kubernetes.io/name: clustermesh-server}}
      initContainers:
        - name: setup
          image: "clustermesh:0.3.0"
          imagePullPolicy: IfNotPresent
          command: [clustermesh-kubernetes, setup, server]
          # `clustermesh status` shows the last line.
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {}
          args:
            - --cluster=main
            - --cluster-id=1
            - --pod-cidr=10.244.0.0/16
            - --port=12379
            - --peer-port=12380
            - --replicas=1
            - --enrolment-port=12381
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          volumeMounts:
            - {name: settings, mountPath: /etc/clustermesh}
            - {name: run, mountPath: /run/clustermesh-server}
            - {name: data, mountPath: /var/lib/clustermesh/server}
      containers:
        - name: server
          image: "clustermesh:0.3.0"
          imagePullPolicy: IfNotPresent
          command: [clustermesh-server, --config, /run/clustermesh-server/server.toml]
          # For `clustermesh status` and others in this pod.
          env:
            - name: CLUSTERMESH_ENDPOINT
              value: https://127.0.0.1:12379
            - name: CLUSTERMESH_CA
              value: /run/clustermesh-server/ca.crt
            - name: CLUSTERMESH_CERT
              value: /run/clustermesh-server/operator.crt
            - name: CLUSTERMESH_KEY
              value: /run/clustermesh-server/operator.key
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          lifecycle:
            # A single server takes its data along when its node is drained.
            preStop:
              exec:
                command:
                  - clustermesh-kubernetes
                  - hand-over
                  - --cluster=main
                  - --cluster-id=1
                  - --pod-cidr=10.244.0.0/16
                  - --port=12379
                  - --replicas=1
          startupProbe:
            httpGet: {host: 127.0.0.1, port: 19962, path: /livez}
            periodSeconds: 1
            timeoutSeconds: 10
            failureThreshold: 600
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 19962, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 10
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: 19962, path: /livez}
            periodSeconds: 60
            timeoutSeconds: 10
            failureThreshold: 10
          resources: {"requests":{"cpu":"100m","memory":"128Mi"}}
          volumeMounts:
            - {name: run, mountPath: /run/clustermesh-server}
            - {name: data, mountPath: /var/lib/clustermesh/server}
        - name: certificates
          image: "clustermesh:0.3.0"
          imagePullPolicy: IfNotPresent
          command: [clustermesh-kubernetes, renew, server]
          args:
            - --cluster=main
            - --cluster-id=1
            - --pod-cidr=10.244.0.0/16
            - --port=12379
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          resources: {"requests":{"cpu":"1m","memory":"24Mi"}}
          volumeMounts:
            - {name: run, mountPath: /run/clustermesh-server}
      volumes:
        - name: settings
          configMap: {name: clustermesh-config}
        - name: run
          emptyDir: {medium: Memory}
        - name: data
          hostPath: {path: /var/lib/clustermesh/server, type: DirectoryOrCreate}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: clustermesh-server
  namespace: clustermesh
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-server
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: clustermesh-controller
  namespace: clustermesh
  labels:
    app.kubernetes.io/name: clustermesh-controller
spec:
  # One of them works, the other takes over.
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-controller
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-controller
      annotations: {}
    spec:
      serviceAccountName: clustermesh-controller
      # No pod gets a network before the controller has told the mesh of it.
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-cluster-critical
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app.kubernetes.io/name: clustermesh-controller}}
      imagePullSecrets: []
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"key":"CriticalAddonsOnly","operator":"Exists"},{"key":"node-role.kubernetes.io/control-plane","operator":"Exists"},{"key":"node-role.kubernetes.io/etcd","operator":"Exists"},{"key":"node-role.kubernetes.io/master","operator":"Exists"},{"key":"node.cilium.io/agent-not-ready","operator":"Exists"},{"key":"node.cloudprovider.kubernetes.io/uninitialized","operator":"Exists"},{"key":"node.kubernetes.io/disk-pressure","operator":"Exists"},{"key":"node.kubernetes.io/memory-pressure","operator":"Exists"},{"key":"node.kubernetes.io/network-unavailable","operator":"Exists"},{"key":"node.kubernetes.io/not-ready","operator":"Exists"},{"key":"node.kubernetes.io/pid-pressure","operator":"Exists"},{"effect":"NoExecute","key":"node.kubernetes.io/unreachable","operator":"Exists","tolerationSeconds":30}]
      containers:
        - name: controller
          image: "clustermesh:0.3.0"
          imagePullPolicy: IfNotPresent
          command: [clustermesh-kubernetes, controller]
          args:
            - --cluster=main
            - --port=12379
            - --services=all
            - --configure-coredns
            - --update-crds
            - --admin=127.0.0.1:19966
            - --ready-socket=/run/clustermesh-controller/ready.sock
            - --clear-network-unavailable
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Its own lines say what fails.
            - name: CLUSTERMESH_LOG
              value: info,kube_client=off
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          # Two controllers may share a node, and so its ports.
          startupProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, --live, /run/clustermesh-controller/ready.sock]}
            periodSeconds: 1
            timeoutSeconds: 10
            failureThreshold: 600
          readinessProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, /run/clustermesh-controller/ready.sock]}
            periodSeconds: 5
            timeoutSeconds: 10
          livenessProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, --live, /run/clustermesh-controller/ready.sock]}
            periodSeconds: 60
            timeoutSeconds: 10
            failureThreshold: 10
          resources: {"requests":{"cpu":"50m","memory":"64Mi"}}
          volumeMounts:
            - {name: run, mountPath: /run/clustermesh-controller}
      volumes:
        - name: run
          emptyDir: {medium: Memory}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: clustermesh-controller
  namespace: clustermesh
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-controller
---
# One address for names in clusterset.local. The controller keeps its EndpointSlice, which leads to the agents' resolvers.
apiVersion: v1
kind: Service
metadata:
  name: clustermesh-dns
  namespace: clustermesh
spec:
  ports:
    - {name: dns, port: 53, protocol: UDP}
    - {name: dns-tcp, port: 53, protocol: TCP}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: clustermesh-dns
  namespace: clustermesh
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
  namespace: clustermesh
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: clustermesh-dns}
subjects:
  - kind: ServiceAccount
    name: clustermesh-controller
    namespace: clustermesh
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
    namespace: clustermesh
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: clustermesh-node
  namespace: clustermesh
  labels:
    app.kubernetes.io/name: clustermesh-node
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-node
  updateStrategy: {"rollingUpdate":{"maxUnavailable":"2%"},"type":"RollingUpdate"}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-node
      annotations:
        kubectl.kubernetes.io/default-container: agent
        # Changed settings need new pods.
        clustermesh.io/settings: ""
        clustermesh.io/encryption: ""
        clustermesh.io/forwarder: "true"
    spec:
      serviceAccountName: clustermesh-node
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      imagePullSecrets: []
      nodeSelector: {"kubernetes.io/os":"linux"}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
                  - {key: type, operator: NotIn, values: [virtual-kubelet]}
      tolerations: [{"operator":"Exists"}]
      securityContext:
        seLinuxOptions: {"level":"s0","type":"spc_t"}
      initContainers:
        - name: setup
          image: "clustermesh:0.3.0"
          imagePullPolicy: IfNotPresent
          command: [clustermesh-kubernetes, setup, node]
          resources: {}
          args:
            - --cluster=main
            - --port=12379
            - --enrolment-port=12381
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: CLUSTER_ID
              value: "1"
            - {name: DEFER_CNI, value: "true"}
            - name: PEER_PORT
              value: "12380"
          securityContext:
            privileged: true
          volumeMounts:
            - {name: settings, mountPath: /etc/clustermesh}
            - {name: token, mountPath: /var/run/secrets/clustermesh.io, readOnly: true}
            - {name: state, mountPath: /var/lib/clustermesh/node}
            - {name: cni-bin, mountPath: /host/opt/cni/bin}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d}
            - {name: cgroup, mountPath: /host/cgroup}
            - {name: bpffs, mountPath: /sys/fs/bpf, mountPropagation: Bidirectional}
      containers:
        - name: agent
          image: "clustermesh:0.3.0"
          imagePullPolicy: IfNotPresent
          command: [clustermesh-node, --config, /var/lib/clustermesh/node/node.toml]
          env:
            - name: CLUSTERMESH_NODE_CONFIG
              value: /var/lib/clustermesh/node/node.toml
          securityContext:
            privileged: true
          startupProbe:
            httpGet: {host: 127.0.0.1, port: 19964, path: /livez}
            periodSeconds: 1
            timeoutSeconds: 10
            failureThreshold: 600
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 19964, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 10
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: 19964, path: /livez}
            periodSeconds: 60
            timeoutSeconds: 10
            failureThreshold: 10
          resources: {"requests":{"cpu":"50m","memory":"64Mi"}}
          volumeMounts:
            - {name: state, mountPath: /var/lib/clustermesh/node}
            - {name: run, mountPath: /run/clustermesh}
            - {name: netns, mountPath: /var/run/netns, mountPropagation: HostToContainer}
            - {name: cgroup, mountPath: /host/cgroup}
            - {name: proc, mountPath: /host/proc, readOnly: true}
            - {name: bpffs, mountPath: /sys/fs/bpf, mountPropagation: HostToContainer}
        - name: certificate
          image: "clustermesh:0.3.0"
          imagePullPolicy: IfNotPresent
          command: [clustermesh-kubernetes, renew, node]
          args:
            - --cluster=main
            - --port=12379
            - --enrolment-port=12381
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          resources: {"requests":{"cpu":"1m","memory":"24Mi"}}
          volumeMounts:
            - {name: settings, mountPath: /etc/clustermesh}
            - {name: state, mountPath: /var/lib/clustermesh/node}
            - {name: token, mountPath: /var/run/secrets/clustermesh.io, readOnly: true}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d}
      volumes:
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token, audience: clustermesh.io/enrolment, expirationSeconds: 600}
        - name: settings
          configMap: {name: clustermesh-config}
        - name: state
          hostPath: {path: /var/lib/clustermesh/node, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/clustermesh, type: DirectoryOrCreate}
        - name: netns
          hostPath: {path: /var/run/netns, type: DirectoryOrCreate}
        - name: cni-bin
          hostPath: {path: "/opt/cni/bin", type: DirectoryOrCreate}
        - name: cni-conf
          hostPath: {path: "/etc/cni/net.d", type: DirectoryOrCreate}
        - name: cgroup
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        - name: proc
          hostPath: {path: /proc, type: Directory}
        - name: bpffs
          hostPath: {path: /sys/fs/bpf, type: DirectoryOrCreate}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: clustermesh-forwarder
  namespace: clustermesh
  labels:
    app.kubernetes.io/name: clustermesh-forwarder
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-forwarder
  # The new pod takes the traffic over before the old one ends.
  updateStrategy:
    rollingUpdate: {maxSurge: 10%, maxUnavailable: 0}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-forwarder
      annotations: {}
    spec:
      serviceAccountName: clustermesh-node
      automountServiceAccountToken: false
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      imagePullSecrets: []
      nodeSelector: {"kubernetes.io/os":"linux"}
      # The server sets this label while it has a relayed peer.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: clustermesh.io/forwarder, operator: Exists}
                  - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
                  - {key: type, operator: NotIn, values: [virtual-kubelet]}
      tolerations: [{"operator":"Exists"}]
      securityContext:
        seLinuxOptions: {"level":"s0","type":"spc_t"}
      terminationGracePeriodSeconds: 2
      containers:
        - name: forwarder
          image: "clustermesh:0.3.0"
          imagePullPolicy: IfNotPresent
          command: [clustermesh-node, forwarder]
          args: [--ready-socket=/run/pod/ready.sock]
          startupProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, --live, /run/pod/ready.sock]}
            periodSeconds: 1
            timeoutSeconds: 10
            failureThreshold: 600
          livenessProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, --live, /run/pod/ready.sock]}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 3
          readinessProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, /run/pod/ready.sock]}
            periodSeconds: 10
            timeoutSeconds: 10
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [NET_RAW, NET_ADMIN]}
          resources: {"requests":{"cpu":"50m","memory":"24Mi"}}
          volumeMounts:
            - {name: tls, mountPath: /var/lib/clustermesh/node/tls, readOnly: true}
            - {name: feed, mountPath: /run/clustermesh/forwarder}
            - {name: pod, mountPath: /run/pod}
      volumes:
        - name: pod
          emptyDir: {medium: Memory}
        - name: feed
          hostPath: {path: /run/clustermesh/forwarder, type: DirectoryOrCreate}
        - name: tls
          hostPath: {path: /var/lib/clustermesh/node/tls, type: DirectoryOrCreate}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: clustermesh-wireguard
  namespace: clustermesh
  labels:
    app.kubernetes.io/name: clustermesh-wireguard
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-wireguard
  # The new pod takes the traffic over before the old one ends.
  updateStrategy:
    rollingUpdate: {maxSurge: 10%, maxUnavailable: 0}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-wireguard
      annotations: {}
    spec:
      serviceAccountName: clustermesh-node
      automountServiceAccountToken: false
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      imagePullSecrets: []
      nodeSelector: {"kubernetes.io/os":"linux"}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  # The server sets this label on nodes that run WireGuard in user space.
                  - {key: clustermesh.io/userspace-wireguard, operator: Exists}
                  - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
                  - {key: type, operator: NotIn, values: [virtual-kubelet]}
      tolerations: [{"operator":"Exists"}]
      securityContext:
        seLinuxOptions: {"level":"s0","type":"spc_t"}
      containers:
        - name: wireguard
          image: "clustermesh:0.3.0"
          imagePullPolicy: IfNotPresent
          command: [clustermesh-wireguard, --launcher, --socket-dir=/run/clustermesh/wireguard]
          startupProbe:
            exec: {command: [clustermesh-wireguard, --launcher, --socket-dir=/run/clustermesh/wireguard, --check-live]}
            periodSeconds: 1
            timeoutSeconds: 10
            failureThreshold: 600
          # A restart also ends the devices, which may still carry traffic.
          livenessProbe:
            exec: {command: [clustermesh-wireguard, --launcher, --socket-dir=/run/clustermesh/wireguard, --check-live]}
            periodSeconds: 30
            timeoutSeconds: 30
            failureThreshold: 4
            # A process that hangs ignores SIGTERM.
            terminationGracePeriodSeconds: 5
          readinessProbe:
            exec: {command: [clustermesh-wireguard, --launcher, --socket-dir=/run/clustermesh/wireguard, --check-ready]}
            periodSeconds: 10
            timeoutSeconds: 10
          securityContext:
            # Some runtimes deny /dev/net/tun to other containers.
            privileged: true
            readOnlyRootFilesystem: true
          resources: {"requests":{"cpu":"100m","memory":"24Mi"}}
          volumeMounts:
            - {name: sockets, mountPath: /run/clustermesh/wireguard}
      volumes:
        - name: sockets
          hostPath: {path: /run/clustermesh/wireguard, type: DirectoryOrCreate}
---
# Readers and responders reach the servers by a port-forward to these pods. One to a server's pod would open every loopback port of its node.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: clustermesh-access
  namespace: clustermesh
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: clustermesh-access
  namespace: clustermesh
rules:
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [clustermesh-server-0, clustermesh-server-1, clustermesh-server-2, clustermesh-server-3, clustermesh-server-4]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: clustermesh-access
  namespace: clustermesh
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: clustermesh-access
subjects:
  - kind: ServiceAccount
    name: clustermesh-access
    namespace: clustermesh
---
# A StatefulSet, because RBAC needs fixed names.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: clustermesh-access
  namespace: clustermesh
  labels:
    app.kubernetes.io/name: clustermesh-access
spec:
  replicas: 2
  podManagementPolicy: Parallel
  serviceName: clustermesh-access
  selector:
    matchLabels:
      app.kubernetes.io/name: clustermesh-access
  template:
    metadata:
      labels:
        app.kubernetes.io/name: clustermesh-access
      annotations: {}
    spec:
      serviceAccountName: clustermesh-access
      terminationGracePeriodSeconds: 1
      imagePullSecrets: []
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"key":"CriticalAddonsOnly","operator":"Exists"},{"key":"node-role.kubernetes.io/control-plane","operator":"Exists"}]
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app.kubernetes.io/name: clustermesh-access}}
      containers:
        - name: access
          image: "clustermesh:0.3.0"
          imagePullPolicy: IfNotPresent
          command: [clustermesh-kubernetes, access]
          args:
            - --ports=12379,12381
            - --ready-socket=/run/clustermesh-access/ready.sock
          readinessProbe:
            exec: {command: [clustermesh-kubernetes, check-ready, /run/clustermesh-access/ready.sock]}
            periodSeconds: 10
            timeoutSeconds: 10
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          resources: {"requests":{"cpu":"1m","memory":"24Mi"}}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: run, mountPath: /run/clustermesh-access}
      volumes:
        - name: run
          emptyDir: {medium: Memory}
