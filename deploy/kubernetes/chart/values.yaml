cluster:
  # Name of the cluster, unique in the mesh
  name: main
  # Cluster ID: 1 to 255. Peers with the same one lose native routing between them.
  id: 1
  # To rename a cluster: its earlier name and ID, such as `west-2`. The server then begins with an empty store.
  replaces: ""
  # The cluster's pod CIDR, as Kubernetes has it (kubeadm: --pod-network-cidr, k3s: --cluster-cidr); each further range
  # of either family follows a comma, which `helm --set` wants as `\,`. Only IPv4 ranges may overlap with a peer's.
  podCIDR: 10.244.0.0/16
  # Behind aws-vpc-cni, Azure CNI or Calico's IPAM: the IPv4 subnets or IP pools of the pods, separated by commas. `podCIDR` is then an unused range.
  podNetworks: ""
  # The ranges of hosts without an agent that global Services may export to other clusters, separated by commas: docs/guides/hosts.md.
  exportableRanges: ""

roster:
  # A Secret in the chart's namespace whose key `token` has an invitation from `clustermesh mesh invite`: docs/guides/roster.md.
  # The server joins the mesh with it. Removing the value or the Secret does not leave the mesh.
  joinSecret: ""

# Without a roster: the clusters to connect with, by name: `west: {clusterID: 2, podCIDRs: [10.2.0.0/16], endpoints: ["https://HOST:12379"]}`.
# Each must list this one, too. Removing an entry disconnects it: docs/install/gitops.md.
peers: {}
# The CA by which this cluster and its `peers` know each other. It grants nothing else.
sharedCA:
  # A Secret in the chart's namespace, with ca.crt and either ca.key, or this cluster's tls.crt and tls.key
  secret: clustermesh-shared-ca
  # The cert-manager issuer that writes that Secret. Empty name: you provide the Secret.
  issuerRef:
    name: ""
    kind: Issuer
    group: cert-manager.io

# Stop the agents, clean all nodes and CoreDNS, and disconnect `peers`. Set it before you delete the chart: docs/install/gitops.md.
uninstall: false

# The image of all pods. A released chart names its published image.
image: clustermesh:0.3.0
# When nodes pull it, as in a pod
imagePullPolicy: IfNotPresent
# Secrets of the chart's namespace, as in a pod: `[{name: NAME}]`
imagePullSecrets: []

# Log level of all daemons: `debug`, or `warn,clustermesh_node::dns=debug`. Empty: `info`. `clustermesh log-level` needs no restart.
logLevel: ""
# Annotations of all pods of the chart
podAnnotations: {}
# Further labels of all pods of the chart
podLabels: {}
# Resources of the init containers of servers, agents and the web UI
initResources: {}
# Resources of their sidecars, which renew certificates, and of the Job that checks an upgrade
sidecarResources: {requests: {cpu: 1m, memory: 24Mi}}
# For `condition: clustermesh.enabled` in an umbrella chart
enabled: true
# The values that an umbrella chart gives to all its dependencies. This chart uses none of them.
global: {}
# SELinux context of pods that write to directories of their node. Nodes without SELinux ignore it.
seLinuxOptions: {type: spc_t, level: s0}
# OpenShift: the SCC that the chart's pods may use, usually `privileged`. Empty: none is granted.
securityContextConstraints: ""
# A ResourceQuota that admits the critical priority classes in this namespace. GKE demands one.
resourceQuota: true

# Key prefixes of the pod labels that count for identities, separated by spaces. `!` leaves one out: `"!job-name !spark-"`.
identityLabels: ""

# Before an upgrade and `clustermesh install`, a Job of the new image checks the values: docs/install/upgrade.md.
upgradeCheck: true

probes:
  # Time limit of one probe
  timeoutSeconds: 10
  # Time until a server, agent or controller must first answer. The rest of its start has no limit.
  startupSeconds: 600
  # A server, agent, controller or proxy is restarted after it has been stuck for this long. 0: a proxy after 90 seconds, the others after ten minutes.
  livenessMinutes: 0

prometheus:
  # Servers, agents and controllers also serve their metrics at their node's address, without authentication
  enabled: false
  serviceMonitor:
    # The same, with a ServiceMonitor. It needs the CRDs of the Prometheus operator.
    enabled: false
    # Labels by which your Prometheus selects ServiceMonitors
    labels: {}
  rules:
    # Install the alerts as a PrometheusRule. It needs the CRDs of the Prometheus operator; see docs/operations/alerts.md
    enabled: false
    # Labels by which your Prometheus selects PrometheusRules
    labels: {}
    # Address of the runbook, to which each alert links
    runbookUrl: docs/reference/conditions.md

