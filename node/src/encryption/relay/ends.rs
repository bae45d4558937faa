//! Local ends of the paths through relays. Each relayed node has a UDP port on loopback, which is its endpoint in this
//! node's WireGuard device.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use clustermesh_node_core::encryption::relay::{self, FRAME_BYTES_MAX, Frame};
use clustermesh_process::Tasks;
use clustermesh_process::tasks::TaskGroup;
use tokio::time::sleep;
use tracing::debug;

use super::direct::Direct;
use super::link::Link;
use super::metrics::{Outcome, RelayMetrics};
use super::replicas::Replicas;
use crate::encryption::devices::Encryption;

/// Nodes of one cluster that are reached through relays at once.
const ENDS_MAX: usize = 1_024;
/// Lead of a direct handshake over its copy through the relay. If both ways work, the direct one is used.
const DIRECT_LEAD: Duration = Duration::from_millis(200);
/// Pause after a datagram that could not be received.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// A WireGuard device of another node: the node's cluster and name, and the device's port.
pub type Place = (Box<str>, Box<str>, u16);

/// The path to one device of another node.
pub struct End {
    place: Place,
    socket: UdpSocket,
    /// Address of the socket, on loopback.
    address: SocketAddr,
    state: Mutex<State>,
}

#[derive(Clone, Copy, Default)]
struct State {
    /// Address of the other device where it may be reached directly.
    direct: Option<SocketAddrV4>,
    /// Time of the last handshake that was sent there.
    tried_direct: Option<Instant>,
    refuses_data: bool,
    /// Number of the relay on which the device was last heard, and the time.
    heard: Option<(usize, Instant)>,
}

impl End {
    /// Address for this node's device to send to.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the facts of the last look at the devices.
    pub fn set(&self, direct: Option<SocketAddrV4>, refuses_data: bool) {
        let mut state = self.lock();
        state.direct = direct;
        state.refuses_data = refuses_data;
    }
}

/// All ends, and the relays behind them.
pub struct Ends {
    /// This node's cluster, and the relays to its nodes.
    cluster: Box<str>,
    links: Vec<Arc<Link>>,
    /// The relays to other clusters.
    pub replicas: Replicas,
    encryption: Arc<Encryption>,
    direct: LazyLock<Direct>,
    metrics: RelayMetrics,
    tasks: Tasks,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// Devices of other nodes, by the records. Datagrams from others are dropped.
    known: HashSet<Place>,
    /// The open ends, each with the task that empties its socket.
    open: HashMap<Place, (Arc<End>, TaskGroup)>,
}

