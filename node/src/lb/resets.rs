//! Resets established TCP connections to dead nodes, for services that ask for it. Without that, a client that sends retransmits for a
//! quarter of an hour, and one that waits for an answer never notices.

mod sessions;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_ebpf::abi::{
    CONNECTION_MOVED, ConnectionKey, FRONTEND_HOST, FrontendKey, INGRESS_MARK,
    PROXY_ROUTED_MARK_BIT, moved_slot,
};
use clustermesh_ebpf::{Error, Maps};
use clustermesh_node_core::kernel::tables::{address, ip};
use clustermesh_node_core::model::Resets;
use clustermesh_node_core::records::PROTOCOL_TCP;
use clustermesh_process::Drain;
use tracing::{info, warn};

use super::LbFeature;
use crate::contract::inputs::Topic;
use crate::kernel::sockets::Visitor;
use crate::netlink::sock_diag::ConnectedSocket;

/// Scans for one change, if they fail.
const ATTEMPTS_MAX: usize = 3;
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Follows the dead nodes until the drain.
pub async fn run(lb: Arc<LbFeature>, visitor: Visitor, drain: Drain) {
    let mut lists = lb.node.inputs.subscribe(&[Topic::Maps, Topic::Services]);
    let mut nodes = lb.liveness.dead_nodes.subscribe();
    let mut done = Resets::default();
    loop {
        if let Some(due) = lb.node.reconciler.read(|model| model.resets()) {
            if due.exceeds(&done) {
                lb.reset(&visitor, &due).await;
            }
            done = due;
        }
        let has_dead = !nodes.borrow().is_empty();
        tokio::select! {
            () = drain.draining() => return,
            Ok(()) = nodes.changed() => {}
            Ok(()) = lists.changed(), if has_dead => {}
        }
    }
}