kubernetes:
  # Address of the API server, where pods on the nodes' network do not reach it by its Service; empty: by its Service
  host: ""
  # Port of the API server at that address
  port: 6443

cni:
  # The cluster keeps its CNI plugin, and running pods join the mesh without a restart: docs/guides/cni-chaining.md.
  chaining: false
  # With `chaining`: Calico or Canal runs on the nodes, also if it only enforces policies.
  calico: false
  # The nodes' directory of CNI plugins. GKE: /home/kubernetes/bin.
  binPath: /opt/cni/bin
  # The nodes' directory of CNI configurations
  confPath: /etc/cni/net.d

# For clusters whose CNI plugin allows no agents. A Deployment carries exported and imported Services: docs/guides/connectors.md.
connector:
  # It replaces all DaemonSets. `cluster.podCIDR` is then an unused IPv4 range.
  enabled: false
  # Pods of the Deployment. All of them carry traffic.
  replicas: 2
  # Mount /dev/net/tun of the node, for kernels without WireGuard
  tun: false
  # Node selector of these pods
  nodeSelector: {kubernetes.io/os: linux}
  # Their tolerations
  tolerations: []
  # Their resources
  resources: {requests: {cpu: 100m, memory: 96Mi}}

# Pods get routable addresses of the cloud's network, without an overlay: docs/guides/cloud-addresses.md.
cloud:
  # aws, gcp or azure. Empty: off. `cluster.podCIDR` is then an IPv4 range of that network which nothing else uses.
  provider: ""
  # How the cloud delivers a node's pod CIDR: interfaces (ENI prefixes, alias IP ranges, secondary addresses), or routes
  delivery: interfaces
  # Prefix length of a node's pod CIDR. 25 gives 123 addresses.
  nodeMaskSize: 25
  # IDs of the subnets that contain `cluster.podCIDR`. AWS needs one for each zone.
  subnets: []
  # AWS and Azure with routes: IDs of the route tables
  routeTables: []
  # Egress and LoadBalancer addresses that the controller may move between nodes, as CIDRs
  floatingCIDRs: []
  # AWS: the region
  region: ""
  # AWS: security groups of new ENIs. Empty: those of the primary ENI.
  securityGroups: []
  # GCP: the project of the instances
  project: ""
  # GCP: the controller exchanges its token at projects/NUMBER/locations/global/workloadIdentityPools/POOL/providers/NAME.
  # Empty: it uses its node's service account.
  workloadIdentityProvider: ""
  # Azure: the machines' resource group, as /subscriptions/ID/resourceGroups/NAME
  resourceGroup: ""
  # Azure: client ID of the controller's identity. Empty: the only managed identity of its node.
  clientID: ""
  # Azure: the tenant of a workload identity. Empty: `clientID` names one of the nodes' managed identities.
  tenantID: ""
  # URLs in place of all public endpoints, with the keys api, token, metadata and podIdentity
  endpoints: {}
  # A ConfigMap in the chart's namespace. Its key ca.crt has the CAs of those endpoints, in place of the image's.
  caConfigMap: ""
  # Annotations of the controller's ServiceAccount, such as eks.amazonaws.com/role-arn
  serviceAccountAnnotations: {}
  # A Secret in the chart's namespace. Its keys become environment variables of the controller.
  credentialsSecret: ""

encryption:
  # WireGuard encrypts the traffic to other clusters: docs/guides/encryption.md. Empty means `true`.
  # An `encryption.mode` in `node.config` takes precedence.
  interCluster: ""
  # true also encrypts the pods' traffic between this cluster's nodes, as `mode = "all"`.
  # This value and the next two are off while they are empty, unless `node.config` sets them. An upgrade turns one off only with `false`.
  withinCluster: ""
  # true also guards all devices, and addresses of the mesh that have no record.
  strict: ""
  # true also encrypts the hosts' own traffic. `encryption.control_ports` in `node.config` must then list the API server's port.
  nodes: ""
  # A second pod on each node carries relayed traffic, which then continues while the agent restarts: docs/guides/paths.md.
  # It runs only while a peer is relayed, and never with `interCluster: false`.
  forwarder: true
  # Resources of the forwarder's pod
  forwarderResources: {requests: {cpu: 50m, memory: 24Mi}}
  # WireGuard implementation: kernel, or userspace (also called boringtun). Empty: the kernel's if there is one, otherwise userspace.
  # A user-space device has a pod of its own, so traffic continues during upgrades.
  backend: ""
  # Resources of the device's pod
  backendResources: {requests: {cpu: 100m, memory: 24Mi}}

