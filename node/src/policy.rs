//! Brings network policies into the kernel. They are compiled for the identities of this node's pods, and apply before
//! a pod's first packet.

mod connections;
mod earlier;
mod feature;
mod host;
mod names;
mod state;

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use clustermesh_ebpf::abi::{CONFIG_POLICY, FlowRecord, POLICED_EGRESS, PolicedValue};
use clustermesh_ebpf::{Error, Maps};
use clustermesh_node_core::Model;
use clustermesh_node_core::kernel::plan::Entries;
use clustermesh_node_core::policy::{
    Compiled, PolicyRecords, PolicyStep, PolicyTables, RANGES_PER_IDENTITY_MAX, Room, Subject,
    TooLarge,
};
use clustermesh_node_core::records::WorkloadName;
use prometheus_client::metrics::gauge::Gauge;
use tracing::{error, info, warn};

use crate::base::config::PolicyMode;
use crate::base::metrics::{label, metrics};
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::kernel::maps::write;

use names::Names;
pub(crate) use names::{Askers, is_among, may_ask, now_unix_seconds};
pub(crate) use state::POLICY_NAMES_FILE;

/// Time that ADD waits for the records. After it, a pod that policies select starts with the kernel's entries for its
/// identity. These are from an earlier run. If there are none, no packet goes in or out yet.
const RECORDS_WAIT: Duration = Duration::from_secs(5);

metrics! {
    /// Metrics of network policies.
    pub struct PolicyMetrics in "clustermesh_node" {
        /// Identities whose policies do not fit into the kernel maps: their pods get and send nothing; see the log
        policies_too_large: Gauge,
    }
}

/// Keeps the policy maps in step with the records and the node's pods.
pub struct PolicyFeature {
    node: Node,
    metrics: PolicyMetrics,
    inner: Mutex<Inner>,
    names: Names,
    /// Rules that would apply if the policies on trial were in force, too. Empty if there are none.
    audited: RwLock<PolicyTables>,
}

#[derive(Default)]
struct Inner {
    /// The contents of the maps.
    tables: PolicyTables,
    /// Identities whose entries in the maps match the records.
    known: BTreeSet<u32>,
    /// Identities of the last compilation.
    own: BTreeSet<u32>,
    /// Identities of pods that are being added, with the number of these pods.
    held: HashMap<u32, usize>,
    /// True if a map call has failed.
    has_missed: bool,
    /// True if policies need pods of other clusters that the records leave out.
    lacks_pods: bool,
    /// True if the last compilation removed no entries.
    keeps_all: bool,
    too_large: Vec<TooLarge>,
    /// Policies from the state folder, until the records have been read.
    stored: PolicyRecords,
}

/// Keeps the policies of an identity in the kernel while its first pod is being added.
pub struct Held<'a> {
    keeper: &'a PolicyFeature,
    identity: u32,
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        let mut inner = self.keeper.lock();
        if let Entry::Occupied(mut held) = inner.held.entry(self.identity) {
            *held.get_mut() -= 1;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }
}

impl PolicyFeature {
    /// Takes over the kernel's policies. They stay until the records have been read.
    ///
    /// # Errors
    /// The maps or the state folder cannot be read.
    fn take_over(node: Node, metrics: PolicyMetrics) -> anyhow::Result<Self> {
        let inner = Inner {
            tables: read(&node.maps)?,
            stored: PolicyRecords {
                is_node_judged: node.config.policies_for_node,
                ..state::load(&node.files)?
            },
            ..Inner::default()
        };
        node.settings
            .set_flag(CONFIG_POLICY, !inner.tables.policed.is_empty())?;
        let keeper = Self {
            names: Names::open(&node.files)?,
            node,
            metrics,
            inner: Mutex::new(inner),
            audited: RwLock::default(),
        };
        keeper.hold_to_earlier()?;
        Ok(keeper)
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// From the next round on, keeps the policies of this identity in the kernel.
    pub fn hold(&self, identity: u32) -> Held<'_> {
        *self.lock().held.entry(identity).or_default() += 1;
        Held {
            keeper: self,
            identity,
        }
    }

    /// Waits until a pod of a held identity may start.
    ///
    /// # Errors
    /// The kernel refused the policies.
    async fn wait_enforced(&self, identity: u32, subject: &Subject) -> Result<(), Error> {
        let is_known = || self.lock().known.contains(&identity);
        if is_known() {
            return Ok(());
        }
        let mut compiled = self.node.inputs.subscribe(&[Topic::Policies]);
        tokio::task::block_in_place(|| self.node.reconciler.round());
        let is_audit = self.node.config.policy_mode == PolicyMode::Audit;
        if is_known() || is_audit || self.lock().stored.policed(subject) == 0 {
            return Ok(());
        }
        let records = async { while !is_known() && compiled.changed().await.is_ok() {} };
        if tokio::time::timeout(RECORDS_WAIT, records).await.is_ok() {
            return Ok(());
        }
        warn!(
            identity,
            "network policies have not arrived from the server; the new pod starts with the kernel's present rules \
             for its identity"
        );
        let mut inner = self.lock();
        let flags = inner.stored.policed(subject);
        let value = PolicedValue { flags };
        let pods = self.node.pods.borrow().clone();
        // A new policy waits for all pods of the identity alike. Those that run must not be cut off.
        let is_open = inner.lacks_pods && pods.iter().any(|pod| pod.identity == identity);
        let is_known = inner.known.contains(&identity);
        if !is_open && !is_known && !inner.tables.policed.contains_key(&identity) {
            let selected = Entries::Upsert(vec![(identity, value)]);
            self.take(&mut inner, &PolicyStep::Policed(selected))?;
        }
        Ok(())
    }

