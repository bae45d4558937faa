//! Counters, per CPU: drops by reason, traffic by path.

/// Why a packet was dropped or refused. The number is the index of its counter; numbers are never reused.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum DropReason {
    /// Headers end before they should, or lengths contradict each other.
    Malformed = 0,
    /// The frame has a VLAN tag on a pod's interface, or two tags on an underlay device, of which the outer one names no VLAN.
    VlanTagged = 1,
    /// The frame is not IPv4, IPv6 or ARP.
    UnknownEthertype = 2,
    /// A pod sent from an address that is not its own (source spoofing).
    SourceNotOwn = 3,
    /// A tunnel packet came from an address that belongs to no node. Check for a NAT between the nodes, and for refused
    /// records in `clustermesh-node status`. With SRv6, a foreign router's address may be missing in `srv6.routers`.
    TunnelFromUnknownNode = 4,
    /// A tunnel packet has the identity of a workload that its node does not run, as far as this node's records say. For a new or
    /// relabelled pod, check that `clustermesh status` shows both nodes as converged. See docs/guides/policy.md#forged-identities.
    TunnelForgedIdentity = 5,
    /// A tunnel packet has an inner source address that does not belong to the sending node.
    TunnelForgedSource = 6,
    /// A tunnel packet is for an address that is neither on this node nor in its pod CIDRs.
    TunnelNotHere = 7,
    /// A tunnel packet has invalid VXLAN flags, or is a fragment. For fragments, check the MTU. An SRv6 packet has segments
    /// left, or the wrong family for its SID.
    TunnelMalformed = 8,
    /// The destination's node has been removed from the mesh.
    NodeWithdrawn = 9,
    /// The destination's node has no underlay address of a family that this node has.
    NoUnderlayFamily = 10,
    /// The kernel could not add or remove the tunnel's headers.
    EncapsulationFailed = 11,
    /// The host has no route to the destination's node.
    NoRoute = 12,
    /// The packet has more IPv6 extension headers than the datapath parses.
    ExtensionHeaders = 13,
    /// The agent has not configured the datapath yet. It needs one session with the server.
    NotConfigured = 14,
    /// No pod has this address of the node's pod CIDR. The sender gets an RST or an ICMP error.
    UnknownPod = 15,
    /// With native routing, the source address is not known to belong to another node of the mesh.
    DirectForgedSource = 16,
    /// The packet exceeds the path MTU to the destination's node, and the host's route allowed it.
    TooBig = 17,
    /// Packets to the destination's node must be encrypted, and its WireGuard key is not known yet. See
    /// `clustermesh encryption status`.
    AwaitingKey = 18,
    /// The packet came in clear from a node that must encrypt.
    ClearReceived = 19,
    /// The packet would have left in clear for a node whose traffic must be encrypted.
    ClearWouldLeave = 20,
    /// In strict mode, an unencrypted packet is to or from an address of the mesh that no record explains.
    MeshUnknown = 21,
    /// The packet came out of WireGuard for an address that is not this node's. Peers may not use a node as a router.
    NotForHere = 22,
    /// Network policies deny the connection, or none that selects the pod allows it. `clustermesh explain` names them.
    PolicyDenied = 23,
    /// A later fragment has no ports, and the first one has not passed the pod's policies.
    PolicyFragment = 24,
    /// An egress policy selects the packet, and none of its gateways answers. See `clustermesh egress status`. With NAT64, also if
    /// no egress policy selects it.
    NoEgressGateway = 25,
    /// A call is for a service that has no backend, or no SNAT port is free for external traffic.
    NoBackend = 26,
    /// The conntrack table is full, so a pod under network policies gets no new TCP connection. See
    /// docs/reference/limits.md#conntrack-table.
    ConnectionsFull = 27,
    /// HTTP rules or mTLS select the connection, and the node's proxy does not run. See docs/guides/http-policy.md.
    NoProxy = 28,
    /// The pod's namespace has used up its conntrack quota on this node. See docs/reference/limits.md#quotas-of-namespaces.
    ConnectionQuota = 29,
    /// The client of a load balancer address is outside the Service's `loadBalancerSourceRanges`.
    SourceRange = 30,
    /// The TCP connection must use mTLS, and does not. See docs/guides/mtls.md.
    MtlsRequired = 31,
    /// TCP port 15008 of a workload with mTLS is only for the proxies of other workloads.
    MtlsPort = 32,
    /// NAT64 cannot translate the packet. Its TTL has expired, or its protocol, ICMP type or address has no equivalent in the other
    /// family. See docs/guides/nat64.md#limits.
    Untranslatable = 33,
    /// A translated connection would need the proxy, DNS interception, a sidecar or an external IPv6 host. Or an external packet
    /// claims a translated address. See docs/guides/nat64.md#limits.
    Nat64Refused = 34,
    /// The node has no IPv4 alias left for another IPv6 address. See docs/reference/limits.md#nat64.
    AliasesFull = 35,
    /// The packet is a reply on an open connection that network policies no longer allow.
    PolicyRevoked = 36,
}

