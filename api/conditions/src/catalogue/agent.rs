//! Conditions that an agent finds on its own node or VM: its connection to the server, and the host's network.

kinds! {
    /// An agent of another release reports a condition that this release does not know.
    OTHER = "other", Warning, check "warning",
    remedy "read the agent's log on that node";

    /// The agent reaches no server. Traffic continues, but the node learns of no new pod, backend or policy.
    SESSION_LOST = "session-lost", Error, check "server", grace 5,
    remedy "let this machine reach the servers' TCP ports. If they have moved to hosts that it does not know, put one into \
        `server.endpoints`";

    /// The server answers, but refuses the node. Other nodes do not learn of its pods.
    SESSION_REFUSED = "session-refused", Error, check "server", grace 3,
    remedy "do what the server's message says. Each node needs its own name, underlay address and certificate. \
        A VM that was copied or revoked must leave, and join with a new token";

    /// The agent's configuration does not fit the server that answers, so the agent opens no session.
    SESSION_MISMATCH = "session-mismatch", Error, check "server",
    remedy "correct the setting that the cause names, and restart the agent";

    /// The agent has a session, but its stream of records has broken. The node works with outdated backends and policies.
    RECORD_STREAM_BROKEN = "record-stream-broken", Error, check "records", grace 10,
    remedy "check the servers' load and log";

    /// A VM gets no records from its own servers, so it reads a peer's from that peer. It follows that peer's pods and Services.
    READS_FROM_PEER = "reads-from-peer", Warning, check "records",
    remedy "bring the VM's own servers back; it then returns to them by itself";

    /// A VM gets no records from its own servers, nor from a peer. It loses that peer's pods when they move.
    PEER_UNREADABLE = "peer-unreadable", Warning, check "records",
    remedy "bring the VM's own servers back, or let it reach the peer's. A peer closes the connection if \
        the VM is revoked, or if too many VMs read there";

    /// The agent cannot store the records on disk. After a reboot, the node would have no Services until it reaches a server.
    RECORD_CACHE_FAILS = "record-cache-fails", Warning, check "records",
    remedy "free disk space in the agent's `state_dir`; the agent retries every ten minutes";

    /// The agent cannot read its configuration file again. It keeps the previous settings, and may fail at its next start.
    CONFIGURATION_UNREADABLE = "configuration-unreadable", Warning, check "host", grace 3,
    remedy "correct the agent's configuration file";

    /// The kernel refuses writes to eBPF maps or nftables. The node works with outdated entries, and keeps retrying.
    KERNEL_WRITE_FAILS = "kernel-write-fails", Error, check "host", grace 3,
    remedy "check the node's free memory, and that its kernel has the modules of docs/install/requirements.md";

    /// The devices or addresses by which the node reaches other nodes are gone or down. Its pods are cut off.
    UNDERLAY_UNUSABLE = "underlay-unusable", Critical, check "host", grace 2,
    remedy "bring the devices up with a usable address, or change underlay_devices and underlay_addresses and restart the agent";

    /// The agent has followed its addresses to another device. It would not find that device after a restart.
    UNDERLAY_DIFFERS = "underlay-differs", Warning, check "host", grace 3,
    remedy "name the present devices in underlay_devices";

    /// The node reaches no other node by the device of its default route, but reaches its server by another device.
    UNDERLAY_DOUBTFUL = "underlay-doubtful", Warning, check "host", grace 3,
    remedy "name the device of the nodes' shared network in underlay_devices, and restart the agent";

    /// The agent cannot create or restore its devices, routes, nftables tables or eBPF programs. It is not ready, and traffic may fail.
    HOST_UNREPAIRED = "host-unrepaired", Error, check "host", grace 3,
    remedy "stop the network manager or firewall that changes the object, or exempt the devices `cm_*` and the tables `clustermesh*`. If the kernel lacks a module, see docs/install/requirements.md";

    /// The kernel lacks support for a network setting that the agent wants. The agent works without it.
    HOST_SETTING_UNSUPPORTED = "host-setting-unsupported", Warning, check "host", grace 3,
    remedy "compare the kernel with docs/install/requirements.md";

    /// A routing rule of another program takes the host's packets to pods.
    PODS_MISROUTED = "pods-misrouted", Error, check "host", grace 6,
    remedy "a routing rule of another program, such as a VPN, may precede ours: see `ip rule`, and give it a priority above 3000";

    /// The mesh takes addresses for which a VM has a route of its own, or an exception. Other hosts with those addresses are unreachable from it.
    ROUTE_CONFLICT = "route-conflict", Warning, check "host",
    remedy "if the VM needs those hosts, give the pods other addresses: for a peer, map them. Otherwise add the host's route to \
        `routes.take_over` in /etc/clustermesh/vm.toml, and restart the agent";

    /// An eBPF program of other software runs before ours, and may drop or redirect the mesh's packets.
    FOREIGN_PROGRAM = "foreign-program", Warning, check "host",
    remedy "remove it, or restart this agent, which puts its programs first";

    /// The CNI plugin `bandwidth` limits a pod's rate, but the pod's packets bypass its queue.
    BANDWIDTH_BYPASSED = "bandwidth-bypassed", Warning, check "host",
    remedy "take the plugin `bandwidth` out of the CNI configuration and give clustermesh-cni the capability `bandwidth`";

    /// The tunnel is slower than it could be, or nodes of Cilium may not take its packets.
    TUNNEL_SETTINGS = "tunnel-settings", Warning, check "host",
    remedy "use a tunnel_port that no other overlay has. Nodes of Cilium need the same port, and IPv4 on the underlay";

    /// The underlay is a bridge whose reverse path filter drops translated packets, such as those to NodePorts.
    BRIDGE_FILTERS = "bridge-filters", Warning, check "host",
    remedy "set the bridge's rp_filter to 2";

    /// Large packets to other nodes vanish without an ICMP error. The agent sends smaller ones until they pass again.
    MTU_BLACK_HOLE = "mtu-black-hole", Error, check "MTU",
    remedy "give the devices between the nodes the MTU of the path, or set `mtu`";

    /// With CNI chaining, pods run or would start without network policies and global Services.
    CHAINING_INCOMPLETE = "chaining-incomplete", Error, check "chaining", grace 5,
    remedy "check the first CNI plugin as docs/guides/cni-chaining.md says, and restart the pods that the cause names";

    /// With CNI chaining, the first plugin is unknown. The agent joins its configuration once it has adopted one of its pods.
    CHAINING_UNPROVEN = "chaining-unproven", Warning, check "chaining", grace 5,
    remedy "start a pod on this node";
}