# One TCP address at which clusters of other networks connect: docs/guides/entry-point.md. One of two clusters needs it.
entryPoint:
  # Type of the Service clustermesh-entry-point: LoadBalancer, NodePort or ClusterIP. Empty: there is none.
  type: ""
  # HOST:PORT that other clusters and VMs dial. It must lead to that Service, or to `targetPort` of the servers.
  # Empty: the load balancer's address, or the nodes' ExternalIPs with the node port.
  address: ""
  # Port of the Service
  port: 443
  # Its node port; 0: Kubernetes chooses one
  nodePort: 0
  # The Service has the same port for UDP, which relays faster. Some load balancers refuse mixed protocols
  udp: false
  # Port on the servers' nodes, TCP and UDP. It admits peers, and VMs that may join there: docs/guides/vms.md
  targetPort: 12382
  # Its annotations, such as those for a cloud's load balancer
  annotations: {}
  # Selects the load balancer's implementation; empty: the default one
  loadBalancerClass: ""
  # A reserved address, for clouds that have no annotation for it
  loadBalancerIP: ""
  # CIDRs that the load balancer admits; empty: all
  loadBalancerSourceRanges: []

# Services that the mesh serves: all, or only global ones. kube-proxy then serves the others, and network policies cannot
# identify their clients and backends.
services: all

# kube-proxy replacement: agents serve NodePorts and all other Services, so that nodes can run without it:
# docs/guides/kube-proxy.md. It needs
# kubernetes.host where there is no kube-proxy.
kubeProxyReplacement: false

bpf:
  # A Service may choose its own mode with the annotation service.cilium.io/forwarding-mode.
  lbModeAnnotation: false

# The controller adds a server block for clusterset.local to the configuration of CoreDNS: docs/guides/dns.md.
configureCoreDNS: true

# The controller creates the CRDs of Cilium's kinds where they are missing, and never deletes them: docs/reference/manifests.md.
# `clustermesh install` turns this on unless the cluster has Cilium's own.
ciliumCRDs: false

clustermesh:
  # Selectors in the rules of network policies mean only this cluster's pods and nodes, unless they name a cluster, as in Cilium
  # since 1.19. false: they mean those of all connected clusters. See docs/guides/policy.md, "Other clusters".
  policyDefaultLocalCluster: true

proxy:
  # A pod on each node enforces the HTTP rules of policies: docs/guides/http-policy.md. Without it their ports are closed.
  # With spiffe.enabled it also gives mTLS to namespaces with the label clustermesh.io/mtls: docs/guides/mtls.md.
  enabled: false
  # Time that open connections get when the proxy is replaced. WebSockets and streams that last longer are closed.
  drainSeconds: 90
  # Keep it 15 seconds above drainSeconds.
  terminationGracePeriodSeconds: 105
  # Limit of a node's connections, and of its concurrent requests
  connectionsMax: 16384
  # The same for one client address
  clientConnectionsMax: 2048
  # The same for the pods of one identity
  workloadConnectionsMax: 4096
  # Under HTTP rules, send a path as it is, `%2F` and `//` too, if the rules allow every way to read it.
  keepPaths: false
  # Request headers that HTTP flows show, such as `[x-request-id, user-agent]`. Credentials are always redacted.
  flowHeaders: []
  traces:
    # OpenTelemetry collector that gets spans by OTLP over gRPC, such as http://127.0.0.1:4317; empty: no tracing.
    # See docs/guides/l7-visibility.md.
    otlp: ""
    # Share of the requests without a `traceparent` that are sampled, from 0 to 1
    ratio: "0.01"
  resources: {requests: {cpu: 50m, memory: 32Mi}}

# Ingress and Gateway API, with the class `clustermesh`: docs/guides/gateway.md. It also starts the proxy, and lets the
# controller read Secrets.
gateway:
  enabled: false
  # Source of a gateway's address: LoadBalancer, NodePort or HostNetwork
  exposure: LoadBalancer
  # Local keeps the addresses of clients. Empty: the gateways' Services keep their value, which at first is Cluster.
  externalTrafficPolicy: ""
  # Settings for whole classes, with the keys of ingress-nginx's ConfigMap: docs/guides/gateway-settings.md
  config: {}

