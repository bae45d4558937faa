//! The model of the records, and the rounds of map calls that follow it. Records reach the kernel only here.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use clustermesh_api::v1::SourceRevision;
use clustermesh_ebpf::abi::NODE_PRESENT;
use clustermesh_ebpf::{Error, Maps, Plain, Table};
use clustermesh_node_core::Model;
use clustermesh_node_core::kernel::plan::{Entries, Step};
use clustermesh_node_core::kernel::tables::Tables;
use clustermesh_node_core::lb::external::{is_of_pod, is_pod_behind};
use clustermesh_node_core::progress::Vector;
use tokio::sync::watch;
use tracing::{error, warn};

use crate::base::metrics::{Metrics, label};
use crate::egress::EgressKeeper;
use crate::kernel::host::RemoteCidrs;
use crate::policy::PolicyKeeper;

/// Pause before the next attempt after a failed map call.
pub const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Limit of refused records that the log names for one round.
const REFUSALS_LOGGED_MAX: usize = 8;

/// Reads the kernel's present entries, without those of pods that have ports of this node: [`crate::lb::external`] keeps these.
///
/// # Errors
/// A map cannot be read.
pub fn read_tables(maps: &Maps) -> Result<Tables, Error> {
    let nodes = maps.nodes.entries()?.into_iter();
    let frontends = maps.frontends.entries()?.into_iter();
    let mut backends = maps.backends.entries()?;
    backends.retain(|(_, backend)| !is_pod_behind(backend));
    Ok(Tables {
        nodes: nodes
            .filter(|(_, node)| node.flags & NODE_PRESENT != 0)
            .collect(),
        node_addresses: maps.node_addresses.entries()?.into_iter().collect(),
        ipcache: maps.ipcache.entries()?.into_iter().collect(),
        frontends: frontends.filter(|(key, _)| !is_of_pod(key)).collect(),
        ..Tables::of_backends(backends)
    })
}

/// Writes entries to a map, or removes them.
///
/// # Errors
/// The kernel refused it. It may have accepted a part.
pub fn write<K: Plain, V: Plain>(map: &Table<K, V>, entries: &Entries<K, V>) -> Result<(), Error> {
    match entries {
        Entries::Upsert(entries) => map.upsert(entries),
        Entries::Delete(keys) => map.delete(keys),
    }
}

/// State of the kernel as it is reported to the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Revision that the kernel has reached, by source cluster.
    pub vector: Vector,
    /// Numbers of refused records, by reason.
    pub refused: Vec<(&'static str, u64)>,
}

impl Applied {
    /// Converts the revisions to their wire form.
    #[must_use]
    pub fn source_revisions(&self) -> Vec<SourceRevision> {
        self.vector
            .iter()
            .map(|(cluster, position)| SourceRevision {
                cluster: cluster.to_string(),
                store_id: position.store_id,
                revision: position.revision,
            })
            .collect()
    }

    /// Converts the refusals to their wire form.
    #[must_use]
    pub fn refused_records(&self) -> BTreeMap<String, u64> {
        self.refused
            .iter()
            .map(|(reason, count)| ((*reason).to_owned(), *count))
            .collect()
    }
}

/// Keeps the kernel's maps in step with the model, in rounds that any task may start. It also publishes the
/// consequences.
pub struct Reconciler {
    maps: Maps,
    metrics: Metrics,
    /// Network policies. Each round brings them into the kernel, too.
    pub policies: Arc<PolicyKeeper>,
    /// Egress policies. Each round brings them into the kernel, too.
    pub egress: EgressKeeper,
    model: Mutex<Option<Model>>,
    /// Held for a whole round. Otherwise a slow round could publish its results over those of a later one.
    turn: Mutex<()>,
    /// True if the last round could not complete.
    has_missed: AtomicBool,
    /// State of the kernel. Each message on this channel makes the session report it to the server.
    pub applied: watch::Sender<Applied>,
    /// True once the kernel has held everything of a complete listing.
    pub synced: watch::Sender<bool>,
    /// True if a kernel state that is filled from the records alone would be complete.
    pub trusted: watch::Sender<bool>,
    /// Pod CIDRs of other nodes.
    pub remote_cidrs: watch::Sender<RemoteCidrs>,
    /// Notifies tasks when workloads have changed.
    pub workload_changes: watch::Sender<()>,
    /// Notifies tasks when services or workloads have changed, and with them perhaps the ports to probe.
    pub service_changes: watch::Sender<()>,
    /// Notifies tasks when the kernel has other backends for a UDP service.
    pub udp_changes: watch::Sender<()>,
    /// Notifies tasks when the mesh's prefixes have changed.
    pub mesh_changes: watch::Sender<()>,
    /// Notifies tasks when other nodes have changed, or the way to them. WireGuard devices and path probes depend on
    /// that.
    pub node_changes: watch::Sender<()>,
}

