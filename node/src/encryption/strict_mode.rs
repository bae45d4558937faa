//! Strict mode. It keeps the mesh's prefixes in the kernel and in the state directory, so that they are guarded before any
//! record is read.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_conditions::catalogue::agent::KERNEL_WRITE_FAILS;
use clustermesh_ebpf::abi::{MeshKey, MeshValue};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::encryption::mesh_prefixes::{
    FixedPrefixes, MeshPrefix, MeshPrefixes, mesh_key,
};
use clustermesh_node_core::kernel::plan::changes;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Drain, Stopwatch};
use tokio::sync::watch;

use crate::base::channels::send_if_new;
use crate::base::metrics::label;
use crate::base::state::{NodeFacts, StateError};
use crate::base::ticks;
use crate::contract::findings::Findings;
use crate::contract::inputs::Input;
use crate::contract::node::Node;
use crate::contract::reconciler::RETRY_AFTER;
use crate::kernel::maps::write;

static CAPACITY: Step = Step::new(
    Purpose::Limit,
    "strict mode lacks capacity for some of the mesh's prefixes",
);

/// The prefixes of earlier runs.
pub(super) const MESH_FILE: &str = "mesh.json";
/// Those that have come or gone since that file was written, which takes long in a large mesh.
pub(super) const MESH_CHANGES_FILE: &str = "mesh-changes.json";
const CHANGES_MAX: usize = 1_024;
/// Shortest time between two passes, each of which may write a file.
const PAUSE_MIN: Duration = Duration::from_millis(200);
/// Interval at which prefixes that are about to expire are checked.
const POLL_EVERY: Duration = Duration::from_secs(10);

/// The mesh's prefixes that this node knows; used only in strict mode.
pub struct MeshGuard {
    node: Node,
    inner: Mutex<Inner>,
    /// True once pods may start: programs are attached, and prefixes have been learnt, now or in an earlier run.
    ready: watch::Sender<bool>,
}

pub(super) struct Inner {
    prefixes: MeshPrefixes,
    /// True if the learnt prefixes are in the state directory.
    is_stored: bool,
    /// The contents of [`MESH_CHANGES_FILE`], with true for those that have come.
    changes: BTreeMap<MeshPrefix, bool>,
    /// True if prefixes have been learnt, now or in an earlier run.
    has_learnt: bool,
    /// True if the programs are attached.
    is_attached: bool,
    /// The contents of the map.
    written: HashMap<MeshKey, MeshValue>,
    /// The snapshot from which they were learnt.
    seen: Option<Snapshot>,
}

