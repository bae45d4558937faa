//! Lists the established TCP connections of this node's clients, each with its backend.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use clustermesh_ebpf::abi::{
    CONNECTION_ASKED, CONNECTION_DSR, CONNECTION_ENDED, CONNECTION_MOVED, CONNECTION_OF_CLIENT,
    CONNECTION_OF_POD, CONNECTION_PROXIED, CONNECTION_SIDECAR, ConnectionKey, ConnectionValue,
    FRONTEND_HOST, FrontendKey, INGRESS_MARK, PROXY_ROUTED_MARK_BIT, moved_slot,
};
use clustermesh_ebpf::{Error, Maps};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::kernel::tables::{address, frontend_key, ip};
use clustermesh_node_core::model::{Connection, Via};
use clustermesh_node_core::records::PROTOCOL_TCP;
use tokio::task::block_in_place;

use super::LbFeature;
use crate::kernel::host::ipam_of;
use crate::kernel::sockets::Visitor;
use crate::netlink::sock_diag::{ConnectedSocket, SocketTable};

/// [`ConnectionKey::reserved`] of a connection that an mTLS tunnel carries.
const OF_MTLS: [u8; 2] = [2, 0];

/// The kernel's object for a connection.
#[derive(Clone)]
pub(super) enum Holder {
    /// A socket, and the path of its namespace.
    Socket(Arc<str>, ConnectedSocket),
    /// The conntrack entry of a client that gets its backend by packets.
    Session(ConnectionKey, ConnectionValue),
}

impl Holder {
    /// False for a session that conntrack only remembers after a FIN or an RST.
    pub(super) const fn is_open(&self) -> bool {
        !matches!(self, Self::Session(_, value) if value.flags & CONNECTION_ENDED != 0)
    }
}

/// Connections, and their holders in the same order.
pub(super) struct Scan {
    pub connections: Vec<Connection>,
    pub holders: Vec<Holder>,
    /// The first failure. The lists have everything that could be read.
    pub outcome: anyhow::Result<()>,
}

impl LbFeature {
    /// Lists the connections of pods, of the machine itself and of external clients whose backend `is_wanted`.
    pub(super) async fn list_connections(
        &self,
        visitor: &Visitor,
        model: &Snapshot,
        is_wanted: impl Fn(IpAddr) -> bool,
    ) -> Scan {
        self.list_sockets_and_sessions(visitor, model, SocketTable::connected_tcp, is_wanted)
            .await
    }

    /// The same for the sockets that `list` finds.
    pub(super) async fn list_sockets_and_sessions(
        &self,
        visitor: &Visitor,
        model: &Snapshot,
        list: fn(&SocketTable) -> std::io::Result<Vec<ConnectedSocket>>,
        is_wanted: impl Fn(IpAddr) -> bool,
    ) -> Scan {
        let (mut connections, mut holders, mut outcome) = (Vec::new(), Vec::new(), Ok(()));
        let sidecars = self.namespaces_with_sidecars();
        let mut add = |holder| {
            let connection = self.connection_of(model, &holder, &sidecars)?;
            if let Some(connection) = connection.filter(|found| is_wanted(found.backend)) {
                connections.push(connection);
                holders.push(holder);
            }
            anyhow::Ok(())
        };
        // A connector also has sockets in its own cluster's network, whose addresses may equal those of a peer.
        let mesh_side = model.is_connector().then(|| {
            let facts = self.node.signals.facts.borrow();
            Vec::from_iter(facts.iter().flat_map(|facts| ipam_of(facts).routers()))
        });
        let is_in_mesh = |socket: &ConnectedSocket| {
            let is_own =
                |own: &Vec<IpAddr>| socket.ends().is_some_and(|ends| own.contains(&ends.0.ip()));
            mesh_side.as_ref().is_none_or(is_own)
        };
        for namespace in self.namespaces().into_iter().map(Arc::<str>::from) {
            let added = match visitor.visit(&namespace, list).await {
                Ok(mut sockets) => block_in_place(|| {
                    if sidecars.contains(&*namespace) {
                        drop_intercepted(&mut sockets);
                    }
                    let holder = |socket| Holder::Socket(Arc::clone(&namespace), socket);
                    let sockets = sockets.into_iter().filter(is_in_mesh);
                    sockets.map(holder).try_for_each(&mut add)
                }),
                // The sockets of a pod that ends go away with it.
                Err(_) if !namespace.is_empty() && !Path::new(&*namespace).exists() => Ok(()),
                Err(error) => Err(error.into()),
            };
            outcome = outcome.and(added);
        }
        if self.node.config.kube_proxy_replacement {
            outcome = outcome.and(block_in_place(|| {
                let sessions = self.node.maps.connections_where(|key: &ConnectionKey| {
                    key.protocol == PROTOCOL_TCP
                        && matches!(key.kind, CONNECTION_OF_CLIENT | CONNECTION_DSR)
                })?;
                // A SYN without an answer moves by itself, and needs its session for that.
                let mut answered = sessions
                    .into_iter()
                    .filter(|(_, value)| value.flags & CONNECTION_ASKED == 0);
                answered.try_for_each(|(key, value)| add(Holder::Session(key, value)))
            }));
        }
        Scan {
            connections,
            holders,
            outcome,
        }
    }

