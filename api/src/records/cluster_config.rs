//! `CiliumClusterConfig`: a cluster's configuration, which readers need before any other record of it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use ipnetwork::{IpNetwork, Ipv4Network};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{
    error::DecodeError,
    evacuation::{EvacuationOrder, Extent},
    json::{self, is_default, null_is_default},
    spiffe::SpiffeTrust,
};
use crate::changes::Change;
use crate::stand_in::{Aliases, NodeMapping, Retired, Spares, StandIns};

/// A cluster's id and what its store can do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterConfig {
    /// Cluster id; 0 (left out) is refused by readers.
    #[serde(skip_serializing_if = "is_default")]
    pub id: u32,
    /// Capabilities; Go writes the object even when it is empty.
    #[serde(deserialize_with = "null_is_default")]
    pub capabilities: ClusterConfigCapabilities,
    /// Our fields, which Cilium's schema lacks.
    #[serde(rename = "clustermesh.io", skip_serializing_if = "Option::is_none")]
    pub extension: Option<ClusterConfigExtension>,
}

/// Our additions to a cluster's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterConfigExtension {
    /// Time since which the cluster wants no new connections, ms since 1970; `None` = it takes them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evacuated_since_unix_ms: Option<i64>,
    /// Other clusters that should get no new connections, by order of this cluster's operator. The value is the time of
    /// the order, ms since 1970. Each reader decides whether to follow.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub evacuates: BTreeMap<String, i64>,
    /// Orders that move only a part of the connections, by the evacuated cluster, which may be this one. Each has its time.
    /// They stand apart because 0.3.0 would move all connections for an entry of the fields above.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub partly_evacuates: BTreeMap<String, (i64, Extent)>,
    /// The `drainSeconds` of all kinds of evacuation, by the evacuated cluster.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub drain_seconds: BTreeMap<String, u32>,
    /// Other clusters whose pods may have the addresses of this cluster's.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub overlaps: BTreeSet<String>,
    /// Present if the cluster has peers. Stored records of releases up to 0.2.0 may lack it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addressing: Option<Box<Addressing>>,
    /// In a copy: how its records were rewritten.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rewritten: Option<Box<Rewriting>>,
    /// Selectors in the rules of the cluster's policies mean its own pods and nodes, unless they name a cluster.
    #[serde(skip_serializing_if = "is_default")]
    pub policy_default_local_cluster: bool,
    /// The names of the [`Change`]s that the servers have made. Programs of 0.3.0 adopt the new behaviours that they find here.
    #[serde(rename = "newDefaults", skip_serializing_if = "is_default")]
    pub changes: BTreeSet<String>,
    /// In a copy: pods have stand-in addresses where their range is the reader's own too.
    #[serde(skip_serializing_if = "is_default")]
    pub stand_ins: bool,
    /// The cluster's SPIFFE trust domain. Without roots, the cluster issues no SVIDs.
    #[serde(skip_serializing_if = "is_default")]
    pub spiffe: SpiffeTrust,
    /// Fields of newer writers, passed through.
    #[serde(flatten)]
    pub unknown: Map<String, Value>,
}

/// The facts by which two clusters agree on mapped addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Addressing {
    /// Ranges of its nodes' pod CIDRs.
    pub pod_cidrs: Vec<IpNetwork>,
    /// Networks in which its pods have single addresses.
    pub pod_networks: Vec<IpNetwork>,
    /// Its choices for its peers with `allow_overlap`.
    pub aliases: BTreeMap<String, Aliases>,
    /// Its peers with `relay`. It is written even if it is empty, or a peer of 0.3.0 would take this cluster for one of 0.2.0.
    pub relays: BTreeMap<String, Relayed>,
    /// Its choices for former peers.
    #[serde(skip_serializing_if = "is_default")]
    pub retired: Retired,
}

/// How a cluster knew a peer's nodes when it got `relay` for that peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Relayed {
    /// By their real addresses, which they keep.
    Routed,
    /// By addresses of its own nodes' networks, where none had answered. They get tunnel addresses once both clusters have `relay`.
    Overlapping,
    /// Not at all, or by tunnel addresses. The peer counts as another network.
    #[serde(other)]
    Separate,
}

