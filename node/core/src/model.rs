//! The model: what this node's kernel should hold, kept up to date record by record.
//!
//! A change touches only what depends on it; [`Model::plan`] looks only at keys
//! that were touched. A full listing builds the wanted state anew and compares it
//! with everything that the kernel holds, as after a restart.

mod absence;
mod addresses;
mod announce;
mod claims;
mod cloud;
mod deltas;
mod egress;
mod encryption;
mod ended;
mod enforcement;
mod exclusions;
mod exported_hosts;
mod focus;
mod foreign_hosts;
mod gate;
mod kill_switch;
mod liveness;
mod local_networks;
mod mapped;
mod members;
mod mesh_prefixes;
mod native_routes;
mod nodes;
mod observe;
mod pairs;
mod paths;
mod places;
mod pods;
mod policies;
mod problems;
mod proxy_health;
mod refusing;
pub mod remaps;
mod remote_pods;
mod routing;
mod services;
mod sources;
mod srv6;
mod tracing;
mod vms;
mod vpn;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;

use clustermesh_api::records::TrustDomains;

use crate::change::Change;
use crate::health::reachability::DeadNodes;
use crate::kernel::identities::NodeIdentities;
use crate::kernel::plan::{Plan, Step, all_keys, plan};
use crate::kernel::tables::{Key, Tables};
use crate::lb::ejection::Ejected;
use crate::nat64::Translation;
use crate::policy::Retained;
use crate::progress::{Position, Vector};
use crate::records::{
    ClusterName, ServiceDeclaration, ServiceName, WorkloadDeclaration, WorkloadName,
};
use crate::refused::{Item, Reason, Refused};
use crate::settings::Settings;
use crate::shared::{Shared, SharedMap};
use crate::spiffe::{Bundles, Cutoffs, Roots};

use absence::Absence;
use addresses::Addresses;
use egress::Egress;
use ended::OwnPods;
use nodes::Nodes;
use pods::Pods;
use policies::Policies;
use remote_pods::RemotePods;
use routing::Routing;
use services::{Drills, Services};

pub use absence::ABSENCE_GRACE_MS;
pub use addresses::IPCACHE_WANTED_MAX;
pub use deltas::Delta;
pub use encryption::{
    KeylessNode, PeerState, Protection, ProvableNode, WireguardNodes, WireguardPeer, WireguardState,
};
pub use enforcement::{PolicyInputs, PolicyJob, PolicyMark};
pub use foreign_hosts::ForeignHosts;
pub use local_networks::{LocalFacts, SharedNetwork, UnprovenAddress};
pub use nodes::NODE_ADDRESSES_WANTED_MAX;
pub use observe::{Observation, Snapshot};
pub use pairs::{Mismatch, OwnProtection};
pub use paths::{EMPTY_NODE, PathTarget};
pub use services::health::ServiceHealth;
pub use services::{
    BACKENDS_WANTED_MAX, BackendUse, Connection, FRONTENDS_WANTED_MAX, SeenBackend,
    ServicesOfBackends, Via,
};
use sources::Sources;

/// Values by cluster and node.
type ByNode<T> = HashMap<Box<str>, HashMap<Box<str>, T>>;

