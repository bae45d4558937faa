//! Judges one connection by the entries to which policies are compiled.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::manifest::{
    CiliumEgress, ClusterPolicyAction, ClusterPolicyTier, KIND_NETWORK_POLICY, NetworkPolicySpec,
    PolicyType,
};
use clustermesh_ebpf_abi::{
    BLOCK_BASE_BITS, DIRECTION_DENIES, DIRECTION_MTLS, DIRECTION_OUTSIDE, DIRECTION_PROXIED,
    IDENTITY_ANY, IDENTITY_HEALTH, IDENTITY_HOST, IDENTITY_INGRESS, IDENTITY_REMOTE_NODE,
    IDENTITY_WORLD, POLICED_BLOCKS, POLICED_DENIES, POLICED_TO_HOST, all_of_cluster,
};

use super::cluster::Asked;
use super::compile::{PortPrefix, PortSet};
use super::names::API_SERVER_NAME;
use super::{
    Attempt, Compiled, DIRECTIONS, Grant, PolicyName, PolicyNode, PolicyRecords, PolicyRef,
    PolicyTables, Room, Subject, direction_number, policed_bit,
};
use crate::kernel::tables;
use crate::shared::SharedMap;

/// First and last port of a range.
pub type Ports = (u16, u16);

/// Every port.
pub const ALL_PORTS: Ports = (0, u16::MAX);

/// The verdict of policies on a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyEvaluation {
    /// The policies that select the pod for this direction. Without any everything passes.
    pub selecting: Vec<PolicyRef>,
    /// Those of them that allow the connection; without a certain port, any port. Cilium's policies may let connections
    /// pass that none of them allows or denies.
    pub allowing: Vec<PolicyRef>,
    /// Those of them that deny it, whatever others allow; without a certain port, any port.
    pub denying: Vec<PolicyRef>,
    /// Those of them that allow names. Only nodes know the addresses of names, so that a port may be open although it
    /// is not in `open`.
    pub naming: Vec<PolicyRef>,
    /// Ports that may be reached with the connection's protocol, in order.
    pub open: Vec<Ports>,
    /// The rules by which the proxy evaluates the connection's requests; without a certain port, those of all ports.
    pub l7_rules: Vec<Grant>,
    /// The policies are larger than the kernel's maps, so that nothing passes.
    pub is_too_large: bool,
}

impl PolicyEvaluation {
    /// Whether connections to this port pass.
    #[must_use]
    pub fn allows(&self, port: u16) -> bool {
        has(&self.open, port)
    }

    /// Whether connections to every port pass. No program has port 0.
    #[must_use]
    pub fn allows_all(&self) -> bool {
        matches!(&*self.open, [(0 | 1, u16::MAX)])
    }
}

fn has(open: &[Ports], port: u16) -> bool {
    open.iter()
        .any(|(first, last)| (*first..=*last).contains(&port))
}