loadBalancer:
  # Values of loadBalancerClass to serve besides clustermesh.io/load-balancer, separated by commas
  classes: ""
  # Leave Services without a loadBalancerClass to another controller, such as a cloud's.
  requireClass: false
  # MetalLB's kinds are read in this namespace, usually metallb-system, unless MetalLB runs there. Empty: they are not read.
  metallbNamespace: ""
  # Cilium's pool, L2 and BGP kinds are read unless Cilium runs. Their Secrets are in this namespace, usually kube-system.
  # Empty: they are not read.
  ciliumNamespace: ""
  # How external traffic reaches pods of other nodes: snat, dsr (direct server return), or hybrid, which is dsr for TCP only.
  # Empty means snat. It needs kubeProxyReplacement.
  mode: ""
  # XDP for direct server return: disabled, best-effort, or native, which also warns of devices without XDP. Empty means disabled.
  acceleration: ""

# Translation between IPv4 and IPv6, for Services and at egress gateways: docs/guides/nat64.md.
nat46x64Gateway:
  enabled: false
  # The /96 that contains all IPv4 addresses, the same in all clusters. Empty means 64:ff9b:1::/96.
  prefix: ""
  # The agents' resolvers make AAAA records for names that have only A records.
  dns64: false

bgp:
  # A pod on each node announces routes to the routers that BGPNeighbors name: docs/guides/bgp.md.
  enabled: false
  resources: {requests: {cpu: 5m, memory: 16Mi}}
  # Names of the Secrets with BGP passwords. The controller may read Secrets of these names in all namespaces.
  secrets: []

server:
  # 1, or 3 or 5 on as many nodes: then the loss of one (of five: two) stops nothing. Never lower it: the rest would have
  # no majority.
  replicas: 1
  # Port for agents, operators and other clusters. 2379 is etcd's on kubeadm's machines.
  port: 12379
  # Port for Raft between the replicas
  peerPort: 12380
  snapshots:
    # Volume for snapshots of the server's data, YAML as in a pod: `nfs: {server: 192.0.2.9, path: /backups}`, or
    # `persistentVolumeClaim: {claimName: NAME}`. Empty: none are taken. Nodes must mount it without the network of pods.
    volume: ""
    # Hours between two snapshots
    hours: 6
    # Snapshots that are kept
    kept: 12
  # Further settings, TOML as in docs/reference/server.md
  config: ""
  nodeSelector: {kubernetes.io/os: linux}
  # The server must start before any node is ready. It must not tolerate a cordon, or it would not leave a node that is replaced.
  # Helm adds the other taints of the nodes that have its data.
  tolerations:
    - {key: CriticalAddonsOnly, operator: Exists}
    - {key: node-role.kubernetes.io/control-plane, operator: Exists}
    - {key: node-role.kubernetes.io/etcd, operator: Exists}
    - {key: node-role.kubernetes.io/master, operator: Exists}
    - {key: node.cilium.io/agent-not-ready, operator: Exists}
    - {key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists}
    - {key: node.kubernetes.io/disk-pressure, operator: Exists}
    - {key: node.kubernetes.io/memory-pressure, operator: Exists}
    - {key: node.kubernetes.io/network-unavailable, operator: Exists}
    - {key: node.kubernetes.io/not-ready, operator: Exists}
    - {key: node.kubernetes.io/pid-pressure, operator: Exists}
    # A pod stays with its data on a node that is down, but no new one goes there.
    - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute}
  resources: {requests: {cpu: 100m, memory: 128Mi}}

controller:
  nodeSelector: {kubernetes.io/os: linux}
  # As for the server: a controller that tolerates a cordon returns to the node that is being drained.
  tolerations:
    - {key: CriticalAddonsOnly, operator: Exists}
    - {key: node-role.kubernetes.io/control-plane, operator: Exists}
    - {key: node-role.kubernetes.io/etcd, operator: Exists}
    - {key: node-role.kubernetes.io/master, operator: Exists}
    - {key: node.cilium.io/agent-not-ready, operator: Exists}
    - {key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists}
    - {key: node.kubernetes.io/disk-pressure, operator: Exists}
    - {key: node.kubernetes.io/memory-pressure, operator: Exists}
    - {key: node.kubernetes.io/network-unavailable, operator: Exists}
    - {key: node.kubernetes.io/not-ready, operator: Exists}
    - {key: node.kubernetes.io/pid-pressure, operator: Exists}
    # New pods wait for the controller, so it leaves a lost node soon.
    - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
  resources: {requests: {cpu: 50m, memory: 64Mi}}

