//! A VM's policies for traffic beside the mesh, as an nftables table.
//!
//! The mesh carries packets of pods only to the addresses in the VM's record. To any other address of the VM they come by the
//! network, masqueraded as their node. Nothing tells which pod has sent them, so they get only what the policies allow everybody.
//! Other VMs also come by the network, and their source address identifies them.
//!
//! At the addresses in the record, a node's packet is the node's own, and is judged as that.
//!
//! Senders that the mesh does not know pass. Dropping them would lock out its administrators.
//!
//! The rules run after routing, because some kernels lack `fib`, which could tell the VM's addresses before. Connections with DNAT
//! have chains of their own, which judge the original destination. So the published ports of containers count as they do in the mesh.
//!
//! Egress policies apply to the external backends of Services, because the mesh leads the VM's connections there.
//!
//! The VM claims nothing for this: it only restricts its own traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use clustermesh_api::manifest::{PolicyProtocol, PolicyType};
use clustermesh_ebpf_abi::{
    CONTROL_MARK, DIRECTION_DENIES, DIRECTION_INGRESS, DIRECTION_MTLS, DIRECTION_OUTSIDE,
    EXEMPT_FLOW_MARK_BIT, IDENTITY_ANY, IDENTITY_REMOTE_NODE, IDENTITY_WORLD, MARK_MASK,
    POLICED_INGRESS, POLICED_MTLS, POLICED_MTLS_STRICT, of_peer,
};
use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::{Sctp, Tcp, Udp};
use clustermesh_nftables::{Chain, Hook, Ip, Rule, Table, TableId, ct, priority, tcp};
use ipnetwork::IpNetwork;

use super::compile::{PortPrefix, PortSet};
use super::host::{KNOCK_PORT, NEIGHBOURS, accept, answers};
use super::nodes::PolicyNodes;
use super::{Attempt, PolicyTables};
use crate::addresses::multicast;

/// Linux's default range for the source ports of clients.
const EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;

/// A VM, and the traffic that no policy means.
#[derive(Clone, Copy, Debug)]
pub struct Machine<'a> {
    /// Its table.
    pub table: TableId,
    /// The identity of its workload.
    pub identity: u32,
    /// The device on which the eBPF programs deliver what they have allowed.
    pub device: &'a str,
    /// All hosts of the mesh, with this one.
    pub nodes: &'a PolicyNodes,
    /// The pod CIDRs of the other hosts.
    pub pods: &'a [IpNetwork],
    /// UDP ports of the tunnel and of encryption.
    pub udp_ports: &'a [u16],
    /// TCP ports that hosts need from each other.
    pub tcp_ports: &'a [u16],
    /// The backends of Services that are outside the mesh.
    pub external_backends: &'a BTreeSet<SocketAddr>,
}

/// The addresses of hosts, by the ports that are open to them.
type Senders = BTreeMap<Vec<PortPrefix>, Vec<IpAddr>>;

impl PolicyTables {
    /// Returns the table of a VM; `None` if no policy restricts such traffic, and it does not use mTLS.
    #[must_use]
    pub fn machine_rules(&self, machine: &Machine<'_>) -> Option<Table> {
        let flags = self.policed.get(&machine.identity)?.flags;
        let mut chains = Vec::from_iter(self.egress_chain(machine));
        if flags & (POLICED_INGRESS | POLICED_MTLS) != 0 {
            chains.extend(self.ingress_chains(machine, flags));
        }
        chains.extend(Chain::for_replies(&chains, |_| {
            Rule::new().ct_mark(EXEMPT_FLOW_MARK_BIT, 0)
        }));
        (!chains.is_empty()).then_some(Table {
            id: machine.table,
            sets: Vec::new(),
            chains,
        })
    }

    /// Whether [`Machine::external_backends`] can matter for this identity.
    #[must_use]
    pub fn restricts(&self, identity: u32) -> bool {
        self.policed.contains_key(&identity)
    }

    fn egress_chain(&self, machine: &Machine<'_>) -> Option<Chain> {
        let mut denials = Vec::new();
        for protocol in [Tcp, Udp] {
            let mut by_port = BTreeMap::<u16, Vec<IpAddr>>::new();
            for backend in machine.external_backends {
                let attempt = Attempt {
                    direction: PolicyType::Egress,
                    own: machine.identity,
                    other: IDENTITY_WORLD,
                    protocol: protocol as u8,
                    port: backend.port(),
                };
                if !self.passes(&attempt, backend.ip()) {
                    by_port
                        .entry(backend.port())
                        .or_default()
                        .push(backend.ip());
                }
            }
            for (port, hosts) in by_port {
                let to = |ip| Rule::new().address_in(Destination, ip, hosts.iter().copied());
                denials.extend(Ip::BOTH.map(|ip| {
                    to(ip)
                        .ports(&[protocol], Destination, &[port])
                        .counter()
                        .drop()
                }));
            }
        }
        let judged = answers().into_iter().chain([
            Rule::new().oif(machine.device),
            Rule::new().oif("lo"),
            // A Service may have a server or the agent's HTTP proxy as its backend.
            Rule::new().mark(MARK_MASK, &[CONTROL_MARK]),
        ]);
        let chain = Chain::filter("sent", Hook::Output, priority::FILTER).with(judged.map(accept));
        (!denials.is_empty()).then(|| chain.with(denials))
    }