    fn namespaces_with_sidecars(&self) -> HashSet<String> {
        let pods = self.node.pods.borrow();
        let with_sidecars = pods.iter().filter(|pod| pod.sidecar.cookie != 0);
        with_sidecars.map(|pod| pod.netns.clone()).collect()
    }

    fn connection_of(
        &self,
        model: &Snapshot,
        holder: &Holder,
        sidecars: &HashSet<String>,
    ) -> Result<Option<Connection>, Error> {
        let maps = &self.node.maps;
        let (via, backend, quiet_ms) = match holder {
            Holder::Session(key, value) => {
                let via = frontend_of(maps, model, ip(&key.destination), key.destination_port_be)?;
                (via, ip(&value.destination), None)
            }
            Holder::Socket(namespace, socket) => {
                let Some((own, peer)) = socket.ends() else {
                    return Ok(None);
                };
                let is_balanced = matches!(socket.mark, INGRESS_MARK | PROXY_ROUTED_MARK_BIT)
                    || self.node.signals.reduced.borrow().is_some();
                let (via, translated) = match maps.tcp_choices.get(&socket.cookie)? {
                    Some(choice) => (
                        frontend_of(
                            maps,
                            model,
                            ip(&choice.virtual_address),
                            choice.virtual_port_be,
                        )?,
                        moved_to(maps, own, peer)?,
                    ),
                    None if is_balanced => (Via::Balancer(peer.port()), None),
                    None if sidecars.contains(&**namespace) => {
                        match entry_of(maps, &key_of(own, peer, CONNECTION_SIDECAR))? {
                            Some(session) => {
                                let sent = after_nat(own, peer, &session);
                                let (vip, port_be) =
                                    (peer.ip().to_canonical(), peer.port().to_be_bytes());
                                (frontend_of(maps, model, vip, port_be)?, Some(sent))
                            }
                            None => (Via::Sidecar(peer.port()), None),
                        }
                    }
                    None => (Via::Address(peer.port()), None),
                };
                let sent = translated.unwrap_or(key_of(own, peer, CONNECTION_OF_POD));
                let backend = ip(&sent.destination);
                // Only a dead node needs signs of life, and this node's own proxy gives none.
                let is_witness = model.is_on_dead_node(model.real_backend(backend))
                    && !ends_at_proxy(maps, sent)?;
                (via, backend, socket.quiet_ms.filter(|_| is_witness))
            }
        };
        let backend = model.real_backend(backend);
        Ok(Some(Connection {
            via,
            backend,
            quiet_ms,
        }))
    }
}

/// The frontend to which a VIP, a NodePort or an external address leads.
fn frontend_of(
    maps: &Maps,
    model: &Snapshot,
    called: IpAddr,
    port_be: [u8; 2],
) -> Result<Via, Error> {
    let named = frontend_key(called, u16::from_be_bytes(port_be), PROTOCOL_TCP);
    if model.actual().frontends.contains_key(&named) {
        return Ok(Via::Frontend(named));
    }
    let reserved = if called.is_loopback() {
        FRONTEND_HOST
    } else {
        0
    };
    let external = maps.outside.get(&FrontendKey { reserved, ..named })?;
    Ok(Via::Frontend(
        external.map_or(named, |external| external.service),
    ))
}

fn key_of(own: SocketAddr, peer: SocketAddr, kind: u8) -> ConnectionKey {
    ConnectionKey {
        source: address(own.ip()),
        destination: address(peer.ip()),
        source_port_be: own.port().to_be_bytes(),
        destination_port_be: peer.port().to_be_bytes(),
        protocol: PROTOCOL_TCP,
        kind,
        reserved: [0; 2],
    }
}

fn entry_of(maps: &Maps, key: &ConnectionKey) -> Result<Option<ConnectionValue>, Error> {
    match maps.kept_connections.get(key)? {
        None => maps.connections.get(key),
        kept => Ok(kept),
    }
}

