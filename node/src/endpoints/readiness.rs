//! Readiness of local pods' ports. Probes check the ports, and run the checks that services declare.

mod own_check;
mod probe;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clustermesh_node_core::endpoints::readiness::{Job, Look, PortHealth, Probes, Wanted};
use clustermesh_node_core::records::PROTOCOL_UDP;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Drain, Stopwatch};
use clustermesh_rpc::v1::PortReadiness;
use tokio::sync::{Notify, Semaphore};

use crate::base::state::StoredEndpoint;
use crate::kernel::sockets::Visitor;
use own_check::Objection;
pub use own_check::run as run_own_check;
use probe::{Place, probe};

/// Limit of probes that run at once. Declared checks may take a minute and have a limit of their own, equally high.
const PROBES_RUNNING_MAX: usize = 256;
/// Longest wait for a connection, milliseconds.
const PROBE_TIMEOUT_MS_MAX: u64 = 1_000;

/// The known readiness, and notices of its changes.
pub struct Prober {
    probes: Mutex<Probes>,
    clock: Stopwatch,
    timeout: Duration,
    /// Reads sockets in pods' namespaces; `None` if that does not work on this machine.
    visitor: Option<Visitor>,
    /// Namespace of each address, in which its sockets are.
    namespaces: Mutex<HashMap<IpAddr, String>>,
    /// Result of the machine's own check, and the ports behind a proxy that hangs.
    objection: Mutex<Objection>,
    /// Ports of the router addresses, which lead to exported hosts. True until a change has been reported.
    routers: Mutex<(Vec<AddressReadiness>, bool)>,
    targets_changed: Notify,
    /// Notifies the session when a port's readiness has changed.
    pub changed: Notify,
}

/// Ports of one address with their readiness.
pub type AddressReadiness = (IpAddr, Vec<PortHealth>);

/// The TCP ports of each address that clients reach through the proxy; `None` stands for all.
pub type BehindProxy = HashMap<IpAddr, Option<BTreeSet<u16>>>;

impl Prober {
    /// Creates a prober without targets.
    pub fn new(interval_ms: u64) -> Self {
        let visitor = Visitor::start().inspect_err(|error| {
            static INSPECT: Step = Step::new(Purpose::KernelFeature, "cannot inspect the sockets of pods; programs that hang are not found without a declared check");
INSPECT.fail(error);
        });
        Self {
            visitor: visitor.ok(),
            ..Self::of_other_hosts(interval_ms)
        }
    }

    /// The same for targets whose sockets are not on this machine.
    pub fn of_other_hosts(interval_ms: u64) -> Self {
        Self {
            probes: Mutex::new(Probes::new(interval_ms)),
            clock: Stopwatch::start(),
            timeout: Duration::from_millis(interval_ms.min(PROBE_TIMEOUT_MS_MAX)),
            visitor: None,
            routers: Mutex::default(),
            namespaces: Mutex::default(),
            objection: Mutex::default(),
            targets_changed: Notify::new(),
            changed: Notify::new(),
        }
    }