impl PolicyRecords {
    /// Judges a connection to `attempt.port`, or without `has_port` to any port. `address` is the other side's. `None`:
    /// the labels of the pod's identity are not known.
    #[must_use]
    pub fn judge(
        &self,
        attempt: &Attempt,
        address: IpAddr,
        has_port: bool,
    ) -> Option<PolicyEvaluation> {
        let subject = self.subjects.get(&attempt.own)?;
        let machine = self.host_at(address).and_then(PolicyNode::workload);
        let sides = [attempt.own, attempt.other].into_iter().chain(machine);
        let sides = sides.filter_map(|side| Some((side, self.subjects.get(&side)?.clone())));
        // The policies that are for this direction, with the labels of the two sides alone.
        let mut all = self.without_policies(sides.collect());
        let mut selecting = Vec::new();
        for (name, spec) in self.selecting(subject) {
            if spec.is_for(attempt.direction) {
                selecting.push(PolicyRef::of_kubernetes(name));
                let spec = self.policies.get(name).map(Arc::clone);
                all.policies.extend(spec.map(|spec| (name.clone(), spec)));
            }
        }
        let is_egress = attempt.direction == PolicyType::Egress;
        let is_outside = attempt.other == IDENTITY_WORLD;
        // Only nodes hear DNS answers.
        let may_have_name = is_egress
            && is_outside
            && self
                .names
                .addresses()
                .all(|of| *of.name == *API_SERVER_NAME);
        // If the store lacks the API server's Service, nodes still know an address from their environment.
        let may_be_api_server = is_egress
            && (is_outside || attempt.other == IDENTITY_REMOTE_NODE)
            && self.names.of(API_SERVER_NAME).next().is_none();
        let may_mean = |rule: &CiliumEgress| {
            (may_be_api_server && rule.names_api_server())
                || (may_have_name && rule.to_fqdns.is_some())
        };
        let mut naming = Vec::new();
        for (name, _, rule) in self.selecting_of_cilium(subject) {
            if rule.egress.iter().any(may_mean) {
                naming.push(PolicyRef::of_cilium(name));
            }
            if rule.is_for(attempt.direction) {
                selecting.push(PolicyRef::of_cilium(name));
                let rules = self.cilium.get(name).map(Arc::clone);
                all.cilium.extend(rules.map(|rules| (name.clone(), rules)));
            }
        }
        // One object may have several rules.
        selecting.dedup();
        naming.dedup();
        let in_tiers = self.selecting_in_tiers(subject).into_iter();
        for (name, spec) in in_tiers.filter(|(_, spec)| spec.is_for(attempt.direction)) {
            let mut peers = spec.rules(PolicyType::Egress).flat_map(|rule| rule.peers);
            if may_have_name && peers.any(|peer| !peer.domain_names.is_empty()) {
                naming.push(PolicyRef::in_tier(name));
            }
            all.tiers.insert(name.clone(), Arc::new(spec.clone()));
        }
        if selecting.is_empty() && all.tiers.is_empty() {
            return Some(PolicyEvaluation {
                open: vec![ALL_PORTS],
                ..PolicyEvaluation::default()
            });
        }
        let is_meant = |ports: PortSet| {
            let ports = ports.ranges_of(attempt.protocol);
            if has_port {
                has(&ports, attempt.port)
            } else {
                !ports.is_empty()
            }
        };
        let in_entries = &Attempt {
            other: self.nodes.in_entries(attempt.other, address),
            ..*attempt
        };
        let (mut allowing, mut denying) = (Vec::new(), Vec::new());
        for policy in &selecting {
            let tables = all.alone(policy, subject).compiled_for(attempt.own).tables;
            if is_meant(tables.ports_named(in_entries, address, DIRECTION_DENIES)) {
                denying.push(policy.clone());
            }
            let named = |kind| is_meant(tables.ports_named(in_entries, address, kind));
            if named(0) || named(DIRECTION_PROXIED) {
                allowing.push(policy.clone());
            }
        }
        let asked = Asked {
            attempt,
            address: Some(address),
            has_port,
        };
        let is_closed = all.closing(subject, attempt.direction).next().is_some();
        let first = all.decision(ClusterPolicyTier::Admin, subject, asked);
        if first.is_some() && has_port {
            // Others are not asked.
            (allowing, denying) = (Vec::new(), Vec::new());
        }
        let last = || all.decision(ClusterPolicyTier::Baseline, subject, asked);
        let is_undecided = !is_closed && allowing.is_empty() && denying.is_empty();
        if let Some((policy, action)) = first.or_else(|| last().filter(|_| is_undecided)) {
            if action == ClusterPolicyAction::Deny {
                denying.push(policy.clone());
            } else {
                allowing.push(policy.clone());
            }
            selecting.push(policy);
        }
        let compiled = all.compiled_for(attempt.own);
        let open = compiled.tables.open_ports(in_entries, address);
        if selecting.is_empty() && open != [ALL_PORTS] {
            selecting.extend(all.tiers.keys().map(PolicyRef::in_tier));
        }
        Some(PolicyEvaluation {
            selecting,
            allowing,
            denying,
            naming,
            open,
            l7_rules: compiled.l7_rules(in_entries, address, has_port),
            is_too_large: !compiled.too_large.is_empty(),
        })
    }

