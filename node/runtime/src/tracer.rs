//! Makes the maps follow the feed, and names the records.

mod containers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use anyhow::Result;
use clustermesh_api::runtime::{InspectRequest, Item, Observed, Pod, Report};
use clustermesh_api::tetragon::{Container, TracingPolicyStats, TracingPolicyStatus};
use clustermesh_ebpf_runtime::table::{FETCHES_MAX, SELECTORS_MAX};
use clustermesh_ebpf_runtime::{COUNTER_NAMES, HOOK, LOST, UNTRACKED};
use clustermesh_process::clock::since_epoch;
use clustermesh_process::feed::Entries;
use clustermesh_runtime_core::clients::Clients;
use clustermesh_runtime_core::events::Names;
use clustermesh_runtime_core::record::{Process, Record, is_new_container};
use clustermesh_runtime_core::selection::Selection;
use clustermesh_runtime_core::table::Plan;
use tracing::warn;

use crate::cgroups::{Cgroup, Found, Hierarchy};
use crate::containers::describe;
use crate::datapath::{Datapath, Ring, monotonic_ns};
use crate::policies::{Fitted, Loaded, blame, states, status};
use crate::requests::Requests;
use crate::service::Shared;
use containers::Split;

/// Ticks for which a replaced table stays, and the name of a deleted pod. Programs and waiting records still use them.
const GRACE_TICKS: u32 = 10;
/// Ticks between two searches for containers outside their pods.
const STRAY_TICKS: u32 = 5;
/// Beyond so many series of matches, those of namespaces without a pod here are deleted.
const IDLE_SERIES_MAX: usize = 768;
/// A smaller change of the clock is ignored, so that a process keeps its start time.
const CLOCK_STEP_NS: u64 = 50_000_000;

pub struct Tracer {
    datapath: Datapath,
    hierarchy: Hierarchy,
    /// Has the containers' bundles.
    host_run: PathBuf,
    shared: Arc<Shared>,
    entries: Arc<Entries<Item>>,
    /// By the pods' keys in the feed.
    cgroups: BTreeMap<String, Cgroup>,
    /// A container that lies outside its pod's cgroup, by the ID of that.
    strays: BTreeMap<u64, PathBuf>,
    /// Since the last search for those.
    stray_ticks: u32,
    /// The contents of `PODS`.
    traced: BTreeMap<u64, u64>,
    /// The contents of `CONTAINERS`.
    containers: BTreeMap<[u64; 2], u64>,
    /// By the pods' cgroups.
    splits: BTreeMap<u64, Split>,
    /// The search for the containers of those, within one pass.
    found: Option<Found>,
    requests: Requests,
    /// Matches in containers that still had all policies of their pod.
    unselected: u64,
    names: Names,
    /// Ticks for which each cgroup and table that is no longer in `traced` stays.
    retired_pods: BTreeMap<u64, u32>,
    retired_tables: BTreeMap<u64, u32>,
    /// `PATHS` may have entries of no plan: from an earlier run, or from a write that failed.
    has_garbage: bool,
    fitted: Fitted,
    policies: Vec<TracingPolicyStatus>,
    report: Report,
    announced: u64,
}

/// Counts the grace down for those that are not in use. Returns whether one has expired.
fn expire(retired: &mut BTreeMap<u64, u32>, is_used: impl Fn(u64) -> bool) -> bool {
    retired.retain(|id, _| !is_used(*id));
    retired.values_mut().for_each(|ticks| *ticks -= 1);
    retired.extract_if(.., |_, ticks| *ticks == 0).count() > 0
}

