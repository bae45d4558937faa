//! The entry port: the client port as the internet may see it. It admits peers, and machines if they may join there.
//! Each role gets only its own calls, and a client without a certificate gets only enrolment, or a founder's admission.
//!
//! It shares no limit with the client port. Unfinished handshakes wait in separate pools, and displace only those of the same pool.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_process::permits::{Full, Permits};
use clustermesh_process::tls::members_named;
use clustermesh_process::{Drain, Listener};
use clustermesh_relay::stream::LANES_MAX;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tracing::{debug, warn};

use super::{Security, Shared, delegates, serve_http, shake_hands};
use crate::auth::Caller;
use crate::connections::hello::Hello;
use crate::connections::pending::PendingConnections;
use crate::connections::tcp;
use crate::enrolment::EntryEnrolment;
use crate::mesh::relay::LANES_OF_ONE_MAX;
use crate::mesh::roster::Door;

/// Five replicas need about 30, and up to 160 more for tunnels under load.
/// Lanes must not displace those.
const CONNECTIONS_OF_ONE_PEER_MAX: usize = 256 + LANES_OF_ONE_MAX;
/// Session, relay and renewal have one each, besides lanes. The rest is for lost ones that have not timed out yet.
const CONNECTIONS_OF_ONE_MACHINE_MAX: usize = 32 + LANES_MAX;
const KNOWN_ADDRESSES_MAX: usize = 4_096;
const WARN_EVERY: Duration = Duration::from_secs(10);
/// Everything that a peer's server calls.
const PEER_CALLS: [&str; 13] = [
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Watch/Watch",
    "/clustermesh.v1.Mesh/Denials",
    "/clustermesh.v1.Mesh/Pairs",
    "/clustermesh.v1.Mesh/Traffic",
    "/clustermesh.v1.PeerDiscovery/Exchange",
    "/clustermesh.v1.Relay/Open",
    "/clustermesh.v1.ReverseTunnel/Offer",
    "/clustermesh.v1.ReverseTunnel/Take",
    "/clustermesh.v1.Trust/ChangeKey",
    "/clustermesh.v1.Trust/Version",
    crate::trust::REFRESH,
];
/// Everything that a machine's agent calls.
const MACHINE_CALLS: [&str; 11] = [
    "/etcdserverpb.KV/Txn",
    "/clustermesh.v1.AgentStream/Watch",
    "/clustermesh.v1.AgentTunnel/Answer",
    "/clustermesh.v1.Enrolment/Renew",
    "/clustermesh.v1.Machines/RevokeMachine",
    "/clustermesh.v1.NodeSession/Open",
    "/clustermesh.v1.Relay/Open",
    "/clustermesh.v1.Svids/Sign",
    "/clustermesh.v1.Svids/SignJwt",
    "/clustermesh.v1.Trust/Version",
    crate::trust::REFRESH,
];

/// Whether an admitted caller may use this path. The call then checks its rights, as on the client port.
pub(super) fn serves(caller: &Caller, path: &str) -> bool {
    match caller.peer() {
        Some(_) => PEER_CALLS.contains(&path) || caller.follows_roster(path),
        None => MACHINE_CALLS.contains(&path),
    }
}

/// The services for clients without a certificate.
#[derive(Debug, Default)]
pub struct Strangers {
    /// `None` unless machines may join.
    pub enrolment: Option<EntryEnrolment>,
    /// `None` in a plain store.
    pub door: Option<Door>,
}

struct Entry {
    shared: Arc<Shared>,
    /// Addresses from which peers have come, the oldest first.
    known: Mutex<VecDeque<IpAddr>>,
    /// For unknown and known addresses. Each has one for silent connections, because all may share a proxy's address.
    pools: [[PendingConnections; 2]; 2],
    /// Machines have their own, so that they cannot crowd out peers.
    peers: Permits,
    machines: Permits,
    /// The last warning about a limit.
    warned: Mutex<Option<Instant>>,
    /// `None` unless machines may join.
    enrolment: Option<EntryEnrolment>,
    door: Option<Door>,
}

/// One IPv6 host has a whole /64.
fn host_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & (u128::MAX << 64)).into(),
        v4 => v4,
    }
}