    fn ingress_chains(&self, machine: &Machine<'_>, flags: u32) -> Vec<Chain> {
        let (mut known, mut unidentified) = (Vec::new(), machine.pods.to_vec());
        let open_to = |other, ip| {
            let attempt = Attempt {
                direction: PolicyType::Ingress,
                own: machine.identity,
                other,
                protocol: 0,
                port: 0,
            };
            let named = |kind| self.ports_named(&attempt, ip, kind);
            let closed = named(DIRECTION_DENIES).union(&named(DIRECTION_MTLS));
            open_ports(flags, named(0), &closed)
        };
        let (mut of_machines, mut of_nodes) = (Senders::new(), Senders::new());
        let (mut hosts, mut further) = (Vec::new(), BTreeMap::<IpAddr, PortSet>::new());
        for node in machine.nodes.iter() {
            if node.is_local() {
                known.extend(node.own_addresses().map(|of| of.ip));
                continue;
            }
            // A second claim of an address must not lift the restriction.
            unidentified.extend(
                node.all_addresses()
                    .chain(node.beside_mesh())
                    .map(IpNetwork::from),
            );
            let as_node = match node.is_guest() {
                true => of_peer(IDENTITY_REMOTE_NODE),
                false => IDENTITY_REMOTE_NODE,
            };
            hosts.extend(node.beside_mesh());
            for ip in node.underlay() {
                let (other, senders) = match node.workload() {
                    Some(identity) => (identity, &mut of_machines),
                    None => (as_node, &mut of_nodes),
                };
                let open = open_to(other, ip).prefixes();
                senders.entry(open).or_default().push(ip);
            }
            for ip in node.reported() {
                // The node's word may be false, or a host outside the mesh may have the same address. Rules for either admit it.
                let open = open_to(as_node, ip).union(&open_to(IDENTITY_WORLD, ip));
                let held = further.get(&ip).map(|held| held.union(&open));
                further.insert(ip, held.unwrap_or(open));
            }
        }
        for ip in of_nodes.values().flatten() {
            further.remove(ip);
        }
        for (ip, open) in further {
            of_nodes.entry(open.prefixes()).or_default().push(ip);
        }
        let open_to_all = self.open_to_all(machine.identity, flags);
        let to_translated = || [Rule::new().ct_status(ct::DNAT).goto("translated")];
        let mut chains =
            vec![Chain::filter("forwarded", Hook::Forward, priority::MANGLE).with(to_translated())];
        for is_translated in [false, true] {
            let (first, prefix) = if is_translated {
                (Chain::regular("translated"), "translated_")
            } else {
                let input = Chain::filter("received", Hook::Input, priority::MANGLE);
                (input.with(to_translated()), "")
            };
            let mut by_senders = |kind: &str, groups: &Senders| {
                let mut jumps = Vec::new();
                for (number, (open, senders)) in groups.iter().enumerate() {
                    let name = format!("{prefix}{kind}_{number}");
                    let from = |ip| Rule::new().address_in(Source, ip, senders.iter().copied());
                    jumps.extend(Ip::BOTH.map(|ip| from(ip).goto(&name)));
                    chains.push(only(&name, &PortSet::of(open), is_translated));
                }
                jumps
            };
            let (from_machines, from_nodes) = (
                by_senders("machines", &of_machines),
                by_senders("nodes", &of_nodes),
            );
            let [name, at_known, of_hosts] =
                ["unidentified", "known", "hosts"].map(|name| format!("{prefix}{name}"));
            let to_known = known.iter().map(|own| match is_translated {
                true => Rule::new().original_destination(*own),
                false => Rule::new().address(Destination, *own),
            });
            let from = |ip| Rule::new().address_in(Source, ip, unidentified.iter().copied());
            let first = first
                .with(exempt(machine, is_translated).into_iter().map(Rule::accept))
                .with(from_machines)
                .with(to_known.map(|of| of.goto(&at_known)))
                .with(Ip::BOTH.map(|ip| from(ip).goto(&name)));
            // The eBPF programs have judged the pods that come to a known address.
            let from = |ip| Rule::new().address_in(Source, ip, hosts.iter().copied());
            let at_known =
                Chain::regular(&at_known).with(Ip::BOTH.map(|ip| from(ip).goto(&of_hosts)));
            let of_hosts = Chain::regular(&of_hosts)
                .with(
                    probes()
                        .into_iter()
                        .filter(|_| !is_translated)
                        .map(Rule::accept),
                )
                .with(from_nodes)
                .with([Rule::new().goto(&name)]);
            chains.extend([
                only(&name, &open_to_all, is_translated),
                of_hosts,
                at_known,
                first,
            ]);
        }
        chains
    }

