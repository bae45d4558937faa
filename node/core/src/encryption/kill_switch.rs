//! The kill switch: nftables rules that drop packets which must be encrypted, if the host routes them past the agent's devices.
//!
//! The host's own packets reach WireGuard only by routes and routing rules. Network managers delete those, and VPN clients put
//! theirs first. The rules here run after routing, so they depend on neither.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_ebpf_abi::{DNS_PORT, ENCRYPTED_FLOW_MARK, MARK_MASK};
use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::{Sctp, Tcp, Udp};
use clustermesh_nftables::{Chain, Direction, Hook, Ip, Rule, Table, TableId, ct, priority, tcp};
use ipnetwork::IpNetwork;

use crate::masquerade::{ADDRESSES, Members, RANGES};

/// The agent's devices. None of them leads out of the host by itself.
const OWN_DEVICES: &str = "cm_*";

/// The way from the host's stack into WireGuard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Carrier {
    /// eBPF programs redirect the packets. Those of pods reach the stack by this device.
    Programs(&'static str),
    /// Reduced mode: a VXLAN device encapsulates the packets, and the host routes them a second time.
    Routes {
        /// UDP port of the tunnel.
        port: u16,
        /// Tunnel endpoints of the nodes that must not be sent plaintext.
        endpoints: BTreeSet<IpAddr>,
    },
}

/// The ranges in which encrypted clusters have their pods.
///
/// An address there that has no record may be a deleted pod's, a pod's whose record is late, or another host's. So the host's routes
/// still lead there, but they carry only what cannot be meant for a pod: DNS, ICMP, and TCP after a handshake in clear text, which a
/// pod's node refuses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodRanges {
    /// All of them.
    pub all: BTreeSet<IpNetwork>,
    /// Those in which this host and the unencrypted pods have no address.
    pub foreign: BTreeSet<IpNetwork>,
    /// Those of the foreign ones that their cluster does not share with hosts, as it does a VPC. This host needs no UDP there either.
    pub dedicated: BTreeSet<IpNetwork>,
}

impl PodRanges {
    fn to(ranges: &BTreeSet<IpNetwork>) -> [Rule; 2] {
        Ip::BOTH.map(|ip| Rule::new().address_in(Destination, ip, ranges.iter().copied()))
    }

    /// Conntrack has seen the host's own flows begin. Those of pods have passed it by, so all but a SYN can be the rest of one.
    fn chains(&self) -> Vec<Chain> {
        let into_mesh = Self::to(&self.all).map(|rule| {
            let unmarked = rule.oif(OWN_DEVICES).ct_mark(MARK_MASK, 0);
            unmarked.set_ct_mark(MARK_MASK, ENCRYPTED_FLOW_MARK)
        });
        let passing = [
            Rule::new().oif(OWN_DEVICES),
            Rule::new()
                .ct_state(ct::ESTABLISHED)
                .ct_direction(Direction::Reply),
            Rule::new().ports(&[Udp], Destination, &[DNS_PORT]),
        ];
        let payloads = [
            Rule::new().ip_protocols([Udp as u8, Sctp as u8]),
            // The masquerade table exempts a pod's address from conntrack, and may learn of the pod's end later.
            Rule::new()
                .ip_protocols([Tcp as u8])
                .ct_state(ct::NEW | ct::INVALID | ct::UNTRACKED)
                .not_tcp_flags(tcp::SYN | tcp::ACK, tcp::SYN),
        ];
        vec![
            Chain::filter("sent", Hook::Output, priority::FILTER).with(into_mesh),
            Chain::regular("unrecorded")
                .with(passing.map(Rule::accept))
                .with(payloads.map(|leak| leak.counter().drop())),
            Chain::filter("forwarded", Hook::Forward, priority::FILTER)
                .with(Self::to(&self.foreign).map(|rule| rule.goto("unrecorded"))),
        ]
    }
}

/// All that the table depends on, apart from the pod CIDRs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    /// A connector's addresses in the mesh. Its other packets go to its own cluster, which may use the addresses of a peer.
    pub only_from: Option<Vec<IpAddr>>,
    /// The IP versions of this node's pods. The host routes no pod CIDRs of another version into the mesh.
    pub versions: Vec<Ip>,
    /// The ranges of VIPs, which a routing rule makes unreachable.
    pub services: Vec<IpNetwork>,
    /// Destinations that no packet may leave for, whoever has sent it.
    pub confined: Vec<IpNetwork>,
    /// The ranges that may have pods without a record.
    pub ranges: PodRanges,
    /// The single addresses are from before a boot. One of them may now be that of the API server, so TCP to them passes.
    /// A pod's node refuses such a handshake in clear text.
    pub has_stale_addresses: bool,
    /// How packets get into WireGuard.
    pub carrier: Carrier,
}

impl Rules {
    /// `pods` are the pod CIDRs of the nodes that must not be sent plaintext.
    #[must_use]
    pub fn table(&self, id: TableId, pods: &Members) -> Table {
        let from_mesh = |rule: Rule, ip| match &self.only_from {
            Some(sources) => rule.address_in(Source, ip, sources.iter().copied()),
            None => rule,
        };
        let mut leaks = Vec::new();
        for &ip in &self.versions {
            leaks.extend(
                [RANGES, ADDRESSES]
                    .map(|set| from_mesh(Rule::new(), ip).in_set(Destination, ip, set)),
            );
        }
        let from_workloads = match &self.carrier {
            Carrier::Programs(device) => Rule::new().iif(device),
            Carrier::Routes { port, endpoints } => {
                leaks.extend(Ip::BOTH.map(|ip| {
                    let tunnel = Rule::new().ports(&[Udp], Destination, &[*port]);
                    tunnel.address_in(Destination, ip, endpoints.iter().copied())
                }));
                Rule::new()
            }
        };
        for range in &self.services {
            leaks.push(
                from_mesh(from_workloads.clone(), Ip::of(range.ip())).address(Destination, *range),
            );
        }
        for range in &self.confined {
            leaks.push(Rule::new().address(Destination, *range));
        }
        let mut chains = Vec::new();
        if self.only_from.is_some() {
            let to_ranges = PodRanges::to(&self.ranges.all).into_iter().zip(Ip::BOTH);
            leaks.extend(to_ranges.map(|(rule, ip)| from_mesh(rule, ip)));
        } else if !self.ranges.all.is_empty() {
            leaks.push(Rule::new().ct_mark(MARK_MASK, ENCRYPTED_FLOW_MARK));
            chains = self.ranges.chains();
        }
        let stale = self.versions.iter().filter(|_| self.has_stale_addresses);
        let handshakes = stale.map(|ip| {
            let tcp = Rule::new().ip_protocols([Tcp as u8]);
            tcp.in_set(Destination, *ip, ADDRESSES).accept()
        });
        // A socket that loses its route into the mesh gets another source address, so conntrack sees a new flow.
        let dedicated = PodRanges::to(&self.ranges.dedicated)
            .into_iter()
            .filter(|_| !chains.is_empty());
        let datagrams = dedicated.map(|rule| {
            rule.mark(MARK_MASK, &[0])
                .ip_protocols([Udp as u8, Sctp as u8])
                .goto("unrecorded")
        });
        let chain = Chain::filter("leaving", Hook::Postrouting, priority::FILTER)
            .with([OWN_DEVICES, "lo"].map(|device| Rule::new().oif(device).accept()))
            .with(handshakes)
            .with(leaks.into_iter().map(|leak| leak.counter().drop()))
            .with(datagrams);
        chains.push(chain);
        Table {
            id,
            sets: pods.sets(),
            chains,
        }
    }
}
