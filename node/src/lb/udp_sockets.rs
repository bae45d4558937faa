//! Moves connected UDP sockets whose backend is gone to another one. For TCP, see [`super::resets`].
//!
//! Such a socket chose its backend once, at `connect()`, and no cgroup hook sees its later sends. Nor do the tc programs see all of them:
//! a pod may be its own backend, and a host reaches some backends directly. So netfilter translates, in the socket's own namespace.
//! Policies and flows then see the new backend, and namespaces without a moved socket pay nothing.

mod nat;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use clustermesh_ebpf::abi::{Address, FRONTEND_HOST, FrontendKey, TCP_CHOICES_MAX};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::health::reachability::{DeadNodes, Silence};
use clustermesh_node_core::kernel::tables::{frontend_key, ip};
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use socket2::{Domain, Socket, Type};
use tracing::{debug, info};

use super::LbFeature;
use crate::base::state::StoredEndpoint;
use crate::contract::inputs::Topic;
use crate::kernel::sockets::Visitor;
use crate::netlink;
use crate::netlink::sock_diag::{ConnectedSocket, SocketTable, UDP};
pub use nat::TABLE;
use nat::{Flow, Moves, Target};

/// A moved socket does not return, so it waits for a silent node as long as TCP does by default.
const GONE_AFTER_SECONDS: u64 = 10;

/// Moved sockets in one namespace. Each has a rule, which the first packet of every connection there passes.
const MOVES_MAX: usize = 1_024;

/// Interval of checks for a firewall reload, while the host has moved sockets.
const TABLE_CHECKED_EVERY: Duration = Duration::from_secs(1);

/// Pauses before the two scans that follow a change. The first collects further changes, the second finds sockets that
/// were connected meanwhile.
const SCANS_AFTER: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];

/// Interval of scans without a change. One is needed after a start: while records are missing, no socket is moved.
const SCAN_EVERY: Duration = Duration::from_secs(60);

/// Number of entries above which those of closed sockets are searched. Sockets of Multipath TCP leave theirs behind.
const REMEMBERED_MAX: usize = TCP_CHOICES_MAX as usize / 2;

/// Watches the backends of UDP services until the drain.
pub async fn run(lb: Arc<LbFeature>, visitor: Visitor, drain: Drain) {
    let mut lists = lb.node.inputs.subscribe(&[Topic::UdpBackends]);
    let (mut silence, mut gone) = (lb.liveness.silence.subscribe(), DeadNodes::default());
    // Backends may have gone while no agent ran.
    lists.mark_changed();
    let step = Step::new(
        Purpose::KernelFeature,
        "cannot move connected UDP sockets off backends that are gone; their applications must connect again",
    );
    let mut scanned_for_closed = Instant::now();
    let mut pods = lb.node.pods.clone();
    let mut moves = BTreeMap::<String, Moves>::new();
    let mut host_ports = Vec::<String>::new();
    loop {
        tokio::select! {
            () = drain.draining() => return,
            Ok(()) = lists.changed() => {}
            true = async { silence.wait_for(|silence| gone_nodes(silence) != gone).await.is_ok() } => {}
            true = async { pods.wait_for(|pods| with_host_ports(pods) != host_ports).await.is_ok() } => {}
            () = table_lost(moves.get("")) => {}
            () = tokio::time::sleep(SCAN_EVERY) => {}
        }
        gone = gone_nodes(&silence.borrow());
        host_ports = with_host_ports(&pods.borrow());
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
            step.note(&lb.scan(&visitor, &mut moves).await);
        }
    }
}

fn gone_nodes(silence: &Silence) -> DeadNodes {
    let gone = silence
        .iter()
        .filter(|(_, seconds)| **seconds >= GONE_AFTER_SECONDS);
    gone.map(|(node, _)| node.clone()).collect()
}

/// The namespaces of the pods that have a UDP `hostPort`.
fn with_host_ports(pods: &[StoredEndpoint]) -> Vec<String> {
    let pods = pods
        .iter()
        .filter(|pod| pod.host_ports.iter().any(|port| port.protocol == UDP));
    pods.map(|pod| pod.netns.clone()).collect()
}

/// Returns once the host's table is missing, although it has `moves`.
async fn table_lost(moves: Option<&Moves>) {
    if moves.is_none_or(Moves::is_empty) {
        return std::future::pending().await;
    }
    while netlink::has_table(TABLE).unwrap_or(true) {
        tokio::time::sleep(TABLE_CHECKED_EVERY).await;
    }
}

fn socket_address(address: &Address, port_be: [u8; 2]) -> SocketAddr {
    SocketAddr::new(ip(address), u16::from_be_bytes(port_be))
}

impl LbFeature {
    /// Scans all namespaces, and returns the last error. `moves` lacks the namespaces whose rules are unknown.
    async fn scan(
        self: &Arc<Self>,
        visitor: &Visitor,
        moves: &mut BTreeMap<String, Moves>,
    ) -> anyhow::Result<()> {
        let mut outcome = Ok(());
        let namespaces = self.namespaces();
        moves.retain(|namespace, _| namespaces.contains(namespace));
        for namespace in namespaces {
            let Some(model) = self
                .node
                .reconciler
                .snapshot()
                .filter(|model| model.is_settled())
            else {
                break;
            };
            let (lb, held) = (Arc::clone(self), moves.remove(&namespace));
            let visit = visitor.visit(&namespace, move |table| {
                Ok(lb.move_sockets(table, &model, held.as_ref()))
            });
            let visited = visit.await;
            match visited {
                Ok(Ok((written, fault))) => {
                    if let Some(fault) = fault {
                        outcome = Err(fault);
                    }
                    moves.insert(namespace, written);
                }
                Ok(Err(error)) => outcome = Err(error),
                // The sockets of a pod that ends go away with it.
                Err(_) if !namespace.is_empty() => {}
                Err(error) => outcome = Err(error.into()),
            }
        }
        outcome
    }