/// Wanted and actual state of the record-driven maps.
///
/// Every round clones it for a [`Snapshot`], so a field that can be large must be [`Shared`] or a [`SharedMap`].
#[derive(Clone)]
pub struct Model {
    settings: Settings,
    /// See [`Self::scale_maps`].
    map_scale: u32,
    sources: Shared<Sources>,
    spiffe_bundles: Shared<Bundles>,
    jwt_bundles: Shared<Bundles>,
    expiry_cutoffs: Shared<Cutoffs>,
    /// As each cluster has configured them.
    trust_domains: Shared<BTreeMap<String, TrustDomains>>,
    nodes: Nodes,
    addresses: Addresses,
    pods: Pods,
    own_pods: Shared<OwnPods>,
    remote_pods: RemotePods,
    routing: Routing,
    services: Services,
    /// `None` unless this node translates between the address families.
    translation: Option<Shared<Translation>>,
    workloads: SharedMap<WorkloadName, WorkloadDeclaration>,
    wanted: Tables,
    actual: Tables,
    node_identities: NodeIdentities,
    /// Keys that may differ.
    dirty: HashSet<Key>,
    /// Keys whose differences wait until peers are in sync.
    held: Shared<HashSet<Key>>,
    absence: Absence,
    retained: Retained,
    refused: Refused,
    listing: bool,
    /// See [`Self::is_provisional`].
    is_provisional: bool,
    /// Each listing numbers the sources anew.
    listings: u64,
    services_changed: bool,
    workloads_changed: bool,
    policies: Policies,
    enforcement: enforcement::Enforcement,
    tracing: tracing::Tracing,
    egress: Egress,
    announced: announce::Records,
    cloud: cloud::Cloud,
    pod_cidrs_changed: bool,
    /// Largest packets that probes have found for paths, bytes, by cluster and node.
    measured: Shared<ByNode<u16>>,
    /// Sizes that an earlier run has left in the kernel are taken for true.
    keeps_measured: bool,
    /// Nodes that are dead by probes. [`Nodes`] has the indexes of those that have one.
    dead_nodes: Shared<DeadNodes>,
    drills: Drills,
    /// Clusters by their round trip, the nearest first.
    nearest: Shared<Vec<Box<str>>>,
    /// TCP backends that refuse connections.
    refusing: Shared<BTreeSet<SocketAddr>>,
    /// Backends that outlier detection has ejected.
    ejected: Shared<Ejected>,
    mesh_changed: bool,
    configured_peers: Option<Shared<BTreeSet<ClusterName>>>,
    wireguard: Shared<WireguardState>,
    nodes_changed: bool,
    handled: Vector,
    planned: Vector,
    applied: Vector,
}

impl Model {
    /// A model of a node whose kernel holds `actual`. It plans nothing before its first complete listing.
    #[must_use]
    pub fn new(settings: Settings, actual: Tables) -> Self {
        Self {
            sources: Shared::new(Sources::new(settings.cluster.clone(), settings.cluster_id)),
            spiffe_bundles: Shared::default(),
            jwt_bundles: Shared::default(),
            expiry_cutoffs: Shared::default(),
            trust_domains: Shared::default(),
            nodes: Nodes::default(),
            addresses: Addresses::default(),
            pods: Pods::default(),
            own_pods: Shared::default(),
            remote_pods: RemotePods::default(),
            routing: Routing::default(),
            services: Services::new(&actual),
            translation: None,
            workloads: SharedMap::new(),
            wanted: Tables::default(),
            node_identities: NodeIdentities::of(&actual.ipcache),
            actual,
            dirty: HashSet::new(),
            held: Shared::default(),
            absence: Absence::default(),
            retained: Retained::default(),
            refused: Refused::default(),
            listing: true,
            is_provisional: false,
            listings: 0,
            map_scale: 1,
            services_changed: false,
            workloads_changed: false,
            policies: Policies::default(),
            enforcement: enforcement::Enforcement::default(),
            tracing: tracing::Tracing::default(),
            egress: Egress::default(),
            announced: announce::Records::default(),
            cloud: cloud::Cloud::default(),
            pod_cidrs_changed: false,
            measured: Shared::default(),
            keeps_measured: true,
            dead_nodes: Shared::default(),
            drills: Drills::default(),
            nearest: Shared::default(),
            refusing: Shared::default(),
            ejected: Shared::default(),
            mesh_changed: false,
            configured_peers: None,
            wireguard: Shared::default(),
            nodes_changed: false,
            handled: Vector::default(),
            planned: Vector::default(),
            applied: Vector::default(),
            settings,
        }
    }

    /// A full listing begins: what was learnt from records is forgotten, what the kernel holds is not.
    pub fn begin_listing(&mut self) {
        self.sources = Shared::new(Sources::new(
            self.settings.cluster.clone(),
            self.settings.cluster_id,
        ));
        self.spiffe_bundles.clear();
        self.jwt_bundles.clear();
        self.expiry_cutoffs.clear();
        self.trust_domains.clear();
        self.absence.begin_listing(&self.nodes.names);
        self.nodes.begin_listing();
        self.addresses = Addresses::default();
        self.pods = Pods::default();
        self.routing.begin_listing();
        self.services.begin_listing(&self.actual);
        self.workloads.clear();
        self.drills.order = None;
        let before = std::mem::take(&mut self.policies);
        self.retained.begin_listing(before.records);
        self.tracing = tracing::Tracing::default();
        self.egress = Egress::default();
        self.announced = announce::Records::default();
        self.cloud = cloud::Cloud::default();
        self.wanted = Tables::default();
        self.handled = Vector::default();
        self.refused = Refused::default();
        self.enforcement.begin_listing();
        self.listing = true;
        self.is_provisional = false;
        self.listings += 1;
    }