impl MeshGuard {
    /// Reads the prefixes of earlier runs. Returns `None` if strict mode is off.
    pub fn open(node: Node) -> anyhow::Result<Option<Arc<Self>>> {
        if !node.config.encryption.strict {
            return Ok(None);
        }
        let stored = node
            .files
            .read_rules::<Option<BTreeSet<MeshPrefix>>>(MESH_FILE)?;
        let changes = node
            .files
            .read_rules::<Vec<(MeshPrefix, bool)>>(MESH_CHANGES_FILE)?;
        let (has_learnt, mut stored) = (stored.is_some(), stored.unwrap_or_default());
        for (prefix, has_come) in &changes {
            match has_come {
                true => stored.insert(prefix.clone()),
                false => stored.remove(prefix),
            };
        }
        let inner = Inner {
            has_learnt,
            // An empty list must be stored, too, because it shows that the prefixes are known.
            is_stored: has_learnt,
            changes: changes.into_iter().collect(),
            prefixes: MeshPrefixes::restored(stored, node.config.map_scale),
            is_attached: false,
            written: node.maps.mesh.entries()?.into_iter().collect(),
            seen: None,
        };
        Ok(Some(Arc::new(Self {
            node,
            inner: Mutex::new(inner),
            ready: watch::Sender::new(false),
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits up to `limit` until pods may start; false if they may not.
    pub async fn wait_ready(&self, limit: Duration) -> bool {
        let mut ready = self.ready.subscribe();
        let wait = ready.wait_for(|ready| *ready);
        matches!(tokio::time::timeout(limit, wait).await, Ok(Ok(_)))
    }

    /// Notes that the programs that use the prefixes are attached.
    pub fn set_attached(&self) {
        self.lock().is_attached = true;
        self.publish_ready();
    }

    fn publish_ready(&self) {
        let is_ready = {
            let inner = self.lock();
            inner.is_attached && inner.has_learnt
        };
        send_if_new(&self.ready, is_ready);
    }

    /// Brings the map in step with the known prefixes. New ones are added before old ones are deleted.
    pub fn fill(&self, facts: &NodeFacts) -> Result<(), clustermesh_ebpf::Error> {
        self.fill_at(facts, None)
    }

    /// The same for some prefixes; `None` = all.
    fn fill_at(
        &self,
        facts: &NodeFacts,
        only: Option<&[MeshPrefix]>,
    ) -> Result<(), clustermesh_ebpf::Error> {
        let (config, maps) = (&self.node.config, &self.node.maps);
        let settings = &config.encryption;
        let underlay = self.node.signals.underlay.borrow().addresses.clone();
        let is_listed = self.node.reconciler.read(|_| ()).is_some();
        // The learnt pod CIDRs stay guarded within an exception.
        let ranges = config.routes.without_exceptions(&facts.cluster_pod_cidrs);
        let mut inner = self.lock();
        let fixed = FixedPrefixes {
            cluster: &config.cluster,
            ranges: &ranges,
            services: &facts.service_cidrs,
            listed: &settings.strict_cidrs,
            addresses: &underlay,
        };
        let (mut wanted, written) = match only {
            Some(only) => {
                let keys = only.iter().map(|of| mesh_key(of.prefix));
                let written: HashMap<_, _> = keys
                    .filter_map(|key| inner.written.remove_entry(&key))
                    .collect();
                (
                    inner
                        .prefixes
                        .entries_at(only, &settings.for_model(), &fixed),
                    written,
                )
            }
            None => (
                inner.prefixes.entries(&settings.for_model(), &fixed),
                std::mem::take(&mut inner.written),
            ),
        };
        // Only the kernel still has the prefixes of a lost file.
        if !inner.has_learnt && !is_listed {
            for (key, value) in &written {
                wanted.entry(*key).or_insert(*value);
            }
        }
        let mut changes = changes(&wanted, &written).into_iter();
        let done = changes.try_for_each(|entries| write(&maps.mesh, &entries));
        if done.is_ok() {
            inner.written.extend(wanted);
        } else {
            // It is unknown which entries the kernel accepted, and reading them may fail, too.
            inner.written.extend(written);
            inner.written = maps.mesh.entries()?.into_iter().collect();
        }
        done
    }

    /// Learns the prefixes that the records name now. Returns those for which the kernel and the state directory must follow;
    /// `None` = all.
    fn learn(&self, model: &Snapshot, now_ms: u64) -> Option<Vec<MeshPrefix>> {
        let mut inner = self.lock();
        // An attacker who cuts the node off from the records must not make it forget prefixes.
        if !*self.node.signals.connected.borrow() {
            inner.prefixes.restart_grace(now_ms);
        }
        let changes = inner
            .seen
            .replace(model.clone())
            .and_then(|seen| model.mesh_prefixes_since(&seen))
            .filter(|_| !model.external_prefixes().any(|of| inner.prefixes.has(&of)));
        let is_complete = |cluster: &str| model.is_complete(cluster);
        if let Some(changed) =
            changes.and_then(|all| inner.prefixes.follow(all, is_complete, now_ms))
        {
            let fits = model.is_large_mesh() && inner.changes.len() + changed.len() <= CHANGES_MAX;
            let was_stored = inner.is_stored;
            inner.is_stored &= changed.is_empty();
            return (was_stored && (fits || changed.is_empty())).then_some(changed);
        }
        let named = model.prefixes_of_nodes();
        let has_forgotten = inner.prefixes.forget(model.external_prefixes());
        if inner.prefixes.learn(named, is_complete, now_ms) || has_forgotten {
            inner.is_stored = false;
        }
        let remedy =
            "raise map_scale, or list ranges in encryption.strict_cidrs that cover the rest";
        CAPACITY.set((inner.prefixes.left_out() > 0).then_some(remedy));
        inner.is_stored.then(Vec::new)
    }

    /// After a crash between the two files, each prefix is as it was before this call or as it is now.
    fn store(&self, only: Option<&[MeshPrefix]>) -> Result<(), StateError> {
        let mut changes = self.lock().changes.clone();
        if let Some(only) = only {
            let inner = self.lock();
            changes.extend(only.iter().map(|of| (of.clone(), inner.prefixes.has(of))));
        } else {
            let prefixes: Vec<_> = self.lock().prefixes.iter().cloned().collect();
            self.node.files.write(MESH_FILE, &prefixes)?;
            changes.clear();
        }
        if !changes.is_empty() || !self.lock().changes.is_empty() {
            self.node
                .files
                .write(MESH_CHANGES_FILE, &Vec::from_iter(&changes))?;
        }
        let mut inner = self.lock();
        inner.changes = changes;
        inner.is_stored = true;
        inner.has_learnt = true;
        Ok(())
    }

    /// Returns false if the records are not listed. The end of the listing wakes the task.
    fn follow(&self, now_ms: u64) -> anyhow::Result<bool> {
        let Some(facts) = self.node.signals.facts.borrow().clone() else {
            return Ok(false);
        };
        let Some(changed) = self.node.reconciler.read(|model| self.learn(model, now_ms)) else {
            return Ok(false);
        };
        if changed.as_ref().is_none_or(|all| !all.is_empty()) {
            self.fill_at(&facts, changed.as_deref())
                .context("prefixes of the mesh in the kernel")?;
            self.store(changed.as_deref())
                .context("prefixes of the mesh in the state directory")?;
            self.publish_ready();
        }
        Ok(true)
    }
}

/// Keeps the prefixes in step with the records until the drain.
pub async fn run(guard: Arc<MeshGuard>, findings: Findings, mut input: Input, drain: Drain) {
    let mut has_failed = false;
    let clock = Stopwatch::start();
    let mut polls = ticks::every(POLL_EVERY);
    loop {
        tokio::select! {
            () = polls.tick() => {}
            () = input.changed() => {}
            () = tokio::time::sleep(RETRY_AFTER), if has_failed => {}
            () = drain.draining() => return,
        }
        let pass = input.begin();
        let outcome = tokio::task::block_in_place(|| guard.follow(clock.now_ms()));
        findings.note(
            &KERNEL_WRITE_FAILS,
            &outcome,
            "cannot update the mesh's prefixes for strict mode",
        );
        has_failed = outcome.is_err();
        match outcome {
            Ok(true) => input.finish(pass),
            Ok(false) => {}
            Err(_) => {
                let failures = &guard.node.metrics.map_failures;
                failures.get_or_create(&label("map", "mesh")).inc();
            }
        }
        tokio::time::sleep(PAUSE_MIN).await;
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf::abi::{MESH_LISTED, MESH_NODES, MESH_PODS, MESH_VIRTUAL};
    use clustermesh_node_core::change::Change;
    use clustermesh_node_core::encryption::mesh_prefixes::MESH_PREFIX_GRACE_MS;
    use clustermesh_node_core::records::NodeRecord;

    use super::*;
    use crate::fixture::Fixture;

    const STRICT: &str = "mode = \"all\"\nstrict = true\nstrict_cidrs = [\"10.9.0.0/16\"]";

    fn guard(fixture: &Fixture) -> Arc<MeshGuard> {
        MeshGuard::open(fixture.node.clone()).unwrap().unwrap()
    }

    fn flags(fixture: &Fixture, prefix: &str) -> Option<u32> {
        let key = mesh_key(prefix.parse().unwrap());
        let entries = fixture.maps.mesh.entries().unwrap();
        let mut found = entries.into_iter().filter(|(held, _)| *held == key);
        found.next().map(|(_, value)| value.flags)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pods_come_up_once_programs_are_attached_and_prefixes_known_here_or_from_before() {
        let fixture = Fixture::new(STRICT);
        let (guard, signals) = (guard(&fixture), &fixture.signals);
        let now = Duration::ZERO;
        guard.set_attached();
        assert!(!guard.wait_ready(now).await, "nothing is known");
        // Without the server's facts about this node, it learns nothing.
        guard.follow(0).unwrap();
        assert!(!guard.wait_ready(now).await);
        signals.facts.send_replace(Some(Fixture::facts()));
        fixture.add_node(2);
        guard.follow(0).unwrap();
        assert!(guard.wait_ready(now).await);
        // Another run knows the prefixes without any record.
        let again = self::guard(&fixture);
        assert!(!again.wait_ready(now).await, "not attached");
        again.set_attached();
        assert!(again.wait_ready(now).await);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_map_has_what_is_learnt_listed_and_ones_own_as_an_exception() {
        let fixture = Fixture::new(STRICT);
        let (guard, signals) = (guard(&fixture), &fixture.signals);
        signals.facts.send_replace(Some(Fixture::facts()));
        fixture.add_node(2);
        guard.follow(0).unwrap();
        for (prefix, expected) in [
            ("10.1.2.0/24", Some(MESH_PODS)),
            ("192.0.2.2/32", Some(MESH_NODES)),
            ("10.1.0.0/16", Some(MESH_PODS)),
            ("10.9.0.0/16", Some(MESH_LISTED)),
            ("10.101.0.0/16", Some(MESH_VIRTUAL)),
            ("192.0.2.1/32", Some(0)),
            ("10.1.3.0/24", None),
        ] {
            assert_eq!(flags(&fixture, prefix), expected, "{prefix}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_is_gone_stays_for_a_grace_that_runs_only_with_the_records_at_hand() {
        let fixture = Fixture::new(STRICT);
        let (guard, signals) = (guard(&fixture), &fixture.signals);
        signals.facts.send_replace(Some(Fixture::facts()));
        fixture.add_node(2);
        fixture.know_all();
        signals.connected.send_replace(true);
        guard.follow(0).unwrap();
        fixture.remove_node(2);
        guard.follow(1_000).unwrap();
        assert!(flags(&fixture, "10.1.2.0/24").is_some());
        // The node is cut off for the whole grace period.
        signals.connected.send_replace(false);
        guard.follow(2 * MESH_PREFIX_GRACE_MS).unwrap();
        signals.connected.send_replace(true);
        guard.follow(3 * MESH_PREFIX_GRACE_MS - 1).unwrap();
        assert!(flags(&fixture, "10.1.2.0/24").is_some());
        guard.follow(3 * MESH_PREFIX_GRACE_MS).unwrap();
        assert_eq!(flags(&fixture, "10.1.2.0/24"), None);
        let stored = fixture
            .files
            .read::<Vec<MeshPrefix>>(MESH_FILE)
            .unwrap()
            .unwrap();
        assert!(stored.is_empty(), "{stored:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_large_mesh_stores_only_changes_and_the_next_run_has_them() {
        let fixture = Fixture::new(STRICT);
        let (guard, signals) = (guard(&fixture), &fixture.signals);
        signals.facts.send_replace(Some(Fixture::facts()));
        signals.connected.send_replace(true);
        for number in 0..300_u16 {
            let [high, low] = number.to_be_bytes();
            fixture.apply(Change::Node {
                cluster: "a".into(),
                name: format!("x{number}").into(),
                node: Some(Box::new(NodeRecord {
                    underlay: vec![[198, 18, high, low].into()],
                    ..NodeRecord::default()
                })),
            });
        }
        fixture.add_node(2);
        fixture.know_all();
        guard.follow(0).unwrap();
        let whole = || fixture.files.read::<Vec<MeshPrefix>>(MESH_FILE).unwrap();
        let before = whole();
        fixture.add_node(3);
        fixture.remove_node(2);
        guard.follow(0).unwrap();
        let held = || ["10.1.2.0/24", "10.1.3.0/24"].map(|prefix| flags(&fixture, prefix));
        assert_eq!(held(), [Some(MESH_PODS); 2]);
        guard.follow(MESH_PREFIX_GRACE_MS).unwrap();
        assert_eq!(held(), [None, Some(MESH_PODS)]);
        assert_eq!(whole(), before);
        let again = self::guard(&fixture);
        assert!(
            again
                .lock()
                .prefixes
                .iter()
                .eq(guard.lock().prefixes.iter())
        );

        again.store(None).unwrap();
        assert_ne!(whole(), before);
        assert!(self::guard(&fixture).lock().changes.is_empty());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn there_is_no_guard_without_strict_mode() {
        let fixture = Fixture::new("mode = \"all\"");
        let guard = MeshGuard::open(fixture.node.clone()).unwrap();
        assert!(guard.is_none());
    }
}