    fn probes(&self) -> MutexGuard<'_, Probes> {
        self.probes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn namespaces(&self) -> MutexGuard<'_, HashMap<IpAddr, String>> {
        let namespaces = self.namespaces.lock();
        namespaces.unwrap_or_else(PoisonError::into_inner)
    }

    fn objection(&self) -> MutexGuard<'_, Objection> {
        self.objection
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn routers(&self) -> MutexGuard<'_, (Vec<AddressReadiness>, bool)> {
        self.routers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the changes since the last call.
    pub fn take_changes(&self) -> Vec<AddressReadiness> {
        let mut changes = self.probes().take_changes();
        let mut objection = self.objection();
        if objection.take_changed() {
            changes = self.probes().all();
        }
        changes = objection.apply(changes);
        let (routers, has_changed) = &mut *self.routers();
        if std::mem::take(has_changed) {
            changes.extend_from_slice(routers);
        }
        changes
    }

    /// Replaces the readiness of the router addresses' ports.
    pub fn set_routers(&self, ports: Vec<AddressReadiness>) {
        let mut routers = self.routers();
        if routers.0 != ports {
            *routers = (ports, true);
            self.changed.notify_one();
        }
    }

    /// Returns the readiness of all ports.
    pub fn all(&self) -> Vec<AddressReadiness> {
        let mut all = self.objection().apply(self.probes().all());
        all.extend_from_slice(&self.routers().0);
        all
    }

    /// Returns the ports of one address.
    pub fn ports_of(&self, address: IpAddr) -> Vec<PortHealth> {
        let known = vec![(address, self.probes().ports_of(address))];
        let ports = self.objection().apply(known);
        ports.into_iter().flat_map(|(_, ports)| ports).collect()
    }

    /// Replaces the pods in whose namespaces probes look for sockets.
    pub fn set_pods(&self, pods: &[StoredEndpoint]) {
        let addresses = pods
            .iter()
            .flat_map(|pod| pod.addresses.iter().map(|ip| (*ip, pod.netns.clone())));
        *self.namespaces() = addresses.collect();
    }

    /// Replaces the ports that count as hanging because the proxy does. Probes do not pass the proxy.
    pub fn set_behind_hung_proxy(&self, ports: BehindProxy) {
        if self.objection().set_behind_hung_proxy(ports) {
            self.changed.notify_one();
        }
    }

    /// Replaces the ports to probe.
    pub fn set_targets(&self, targets: Wanted) {
        let now = self.clock.now_ms();
        self.probes().set_targets(targets, now);
        self.targets_changed.notify_one();
        self.changed.notify_one();
    }

    fn place_of(&self, job: &Job) -> Place {
        Place {
            visitor: self.visitor.clone(),
            namespace: self
                .namespaces()
                .get(&job.address)
                .cloned()
                .unwrap_or_default(),
        }
    }

    /// Carries out a check as soon as one of `slots` is free, and notes the result.
    async fn carry_out(&self, job: &Job, slots: &Semaphore) {
        let Ok(_slot) = slots.acquire().await else {
            return;
        };
        let outcome = probe(job, &self.place_of(job), self.timeout).await;
        let now = self.clock.now_ms();
        self.probes().outcome(job, outcome, now);
        self.changed.notify_one();
        self.targets_changed.notify_one();
    }
}

/// Converts ports' readiness to its wire form.
pub fn port_readiness(ports: &[PortHealth]) -> Vec<PortReadiness> {
    ports
        .iter()
        .map(|port| PortReadiness {
            port: u32::from(port.target.port),
            protocol: match port.target.protocol {
                PROTOCOL_UDP => "UDP".to_owned(),
                _ => "TCP".to_owned(),
            },
            ready: port.is_ready,
            hangs: port.hangs,
            problem: port.problem.to_string(),
        })
        .collect()
}

/// Probes until the drain.
pub async fn run(prober: Arc<Prober>, drain: Drain) {
    let [ports, declared] = [(); 2].map(|()| Arc::new(Semaphore::new(PROBES_RUNNING_MAX)));
    loop {
        let due = prober.probes().take_due(prober.clock.now_ms());
        for job in due {
            let slots = Arc::clone(match job.look {
                Look::Port { .. } | Look::Listener { .. } => &ports,
                Look::Declared(_) => &declared,
            });
            let prober = Arc::clone(&prober);
            // There is at most one task for each check, because a check that waits for its slot is not due.
            drain.spawn_finite("readiness-probe", async move {
                prober.carry_out(&job, &slots).await
            });
        }
        let due_ms = prober.probes().next_due_ms();
        let pause_ms = due_ms.map(|due_ms| due_ms.saturating_sub(prober.clock.now_ms()));
        tokio::select! {
            () = tokio::time::sleep(pause_ms.map_or(Duration::MAX, Duration::from_millis)) => {}
            () = prober.targets_changed.notified() => {}
            () = drain.draining() => return,
        }
    }
}