    /// The listing is complete.
    pub fn end_listing(&mut self) {
        self.set_unlisted(
            self.nodes.is_machine && self.nodes.get(sources::OWN, &self.settings.node).is_none(),
        );
        self.settle_services();
        self.refuse_unplaced_node_addresses();
        self.compare_all();
        self.held = Shared::default();
        self.listing = false;
        self.forget_local_facts();
        self.services_changed = true;
        self.workloads_changed = true;
        self.policies.has_changed = true;
        self.tracing.has_changed = true;
        self.egress.has_changed = true;
        self.announced.has_changed = true;
        self.cloud.has_changed = true;
        self.pod_cidrs_changed = true;
        self.mesh_changed = true;
        self.nodes_changed = true;
    }

    /// True from the end of the first listing on, except while another one runs.
    #[must_use]
    pub fn is_listed(&self) -> bool {
        !self.listing
    }

    /// True if the records are from the node's cache, while its kernel and its other processes still hold what a server has
    /// sent. They may hold more than the cache, which has no secrets.
    #[must_use]
    pub const fn is_provisional(&self) -> bool {
        self.is_provisional
    }

    /// True if the kernel keeps nothing that the records do not name. Then unwanted entries may be removed elsewhere,
    /// too.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        !self.listing && !self.is_provisional && self.held.is_empty() && self.kept_entries() == 0
    }

    /// True if the store is known to be complete: kernel maps that are filled from it alone lack nothing that the
    /// present ones have. Not so while the store is a new one, its grace runs or a peer's copy is incomplete.
    #[must_use]
    pub fn is_trusted(&self) -> bool {
        self.is_settled() && !self.is_distrusted()
    }

    /// Takes one change.
    pub fn apply(&mut self, change: Change) {
        self.end_retention(&change);
        match change {
            Change::Node {
                cluster,
                name,
                node,
            } => {
                if let Some(source) = self.source(&cluster) {
                    self.alias_node(source, node.as_deref());
                    // A clone has no spare capacity, and does not lie between the decoder's freed buffers.
                    self.apply_node(source, name, node.as_deref().cloned().map(Into::into));
                }
            }
            Change::Address {
                cluster,
                prefix,
                owner,
                pod,
            } => {
                if let Some(source) = self.source(&cluster) {
                    self.pods.set(source, prefix.ip(), pod);
                    self.apply_address(source, prefix, owner);
                }
            }
            Change::Slice {
                cluster,
                name,
                slice,
            } => {
                if let Some(source) = self.source(&cluster) {
                    self.apply_slice(source, name, slice);
                }
            }
            Change::LegacyBackends {
                cluster,
                service,
                groups,
            } => {
                if let Some(source) = self.source(&cluster) {
                    self.apply_legacy_backends(source, service, groups);
                }
            }
            Change::Cluster {
                name,
                config,
                evacuates,
                spiffe_roots,
                spares,
                pod_ranges,
            } => {
                self.set_spiffe_roots(&name, spiffe_roots);
                self.mesh_changed = true;
                if let Some(own) = config.filter(|_| *name == *self.settings.cluster) {
                    let local = own.is_policy_local.then(|| Box::from(&*name));
                    self.policies.set_local_cluster(local);
                }
                self.apply_cluster(&name, config);
                self.set_spares(&name, spares);
                if let Some(source) = self.source(&name) {
                    self.policies.has_changed |= self.sources.pod_ranges(source) != &*pod_ranges;
                    self.sources.set_pod_ranges(source, pod_ranges);
                    for evacuated in self.sources.set_orders(source, evacuates) {
                        self.services.mark_source(evacuated);
                        // A drain alone changes no map.
                        self.services_changed = true;
                    }
                }
            }
            Change::Drill { cluster, record } => self.apply_drill(cluster, record),
            Change::CloudNode { name, record } => self.apply_cloud_node(&name, record),
            Change::Service {
                service,
                declaration,
            } => self.apply_service(service, declaration),
            Change::Workload {
                workload,
                declaration,
            } => {
                // The server also names workloads as gone that this node never had.
                self.workloads_changed |= match declaration {
                    Some(declaration) => {
                        self.workloads.insert(workload, *declaration);
                        true
                    }
                    None => self.workloads.remove(&workload).is_some(),
                };
            }
            Change::Identity { identity, subject } => {
                self.policies.set_subject(identity, subject.map(|s| *s));
                self.egress.has_changed |=
                    !self.egress_policies().is_empty() || self.is_distrusted();
            }
            Change::Policy { policy, spec } => {
                self.policies.set(|of| &mut of.policies, policy, spec)
            }
            Change::CiliumPolicy { policy, rules } => {
                self.policies.set(|of| &mut of.cilium, policy, rules)
            }
            Change::CidrGroup { name, group } => self.policies.set_group(name, group),
            Change::ClusterPolicy { policy, spec } => {
                self.policies.set(|of| &mut of.tiers, policy, spec)
            }
            Change::TracingPolicy { policy, manifest } => self.tracing.set(policy, manifest),
            Change::Routing { kind, name, record } => self.apply_routing(kind, name, record),
            Change::AuditedPolicy { policy, rules } => self.policies.set_audited(policy, rules),
            Change::EgressPolicy { policy, record } => self.apply_egress_policy(policy, record),
            Change::Announced(record) => self.announced.apply(record),
            Change::Nothing => {}
        }
    }

    /// Everything of `cluster` up to `position` has been applied to the model.
    pub fn progress(&mut self, cluster: &ClusterName, position: Position) {
        // The revision of a peer goes back when its disk is rolled back.
        if self
            .handled
            .get(cluster)
            .is_some_and(|held| held.revision > position.revision)
        {
            self.handled.forget(cluster);
        }
        self.handled.advance(cluster, position);
        if !self.sources.is_synced(cluster) && self.sources.mark_synced(cluster) {
            self.mesh_changed = true;
            if let Some(cluster_id) = self.sources.id_of(cluster) {
                self.give_up(cluster_id);
            }
            self.release_protected();
        }
    }

    /// The steps that bring the kernel to the wanted state. Until [`Model::finish`] the keys in it are not looked at
    /// again.
    pub fn plan(&mut self) -> Plan {
        self.planned = self.handled.clone();
        if self.listing {
            return Plan::default();
        }
        self.place_waiting_nodes();
        self.divide_addresses();
        self.settle_services();
        self.prepare_policies();
        let mut keys = std::mem::take(&mut self.dirty);
        let wanted = self.hold_unenforced(&mut keys);
        if !keys.is_empty() {
            self.hold_protected(&mut keys);
            self.keep_absent(&mut keys);
        }
        plan(keys, &wanted, &self.actual)
    }

    /// The kernel took this step.
    pub fn commit(&mut self, step: &Step) {
        if let Step::Ipcache(entries) = step {
            self.node_identities.commit(entries, &self.actual.ipcache);
        }
        self.actual.commit(step);
    }

    /// The identities that the kernel's ipcache has for each node.
    #[must_use]
    pub const fn node_identities(&self) -> &NodeIdentities {
        &self.node_identities
    }

    /// The last plan was carried out in full: its revisions count as applied, as far as their policies are in force.
    pub fn finish(&mut self) {
        self.actual.share_with(&self.wanted);
        if let Some(revisions) = self.enforced_revisions() {
            self.applied = revisions;
        }
        self.remote_pods.are_new = false;
    }

    /// The revisions that the kernel holds.
    #[must_use]
    pub fn applied(&self) -> &Vector {
        &self.applied
    }

    /// The revisions of the records.
    #[must_use]
    pub fn handled(&self) -> &Vector {
        &self.handled
    }

    /// The actual state of the kernel.
    #[must_use]
    pub fn actual(&self) -> &Tables {
        &self.actual
    }

    /// The wanted state of the kernel.
    #[must_use]
    pub fn wanted(&self) -> &Tables {
        &self.wanted
    }

    /// The kernel's maps were replaced or read anew: everything is compared again.
    pub fn replace_actual(&mut self, actual: Tables) {
        self.services.adopt(&actual);
        self.node_identities = NodeIdentities::of(&actual.ipcache);
        self.actual = actual;
        self.compare_all();
    }

    /// The next plan has all differences, also those of steps that the kernel did not take.
    pub fn compare_all(&mut self) {
        self.dirty.clear();
        self.dirty.extend(all_keys(&self.wanted, &self.actual));
    }

    /// Records that were not taken.
    pub fn refused(&mut self) -> &mut Refused {
        &mut self.refused
    }

    /// The SPIFFE bundles of this cluster and its peers.
    #[must_use]
    pub fn spiffe_bundles(&self) -> &Bundles {
        &self.spiffe_bundles
    }

    /// Their cutoffs for expired SVIDs.
    #[must_use]
    pub fn expiry_cutoffs(&self) -> &Cutoffs {
        &self.expiry_cutoffs
    }

    /// The JWKS documents of those that issue JWT SVIDs.
    #[must_use]
    pub fn jwt_bundles(&self) -> &Bundles {
        &self.jwt_bundles
    }

    /// The trust domains as this cluster's operator has named them.
    #[must_use]
    pub fn trust_domains(&self) -> TrustDomains {
        self.trust_domains
            .get(&*self.settings.cluster)
            .cloned()
            .unwrap_or_default()
    }

    /// The peers that sign for another trust domain than this cluster expects, each with that domain.
    pub fn unexpected_trust_domains(&self) -> impl Iterator<Item = (&str, &str)> {
        let own = self.trust_domains.get(&*self.settings.cluster);
        let claimed = self
            .trust_domains
            .iter()
            .map(|(peer, all)| (peer.as_str(), all.of(peer)));
        claimed.filter(move |(peer, domain)| own.is_some_and(|own| own.of(peer) != *domain))
    }

    fn set_spiffe_roots(&mut self, cluster: &str, roots: Option<Roots>) {
        match &roots {
            Some(roots) => self
                .trust_domains
                .insert(cluster.to_owned(), roots.domains.clone()),
            None => self.trust_domains.remove(cluster),
        };
        match roots.as_ref().and_then(|roots| roots.cutoff_seconds) {
            Some(seconds) => self.expiry_cutoffs.insert(cluster.to_owned(), seconds),
            None => self.expiry_cutoffs.remove(cluster),
        };
        let (x509, jwt) = roots.map_or((None, None), |roots| (Some(roots.x509), roots.jwt));
        for (bundles, keys) in [
            (&mut self.spiffe_bundles, x509),
            (&mut self.jwt_bundles, jwt),
        ] {
            match keys {
                Some(keys) => bundles.insert(cluster.to_owned(), keys),
                None => bundles.remove(cluster),
            };
        }
    }

    /// A workload of this cluster.
    #[must_use]
    pub fn workload(&self, name: &WorkloadName) -> Option<&WorkloadDeclaration> {
        self.workloads.get(name)
    }

    /// All workloads of this cluster.
    pub fn workloads(&self) -> impl Iterator<Item = (&WorkloadName, &WorkloadDeclaration)> {
        self.workloads.iter()
    }

    /// Services declared in this cluster.
    pub fn declared_services(&self) -> impl Iterator<Item = (&ServiceName, &ServiceDeclaration)> {
        self.services.declared()
    }

    /// One of them.
    #[must_use]
    pub fn declared_service(&self, name: &ServiceName) -> Option<&ServiceDeclaration> {
        self.services.declaration(name)
    }

    /// True once after the declaration of any service changed.
    pub fn take_services_changed(&mut self) -> bool {
        std::mem::take(&mut self.services_changed)
    }

    /// True once after any workload changed.
    pub fn take_workloads_changed(&mut self) -> bool {
        std::mem::take(&mut self.workloads_changed)
    }

    fn source(&mut self, cluster: &ClusterName) -> Option<sources::SourceId> {
        let source = self
            .sources
            .find(cluster)
            .or_else(|| self.sources.intern(cluster));
        if source.is_none() {
            self.refuse(
                Item::Cluster(Box::from(&**cluster)),
                Reason::MapFull,
                cluster.to_string(),
                format!("more than {} source clusters", sources::SOURCES_MAX),
            );
        }
        source
    }
}

#[cfg(test)]
mod tests;