impl Tracer {
    pub fn new(
        datapath: Datapath,
        hierarchy: Hierarchy,
        host_run: PathBuf,
        shared: Arc<Shared>,
    ) -> Result<Self> {
        let mut tracer = Self {
            traced: datapath.pods()?,
            containers: datapath.containers()?,
            splits: BTreeMap::new(),
            found: None,
            requests: Requests::default(),
            unselected: 0,
            datapath,
            hierarchy,
            host_run,
            shared,
            entries: Arc::default(),
            cgroups: BTreeMap::new(),
            strays: BTreeMap::new(),
            stray_ticks: 0,
            names: Names::default(),
            retired_pods: BTreeMap::new(),
            retired_tables: BTreeMap::new(),
            has_garbage: true,
            fitted: Fitted::default(),
            policies: Vec::new(),
            report: Report::default(),
            announced: 0,
        };
        tracer.names.host_namespaces = tracer.datapath.host_namespaces()?;
        tracer.follow_clock()?;
        Ok(tracer)
    }

    pub fn report(&self) -> Report {
        self.report.clone()
    }

    pub fn policies(&self) -> &[TracingPolicyStatus] {
        &self.policies
    }

    pub const fn clients(&self) -> &Clients {
        &self.names.clients
    }

    pub fn inspect(&mut self, wanted: &InspectRequest) -> Option<Observed> {
        let running = self.note_running();
        self.names.inspect(wanted, &running)
    }

    /// Reads the kernel's processes, and returns them.
    fn note_running(&mut self) -> Vec<Process> {
        let running = self.datapath.processes();
        for process in &running {
            self.learn_container(process);
            self.names.note_running(process);
        }
        running
    }

    fn learn_container(&mut self, process: &Process) {
        self.names
            .learn_container(process, |id| describe(&self.host_run, id));
    }

    /// Returns once the kernel enforces these entries, or the report says why it does not.
    pub fn apply(&mut self, entries: Arc<Entries<Item>>) -> Result<()> {
        self.datapath.check_attached()?;
        let (mut pods, mut manifests) = (Vec::new(), Vec::new());
        let mut lacks_ancestors = self.entries.is_empty();
        for (key, entry) in entries.iter() {
            match &entry.value {
                Item::Node {
                    cluster,
                    name,
                    redact,
                } => {
                    lacks_ancestors |= self.names.set_redaction(redact)?;
                    self.names.cluster.clone_from(cluster);
                    self.names.node.clone_from(name);
                }
                Item::Pod(pod) => pods.push((key, pod)),
                Item::Policy(manifest) => manifests.push(&**manifest),
            }
        }
        let mut policies = self
            .fitted
            .load(&manifests, &pods, &mut self.datapath.probes)?;
        let is_first = self.entries.is_empty();
        let known = self.find_cgroups(&pods);
        let mut faults = BTreeMap::new();
        let (before, mut wanted) = (self.traced.clone(), BTreeSet::new());
        let sandboxes = BTreeSet::from_iter(pods.iter().map(|&(_, pod)| pod.sandbox.as_str()));
        for (key, pod) in pods {
            let cgroup = self.cgroups.get(key).cloned();
            wanted.extend(cgroup.as_ref().map(|cgroup| cgroup.id));
            let fault = match cgroup {
                Some(cgroup) => self.trace(pod, cgroup, &mut policies),
                // The pod has ended, and CNI DEL will follow.
                None if known.contains(key) => None,
                None => Some(self.untraced(pod, &mut policies)),
            };
            let fault = fault.map(|fault| format!("pod {}/{}: {fault}", pod.namespace, pod.name));
            if let Some(text) = fault
                .as_ref()
                .filter(|_| self.report.pods.get(key) != Some(&fault))
            {
                warn!("{text}");
            }
            faults.insert(key.clone(), fault);
        }
        for (cgroup, table) in &before {
            if !wanted.contains(cgroup) {
                self.datapath.set_pod(*cgroup, None)?;
                self.traced.remove(cgroup);
                self.retired_pods.insert(*cgroup, GRACE_TICKS);
            }
            if self.traced.get(cgroup) != Some(table) {
                self.retired_tables.insert(*table, GRACE_TICKS);
            }
        }
        self.datapath.keep_sandboxes(&sandboxes)?;
        self.keep_containers()?;
        self.datapath
            .keep_points(&self.traced.values().copied().collect())?;
        self.admit_containers()?;
        if is_first || self.traced.keys().any(|id| !before.contains_key(id)) {
            self.datapath.seed()?;
        }
        if lacks_ancestors {
            self.note_running();
        }
        if is_first {
            self.datapath.remove_other_layouts()?;
        }
        self.report.pods = faults;
        self.report.policies = states(&policies);
        self.policies = (1..).zip(policies).map(status).collect();
        self.entries = entries;
        self.publish();
        Ok(())
    }

