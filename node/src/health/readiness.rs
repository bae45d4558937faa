//! Chooses the ports of local pods to probe, and removes pods that have ended from the services of this node.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_node_core::endpoints::readiness::{LocalEndpoint, Wanted, wanted};
use clustermesh_node_core::records::{WorkloadDeclaration, WorkloadName};
use clustermesh_node_core::{Observation, Snapshot};
use clustermesh_process::Drain;

use crate::base::state::StoredEndpoint;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::contract::reconciler::Reconciler;
use crate::endpoints::readiness::Prober;

/// Follows pods, workloads and services until the drain.
pub async fn run(mut node: Node, prober: Arc<Prober>, drain: Drain) {
    let mut changes = node.inputs.subscribe(&[Topic::Services, Topic::Workloads]);
    loop {
        let present = node.pods.borrow_and_update().clone();
        prober.set_pods(&present);
        drop_ended(&node.reconciler, &present);
        if let Some(targets) = node
            .reconciler
            .read(|model| wanted_targets(model, &present))
        {
            prober.set_targets(targets);
        }
        tokio::select! {
            Ok(()) = node.pods.changed() => {}
            Ok(()) = changes.changed() => {}
            () = drain.draining() => return,
        }
    }
}

/// Returns the ports to probe, by the present endpoints, workloads and services.
fn wanted_targets(model: &Snapshot, endpoints: &[StoredEndpoint]) -> Wanted {
    let locals: Vec<(WorkloadName, &WorkloadDeclaration, &[IpAddr])> = endpoints
        .iter()
        .filter_map(|endpoint| {
            let name = endpoint.workload();
            let declaration = model.workload(&name)?;
            Some((name, declaration, endpoint.addresses.as_slice()))
        })
        .collect();
    let services: Vec<_> = model.declared_services().collect();
    wanted(
        locals
            .iter()
            .map(|(workload, declaration, addresses)| LocalEndpoint {
                workload,
                declaration,
                addresses,
            }),
        services.iter().copied(),
    )
}

/// Removes pods that have ended from this node's services. The server tells the other nodes, but may be away.
fn drop_ended(reconciler: &Reconciler, present: &[StoredEndpoint]) {
    let addresses = present.iter().flat_map(|endpoint| &endpoint.addresses);
    let attached: HashSet<IpAddr> = addresses.copied().collect();
    reconciler.observe(Observation::Attached(attached));
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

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
        fixture.apply(change);
        fixture.round();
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
                is_of_kubernetes: false,
                has_sidecar: false,
                details: String::new(),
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
        let node = Node {
            pods: endpoints.watch(),
            ..fixture.node.clone()
        };
        tokio::spawn(run(node, Arc::clone(&prober), drain.clone()));
        tokio::spawn(crate::endpoints::readiness::run(Arc::clone(&prober), drain));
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
