//! All packet marks, routing tables and rule priorities. Other software on the host shares these number spaces.
//!
//! | bits of a mark | use |
//! |---|---|
//! | 0 to 11 | [`MARK_MASK`]: one value, for packets and connections of the host |
//! | 12 | [`EGRESS_MARK_BIT`] |
//! | 13 | [`FORWARDED_MARK_BIT`] |
//! | 16 to 23 | [`EGRESS_ADDRESS_MASK`] |
//! | 24 | [`TRANSLATED_MARK_BIT`] |
//! | 25 | [`DNAT_ONLY_MARK_BIT`] |
//! | 27 | [`PRIMARY_MARK_BIT`] |
//! | 28, 29 | [`EXEMPT_FLOW_MARK_BIT`] and [`GUEST_FLOW_MARK_BIT`], only in conntrack |
//!
//! With [`DNS_UPSTREAM_MARK`], bits 16 to 31 hold an identity instead.
//!
//! The values outlive an agent in sockets, conntrack entries and rules, so they cannot change. Add a new one to the
//! assertions at the end of this file.

/// Bits of a mark that identify packets of the host.
pub const MARK_MASK: u32 = 0xfff;

/// `SO_MARK` of the WireGuard devices' own datagrams. The eBPF programs let these through unchanged. Packets with any of its
/// bits skip [`ROUTE_TABLE_SIZES`].
pub const WIREGUARD_MARK: u32 = 0xe00;

/// `SO_MARK` of the agent's probes of paths and ports: they are sent even if they are larger than the path is known to take.
/// Marks of pods do not leave their namespaces.
pub const PROBE_MARK: u32 = 0xe01;
/// TCP port at which nodes tell VMs where the servers are. A VM's agent asks with [`PROBE_MARK`], whatever its policies say.
pub const REFERRAL_PORT: u16 = 4247;

/// The whole mark of a pod's DNS query that netfilter must lead to the agent's resolver.
pub const DNS_MARK: u32 = 0x151;
/// The same for the stand-by resolver.
pub const DNS_STANDBY_MARK: u32 = 0x152;
/// `SO_MARK` with which a resolver forwards such a query. The programs give it the pod's identity.
pub const DNS_UPSTREAM_MARK: u32 = 0x153;
/// Position of that identity's lower 16 bits in the mark. The cluster's id supplies the rest.
pub const DNS_IDENTITY_SHIFT: u32 = 16;

/// `SO_MARK` of a gateway's connections to backends. The programs give them [`IDENTITY_INGRESS`](crate::IDENTITY_INGRESS).
pub const INGRESS_MARK: u32 = 0x158;

/// The whole mark of a packet that the proxy has sent for a pod of another CNI plugin. It re-enters at that pod's interface, where
/// it loses the mark.
pub const FROM_PROXY_MARK: u32 = 0x159;

/// Conntrack mark of a host's own connections to an encrypted pod. They never go on in clear text when that pod is gone.
pub const ENCRYPTED_FLOW_MARK: u32 = 0x15a;

/// `SO_MARK` of a machine's connections to servers and relays. They take no egress gateway, or the machine could not learn
/// of a new one.
pub const CONTROL_MARK: u32 = 0x1d3;

/// Mark of a machine's own connections and packets that go to an egress gateway.
pub const TO_GATEWAY_MARK: u32 = 0x9d7;

/// Conntrack mark of a machine's own connections for which it is the egress gateway itself. The lowest byte is the number of
/// their SNAT address.
pub const LEAVES_HERE_MARK: u32 = 0xb00;

/// Bit in the mark of packets that leave by this node as an egress gateway: they get SNAT.
pub const EGRESS_MARK_BIT: u32 = 1 << 12;

/// Bit in the mark of packets that the host's stack forwards to pods. It stays if the host has masqueraded them. Without
/// the bit the host itself is the sender.
pub const FORWARDED_MARK_BIT: u32 = 1 << 13;

/// Position of the SNAT address's number in a mark, and in [`crate::EgressValue::flags`].
pub const EGRESS_ADDRESS_SHIFT: u32 = 16;
/// Its bits. 0 = the address of the device by which the packet leaves.
pub const EGRESS_ADDRESS_MASK: u32 = 0xff << EGRESS_ADDRESS_SHIFT;

/// The whole mark of an egress reply that has had its reverse NAT and is given to the host.
pub const HOMEWARDS_MARK: u32 = EGRESS_MARK_BIT | EGRESS_ADDRESS_MASK;

