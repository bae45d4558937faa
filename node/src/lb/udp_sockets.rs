//! Ends connected UDP sockets whose backend is gone, so that their programs connect again and get another one.
//!
//! Such a socket chose its backend once, at `connect()`, and would send everything there for ever. For TCP, see
//! [`super::resets`].

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_ebpf::abi::{Address, TCP_CHOICES_MAX};
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use tracing::{debug, info};

use super::LbFeature;
use crate::contract::inputs::Topic;
use crate::kernel::sockets::Visitor;
use crate::netlink::sock_diag::ConnectedSocket;

/// Pauses before the two scans that follow a change. The first collects further changes, the second finds sockets that
/// were connected meanwhile.
const SCANS_AFTER: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];

/// Interval of scans without a change. One is needed after a start: while records are missing, no socket is ended.
const SCAN_EVERY: Duration = Duration::from_secs(60);

/// Number of entries above which those of closed sockets are searched. Sockets of Multipath TCP leave theirs behind.
const REMEMBERED_MAX: usize = TCP_CHOICES_MAX as usize / 2;

/// Watches the backends of UDP services until the drain.
pub async fn run(lb: Arc<LbFeature>, visitor: Visitor, drain: Drain) {
    let mut lists = lb.node.inputs.subscribe(&[Topic::UdpBackends]);
    let mut nodes = lb.liveness.gone_nodes.subscribe();
    // Backends may have gone while no agent ran.
    lists.mark_changed();
    let step = Step::new(
        Purpose::KernelFeature,
        "the kernel ends no sockets; connected UDP sockets keep backends that are gone",
    );
    let mut scanned_for_closed = Instant::now();
    loop {
        tokio::select! {
            () = drain.draining() => return,
            Ok(()) = lists.changed() => {}
            Ok(()) = nodes.changed() => {}
            () = tokio::time::sleep(SCAN_EVERY) => {}
        }
        // Also where something changes all the time.
        if scanned_for_closed.elapsed() >= SCAN_EVERY {
            scanned_for_closed = Instant::now();
            if let Err(error) = lb.forget_closed(&visitor, REMEMBERED_MAX).await {
                debug!(
                    %error,
                    "cannot find closed sockets to forget them; once the eBPF map of sockets is full, TCP programs \
                     are told the backend's address as their peer's; retrying"
                );
            }
        }
        for wait in SCANS_AFTER {
            tokio::select! {
                () = drain.draining() => return,
                () = tokio::time::sleep(wait) => {}
            }
            step.note(&lb.scan(&visitor).await);
        }
    }
}

impl LbFeature {
    /// Scans the sockets of all namespaces. Returns the last error of the kernel.
    async fn scan(&self, visitor: &Visitor) -> io::Result<()> {
        let mut outcome = Ok(());
        for namespace in self.namespaces() {
            let found = visitor.visit(&namespace, |table| table.connected_udp());
            let found = match found.await {
                Ok(found) => found,
                // The sockets of a pod that ends go away with it.
                Err(_) if !namespace.is_empty() => continue,
                Err(error) => return Err(error),
            };
            let lost = self.lost(found);
            if lost.is_empty() {
                continue;
            }
            let count = lost.len() as u64;
            let ended = visitor.visit(&namespace, move |table| {
                lost.iter().try_for_each(|socket| table.end(socket))
            });
            match ended.await {
                Ok(()) => {
                    self.metrics.ended_sockets.inc_by(count);
                    info!(
                        count,
                        namespace, "ended connected UDP sockets whose backend is gone"
                    );
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Returns the agent's own namespace and those of pods.
    pub(super) fn namespaces(&self) -> BTreeSet<String> {
        // Programs of the machine itself use services, too.
        let mut namespaces = BTreeSet::from([String::new()]);
        let endpoints = self.node.pods.borrow();
        namespaces.extend(endpoints.iter().map(|endpoint| endpoint.netns.clone()));
        namespaces
    }

    /// Deletes the entries of closed sockets if there are more than `held_max` entries.
    async fn forget_closed(&self, visitor: &Visitor, held_max: usize) -> anyhow::Result<()> {
        let remembered = &self.node.maps.tcp_choices;
        if remembered.len()? <= held_max {
            return Ok(());
        }
        // Entries are listed before sockets, so that a socket opened meanwhile is not taken for a closed one.
        let held = remembered.entries()?.into_iter().map(|(key, _)| key);
        let mut open = HashSet::new();
        for namespace in self.namespaces() {
            match visitor.visit(&namespace, |table| table.cookies()).await {
                Ok(cookies) => open.extend(cookies),
                // The sockets of a pod that ends go away with it.
                Err(_) if !namespace.is_empty() => {}
                Err(error) => return Err(error.into()),
            }
        }
        let closed: Vec<u64> = held.filter(|key| !open.contains(key)).collect();
        remembered.delete(&closed)?;
        info!(
            count = closed.len(),
            "forgot the services of sockets that are closed"
        );
        Ok(())
    }

    fn lost(&self, sockets: Vec<ConnectedSocket>) -> Vec<ConnectedSocket> {
        let gone = self.liveness.gone_nodes.borrow().clone();
        let model = self.node.reconciler.snapshot();
        let Some(model) = model.as_ref().filter(|model| model.is_settled()) else {
            return Vec::new();
        };
        let is_lost = |socket: &ConnectedSocket| {
            // Most sockets are not connected to a service.
            let Ok(Some(choice)) = self.node.maps.tcp_choices.get(&socket.cookie) else {
                return false;
            };
            let address =
                |at: &Address, port_be| SocketAddr::new(ip(at), u16::from_be_bytes(port_be));
            let service = address(&choice.virtual_address, choice.virtual_port_be);
            let backend = address(&choice.backend_address, choice.backend_port_be);
            model.has_lost_backend(service, backend, &gone)
        };
        sockets.into_iter().filter(is_lost).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use clustermesh_ebpf::abi::SocketChoice;
    use socket2::SockRef;

    use super::*;
    use crate::fixture::Fixture;

    #[tokio::test(flavor = "multi_thread")]
    async fn what_closed_sockets_have_left_is_deleted_where_it_is_much() {
        let fixture = Fixture::new("");
        let lb = &fixture.lb;
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let open = SockRef::from(&client).cookie().unwrap();
        let choice = SocketChoice {
            virtual_address: [0; 16],
            backend_address: [0; 16],
            virtual_port_be: [0; 2],
            backend_port_be: [0; 2],
        };
        let held = &fixture.maps.tcp_choices;
        let entries = [open, u64::MAX].map(|cookie| (cookie, choice));
        held.upsert(&entries).unwrap();
        let visitor = Visitor::start().unwrap();
        lb.forget_closed(&visitor, 2).await.unwrap();
        assert_eq!(held.len().unwrap(), 2, "there is room");
        lb.forget_closed(&visitor, 1).await.unwrap();
        assert_eq!(held.entries().unwrap(), entries[..1]);
    }
}
