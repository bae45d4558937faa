//! Transparent mTLS. The proxies of two nodes carry TCP connections by HBONE: HTTP/2 CONNECT in TLS 1.3, on port 15008.
//!
//! A tunnel runs between the addresses of two workloads, and each end shows its workload's SVID. No policy is evaluated here: the
//! eBPF programs apply those to the connections at both ends (`ebpf/programs/src/policy/proxy/mtls.rs`).

mod client;
mod relay;
mod server;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_ebpf_abi::PROXY_MTLS_MARK_BIT;
use clustermesh_process::feed::Change;
use clustermesh_proxy_core::feed::{Event, Item};
use clustermesh_proxy_core::mtls::{self, Refusal, Report, SOURCE, Workload};
use clustermesh_proxy_core::policy::Connection;
use socket2::{SockRef, Socket, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};

use crate::Context;
use crate::handshake::{Key, Unprepared};
use crate::http::{Protocol, Upstream, Watched, dial};
use crate::namespace::Namespace;
use tls::{Bundle, Bundles, Credential, Peer};

pub use client::{Opened, expire_idle};
pub use tls::read_svid;

/// The kernel gets a new pod before the proxy has its SVID. A connection waits so long for that, and for its peer's ID.
const READY_WITHIN: Duration = Duration::from_secs(5);
/// Time for the handshakes of TLS and HTTP/2. The other proxy may be waiting for [`READY_WITHIN`].
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);
/// Limit of a tunnel's concurrent connections. Further ones get another tunnel.
const STREAMS_MAX: u32 = 256;
/// Limit of the bytes that wait for one connection's reader. It also limits the connection to so much for each round trip.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// The sum of all, so that no slow reader stalls the tunnel's other connections.
const TUNNEL_WINDOW_BYTES: u32 = STREAMS_MAX * STREAM_WINDOW_BYTES;
/// Frames for a connection that was reset are errors to HTTP/2. A busy tunnel exceeds the library's own limit for those.
const STREAM_ERRORS_MAX: usize = 1 << 16;
/// Only probes find a side that is gone. They also keep the conntrack entries of a half-closed connection.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);
const KEEPALIVE_EVERY: Duration = Duration::from_secs(15);
/// A connection that fails later than this has met silence. Its client has retransmitted, and may have another backend.
const SILENT_AFTER: Duration = Duration::from_secs(1);
/// The header by which the server's proxy tells a closed port from a drop (RFC 9209).
const PORT_CLOSED: (&str, &str) = ("proxy-status", "clustermesh; error=connection_refused");

/// The entries of mTLS. Clones share them.
#[derive(Clone, Default)]
pub struct Mtls(watch::Sender<State>);

#[derive(Default)]
struct State {
    is_on: bool,
    workloads: HashMap<IpAddr, Arc<Local>>,
    bundles: Arc<Bundles>,
    /// SPIFFE IDs by identity.
    members: HashMap<u32, Arc<str>>,
}

/// A workload of this node. Any change of it gives another `Arc`.
struct Local {
    workload: Workload,
    credential: Option<Arc<Credential>>,
}

/// A redirected connection, with what its tunnel needs.
struct Call<'a> {
    mtls: &'a Mtls,
    connection: Connection,
    context: &'a Context,
    /// `None` is that of the process.
    namespace: Option<&'a Namespace>,
}

/// The two ends of a tunnel, as they were at its handshake.
struct Ends {
    address: IpAddr,
    local: Arc<Local>,
    own: Arc<Credential>,
    peer: Peer,
}

impl Mtls {
    /// Applies a change of the feed.
    pub fn apply(&self, change: &Change<Item>) {
        let is_own = |key: &String| key.split('/').next() == Some(SOURCE);
        if change.changed.iter().any(is_own) {
            let items = change
                .entries
                .values()
                .filter_map(|entry| match &entry.value {
                    Item::Mtls(item) => Some(item),
                    _ => None,
                });
            self.set(items);
        }
    }

    fn set<'a>(&self, items: impl Iterator<Item = &'a mtls::Item>) {
        let next = self.0.borrow().updated(items);
        self.0.send_replace(next);
    }

    /// Whether the node needs the listener.
    pub fn is_on(&self) -> bool {
        self.0.borrow().is_on
    }

    /// Reaches the server of a connection whose SYN is held.
    pub(crate) async fn prepare(
        &self,
        connection: Connection,
        context: &Context,
        namespace: &Namespace,
    ) -> Result<Opened, Unprepared> {
        let call = Call {
            mtls: self,
            connection,
            context,
            namespace: Some(namespace),
        };
        let began = Instant::now();
        let server = call.connection.destination.ip();
        call.reach().await.map_err(|refusal| match refusal {
            Refusal::Unreachable | Refusal::Tunnel if began.elapsed() >= SILENT_AFTER => {
                Unprepared::Silent
            }
            // Its node is dead, so the client's next SYN moves to another backend.
            Refusal::Tunnel if crate::health::read(|losses| losses.is_dead(server)) => {
                Unprepared::Silent
            }
            _ => Unprepared::Refused,
        })
    }

    /// Serves a tunnel, or a connection that must go into one. Returns any other.
    pub async fn take(
        &self,
        io: Watched,
        (source, local, mark): Key,
        opened: Option<Box<Opened>>,
        context: &Context,
        namespace: &Namespace,
    ) -> Option<Watched> {
        if mark & PROXY_MTLS_MARK_BIT == 0 {
            return Some(io);
        }
        let call = Call {
            mtls: self,
            connection: Connection::marked(source, local, mark),
            context,
            namespace: Some(namespace),
        };
        // Boxed, so that connections under HTTP rules do not have their size.
        if call.connection.is_egress {
            Box::pin(call.send(io, opened)).await;
        } else {
            Box::pin(call.receive(io)).await;
        }
        None
    }

    /// Waits until a tunnel must end with all its connections: its workload is gone, or the peer's trust domain is.
    async fn until_withdrawn(&self, ends: &Ends) {
        let is_withdrawn = |state: &State| {
            let now = state.workloads.get(&ends.address);
            now.is_none_or(|now| now.workload.ifindex != ends.local.workload.ifindex)
                || !state.bundles.contains_key(&ends.peer.bundle.domain)
        };
        // The sender lives in `self`.
        let _ = self.0.subscribe().wait_for(is_withdrawn).await.map(drop);
    }
}

