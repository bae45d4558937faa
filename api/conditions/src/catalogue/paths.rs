//! Conditions of paths that work only in part.

kinds! {
    /// Probes between running nodes keep getting lost. Calls on that path are slow, and some time out.
    PACKET_LOSS = "packet-loss", Error, check "packets",
    remedy "check the link between these nodes for congestion, rate limits and errors (`mtr`, `ip -s link`). \
        `clustermesh evacuate PEER` moves new connections away from a peer";

    /// Nodes answer no probes, but their backends accept connections, so they stay in use. Nodes without such a backend count as dead.
    PROBES_BLOCKED = "probes-blocked", Warning, check "packets",
    remedy "let ICMP echo and UDP 8472 (`tunnel_port`) pass between the nodes, also in their own firewalls; with encryption, UDP 51871 and 51872 too";

    /// A conntrack table of the node is full, so it drops new connections or evicts others.
    CONNTRACK_FULL = "conntrack-full", Error, check "host", grace 5,
    remedy "raise net.netfilter.nf_conntrack_max, or find the source of the connections with `conntrack -L`";
}
