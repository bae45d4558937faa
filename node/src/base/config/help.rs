//! The configuration file as `clustermesh-node --help` shows it.

use super::section::SectionReader;

/// First the required settings, then those with a default.
const OWN: &str = r#"A small configuration:
  node = "w1"                  # CN of the certificate
  cluster = "c1"               # OU of the certificate

  [server]
  endpoints = ["https://s1.example.net:2379"] # read again while the agent runs
  https_proxy = ""             # http://[USER:PASSWORD@]HOST:PORT of a proxy that leads to them; none
  no_proxy = ""                # hosts that are dialled without it, as in NO_PROXY

  [server.tls]
  ca = "ca.crt"                # names of files are relative to this one's directory
  cert = "w1.crt"              # `clustermesh dev-ca issue node w1 --cluster c1` makes one
  key = "w1.key"

Settings that may stand above [server], with their defaults:
  state_dir = "/var/lib/clustermesh/node" # keys, and the last known state for a start without the server
  run_dir = "/run/clustermesh" # directory of agent.sock and the other local sockets
  bpffs = "/sys/fs/bpf"        # where eBPF programs and maps are pinned
  cgroup = "/sys/fs/cgroup"    # cgroup v2 for socket load balancing, or the directory above `unified`; "" = none
  attach_mode = "auto"         # how eBPF programs attach to devices: "auto", "tcx" or "clsact"
  routing = "tunnel"           # "tunnel" (VXLAN), "direct" (native routing) or "srv6"; see docs/guides/networking.md
  tunnel_port = 8472           # UDP port of VXLAN; choose another one if the network or another overlay uses this one
  underlay_devices = []        # devices that lead to other nodes; none: the device of the default route
  underlay_addresses = []      # addresses by which other nodes reach this one; none: the first global one of each family on underlay_devices
  node_ips = []                # preferred if an Ethernet device has them, and the two keys above are empty
  pod_cidrs = []               # pod CIDRs that this node requests, at most one of each family; the server decides
  cloud_addresses = false      # true: pods get addresses of the cloud's network; see docs/guides/cloud-addresses.md
  mtu = 0                      # MTU of pods, bytes; 0: that of the underlay minus the tunnel's headers
  masquerade = "auto"          # SNAT to the node's address for traffic that leaves the mesh: "on", "off", or "auto" = on with a tunnel
  masquerade_except = []       # CIDRs outside the mesh that have routes to pods, and need no SNAT
  admin = "127.0.0.1:9964"     # address of /metrics, /readyz and /livez; loopback only
  kube_proxy_replacement = false # NodePorts, externalIPs, hostPorts; see docs/guides/kube-proxy.md
  policy_mode = "enforce"      # "enforce", or "audit": network policies drop nothing, and flows show what they would drop
  policies_for_node = false    # true: the node itself, with the kubelet's probes, and its pods reach each other only as policies allow
  egress_policies_for_node = true     # a default deny of egress includes the pod's own node, as in Cilium; probes still pass
  node_networks = []           # up to 16 networks in which other nodes' further addresses are remote-node; none: this node's networks
  probe_interval_ms = 1000     # interval of health checks of this node's backends
  map_scale = 1                # 1 to 16: multiplies the capacity of the eBPF maps of nodes, addresses and backends
  node_probe_interval_ms = 300 # interval of probes of nodes in use; dead ones leave services; 0 = never
  path_probe_seconds = 15      # interval of path MTU probes to other nodes; 0 = never
  remote_pods_max = 16384      # with more pods in other clusters, the agent holds only what it needs of them; 0 = all
  identity_check = "node"      # a node gains nothing by the identity of a workload that it does not run; "strict": such packets are always dropped; "cluster": no check
  session_ttl_seconds = 15     # the server marks the node as stale after this time without a message
  log_format = "text"          # "text" or "json"

  [labels]                     # labels of the node, KEY = "VALUE"; none by default

  [srv6]                       # with routing = "srv6"; see docs/guides/srv6.md
  block = "5f00::/48"          # the /48 of all nodes' locators; other clusters get SRv6 only if both have the same block, and not this one
  routers = []                 # IPv6 CIDRs from which foreign routers may send to this node's SIDs, besides those learnt by BGP
  except = []                  # CIDRs that pods reach by the host's routes, never by a foreign SID; beside kube-proxy, the Service range

  [srv6.routes]                # prefixes behind foreign routers, "192.0.2.0/24" = "SID"; none

  [chaining]                   # CNI chaining: another plugin keeps addresses and routes; see docs/guides/cni-chaining.md
  enabled = false              # true: run behind that plugin
  calico = false               # true: Calico or Canal runs on this node, also if it only enforces policies
  all_flows = false            # true: [hubble] also records traffic that no policy or Service concerns, which costs it the fast path
  conf_dir = "/etc/cni/net.d"  # the agent keeps a copy of the first configuration there, with its plugin appended
  results_dir = "/var/lib/cni/results" # the container runtime's; the agent adopts the pods that it names

  [routes]                     # only on a VM; see docs/guides/vms.md#routes
  except = []                  # CIDRs in the cluster's pod range that stay with the host's routes, unless a node or VM has them
  take_over = []               # routes of the host from which the mesh may take addresses without a warning

  [encryption]                 # WireGuard encryption between nodes; see docs/guides/encryption.md
  mode = "inter-cluster"       # "off", "inter-cluster" or "all"
  nodes = false                # also encrypt the nodes' own traffic to each other
  strict = false               # strict mode: also guard all devices, and addresses of the mesh that have no record
  backend = "auto"             # WireGuard implementation: "auto", "kernel" or "userspace" (also called "boringtun")
  port = 51871                 # UDP port; key rotation also uses the next one
  keepalive_seconds = 0        # persistent keepalive, for nodes behind a NAT; 0 = none
  public_address = ""          # this node's address with 1:1 NAT, for peers with `relay`; "" = discover it
  start_forwarder = true       # false: something else runs `clustermesh-node forwarder`; see docs/guides/paths.md
  rotate_hours = 24            # age at which keys are rotated; 0 = never
  program = ""                 # path of clustermesh-wireguard; "" = beside the agent, or else its built-in copy
  socket_dir = "/var/run/wireguard" # directory of its control socket, for `wg`
  control_ports = [2379, 2380] # ports of servers, which nodes reach outside WireGuard
  strict_cidrs = []            # ranges with nothing but pods and nodes of the mesh, including unknown ones

  [relay]                      # relays, for nodes without a direct path to each other; see docs/guides/vms.md#relays
  listen = ""                  # "0.0.0.0:443": this node relays for others, TCP; "" = it does not

  [relay.servers]              # relays that this node uses, n1 = "relay.example.net:443" by name of the node; none

  [encryption.clusters]        # exceptions from `mode` for single clusters, "on" or "off"; none"#;

/// Returns the help text, with the sections of features.
#[must_use]
pub fn help(sections: &[SectionReader]) -> String {
    let mut parts = vec![OWN];
    parts.extend(sections.iter().map(|section| section.help));
    parts.push("Exit codes: 0 success, 1 failed, 64 bad configuration.");
    parts.join("\n\n")
}