    /// Updates `cgroups`. Returns the pods whose cgroup has been found before.
    fn find_cgroups(&mut self, pods: &[(&String, &Pod)]) -> BTreeSet<String> {
        let mut before = std::mem::take(&mut self.cgroups);
        let traced = self.report.pods.iter().filter(|(_, fault)| fault.is_none());
        let known = traced.map(|(key, _)| key.clone()).collect();
        let mut found = None;
        for &(key, pod) in pods {
            let cgroup = before.remove(key).filter(Cgroup::exists).or_else(|| {
                if pod.is_machine {
                    return self.hierarchy.whole();
                }
                let found = found.get_or_insert_with(|| self.hierarchy.search());
                found.of(pod).cloned()
            });
            self.cgroups
                .extend(cgroup.map(|cgroup| (key.clone(), cgroup)));
        }
        known
    }

    /// Updates `strays`. Containers appear only after CNI ADD. It searches only while the cgroup of some pod has none.
    fn find_strays(&mut self) {
        let mut found = None;
        self.strays.clear();
        for (key, entry) in self.entries.iter() {
            if let (Item::Pod(pod), Some(cgroup)) = (&entry.value, self.cgroups.get(key))
                && !pod.is_machine
                && !cgroup.has_children()
            {
                let found = found.get_or_insert_with(|| self.hierarchy.search());
                self.strays
                    .extend(found.stray(pod, cgroup).map(|path| (cgroup.id, path)));
            }
        }
    }

