//! The parts of Cilium's policies that those of Kubernetes lack: denials, groups that have a name, and addresses that
//! only count outside the mesh. Besides, pods can be selected so that everything stays allowed that is not denied.

use std::collections::HashSet;
use std::sync::Arc;

use clustermesh_api::manifest::{
    CiliumEntity, CiliumName, CiliumPortRule, CiliumRule, CiliumSide, LabelSelector, PolicyType,
    cilium_label_key, selects_namespaces,
};
use clustermesh_api::records::{CLUSTER_LABEL, NAMESPACE_LABEL, NAMESPACE_LABELS_PREFIX};
use clustermesh_ebpf_abi::{
    DNS_PORT, IDENTITY_HEALTH, IDENTITY_HOST, IDENTITY_INGRESS, IDENTITY_REMOTE_NODE,
    IDENTITY_WORLD, of_peer,
};
use ipnetwork::IpNetwork;

use super::compile::{Rule, Subjects, icmp_prefixes, is_port_of, protocol_prefixes};
use super::meant::{Meant, is_by_cluster};
use super::{Attempt, PolicyName, PolicyRecords, Subject, reaches};
use crate::records::PROTOCOL_UDP;

/// The rules of one object.
pub type CiliumRules = Arc<[CiliumRule]>;

/// One rule of an object, with its place there.
pub(super) type Selecting<'a> = (&'a PolicyName, usize, &'a CiliumRule);

impl Subject {
    /// The cluster that it belongs to.
    pub(super) fn cluster(&self) -> Option<&str> {
        self.labels.get(CLUSTER_LABEL)
    }

    /// Cilium's selectors name the namespace and its labels beside those of the pod.
    pub(crate) fn has_labels_of(&self, selector: &LabelSelector) -> bool {
        selector.matches(|key| {
            let key = cilium_label_key(key);
            if key == NAMESPACE_LABEL {
                return Some(&*self.namespace);
            }
            match key.strip_prefix(NAMESPACE_LABELS_PREFIX) {
                Some(key) => self.namespace_labels.get(key),
                None => self.labels.get(key),
            }
        })
    }
}

/// The other side that a rule of a policy means.
struct Peers<'a> {
    side: &'a CiliumSide<'a>,
    /// Of the policy; empty = all.
    namespace: &'a str,
    /// The policy's own.
    cluster: Option<&'a str>,
    /// See [`PolicyRecords::confinement`].
    local: Option<&'a str>,
}

