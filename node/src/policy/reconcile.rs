//! Compiles the policies for the identities of this node's pods, and writes them to the maps.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::PoisonError;
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{
    CONFIG_FLOWS_LEAN, CONFIG_MTLS, CONFIG_POLICY, IDENTITY_ANY, POLICED_EGRESS, POLICED_INGRESS,
    POLICED_MTLS, POLICED_PROXIED, PolicedValue,
};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::kernel::plan::Entries;
use clustermesh_node_core::policy::{
    Compiled, Grant, IDENTITY_ORPHAN, PolicyRecords, PolicyStep, PolicyTables, RemoteSet, Room,
    Subject,
};
use clustermesh_node_core::shared::Shared;
use tracing::{error, warn};

use super::{Inner, PolicyFeature, mtls, read};
use crate::base::config::Routing;
use crate::base::metrics::label;
use crate::base::threads;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::kernel::host::HOST_DEVICE;
use crate::kernel::maps::write;
use crate::kernel::open_connections::prepare_for_policies;
use crate::kernel::settings::FastPathPause;

/// Time that ADD waits for the records. After it, a pod that policies select starts with the kernel's entries for its
/// identity. These are from an earlier run. If there are none, no packet goes in or out yet.
const RECORDS_WAIT: Duration = Duration::from_secs(5);

/// Time that ADD waits for the compiler. The runtime then tries again.
const COMPILER_WAIT: Duration = Duration::from_secs(30);

/// The name under which pods' policies ask for remote pods.
const PART: &str = "policies";

/// The flags of an identity that gets and sends nothing, as long as it has no entries.
const CLOSED: u32 = POLICED_INGRESS | POLICED_EGRESS;

impl PolicyFeature {
    /// Closes the pods that have outlived the eBPF maps, as after `uninstall`, until their policies are compiled.
    ///
    /// A machine must reach its server first. The pods of another CNI plugin have kept their network, and must not lose it now.
    pub(crate) fn close_pods_in_new_maps(&self) -> Result<(), Error> {
        if self.is_audit() || !self.node.maps.endpoints.is_empty()? {
            return Ok(());
        }
        let (pods, mut inner) = (self.node.pods.borrow().clone(), self.lock());
        let open = pods.iter().filter(|pod| {
            pod.host_interface != HOST_DEVICE
                && !pod.is_chained
                && !inner.tables.policed.contains_key(&pod.identity)
        });
        let closed = open.map(|pod| (pod.identity, PolicedValue { flags: CLOSED }));
        let closed = Vec::from_iter(BTreeMap::from_iter(closed));
        if closed.is_empty() {
            return Ok(());
        }
        self.take(&mut inner, &PolicyStep::Policed(Entries::Upsert(closed)))
    }