impl Reconciler {
    /// Creates the reconciler without a model. Until it has one, rounds do nothing.
    #[must_use]
    pub fn new(
        maps: Maps,
        metrics: Metrics,
        policies: Arc<PolicyKeeper>,
        egress: EgressKeeper,
    ) -> Self {
        Self {
            maps,
            metrics,
            policies,
            egress,
            model: Mutex::new(None),
            turn: Mutex::new(()),
            has_missed: AtomicBool::new(false),
            applied: watch::Sender::new(Applied::default()),
            synced: watch::Sender::new(false),
            trusted: watch::Sender::new(false),
            remote_cidrs: watch::Sender::new(RemoteCidrs::default()),
            workload_changes: watch::Sender::new(()),
            service_changes: watch::Sender::new(()),
            udp_changes: watch::Sender::new(()),
            mesh_changes: watch::Sender::new(()),
            node_changes: watch::Sender::new(()),
        }
    }

    /// Locks the model; `None` until the server's facts about this node are known. The lock is for short computations
    /// only.
    pub fn model(&self) -> MutexGuard<'_, Option<Model>> {
        self.model.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the last round of any task could not complete. The task that follows the records then tries
    /// again.
    #[must_use]
    pub fn has_missed(&self) -> bool {
        self.has_missed.load(Ordering::Relaxed)
    }

    /// Brings the kernel in step with the model, and publishes the consequences. Returns false if something must be
    /// tried again; [`Self::has_missed`] then returns true.
    pub fn round(&self) -> bool {
        let started = Instant::now();
        let _turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        let mut guard = self.model();
        let Some(model) = guard.as_mut() else {
            return true;
        };
        let plan = model.plan();
        let listed = model.is_listed();
        // Addresses that the records have left out come before the policies that need them.
        let has_new_pods = model.has_new_remote_pods();
        let early = has_new_pods.then(|| plan.is_empty() || self.carry_out(model, &plan));
        // Otherwise policies come first, because an address may reach other nodes only after its policies are in force.
        let has_policies = !listed || self.policies.follow(model);
        let has_nodes = early.unwrap_or_else(|| plan.is_empty() || self.carry_out(model, &plan));
        // Egress entries refer to nodes, so they come after these. They come before new pods hear of their Workloads.
        let has_egress = !listed || self.egress.follow(model);
        let complete = has_nodes && has_policies && has_egress;
        self.has_missed.store(!complete, Ordering::Relaxed);
        if complete && listed {
            model.finish();
        }
        self.publish_refusals(model);
        let applied = Applied {
            vector: model.applied().clone(),
            refused: model
                .refused()
                .counts()
                .map(|(reason, count)| (reason.name(), count))
                .collect(),
        };
        let cidrs = model
            .take_pod_cidrs_changed()
            .then(|| model.remote_pod_cidrs());
        let settled = complete && model.is_settled();
        let trusted = complete && model.is_trusted();
        let services = model.take_services_changed();
        let workloads = model.take_workloads_changed();
        let udp = complete && listed && model.take_udp_lists_changed();
        let peers = model.take_nodes_changed();
        let mesh = model.has_mesh_changed();
        drop(guard);
        if !plan.is_empty() {
            self.metrics
                .apply_seconds
                .observe(started.elapsed().as_secs_f64());
        }
        self.publish(applied);
        if listed {
            self.remote_cidrs.send_if_modified(|held| {
                let new = RemoteCidrs {
                    cidrs: cidrs.unwrap_or_else(|| held.cidrs.clone()),
                    complete: settled,
                };
                let changed = *held != new;
                *held = new;
                changed
            });
        }
        if mesh && listed {
            self.mesh_changes.send_replace(());
        }
        if peers && listed {
            self.node_changes.send_replace(());
        }
        if workloads && listed {
            self.workload_changes.send_replace(());
        }
        if udp {
            self.udp_changes.send_replace(());
        }
        if (services || workloads) && listed {
            self.service_changes.send_replace(());
        }
        self.trusted
            .send_if_modified(|held| std::mem::replace(held, trusted) != trusted);
        if complete && listed {
            self.synced
                .send_if_modified(|synced| !std::mem::replace(synced, true));
        }
        complete
    }

    fn publish(&self, applied: Applied) {
        let held = self.applied.borrow().vector.clone();
        let news = applied.vector.iter();
        for (cluster, position) in news.filter(|(name, new)| held.get(name) != Some(*new)) {
            self.metrics
                .applied_revision
                .get_or_create(&label("source", cluster))
                .set(position.revision);
        }
        self.applied.send_if_modified(|held| {
            let changed = *held != applied;
            *held = applied;
            changed
        });
    }

