//! Source clusters: names to small numbers, and which cluster id is accepted from each.

use std::collections::HashMap;

use clustermesh_api::manifest::DRAIN_SECONDS_MAX;
use clustermesh_api::records::EvacuationOrder;

use ipnetwork::IpNetwork;

use crate::records::{ClusterConfig, ClusterName};

/// A source cluster's place in [`Sources`].
pub(super) type SourceId = u16;

/// Own cluster.
pub(super) const OWN: SourceId = 0;

/// Source clusters, own one included: the largest mesh has 511.
pub(super) const SOURCES_MAX: usize = 512;

#[derive(Clone, Default)]
struct Source {
    name: ClusterName,
    config: Option<ClusterConfig>,
    accepted: Option<u16>,
    synced: bool,
    /// The orders of its operator.
    evacuates: Box<[EvacuationOrder]>,
    pod_ranges: Box<[IpNetwork]>,
}

#[derive(Clone)]
pub(super) struct Sources {
    by_name: HashMap<ClusterName, SourceId>,
    list: Vec<Source>,
}

impl Sources {
    pub(super) fn new(name: ClusterName, cluster_id: u16) -> Self {
        let own = Source {
            name: name.clone(),
            config: Some(ClusterConfig {
                id: cluster_id,
                slices: true,
                is_policy_local: false,
            }),
            accepted: Some(cluster_id),
            synced: true,
            ..Source::default()
        };
        Self {
            by_name: HashMap::from([(name, OWN)]),
            list: vec![own],
        }
    }

    /// The number of a cluster; `None` past [`SOURCES_MAX`].
    pub(super) fn intern(&mut self, name: &ClusterName) -> Option<SourceId> {
        if let Some(id) = self.by_name.get(name) {
            return Some(*id);
        }
        if self.list.len() >= SOURCES_MAX {
            return None;
        }
        let id = SourceId::try_from(self.list.len()).ok()?;
        self.list.push(Source {
            name: name.clone(),
            ..Source::default()
        });
        self.by_name.insert(name.clone(), id);
        Some(id)
    }

    /// The clusters whose records count, each with its id.
    pub(super) fn accepted(&self) -> impl Iterator<Item = (SourceId, u16)> {
        (OWN..)
            .zip(&self.list)
            .filter_map(|(source, of)| Some((source, of.accepted?)))
    }

    fn get(&self, source: SourceId) -> Option<&Source> {
        self.list.get(usize::from(source))
    }

    pub(super) fn name(&self, source: SourceId) -> &str {
        self.get(source).map_or("", |source| &source.name)
    }

    /// The cluster id under which records of the source are accepted.
    pub(super) fn cluster_id(&self, source: SourceId) -> Option<u16> {
        self.get(source)?.accepted
    }

    /// The cluster id under which records of the cluster of that name are accepted.
    pub(super) fn id_of(&self, name: &ClusterName) -> Option<u16> {
        self.cluster_id(*self.by_name.get(name)?)
    }

    /// The name of the cluster whose records are accepted under this id.
    pub(super) fn name_of_id(&self, cluster_id: u16) -> Option<&str> {
        let found = self
            .list
            .iter()
            .find(|source| source.accepted == Some(cluster_id));
        found.map(|source| &*source.name)
    }

    /// True if backends of the source are read from slices, not from service records.
    pub(super) fn has_slices(&self, source: SourceId) -> bool {
        let config = self.get(source).and_then(|source| source.config);
        config.is_some_and(|config| config.slices)
    }

    /// The orders of all operators about a cluster.
    fn orders_about(&self, source: SourceId) -> impl Iterator<Item = &EvacuationOrder> {
        let orders = self.list.iter().flat_map(|teller| &teller.evacuates);
        orders.filter(move |order| order.cluster == self.name(source))
    }

    /// The share of a namespace's new connections that is to leave the cluster, 0 to 100.
    pub(super) fn evacuated_percent(&self, source: SourceId, namespace: &str) -> u8 {
        let orders = self.orders_about(source);
        orders
            .map(|order| order.extent.percent_in(namespace))
            .max()
            .unwrap_or(0)
    }

