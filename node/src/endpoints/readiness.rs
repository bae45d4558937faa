//! Readiness of local pods' ports. Probes check the ports, and run the checks that services declare. Pods that have
//! ended are removed from the services of this node.

mod own_check;
mod probe;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clustermesh_api::v1::PortReadiness;
use clustermesh_node_core::endpoints::readiness::{
    Job, LocalEndpoint, Look, PortHealth, Probes, Wanted, wanted,
};
use clustermesh_node_core::records::PROTOCOL_UDP;
use clustermesh_node_core::records::{WorkloadDeclaration, WorkloadName};
use clustermesh_process::Drain;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tracing::warn;

use crate::base::state::StoredEndpoint;
use crate::contract::reconciler::Reconciler;
use crate::endpoints::Endpoints;
use crate::kernel::sockets::Visitor;
use own_check::Objection;
pub use own_check::run as run_own_check;
use probe::{Place, look};

/// Limit of probes that run at once. Declared checks may take a minute and have a limit of their own, equally high.
const PROBES_RUNNING_MAX: usize = 256;
/// Longest wait for a connection, milliseconds.
const PROBE_TIMEOUT_MS_MAX: u64 = 1_000;

/// The known readiness, and notices of its changes.
pub struct Prober {
    probes: Mutex<Probes>,
    started: Instant,
    timeout: Duration,
    /// Reads sockets in pods' namespaces; `None` if that does not work on this machine.
    visitor: Option<Visitor>,
    /// Namespace of each address, in which its sockets are.
    namespaces: Mutex<HashMap<IpAddr, String>>,
    /// Result of the machine's own check.
    objection: Mutex<Objection>,
    targets_changed: Notify,
    /// Notifies the session when a port's readiness has changed.
    pub changed: Notify,
}

/// Ports of one address with their readiness.
pub type AddressReadiness = (IpAddr, Vec<PortHealth>);