    /// One of the policies, beside one that allows nothing: otherwise a policy that only denies would open all else.
    fn alone(&self, policy: &PolicyRef, subject: &Subject) -> Self {
        let mut alone = self.without_policies(self.subjects.clone());
        let name = policy.name.clone();
        if policy.kind == KIND_NETWORK_POLICY {
            let spec = self.policies.get(&name).cloned();
            alone.policies.extend(spec.map(|spec| (name, spec)));
        } else {
            let rules = self.cilium.get(&name).cloned();
            alone.cilium.extend(rules.map(|rules| (name, rules)));
        }
        let nothing = NetworkPolicySpec {
            policy_types: DIRECTIONS.to_vec(),
            ..NetworkPolicySpec::default()
        };
        // No object has an empty name.
        let unnamed = PolicyName {
            namespace: subject.namespace.clone(),
            name: "".into(),
        };
        alone.policies.insert(unnamed, Arc::new(nothing));
        alone
    }

    /// The records to which policies refer, with other identities.
    pub(super) fn without_policies(&self, subjects: SharedMap<u32, Subject>) -> Self {
        Self {
            subjects,
            names: Arc::clone(&self.names),
            ports: Arc::clone(&self.ports),
            groups: Arc::clone(&self.groups),
            gateways: Arc::clone(&self.gateways),
            nodes: self.nodes.clone(),
            is_enforced_for_node: self.is_enforced_for_node,
            is_enforced_to_node: self.is_enforced_to_node,
            local_cluster: self.local_cluster.clone(),
            ..Self::default()
        }
    }

    /// The ports at which rules with `authentication` require mTLS between the two sides.
    #[must_use]
    pub fn authenticated_ports(&self, attempt: &Attempt, address: IpAddr) -> Vec<Ports> {
        let sides = [attempt.own, attempt.other].into_iter();
        let sides = sides.filter_map(|side| Some((side, self.subjects.get(&side)?.clone())));
        let mut records = self.without_policies(sides.collect());
        records.cilium.clone_from(&self.cilium);
        let compiled = records.compiled_for(attempt.own);
        let ports = compiled
            .tables
            .ports_named(attempt, address, DIRECTION_MTLS);
        ports.ranges_of(attempt.protocol)
    }

    fn compiled_for(&self, own: u32) -> Compiled {
        self.compile(&BTreeSet::from([own]), Room::OF_KERNEL, &HashMap::new())
    }

    fn name_of(&self, identity: u32) -> String {
        match identity {
            IDENTITY_HOST => "the node".to_owned(),
            IDENTITY_WORLD => "the world".to_owned(),
            IDENTITY_HEALTH => "a node's health address".to_owned(),
            IDENTITY_INGRESS => "a gateway (the entity ingress)".to_owned(),
            IDENTITY_REMOTE_NODE => "another node".to_owned(),
            super::IDENTITY_CLAIMED => {
                "an address that a node claims outside node_networks".to_owned()
            }
            _ => match self.subjects.get(&identity) {
                Some(subject) => subject.text(),
                None => format!("identity {identity}"),
            },
        }
    }

    /// Describes an attempt in the words of a rule that would allow it.
    #[must_use]
    pub fn describe(&self, attempt: &Attempt) -> String {
        let to = match attempt.protocol {
            6 => format!("TCP port {}", attempt.port),
            17 => format!("UDP port {}", attempt.port),
            132 => format!("SCTP port {}", attempt.port),
            // Those of pings need no number.
            1 if matches!(attempt.port, 0 | 8) => "ICMP".to_owned(),
            58 if matches!(attempt.port, 128 | 129) => "ICMP".to_owned(),
            1 | 58 => format!("ICMP type {}", attempt.port),
            other => format!("IP protocol {other}"),
        };
        let (own, other) = (self.name_of(attempt.own), self.name_of(attempt.other));
        match attempt.direction {
            PolicyType::Ingress => format!("ingress from {other} to {to} of {own}"),
            PolicyType::Egress => format!("egress from {own} to {to} of {other}"),
        }
    }
}