/// The differences between a peer's records and their copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Rewriting {
    /// The id in the peer's own records.
    pub real_id: u32,
    /// Its mapped pod ranges.
    pub pods: StandIns,
    /// See [`Aliases::in_blocks`].
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub in_blocks: BTreeSet<Ipv4Network>,
    /// See [`Aliases::spares`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub spares: Spares,
    /// With tunnel addresses: all ranges of its pods. A backend outside them is a node.
    pub pod_ranges: Vec<IpNetwork>,
    /// For its node records.
    pub nodes: Option<NodeMapping>,
}

/// Capabilities of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterConfigCapabilities {
    /// Canaries end the initial lists.
    #[serde(skip_serializing_if = "is_default")]
    pub synced_canaries: bool,
    /// Data stands under `cilium/cache/`, by cluster.
    #[serde(skip_serializing_if = "is_default")]
    pub cached: bool,
    /// 255 or 511; 0 (left out) means 255.
    #[serde(skip_serializing_if = "is_default")]
    pub max_connected_clusters: u32,
    /// Absent: the writer does not know service exports. False: known, off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_exports_enabled: Option<bool>,
    /// Whether services, endpoint slices or both are published.
    #[serde(skip_serializing_if = "is_default")]
    pub endpoint_slices_export_mode: EndpointSlicesExportMode,
}

/// Whether a cluster publishes `services/v1`, `endpointslices/v1` or both.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum EndpointSlicesExportMode {
    /// Left out: services only.
    #[default]
    ServicesOnly,
    /// Both.
    ServicesAndEndpointSlices,
    /// Slices only.
    EndpointSlicesOnly,
    /// Anything else: the connection is refused, because we do not know what is published.
    Unknown(String),
}

const SERVICES_AND_SLICES: &str = "services-and-endpointslices";
const SLICES_ONLY: &str = "endpointslices-only";

impl From<String> for EndpointSlicesExportMode {
    fn from(text: String) -> Self {
        match text.as_str() {
            "" => Self::ServicesOnly,
            SERVICES_AND_SLICES => Self::ServicesAndEndpointSlices,
            SLICES_ONLY => Self::EndpointSlicesOnly,
            _ => Self::Unknown(text),
        }
    }
}

impl From<EndpointSlicesExportMode> for String {
    fn from(mode: EndpointSlicesExportMode) -> Self {
        match mode {
            EndpointSlicesExportMode::ServicesOnly => Self::new(),
            EndpointSlicesExportMode::ServicesAndEndpointSlices => SERVICES_AND_SLICES.to_owned(),
            EndpointSlicesExportMode::EndpointSlicesOnly => SLICES_ONLY.to_owned(),
            EndpointSlicesExportMode::Unknown(text) => text,
        }
    }
}

impl ClusterConfig {
    /// The evacuations that the operator of this cluster, which is called `own`, has ordered.
    pub fn orders<'a>(&'a self, own: &'a str) -> impl Iterator<Item = EvacuationOrder> + 'a {
        self.extension.iter().flat_map(move |held| {
            let others = held.evacuates.iter();
            let whole = others.map(|(cluster, since)| (cluster.as_str(), *since));
            let whole = held
                .evacuated_since_unix_ms
                .map(|since| (own, since))
                .into_iter()
                .chain(whole);
            let partial = held.partly_evacuates.iter();
            let partial = partial
                .map(|(cluster, (since, extent))| (cluster.as_str(), *since, extent.clone()));
            let all = whole
                .map(|(cluster, since)| (cluster, since, Extent::WHOLE))
                .chain(partial);
            all.map(move |(cluster, since_unix_ms, extent)| EvacuationOrder {
                cluster: cluster.to_owned(),
                since_unix_ms,
                extent,
                drain_seconds: held.drain_seconds.get(cluster).copied(),
            })
        })
    }

    /// Sets [`Self::orders`].
    pub fn set_orders(&mut self, own: &str, orders: Vec<EvacuationOrder>) {
        self.extend(|held| {
            held.evacuated_since_unix_ms = None;
            held.evacuates.clear();
            held.partly_evacuates.clear();
            held.drain_seconds.clear();
            for order in orders {
                let (cluster, since) = (order.cluster, order.since_unix_ms);
                held.drain_seconds.extend(
                    order
                        .drain_seconds
                        .map(|seconds| (cluster.clone(), seconds)),
                );
                if order.extent != Extent::WHOLE {
                    held.partly_evacuates.insert(cluster, (since, order.extent));
                } else if cluster == own {
                    held.evacuated_since_unix_ms = Some(since);
                } else {
                    held.evacuates.insert(cluster, since);
                }
            }
        });
    }