    fn untraced(&self, pod: &Pod, policies: &mut [Loaded<'_>]) -> String {
        let root = self.hierarchy.root.display();
        let fault = format!(
            "it is not traced, because {root} has no cgroup for its UID {:?}; kubelet needs cgroupsPerQOS",
            pod.uid
        );
        blame(
            policies.iter_mut().filter(|of| of.selects(pod)),
            pod,
            &fault,
        );
        fault
    }

    /// Puts a pod's policies in force. Returns the reason if it lacks one.
    fn trace(&mut self, pod: &Pod, cgroup: Cgroup, all: &mut [Loaded<'_>]) -> Option<String> {
        self.names.set_pod(cgroup.id, cgroup.uid.clone(), pod);
        let mut policies = Vec::from_iter(all.iter_mut().filter(|of| of.selects(pod)));
        let loaded = policies
            .iter()
            .filter_map(|of| Some((of.policy.clone()?, of.manifest.container_selector())));
        let mut selection = Selection(loaded.collect());
        // A VM is one container without name and image.
        let plan = selection.plan(pod.is_machine.then(Container::default).as_ref());
        selection
            .0
            .retain(|(policy, _)| !plan.left_out.contains(policy));
        let unnamed = match self.switch(pod, &cgroup, &plan, selection) {
            Ok(unnamed) => unnamed,
            Err(error) => {
                self.has_garbage = true;
                let fault = format!(
                    "it keeps its earlier policies, because an eBPF map is full: {error:#}"
                );
                blame(policies, pod, &fault);
                return Some(fault);
            }
        };
        if let Some(path) = self.strays.get(&cgroup.id) {
            let fault = format!(
                "it is not traced, because its container {} lies outside the pod's cgroup; give kubelet and the container runtime the same cgroup driver",
                path.display()
            );
            self.names.plans.insert(plan.id, plan);
            blame(policies, pod, &fault);
            return Some(fault);
        }
        policies.retain(|of| match &of.policy {
            Some(policy) => plan.left_out.contains(policy),
            // A refused policy that only reports must not keep a pod from starting.
            None => of.manifest.enforces(),
        });
        self.names.plans.insert(plan.id, plan);
        let Some(lacking) = policies.first() else {
            let (id, run) = (unnamed?, self.host_run.display());
            return Some(format!(
                "its container {id} has all of its policies, because {run} has no bundle with its name; containerSelector needs containerd or CRI-O"
            ));
        };
        let name = &lacking.manifest.metadata.name;
        let fault = match lacking.policy {
            Some(_) => {
                format!(
                    "it lacks TracingPolicy {name}: a pod can have {SELECTORS_MAX} selectors and {FETCHES_MAX} arguments at one hook"
                )
            }
            None => format!("it lacks TracingPolicy {name}: {}", lacking.error),
        };
        blame(policies, pod, &fault);
        Some(fault)
    }

    /// Returns the ID of a container whose name a selector needs, but which has no bundle.
    fn switch(
        &mut self,
        pod: &Pod,
        cgroup: &Cgroup,
        plan: &Plan,
        selection: Selection,
    ) -> Result<Option<String>> {
        if !pod.is_machine {
            self.datapath.add_sandbox(cgroup.id, &pod.sandbox)?;
            if self.entries.is_empty() || !self.traced.contains_key(&cgroup.id) {
                self.datapath
                    .add_stray_name(cgroup.id, &cgroup.stray_prefix())?;
            }
        }
        let mut split = (selection.has_selectors() && !pod.is_machine).then(|| Split {
            cgroup: cgroup.clone(),
            sandbox: pod.sandbox.clone(),
            plan: plan.id,
            waits: pod.is_held_back && selection.enforces_by_container(),
            selection,
            containers: self
                .splits
                .get(&cgroup.id)
                .map(|of| of.containers.clone())
                .unwrap_or_default(),
        });
        // Containers get their plans first, so that the pod's switch changes all at once.
        let unknown = split
            .as_mut()
            .map(|split| self.split(split, false))
            .transpose()?;
        if self.traced.get(&cgroup.id) != Some(&plan.id) {
            self.datapath.add_table(plan)?;
            if split.is_some() {
                // The kernel may have announced no container since the listing.
                self.datapath.hold.begin()?;
            }
            self.datapath.set_pod(cgroup.id, Some(plan.id))?;
            self.traced.insert(cgroup.id, plan.id);
        }
        match split {
            Some(split) => self.splits.insert(cgroup.id, split),
            None => self.splits.remove(&cgroup.id),
        };
        Ok(unknown.flatten())
    }

    /// Turns at most `limit` records into events. Returns their number.
    pub fn read(&mut self, ring: &mut Ring, limit: usize) -> Result<usize> {
        let (mut events, mut count) = (Vec::new(), 0);
        while count < limit
            && let Some(bytes) = ring.next()
        {
            count += 1;
            if is_new_container(&bytes) {
                self.admit_containers()?;
                continue;
            }
            let Some(record) = Record::decode(&bytes) else {
                self.names.unreadable += 1;
                continue;
            };
            if record.connection.is_none() {
                self.learn_container(&record.process);
                self.learn_container(&record.parent);
            }
            let [plan, _] = record.header.table;
            let own = self.containers.get(&[record.process.facts.cgroup, plan]);
            self.unselected +=
                u64::from(record.header.kind == HOOK && own.is_some_and(|own| *own != plan));
            self.names.encode(&record, &mut events);
        }
        self.shared.journal.push(events)?;
        for request in self.names.requests.drain(..) {
            self.requests.start(request);
        }
        Ok(count)
    }

    /// Announces losses, deletes what has expired, and tries again for pods with faults.
    pub fn tick(&mut self) -> Result<()> {
        self.datapath.check_attached()?;
        let now_ns = self.follow_clock()?;
        let (counters, skipped) = (self.datapath.counters()?, self.datapath.skipped());
        // An untracked process has no exit event. Losses of earlier runs are announced again, because they may be news.
        let lost = counters[LOST as usize]
            + counters[UNTRACKED as usize]
            + skipped
            + self.names.unreadable;
        if lost > self.announced {
            let count = lost - std::mem::replace(&mut self.announced, lost);
            warn!(count, "process events were lost");
            self.shared
                .journal
                .push(vec![self.names.lost(now_ns, count)])?;
        }
        let named = COUNTER_NAMES.into_iter().zip(counters);
        let named = named.chain([("skipped", skipped), ("unreadable", self.names.unreadable)]);
        let named = named.chain([
            ("request-failed", self.requests.tick()),
            ("unselected", self.unselected),
        ]);
        let named = named.chain(self.shared.journal.counters());
        self.report.counters = named.map(|(name, sum)| (name.to_owned(), sum)).collect();
        let mut tables: BTreeSet<u64> = self.traced.values().copied().collect();
        tables.extend(self.containers.values());
        expire(&mut self.retired_pods, |id| self.traced.contains_key(&id));
        self.has_garbage |= expire(&mut self.retired_tables, |id| tables.contains(&id));
        tables.extend(self.retired_tables.keys());
        let is_kept = |id: &u64| self.traced.contains_key(id) || self.retired_pods.contains_key(id);
        self.names.pods.retain(|id, _| is_kept(id));
        self.names.details.retain(|id, _| is_kept(id));
        self.names.plans.retain(|id, _| tables.contains(id));
        if std::mem::take(&mut self.has_garbage) {
            self.datapath.keep_tables(&tables)?;
        }
        self.stray_ticks = (self.stray_ticks + 1) % STRAY_TICKS;
        if self.stray_ticks == 0 {
            self.find_strays();
        }
        let has_faults = self.report.pods.values().any(Option::is_some) || !self.strays.is_empty();
        // A full ring buffer loses the announcement of a container.
        self.admit_containers()?;
        // Only a full pass deletes the entries of ended containers, and reports those without a bundle.
        let are_containers_due = self.stray_ticks == 0 && !self.splits.is_empty();
        if has_faults || are_containers_due || self.fitted.is_due(Instant::now()) {
            return self.apply(Arc::clone(&self.entries));
        }
        self.publish();
        Ok(())
    }

    /// Returns the monotonic time.
    fn follow_clock(&mut self) -> Result<u64> {
        let now_ns = monotonic_ns()?;
        let unix_ns = u64::try_from(since_epoch(SystemTime::now()).as_nanos())?;
        let boot_ns = unix_ns.saturating_sub(now_ns);
        if boot_ns.abs_diff(self.names.boot_ns) > CLOCK_STEP_NS {
            self.names.boot_ns = boot_ns;
        }
        Ok(now_ns)
    }

    /// Updates the counters of the policies, and forgets the actions of deleted ones.
    fn publish(&mut self) {
        let policies = BTreeSet::from_iter(self.policies.iter().map(|of| of.name.as_str()));
        self.names
            .series
            .retain(|[policy, ..], _| policy.is_empty() || policies.contains(policy.as_str()));
        // A Job's series must outlast it until the next scrape, so they go only when space is short.
        if self.names.series.len() > IDLE_SERIES_MAX {
            let present = BTreeSet::from_iter(self.names.pods.values().map(|of| &of.namespace));
            self.names
                .series
                .retain(|[_, namespace, _], _| namespace.is_empty() || present.contains(namespace));
        }
        self.report.matches = self.names.series.clone().into_iter().collect();
        let mut before = std::mem::take(&mut self.names.actions);
        for policy in &mut self.policies {
            let name = (policy.namespace.clone(), policy.name.clone());
            let actions = before.remove(&name).unwrap_or_default();
            policy.stats = Some(TracingPolicyStats {
                action_counters: Some(actions),
            });
            self.names.actions.insert(name, actions);
        }
    }
}
