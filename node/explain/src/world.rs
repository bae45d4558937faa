//! The records of one cluster's store, and look-ups of names in them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::IdentitySplit;
use clustermesh_api::manifest::{CidrGroupManifest, DEFAULT_NAMESPACE, PolicyType};
use clustermesh_ebpf_abi::{IDENTITY_REMOTE_NODE, IDENTITY_WORLD, RESERVED_IDENTITY_MAX};
use ipnetwork::IpNetwork;

use crate::{Kind, Name, Side};
use clustermesh_node_core::change::Change;
use clustermesh_node_core::health::reachability::{DeadNodes, NodeName};
use clustermesh_node_core::nat64::Prefix;
use clustermesh_node_core::policy::{PolicyRecords, Subject};
use clustermesh_node_core::records::{
    AddressOwner, ClusterName, Condition, NodeRecord, PodName, ServiceDeclaration, ServiceName,
    SliceRecord,
};
use clustermesh_node_core::settings::EncryptionSettings;

/// How a node is configured to send to others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sending {
    /// It routes packets as they are, without a tunnel.
    pub direct_routing: bool,
    /// Its settings for encryption.
    pub encryption: EncryptionSettings,
    /// Its prefix, if it translates between IPv4 and IPv6.
    pub nat64: Option<Prefix>,
}

/// How a node enforces network policies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Enforcement {
    /// Policies are also for what the node itself sends to its pods.
    pub is_for_node: bool,
    /// A default deny of egress includes the pod's own node. `is_for_node` implies it.
    pub is_to_node: bool,
    /// All policies are in audit mode there.
    pub is_on_trial: bool,
    /// Policies for the node itself are in force.
    pub has_host_firewall: bool,
    /// It needs a proxy, and has none that works.
    pub lacks_proxy: bool,
}

/// The report of a node of the store's own cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// It has a session with its server.
    pub is_connected: bool,
    /// Its kernel holds the newest records.
    pub is_current: bool,
    /// Time since its last report, if it has none now.
    pub age: Option<Duration>,
    /// `None`: it does not say.
    pub sending: Option<Sending>,
    /// The default is that of agents, and of those that do not say it.
    pub enforcement: Enforcement,
    /// Other nodes that do not answer it.
    pub dead: BTreeSet<NodeName>,
    /// Clusters without a node that answers it.
    pub dead_clusters: BTreeSet<Box<str>>,
}

/// The records of one store: those of its own cluster, and its copies of others.
pub struct World {
    pub(super) cluster: ClusterName,
    pub(super) cluster_id: u16,
    pub(super) split: IdentitySplit,
    pub(super) changes: Vec<Change>,
    pub(super) reports: BTreeMap<String, NodeReport>,
    pub(super) policies: PolicyRecords,
    /// Clusters whose copy is not followed now, with the time since they were heard, if they ever were.
    pub(super) old_copies: BTreeMap<String, Option<Duration>>,
    /// Place in `changes` of an address's record.
    by_address: HashMap<IpAddr, usize>,
    /// Places of the nodes' own addresses, which are searched for every backend.
    of_nodes: Vec<usize>,
}

/// A workload's address.
struct Place<'a> {
    cluster: &'a ClusterName,
    address: IpAddr,
    owner: &'a AddressOwner,
    pod: Option<&'a PodName>,
}

