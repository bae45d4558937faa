//! Runtime security as a feature of the agent.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_api::runtime::process_events_server::ProcessEventsServer;
use clustermesh_api::runtime::{
    FEED_SOCKET, Item, LOCAL_POLICIES_FILE, NEXT_EVENT_FILE, PINS_DIR, Pod, Report,
};
use clustermesh_conditions::catalogue::in_force::TRACING_FAILS;
use clustermesh_conditions::{Condition, node_state};
use clustermesh_node_core::endpoints::cni::{CniError, code};
use clustermesh_node_core::runtime::{Items, Traced, pod_key};
use clustermesh_process::Drain;
use clustermesh_process::feed::{Entry, Feed};
use clustermesh_rpc::v1::ReportApplied;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tracing::{info, warn};

use super::config::{Runtime, Share};
use super::relay::Relay;
use super::{RuntimeClient, Sink};
use crate::base::config::Config;
use crate::base::config::section::SectionReader;
use crate::base::metrics::{Counters, label, labels, metrics};
use crate::base::root_socket::listen_for_root;
use crate::contract::feature::{Admission, Feature, Round};
use crate::contract::findings::Findings;
use crate::contract::inputs::{Input, Topic};
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::contract::node::Node;
use crate::endpoints::is_machine;

/// The last entries of the feed. With them, new pods get their policies after a restart without the server.
const STATE_FILE: &str = "runtime.json";
/// Time that CNI ADD waits until the pod is traced.
const ADMISSION_WAIT: Duration = Duration::from_secs(5);
/// Limit of further pods that a fault names. The log of `clustermesh-runtime` has all.
const NAMED_PODS_MAX: usize = 16;
const NOT_RUNNING: &str = "clustermesh-runtime is not running, so changes of pods and TracingPolicies have no effect; see its log";

metrics! {
    /// Metrics of runtime security.
    pub struct RuntimeMetrics in "clustermesh_node" {
        /// Process events, by `outcome`: `reported`, `killed`, `kill-failed`. Losses in the kernel: `lost` (the ring buffer was full),
        /// `untracked` (the map of processes was full), `skipped` (an eBPF program did not run). Later losses: `missed` (a client
        /// was too slow), `unreadable` (its policy changed while `clustermesh-runtime` was down). `request-failed`: of `GetUrl` or `DnsLookup`.
        /// `unselected`: a match in a container whose `containerSelector` was not yet evaluated
        runtime_events: Counters,
        /// Matches of TracingPolicies, by `policy`, the pod's `namespace`, and `action`: `post`, `sigkill`, `signal`, `override`, or
        /// `monitor` for one that monitor mode has suppressed. Beyond 1,024 series, policy and namespace are empty
        runtime_policy_events: Counters,
    }
}

/// Feeds `clustermesh-runtime`.
pub struct RuntimeFeature {
    node: Node,
    is_enabled: bool,
    feed: Feed<Item>,
    /// The entries that were published last.
    items: Mutex<Items>,
    /// Pods within CNI ADD, which are no endpoints yet.
    admitted: Mutex<BTreeMap<String, Pod>>,
    admitted_changed: Notify,
    report: watch::Sender<Report>,
    findings: Findings,
    was_distrusted: AtomicBool,
    metrics: RuntimeMetrics,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Detaches the eBPF programs. Otherwise they would enforce their last policies until a reboot.
fn remove_pins(config: &Config) -> anyhow::Result<()> {
    let pins = config.bpffs.join(PINS_DIR);
    match std::fs::remove_dir_all(&pins) {
        Ok(()) => info!("removed the eBPF programs of runtime security"),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error).with_context(|| format!("remove {}", pins.display())),
    }
    Ok(())
}

#[tonic::async_trait(?Send)]
impl Lifecycle for RuntimeFeature {
    const SECTION: Option<SectionReader> = Some(SectionReader::of::<Runtime>());

    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let is_enabled = node.config.section::<Runtime>().enabled;
        let items = match is_enabled {
            true => node.files.read_rules(STATE_FILE)?,
            false => Items::default(),
        };
        Ok(Self {
            is_enabled,
            feed: Feed::default(),
            items: Mutex::new(items),
            admitted: Mutex::default(),
            admitted_changed: Notify::new(),
            report: watch::Sender::default(),
            findings: Findings::new(&node.inputs),
            was_distrusted: AtomicBool::new(false),
            metrics: RuntimeMetrics::register(setup.registry),
            node,
        })
    }

    async fn uninstall(host: &Uninstall<'_>) -> anyhow::Result<()> {
        remove_pins(host.config)
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        vec![
            config.state_dir.join(STATE_FILE),
            config.run_dir.join(FEED_SOCKET),
            config.run_dir.join(LOCAL_POLICIES_FILE),
            config.run_dir.join(NEXT_EVENT_FILE),
            Sink::File.place(config),
            Sink::Otlp.place(config),
            Sink::Stdout.place(config),
        ]
    }
}