impl DropReason {
    /// All reasons, in the order of their numbers.
    pub const ALL: [Self; 37] = [
        Self::Malformed,
        Self::VlanTagged,
        Self::UnknownEthertype,
        Self::SourceNotOwn,
        Self::TunnelFromUnknownNode,
        Self::TunnelForgedIdentity,
        Self::TunnelForgedSource,
        Self::TunnelNotHere,
        Self::TunnelMalformed,
        Self::NodeWithdrawn,
        Self::NoUnderlayFamily,
        Self::EncapsulationFailed,
        Self::NoRoute,
        Self::ExtensionHeaders,
        Self::NotConfigured,
        Self::UnknownPod,
        Self::DirectForgedSource,
        Self::TooBig,
        Self::AwaitingKey,
        Self::ClearReceived,
        Self::ClearWouldLeave,
        Self::MeshUnknown,
        Self::NotForHere,
        Self::PolicyDenied,
        Self::PolicyFragment,
        Self::NoEgressGateway,
        Self::NoBackend,
        Self::ConnectionsFull,
        Self::NoProxy,
        Self::ConnectionQuota,
        Self::SourceRange,
        Self::MtlsRequired,
        Self::MtlsPort,
        Self::Untranslatable,
        Self::Nat64Refused,
        Self::AliasesFull,
        Self::PolicyRevoked,
    ];

    /// Label of the metric.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::VlanTagged => "vlan-tagged",
            Self::UnknownEthertype => "unknown-ethertype",
            Self::SourceNotOwn => "source-not-own",
            Self::TunnelFromUnknownNode => "tunnel-from-unknown-node",
            Self::TunnelForgedIdentity => "tunnel-forged-identity",
            Self::TunnelForgedSource => "tunnel-forged-source",
            Self::TunnelNotHere => "tunnel-not-here",
            Self::TunnelMalformed => "tunnel-malformed",
            Self::NodeWithdrawn => "node-withdrawn",
            Self::NoUnderlayFamily => "no-underlay-family",
            Self::EncapsulationFailed => "encapsulation-failed",
            Self::NoRoute => "no-route",
            Self::ExtensionHeaders => "extension-headers",
            Self::NotConfigured => "not-configured",
            Self::UnknownPod => "unknown-pod",
            Self::DirectForgedSource => "direct-forged-source",
            Self::TooBig => "too-big",
            Self::AwaitingKey => "awaiting-key",
            Self::ClearReceived => "clear-received",
            Self::ClearWouldLeave => "clear-would-leave",
            Self::MeshUnknown => "mesh-unknown",
            Self::NotForHere => "not-for-here",
            Self::PolicyDenied => "policy-denied",
            Self::PolicyFragment => "policy-fragment",
            Self::PolicyRevoked => "policy-revoked",
            Self::NoEgressGateway => "no-egress-gateway",
            Self::NoBackend => "no-backend",
            Self::NoProxy => "no-proxy",
            Self::MtlsRequired => "mtls-required",
            Self::MtlsPort => "mtls-port",
            Self::Untranslatable => "untranslatable",
            Self::Nat64Refused => "nat64-refused",
            Self::AliasesFull => "aliases-full",
            Self::SourceRange => "source-range",
            Self::ConnectionsFull => "connections-full",
            Self::ConnectionQuota => "connection-quota",
        }
    }
}