impl Peers<'_> {
    fn has(&self, entity: CiliumEntity) -> bool {
        self.side.entities.is_some_and(|all| all.contains(&entity))
    }

    /// Whether all pods that are meant are of the policy's namespace.
    fn are_near(&self) -> bool {
        let mut selectors = self.side.endpoints.into_iter().flatten();
        !self.namespace.is_empty()
            && !self.has(CiliumEntity::Cluster)
            && selectors.all(|selector| !selects_namespaces(selector))
    }

    /// Whether gateways are meant as receivers.
    fn are_gateways(&self) -> bool {
        self.side.knows_gateways
            && self.side.direction == PolicyType::Egress
            && (self.has(CiliumEntity::Ingress) || self.has(CiliumEntity::Cluster))
    }

    fn are_everybody(&self) -> bool {
        !self.side.names_peers() || self.has(CiliumEntity::All)
    }

    /// How pods with these labels are meant.
    fn have(&self, subject: &Subject) -> Meant {
        let is_of_cluster = self.cluster.is_some() && subject.cluster() == self.cluster;
        let is_covered = is_of_cluster || self.side.is_deny;
        if (is_covered && self.has(CiliumEntity::Cluster)) || self.has(CiliumEntity::ClusterMesh) {
            return Meant::ByCluster;
        }
        let meant = |selector: &LabelSelector| {
            let is_everywhere = self.namespace.is_empty() || selects_namespaces(selector);
            let has_namespace = is_everywhere || &*subject.namespace == self.namespace;
            if !has_namespace
                || !reaches(self.local, Some(selector), subject.cluster())
                || !subject.has_labels_of(selector)
            {
                Meant::Not
            } else if is_everywhere && is_by_cluster(selector, Some(NAMESPACE_LABEL)) {
                Meant::ByCluster
            } else {
                Meant::ByLabels
            }
        };
        let selectors = self.side.endpoints.into_iter().flatten();
        selectors.map(meant).max().unwrap_or(Meant::Not)
    }

    /// Identities that are of no pod. As a sender, the pod's own node needs one only if policies are for it.
    fn reserved(&self, is_enforced_for_node: bool) -> Vec<u32> {
        let has = |entity| self.has(CiliumEntity::Cluster) || self.has(entity);
        let names_host = is_enforced_for_node || self.side.direction == PolicyType::Egress;
        let all = [
            (IDENTITY_HOST, names_host && has(CiliumEntity::Host)),
            (IDENTITY_WORLD, self.has(CiliumEntity::World)),
            (IDENTITY_REMOTE_NODE, has(CiliumEntity::RemoteNode)),
            (IDENTITY_HEALTH, has(CiliumEntity::Health)),
            (
                IDENTITY_INGRESS,
                self.side.knows_gateways && has(CiliumEntity::Ingress),
            ),
        ];
        let meant = all.into_iter().filter(|(_, is_meant)| *is_meant);
        let mut meant = Vec::from_iter(meant.map(|(identity, _)| identity));
        let is_everywhere = self.has(CiliumEntity::ClusterMesh) || self.local.is_none();
        for (identity, entity) in [
            (IDENTITY_REMOTE_NODE, CiliumEntity::RemoteNode),
            (IDENTITY_HEALTH, CiliumEntity::Health),
            (IDENTITY_INGRESS, CiliumEntity::Ingress),
        ] {
            if meant.contains(&identity) && (is_everywhere || self.has(entity)) {
                meant.push(of_peer(identity));
            }
        }
        meant
    }
}