#[tonic::async_trait]
impl Feature for RuntimeFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let config = &self.node.config;
        if !self.is_enabled {
            if let Err(error) = remove_pins(config) {
                warn!(
                    error = format!("{error:#}"),
                    "earlier TracingPolicies may stay in force"
                );
            }
            // Its policies would be outdated when the feature is enabled again.
            let _ = std::fs::remove_file(config.state_dir.join(STATE_FILE));
            let _ = std::fs::remove_file(config.run_dir.join(LOCAL_POLICIES_FILE));
            return Ok(());
        }
        let listener = listen_for_root("the runtime's feed", &config.run_dir.join(FEED_SOCKET))?;
        let feature = Arc::clone(&self);
        let on_report = move |report: Report| feature.take_report(report);
        let served = self.feed.clone().serve(listener, on_report);
        let topics = &[Topic::Workloads, Topic::Tracing];
        let input = self.node.inputs.track("runtime", topics);
        let ending = drain.clone();
        drain.spawn("runtime", async move {
            tokio::select! {
                () = served => {}
                () = self.run(input) => {}
                () = ending.draining() => {}
            }
        });
        Ok(())
    }

    fn reconcile(&self, round: &mut Round<'_>) -> bool {
        let distrusts = round.snapshot.is_distrusted();
        let trust_changed = self.was_distrusted.swap(distrusts, Ordering::Relaxed) != distrusts;
        if !round.changed.contains(&Topic::Tracing) && !trust_changed {
            return true;
        }
        round.changed.push(Topic::Tracing);
        // Each VM opts in by itself, so a policy for all pods is no fault of a VM.
        if !self.is_enabled && self.node.config.machine.is_none() {
            self.set_fault(match round.snapshot.tracing_policies().next() {
                Some(_) => "runtime.enabled is off, so no TracingPolicy is enforced",
                None => "",
            });
        }
        true
    }

    /// A pod that an enforcing policy selects starts only after the kernel has that policy, or `failure_policy` lets it.
    async fn admit<'a>(&'a self, admission: &mut Admission<'a>) -> Result<(), CniError> {
        if !self.is_enabled {
            return Ok(());
        }
        let pod = Pod {
            namespace: admission.workload.namespace.to_string(),
            name: admission.workload.name.to_string(),
            uid: admission.pod_uid.clone(),
            sandbox: admission.container_id.clone(),
            labels: admission.labels.clone(),
            details: self
                .node
                .reconciler
                .read(|of| Some(of.workload(&admission.workload)?.details.clone()))
                .flatten()
                .unwrap_or_default(),
            ..Pod::default()
        };
        let key = pod_key(&pod.sandbox);
        let enforcing = self.next_items().enforcing(&pod).map(str::to_owned);
        let is_held_back = self
            .node
            .config
            .section::<Runtime>()
            .holds_back(&pod.namespace);
        lock(&self.admitted).insert(key.clone(), pod);
        admission.held.push(Box::new(Admitted(self, key.clone())));
        self.admitted_changed.notify_one();
        if enforcing.is_none() && !*self.feed.serving().borrow() {
            return Ok(());
        }
        let mut reports = self.report.subscribe();
        let reported = async {
            let report = reports.wait_for(|report| report.pods.contains_key(&key));
            report.await.ok()?.pods.get(&key).cloned()
        };
        let fault = timeout(ADMISSION_WAIT, reported).await.ok().flatten();
        match (enforcing, fault.unwrap_or(Some(NOT_RUNNING.to_owned()))) {
            (Some(policy), Some(fault)) if is_held_back => Err(CniError::new(
                code::TRY_AGAIN_LATER,
                format!("the pod's TracingPolicy {policy} cannot be put in force"),
                fault,
            )),
            (Some(policy), Some(fault)) => {
                warn!(pod = %admission.workload, policy, fault, "a pod starts although its TracingPolicy may not be in force");
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn report(&self, report: &mut ReportApplied) {
        if let Some(policies) = &mut report.policies {
            policies
                .tracing_policies
                .clone_from(&self.report.borrow().policies);
        }
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
        found.extend(node_state::tracing_policies(&self.report.borrow().policies));
    }
}

/// Keeps a pod in the feed until it is an endpoint, or has been refused.
struct Admitted<'a>(&'a RuntimeFeature, String);

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        lock(&self.0.admitted).remove(&self.1);
        self.0.admitted_changed.notify_one();
    }
}

