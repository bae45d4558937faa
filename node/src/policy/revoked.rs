//! Resets the open TCP connections that policies deny. The datapath only drops their packets, so both ends would wait for minutes.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_ebpf::abi::ConnectionKey;
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::policy::RevokedConnections;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Drain, Stopwatch};
use tracing::info;

use super::PolicyFeature;
use crate::base::ticks;
use crate::kernel::host::HOST_DEVICE;
use crate::kernel::sockets::Visitor;

const READ_EVERY: Duration = Duration::from_secs(1);

/// The pod's end of a connection, and the other one.
type Ends = (SocketAddr, SocketAddr);

/// Follows the programs' notes until the drain.
pub(super) async fn run(policy: Arc<PolicyFeature>, drain: Drain) {
    let noting = Arc::clone(&policy);
    let has_notes = move || !noting.node.maps.denied_open.is_empty().unwrap_or_default();
    let mut reads = ticks::after_changes(READ_EVERY).or_if(READ_EVERY, has_notes);
    let (clock, mut revoked) = (Stopwatch::start(), RevokedConnections::default());
    let step = Step::new(
        Purpose::KernelFeature,
        "cannot reset the TCP connections that policies deny, which needs CONFIG_INET_DIAG_DESTROY; they wait for their own timeouts",
    );
    loop {
        tokio::select! {
            () = drain.draining() => return,
            () = reads.tick() => {}
        }
        match policy.node.maps.denied_open.take_keys() {
            // Until the maps have all policies, they deny more than those do.
            Ok(_) if !policy.is_settled() => {}
            Ok(denied) => {
                let due = revoked.due(&denied, clock.now_ms());
                if !due.is_empty() {
                    step.note(&policy.reset(&due).await);
                }
            }
            Err(error) => step.fail(error),
        }
    }
}

impl PolicyFeature {
    /// Whether the maps have the policies of all pods, by complete records.
    fn is_settled(&self) -> bool {
        let lags = self.node.reconciler.read(super::worker::lags);
        let inner = self.lock();
        lags == Some(false)
            && !inner.own.is_empty()
            && inner.known.is_superset(&inner.own)
            && inner.kept.is_empty()
            && !inner.lacks_pods
    }

    async fn reset(&self, connections: &[ConnectionKey]) -> std::io::Result<()> {
        let pods = self.node.pods.borrow().clone();
        let mut by_namespace: BTreeMap<&str, HashSet<Ends>> = BTreeMap::new();
        for key in connections {
            let own = SocketAddr::new(ip(&key.source), u16::from_be_bytes(key.source_port_be));
            let port = u16::from_be_bytes(key.destination_port_be);
            // A VM is a workload at each of its addresses.
            let pod = pods.iter().find(|pod| pod.addresses.contains(&own.ip()));
            let pod = pod.or_else(|| pods.iter().find(|pod| pod.host_interface == HOST_DEVICE));
            if let Some(pod) = pod {
                let ends = (own, SocketAddr::new(ip(&key.destination), port));
                by_namespace.entry(&pod.netns).or_default().insert(ends);
            }
        }
        let (visitor, mut outcome) = (Visitor::start()?, Ok(()));
        for (namespace, denied) in by_namespace {
            let canonical = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
            let ended = visitor.visit(namespace, move |table| {
                let mut sockets = table.connected_tcp()?;
                sockets.retain(|socket| {
                    let ends = socket.ends();
                    ends.is_some_and(|(own, other)| {
                        denied.contains(&(canonical(own), canonical(other)))
                    })
                });
                sockets.iter().try_for_each(|socket| table.end(socket))?;
                Ok(sockets.len() as u64)
            });
            match ended.await {
                Ok(0) => {}
                Ok(count) => {
                    self.metrics.revoked_connections.inc_by(count);
                    info!(
                        count,
                        namespace, "reset connections that network policies no longer allow"
                    );
                }
                // The sockets of a pod that ends go away with it.
                Err(_) if !namespace.is_empty() && !Path::new(namespace).exists() => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }
}