impl Ends {
    /// Creates the state without an end.
    pub fn new(
        cluster: &str,
        links: Vec<Arc<Link>>,
        encryption: Arc<Encryption>,
        metrics: RelayMetrics,
        tasks: &Tasks,
    ) -> Self {
        Self {
            cluster: cluster.into(),
            links,
            replicas: Replicas::default(),
            encryption,
            direct: LazyLock::new(Direct::open),
            metrics,
            tasks: tasks.clone(),
            inner: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether any relay to nodes of the cluster is connected.
    pub fn has_relay(&self, cluster: &str) -> bool {
        if *cluster != *self.cluster {
            return self.replicas.reach(cluster);
        }
        self.links.iter().any(|link| link.is_connected())
    }

    /// Sets the devices of other nodes, and closes the ends of those that are gone.
    pub fn set_known(&self, known: HashSet<Place>) {
        let mut inner = self.lock();
        inner.open.retain(|place, _| known.contains(place));
        inner.known = known;
    }

    /// Returns the end for a device, if it is open.
    pub fn get(&self, place: &Place) -> Option<Arc<End>> {
        let inner = self.lock();
        inner.open.get(place).map(|(end, _)| Arc::clone(end))
    }

    /// Returns the end for a device, and opens it if necessary. `port` is the one that this node's device uses already;
    /// 0 = none.
    pub fn open(self: &Arc<Self>, place: &Place, port: u16) -> io::Result<Arc<End>> {
        let mut inner = self.lock();
        if let Some((end, _)) = inner.open.get(place) {
            return Ok(Arc::clone(end));
        }
        let of_cluster = inner.open.keys().filter(|open| open.0 == place.0);
        if of_cluster.count() >= ENDS_MAX {
            return Err(io::Error::other(format!(
                "{ENDS_MAX} nodes of its cluster are reached through relays already"
            )));
        }
        let bind = |port: u16| UdpSocket::bind((Ipv4Addr::LOCALHOST, port));
        let socket = bind(port).or_else(|_| bind(0))?;
        socket.set_nonblocking(true)?;
        let incoming = tokio::net::UdpSocket::from_std(socket.try_clone()?)?;
        let end = Arc::new(End {
            place: place.clone(),
            address: socket.local_addr()?,
            socket,
            state: Mutex::default(),
        });
        let mut task = self.tasks.group();
        task.spawn(
            "relay-socket",
            Arc::clone(self).empty(Arc::clone(&end), incoming),
        );
        inner.open.insert(place.clone(), (Arc::clone(&end), task));
        Ok(end)
    }

    /// Passes on what this node's devices send to the end.
    async fn empty(self: Arc<Self>, end: Arc<End>, incoming: tokio::net::UdpSocket) {
        let mut buffer = vec![0_u8; FRAME_BYTES_MAX];
        loop {
            let (bytes, from) = match incoming.recv_from(&mut buffer).await {
                Ok(received) => received,
                Err(error) => {
                    debug!(%error, node = &*end.place.1, "cannot receive what the WireGuard device sends to a relay");
                    sleep(ERROR_PAUSE).await;
                    continue;
                }
            };
            let datagram = buffer.get(..bytes).unwrap_or_default();
            // Other programs of this machine may send here, too.
            if self.encryption.ports().contains(&from.port()) {
                self.send(&end, from.port(), datagram);
            }
        }
    }

    fn send(self: &Arc<Self>, end: &Arc<End>, from_port: u16, datagram: &[u8]) {
        let direct = relay::is_handshake(datagram).then(|| self.try_direct(end));
        let Some(direct) = direct.flatten() else {
            return self.pass_on(end, from_port, datagram);
        };
        self.direct.send(from_port, direct, datagram);
        let (ends, end, datagram) = (Arc::clone(self), Arc::clone(end), datagram.to_vec());
        tokio::spawn(async move {
            sleep(DIRECT_LEAD).await;
            ends.pass_on(&end, from_port, &datagram);
        });
    }

    /// Returns the address that gets a direct copy of the next handshake.
    fn try_direct(&self, end: &End) -> Option<SocketAddrV4> {
        let mut state = end.lock();
        let since = state.tried_direct.map(|at| at.elapsed());
        // VMs of one cluster need every attempt to open their NATs for each other.
        if end.place.0 != self.cluster && !relay::tries_direct(since) {
            return None;
        }
        state.tried_direct = Some(Instant::now());
        state.direct
    }

    fn pass_on(&self, end: &End, from_port: u16, datagram: &[u8]) {
        let (cluster, node, to_port) = &end.place;
        let frame = Frame {
            node,
            to_port: *to_port,
            from_port,
            datagram,
        };
        let heard = end.lock().heard.map(|(relay, at)| (relay, at.elapsed()));
        if *cluster != self.cluster {
            return self.replicas.send(cluster, frame, heard, &self.metrics);
        }
        let Some(frame) = frame.encode() else {
            return self.metrics.count(Outcome::Malformed);
        };
        let connected: Vec<bool> = self.links.iter().map(|link| link.is_connected()).collect();
        for relay in relay::relays_for(heard, &connected) {
            if let Some(link) = self.links.get(relay) {
                self.metrics.count(link.send(frame.clone()));
            }
        }
    }

    /// Gives a datagram from a node of `cluster` to this node's device. `None` is a malformed one.
    pub fn take(self: &Arc<Self>, relay: usize, cluster: &str, frame: Option<Frame<'_>>) {
        let outcome = frame.map(|frame| self.give(relay, cluster, frame));
        self.metrics.count(outcome.unwrap_or(Outcome::Malformed));
    }

    fn give(self: &Arc<Self>, relay: usize, cluster: &str, frame: Frame<'_>) -> Outcome {
        let place: Place = (cluster.into(), frame.node.into(), frame.from_port);
        let is_known = self.lock().known.contains(&place);
        if !is_known || !self.encryption.ports().contains(&frame.to_port) {
            return Outcome::Unknown;
        }
        let Ok(end) = self.open(&place, 0) else {
            return Outcome::Full;
        };
        let refuses_data = {
            let mut state = end.lock();
            state.heard = Some((relay, Instant::now()));
            state.refuses_data
        };
        if refuses_data && relay::is_data(frame.datagram) {
            return Outcome::Late;
        }
        let device = (Ipv4Addr::LOCALHOST, frame.to_port);
        match end.socket.send_to(frame.datagram, device) {
            Ok(_) => Outcome::Received,
            Err(_) => Outcome::Full,
        }
    }
}