impl World {
    /// `changes` are the records as agents decode them, with the names of pods. `reports` are by the nodes' names.
    #[must_use]
    pub fn new(
        cluster: ClusterName,
        cluster_id: u16,
        split: IdentitySplit,
        changes: Vec<Change>,
        reports: BTreeMap<String, NodeReport>,
    ) -> Self {
        let mut policies = PolicyRecords::default();
        let (mut by_address, mut of_nodes) = (HashMap::new(), Vec::new());
        for (index, change) in changes.iter().enumerate() {
            match change {
                Change::Identity {
                    identity,
                    subject: Some(subject),
                } => {
                    policies.subjects.insert(*identity, Subject::clone(subject));
                }
                Change::Policy {
                    policy,
                    spec: Some(spec),
                } => {
                    policies.policies.insert(policy.clone(), Arc::clone(spec));
                }
                Change::CiliumPolicy {
                    policy,
                    rules: Some(rules),
                } => {
                    policies.cilium.insert(policy.clone(), Arc::clone(rules));
                }
                Change::ClusterPolicy {
                    policy,
                    spec: Some(spec),
                } => {
                    policies.tiers.insert(policy.clone(), Arc::clone(spec));
                }
                Change::CidrGroup {
                    name,
                    group: Some(group),
                } => {
                    let groups = Arc::make_mut(&mut policies.groups);
                    groups.insert(name.clone(), CidrGroupManifest::clone(group));
                }
                Change::Node { .. } => of_nodes.push(index),
                _ => {
                    // The own cluster's word goes first, as it does on nodes.
                    if let Some(place) = place(change)
                        && (*place.cluster == cluster || !by_address.contains_key(&place.address))
                    {
                        by_address.insert(place.address, index);
                    }
                }
            }
        }
        let mut world = Self {
            cluster,
            cluster_id,
            split,
            changes,
            reports,
            policies,
            old_copies: BTreeMap::new(),
            by_address,
            of_nodes,
        };
        if !world.policies.is_empty() {
            // All nodes know the same addresses of services and of the API server.
            let mut model = crate::view::model(&world, "", Vec::new());
            model.set_known_names(&Arc::default());
            world.policies.nodes = model.policy_nodes().into();
            let local_cluster = &model.policies().local_cluster;
            world.policies.local_cluster.clone_from(local_cluster);
            world.policies.names = Arc::clone(&model.policies().names);
            world.policies.gateways = Arc::clone(&model.policies().gateways);
            world.policies.ports = Arc::clone(&model.policies().ports);
        }
        world
    }

    /// The same world, where the store does not follow these clusters now.
    #[must_use]
    pub fn with_old_copies(self, old_copies: BTreeMap<String, Option<Duration>>) -> Self {
        Self { old_copies, ..self }
    }

