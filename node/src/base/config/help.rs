//! The configuration file as `clustermesh-node --help` shows it.

use super::section::SectionReader;

/// First the required settings, then those with a default.
const OWN: &str = r#"A small configuration:
  node = "w1"                  # CN of the certificate
  cluster = "c1"               # OU of the certificate

  [server]
  endpoints = ["https://s1.example.net:2379"] # read again while the agent runs

  [server.tls]
  ca = "ca.crt"                # names of files are relative to this one's directory
  cert = "w1.crt"              # `clustermesh dev-ca issue node w1 --cluster c1` makes one
  key = "w1.key"

Settings that may stand above [server], with their defaults:
  state_dir = "/var/lib/clustermesh/node"
  run_dir = "/run/clustermesh" # of the socket agent.sock
  bpffs = "/sys/fs/bpf"
  cgroup = "/sys/fs/cgroup"    # (or unified below it) whose sockets are balanced; "" = none
  attach_mode = "auto"         # or "tcx", "clsact"
  routing = "tunnel"           # or "direct"
  tunnel_port = 8472           # UDP; choose another port if the network or another overlay uses this one
  underlay_devices = []        # none: the device of the default route
  underlay_addresses = []      # none: the first global address of each family on underlay_devices
  node_ips = []                # preferred if an Ethernet device has them, and the two keys above are empty
  pod_cidrs = []               # wanted for this node's pods, at most one of each family; the server decides
  mtu = 0                      # of pods, bytes; 0: the underlay's less the tunnel's headers
  masquerade = "auto"          # pods leave the mesh with the node's address: "on", "off"; auto: on with a tunnel
  masquerade_except = []       # destinations outside the mesh that have routes to pods
  admin = "127.0.0.1:9964"     # metrics and health
  kube_proxy_replacement = false # NodePorts, externalIPs, hostPorts; see docs/guides/kube-proxy.md
  policy_mode = "enforce"      # or "audit": network policies drop nothing, flows say what they would drop
  policies_for_node = false    # true: the node itself, with the kubelet's probes, and its pods reach each other only as policies allow
  host_firewall = false        # true: policies with a nodeSelector are in force for this node
  probe_interval_ms = 1000
  node_probe_interval_ms = 300 # nodes with backends are probed; dead ones leave services; 0 = never
  path_probe_seconds = 15      # paths to other nodes are probed for their MTU; 0 = never
  remote_pods_max = 16384      # with more pods in other clusters, the agent holds only what it needs of them; 0 = all
  session_ttl_seconds = 15     # the server marks the node as stale after this time without a message
  log_format = "text"          # or "json"

  [labels]                     # of the node; none

  [chaining]                   # behind another CNI plugin, which keeps addresses and routes; see docs/guides/cni-chaining.md
  enabled = false
  conf_dir = "/etc/cni/net.d"  # the agent keeps a copy of the first configuration there, with its plugin appended
  results_dir = "/var/lib/cni/results" # the container runtime's; the agent adopts the pods that it names

  [encryption]                 # between nodes, by WireGuard; see docs/guides/encryption.md
  mode = "off"                 # or "inter-cluster", "all"
  nodes = false                # also encrypt the nodes' own traffic to each other
  strict = false               # drop packets between nodes if they cannot be encrypted
  backend = "auto"             # or "kernel", "userspace"
  port = 51871                 # UDP; key rotation also uses the next port
  keepalive_seconds = 0        # for nodes behind a NAT; 0 = none
  rotate_hours = 24            # age at which keys are rotated; 0 = never
  program = ""                 # of the device in user space; "" = beside this one
  socket_dir = "/var/run/wireguard" # of that device, for `wg`
  control_ports = [2379, 2380] # of servers: nodes reach them without encryption
  strict_cidrs = []            # ranges with nothing but pods and nodes of the mesh, including unknown ones

  [relay]                      # for nodes without a direct path to each other; see docs/guides/vms.md#relays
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