impl PolicyRecords {
    /// Rules of Cilium's policies that select pods with these labels.
    pub(super) fn selecting_of_cilium<'a>(
        &'a self,
        subject: &'a Subject,
    ) -> impl Iterator<Item = Selecting<'a>> {
        let policies = self.cilium.iter().filter(move |(name, _)| {
            name.namespace.is_empty() || name.namespace == subject.namespace
        });
        let rules = policies.flat_map(|(name, rules)| {
            let rules = rules.iter().enumerate();
            rules.map(move |(place, rule)| (name, place, rule))
        });
        rules.filter(move |(_, _, rule)| {
            let pods = rule.endpoint_selector.as_ref();
            pods.is_some_and(|selector| subject.has_labels_of(selector))
        })
    }

    /// One rule without selectors, as those of Kubernetes become.
    pub(super) fn rules_of_cilium(
        &self,
        subjects: &Subjects,
        namespace: &str,
        cluster: Option<&str>,
        rule: &CiliumRule,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        for mut side in rule.sides() {
            side.has_proxy = self.has_proxy;
            let (icmp, protocols) = (side.icmp_types(), side.portless_protocols());
            let ports = side.enforced_ports();
            let has_ports = ports.is_some();
            if !has_ports && icmp.is_none() && protocols.is_empty() {
                continue;
            }
            let ports = ports.unwrap_or_default();
            let peers = Peers {
                side: &side,
                namespace,
                cluster,
                local: self.confinement(side.is_deny),
            };
            let everybody = peers.are_everybody();
            let meant = |subject: &Subject| peers.have(subject);
            let within = peers.are_near().then_some(namespace);
            let all = peers.has(CiliumEntity::Cluster).then_some(None);
            let selectors = side.endpoints.into_iter().flatten().map(Some);
            let among = subjects.among(within, selectors.chain(all));
            let mut rule = subjects.rule(side.direction, &ports, everybody, &among, meant);
            if !has_ports {
                rule.ports = icmp_prefixes(&icmp.unwrap_or_default());
            }
            rule.ports.extend(protocol_prefixes(&protocols));
            rule.is_deny = side.is_deny;
            rule.is_for_outside = true;
            if !everybody {
                let reserved = peers.reserved(self.is_enforced_for_node);
                rule.others.extend(reserved);
                rule.blocks = side.blocks().filter_map(|block| block.ranges()).collect();
                rule.blocks.extend(self.ranges_of_groups(&side));
                let named = self.names.meant_by(side.names.unwrap_or_default());
                rule.addresses = named.into_iter().collect();
            }
            if !everybody && (side.names_api_server() || peers.has(CiliumEntity::Cluster)) {
                rules.extend(self.rules_for_api_server(&side, &rule, cluster));
            }
            if !everybody && peers.are_gateways() {
                // The entity `cluster` has all nodes already.
                let of_nodes = cluster.filter(|_| !peers.has(CiliumEntity::Cluster));
                rules.extend(self.rules_for_gateways(&rule, of_nodes));
            }
            let nodes: Vec<&LabelSelector> = side.nodes.into_iter().flatten().collect();
            if !everybody && !nodes.is_empty() {
                let mut named = rule.without_peers();
                if nodes.contains(&&LabelSelector::default()) && peers.local.is_none() {
                    let is_egress = side.direction == PolicyType::Egress;
                    let own = (self.is_enforced_for_node || is_egress).then_some(IDENTITY_HOST);
                    named
                        .others
                        .extend([IDENTITY_REMOTE_NODE, of_peer(IDENTITY_REMOTE_NODE)]);
                    named.others.extend(own);
                } else {
                    named.nodes = self.addresses_of_nodes(&nodes, side.is_deny);
                }
                rules.push(named);
            }
            rules.extend(self.rules_for_services(&side, &rule));
            rules.push(rule);
        }
        let with_hosts = |rule: Rule| {
            let is_deny = rule.is_deny;
            self.with_hosts(rule, is_deny)
        };
        rules.into_iter().flat_map(with_hosts).collect()
    }

    /// The rules for the backends of `toServices`, with the ports of `rule`.
    fn rules_for_services(&self, side: &CiliumSide<'_>, rule: &Rule) -> Vec<Rule> {
        // Most often these are pods.
        let mut backends = rule.without_peers();
        let mut rules = Vec::new();
        let wanted = side.services.into_iter().flatten();
        for service in wanted.flat_map(|wanted| self.names.services(wanted)) {
            backends.addresses.extend(&service.addresses);
            for (forwarded, nodes) in &service.forwarded {
                let mut numbers = forwarded.declared.into_iter().chain([forwarded.port]);
                if numbers.any(|port| rule.has_port(forwarded.protocol, port)) {
                    let to_nodes = rule.for_addresses(nodes.iter().copied());
                    rules.push(to_nodes.at_port(forwarded.protocol, forwarded.port));
                }
            }
        }
        rules.extend((!backends.addresses.is_empty()).then_some(backends));
        rules
    }

    /// Ranges of the groups that a rule names, with their holes.
    pub(super) fn ranges_of_groups(
        &self,
        side: &CiliumSide<'_>,
    ) -> Vec<(IpNetwork, Vec<IpNetwork>)> {
        let mut ranges = Vec::new();
        let sets = side.cidr_set.into_iter().flatten();
        for set in sets.filter(|set| set.names_groups()) {
            let groups = self.groups.iter();
            let meant =
                groups.filter(|(name, group)| set.means_group(name, &group.metadata.labels));
            let cidrs = meant.flat_map(|(_, group)| &group.spec.external_cidrs);
            ranges.extend(cidrs.filter_map(|cidr| set.within_group(cidr).block().ranges()));
        }
        ranges
    }

    /// Names that any policy allows: answers about others tell nothing.
    #[must_use]
    pub fn allowed_names(&self) -> Vec<CiliumName> {
        let rules = self.cilium.values().flat_map(|rules| rules.iter());
        let names = rules.flat_map(|rule| &rule.egress);
        let names = names.filter_map(|rule| rule.to_fqdns.as_deref()).flatten();
        let names: HashSet<CiliumName> = names.cloned().chain(self.names_in_tiers()).collect();
        names.into_iter().collect()
    }

    /// Names for which pods with these labels may ask the node's resolver; `None` = all.
    #[must_use]
    pub fn asked_names(&self, subject: &Subject) -> Option<Vec<CiliumName>> {
        let query = Attempt {
            direction: PolicyType::Egress,
            own: 0,
            other: 0,
            protocol: PROTOCOL_UDP,
            port: DNS_PORT,
        };
        self.closing(subject, PolicyType::Egress).next()?;
        let mut names = Vec::new();
        for (_, _, rule) in self.selecting_of_cilium(subject) {
            let sides = rule.sides().into_iter();
            for side in sides.filter(|side| side.direction == PolicyType::Egress && !side.is_deny) {
                // This rule lets pods ask a resolver for any name.
                let unlimited = side.ports.iter().filter(|rule| rule.dropped().is_none());
                let unlimited: Vec<CiliumPortRule> = unlimited.cloned().collect();
                let unlimited = CiliumSide {
                    ports: &unlimited,
                    ..side.clone()
                };
                let ports = unlimited.enforced_ports().unwrap_or_default();
                if !ports.is_empty() && is_port_of(&ports, &query) {
                    return None;
                }
                names.extend(side.ports.iter().flat_map(CiliumPortRule::asked_names));
            }
        }
        (!names.is_empty()).then_some(names)
    }

    /// Policies with a rule that denies an attempt.
    pub(super) fn denying<'a>(
        &'a self,
        subject: &'a Subject,
        attempt: &'a Attempt,
    ) -> impl Iterator<Item = &'a PolicyName> {
        let rules = self.selecting_of_cilium(subject);
        let rules = rules.filter(move |(name, _, rule)| {
            let sides = rule.sides();
            sides
                .iter()
                .any(|side| self.denies(side, &name.namespace, subject, attempt))
        });
        rules.map(|(name, _, _)| name)
    }

    /// The address is not known here: each range counts for everybody outside.
    fn denies(
        &self,
        side: &CiliumSide<'_>,
        namespace: &str,
        subject: &Subject,
        attempt: &Attempt,
    ) -> bool {
        if !side.is_deny || side.direction != attempt.direction {
            return false;
        }
        let is_asked = match (side.icmp_types(), side.enforced_ports()) {
            (Some(types), _) => types.iter().any(|(protocol, kind)| {
                (*protocol, (*kind).into()) == (attempt.protocol, attempt.port)
            }),
            (None, Some(ports)) => is_port_of(&ports, attempt),
            (None, None) => false,
        };
        let peers = Peers {
            side,
            namespace,
            cluster: subject.cluster(),
            local: self.confinement(side.is_deny),
        };
        let other = self.subjects.get(&attempt.other);
        let is_node = matches!(attempt.other, IDENTITY_HOST | IDENTITY_REMOTE_NODE);
        let is_meant = peers.are_everybody()
            || (is_node && side.nodes.is_some())
            || ((is_node || attempt.other == IDENTITY_WORLD) && side.names_api_server())
            || (other.is_none()
                && peers.are_gateways()
                && self.is_gateway_port(attempt.protocol, attempt.port))
            || (attempt.other == super::IDENTITY_CLAIMED
                && [IDENTITY_WORLD, IDENTITY_REMOTE_NODE]
                    .into_iter()
                    .any(|other| {
                        self.denies(side, namespace, subject, &Attempt { other, ..*attempt })
                    }))
            || other.is_some_and(|other| peers.have(other) != Meant::Not)
            || peers
                .reserved(self.is_enforced_for_node)
                .contains(&attempt.other)
            || (attempt.other == IDENTITY_WORLD
                && (side.blocks().next().is_some() || !self.ranges_of_groups(side).is_empty()));
        is_meant && (is_asked || side.portless_protocols().contains(&attempt.protocol))
    }
}