impl Prober {
    /// Creates a prober without targets.
    #[must_use]
    pub fn new(interval_ms: u64) -> Self {
        let visitor = Visitor::start().inspect_err(|error| {
            warn!(%error, "cannot look at the sockets of pods; programs that hang are not found without a declared check");
        });
        Self {
            probes: Mutex::new(Probes::new(interval_ms)),
            started: Instant::now(),
            timeout: Duration::from_millis(interval_ms.min(PROBE_TIMEOUT_MS_MAX)),
            visitor: visitor.ok(),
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

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the changes since the last call.
    pub fn take_changes(&self) -> Vec<AddressReadiness> {
        let changes = self.probes().take_changes();
        let mut objection = self.objection();
        if objection.take_news() {
            return objection.apply(self.probes().all());
        }
        objection.apply(changes)
    }

    /// Returns the readiness of all ports.
    #[must_use]
    pub fn all(&self) -> Vec<AddressReadiness> {
        self.objection().apply(self.probes().all())
    }

    /// Returns the ports of one address.
    #[must_use]
    pub fn ports_of(&self, address: IpAddr) -> Vec<PortHealth> {
        let known = vec![(address, self.probes().ports_of(address))];
        let judged = self.objection().apply(known);
        judged.into_iter().flat_map(|(_, ports)| ports).collect()
    }

    fn set_targets(&self, targets: Wanted) {
        let now = self.now_ms();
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
        let outcome = look(job, &self.place_of(job), self.timeout).await;
        let now = self.now_ms();
        self.probes().outcome(job, outcome, now);
        self.changed.notify_one();
        self.targets_changed.notify_one();
    }
}

/// Converts ports' readiness to its wire form.
#[must_use]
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

/// Returns the ports to probe, by the present endpoints, workloads and services; `None` until the records have been
/// listed.
fn wanted_targets(reconciler: &Reconciler, endpoints: &Endpoints) -> Option<Wanted> {
    let endpoints = endpoints.watch().borrow().clone();
    let model = reconciler.model();
    let model = model.as_ref().filter(|model| model.is_listed())?;
    let locals: Vec<(WorkloadName, &WorkloadDeclaration, &[IpAddr])> = endpoints
        .iter()
        .filter_map(|endpoint| {
            let name = WorkloadName {
                namespace: endpoint.namespace.as_str().into(),
                name: endpoint.name.as_str().into(),
            };
            let declaration = model.workload(&name)?;
            Some((name, declaration, endpoint.addresses.as_slice()))
        })
        .collect();
    let services: Vec<_> = model.declared_services().collect();
    Some(wanted(
        locals
            .iter()
            .map(|(workload, declaration, addresses)| LocalEndpoint {
                workload,
                declaration,
                addresses,
            }),
        services.iter().copied(),
    ))
}

/// Removes pods that have ended from this node's services. The server tells the other nodes, but may be away.
fn drop_ended(reconciler: &Reconciler, present: &[StoredEndpoint]) {
    let addresses = present.iter().flat_map(|endpoint| &endpoint.addresses);
    let attached: HashSet<IpAddr> = addresses.copied().collect();
    let is_news = match reconciler.model().as_mut() {
        Some(model) => model.set_attached(attached),
        None => false,
    };
    if is_news {
        // The task that follows the records retries what fails.
        tokio::task::block_in_place(|| reconciler.round());
    }
}

/// Probes until the drain.
pub async fn run(
    prober: Arc<Prober>,
    reconciler: Arc<Reconciler>,
    endpoints: Arc<Endpoints>,
    drain: Drain,
) {
    let refresh = || {
        let present = endpoints.watch().borrow().clone();
        let addresses = present.iter().flat_map(|endpoint| {
            let addresses = endpoint.addresses.iter();
            addresses.map(|address| (*address, endpoint.netns.clone()))
        });
        *prober.namespaces() = addresses.collect();
        drop_ended(&reconciler, &present);
        if let Some(targets) = wanted_targets(&reconciler, &endpoints) {
            prober.set_targets(targets);
        }
    };
    let [ports, declared] = [(); 2].map(|()| Arc::new(Semaphore::new(PROBES_RUNNING_MAX)));
    let mut endpoint_changes = endpoints.watch();
    let mut service_changes = reconciler.service_changes.subscribe();
    // The records may have been listed before this task began.
    refresh();
    loop {
        let due = {
            let now = prober.now_ms();
            prober.probes().take_due(now)
        };
        for job in due {
            let slots = Arc::clone(match job.look {
                Look::Port { .. } => &ports,
                Look::Declared(_) => &declared,
            });
            let prober = Arc::clone(&prober);
            // There is at most one task for each check, because a check that waits for its slot is not due.
            tokio::spawn(async move { prober.carry_out(&job, &slots).await });
        }
        let next = {
            let next = prober.probes().next_due_ms();
            next.map(|due| prober.started + Duration::from_millis(due))
        };
        let until = async {
            match next {
                Some(next) => tokio::time::sleep_until(next).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = until => {}
            () = prober.targets_changed.notified() => {}
            changed = endpoint_changes.changed() => {
                if changed.is_err() {
                    return;
                }
                refresh();
            }
            Ok(()) = service_changes.changed() => refresh(),
            () = drain.draining() => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use clustermesh_node_core::change::Change;
    use clustermesh_node_core::records::PROTOCOL_TCP;
    use clustermesh_node_core::records::{ServiceDeclaration, ServiceName, ServicePort};
    use tokio::net::TcpListener;

    use super::*;
    use crate::base::state::StoredEndpoints;
    use crate::fixture::{Fixture, stored_pod};

    const ADDRESS: Ipv4Addr = Ipv4Addr::LOCALHOST;
    const WAIT: Duration = Duration::from_secs(30);

    fn endpoint() -> StoredEndpoints {
        let endpoint = StoredEndpoint {
            addresses: vec![ADDRESS.into()],
            ..stored_pod("cart-0")
        };
        StoredEndpoints {
            endpoints: vec![endpoint],
            ..StoredEndpoints::default()
        }
    }

    fn apply(fixture: &Fixture, change: Change) {
        fixture.reconciler.model().as_mut().unwrap().apply(change);
        fixture.reconciler.round();
    }

    fn workload() -> Change {
        Change::Workload {
            workload: WorkloadName {
                namespace: "shop".into(),
                name: "cart-0".into(),
            },
            declaration: Some(Box::new(WorkloadDeclaration {
                labels: [("app".to_owned(), "cart".to_owned())].into(),
                identity: Some(70_000),
            })),
        }
    }

    fn service(port: u16) -> Change {
        Change::Service {
            service: ServiceName {
                namespace: "shop".into(),
                name: "cart".into(),
            },
            declaration: Some(Box::new(ServiceDeclaration {
                ports: vec![ServicePort {
                    name: "".into(),
                    protocol: PROTOCOL_TCP,
                    port: 80,
                    target_port: port,
                }],
                selector: [("app".to_owned(), "cart".to_owned())].into(),
                ..ServiceDeclaration::default()
            })),
        }
    }

    async fn until_readiness_is(prober: &Prober, port: u16, expected: bool) {
        let known = async {
            loop {
                let ports = prober.ports_of(ADDRESS.into());
                if let [known] = &ports[..]
                    && (known.target.port, known.is_ready) == (port, expected)
                {
                    return;
                }
                prober.changed.notified().await;
            }
        };
        tokio::time::timeout(WAIT, known).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn ports_are_probed_whether_they_were_known_before_or_are_learnt_from_a_round() {
        let fixture = Fixture::new("");
        let endpoints = fixture.endpoints(&endpoint());
        let listener = TcpListener::bind((ADDRESS, 0)).await.unwrap();
        let open = listener.local_addr().unwrap().port();
        // These records exist before the first probe.
        apply(&fixture, workload());
        apply(&fixture, service(open));
        let prober = Arc::new(Prober::new(100));
        let (_trigger, drain) = clustermesh_process::drain();
        tokio::spawn(run(
            Arc::clone(&prober),
            Arc::clone(&fixture.reconciler),
            endpoints,
            drain,
        ));
        until_readiness_is(&prober, open, true).await;
        let closed = {
            let other = TcpListener::bind((ADDRESS, 0)).await.unwrap();
            other.local_addr().unwrap().port()
        };
        apply(&fixture, service(closed));
        until_readiness_is(&prober, closed, false).await;
        drop(listener);
        apply(&fixture, service(open));
        until_readiness_is(&prober, open, false).await;
    }
}