    /// Waits until a pod of a held identity may start.
    pub(super) async fn wait_enforced(
        &self,
        identity: u32,
        subject: &Subject,
    ) -> anyhow::Result<()> {
        let is_known = || self.lock().known.contains(&identity);

        let is_running = self
            .node
            .pods
            .borrow()
            .iter()
            .any(|pod| pod.identity == identity);
        if is_running && is_known() && self.node.reconciler.read(super::worker::lags) != Some(true)
        {
            return Ok(());
        }
        let mut compiled = self.node.inputs.subscribe(&[Topic::Policies]);
        // Also for a known identity, because a pass from before the hold may be removing it.
        tokio::time::timeout(COMPILER_WAIT, self.catch_up())
            .await
            .context("the policy compiler is still busy")?;
        let flags = |inner: &Inner| {
            let policed = inner.policies.as_ref().map(|all| all.policed(subject));
            policed.unwrap_or(CLOSED) | subject.mtls_flags()
        };
        let rebuilt =
            async { while self.node.files.has_damage() && compiled.changed().await.is_ok() {} };
        tokio::time::timeout(RECORDS_WAIT, rebuilt).await.context(
            "a state file of the agent is damaged, and no server has sent the records yet",
        )?;
        if is_known() || self.is_audit() || flags(&self.lock()) == 0 {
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
        let _writing = threads::blocking(|| self.compiler.lock());
        let mut inner = self.lock();
        let value = PolicedValue {
            flags: flags(&inner),
        };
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

    /// Reconciles the maps with a snapshot; false if they lack some of its policies.
    pub(super) fn enforce(&self, model: &Snapshot) -> bool {
        let mut compiler = self.compiler.lock().unwrap_or_else(PoisonError::into_inner);
        let mut inner = self.lock().clone();
        let (job, policies) = (model.policy_job(), model.policies());
        let own = job.own.clone();
        let has_new_report = note_retained(&mut inner, model);
        inner.kept = if self.is_audit() {
            BTreeSet::new()
        } else {
            job.kept.clone()
        };
        let records = with_split(policies, model);
        let mut compile = |own: &BTreeSet<u32>| {
            if self.is_audit() {
                return (Compiled::default(), 0);
            }
            let compiled = compiler.compile(&records, own, Room::OF_KERNEL, &inner.tables.blocks);
            (compiled, compiler.compiled_identities)
        };
        let (mut compiled, count) = compile(&own);
        let named = self.named_remote_pods(model, &compiled.tables, &compiled.grants);
        let need = RemoteSet::union(named.values());
        let present = self.ask_for(model, &need);
        // These pods stay as they are until the kernel has the addresses that their rules name.
        let waiting = &inner.awaited.waiting(&named, &present, &policies.subjects) & &own;
        if !waiting.is_empty() {
            (compiled, _) = compile(&(&own - &waiting));
        }
        self.metrics.policy_compilations.inc_by(count as u64);
        compiled.unknown.extend(&waiting);
        if compiled.unknown.remove(&IDENTITY_ORPHAN) {
            let closed = PolicedValue { flags: CLOSED };
            compiled.tables.policed.insert(IDENTITY_ORPHAN, closed);
        }
        // While nothing is enforced, pods may ask for every name.
        let asking = own.iter().copied().filter(|_| !self.is_audit());
        self.names.update(policies, asking);
        self.report_left_out(compiled.fqdn_addresses_left_out);
        let stays =
            |identity: &u32| inner.kept.contains(identity) || compiled.unknown.contains(identity);
        self.dns.update(std::mem::take(&mut compiled.dns), stays);
        inner.audited_grants = self.compile_audited(model, &own);
        if policies.has_proxy {
            compiled.observe(
                &inner.audited_grants,
                &policies.observed_ports,
                Room::OF_KERNEL,
            );
        }
        let audited = self.named_remote_pods(model, &self.audited(), &inner.audited_grants);
        let need = RemoteSet::union(audited.values().chain([&need]));
        let lacks_pods = !self.ask_for(model, &need).covers(&need);
        inner.lacks_pods = lacks_pods;
        self.report(&mut inner, &compiled);
        inner.known = own.difference(&compiled.unknown).copied().collect();
        inner.own = own;
        inner.policies = Some(policies.clone());

        keep_grants(&mut inner, &mut compiled);
        self.keep_members(&mut inner, &mut compiled, model.policies());
        inner.wanted_ports = std::mem::take(&mut compiled.observed_ports);
        let written = self.write(&mut inner, compiled, model);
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
        } else {
            self.names
                .are_in_force(model.policy_inputs().map_or(0, |of| of.names_version));
            self.dns.store(&self.node.files);
            self.node.files.end_damage();
        }
        let is_complete = !inner.has_missed && !lacks_pods;
        // Entries that were kept may name further pods.
        let has_kept = !inner.kept.is_empty() || inner.known != inner.own;
        let kept = has_kept.then(|| self.named_remote_pods(model, &inner.tables, &BTreeMap::new()));
        let need = RemoteSet::union(kept.iter().flat_map(BTreeMap::values).chain([&need]));
        self.node.signals.remote_pods().set(PART, need);
        *self.lock() = inner;
        if has_new_report {
            self.node.inputs.report_again();
        }
        is_complete
    }

    fn named_remote_pods(
        &self,
        model: &Snapshot,
        tables: &PolicyTables,
        grants: &BTreeMap<u32, Vec<Grant>>,
    ) -> BTreeMap<u32, RemoteSet> {
        let config = &self.node.config;
        model.numbering().named(
            tables,
            grants,
            config.routing != Routing::Tunnel || config.chaining.enabled,
        )
    }

    /// Asks the record stream for these pods, too. Returns the pods whose addresses are in the kernel.
    fn ask_for(&self, model: &Snapshot, need: &RemoteSet) -> RemoteSet {
        let mut interest = self.node.signals.remote_pods();
        interest.add(PART, need);
        interest.held().and(model.remote_pods())
    }

    /// Compiles the policies in audit mode, with which flows are compared. They do not affect pods that they do not select.
    /// Returns their rules for HTTP and TLS, with which the proxy compares requests.
    fn compile_audited(&self, model: &Snapshot, own: &BTreeSet<u32>) -> BTreeMap<u32, Vec<Grant>> {
        let (policies, audited) = (model.policies(), model.audited_policies());
        let is_selected = |identity: &&u32| {
            let subject = policies.subjects.get(*identity);
            self.is_audit() || subject.is_some_and(|subject| audited.policed(subject) != 0)
        };
        let selected: BTreeSet<u32> = own.iter().filter(is_selected).copied().collect();
        let Compiled {
            tables, mut grants, ..
        } = if selected.is_empty() {
            Compiled::default()
        } else {
            let compile = |all: &PolicyRecords| {
                with_split(all, model).compile(&selected, Room::OF_KERNEL, &HashMap::new())
            };
            model.with_audited(compile)
        };
        *self.audited.write().unwrap_or_else(PoisonError::into_inner) = tables;
        grants.retain(|_, all| {
            all.retain(|grant| {
                !grant.requests.is_empty()
                    || !grant.server_names.is_empty()
                    || !grant.kafka.is_empty()
            });
            !all.is_empty()
        });
        grants
    }

    /// Changes the maps to the wanted contents, in steps that are safe while packets are being checked.
    fn write(&self, inner: &mut Inner, compiled: Compiled, model: &Snapshot) -> Result<(), Error> {
        let Compiled {
            tables: mut wanted,
            unknown,
            ..
        } = compiled;
        if !inner.kept.is_empty() {
            let valid = model.retained().valid(model.policies(), &inner.tables);
            wanted.keep(&valid, |identity| inner.kept.contains(&identity));
            // The further addresses of a node that the store has lost must not become `world`.
            for (key, value) in valid.blocks.iter().filter(|of| of.0.own == IDENTITY_ANY) {
                wanted.blocks.entry(*key).or_insert(*value);
            }
        }
        wanted.keep(&inner.tables, |identity| unknown.contains(&identity));
        match self.take_all(inner, &wanted, PolicyTables::steps_to) {
            Err(Error::MapFull { .. }) => {
                self.take_all(inner, &wanted, PolicyTables::steps_to_capacity_for)?;
                self.take_all(inner, &wanted, PolicyTables::steps_to)?;
            }
            result => result?,
        }
        mtls::set_flag(&self.node, &inner.tables)?;
        // Policies in audit mode judge flows.
        let is_lean = self.node.config.chaining.enabled
            && !self.node.config.chaining.all_flows
            && self.audited().policed.is_empty();
        self.node.settings.set_flag(CONFIG_FLOWS_LEAN, is_lean)?;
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
    pub(super) fn take(&self, inner: &mut Inner, step: &PolicyStep) -> Result<(), Error> {
        let Node { maps, settings, .. } = &self.node;
        match step {
            PolicyStep::Policies(entries) => write(&maps.policies, entries)?,
            PolicyStep::Blocks(entries) => write(&maps.blocks, entries)?,
            PolicyStep::Policed(entries) => {
                if let Entries::Upsert(all) = entries
                    && all.iter().any(|(_, of)| of.flags & POLICED_MTLS != 0)
                {
                    settings.set_flag(CONFIG_MTLS, true)?;
                }
                let _pause = self.prepare_chained_pods(inner, entries)?;
                write(&maps.policed, entries)?;
                if matches!(entries, Entries::Upsert(_)) {
                    settings.set_flag(CONFIG_POLICY, true)?;
                }
            }
        }
        inner.tables.commit(step);
        maps.raise_policy_version()
    }

    /// Takes the pods off the fast path to which these entries give their first policy.
    fn prepare_chained_pods(
        &self,
        inner: &Inner,
        entries: &Entries<u32, PolicedValue>,
    ) -> Result<Option<FastPathPause>, Error> {
        let (node, Entries::Upsert(all)) = (&self.node, entries) else {
            return Ok(None);
        };
        let mut first = BTreeSet::from_iter(all.iter().map(|(identity, _)| *identity));
        let policed = &inner.tables.policed;
        first.retain(|identity| policed.get(identity).is_none_or(|held| held.flags == 0));
        if first.is_empty() || !node.config.chaining.enabled {
            return Ok(None);
        }
        prepare_for_policies(&node.maps, &node.settings, &node.pods, |pod| {
            first.contains(&pod.identity)
        })
        .map(Some)
    }

    /// Reads the maps again. After a failed call it is unknown which entries the kernel accepted.
    fn read_back(&self, inner: &mut Inner) {
        match read(&self.node.maps) {
            Ok(tables) => inner.tables = Shared::new(tables),
            Err(cause) => {
                error!(error = %cause, "cannot read the policy maps after a failed write; retrying")
            }
        }
    }

    fn report(&self, inner: &mut Inner, compiled: &Compiled) {
        let (tables, room) = (&compiled.tables, Room::OF_KERNEL);
        self.node.metrics.set_map_usage(&[
            ("policies", tables.entries.len(), room.entries_max),
            ("blocks", tables.blocks.len(), room.blocks_max),
        ]);
        inner.lacking_hosts.clone_from(&compiled.lacking_hosts);
        if inner.too_large == compiled.too_large {
            return;
        }
        inner.too_large.clone_from(&compiled.too_large);
        let count = i64::try_from(inner.too_large.len()).unwrap_or(i64::MAX);
        self.metrics.policies_too_large.set(count);
    }
}

/// The records for a node that may lack the addresses of remote pods.
fn with_split(records: &PolicyRecords, model: &Snapshot) -> PolicyRecords {
    PolicyRecords {
        split: Some(model.numbering().split),
        ..records.clone()
    }
}

/// Takes the HTTP rules of a compilation. Identities that keep their entries in the maps keep their rules, too.
fn keep_grants(inner: &mut Inner, compiled: &mut Compiled) {
    let mut grants = std::mem::take(&mut compiled.grants);
    for (identity, policed) in &inner.tables.policed {
        let stays = inner.kept.contains(identity) || compiled.unknown.contains(identity);
        if stays && policed.flags & POLICED_PROXIED != 0 && !grants.contains_key(identity) {
            // After a restart only the proxy has them, so it must get no change yet.
            let Some(before) = &inner.grants else { return };
            grants.extend(before.get(identity).map(|held| (*identity, held.clone())));
        }
    }
    inner.grants = Some(grants);
}

/// Notes the policies that the store has lost. Returns whether they are others than before.
fn note_retained(inner: &mut Inner, model: &Snapshot) -> bool {
    let retained = Vec::from_iter(model.retained().policies().iter().map(ToString::to_string));
    std::mem::replace(&mut inner.retained, retained) != inner.retained
}
