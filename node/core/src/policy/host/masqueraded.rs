//! Host policies at the addresses of a node that the mesh does not route to. Pods arrive there masqueraded as their node.
//!
//! * Within a cluster, the pod's node applies the receiver's policies before it masquerades.
//! * A peer's node lacks those policies. So the receiver grants it only what it grants every pod of that peer.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;

use clustermesh_api::manifest::{CiliumEntity, CiliumRule, CiliumSide, PolicyType};
use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::{Chain, Hook, Ip, Rule, Table};

use super::sets::{PEERS, is_peer};
use super::{Host, answers, verdicts};
use crate::policy::PolicyRecords;
use crate::policy::nodes::Role;

const PEERS_CHAIN: &str = "unidentified";

impl PolicyRecords {
    /// The ingress rules of other nodes' firewalls, with the further addresses of all nodes that have just these.
    fn other_firewalls(&self) -> Vec<(Vec<&CiliumRule>, Vec<IpAddr>)> {
        let all = self.cilium.values().flat_map(|rules| rules.iter());
        let all = all.filter_map(|rule| Some((rule.node_selector.as_ref()?, rule)));
        let all = Vec::from_iter(all.filter(|(_, rule)| rule.is_for(PolicyType::Ingress)));
        let mut groups: BTreeMap<Vec<usize>, (Vec<&CiliumRule>, Vec<IpAddr>)> = BTreeMap::new();
        let nodes = self.nodes.special_or(false).take_while(|_| !all.is_empty());
        for node in nodes.filter(|node| !node.is_local() && !node.firewalled().is_empty()) {
            let selecting = all.iter().enumerate();
            let selecting = selecting.filter(|(_, of)| node.is_subject_to(of.0));
            let (places, rules): (Vec<usize>, Vec<&CiliumRule>) =
                selecting.map(|(place, of)| (place, of.1)).unzip();
            if rules.iter().any(|rule| super::restricts(rule)) {
                let (_, addresses) = groups.entry(places).or_insert((rules, Vec::new()));
                addresses.extend(node.firewalled());
            }
        }
        groups.into_values().collect()
    }

    /// The addresses at which this node applies the host policies of others to its pods. An egress gateway must not hide them there.
    #[must_use]
    pub fn firewalled_addresses(&self) -> Vec<IpAddr> {
        let groups = self.other_firewalls().into_iter();
        groups.flat_map(|(_, addresses)| addresses).collect()
    }

    /// Identities of the pods that those policies name by labels.
    #[must_use]
    pub fn pods_named_for_other_nodes(&self) -> HashSet<u32> {
        let groups = self.other_firewalls().into_iter();
        self.pods_named_by(groups.flat_map(|(rules, _)| rules).collect())
    }

    /// The table that applies them, without its [sets](super::HostSets); `None` if no other node needs that.
    #[must_use]
    pub fn rules_for_own_pods(&self, host: &Host<'_>) -> Option<Table> {
        let (mut chains, mut jumps) = (Vec::new(), Vec::new());
        for (number, (rules, addresses)) in self.other_firewalls().into_iter().enumerate() {
            let name = host.mode.named(&format!("nodes_{number}"));
            for pods in host.pods {
                let from_pods = Rule::new().address(Source, *pods);
                let to = addresses.iter().copied();
                jumps.push(
                    from_pods
                        .address_in(Destination, Ip::of(pods.ip()), to)
                        .jump(&name),
                );
            }
            let others = |side: &CiliumSide<'_>| self.others(host, side);
            let chain = Chain::regular(&name).with(answers().map(Rule::accept));
            chains.push(chain.with(verdicts(
                &rules,
                PolicyType::Ingress,
                others,
                Vec::new(),
                Rule::ret,
                host.mode,
            )));
        }
        if chains.is_empty() {
            return None;
        }
        chains.extend(host.mode.log_chain(host.table));
        chains.push(host.mode.base_chain("forwarded", Hook::Forward).with(jumps));
        Some(Table {
            id: host.table,
            sets: Vec::new(),
            chains,
        })
    }

    /// The chain for the nodes of peers, and the jumps to it; `None` without peers.
    pub(super) fn chain_for_peers(
        &self,
        host: &Host<'_>,
        rules: &[&CiliumRule],
    ) -> Option<([Rule; 2], Chain)> {
        let mut nodes = self.nodes.iter();
        if !nodes.any(|of| is_peer(of, host.cluster)) {
            return None;
        }
        let own = self.nodes.get(host.cluster, host.node)?;
        let jumps = Ip::BOTH.map(|ip| {
            let routed = own.own_addresses().filter(|of| of.role != Role::Other);
            Rule::new()
                .address_not_in(Destination, ip, routed.map(|of| of.ip))
                .in_set(Source, ip, PEERS)
                .jump(&host.mode.named(PEERS_CHAIN))
        });
        let any_pod = |side: &CiliumSide<'_>| {
            let has = |entity| side.entities.is_some_and(|all| all.contains(&entity));
            let is_foreign = |identity: &u32| {
                self.subjects
                    .get(identity)
                    .is_some_and(|of| of.cluster() != Some(host.cluster))
            };
            let is_meant = !side.names_peers()
                || has(CiliumEntity::All)
                || has(CiliumEntity::ClusterMesh)
                || (side.is_deny && self.identities_of(side).iter().any(is_foreign));
            Vec::from_iter(is_meant.then(Rule::new))
        };
        let rules = verdicts(
            rules,
            PolicyType::Ingress,
            any_pod,
            Vec::new(),
            Rule::ret,
            host.mode,
        );
        Some((
            jumps,
            Chain::regular(&host.mode.named(PEERS_CHAIN)).with(rules),
        ))
    }
}