    /// Name of the cluster.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = (&ClusterName, &str, &NodeRecord)> {
        let nodes = self.of_nodes.iter();
        let nodes = nodes.filter_map(move |index| self.changes.get(*index));
        nodes.filter_map(|change| match change {
            Change::Node {
                cluster,
                name,
                node: Some(node),
            } => Some((cluster, &**name, &**node)),
            _ => None,
        })
    }

    /// The record of a node of this cluster.
    pub(super) fn own_node(&self, name: &str) -> Option<&NodeRecord> {
        let mut nodes = self.nodes();
        let found = nodes.find(|(cluster, node, _)| **cluster == self.cluster && *node == name);
        found.map(|(_, _, record)| record)
    }

    /// The name of the cluster that has an id.
    pub(super) fn cluster_of(&self, id: u16) -> &str {
        let named = self.changes.iter().find_map(|change| match change {
            Change::Cluster {
                name,
                config: Some(config),
                ..
            } if config.id == id => Some(&**name),
            _ => None,
        });
        if id == self.cluster_id {
            &self.cluster
        } else {
            named.unwrap_or_default()
        }
    }

    /// How a node of this cluster enforces policies.
    pub(super) fn enforcement(&self, node: &str) -> Enforcement {
        let report = self.reports.get(node);
        report.map_or_else(Enforcement::default, |report| report.enforcement)
    }

    /// Whether policies for nodes themselves are in force at a machine of this cluster.
    pub(super) fn judges_machine(&self, side: &Side, direction: PolicyType) -> bool {
        let enforcement = self.enforcement(&side.node);
        side.kind == Kind::Machine
            && enforcement.has_host_firewall
            && !enforcement.is_on_trial
            && self
                .policies
                .has_host_policy(&side.cluster, &side.node, direction)
    }

    /// Whether a Service has a backend at this address and port.
    pub(super) fn has_backend(&self, address: IpAddr, port: Option<u16>) -> bool {
        let mut groups = self.changes.iter().flat_map(|change| match change {
            Change::Slice {
                slice: Some(slice), ..
            } => std::slice::from_ref(&slice.group),
            Change::LegacyBackends {
                groups: Some(groups),
                ..
            } => groups,
            _ => &[],
        });
        groups.any(|group| {
            group.endpoints.iter().any(|of| of.address == address)
                && group.ports.iter().any(|of| Some(of.port) == port)
        })
    }

    /// The node of this cluster that has a further address, if host policies decide what it receives.
    pub(super) fn firewall_at(&self, address: IpAddr) -> Option<Side> {
        let (cluster, node, _) = self.nodes().find(|(_, _, record)| {
            record.other_addresses.contains(&address) || record.virtual_addresses.contains(&address)
        })?;
        let side = machine(cluster, node, address);
        self.judges_machine(&side, PolicyType::Ingress)
            .then_some(side)
    }

    /// The nodes that do not answer a node of this cluster.
    pub(super) fn dead_nodes(&self, node: &str) -> DeadNodes {
        let Some(report) = self.reports.get(node) else {
            return DeadNodes::default();
        };
        let of_clusters = self
            .nodes()
            .filter(|(cluster, _, _)| report.dead_clusters.contains(&***cluster))
            .map(|(cluster, node, _)| NodeName {
                cluster: (&**cluster).into(),
                node: node.into(),
            });
        of_clusters.chain(report.dead.iter().cloned()).collect()
    }

    /// Returns the owner of an address, as far as records say.
    pub(super) fn at(&self, address: IpAddr) -> Option<Side> {
        let workload = self.by_address.get(&address);
        let workload = workload.and_then(|index| place(self.changes.get(*index)?));
        if let Some(place) = workload {
            return Some(self.side(&place));
        }
        let mut nodes = self.nodes();
        let (cluster, node, record) = nodes.find(|(cluster, _, record)| {
            let own = record.underlay.iter().chain(&record.routers);
            let has_overlay = ***cluster == *self.cluster();
            own.chain(&record.health).any(|held| *held == address)
                || (has_overlay && record.overlay_addresses().any(|held| held == address))
        })?;
        // A VM is its workload at each of its addresses.
        let mut places = record
            .routers
            .iter()
            .filter_map(|ip| self.by_address.get(ip));
        let workload = places.find_map(|index| place(self.changes.get(*index)?));
        Some(match workload {
            Some(place) => Side {
                address,
                ..self.side(&place)
            },
            None => machine(cluster, node, address),
        })
    }

    /// A workload with the address and identity that it has in this store. They differ between clusters that overlap.
    pub(super) fn own_view(&self, side: &Side) -> Side {
        let Some((namespace, name)) = side.name.split_once('/') else {
            return side.clone();
        };
        let is_same = |own: &Side| {
            (&own.cluster, &own.name) == (&side.cluster, &side.name)
                && own.address.is_ipv4() == side.address.is_ipv4()
        };
        let by_name = || {
            self.pod(Some(&side.cluster), namespace, name)
                .into_iter()
                .find(is_same)
        };
        let found = self.at(side.address).filter(is_same).or_else(by_name);
        found.unwrap_or_else(|| side.clone())
    }

    fn side(&self, place: &Place<'_>) -> Side {
        let mut nodes = self.nodes();
        let node = nodes.find(|(cluster, _, record)| {
            let host = place.owner.host.as_ref();
            *cluster == place.cluster && host.is_some_and(|host| record.underlay.contains(host))
        });
        let is_machine = node.is_some_and(|(_, _, record)| {
            let mut own = record.underlay.iter().chain(&record.routers);
            own.any(|held| *held == place.address)
        });
        Side {
            kind: if is_machine { Kind::Machine } else { Kind::Pod },
            cluster: place.cluster.to_string(),
            node: node.map_or_else(String::new, |(_, name, _)| name.to_owned()),
            name: place
                .pod
                .map_or_else(String::new, |pod| format!("{}/{}", pod.namespace, pod.name)),
            address: place.address,
            identity: place.owner.identity,
        }
    }

    /// The addresses of a pod, IPv4 first; of several clusters that have one of that name, those of ours.
    pub(super) fn pod(&self, cluster: Option<&str>, namespace: &str, name: &str) -> Vec<Side> {
        let places = self.changes.iter().filter_map(place).filter(|place| {
            let is_named = |pod: &PodName| *pod.namespace == *namespace && *pod.name == *name;
            place.pod.is_some_and(is_named)
                && cluster.is_none_or(|wanted| **place.cluster == *wanted)
        });
        self.of_one_cluster(places.map(|place| self.side(&place)).collect())
    }

    /// The addresses of a machine, IPv4 first. One that is a workload has those of the workload.
    pub(super) fn machine(&self, cluster: Option<&str>, name: &str) -> Vec<Side> {
        let nodes = self
            .nodes()
            .filter(|(of, node, _)| *node == name && cluster.is_none_or(|wanted| ***of == *wanted));
        let sides = nodes.flat_map(|(cluster, node, record)| {
            let workload = record.routers.iter().filter_map(|ip| self.at(*ip));
            let workload = workload.filter(|side| side.identity > RESERVED_IDENTITY_MAX);
            let mut sides: Vec<Side> = workload.collect();
            if sides.is_empty() {
                let own = record.underlay.iter();
                sides.extend(own.map(|ip| machine(cluster, node, *ip)));
            }
            sides
        });
        self.of_one_cluster(sides.collect())
    }

    /// A pod behind a service: a ready one of this cluster, if there is one.
    pub(super) fn behind(&self, service: &ServiceName) -> Vec<Side> {
        let slices = self.slices().filter(|slice| slice.service == *service);
        let endpoints = slices.flat_map(|slice| &slice.group.endpoints);
        let ready = endpoints.filter(|endpoint| endpoint.condition == Condition::Ready);
        let mut sides: Vec<Side> = ready.filter_map(|of| self.at(of.address)).collect();
        sides.sort_by_key(|side| *side.cluster != *self.cluster);
        sides.truncate(1);
        sides
    }

    /// The pods and VMs of this cluster that can try a service, one for each identity. The order prefers the service's namespace, and there a client to a backend.
    #[must_use]
    pub fn clients_for(&self, service: &ServiceName) -> Vec<Side> {
        let slices = self.slices().filter(|slice| slice.service == *service);
        let endpoints = slices.flat_map(|slice| &slice.group.endpoints);
        let backends: BTreeSet<IpAddr> = endpoints.map(|endpoint| endpoint.address).collect();
        let places = self.changes.iter().filter_map(place);
        let mut places = Vec::from_iter(
            places.filter(|place| *place.cluster == self.cluster && place.pod.is_some()),
        );
        places.sort_by_key(|place| {
            let is_near = place
                .pod
                .is_some_and(|pod| *pod.namespace == *service.namespace);
            (
                !is_near,
                place.address.is_ipv6(),
                backends.contains(&place.address),
                place.address,
            )
        });
        let (mut clients, mut identities) = (Vec::new(), BTreeSet::new());
        for place in &places {
            if identities.contains(&place.owner.identity) {
                continue;
            }
            let side = self.side(place);
            if self
                .reports
                .get(&side.node)
                .is_some_and(|report| report.is_connected)
            {
                identities.insert(side.identity);
                clients.push(side);
            }
        }
        clients
    }

    /// Whether this cluster has a network policy of any kind.
    #[must_use]
    pub fn has_policies(&self) -> bool {
        !self.policies.is_empty()
    }

    /// The side that a name means as the source of a connection.
    #[must_use]
    pub fn sender(&self, name: &Name) -> Option<Side> {
        find(std::slice::from_ref(self), name, true)
            .into_iter()
            .next()
    }

    /// The protocol and number of each named port at which a client calls a service, or a pod behind one.
    #[must_use]
    pub fn named_ports(&self, name: &Name) -> BTreeMap<&str, (u8, u16)> {
        let service = self.service(name);
        if let Some((_, declaration)) = service.filter(|(_, declaration)| !declaration.is_headless)
        {
            let ports = declaration
                .ports
                .iter()
                .filter(|port| !port.name.is_empty());
            return ports
                .map(|port| (&*port.name, (port.protocol, port.port)))
                .collect();
        }
        let pods = find(std::slice::from_ref(self), name, false);
        let slices = self.slices().filter(|slice| match service {
            Some((service, _)) => slice.service == *service,
            None => slice
                .group
                .endpoints
                .iter()
                .any(|endpoint| pods.iter().any(|pod| pod.address == endpoint.address)),
        });
        let ports = slices
            .flat_map(|slice| &slice.group.ports)
            .filter(|port| !port.name.is_empty());
        ports
            .map(|port| (&*port.name, (port.protocol, port.port)))
            .collect()
    }

    fn slices(&self) -> impl Iterator<Item = &SliceRecord> {
        self.changes.iter().filter_map(|change| match change {
            Change::Slice { slice, .. } => slice.as_deref(),
            _ => None,
        })
    }

    /// Whether this cluster declares such a service.
    #[must_use]
    pub fn has_service(&self, name: &Name) -> bool {
        self.service(name).is_some()
    }

    /// Whether that Service exists, and is not headless.
    #[must_use]
    pub fn has_vip(&self, name: &Name) -> bool {
        self.service(name)
            .is_some_and(|(_, declaration)| !declaration.is_headless)
    }

    /// Whether a node or VM of any cluster has this name.
    #[must_use]
    pub fn has_machine(&self, name: &str) -> bool {
        !self.machine(None, name).is_empty()
    }

    /// The service of this cluster that has a name or address.
    pub(super) fn service(&self, name: &Name) -> Option<(&ServiceName, &ServiceDeclaration)> {
        let mut services = self.changes.iter().filter_map(|change| match change {
            Change::Service {
                service,
                declaration,
            } => Some((service, declaration.as_deref()?)),
            _ => None,
        });
        services.find(|(service, declaration)| {
            let own = (&*service.namespace, &*service.name);
            match name {
                Name::Address(address) => declaration.addresses.contains(address),
                Name::Short(name) => own == (DEFAULT_NAMESPACE, name),
                Name::Long(namespace, name) => own == (namespace, name),
                Name::Full(..) => false,
            }
        })
    }

    fn of_one_cluster(&self, mut sides: Vec<Side>) -> Vec<Side> {
        sides.sort_by_key(|side| (*side.cluster != *self.cluster, side.address));
        if let Some(first) = sides.first().map(|side| side.cluster.clone()) {
            sides.retain(|side| side.cluster == first);
        }
        sides
    }
}