impl LbFeature {
    async fn reset(self: &Arc<Self>, visitor: &Visitor, due: &Resets) {
        for attempts_left in (0..ATTEMPTS_MAX).rev() {
            let (sockets, sessions) =
                tokio::join!(self.reset_sockets(visitor, due), self.reset_sessions(due));
            let Err(error) = sockets.and(sessions) else {
                return;
            };
            warn!(
                error = format!("{error:#}"),
                attempts_left,
                "cannot reset all connections to dead nodes; the others wait for their own timeouts"
            );
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// Ends the sockets of pods and of the machine itself. A failure in one namespace does not stop the others.
    async fn reset_sockets(&self, visitor: &Visitor, due: &Resets) -> anyhow::Result<()> {
        let mut outcome = Ok(());
        for namespace in self.namespaces() {
            outcome = outcome.and(self.reset_in(visitor, &namespace, due).await);
        }
        outcome
    }

    async fn reset_in(
        &self,
        visitor: &Visitor,
        namespace: &str,
        due: &Resets,
    ) -> anyhow::Result<()> {
        let (maps, due) = (self.node.maps.clone(), due.clone());
        let found = visitor.visit(namespace, move |table| {
            let with_backend =
                |socket| Ok(backend_of(&maps, &due, &socket)?.map(|backend| (socket, backend)));
            let sockets = table.connected_tcp()?.into_iter().map(with_backend);
            Ok(sockets
                .filter_map(Result::transpose)
                .collect::<Result<Vec<_>, Error>>())
        });
        let found = match found.await {
            // The sockets of a pod that ends go away with it.
            Err(_) if !namespace.is_empty() && !Path::new(namespace).exists() => return Ok(()),
            found => found??,
        };
        let lost = self.on_dead_nodes(found);
        let count = lost.len() as u64;
        if count != 0 {
            let ended = visitor.visit(namespace, move |table| {
                lost.iter().try_for_each(|socket| table.end(socket))
            });
            ended
                .await
                .context("end a socket, which needs a kernel with CONFIG_INET_DIAG_DESTROY")?;
            self.metrics.reset_connections.inc_by(count);
            info!(count, namespace, "reset connections to dead nodes");
        }
        Ok(())
    }

    /// Keeps the connections whose backend is on a dead node.
    fn on_dead_nodes<T>(&self, connections: Vec<(T, IpAddr)>) -> Vec<T> {
        let lost = self.node.reconciler.read(|model| {
            let lost = connections
                .into_iter()
                .filter(|(_, backend)| model.is_on_dead_node(model.real_backend(*backend)));
            lost.map(|(connection, _)| connection).collect()
        });
        lost.unwrap_or_default()
    }
}

/// Whether a VIP, a NodePort or an external address leads to a frontend of `due`.
fn leads_to(maps: &Maps, due: &Resets, named: FrontendKey) -> Result<bool, Error> {
    if due.has_frontend(&named) {
        return Ok(true);
    }
    let is_loopback = ip(&named.address).is_loopback();
    let reserved = if is_loopback { FRONTEND_HOST } else { 0 };
    let external = maps.outside.get(&FrontendKey { reserved, ..named })?;
    Ok(external.is_some_and(|external| due.has_frontend(&external.service)))
}

/// The backend of a socket that has connected to a frontend of `due`.
fn backend_of(
    maps: &Maps,
    due: &Resets,
    socket: &ConnectedSocket,
) -> Result<Option<IpAddr>, Error> {
    if matches!(socket.mark, INGRESS_MARK | PROXY_ROUTED_MARK_BIT)
        && let Some((_, peer)) = socket.ends()
        && due.has_backend(peer)
    {
        return Ok(Some(peer.ip()));
    }
    let (Some(choice), Some((own, peer))) = (maps.tcp_choices.get(&socket.cookie)?, socket.ends())
    else {
        return Ok(None);
    };
    let named = FrontendKey {
        address: choice.virtual_address,
        port_be: choice.virtual_port_be,
        protocol: PROTOCOL_TCP,
        reserved: 0,
    };
    if !leads_to(maps, due, named)? {
        return Ok(None);
    }
    Ok(Some(
        moved_to(maps, own, peer)?.unwrap_or_else(|| peer.ip().to_canonical()),
    ))
}

/// The backend that a connection has if its SYN was moved. Its socket knows only the first one.
fn moved_to(maps: &Maps, own: SocketAddr, peer: SocketAddr) -> Result<Option<IpAddr>, Error> {
    let key = ConnectionKey {
        source: address(own.ip()),
        destination: address(peer.ip()),
        source_port_be: own.port().to_be_bytes(),
        destination_port_be: peer.port().to_be_bytes(),
        protocol: PROTOCOL_TCP,
        kind: CONNECTION_MOVED,
        reserved: [0; 2],
    };
    // Without the mark, an entry is left from an earlier connection.
    if maps
        .moved_ports
        .get(moved_slot(own.port().to_be()))?
        .is_none()
    {
        return Ok(None);
    }
    let entry = match maps.kept_connections.get(&key)? {
        None => maps.connections.get(&key)?,
        kept => kept,
    };
    Ok(entry.map(|entry| ip(&entry.destination)))
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf::abi::ConnectionValue;

    use super::*;
    use crate::fixture::Fixture;

    #[test]
    fn a_moved_connection_counts_for_its_new_backend() {
        let fixture = Fixture::new("");
        let maps = &fixture.maps;
        let [own, first, new]: [SocketAddr; 3] =
            ["10.1.1.4:40000", "10.1.2.4:80", "10.1.3.4:80"].map(|end| end.parse().unwrap());
        let key = ConnectionKey {
            source: address(own.ip()),
            destination: address(first.ip()),
            source_port_be: 40_000_u16.to_be_bytes(),
            destination_port_be: [0, 80],
            protocol: PROTOCOL_TCP,
            kind: CONNECTION_MOVED,
            reserved: [0; 2],
        };
        let value = ConnectionValue {
            destination: address(new.ip()),
            ..ConnectionValue::default()
        };
        maps.kept_connections.upsert(&[(key, value)]).unwrap();
        assert_eq!(moved_to(maps, own, first).unwrap(), None);
        maps.moved_ports
            .upsert(&[(moved_slot(40_000_u16.to_be()), 1)])
            .unwrap();
        assert_eq!(moved_to(maps, own, first).unwrap(), Some(new.ip()));
        assert_eq!(moved_to(maps, own, new).unwrap(), None);
    }
}