    /// True if none of a namespace's new connections are to go there.
    pub(super) fn is_evacuated(&self, source: SourceId, namespace: &str) -> bool {
        self.evacuated_percent(source, namespace) == 100
    }

    /// The shortest `drainSeconds` of the orders that move all of a namespace's connections away from the cluster.
    pub(super) fn drain_seconds(&self, source: SourceId, namespace: &str) -> Option<u32> {
        let orders = self.orders_about(source);
        let whole = orders.filter(|order| order.extent.percent_in(namespace) == 100);
        let shortest = whole.filter_map(|order| order.drain_seconds).min()?;
        Some(shortest.min(DRAIN_SECONDS_MAX))
    }

    /// Sets the orders of a source's operator. Returns all clusters that this may concern.
    pub(super) fn set_orders(
        &mut self,
        source: SourceId,
        orders: Box<[EvacuationOrder]>,
    ) -> Vec<SourceId> {
        let entry = self.list.get_mut(usize::from(source));
        let Some(entry) = entry.filter(|entry| entry.evacuates != orders) else {
            return Vec::new();
        };
        let before = std::mem::replace(&mut entry.evacuates, orders.clone());
        let orders = before.iter().chain(&orders);
        orders
            .filter_map(|order| self.find(&order.cluster))
            .collect()
    }

    /// The ranges from which a cluster says that its nodes get their pod CIDRs.
    pub(super) fn pod_ranges(&self, source: SourceId) -> &[IpNetwork] {
        self.list
            .get(usize::from(source))
            .map_or(&[], |of| &of.pod_ranges)
    }

    pub(super) fn set_pod_ranges(&mut self, source: SourceId, ranges: Box<[IpNetwork]>) {
        if let Some(entry) = self.list.get_mut(usize::from(source)) {
            entry.pod_ranges = ranges;
        }
    }

    /// Sets what a peer says of itself. Returns the sources whose accepted id changed; an id that
    /// is 0, ours or held by an earlier source is not accepted.
    pub(super) fn set_config(
        &mut self,
        source: SourceId,
        config: Option<ClusterConfig>,
    ) -> Vec<SourceId> {
        if source == OWN {
            return Vec::new();
        }
        if let Some(entry) = self.list.get_mut(usize::from(source)) {
            entry.config = config;
            if config.is_none() {
                entry.synced = false;
            }
        }
        let mut changed = Vec::new();
        // The incumbent keeps a disputed id: sources that hold one go first.
        let mut order: Vec<usize> = (0..self.list.len()).collect();
        order.sort_by_key(|i| self.list.get(*i).is_none_or(|s| s.accepted.is_none()));
        let mut taken = std::collections::HashSet::from([0]);
        for i in order {
            let Some(entry) = self.list.get_mut(i) else {
                continue;
            };
            let wanted = entry.config.map(|config| config.id);
            let accepted = wanted.filter(|id| taken.insert(*id));
            if entry.accepted != accepted {
                entry.accepted = accepted;
                changed.extend(SourceId::try_from(i));
            }
        }
        changed
    }

    /// True if this made a source complete that was not.
    pub(super) fn mark_synced(&mut self, name: &ClusterName) -> bool {
        let source = self.intern(name);
        let entry = source.and_then(|source| self.list.get_mut(usize::from(source)));
        entry.is_some_and(|entry| !std::mem::replace(&mut entry.synced, true))
    }

    /// The number of a cluster that is known.
    pub(super) fn find(&self, name: &str) -> Option<SourceId> {
        self.by_name.get(name).copied()
    }

    /// True for the own cluster, and for a peer whose complete copy has been seen.
    pub(super) fn is_synced(&self, name: &str) -> bool {
        let source = self.find(name).and_then(|source| self.get(source));
        source.is_some_and(|source| source.synced)
    }

    /// Known peers whose complete copy has not been seen yet.
    pub(super) fn unsynced(&self) -> impl Iterator<Item = u16> + '_ {
        self.list
            .iter()
            .filter(|source| !source.synced)
            .filter_map(|source| source.accepted)
    }
}
