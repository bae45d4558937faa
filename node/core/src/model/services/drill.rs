//! The effect of a failover drill. It changes backend lists and nothing else: DNS answers and announced routes also serve the
//! clients of other nodes.

use std::net::IpAddr;

use clustermesh_api::manifest::StoredDrill;
use clustermesh_ebpf_abi::FRONTEND_STANDBY;

use super::{Choice, Model};
use crate::dns::NamedBackend;
use crate::health::reachability::DeadNodes;
use crate::health::reachability::drill::{Order, Usage};
use crate::kernel::tables::{Tables, ip};
use crate::records::{ClusterName, Condition};
use crate::shared::Shared;

#[derive(Clone, Default)]
pub(in crate::model) struct Drills {
    /// The drill on record, if it names this node.
    pub(in crate::model) order: Option<Order>,
    /// It has arrived outside a listing, and has not started yet.
    pub(in crate::model) is_new: bool,
    /// The nodes that it has found dead.
    pub(in crate::model) dead: Shared<DeadNodes>,
}

impl Model {
    pub(in crate::model) fn apply_drill(
        &mut self,
        cluster: ClusterName,
        record: Option<Box<StoredDrill>>,
    ) {
        let record = record.filter(|of| of.object.spec.nodes.contains(&*self.settings.node));
        let drills = &mut self.drills;
        if record.is_some()
            || drills
                .order
                .as_ref()
                .is_some_and(|of| of.cluster == cluster)
        {
            drills.order = record.map(|record| Order {
                cluster,
                since_unix_ms: record.status.since_unix_ms,
                duration_seconds: record.object.spec.duration_seconds,
            });
            drills.is_new = !self.listing;
            // This wakes the failure detector.
            self.nodes_changed = true;
        }
    }

    /// The drill on record, if it names this node.
    #[must_use]
    pub const fn drill(&self) -> Option<&Order> {
        self.drills.order.as_ref()
    }

    /// Returns a drill that is to start. A listed one never starts, because its age is unknown. So neither a restart of
    /// the agent nor a restored store repeats a drill.
    #[must_use]
    pub fn new_drill(&self) -> Option<&Order> {
        self.drill().filter(|_| self.drills.is_new)
    }

    /// Sets the nodes that a drill has found dead. True if services may change.
    pub fn set_drilled_nodes(&mut self, dead: DeadNodes) -> bool {
        let has_changed = *self.drills.dead != dead;
        if has_changed {
            self.drills.dead = Shared::new(dead);
            self.services.mark_declared(|of| of.global);
        }
        has_changed
    }

    pub(super) fn is_drilled(&self, backend: IpAddr) -> bool {
        // All these nodes are of one cluster.
        let Some((cluster, _)) = self.drills.dead.iter().next() else {
            return false;
        };
        let index = self.node_of(backend);
        let name = index.and_then(|index| self.nodes.names.get(&index));
        name.is_some_and(|name| {
            self.drills.dead.contains(cluster, name)
                && self
                    .node_named(cluster, name)
                    .is_some_and(|node| node.index == index)
        })
    }

    /// Marks the drilled backends as dead if one of another cluster is ready. So a real failure during a drill still fails over to them.
    pub(super) fn mark_drilled(&self, choices: &mut [Choice]) {
        let Some((cluster, _)) = self.drills.dead.iter().next() else {
            return;
        };
        let id = self.sources.id_of(&cluster.into());
        let takes_over = |of: &Choice| {
            of.condition == Condition::Ready && !of.on_dead_node && Some(of.value.cluster_id) != id
        };
        if choices.iter().any(takes_over) {
            for choice in choices {
                choice.on_dead_node |= self.is_drilled(ip(&choice.value.address));
            }
        }
    }

    /// How services use a cluster, by [`Self::actual`] or [`Self::wanted`]. A headless one counts if it has no backend elsewhere.
    #[must_use]
    pub fn usage_of(&self, cluster: &ClusterName, tables: &Tables) -> Usage {
        let (mut usage, cluster_id) = (Usage::default(), self.sources.id_of(cluster));
        for (service, declaration) in self.services.declarations().filter(|(_, of)| of.global) {
            let mut named = self.named_backends(&service.name, declaration);
            named.retain(|backend| !declaration.clusters.is_passive(&backend.cluster));
            let is_there = |of: &NamedBackend| *of.cluster == **cluster;
            let mut is_user = named.iter().any(is_there)
                && named
                    .iter()
                    .all(|of| is_there(of) || self.is_on_dead_node(of.address));
            for key in service
                .frontends
                .iter()
                .filter(|key| key.reserved & FRONTEND_STANDBY == 0)
            {
                let list = tables.backends_of(key);
                let is_outdated = service.dirty || list != self.wanted.backends_of(key);
                for backend in list.iter().filter(|of| Some(of.cluster_id) == cluster_id) {
                    is_user = true;
                    usage.is_failing_over |=
                        is_outdated || !self.is_drilled(self.real_backend(ip(&backend.address)));
                }
            }
            usage.services.extend(is_user.then(|| service.name.clone()));
        }
        usage
    }
}