/// Bit in the mark of packets from the underlay to which netfilter has applied NAT before `from_network` sees them.
///
/// That happens on a bridge with `bridge-nf-call-iptables`, whose ports run the prerouting hook. A reply to a
/// masqueraded pod then has the pod's address already, as a forged packet would. The agent's masquerade table sets
/// the bit, and `from_network` clears it.
pub const TRANSLATED_MARK_BIT: u32 = 1 << 24;

/// Bit in the mark of packets for a service that have got a backend on this node, and have kept the client's address.
pub const DNAT_ONLY_MARK_BIT: u32 = 1 << 25;

/// Bit in the mark of pods' packets to which netfilter will give the node's address. They skip [`ROUTE_TABLE_CLOUD`].
pub const PRIMARY_MARK_BIT: u32 = 1 << 27;

/// A connection of the host has passed its policies by a packet's mark, which the replies lack.
pub const EXEMPT_FLOW_MARK_BIT: u32 = 1 << 28;
/// A host policy has admitted a connection of a VM or another cluster through the mesh.
pub const GUEST_FLOW_MARK_BIT: u32 = 1 << 29;

/// The whole mark of a packet that is redirected into the proxy's namespace. It has the sender's identity, and leaves
/// [`EGRESS_MARK_BIT`] clear, which a later stage reads.
#[must_use]
pub const fn proxy_mark(identity: u32) -> u32 {
    identity.rotate_left(PROXY_MARK_SHIFT)
}

/// The inverse of [`proxy_mark`].
#[must_use]
pub const fn identity_of_proxy_mark(mark: u32) -> u32 {
    (mark & !PROXY_MARK_BITS).rotate_right(PROXY_MARK_SHIFT)
}

/// Beside [`proxy_mark`]: egress rules have redirected the connection, and the identity is the receiver's. It is also the
/// `SO_MARK` with which the proxy connects to that receiver.
pub const PROXY_EGRESS_MARK_BIT: u32 = 1 << 5;
/// Beside [`proxy_mark`]: the policies allow the connection, and the proxy only observes it.
pub const PROXY_OBSERVED_MARK_BIT: u32 = 1 << 6;
/// The connection is for a VIP with routes, see [`routed_mark`]. It is also the `SO_MARK` with which the proxy connects from the
/// pod's network namespace.
pub const PROXY_ROUTED_MARK_BIT: u32 = 1 << 7;
/// Beside [`proxy_mark`]: the connection is a tunnel of mTLS, or with [`PROXY_EGRESS_MARK_BIT`] it must go into one. It is also in
/// the `SO_MARK` with which the proxy connects to a pod for a verified client.
pub const PROXY_MTLS_MARK_BIT: u32 = 1 << 8;
/// Both bits of a connection that must go into a tunnel.
pub const PROXY_MTLS_EGRESS_MARK: u32 = PROXY_MTLS_MARK_BIT | PROXY_EGRESS_MARK_BIT;
const PROXY_MARK_BITS: u32 =
    PROXY_MTLS_EGRESS_MARK | PROXY_OBSERVED_MARK_BIT | PROXY_ROUTED_MARK_BIT;

/// `SO_MARK` of a tunnel's socket. It names the pod whose SVID the tunnel has by its interface, because later pods reuse its
/// address. A VM has 0.
#[must_use]
pub const fn mtls_tunnel_mark(ifindex: u32) -> u32 {
    proxy_mark(ifindex & 0xff_ffff) | PROXY_MTLS_EGRESS_MARK
}

/// The whole mark of a packet for a VIP with routes. It names the pod by its interface, because later pods reuse its address.
#[must_use]
pub const fn routed_mark(ifindex: u32) -> u32 {
    proxy_mark(ifindex & 0xff_ffff) | PROXY_ROUTED_MARK_BIT
}

const PROXY_MARK_SHIFT: u32 = 13;
const _: () = assert!(proxy_mark((1 << 24) - 1) & (EGRESS_MARK_BIT | PROXY_MARK_BITS) == 0);

/// Protocol number of our routes and rules (`RTPROT_*`, free range).
pub const ROUTE_PROTOCOL: u8 = 88;

/// Routing table that precedes those which other programs' rules choose by a packet's source.
pub const ROUTE_TABLE_FIRST: u8 = 88;
/// Routing table that limits the size of the host's own packets to some addresses.
pub const ROUTE_TABLE_SIZES: u8 = 89;
/// Routing table that leads tunnel packets into WireGuard, on machines without eBPF programs.
pub const ROUTE_TABLE_SEALED: u8 = 90;
/// Routing table for packets with [`TO_GATEWAY_MARK`].
pub const ROUTE_TABLE_EGRESS: u8 = 91;
/// First of the routing tables for a pod's further interfaces.
pub const ROUTE_TABLE_INTERFACES: u8 = 128;
/// How many of these there are.
pub const ROUTE_TABLE_INTERFACES_COUNT: u8 = 64;
/// First of the routing tables for a machine's interfaces in a cloud.
pub const ROUTE_TABLE_CLOUD: u8 = 192;
/// How many of these there are.
pub const ROUTE_TABLE_CLOUD_COUNT: u8 = 32;

