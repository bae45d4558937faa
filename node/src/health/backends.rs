//! Sends the TCP handshakes by which backends answer for a node whose echo requests are blocked.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use clustermesh_ebpf::abi::{POLICED_EGRESS, POLICED_OBSERVED, POLICED_PROXIED};
use clustermesh_node_core::health::reachability::NodeName;
use clustermesh_node_core::health::reachability::backends::BackendProbe;
use clustermesh_node_core::health::reachability::knocks::TCP_PROBE_WAIT_MS;
use ipnetwork::IpNetwork;

use crate::contract::node::Node;
use crate::kernel::mesh_echo::leads_into_the_mesh;
use crate::kernel::sockets::half_open;

/// Shortest time for which a list of backends is kept.
const KEPT_MIN: Duration = Duration::from_millis(300);
/// Listing takes at most one part in so many of a processor's time.
const LISTING_SHARE: u32 = 200;

/// The backends of other nodes. They are listed only while some node owes answers.
#[derive(Default)]
pub(super) struct Backends {
    by_node: HashMap<NodeName, Vec<SocketAddr>>,
    kept_until: Option<Instant>,
}

impl Backends {
    pub(super) fn of(&mut self, own: &Node, other: &NodeName) -> &[SocketAddr] {
        let begun = Instant::now();
        if self.kept_until.is_none_or(|until| begun >= until) {
            let model = own.reconciler.snapshot().filter(|_| !is_intercepted(own));
            self.by_node = model
                .map(|model| model.backends_by_node())
                .unwrap_or_default();
            self.kept_until = Some(begun + (begun.elapsed() * LISTING_SHARE).max(KEPT_MIN));
        }
        self.by_node
            .get(other)
            .map(Vec::as_slice)
            .unwrap_or_default()
    }
}

/// A VM's policies apply to its agent too. They would report its handshakes as denied calls, and its own proxy might accept them.
fn is_intercepted(node: &Node) -> bool {
    let flags = POLICED_EGRESS | POLICED_PROXIED | POLICED_OBSERVED;
    node.config.machine.is_some()
        && !node
            .maps
            .policed
            .keys_where(|_, policed| policed.flags & flags != 0)
            .is_ok_and(|found| found.is_empty())
}

/// Returns the probe if its backend has accepted it.
pub(super) async fn send(probe: BackendProbe, own: [Option<IpNetwork>; 2]) -> Option<BackendProbe> {
    if !leads_into_the_mesh(probe.backend.ip(), own) {
        return None;
    }
    let outcome = tokio::time::timeout(
        Duration::from_millis(TCP_PROBE_WAIT_MS),
        half_open(probe.backend),
    )
    .await;
    matches!(outcome, Ok(Ok(()))).then_some(probe)
}
