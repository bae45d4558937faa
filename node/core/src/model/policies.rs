//! Policies of the records, kept for the compiler.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use clustermesh_api::manifest::{CidrGroupManifest, CiliumService, WorkloadManifest};
use clustermesh_ebpf_abi::{
    Address, DNS_PORT, IpcacheKey, NODE_INDEX_LOCAL, RESERVED_IDENTITY_MAX,
};
use ipnetwork::IpNetwork;

use super::Model;
use super::nodes::Node;
use super::sources::{OWN, SourceId};
use crate::kernel::tables::{address, addresses_in};
use crate::policy::{
    Attempt, Denial, FqdnCache, PolicyGateway, PolicyName, PolicyNode, PolicyRecords, Rules,
    Subject, names_service,
};
use crate::records::{NodeRecord, ServiceDeclaration, ServiceName};
use crate::shared::{Shared, SharedMap};

/// Namespace and name of the service by which pods reach Kubernetes' API server.
const API_SERVER: (&str, &str) = ("default", "kubernetes");

/// Whether policies may name the backends of a service.
pub(super) fn is_api_server(service: &ServiceName) -> bool {
    (&*service.namespace, &*service.name) == API_SERVER
}

/// Whether a service is a DNS server of the cluster. Only operators write to its namespace.
pub(super) fn is_cluster_dns(name: &ServiceName, service: &ServiceDeclaration) -> bool {
    &*name.namespace == "kube-system" && service.ports.iter().any(|of| of.port == DNS_PORT)
}

#[derive(Clone, Default)]
pub(super) struct Policies {
    pub(super) records: PolicyRecords,
    /// Policies that are only on trial, without labels of identities.
    pub(super) audited: PolicyRecords,
    /// Both together, likewise, once somebody has asked. No policy has changed since.
    pub(super) together: Arc<OnceLock<PolicyRecords>>,
    /// Since somebody last asked.
    pub(super) has_changed: bool,
    /// Services that rules name, since names were last set.
    services: Shared<Vec<CiliumService>>,
    /// Ranges by which egress rules may name a ClusterIP, likewise.
    ranges: Shared<Vec<IpNetwork>>,
    /// Nodes have changed since the records got them.
    pub(super) have_nodes_changed: bool,
    /// The nodes as they were then; `None` if all must be read again.
    known_nodes: Option<SharedMap<(SourceId, Box<str>), Node>>,
    /// Their further addresses, which they do not claim in the ipcache.
    further: SharedMap<(Address, SourceId, Box<str>), ()>,
    /// Prefixes of nodes whose owner has changed since.
    reassigned: Vec<IpcacheKey>,
    /// Labels of identities have changed since somebody last asked.
    have_subjects_changed: bool,
}

/// With more changed prefixes than this, all nodes are read again.
const REASSIGNED_MAX: usize = 4_096;

impl Policies {
    pub(super) fn note_reassigned(&mut self, prefix: IpcacheKey) {
        if self.known_nodes.is_some() && self.reassigned.len() < REASSIGNED_MAX {
            self.reassigned.push(prefix);
        } else {
            (self.known_nodes, self.reassigned) = (None, Vec::new());
        }
    }

    fn note_further(
        &mut self,
        (source, name): &(SourceId, Box<str>),
        old: Option<&Node>,
        new: Option<&Node>,
    ) {
        let keys = |node: &Node| {
            let further = node
                .record
                .other_addresses
                .iter()
                .chain(&node.record.virtual_addresses);
            Vec::from_iter(further.map(|ip| (address(*ip), *source, name.clone())))
        };
        for key in old.into_iter().flat_map(keys) {
            self.further.remove(&key);
        }
        self.further
            .extend(new.into_iter().flat_map(keys).map(|key| (key, ())));
    }

    pub(super) fn set_subject(&mut self, identity: u32, subject: Option<Subject>) {
        let subjects = &mut self.records.subjects;
        self.have_subjects_changed |= match subject {
            Some(subject) if subjects.get(&identity) == Some(&subject) => false,
            Some(subject) => {
                subjects.insert(identity, subject);
                true
            }
            None => subjects.remove(&identity).is_some(),
        };
    }

