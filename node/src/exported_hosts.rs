//! Leads other clusters' connections to the [hosts that this cluster exports](clustermesh_node_core::exported_hosts), and checks those.
//!
//! The kernel does the forwarding, so connections outlive the agent.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::agent::KERNEL_WRITE_FAILS;
use clustermesh_nftables::{Table, TableId};
use clustermesh_node_core::connector::PORTS;
use clustermesh_node_core::endpoints::readiness::{PortHealth, Target};
use clustermesh_node_core::exported_hosts::Exports;
use clustermesh_node_core::policy::Awaited;
use clustermesh_process::Drain;
use clustermesh_rpc::v1::Hello;

use crate::base::config::PolicyMode;
use crate::base::ticks;
use crate::contract::feature::Feature;
use crate::contract::findings::Findings;
use crate::contract::inputs::{Input, Topic};
use crate::contract::lifecycle::{Lifecycle, Setup, Uninstall};
use crate::contract::node::Node;
use crate::endpoints::readiness::{self, AddressReadiness, Prober};
use crate::health::HealthFeature;
use crate::kernel::host::ipam_of;
use crate::netlink::{self, Keeper, Tracked, Wanted};

const TABLE: TableId = TableId::inet("clustermesh_hosts");
const OF_MESH: &str = "no export: the address belongs to a node or pod of the mesh";
const WITHOUT_RULES: &str = "no export: the node cannot install its nftables rules";
/// After a pass, the task rests ten times as long as that took, but no longer than this. A burst of changes then shares one pass.
const REST_MAX: Duration = Duration::from_millis(500);

type Forwarded = BTreeMap<Target, SocketAddr>;

/// DNAT to exported hosts, and their health checks.
pub struct ExportedHostsFeature {
    node: Node,
    health: Arc<HealthFeature>,
    /// Checks the hosts.
    checks: Arc<Prober>,
    /// Its results go to the server.
    reported: Arc<Prober>,
    findings: Findings,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for ExportedHostsFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        Ok(Self {
            node: setup.node.clone(),
            health: setup.node.features.get()?,
            checks: Arc::new(Prober::of_other_hosts(setup.node.config.probe_interval_ms)),
            reported: Arc::clone(setup.prober),
            findings: Findings::new(&setup.node.inputs),
        })
    }

    async fn uninstall(_: &Uninstall<'_>) -> anyhow::Result<()> {
        Ok(netlink::delete_table(TABLE).await?)
    }
}

impl Feature for ExportedHostsFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        if self.node.config.machine.is_none() {
            let input = self
                .node
                .inputs
                .track("exported-hosts", &[Topic::Services, Topic::Policies]);
            let checks = readiness::run(Arc::clone(&self.checks), drain.clone());
            drain.spawn("exported-host-checks", checks);
            drain.spawn("exported-hosts", self.run(input, drain.clone()));
        }
        Ok(())
    }

    fn hello(&self, hello: &mut Hello) {
        // Servers and agents of 0.3.0 give exported hosts only to nodes that say this.
        hello.exports_hosts = true;
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
    }
}

/// The work of this node, and the table for it.
struct Work {
    routers: Vec<IpAddr>,
    exports: Exports,
    table: Option<Table>,
}

impl Work {
    fn is_idle(&self) -> bool {
        self.exports.forwarded.is_empty() && self.exports.refused.is_empty()
    }
}

impl ExportedHostsFeature {
    async fn run(self: Arc<Self>, mut input: Input, drain: Drain) {
        let mut nodes = self.node.inputs.subscribe(&[Topic::Nodes]);
        let mut records = self.node.inputs.subscribe(&[Topic::Records]);
        let mut dead = self.health.liveness.dead_nodes.subscribe();
        let mut facts = self.node.signals.facts.subscribe();
        let mut keeper = Keeper::new(TABLE);
        let mut repairs = ticks::after_changes(keeper.next_check());
        let mut work: Option<Work> = None;
        // `None` until the first write. The table of an earlier run may be there.
        let mut written: Option<Forwarded> = None;
        let (mut pass, mut has_reported, mut awaited) = (None, false, Awaited::default());
        let mut is_waiting = false;
        loop {
            let is_busy = work.as_ref().is_some_and(|work| !work.is_idle());
            let has_rules = written.as_ref().is_some_and(|written| !written.is_empty());
            let exports = work.as_ref().map(|work| &work.exports);
            let among_pods = exports.filter(|exports| !exports.among_pods.is_empty());
            let names_pods = exports.is_some_and(|exports| !exports.named.is_empty());
            let has_changed = tokio::select! {
                () = input.changed() => {
                    pass = Some(input.begin());
                    true
                }
                Ok(()) = facts.changed() => true,
                Ok(()) = nodes.changed(), if is_busy => true,
                Ok(()) = dead.changed(), if is_busy => true,
                Ok(()) = records.changed(), if among_pods.is_some() || names_pods || is_waiting => {
                    let ask = |exports| self.node.reconciler.read(|model| model.have_pods_changed(exports));
                    if !names_pods && !is_waiting && among_pods.and_then(ask) != Some(true) {
                        continue;
                    }
                    true
                }
                () = self.checks.changed.notified(), if is_busy => false,
                () = repairs.tick(), if is_busy || has_rules => false,
                () = drain.draining() => return,
            };
            let began = Instant::now();
            if has_changed {
                // The rules of an earlier run stay. The end of the listing counts as another change.
                let Some(new) = self.decide() else {
                    pass = None;
                    continue;
                };
                is_waiting = self.lacks_pods(&new.exports, &mut awaited);
                if is_waiting {
                    continue;
                }
                self.checks.set_targets(new.exports.checked.clone());
                // Reports have all ports, so nobody else takes these.
                self.checks.take_changes();
                work = Some(new);
            }
            let Some(work) = &work else { continue };
            if !work.is_idle() || is_busy || has_rules || written.is_none() {
                let is_kept = self.keep(&mut keeper, work, &mut written).await;
                repairs.next_as_every(keeper.next_check());
                // The server keeps the last run's report, and a partial one would take hosts out of their Services.
                let (report, is_whole) = self.report(work, is_kept);
                if has_reported || (is_whole && !work.is_idle()) {
                    self.reported.set_routers(report);
                    has_reported = true;
                }
            }
            // Also after a fault: traffic between pods needs no such table, so the revision must advance.
            if let Some(pass) = pass.take() {
                input.finish(pass);
            }
            if has_changed && !work.is_idle() {
                tokio::time::sleep((began.elapsed() * 10).min(REST_MAX)).await;
            }
        }
    }