impl RuntimeFeature {
    /// Returns whether the node has process events, so that the agent's TLS port must be open.
    pub const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns the service for clients of that port.
    pub fn relay(&self, is_operator: bool, drain: &Drain) -> ProcessEventsServer<Relay> {
        let config = &self.node.config;
        ProcessEventsServer::new(Relay {
            runtime: RuntimeClient::of(config),
            access: match is_operator {
                true => Share::Arguments,
                false => config.section::<Runtime>().share,
            },
            drain: drain.clone(),
        })
    }

    async fn run(&self, mut input: Input) {
        let (mut pods, mut serving) = (self.node.pods.clone(), self.feed.serving());
        let settings = self.node.config.section::<Runtime>();
        loop {
            let pass = input.begin();
            pods.mark_unchanged();
            serving.mark_unchanged();
            let items = self.next_items();
            let entries = items.entries(
                &self.node.config.cluster,
                &self.node.config.node,
                &settings.redact,
            );
            let entries = entries
                .map(|(key, mut item)| {
                    if let Item::Pod(pod) = &mut item {
                        pod.is_held_back = settings.holds_back(&pod.namespace);
                    }
                    (key, Entry::from(item))
                })
                .collect();
            if std::mem::replace(&mut *lock(&self.items), items.clone()) != items {
                self.node.files.write_behind(STATE_FILE, items.clone());
                self.node.files.flush();
            }
            // Without records or stored state, an empty feed would remove what the kernel enforces.
            if items.is_known {
                if self.feed.publish(entries).await {
                    input.finish(pass);
                } else {
                    self.report.send_modify(|report| report.pods.clear());
                    self.set_fault(NOT_RUNNING);
                }
            }
            tokio::select! {
                () = input.changed() => {}
                () = self.admitted_changed.notified() => {}
                Ok(()) = pods.changed() => {}
                Ok(()) = serving.changed() => {}
            }
        }
    }

    fn next_items(&self) -> Items {
        // A pod becomes an endpoint before it leaves `admitted`, so this order cannot miss it.
        let admitted = lock(&self.admitted).clone();
        let endpoints = Arc::clone(&self.node.pods.borrow());
        let containers = endpoints
            .iter()
            .filter(|of| !of.netns.is_empty() || is_machine(of));
        let attached = containers.map(|endpoint| Traced {
            workload: endpoint.workload(),
            uid: &endpoint.pod_uid,
            sandbox: &endpoint.attachment.container_id,
            is_machine: is_machine(endpoint),
        });
        let before = lock(&self.items).clone();
        let model = self.node.reconciler.snapshot();
        let model = model.as_deref().filter(|model| model.is_listed());
        before.next(model, attached, admitted)
    }

    fn count_matches(&self, report: &Report) {
        let counters = &self.metrics.runtime_policy_events;
        let named = |[policy, namespace, action]: &[String; 3]| {
            labels(&[
                ("policy", policy.as_str()),
                ("namespace", namespace.as_str()),
                ("action", action.as_str()),
            ])
        };
        let mut before = BTreeMap::from_iter(self.report.borrow().matches.clone());
        for (series, count) in &report.matches {
            let added = count.checked_sub(before.remove(series).unwrap_or(0));
            counters
                .get_or_create(&named(series))
                .inc_by(added.unwrap_or(*count));
        }
        for series in before.keys() {
            counters.remove(&named(series));
        }
    }

    fn take_report(&self, report: Report) {
        self.count_matches(&report);
        for (outcome, count) in &report.counters {
            // The kernel's counters start again when its maps are created again.
            let before = self.report.borrow().counters.get(outcome).copied();
            let added = count.checked_sub(before.unwrap_or(0)).unwrap_or(*count);
            let counters = &self.metrics.runtime_events;
            counters
                .get_or_create(&label("outcome", outcome))
                .inc_by(added);
        }
        let mut faults = report.pods.values().flatten();
        let mut fault = faults.next().cloned().unwrap_or_default();
        // Each begins with `pod NAMESPACE/NAME:`.
        let others = Vec::from_iter(faults.filter_map(|text| text.split([' ', ':']).nth(1)));
        if !others.is_empty() {
            let named = others[..others.len().min(NAMED_PODS_MAX)].join(", ");
            fault = format!(
                "{fault}; {} more pods have faults, including {named}",
                others.len()
            );
        }
        self.set_fault(&fault);
        let before = self.report.send_replace(report);
        if before.policies != self.report.borrow().policies {
            self.node.inputs.report_again();
        }
    }

    fn set_fault(&self, fault: &str) {
        self.findings.set(
            &TRACING_FAILS,
            (!fault.is_empty()).then(|| fault.to_owned()),
        );
    }
}