    /// Moves the lost sockets of the calling thread's namespace. Returns all its moves, and why a socket has none.
    fn move_sockets(
        &self,
        table: &SocketTable,
        model: &Snapshot,
        held: Option<&Moves>,
    ) -> anyhow::Result<(Moves, Option<anyhow::Error>)> {
        let gone = gone_nodes(&self.liveness.silence.borrow());
        let is_lost = |flow: &Flow, backend| {
            model.has_lost_backend(&self.frontend_at(flow.service), backend, &gone)
        };
        let sockets = table.connected_udp()?.into_iter();
        let mut sockets: Vec<_> = sockets
            .filter_map(|socket| Some((self.flow_of(&socket)?, socket)))
            .collect();
        let recovered;
        let known = if let Some(held) = held {
            held
        } else {
            let flows = sockets.iter().map(|(flow, _)| *flow);
            recovered = nat::recover(
                flows.filter(|flow| flow.service != flow.peer || is_lost(flow, flow.peer)),
            )?;
            &recovered
        };
        // At the limit, sockets that have a rule keep it.
        sockets.sort_by_key(|(flow, _)| !known.contains_key(flow));
        let (mut wanted, mut moved, mut stuck) = (Moves::new(), Vec::new(), Vec::new());
        let mut fault = None;
        for (flow, socket) in sockets {
            let before = known.get(&flow).copied();
            let mut target = before;
            if is_lost(&flow, before.map_or(flow.peer, |target| target.backend)) {
                match self.choose(&flow) {
                    Ok(chosen) => target = Some(chosen),
                    Err(error) => {
                        fault = Some(anyhow!(
                            "no backend of {} for {}: {error}",
                            flow.service,
                            flow.own.ip()
                        ));
                    }
                }
            }
            let Some(target) = target.filter(|target| target.backend != flow.peer) else {
                continue;
            };
            if wanted.len() == MOVES_MAX {
                fault = Some(anyhow!(
                    "{} has more than {MOVES_MAX} such sockets",
                    flow.own.ip()
                ));
                stuck.push((flow, socket));
                continue;
            }
            wanted.insert(flow, target);
            if before != Some(target) {
                moved.push((flow, socket));
            }
        }
        let written = nat::write(held, &wanted);
        if written.is_err() {
            stuck.append(&mut moved);
        } else if !moved.is_empty() {
            self.metrics.moved_sockets.inc_by(moved.len() as u64);
            info!(
                count = moved.len(),
                "moved connected UDP sockets to new backends"
            );
        }
        // An error makes most applications connect again. A socket that has kept its VIP may still work, through kube-proxy.
        for (_, socket) in stuck.iter().filter(|(flow, _)| flow.service != flow.peer) {
            if table.end(socket).is_ok() {
                self.metrics.ended_sockets.inc();
            }
        }
        written?;
        Ok((wanted, fault))
    }

    /// A socket without a choice may have been connected before this node knew its Service.
    fn flow_of(&self, socket: &ConnectedSocket) -> Option<Flow> {
        let ends = <[SocketAddr; 2]>::from(socket.ends()?);
        let [own, peer] = ends.map(|end| SocketAddr::new(end.ip().to_canonical(), end.port()));
        let choice = self.node.maps.tcp_choices.get(&socket.cookie).ok()?;
        // The application may have connected it again since it was listed.
        let service = choice
            .filter(|choice| {
                socket_address(&choice.backend_address, choice.backend_port_be) == peer
            })
            .map_or(peer, |choice| {
                socket_address(&choice.virtual_address, choice.virtual_port_be)
            });
        // The kernel routes no packet from a loopback address to a pod.
        (!own.ip().is_loopback()).then_some(Flow { own, peer, service })
    }

    /// The frontend that has the backends of a VIP, a NodePort, an external address or a `hostPort`.
    fn frontend_at(&self, service: SocketAddr) -> FrontendKey {
        let mut key = frontend_key(service.ip(), service.port(), UDP);
        if service.ip().is_loopback() {
            key.reserved = FRONTEND_HOST;
        }
        let external = self.node.maps.outside.get(&key).ok().flatten();
        external.map_or(key, |external| external.service)
    }

    /// Connects a socket in the calling thread's namespace, and sends nothing. So weights, session affinity and sidecars count as they do for
    /// the application's next socket.
    fn choose(&self, flow: &Flow) -> anyhow::Result<Target> {
        let service = flow.service;
        let socket = Socket::new(Domain::for_address(service), Type::DGRAM, None)?;
        socket.connect(&service.into())?;
        let choice = self.node.maps.tcp_choices.get(&socket.cookie()?)?;
        // Sockets that keep their VIP have a sidecar or kube-proxy. Others must not be sent there.
        ensure!(
            choice.is_some() || service == flow.peer,
            "the agent is outside `cgroup`, the pod has got a sidecar, or the map of sockets is full"
        );
        Ok(Target {
            backend: choice.map_or(service, |choice| {
                socket_address(&choice.backend_address, choice.backend_port_be)
            }),
            source: socket
                .local_addr()?
                .as_socket()
                .context("the socket has no IP address")?
                .ip(),
        })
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