pub(super) async fn accept(
    socket: TcpListener,
    Strangers { enrolment, door }: Strangers,
    shared: &Arc<Shared>,
    drain: &Drain,
) {
    let (limits, evicted) = (&shared.limits, &shared.metrics.unfinished_evicted);
    let most = limits.max_unfinished_connections;
    let pool = || PendingConnections::new("entry port", most, evicted.clone());
    let of_machines = match enrolment {
        Some(_) => limits.max_connections + EntryEnrolment::CONNECTIONS_MAX,
        None => 0,
    };
    let entry = Arc::new(Entry {
        shared: Arc::clone(shared),
        known: Mutex::default(),
        warned: Mutex::default(),
        pools: std::array::from_fn(|_| [pool(), pool().with_random_drop()]),
        peers: Permits::new(limits.max_connections, CONNECTIONS_OF_ONE_PEER_MAX),
        machines: Permits::new(limits.max_connections, CONNECTIONS_OF_ONE_MACHINE_MAX),
        enrolment,
        door,
    });
    // There is always room for a newcomer, which then displaces another one.
    let of_others = of_machines + Door::CONNECTIONS_MAX + delegates::connections_max(limits);
    let room = limits.max_connections + of_others + 5 * most;
    let listener = Listener::queueing("the entry port", socket, room);
    let connection = |stream: TcpStream, remote: SocketAddr| {
        Arc::clone(&entry).serve(stream, remote, drain.clone())
    };
    listener.serve(drain, connection).await;
}

impl Entry {
    fn warn_of(&self, full: Full, caller: &Caller) {
        let mut warned = self.warned.lock();
        if warned.is_some_and(|at| at.elapsed() < WARN_EVERY) {
            return;
        }
        *warned = Some(Instant::now());
        let client = caller.holder();
        match full {
            Full::All(limit) => warn!(
                client,
                limit,
                "the entry port is full, and refuses connections; raise limits.max_connections, or add replicas"
            ),
            Full::OfOne(limit) => warn!(
                client,
                limit,
                "the entry port refuses further connections of this client; add replicas here"
            ),
        }
    }

    async fn serve(self: Arc<Self>, stream: TcpStream, remote: SocketAddr, drain: Drain) {
        let (shared, host) = (&self.shared, host_of(remote.ip()));
        if let Err(error) = tcp::prepare(&stream) {
            debug!(%remote, %error, "TCP options");
        }
        let is_known = self.known.lock().contains(&host);
        let [silent, speaking] = &self.pools[usize::from(is_known)];
        let ((waiting, mut evicted), mut first) = (silent.begin(host), [0]);
        let limit = shared.limits.tls_handshake_timeout();
        let has_spoken = tokio::select! {
            biased;
            peeked = timeout(limit, stream.peek(&mut first)) => matches!(peeked, Ok(Ok(1))),
            () = evicted.told() => false,
        };
        if !has_spoken {
            return;
        }
        drop(waiting);
        let mut begun = speaking.begin(host);
        let door = self.door.as_ref().filter(|door| door.is_open());
        if door.is_some() || self.enrolment.is_some() {
            let hello = tokio::select! {
                hello = timeout(limit, Hello::peek(&stream)) => hello,
                () = begun.1.told() => return,
            };
            let Ok(hello) = hello else {
                shared.metrics.handshakes_failed.inc();
                return;
            };
            let is_cluster = hello
                .server_name
                .as_deref()
                .and_then(members_named)
                .is_some();
            if let Some(door) = door.filter(|_| hello.is_enrolling && is_cluster) {
                return Box::pin(door.serve(stream, remote, host, begun)).await;
            }
            if let Some(enrolment) = &self.enrolment
                && hello.is_enrolling
                && !is_cluster
            {
                return Box::pin(enrolment.serve(stream, remote, host, begun)).await;
            }
        }
        let Some((tls, caller)) = shake_hands(shared, stream, remote, &mut begun.1).await else {
            return;
        };
        let caller = Arc::new(Caller::clone(&caller).at_entry_port());
        let caller = shared.services.admitted(caller);
        if caller.is_delegate() {
            // They have limits of their own, and their addresses get no priority.
            return serve_http(shared, tls, remote, caller, Security::Entry, begun, &drain).await;
        }
        let is_peer = caller.peer().is_some();
        let is_machine = self.enrolment.is_some() && caller.is_machine_at_entry_port();
        let permits = is_peer.then_some(&self.peers);
        let permits = permits.or(is_machine.then_some(&self.machines));
        let take = |permits: &Permits| {
            let taken = permits.take(caller.holder());
            taken.inspect_err(|full| self.warn_of(*full, &caller)).ok()
        };
        let Some(_permit) = permits.and_then(take) else {
            shared.metrics.entry_refused.inc();
            debug!(%remote, role = ?caller.role(), "the entry port has refused a connection");
            return;
        };
        if is_peer && !is_known {
            let mut known = self.known.lock();
            if known.len() >= KNOWN_ADDRESSES_MAX {
                known.pop_front();
            }
            known.push_back(host);
        }
        serve_http(shared, tls, remote, caller, Security::Entry, begun, &drain).await;
    }
}