impl PolicyTables {
    /// Ports to which a connection with the protocol of `attempt` may be made, as the kernel's programs decide it
    /// (`ebpf/programs/src/policy.rs`). `address` is the other side's.
    fn open_ports(&self, attempt: &Attempt, address: IpAddr) -> Vec<Ports> {
        let flags = self.flags_of(attempt.own);
        let is_to_host = attempt.direction == PolicyType::Egress && attempt.other == IDENTITY_HOST;
        if flags & policed_bit(attempt.direction) == 0
            || (is_to_host && flags & POLICED_TO_HOST == 0)
        {
            return vec![ALL_PORTS];
        }
        let open = |table: u8| {
            let allowed = self.ports_named(attempt, address, table);
            match flags & POLICED_DENIES {
                0 => allowed,
                _ => allowed.minus(&self.ports_named(attempt, address, table | DIRECTION_DENIES)),
            }
        };
        open(0)
            .union(&open(DIRECTION_PROXIED))
            .ranges_of(attempt.protocol)
    }

    fn flags_of(&self, own: u32) -> u32 {
        self.policed.get(&own).map_or(0, |value| value.flags)
    }

    /// Ports that entries of one kind name. `kind` has the `DIRECTION_*` bits beside the direction.
    pub(super) fn ports_named(&self, attempt: &Attempt, address: IpAddr, kind: u8) -> PortSet {
        let range = (self.flags_of(attempt.own) & POLICED_BLOCKS != 0)
            .then(|| self.smallest_range(attempt.own, address))
            .flatten();
        let kind = direction_number(attempt.direction) | kind;
        let is_meant = |direction: u8, other: u32| {
            if direction == kind {
                other == attempt.other
                    || other == IDENTITY_ANY
                    || other == all_of_cluster(attempt.other)
                    || Some(other) == range
            } else {
                direction == kind | DIRECTION_OUTSIDE
                    && attempt.other == IDENTITY_WORLD
                    && Some(other) == range
            }
        };
        let entries = self.entries.keys();
        let entries =
            entries.filter(|key| key.own == attempt.own && is_meant(key.direction, key.other));
        PortSet::of(&entries.map(PortPrefix::of_key).collect::<Vec<_>>())
    }

    /// How entries name the smallest range that has an address.
    pub(super) fn smallest_range(&self, own: u32, address: IpAddr) -> Option<u32> {
        let address = tables::address(address);
        let ranges = self.blocks.iter().filter(|(key, _)| {
            let bits = key.prefix_len_bits.saturating_sub(BLOCK_BASE_BITS);
            key.own == own && tables::masked(address, bits) == key.address
        });
        let smallest = ranges.max_by_key(|(key, _)| key.prefix_len_bits);
        smallest.map(|(_, value)| value.other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denied_port_leaves_a_hole() {
        let tcp = |ranges: &[Ports]| {
            let sets = ranges.iter().map(|range| PortSet::range(6, *range));
            sets.fold(PortSet::default(), |all, set| all.union(&set))
        };
        for (taken, left) in [
            (vec![], vec![(0, 100), (200, 300)]),
            (vec![(22, 22)], vec![(0, 21), (23, 100), (200, 300)]),
            (vec![(50, 250)], vec![(0, 49), (251, 300)]),
            (vec![(0, 100), (300, u16::MAX)], vec![(200, 299)]),
            (vec![ALL_PORTS], vec![]),
        ] {
            let open = tcp(&[(0, 100), (200, 300)]).minus(&tcp(&taken));
            assert_eq!(open.ranges_of(6), left);
            assert_eq!(open.ranges_of(17), []);
        }
    }
}