/// Slots of the drop counter map.
pub const DROP_REASONS_MAX: u32 = 64;

/// Paths that are counted.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum TrafficPath {
    /// Pod or host to a pod on this node.
    Local = 0,
    /// Into the tunnel.
    TunnelOut = 1,
    /// Out of the tunnel.
    TunnelIn = 2,
    /// Direct routing, outwards.
    DirectOut = 3,
    /// Direct routing, inwards.
    DirectIn = 4,
    /// Handed to the host's own stack.
    ToHost = 5,
    /// The host's own, to another node through WireGuard.
    NodeOut = 6,
}

impl TrafficPath {
    /// All paths, in the order of their numbers.
    pub const ALL: [Self; 7] = [
        Self::Local,
        Self::TunnelOut,
        Self::TunnelIn,
        Self::DirectOut,
        Self::DirectIn,
        Self::ToHost,
        Self::NodeOut,
    ];

    /// Label of the metric.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::TunnelOut => "tunnel-out",
            Self::TunnelIn => "tunnel-in",
            Self::DirectOut => "direct-out",
            Self::DirectIn => "direct-in",
            Self::ToHost => "to-host",
            Self::NodeOut => "node-out",
        }
    }
}

/// How packets between this node and others went over the wire, counted beside their path in the same map.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum WireTraffic {
    /// Sent through a WireGuard device.
    EncryptedOut = 8,
    /// Received from a WireGuard device.
    EncryptedIn = 9,
    /// Sent to another node in clear.
    ClearOut = 10,
    /// Received from another node in clear.
    ClearIn = 11,
}

impl WireTraffic {
    /// All of them, in the order of their numbers.
    pub const ALL: [Self; 4] = [
        Self::EncryptedOut,
        Self::EncryptedIn,
        Self::ClearOut,
        Self::ClearIn,
    ];

    /// Label of the metric.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::EncryptedOut => "encrypted-out",
            Self::EncryptedIn => "encrypted-in",
            Self::ClearOut => "clear-out",
            Self::ClearIn => "clear-in",
        }
    }
}

const _: () = assert!(TrafficPath::ALL.len() <= WireTraffic::EncryptedOut as usize);

/// The slot of the traffic counter map that counts SYNs that were moved to another backend.
pub const TRAFFIC_MOVED_SLOT: u32 = TRAFFIC_PATHS_MAX - 1;
/// The slot that counts packets that XDP has forwarded. They count as [`TrafficPath::TunnelOut`], too.
pub const TRAFFIC_XDP_SLOT: u32 = TRAFFIC_MOVED_SLOT - 1;
const _: () = assert!((WireTraffic::ClearIn as u32) < TRAFFIC_XDP_SLOT);

/// Slots of the traffic counter map.
pub const TRAFFIC_PATHS_MAX: u32 = 16;

/// One CPU's share of a traffic counter.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficValue {
    /// Packets (a segmentation-offloaded one counts once).
    pub packets: u64,
    /// Bytes of the inner packet.
    pub bytes: u64,
}

/// One CPU's share of what was sent to a node since it is known, by how it travelled. Kept only where something is
/// encrypted.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SentValue {
    /// Bytes of inner packets that went through WireGuard.
    pub encrypted_bytes: u64,
    /// Bytes of inner packets that went as they are.
    pub clear_bytes: u64,
}

const _: () = assert!(size_of::<TrafficValue>() == 16);
const _: () = assert!(size_of::<SentValue>() == 16);
