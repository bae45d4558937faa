//! Closes a node to its *guests*: VMs, and the members of other clusters.
//!
//! The mesh carries their packets past the firewall in front of the node. So they get only the node's Services, its gateways and the
//! mesh's own ports, unless a host policy allows more. Packets that come beside the mesh have passed that firewall, and do not count.

use std::collections::BTreeSet;

use clustermesh_api::manifest::{CiliumRule, PolicyType};
use clustermesh_ebpf_abi::{DNAT_ONLY_MARK_BIT, GUEST_FLOW_MARK_BIT};
use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::{Sctp, Tcp, Udp};
use clustermesh_nftables::{Chain, Hook, Ip, Rule, ct};

use super::sets::{GUEST_PODS, GUESTS, NODES, OWN, PEERS};
use super::{Host, KNOCK_PORT, PINGS, always_let_in, with_ports};
use crate::policy::{PolicyNode, PolicyRecords};

/// The name of the base chain.
pub(super) const CHAIN: &str = "guests";

impl PolicyRecords {
    /// Whether this host is a node that has guests.
    #[must_use]
    pub fn has_guests(&self, cluster: &str, node: &str) -> bool {
        self.nodes.has_guests()
            && !self
                .nodes
                .get(cluster, node)
                .is_none_or(PolicyNode::is_guest)
    }

    /// The chains for the guests, if the node is guarded. `rules` are those of the node's host policies.
    pub(super) fn chains_for_guests(&self, host: &Host<'_>, rules: &[&CiliumRule]) -> Vec<Chain> {
        if !host.is_guarded {
            return Vec::new();
        }
        let name = host.mode.named("from_guests");
        let mut guests = Vec::from_iter(
            host.translated
                .iter()
                .map(|of| Rule::new().address(Source, *of)),
        );
        for ip in Ip::BOTH {
            guests.push(Rule::new().in_set(Source, ip, GUESTS));
            // A peer's pod network may be a subnet that our nodes share.
            guests.push(
                Rule::new()
                    .in_set(Source, ip, GUEST_PODS)
                    .not_in_set(Source, ip, NODES),
            );
        }
        let first = host.mode.base_chain(CHAIN, Hook::Input);
        let first = first
            .with([Rule::new().not_iif(host.pod_devices).accept()])
            .with(guests.into_iter().map(|of| of.goto(&name)));

        let sides = rules.iter().flat_map(|rule| rule.sides());
        let sides = sides.filter(|side| side.direction == PolicyType::Ingress && !side.is_deny);
        let allowed = sides.flat_map(|side| {
            let others = self.others(host, &side).into_iter();
            Vec::from_iter(others.flat_map(|other| with_ports(&other, &side)))
        });
        // A reply may enter the mesh although its request has come beside it, so only the replies of these connections are judged.
        let allowed =
            allowed.map(|rule| rule.set_ct_mark(GUEST_FLOW_MARK_BIT, GUEST_FLOW_MARK_BIT));
        let open = always_let_in(host)
            .into_iter()
            .chain(for_guests(host))
            .chain(allowed);
        let closed = host.mode.deny(Rule::new(), |all| all.counter().drop());
        let second = Chain::regular(&name)
            .with(open.map(Rule::accept))
            .with(closed);
        vec![first, second]
    }
}

/// Matches for what guests reach without a rule, beyond what passes all host policies.
fn for_guests(host: &Host<'_>) -> Vec<Rule> {
    let at = |from: Rule, ports: &BTreeSet<(u8, u16)>| {
        [Tcp, Udp, Sctp].map(|protocol| {
            let ports = ports.iter().filter(|of| of.0 == protocol as u8);
            from.clone().ports(
                &[protocol],
                Destination,
                &Vec::from_iter(ports.map(|of| of.1)),
            )
        })
    };
    let traffic = host.own_traffic;
    let mut all = traffic.coming.clone();
    // A NodePort or an external address has led to a backend on this host.
    all.push(Rule::new().ct_status(ct::DNAT));
    all.push(Rule::new().mark(DNAT_ONLY_MARK_BIT, &[DNAT_ONLY_MARK_BIT]));
    all.extend(at(Rule::new(), &traffic.shared_ports));
    for (ip, ping) in PINGS {
        all.extend(at(
            Rule::new().in_set(Source, ip, OWN),
            &traffic.local_ports,
        ));
        let hosts = || Rule::new().in_set(Source, ip, NODES);
        all.push(hosts().ports(&[Tcp], Destination, &[KNOCK_PORT]));
        // Our VMs may have no other way to the servers. A peer's servers come by the underlay.
        let machines = hosts().not_in_set(Source, ip, PEERS);
        all.push(machines.ports(&[Tcp], Destination, host.server_ports));
        // Behind NAT64, no set has the address of a node that probes.
        let translated = host.translated.iter().filter(|of| Ip::of(of.ip()) == ip);
        for from in translated.map(|of| Rule::new().address(Source, *of)) {
            // Nor does a set have this cluster's clients of a Service.
            all.extend(at(from.clone(), &traffic.local_ports));
            all.push(from.icmp(ip, &[ping]));
        }
    }
    all
}