impl State {
    fn updated<'a>(&self, items: impl Iterator<Item = &'a mtls::Item>) -> Self {
        let (mut next, mut bundles) = (Self::default(), Bundles::new());
        for item in items {
            next.is_on = true;
            match item {
                mtls::Item::Workload(workload) => {
                    let first = workload.addresses.first();
                    let known = first.and_then(|address| self.workloads.get(address));
                    let known = known.filter(|known| known.workload == *workload).cloned();
                    let local = known.unwrap_or_else(|| Arc::new(Local::new(workload)));
                    let addresses = workload.addresses.iter();
                    next.workloads
                        .extend(addresses.map(|address| (*address, Arc::clone(&local))));
                }
                mtls::Item::Bundle {
                    domain,
                    roots,
                    cutoff_seconds,
                } => {
                    let known = self.bundles.get(domain).filter(|of| of.der == *roots);
                    let bundle = known.cloned().or_else(|| Bundle::new(domain, roots));
                    if let Some(bundle) = bundle {
                        bundle.set_cutoff(*cutoff_seconds);
                        bundles.insert(domain.clone(), bundle);
                    }
                }
                mtls::Item::Member { identity, id } => {
                    next.members.insert(*identity, id.as_str().into());
                }
            }
        }
        next.bundles = Arc::new(bundles);
        next
    }

    /// Whether a new handshake would still verify the peer of a tunnel, as the workload of `identity`.
    fn still_trusts(&self, peer: &Peer, identity: u32) -> bool {
        let bundle = self.bundles.get(&peer.bundle.domain);
        bundle.is_some_and(|now| Arc::ptr_eq(now, &peer.bundle))
            && self
                .members
                .get(&identity)
                .is_some_and(|id| **id == peer.id)
            && (tls::now_seconds() <= peer.expires_seconds
                || peer.bundle.spares(peer.expires_seconds))
    }
}

impl Local {
    fn new(workload: &Workload) -> Self {
        let credential = workload.svid.as_ref().and_then(|svid| {
            let read = Credential::new(svid).inspect_err(|error| {
                warn!(id = svid.id, %error, "cannot use an SVID; its workload's connections with mTLS fail");
            });
            read.ok().map(Arc::new)
        });
        Self {
            workload: workload.clone(),
            credential,
        }
    }
}

impl Call<'_> {
    /// The node's own workload with its SVID.
    async fn local(&self) -> Result<(Arc<Local>, Arc<Credential>), Refusal> {
        let (address, _) = self.connection.pod_and_peer();
        let find = |state: &State| {
            let local = state.workloads.get(&address)?;
            Some((Arc::clone(local), local.credential.clone()?))
        };
        let identity = self.connection.identity;
        let is_ready =
            |state: &State| find(state).is_some() && state.members.contains_key(&identity);
        let mut states = self.mtls.0.subscribe();
        let _ = timeout(READY_WITHIN, async {
            states.wait_for(is_ready).await.is_ok()
        })
        .await;
        let found = find(&states.borrow());
        found.ok_or(Refusal::NoSvid)
    }

    /// Connects from the client's address to a port of the server's.
    async fn dial(&self, port: u16, mark: u32) -> io::Result<TcpStream> {
        let upstream = Upstream {
            address: SocketAddr::new(self.connection.destination.ip(), port),
            source: Some(self.connection.source.ip()),
            mark,
            namespace: self.namespace.cloned(),
            protocol: Protocol::H2c,
            tls: None,
            connect_within: None,
            dedicated: None,
        };
        dial(&upstream).await
    }

    /// Tells the agent of a connection to `port`.
    fn report(&self, port: u16, outcome: Result<&Ends, Refusal>) {
        let Connection {
            source,
            destination,
            is_egress,
            identity,
        } = self.connection;
        let ids = |ends: &Ends| match (ends.own.id.clone(), ends.peer.id.clone()) {
            (own, peer) if is_egress => [own, peer],
            (own, peer) => [peer, own],
        };
        self.context.events.send(Event::Mtls(Box::new(Report {
            source,
            destination: SocketAddr::new(destination.ip(), port),
            is_egress,
            identity,
            outcome: outcome.map(ids).map_err(|refusal| refusal.to_string()),
        })));
    }

    /// Logs the cause, which flows and metrics leave out.
    fn failed(&self, error: impl std::fmt::Display) -> Refusal {
        debug!(%error, connection = ?self.connection, "a tunnel of mTLS has failed");
        Refusal::Tunnel
    }
}

fn keep_alive(socket: &TcpStream) -> io::Result<()> {
    let probes = TcpKeepalive::new().with_time(KEEPALIVE_AFTER);
    SockRef::from(socket).set_tcp_keepalive(&probes.with_interval(KEEPALIVE_EVERY))
}

/// Makes the close a reset, so that the other side does not take a failure for the end of the data.
fn reset(socket: &Socket) {
    // The socket may have failed already.
    let _ = socket.set_linger(Some(Duration::ZERO));
}