/// Priority of our routing rules: after the table of the host's own addresses (0), before the main table (32766).
pub const RULE_PRIORITY: u32 = 3_000;
/// Priority of the rule for [`ROUTE_TABLE_FIRST`] behind aws-vpc-cni: before its rules by mark (1024) and by source (1536).
pub const RULE_PRIORITY_VPC: u32 = 1_000;
/// Priority of the rules for [`ROUTE_TABLE_CLOUD`]: after the routes into the mesh.
pub const RULE_PRIORITY_CLOUD: u32 = 3_100;
/// Priority of the rule for [`ROUTE_TABLE_SIZES`]: directly before the main table, so that other programs' rules come first.
pub const RULE_PRIORITY_SIZES: u32 = 32_765;

/// Asserts that no two of these masks share a bit.
const fn assert_disjoint_bits(mut masks: &[u32]) {
    let mut taken = 0;
    while let [mask, rest @ ..] = masks {
        assert!(taken & *mask == 0, "two marks share a bit");
        taken |= *mask;
        masks = rest;
    }
}

/// Asserts that these ranges (first number, count) ascend without overlap, from 1 up to `last` at most.
const fn assert_disjoint_ranges(mut ranges: &[(u32, u32)], last: u32) {
    let mut free = 1;
    while let [(first, count), rest @ ..] = ranges {
        assert!(*first >= free, "two numbers overlap or are out of order");
        free = *first + *count;
        ranges = rest;
    }
    assert!(free - 1 <= last, "a number is out of range");
}

const _: () = {
    /// `KUBE-MARK-MASQ` and `KUBE-MARK-DROP`.
    const KUBERNETES_MARK_BITS: u32 = 0xc000;
    /// The kernel's own begin with `RT_TABLE_COMPAT` (252).
    const LAST_FREE_TABLE: u32 = 251;
    const MAIN_RULE_PRIORITY: u32 = 32_766;
    // aws-vpc-cni routes by this bit. Only machines, which have no CNI plugin, use marks that contain it.
    assert_disjoint_bits(&[
        0x80,
        DNS_MARK | DNS_STANDBY_MARK | DNS_UPSTREAM_MARK | WIREGUARD_MARK | PROBE_MARK,
    ]);
    assert_disjoint_bits(&[
        MARK_MASK,
        EGRESS_MARK_BIT,
        FORWARDED_MARK_BIT,
        KUBERNETES_MARK_BITS,
        EGRESS_ADDRESS_MASK,
        TRANSLATED_MARK_BIT,
        DNAT_ONLY_MARK_BIT,
        PRIMARY_MARK_BIT,
        EXEMPT_FLOW_MARK_BIT,
        GUEST_FLOW_MARK_BIT,
    ]);
    assert_disjoint_ranges(
        &[
            (DNS_MARK, 1),
            (DNS_STANDBY_MARK, 1),
            (DNS_UPSTREAM_MARK, 1),
            (INGRESS_MARK, 1),
            (FROM_PROXY_MARK, 1),
            (ENCRYPTED_FLOW_MARK, 1),
            (CONTROL_MARK, 1),
            (TO_GATEWAY_MARK, 1),
            (LEAVES_HERE_MARK, 1 << u8::BITS),
            (WIREGUARD_MARK, 1),
            (PROBE_MARK, 1),
        ],
        MARK_MASK,
    );
    assert_disjoint_ranges(
        &[
            (ROUTE_TABLE_FIRST as u32, 1),
            (ROUTE_TABLE_SIZES as u32, 1),
            (ROUTE_TABLE_SEALED as u32, 1),
            (ROUTE_TABLE_EGRESS as u32, 1),
            (
                ROUTE_TABLE_INTERFACES as u32,
                ROUTE_TABLE_INTERFACES_COUNT as u32,
            ),
            (ROUTE_TABLE_CLOUD as u32, ROUTE_TABLE_CLOUD_COUNT as u32),
        ],
        LAST_FREE_TABLE,
    );
    assert_disjoint_ranges(
        &[
            (RULE_PRIORITY_VPC, 1),
            (RULE_PRIORITY, 1),
            (RULE_PRIORITY_CLOUD, 1),
            (RULE_PRIORITY_SIZES, 1),
        ],
        MAIN_RULE_PRIORITY - 1,
    );
};