    /// Puts a policy in force, or removes it. `kind` chooses the policies of its kind.
    pub(super) fn set<R: Clone>(
        &mut self,
        kind: fn(&mut PolicyRecords) -> &mut Shared<BTreeMap<PolicyName, R>>,
        name: PolicyName,
        rules: Option<R>,
    ) {
        self.together = Arc::default();
        kind(&mut self.audited).remove(&name);
        match rules {
            Some(rules) => kind(&mut self.records).insert(name, rules),
            None => kind(&mut self.records).remove(&name),
        };
        self.has_changed = true;
    }

    /// Whether a policy may name a service with these labels.
    pub(super) fn names_service(
        &self,
        service: &ServiceName,
        labels: &BTreeMap<String, String>,
    ) -> bool {
        let mut services = self.services.iter();
        services.any(|wanted| names_service(wanted, service, labels))
    }

    /// Whether a rule may name a service by its ClusterIP, which then stands for the backends.
    pub(super) fn names_cluster_ip(
        &self,
        name: &ServiceName,
        service: &ServiceDeclaration,
    ) -> bool {
        let is_named = |ip: &IpAddr| self.ranges.iter().any(|range| range.contains(*ip));
        service.is_for_pods_only
            && (is_cluster_dns(name, service) || service.addresses.iter().any(is_named))
    }

    fn note_services(&mut self) {
        self.audited.groups = Arc::clone(&self.records.groups);
        let ranges = &self.records.egress_ranges() | &self.audited.egress_ranges();
        self.ranges = ranges.into_iter().collect();
        let (in_force, audited) = (&self.records.cilium, &self.audited.cilium);
        let rules = in_force.values().chain(audited.values());
        let egress = rules.flat_map(|rules| rules.iter().flat_map(|rule| &rule.egress));
        let services = egress.filter_map(|rule| rule.to_services.as_deref());
        let named: HashSet<&CiliumService> = services.flatten().collect();
        self.services = named.into_iter().cloned().collect();
    }

    pub(super) fn set_local_cluster(&mut self, cluster: Option<Box<str>>) {
        self.has_changed |= self.records.local_cluster != cluster;
        self.records.local_cluster = cluster;
    }

    pub(super) fn set_group(&mut self, name: Box<str>, group: Option<Box<CidrGroupManifest>>) {
        let groups = Arc::make_mut(&mut self.records.groups);
        match group {
            Some(group) => groups.insert(name, *group),
            None => groups.remove(&name),
        };
        self.has_changed = true;
    }

    pub(super) fn set_gateways(&mut self, gateways: Arc<[PolicyGateway]>) {
        self.has_changed |= self.records.gateways != gateways;
        self.records.gateways = gateways;
    }

    pub(super) fn set_audited(&mut self, name: PolicyName, rules: Rules) {
        self.together = Arc::default();
        self.records.remove(&name, &rules);
        self.audited.insert(name, rules);
        self.has_changed = true;
    }
}

impl Model {
    /// Policies and the labels of identities.
    #[must_use]
    pub fn policies(&self) -> &PolicyRecords {
        &self.policies.records
    }

    /// Policies that are only on trial, without labels of identities.
    #[must_use]
    pub fn audited_policies(&self) -> &PolicyRecords {
        &self.policies.audited
    }

    /// Asks as if policies on trial were in force, too.
    pub fn with_audited<T>(&self, ask: impl FnOnce(&PolicyRecords) -> T) -> T {
        let (records, audited) = (&self.policies.records, &self.policies.audited);
        let all = self.policies.together.get_or_init(|| {
            // No policy is in both.
            let mut all = audited.clone();
            all.policies.extend(BTreeMap::clone(&records.policies));
            all.cilium.extend(BTreeMap::clone(&records.cilium));
            all.tiers.extend(BTreeMap::clone(&records.tiers));
            all
        });
        let mut all = all.clone();
        all.names = Arc::clone(&records.names);
        all.ports = Arc::clone(&records.ports);
        all.groups = Arc::clone(&records.groups);
        all.gateways = Arc::clone(&records.gateways);
        all.nodes = records.nodes.clone();
        all.is_enforced_for_node = records.is_enforced_for_node;
        all.is_enforced_to_node = records.is_enforced_to_node;
        all.local_cluster.clone_from(&records.local_cluster);
        all.subjects = records.subjects.clone();
        ask(&all)
    }

