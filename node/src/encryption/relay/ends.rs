//! Local ends of the paths through relays. Each relayed node has a UDP port on loopback, which is its endpoint in this
//! node's WireGuard device.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use clustermesh_node_core::encryption::relay::{self, FRAME_BYTES_MAX, Frame};
use clustermesh_process::Tasks;
use clustermesh_process::tasks::TaskGroup;
use tokio::time::sleep;
use tracing::debug;

use super::direct::Direct;
use super::link::Link;
use super::metrics::{Outcome, RelayMetrics};
use crate::encryption::devices::Encryption;

/// Nodes that are reached through relays at once.
const ENDS_MAX: usize = 1_024;
/// Lead of a direct handshake over its copy through the relay. If both ways work, the direct one is used.
const DIRECT_LEAD: Duration = Duration::from_millis(200);
/// Pause after a datagram that could not be received.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// A WireGuard device of another node: the node's name and the device's port.
pub type Place = (Box<str>, u16);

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
    links: Vec<Arc<Link>>,
    encryption: Arc<Encryption>,
    direct: Direct,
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
        links: Vec<Arc<Link>>,
        encryption: Arc<Encryption>,
        metrics: RelayMetrics,
        tasks: &Tasks,
    ) -> Self {
        Self {
            links,
            encryption,
            direct: Direct::open(),
            metrics,
            tasks: tasks.clone(),
            inner: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether any relay is connected.
    pub fn has_relay(&self) -> bool {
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
        if inner.open.len() >= ENDS_MAX {
            return Err(io::Error::other(format!(
                "{ENDS_MAX} nodes are reached through relays already"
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
                    debug!(%error, node = &*end.place.0, "cannot receive what the WireGuard device sends to a relay");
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

    fn send(self: &Arc<Self>, end: &End, from_port: u16, datagram: &[u8]) {
        let (node, to_port) = &end.place;
        let frame = Frame {
            node,
            to_port: *to_port,
            from_port,
            datagram,
        };
        let Some(frame) = frame.encode() else {
            return self.metrics.count(Outcome::Malformed);
        };
        let state = *end.lock();
        match state.direct {
            Some(direct) if relay::is_handshake(datagram) => {
                self.direct.send(from_port, direct, datagram);
                let ends = Arc::clone(self);
                self.tasks.spawn_finite("relay-handshake", async move {
                    sleep(DIRECT_LEAD).await;
                    ends.pass_on(state.heard, &frame);
                });
            }
            _ => self.pass_on(state.heard, &frame),
        }
    }

    fn pass_on(&self, heard: Option<(usize, Instant)>, frame: &[u8]) {
        let connected: Vec<bool> = self.links.iter().map(|link| link.is_connected()).collect();
        let heard = heard.map(|(relay, at)| (relay, at.elapsed()));
        for relay in relay::relays_for(heard, &connected) {
            if let Some(link) = self.links.get(relay) {
                self.metrics.count(link.send(frame.to_vec()));
            }
        }
    }

    /// Gives a datagram from a relay to this node's device.
    pub fn take(self: &Arc<Self>, relay: usize, frame: &[u8]) {
        self.metrics.count(self.give(relay, frame));
    }

    fn give(self: &Arc<Self>, relay: usize, frame: &[u8]) -> Outcome {
        let Some(frame) = Frame::decode(frame) else {
            return Outcome::Malformed;
        };
        let place: Place = (frame.node.into(), frame.from_port);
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