/// The address of a workload. Reserved identities belong to nodes, whose own records name these addresses.
fn place(change: &Change) -> Option<Place<'_>> {
    let Change::Address {
        cluster,
        prefix,
        owner: Some(owner),
        pod,
    } = change
    else {
        return None;
    };
    let is_single = *prefix == IpNetwork::from(prefix.ip());
    (is_single && owner.identity > RESERVED_IDENTITY_MAX).then(|| Place {
        cluster,
        address: prefix.ip(),
        owner,
        pod: pod.as_deref(),
    })
}

fn machine(cluster: &ClusterName, node: &str, address: IpAddr) -> Side {
    Side {
        kind: Kind::Machine,
        cluster: cluster.to_string(),
        node: node.to_owned(),
        identity: IDENTITY_REMOTE_NODE,
        ..outside(address)
    }
}

/// The store of a cluster, if it was asked.
pub(super) fn of_cluster<'a>(worlds: &'a [World], cluster: &str) -> Option<&'a World> {
    worlds.iter().find(|world| world.cluster() == cluster)
}

/// Somebody outside the mesh.
pub(super) fn outside(address: IpAddr) -> Side {
    Side {
        kind: Kind::Outside,
        cluster: String::new(),
        node: String::new(),
        name: String::new(),
        address,
        identity: IDENTITY_WORLD,
    }
}