/// Whether this node's proxy acknowledges a pod's connection in place of the backend.
fn ends_at_proxy(maps: &Maps, sent: ConnectionKey) -> Result<bool, Error> {
    let tunnelled = ConnectionKey {
        reserved: OF_MTLS,
        ..sent
    };
    let flags = entry_of(maps, &sent)?.map_or(0, |entry| entry.flags);
    Ok(flags & CONNECTION_PROXIED != 0 || entry_of(maps, &tunnelled)?.is_some())
}

/// A connection as policies see it, if its SYN was moved. Its socket knows only the first backend.
fn moved_to(
    maps: &Maps,
    own: SocketAddr,
    peer: SocketAddr,
) -> Result<Option<ConnectionKey>, Error> {
    // Without the mark, an entry is left from an earlier connection.
    if maps
        .moved_ports
        .get(moved_slot(own.port().to_be()))?
        .is_none()
    {
        return Ok(None);
    }
    let entry = entry_of(maps, &key_of(own, peer, CONNECTION_MOVED))?;
    Ok(entry.map(|entry| after_nat(own, peer, &entry)))
}

fn after_nat(own: SocketAddr, peer: SocketAddr, session: &ConnectionValue) -> ConnectionKey {
    ConnectionKey {
        source_port_be: session.source_port_be,
        destination: session.destination,
        destination_port_be: session.destination_port_be,
        ..key_of(own, peer, CONNECTION_OF_POD)
    }
}

/// Leaves out the connections whose other end is in the same pod. A sidecar has intercepted them, whatever their sockets name.
fn drop_intercepted(sockets: &mut Vec<ConnectedSocket>) {
    let canonical = |end: SocketAddr| (end.ip().to_canonical(), end.port());
    let ends = sockets.iter().filter_map(ConnectedSocket::ends);
    let peers: HashSet<_> = ends.map(|(_, peer)| canonical(peer)).collect();
    sockets.retain(|socket| {
        socket
            .ends()
            .is_some_and(|(own, _)| !peers.contains(&canonical(own)))
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Fixture;

    #[test]
    fn http_rules_and_mtls_end_a_connection_at_the_proxy() {
        let fixture = Fixture::new("");
        let maps = &fixture.maps;
        for (port, reserved, flags, expected) in [
            (1, [0; 2], 0, false),
            (2, [0; 2], CONNECTION_PROXIED, true),
            (3, OF_MTLS, 0, true),
        ] {
            let [own, peer] = [1, 2].map(|node| SocketAddr::from(([10, 1, node, 4], port)));
            let sent = key_of(own, peer, CONNECTION_OF_POD);
            let value = ConnectionValue {
                flags,
                ..ConnectionValue::default()
            };
            let key = ConnectionKey { reserved, ..sent };
            maps.kept_connections.upsert(&[(key, value)]).unwrap();
            assert_eq!(ends_at_proxy(maps, sent).unwrap(), expected, "{port}");
        }
    }

    #[test]
    fn a_connection_that_ends_in_its_own_namespace_is_left_out() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let own = client.local_addr().unwrap();
        let _accepted = listener.accept().unwrap();
        let mut both = SocketTable::open().unwrap().connected_tcp().unwrap();
        let mut alone = both.clone();
        let is_clients = |socket: &ConnectedSocket| socket.ends().unwrap().0 == own;
        alone.retain(is_clients);
        drop_intercepted(&mut both);
        drop_intercepted(&mut alone);
        assert!(!both.iter().any(is_clients) && alone.iter().any(is_clients));
    }

    #[test]
    fn a_moved_connection_counts_for_its_new_backend() {
        let fixture = Fixture::new("");
        let maps = &fixture.maps;
        let [own, first, new]: [SocketAddr; 3] =
            ["10.1.1.4:40000", "10.1.2.4:80", "10.1.3.4:80"].map(|end| end.parse().unwrap());
        let key = key_of(own, first, CONNECTION_MOVED);
        let value = ConnectionValue {
            destination: address(new.ip()),
            source_port_be: own.port().to_be_bytes(),
            destination_port_be: [0, 80],
            ..ConnectionValue::default()
        };
        maps.kept_connections.upsert(&[(key, value)]).unwrap();
        assert_eq!(moved_to(maps, own, first).unwrap(), None);
        maps.moved_ports
            .upsert(&[(moved_slot(40_000_u16.to_be()), 1)])
            .unwrap();
        let sent = key_of(own, new, CONNECTION_OF_POD);
        assert_eq!(moved_to(maps, own, first).unwrap(), Some(sent));
        assert_eq!(moved_to(maps, own, new).unwrap(), None);
    }
}