    /// Asks for the addresses of the pods that may pass, which a large mesh leaves out. Without them, their connections would end.
    fn lacks_pods(&self, exports: &Exports, awaited: &mut Awaited) -> bool {
        let Some(model) = self.node.reconciler.snapshot() else {
            return false;
        };
        let need = model.numbering().remote(exports.named.iter().copied());
        self.node
            .signals
            .remote_pods()
            .set("exported hosts", need.clone());
        let subjects = &model.policies().subjects;
        !awaited
            .waiting(&[(0, need)].into(), model.remote_pods(), subjects)
            .is_empty()
    }

    /// `None` until the records are listed, and while they may lack policies.
    fn decide(&self) -> Option<Work> {
        let facts = self.node.signals.facts.borrow().clone()?;
        let routers = ipam_of(&facts).routers();
        let dead = self.health.liveness.dead_nodes.borrow().clone();
        let is_enforced = self.node.config.policy_mode != PolicyMode::Audit;
        let exports = self.node.reconciler.read(|model| {
            let exports = model.exports(&routers, &dead, is_enforced);
            let has_policies = !model.is_distrusted() || model.retained().lacks_no_policy();
            (has_policies || exports.forwarded.is_empty()).then_some(exports)
        })??;
        Some(Work {
            table: exports.table(TABLE),
            routers,
            exports,
        })
    }

    /// Returns whether the kernel has the rules.
    async fn keep(
        &self,
        keeper: &mut Keeper,
        work: &Work,
        written: &mut Option<Forwarded>,
    ) -> bool {
        let wanted = &work.exports.forwarded;
        let outcome = keeper.keep(Wanted::from(work.table.as_ref())).await;
        // A kernel without nftables is no fault while nothing is exported.
        let is_unused = wanted.is_empty() && written.as_ref().is_none_or(BTreeMap::is_empty);
        let outcome = outcome.or_else(|error| if is_unused { Ok(false) } else { Err(error) });
        let failure = "cannot install the rules for exported hosts";
        self.findings.note(&KERNEL_WRITE_FAILS, &outcome, failure);
        let Ok(has_written) = outcome else {
            return false;
        };
        if has_written || written.is_none() {
            let before = written.replace(wanted.clone());
            if has_written {
                let ended =
                    forget_outdated(work.routers.clone(), before, work.exports.clone()).await;
                let failure = "cannot end the connections to hosts that are no longer exported";
                self.findings.note(&KERNEL_WRITE_FAILS, &ended, failure);
            }
        }
        true
    }

    /// The readiness of the router addresses' ports, and whether each has a result.
    fn report(&self, work: &Work, is_kept: bool) -> (Vec<AddressReadiness>, bool) {
        let failing = |target: Target, problem: &str| PortHealth {
            target,
            is_ready: false,
            hangs: false,
            problem: problem.into(),
        };
        let exports = &work.exports;
        let mut ports = Vec::from_iter(exports.refused.iter().map(|at| failing(*at, OF_MESH)));
        for (at, host) in &exports.forwarded {
            let mut known = self.checks.ports_of(host.ip()).into_iter();
            ports.extend(known.find(|found| found.target.port == at.port).map(
                |found| match is_kept {
                    true => PortHealth {
                        target: *at,
                        ..found
                    },
                    false => failing(*at, WITHOUT_RULES),
                },
            ));
        }
        let is_whole = ports.len() == exports.refused.len() + exports.checked.len();
        let of_router = |router: &IpAddr| {
            let own = ports.iter().filter(|port| port.target.address == *router);
            (*router, Vec::from_iter(own.cloned()))
        };
        (work.routers.iter().map(of_router).collect(), is_whole)
    }
}

/// Conntrack keeps a connection's DNAT when its rule goes, and keeps a flow without DNAT that began before its rule.
async fn forget_outdated(
    routers: Vec<IpAddr>,
    before: Option<Forwarded>,
    exports: Exports,
) -> anyhow::Result<()> {
    let is_outdated = move |flow: &Tracked| {
        let now = &exports.forwarded;
        let at = Target {
            address: flow.to.ip(),
            port: flow.to.port(),
            protocol: flow.protocol,
        };
        let is_open = now.contains_key(&at) && exports.admits(flow.from, at.port);
        let is_kept = is_open
            && before
                .as_ref()
                .is_none_or(|before| before.get(&at) == now.get(&at));
        match flow.seen_as {
            Some(_) => routers.contains(&at.address) && PORTS.contains(&at.port) && !is_kept,
            None => is_open,
        }
    };
    Ok(tokio::task::spawn_blocking(move || netlink::forget_connections(is_outdated)).await??)
}