    /// Ports that ingress entries allow to everybody in the mesh, and that nobody there is denied or needs mTLS for.
    fn open_to_all(&self, own: u32, flags: u32) -> PortSet {
        let (mut allowed, mut denied) = (Vec::new(), Vec::new());
        for key in self.entries.keys().filter(|key| key.own == own) {
            if (key.direction, key.other) == (DIRECTION_INGRESS, IDENTITY_ANY) {
                allowed.push(PortPrefix::of_key(key));
            } else if [DIRECTION_DENIES, DIRECTION_MTLS]
                .map(|kind| kind | DIRECTION_INGRESS)
                .contains(&(key.direction & !DIRECTION_OUTSIDE))
            {
                denied.push(PortPrefix::of_key(key));
            }
        }
        open_ports(flags, PortSet::of(&allowed), &PortSet::of(&denied))
    }
}

/// No tunnel of mTLS comes beside the mesh, so a strict VM has no open TCP port here.
fn open_ports(flags: u32, allowed: PortSet, closed: &PortSet) -> PortSet {
    let allowed = (flags & POLICED_INGRESS != 0).then_some(allowed);
    let open = allowed.unwrap_or_else(PortSet::all).minus(closed);
    if flags & POLICED_MTLS_STRICT == 0 {
        return open;
    }
    open.minus(&PortSet::range(PolicyProtocol::Tcp.number(), (0, u16::MAX)))
}

/// Matches for all that keeps the VM in its network and in the mesh.
fn exempt(machine: &Machine<'_>, is_translated: bool) -> Vec<Rule> {
    let rule = Rule::new;
    // Conntrack may have begun in the middle of one of the VM's own connections, and then mistakes its direction.
    let mut all = vec![
        rule()
            .not_tcp_flags(tcp::SYN | tcp::ACK, tcp::SYN)
            .port_range(&[Tcp], Destination, EPHEMERAL_PORTS),
        rule().iif("lo"),
        rule().iif(machine.device),
    ];
    all.extend(answers());
    if is_translated {
        // A container's port may have the number of one of the host's.
        return all;
    }
    all.extend([
        rule().icmp(Ip::V6, &NEIGHBOURS),
        // DHCP's clients.
        rule().ports(&[Udp], Destination, &[68, 546]),
        rule().ports(&[Udp], Destination, machine.udp_ports),
        rule().ports(&[Tcp], Destination, machine.tcp_ports),
    ]);
    all.extend(multicast().map(|groups| rule().address(Destination, groups)));
    all
}

/// Matches for the probes by which nodes learn whether the VM lives, and its path MTU.
fn probes() -> [Rule; 2] {
    [
        Rule::new().ip_protocols([1, 58]),
        Rule::new().ports(&[Tcp], Destination, &[KNOCK_PORT]),
    ]
}

/// A chain that drops all but these ports.
fn only(name: &str, open: &PortSet, is_translated: bool) -> Chain {
    let chain = Chain::regular(name);
    if *open == PortSet::all() {
        return chain.with([Rule::new().accept()]);
    }
    let mut rules = Vec::new();
    for (protocol, of_policy) in [
        (Tcp, PolicyProtocol::Tcp),
        (Udp, PolicyProtocol::Udp),
        (Sctp, PolicyProtocol::Sctp),
    ] {
        for (first, last) in open.ranges_of(of_policy.number()) {
            rules.push(match is_translated {
                true => Rule::new().original_port_range(&[protocol], first..=last),
                false => Rule::new().port_range(&[protocol], Destination, first..=last),
            });
        }
    }
    for (ip, protocol) in [(Ip::V4, 1), (Ip::V6, 58)] {
        let types = open.ranges_of(protocol).into_iter();
        let types = types.flat_map(|(first, last)| first..=last.min(u8::MAX.into()));
        let types: Vec<u8> = types.filter_map(|kind| kind.try_into().ok()).collect();
        rules.push(Rule::new().icmp(ip, &types));
    }
    chain
        .with(rules.into_iter().map(Rule::accept))
        .with([Rule::new().counter().drop()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_strict_vm_closes_tcp_and_leaves_the_rest_to_its_policies() {
        let (none, all) = (PortSet::default(), vec![(0, u16::MAX)]);
        let open = |flags| {
            let open = open_ports(POLICED_MTLS | flags, none.clone(), &none);
            [6, 17].map(|protocol| open.ranges_of(protocol))
        };
        assert_eq!(open(0), [all.clone(), all.clone()]);
        assert_eq!(open(POLICED_MTLS_STRICT), [vec![], all]);
        assert_eq!(
            open(POLICED_MTLS_STRICT | POLICED_INGRESS),
            [vec![], vec![]]
        );
    }
}