    fn publish_refusals(&self, model: &mut Model) {
        let refused = model.refused().take_newest();
        for refusal in &refused {
            self.metrics
                .refused_records
                .get_or_create(&label("reason", refusal.reason.name()))
                .inc();
        }
        for refusal in refused.iter().take(REFUSALS_LOGGED_MAX) {
            warn!(
                reason = refusal.reason.name(),
                object = refusal.object,
                detail = refusal.detail,
                "record refused"
            );
        }
        if refused.len() > REFUSALS_LOGGED_MAX {
            warn!(
                more = refused.len() - REFUSALS_LOGGED_MAX,
                "refused more records, which are not listed here"
            );
        }
    }

    /// Returns false if a step failed. That step, and later ones that are unsafe without it, are planned again.
    fn carry_out(&self, model: &mut Model, plan: &[Step]) -> bool {
        let mut missed: Vec<&Step> = Vec::new();
        for step in plan {
            if !missed.iter().all(|missed| step.may_follow_missed(missed)) {
                missed.push(step);
                continue;
            }
            match take(&self.maps, step) {
                Ok(()) => model.commit(step),
                Err(cause) => {
                    let (map, entries) = step.extent();
                    error!(map, entries, error = %cause, "cannot write all entries of a kernel map; retrying");
                    self.metrics
                        .map_failures
                        .get_or_create(&label("map", map))
                        .inc();
                    missed.push(step);
                }
            }
        }
        if missed.is_empty() {
            return true;
        }
        // The kernel may have accepted a part of a failed step, so its entries are read again.
        match read_tables(&self.maps) {
            Ok(actual) => model.replace_actual(actual),
            Err(cause) => {
                error!(error = %cause, "cannot read the kernel maps after a failed write; retrying");
                model.compare_all();
            }
        }
        false
    }
}

fn take(maps: &Maps, step: &Step) -> Result<(), Error> {
    match step {
        Step::Nodes(Entries::Upsert(entries)) => maps.nodes.upsert(entries),
        Step::Nodes(Entries::Delete(keys)) => {
            maps.nodes.clear(keys)?;
            // The next node with this index starts at zero.
            maps.forget_sent(keys)
        }
        Step::NodeAddresses(entries) => write(&maps.node_addresses, entries),
        Step::Ipcache(entries) => write(&maps.ipcache, entries),
        Step::Backends(entries) => write(&maps.backends, entries),
        Step::Frontends(entries) => write(&maps.frontends, entries),
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf::abi::{NODES_MAX, NodeAddressValue, v4_mapped};

    use crate::fixture::Fixture;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_round_does_not_overtake_one_that_is_still_publishing() {
        let fixture = Fixture::new("");
        let reconciler = &fixture.reconciler;
        fixture.know_all();
        assert!(reconciler.round());
        let known = || fixture.maps.node_addresses.len().unwrap();
        let before = known();
        std::thread::scope(|scope| {
            // A reader keeps the first round from publishing.
            let reader = reconciler.trusted.borrow();
            fixture.add_node(2);
            scope.spawn(|| reconciler.round());
            while known() == before {
                std::thread::yield_now();
            }
            fixture.add_node(3);
            scope.spawn(|| reconciler.round());
            std::thread::park_timeout(std::time::Duration::from_millis(300));
            let meanwhile = known();
            drop(reader);
            assert_eq!(meanwhile, before + 1);
        });
        assert_eq!(known(), before + 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_a_round_of_any_task_has_missed_is_known_until_it_is_made_up_for() {
        let fixture = Fixture::new("");
        let reconciler = &fixture.reconciler;
        fixture.know_all();
        assert!(reconciler.round() && !reconciler.has_missed());
        // Another program fills the map without the model's knowledge.
        let foreign = |number: u32| {
            let [_, b, c, d] = number.to_be_bytes();
            (
                v4_mapped([100, b, c, d]),
                NodeAddressValue { node_index: 7 },
            )
        };
        let foreign: Vec<_> = (0..NODES_MAX).map(foreign).collect();
        fixture.maps.node_addresses.upsert(&foreign).unwrap();
        fixture.add_node(2);
        assert!(!reconciler.round(), "there is no room");
        assert!(reconciler.has_missed());
        assert!(!reconciler.round(), "there is still none");
        // The other program makes room again.
        let keys: Vec<_> = foreign.iter().map(|(address, _)| *address).collect();
        fixture.maps.node_addresses.delete(&keys).unwrap();
        assert!(reconciler.round());
        assert!(!reconciler.has_missed());
        let held = fixture.maps.node_addresses.entries().unwrap();
        assert!(
            held.iter()
                .any(|(address, _)| *address == v4_mapped([192, 0, 2, 2]))
        );
    }
}