# The two pods through which readers and responders reach the server: docs/guides/cli.md. They need the pods' network.
access:
  nodeSelector: {kubernetes.io/os: linux}
  tolerations:
    - {key: CriticalAddonsOnly, operator: Exists}
    - {key: node-role.kubernetes.io/control-plane, operator: Exists}

# External workloads: VMs can join with the command that `clustermesh vm token create` prints:
# docs/guides/vms.md, "On Kubernetes".
machines:
  enabled: false
  # Enrolment port. The cluster's own nodes get their certificates there too, even if VMs may not join
  port: 12381
  # Name or address by which machines reach the servers' nodes; empty: a new cluster's entry point, or else the node whose server made the token
  host: ""

node:
  # Further settings of every agent, TOML as in docs/reference/agent.md. A key that another value sets is ignored here.
  config: ""
  # How packets travel between nodes: tunnel, direct or srv6. Empty means tunnel, unless `config` has `routing`.
  # See docs/guides/networking.md.
  routing: ""
  # A default deny of egress includes the pod's own node, as in Cilium: docs/guides/policy.md.
  egressPoliciesForNode: true
  # A second pod on each node answers DNS queries while the agent restarts. Turn it on for policies with toFQDNs or rules.dns:
  # docs/guides/dns.md.
  standbyResolver: false
  # Resources of the standby resolver's pod
  resolverResources: {requests: {cpu: 1m, memory: 16Mi}}
  # How agents are replaced. The default takes one node at a time up to 50 nodes, and at most 50 steps in any cluster.
  # A node cannot run two agents, so there is no maxSurge.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 2%}}
  # Agents' pods that end take the CNI configuration with them. Their nodes are not ready until there is another one.
  # `uninstall` does that, and removes the eBPF programs too.
  removeCNI: false
  # Node selector of all DaemonSets of the chart
  nodeSelector: {kubernetes.io/os: linux}
  # Tolerations of all DaemonSets of the chart
  tolerations: [{operator: Exists}]
  resources: {requests: {cpu: 50m, memory: 64Mi}}

spiffe:
  # Pods and VMs get X.509 and JWT SVIDs from their node's SPIFFE Workload API: docs/guides/spiffe.md
  enabled: false
  # A Secret in the chart's namespace with your own CA for SVIDs, as cert-manager writes it: tls.crt, tls.key and ca.crt.
  # Empty: the server creates a CA.
  caSecret: ""
  # The claim iss of JWT SVIDs: the https URL at which you publish the OIDC documents. See docs/guides/spiffe-jwt.md.
  jwtIssuer: ""
  # The image of the SPIFFE CSI driver, by which pods mount the Workload API without a hostPath. Empty: no driver runs.
  csiDriverImage: ""
  # The image of Kubernetes' csi-node-driver-registrar, which that driver needs.
  csiRegistrarImage: ""
  # Resources of each of these two containers
  csiResources: {requests: {cpu: 1m, memory: 16Mi}}
  # kubelet's root directory, for that driver.
  kubeletDir: /var/lib/kubelet

runtime:
  # A privileged pod on each node reports the processes of pods and enforces TracingPolicies. This also installs the CRDs of
  # those: docs/guides/runtime-security.md.
  enabled: false
  # Regular expressions. Their capture groups are hidden in the arguments of processes.
  redact: []
  # Access of readers and observers, such as the web UI and peers: none, events (without arguments) or arguments.
  share: none
  # Each node writes its events as lines of JSON to /var/lib/clustermesh/node/events.json.
  exportFile: false
  # Each agent also writes them to its standard output.
  exportStdout: false
  # Tetragon's filters, one JSON object on each line. Exports have only events that match one of them. Empty: all.
  exportAllowList: ""
  # Exports lack the events that match one of these.
  exportDenyList: ""
  # If a node cannot put a new pod's enforcing policy in force: fail (the pod waits) or ignore. kube-system never waits.
  failurePolicy: fail
  # An OpenTelemetry collector that gets all events as logs: http://HOST:PORT.
  otlp: ""
  resources: {requests: {cpu: 10m, memory: 64Mi}}

ui:
  # The web UI, with problems, flows and a service map: docs/guides/observability.md, "Web UI". It listens on its
  # pod's loopback address, which `kubectl port-forward` reaches.
  enabled: false
  # Further containers of its pod, a YAML list in a string: your own proxy, which asks for passwords and passes requests on to
  # 127.0.0.1:9968
  containers: ""
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: []
  resources: {requests: {cpu: 10m, memory: 32Mi}}