    /// Says which policies drop a connection and what is missing in them. `is_audited`: as if policies on trial were in
    /// force.
    #[must_use]
    pub fn explain_drop(&self, attempt: &Attempt, is_audited: bool) -> Denial {
        let explain = |policies: &PolicyRecords| match attempt.own {
            clustermesh_ebpf_abi::IDENTITY_HOST => Denial {
                policies: policies.for_node(&self.settings.cluster, &self.settings.node),
                missing: "the node's host policies do not allow it".to_owned(),
            },
            _ => policies.explain(attempt),
        };
        if is_audited {
            self.with_audited(explain)
        } else {
            explain(self.policies())
        }
    }

    /// Gives policies the addresses of the names that they allow, of the services that they name, and of the API server.
    pub fn set_known_names(&mut self, names: &Arc<FqdnCache>) {
        let (namespace, name) = API_SERVER;
        let mut api_server = self.services.own_backends(&PolicyName {
            namespace: namespace.into(),
            name: name.into(),
        });
        self.policies.note_services();
        let ports = self
            .services
            .known_ports(|name, of| self.policies.names_cluster_ip(name, of));
        let of_api_server = ports.iter().filter(|port| port.is_api_server);
        api_server.extend(of_api_server.flat_map(|port| &port.cluster_ips));
        self.policies.records.ports = ports.into();
        let is_named = |service: &ServiceName, labels: &BTreeMap<String, String>| {
            self.policies.names_service(service, labels)
        };
        let services = self.services.reached_by(&self.sources, is_named);
        let hosts = self.services.peer_hosts(&self.sources);
        self.policies.records.names =
            if api_server.is_empty() && services.is_empty() && hosts.is_empty() {
                Arc::clone(names)
            } else {
                let names = match api_server.is_empty() {
                    true => FqdnCache::clone(names),
                    false => names.with_api_server(api_server),
                };
                Arc::new(names.with_services(services).with_peer_hosts(hosts))
            };
    }

    /// Addresses of the API server, beside kube-proxy. Pods reach them without an egress gateway, as by kube-proxy.
    #[must_use]
    pub fn api_servers_beside_kube_proxy(&self) -> Vec<IpAddr> {
        let (namespace, name) = API_SERVER;
        let name = ServiceName {
            namespace: namespace.into(),
            name: name.into(),
        };
        let declaration = self.services.declaration(&name);
        if declaration.is_some_and(|of| of.is_for_pods_only) {
            self.services.own_backends(&name)
        } else {
            Vec::new()
        }
    }

    /// Updates [`PolicyRecords::issuers`].
    pub(super) fn note_issuers(&mut self) {
        let (now, known) = (
            self.spiffe_bundles.keys(),
            &mut self.policies.records.issuers,
        );
        if known.as_ref().is_none_or(|of| !now.clone().eq(of)) {
            *known = Some(now.cloned().collect());
            self.policies.has_changed = true;
        }
    }

    /// The labels that a workload's identity has.
    #[must_use]
    pub fn subject_of(&self, workload: &WorkloadManifest) -> Option<Subject> {
        let labels = workload.identity(&self.settings.cluster);
        Some(Subject::of_identity(&labels.ok()?))
    }

    /// The identities of this cluster's pods.
    pub fn own_identities(&self) -> impl Iterator<Item = (u32, &Subject)> {
        self.own_identities_in(&self.policies.records)
    }