/// The addresses of whoever is meant, by the first store that knows the name. `sends`: a service stands for a pod
/// behind it.
pub(super) fn find(worlds: &[World], name: &Name, sends: bool) -> Vec<Side> {
    let behind = |world: &World, namespace: &str, name: &str| {
        let service = ServiceName {
            namespace: namespace.into(),
            name: name.into(),
        };
        if sends {
            world.behind(&service)
        } else {
            Vec::new()
        }
    };
    let first = |found: [Vec<Side>; 3]| found.into_iter().find(|sides| !sides.is_empty());
    let in_world = |world: &World| match name {
        Name::Address(address) => world.at(*address).map(|side| vec![side]),
        Name::Short(name) => first([
            world.machine(None, name),
            world.pod(None, DEFAULT_NAMESPACE, name),
            behind(world, DEFAULT_NAMESPACE, name),
        ]),
        Name::Long(namespace, name) => first([
            world.pod(None, namespace, name),
            behind(world, namespace, name),
            world.machine(Some(namespace), name),
        ]),
        Name::Full(cluster, namespace, name) => {
            let sides = world.pod(Some(cluster), namespace, name);
            (!sides.is_empty()).then_some(sides)
        }
    };
    match (worlds.iter().find_map(in_world), name) {
        (Some(sides), _) => sides,
        (None, Name::Address(address)) => vec![outside(*address)],
        (None, _) => Vec::new(),
    }
}