    /// Brings the kernel in step with the records; false if something must be tried again.
    fn follow(&self, model: &mut Model, changed: &mut Vec<Topic>) -> bool {
        let mut inner = self.lock();
        let own = self.own_identities(model, &inner);
        let has_news = model.take_policies_changed();
        // A new store that lacks policies was not told to delete them.
        let is_audit = self.node.config.policy_mode == PolicyMode::Audit;
        let keeps_all = model.is_distrusted() && !is_audit;
        let is_due = has_news
            || inner.has_missed
            || inner.lacks_pods
            || inner.keeps_all != keeps_all
            || self.names.are_due();
        if !is_due && own == inner.own {
            return true;
        }
        let (names, version) = self.names.known();
        model.set_known_names(&names);
        model.set_node_judged(self.node.config.policies_for_node);
        let policies = model.policies();
        // The identities of receivers decide about what a pod sends. Such pods stay as they are until the records have
        // all of these identities.
        let may_wait = model.lacks_remote_pods() && !is_audit;
        let is_judged = |subject: &Subject| policies.policed(subject) & POLICED_EGRESS != 0;
        let waits =
            |identity: &u32| may_wait && policies.subjects.get(identity).is_some_and(is_judged);
        let (waiting, ready): (BTreeSet<u32>, BTreeSet<u32>) = own.iter().copied().partition(waits);
        let mut compiled = if is_audit {
            Compiled::default()
        } else {
            policies.compile(&ready, Room::OF_KERNEL, &inner.tables.blocks)
        };
        compiled.unknown.extend(&waiting);
        // While nothing is enforced, pods may ask for every name.
        let asking = own.iter().copied().filter(|_| !is_audit);
        self.names
            .follow(policies, model.audited_policies(), asking);
        self.try_audited(model, &own);
        let lacks_pods =
            model.lacks_remote_pods() && (!waiting.is_empty() || judge_outgoing(&self.audited()));
        inner.lacks_pods = lacks_pods;
        self.report(&mut inner, &compiled);
        inner.known = own.difference(&compiled.unknown).copied().collect();
        inner.own = own;
        inner.keeps_all = keeps_all;
        let written = self.write(&mut inner, compiled, keeps_all);
        inner.has_missed = written.is_err();
        if let Err(cause) = written {
            error!(
                error = %cause,
                "cannot write all network policies to the kernel; some are missing or outdated; retrying"
            );
            let failures = &self.node.metrics.map_failures;
            failures.get_or_create(&label("map", "policies")).inc();
            inner.known.clear();
            self.read_back(&mut inner);
            return false;
        }
        self.names.are_in_force(version);
        if !keeps_all {
            self.store(&mut inner, model);
        }
        changed.push(Topic::Policies);
        !lacks_pods
    }

    /// Compiles the policies on trial, with which flows are compared. They do not affect pods that they do not select.
    fn try_audited(&self, model: &mut Model, own: &BTreeSet<u32>) {
        let is_audit = self.node.config.policy_mode == PolicyMode::Audit;
        let (policies, audited) = (model.policies(), model.audited_policies());
        let is_selected = |identity: &&u32| {
            let subject = policies.subjects.get(*identity);
            is_audit || subject.is_some_and(|subject| audited.policed(subject) != 0)
        };
        let selected: BTreeSet<u32> = own.iter().filter(is_selected).copied().collect();
        let tables = if selected.is_empty() {
            PolicyTables::default()
        } else {
            let compile =
                |all: &PolicyRecords| all.compile(&selected, Room::OF_KERNEL, &HashMap::new());
            model.with_audited(compile).tables
        };
        *self.audited.write().unwrap_or_else(PoisonError::into_inner) = tables;
    }

    fn audited(&self) -> RwLockReadGuard<'_, PolicyTables> {
        self.audited.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks the record of a packet that policies on trial would have dropped. `is_reply` tells whether the packet goes
    /// to the side that opened the connection.
    pub fn audit(&self, record: &mut FlowRecord, is_reply: Option<bool>) {
        self.audited().audit(record, is_reply);
    }