    /// Whether the cluster's operator lets pods of `cluster` have the same addresses.
    #[must_use]
    pub fn allows_overlap(&self, cluster: &str) -> bool {
        let extension = self.extension.as_ref();
        extension.is_some_and(|held| held.overlaps.contains(cluster))
    }

    /// Sets the clusters for which [`Self::allows_overlap`] is true.
    pub fn set_overlaps(&mut self, clusters: BTreeSet<String>) {
        self.extend(|extension| extension.overlaps = clusters);
    }

    /// See [`ClusterConfigExtension::addressing`].
    #[must_use]
    pub fn addressing(&self) -> Option<&Addressing> {
        self.extension.as_ref()?.addressing.as_deref()
    }

    /// Sets [`Self::addressing`].
    pub fn set_addressing(&mut self, addressing: Option<Addressing>) {
        self.extend(|extension| extension.addressing = addressing.map(Box::new));
    }

    /// Leaves out the entries for all peers but `reader`. With them, each agent's records would grow with the square of the mesh.
    pub fn narrow_to(&mut self, reader: &str) {
        self.extend(|extension| {
            extension.overlaps.retain(|peer| peer == reader);
            if let Some(facts) = &mut extension.addressing {
                facts.aliases.retain(|peer, _| peer == reader);
                facts.relays.retain(|peer, _| peer == reader);
                facts.retired = Retired::default();
            }
        });
    }

    /// See [`ClusterConfigExtension::rewritten`].
    #[must_use]
    pub fn rewritten(&self) -> Option<&Rewriting> {
        self.extension.as_ref()?.rewritten.as_deref()
    }

    /// Sets [`Self::rewritten`].
    pub fn set_rewritten(&mut self, rewriting: Option<Rewriting>) {
        self.extend(|extension| extension.rewritten = rewriting.map(Box::new));
    }

    /// See [`ClusterConfigExtension::policy_default_local_cluster`].
    #[must_use]
    pub fn policy_default_local_cluster(&self) -> bool {
        let extension = self.extension.as_ref();
        extension.is_some_and(|held| held.policy_default_local_cluster)
    }

    /// Sets [`Self::policy_default_local_cluster`].
    pub fn set_policy_default_local_cluster(&mut self, is_local: bool) {
        self.extend(|extension| extension.policy_default_local_cluster = is_local);
    }

    /// Whether the cluster has the new behaviour already.
    #[must_use]
    pub fn has(&self, change: Change) -> bool {
        let extension = self.extension.as_ref();
        extension.is_some_and(|held| held.changes.contains(change.name()))
    }

    /// Notes that the cluster behaves as this release does.
    pub fn set_all_changes(&mut self) {
        let names = Change::ALL.iter().map(|change| change.name().to_owned());
        self.extend(|extension| extension.changes = names.collect());
    }

    /// Whether pods in this copy have stand-in addresses where their range is the reader's own too.
    #[must_use]
    pub fn has_stand_ins(&self) -> bool {
        self.extension.as_ref().is_some_and(|held| held.stand_ins)
    }

    /// Sets [`Self::has_stand_ins`].
    pub fn set_stand_ins(&mut self, stand_ins: bool) {
        self.extend(|extension| extension.stand_ins = stand_ins);
    }

    /// The cluster's SPIFFE trust domain.
    #[must_use]
    pub fn into_spiffe(self) -> SpiffeTrust {
        self.extension.unwrap_or_default().spiffe
    }

    /// The same; `None` if the cluster publishes no root.
    #[must_use]
    pub fn spiffe(&self) -> Option<&SpiffeTrust> {
        let trust = &self.extension.as_ref()?.spiffe;
        (!trust.roots.is_empty()).then_some(trust)
    }

    /// Sets [`Self::spiffe`].
    pub fn set_spiffe(&mut self, trust: SpiffeTrust) {
        self.extend(|extension| extension.spiffe = trust);
    }

    fn extend(&mut self, change: impl FnOnce(&mut ClusterConfigExtension)) {
        let mut extension = self.extension.take().unwrap_or_default();
        change(&mut extension);
        self.extension = Some(extension).filter(|held| *held != ClusterConfigExtension::default());
    }

    /// Reads the JSON.
    ///
    /// # Errors
    /// Not JSON of this shape.
    pub fn decode(value: &[u8]) -> Result<Self, DecodeError> {
        json::decode(value)
    }

    /// The bytes to store.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        json::encode(self)
    }
}