    pub(super) fn own_identities_in<'a>(
        &'a self,
        records: &'a PolicyRecords,
    ) -> impl Iterator<Item = (u32, &'a Subject)> {
        let cluster_id = u32::from(self.settings.cluster_id);
        let first = cluster_id << self.settings.split.local_bits();
        let subjects = records.subjects.iter_from(&first);
        subjects
            .take_while(move |(identity, _)| {
                self.settings.split.cluster_of(**identity) == cluster_id
            })
            .map(|(identity, subject)| (*identity, subject))
    }

    /// The identity that this cluster's pods with the same labels have, if there are any or were lately.
    #[must_use]
    pub fn identity_of(&self, workload: &WorkloadManifest) -> Option<u32> {
        let subject = self.subject_of(workload)?;
        let equal = self
            .own_identities()
            .filter(|(_, known)| **known == subject);
        equal.map(|(identity, _)| identity).min()
    }

    /// True once after a policy, the labels of an identity, or a node changed.
    ///
    /// Nodes count without any policy too, because a node is closed to VMs and peers by default.
    pub fn take_policies_changed(&mut self) -> bool {
        let mut has_changed = std::mem::take(&mut self.policies.has_changed);
        has_changed |= std::mem::take(&mut self.policies.have_subjects_changed);
        if std::mem::take(&mut self.policies.have_nodes_changed) {
            has_changed |= self.update_policy_nodes();
        }
        has_changed
    }

    /// Reads the nodes that have changed, and those with an address whose owner has. Returns whether policies see a difference.
    fn update_policy_nodes(&mut self) -> bool {
        let (now, own) = (
            self.nodes.by_name.clone(),
            (OWN, self.settings.node.clone()),
        );
        let before = self.policies.known_nodes.replace(now.clone());
        let before =
            before.filter(|before| self.is_large_mesh() && before.get(&own) == now.get(&own));
        let reassigned = std::mem::take(&mut self.policies.reassigned);
        let Some(before) = before else {
            self.policies.further.clear();
            for (name, node) in &now {
                self.policies.note_further(name, None, Some(node));
            }
            let nodes = self.policy_nodes_among(now.iter()).collect();
            if self.policies.records.nodes == nodes {
                return false;
            }
            self.policies.records.nodes = nodes;
            return true;
        };
        let mut names = BTreeSet::from_iter(now.changed_since(&before).into_iter().cloned());
        for name in &names {
            self.policies
                .note_further(name, before.get(name), now.get(name));
        }
        for prefix in &reassigned {
            let claiming = self
                .addresses
                .nodes_within(prefix)
                .filter_map(|index| self.remote_node_at(index));
            names.extend(claiming.map(|node| (node.source, node.name.into())));
            let (first, last) = addresses_in(prefix).into_inner();
            let further = self
                .policies
                .further
                .range((first, OWN, Box::default())..=(last, SourceId::MAX, Box::default()));
            names.extend(further.map(|((_, source, name), ())| (*source, name.clone())));
        }
        let mut has_changed = false;
        for name in &names {
            let new = self
                .policy_nodes_among(now.get(name).map(|node| (name, node)).into_iter())
                .next();
            has_changed |= self
                .policies
                .records
                .nodes
                .set(self.sources.name(name.0), &name.1, new);
        }
        has_changed
    }

    /// All nodes as the policies of this one see them, in order.
    #[must_use]
    pub fn policy_nodes(&self) -> Vec<PolicyNode> {
        let mut nodes = Vec::from_iter(self.policy_nodes_among(self.nodes.by_name.iter()));
        nodes.sort_unstable();
        nodes
    }

    fn policy_nodes_among<'a>(
        &self,
        nodes: impl Iterator<Item = (&'a (SourceId, Box<str>), &'a Node)>,
    ) -> impl Iterator<Item = PolicyNode> {
        let is_further = move |of: &NodeRecord, ip: IpAddr| {
            (of.other_addresses.contains(&ip) || of.virtual_addresses.contains(&ip))
                && !of.overlay_addresses().any(|held| held == ip)
        };
        // Many nodes may have one address, such as that of a container bridge. Packets for it stay on this one.
        let own = self.nodes.get(OWN, &self.settings.node);
        let stays_here = move |ip| own.is_some_and(|own| is_further(&own.record, ip));

        nodes.map(move |((source, name), node)| {
            let (record, is_local) = (&node.record, node.index == Some(NODE_INDEX_LOCAL));
            // Each address has one owner in the kernel's map, which has none for those of this node.
            let is_its_own = |ip: IpAddr| match self.wanted.owner_of(ip) {
                owner if is_further(record, ip) => owner.is_none() && (is_local || !stays_here(ip)),
                owner => is_local || owner.is_some_and(|of| Some(of.node_index) == node.index),
            };
            let cluster = self.sources.name(*source);
            let found = PolicyNode::new(cluster, name, record, *source != OWN, is_its_own)
                .believed_within(own.map_or(&[], |own| &own.record.node_networks));
            let routers = record.routers.iter().filter(|ip| is_its_own(**ip));
            let mut identities = routers.filter_map(|ip| Some(self.wanted.owner_of(*ip)?.identity));
            match identities.find(|identity| *identity > RESERVED_IDENTITY_MAX) {
                _ if is_local => found.into_local(),
                Some(identity) => found.into_workload(identity),
                None => found,
            }
        })
    }
}