    /// Returns the identities of the node's pods, also those that pods are about to get, and those of pods that are
    /// being added.
    fn own_identities(&self, model: &Model, inner: &Inner) -> BTreeSet<u32> {
        let mut own: BTreeSet<u32> = inner.held.keys().copied().collect();
        for endpoint in self.node.pods.borrow().iter() {
            let name = WorkloadName {
                namespace: endpoint.namespace.as_str().into(),
                name: endpoint.name.as_str().into(),
            };
            own.insert(endpoint.identity);
            own.extend(model.workload(&name).and_then(|workload| workload.identity));
        }
        own
    }

    /// Changes the maps to the wanted contents, in steps that are safe while packets are being checked.
    fn write(&self, inner: &mut Inner, compiled: Compiled, keeps_all: bool) -> Result<(), Error> {
        let Compiled {
            tables: mut wanted,
            unknown,
            ..
        } = compiled;
        wanted.keep(&inner.tables, |identity| {
            keeps_all || unknown.contains(&identity)
        });
        match self.take_all(inner, &wanted, PolicyTables::steps_to) {
            Err(Error::MapFull { .. }) => {
                self.take_all(inner, &wanted, PolicyTables::steps_to_room_for)?;
                self.take_all(inner, &wanted, PolicyTables::steps_to)?;
            }
            result => result?,
        }
        self.node
            .settings
            .set_flag(CONFIG_POLICY, !inner.tables.policed.is_empty())
    }

    fn take_all(
        &self,
        inner: &mut Inner,
        wanted: &PolicyTables,
        steps: impl Fn(&PolicyTables, &PolicyTables) -> Vec<PolicyStep>,
    ) -> Result<(), Error> {
        let steps = steps(&inner.tables, wanted);
        steps.iter().try_for_each(|step| self.take(inner, step))
    }

    /// Carries out one step.
    fn take(&self, inner: &mut Inner, step: &PolicyStep) -> Result<(), Error> {
        let Node { maps, settings, .. } = &self.node;
        match step {
            PolicyStep::Policies(entries) => write(&maps.policies, entries)?,
            PolicyStep::Blocks(entries) => write(&maps.blocks, entries)?,
            PolicyStep::Policed(entries) => {
                write(&maps.policed, entries)?;
                if matches!(entries, Entries::Upsert(_)) {
                    settings.set_flag(CONFIG_POLICY, true)?;
                }
            }
        }
        inner.tables.commit(step);
        Ok(())
    }

    /// Reads the maps again. After a failed call it is unknown which entries the kernel accepted.
    fn read_back(&self, inner: &mut Inner) {
        match read(&self.node.maps) {
            Ok(tables) => inner.tables = tables,
            Err(cause) => {
                error!(error = %cause, "cannot read the policy maps after a failed write; retrying")
            }
        }
    }

    fn report(&self, inner: &mut Inner, compiled: &Compiled) {
        if inner.too_large == compiled.too_large {
            return;
        }
        inner.too_large.clone_from(&compiled.too_large);
        let count = i64::try_from(inner.too_large.len()).unwrap_or(i64::MAX);
        self.metrics.policies_too_large.set(count);
        if inner.too_large.is_empty() {
            info!("all network policies fit into the kernel maps again");
        }
        for fault in inner.too_large.iter().map(text) {
            error!(fault, "network policies are too large");
        }
    }

    /// Returns whether policies select any pod of this node; `None` until the records about all of them are known.
    #[must_use]
    pub fn selects_any(&self) -> Option<bool> {
        let inner = self.lock();
        let is_known = !inner.own.is_empty() && inner.known.is_superset(&inner.own);
        is_known.then(|| !inner.tables.policed.is_empty())
    }

    /// Returns a description of each policy that is not fully in force.
    #[must_use]
    pub fn faults(&self) -> Vec<String> {
        self.lock().too_large.iter().map(text).collect()
    }

    fn store(&self, inner: &mut Inner, model: &Model) {
        if let Err(error) = state::store(&self.node.files, &mut inner.stored, model.policies()) {
            warn!(%error, "cannot store the network policies; a start without the server would use older ones");
        }
    }
}

/// Returns whether policies decide about what any pod sends.
fn judge_outgoing(tables: &PolicyTables) -> bool {
    let mut policed = tables.policed.values();
    policed.any(|value| value.flags & POLICED_EGRESS != 0)
}

/// Reads the kernel's policies.
fn read(maps: &Maps) -> Result<PolicyTables, Error> {
    Ok(PolicyTables {
        policed: maps.policed.entries()?.into_iter().collect(),
        entries: maps.policies.entries()?.into_iter().collect(),
        blocks: maps.blocks.entries()?.into_iter().collect(),
    })
}

fn text(too_large: &TooLarge) -> String {
    let names: Vec<String> = too_large.policies.iter().map(ToString::to_string).collect();
    format!(
        "{}: exceeds the {} entries and {} address ranges for all policies of a node, or the \
         {RANGES_PER_IDENTITY_MAX} ranges for one pod. Pods of identity {} get and send nothing. Select fewer peers, \
         ports or ranges",
        names.join(", "),
        Room::OF_KERNEL.entries_max,
        Room::OF_KERNEL.blocks_max,
        too_large.identity
    )
}

#[cfg(test)]
mod tests;
