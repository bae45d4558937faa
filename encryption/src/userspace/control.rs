//! The control thread: configuration, handshakes and timers. Only this thread owns the protocol's state. Workers send it
//! what they cannot do themselves.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime};

use boringtun::noise::TunnResult;
use boringtun::noise::errors::WireGuardError;
use boringtun::noise::rate_limiter::RateLimiter;
use clustermesh_encryption_core::backlog::Backlog;
use clustermesh_encryption_core::config::{Change, Config, PeerConfig};
use clustermesh_encryption_core::control::{
    BORINGTUN, COUNTER_PREFIX, PeerStatus, Secrets, describe_peers,
};
use clustermesh_encryption_core::endpoint::Endpoint;
use clustermesh_encryption_core::engine::{Now, Output, Slot, TICK};
use clustermesh_encryption_core::key::{PrivateKey, PublicKey};
use clustermesh_encryption_core::message::{Message, parse};
use clustermesh_encryption_core::secret_text::SecretText;
use clustermesh_encryption_core::session::REJECT_AFTER_TIME;
use clustermesh_encryption_core::source_limit::SourceLimits;
use nix::errno::Errno;

use super::events::{ApplyError, EVENTS_MAX, Event, Events, Handshake};
use super::outbound::{self, Outbound};
use super::peer::Peer;
use super::protocol::Protocol;
use super::shared::{Shared, Sockets, Table, count};
use super::tun;
use super::turn::Way;
use super::udp::{self, HANDSHAKE_TOS, Socket};
use crate::link;

/// Handshake messages per second that are processed without a cookie.
const HANDSHAKES_PER_SECOND_MAX: u64 = 200;
/// How often the device's MTU is checked.
const LOOK_AROUND: Duration = Duration::from_secs(1);

/// The control thread's state.
pub struct Control {
    name: String,
    workers: usize,
    shared: Arc<Shared>,
    engine: Box<dyn Protocol>,
    config: Config,
    backlog: Backlog<Handshake>,
    /// Checks codes and makes cookies. Its own limit is zero, because [`Self::handshake`] decides what load is.
    limiter: Option<RateLimiter>,
    /// Initiations and responses that were processed in this second.
    looked_at: u64,
    /// Limits each sender when there are many messages.
    sources: SourceLimits,
    peers: HashMap<PublicKey, Arc<Peer>>,
    /// The next one that the workers get.
    table: Table,
    /// The peers that may have a session: each begins with a handshake message of ours.
    recent: BTreeSet<PublicKey>,
    sockets: Vec<Arc<Sockets>>,
    listen_port: u16,
    outbound: Outbound,
    out: Vec<Output>,
}

impl std::fmt::Debug for Control {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Control({})", self.name)
    }
}

impl Control {
    /// Opens the sockets, at a port that the kernel chooses.
    ///
    /// # Errors
    /// When they cannot be opened.
    pub fn new(
        name: &str,
        workers: usize,
        shared: &Arc<Shared>,
        engine: Box<dyn Protocol>,
        events: Events,
    ) -> Result<Self, ApplyError> {
        let mut control = Self {
            name: name.to_owned(),
            workers,
            shared: Arc::clone(shared),
            engine,
            config: Config::default(),
            backlog: Backlog::default(),
            limiter: None,
            looked_at: 0,
            sources: SourceLimits::default(),
            peers: HashMap::new(),
            table: Table::default(),
            recent: BTreeSet::new(),
            sockets: Vec::new(),
            listen_port: 0,
            outbound: Outbound::new(Arc::clone(shared), events),
            out: Vec::new(),
        };
        control.listen(0)?;
        control.publish();
        Ok(control)
    }

    /// Works until the device is closed.
    ///
    /// # Errors
    /// When the device fails.
    pub fn run(mut self, events: &Receiver<Event>) -> io::Result<()> {
        let mut next_tick = Instant::now() + TICK;
        let mut next_look = Instant::now() + LOOK_AROUND;
        loop {
            match self.next_event(events, next_tick) {
                Ok(Event::Stop) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Ok(Event::Broken(error)) => return Err(error),
                Ok(event) => self.handle(event),
                Err(RecvTimeoutError::Timeout) => {}
            }
            self.take_from_backlog();
            let now = Instant::now();
            if now >= next_tick {
                next_tick = now + TICK;
                self.tick();
            }
            if now >= next_look {
                next_look = now + LOOK_AROUND;
                self.look_around();
            }
        }
    }

    /// Other events overtake handshake messages, so that a flood does not keep the device from answering its agent.
    fn next_event(
        &mut self,
        events: &Receiver<Event>,
        until: Instant,
    ) -> Result<Event, RecvTimeoutError> {
        for event in events.try_iter().take(EVENTS_MAX) {
            if !matches!(event, Event::Handshake(_)) {
                return Ok(event);
            }
            self.handle(event);
        }
        if self.backlog.is_empty() {
            events.recv_timeout(until.saturating_duration_since(Instant::now()))
        } else {
            Err(RecvTimeoutError::Timeout)
        }
    }

    fn take_from_backlog(&mut self) {
        if let Some(handshake) = self.backlog.pop(self.shared.now()) {
            self.handshake(&handshake);
        }
        let dropped = &self.shared.counters.handshakes_dropped;
        dropped.fetch_add(self.backlog.take_dropped(), Ordering::Relaxed);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Handshake(handshake) => self.backlog.push(handshake, self.shared.now()),
            Event::Wanted(slot) => {
                let now = self.now();
                self.engine.wanted(slot, now, &mut self.out);
                self.carry_out();
            }
            Event::Confirmed if self.backlog.is_empty() => self.tick(),
            // The caller may be gone.
            Event::Apply(changes, answer) => drop(answer.send(self.apply(&changes))),
            Event::Describe(secrets, answer) => {
                drop(answer.send(self.describe(secrets, self.config.peers())))
            }
            Event::Recent(answer) => drop(answer.send(self.describe_recent())),
            // A tick looks at every peer. While handshakes wait, the next regular one notices all new keys at once.
            Event::Confirmed | Event::Broken(_) | Event::Stop => {}
        }
    }

    fn now(&self) -> Now {
        let wall = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        Now {
            monotonic: self.shared.now(),
            wall,
        }
    }

    fn tick(&mut self) {
        let now = self.now();
        let table = self.shared.table();
        self.engine.tick(&table, now, &mut self.out);
        self.carry_out();
    }

    fn look_around(&mut self) {
        self.looked_at = 0;
        // Temporary errors are retried. If the device is gone, its queues report that.
        if let Err(error) = self.follow_mtu() {
            tracing::debug!(device = %self.name, %error, "cannot watch the MTU");
        }
    }

    fn follow_mtu(&mut self) -> io::Result<()> {
        let mtu = tun::mtu(&self.name)?;
        if self.shared.mtu.load(Ordering::Relaxed) != mtu {
            link::set_segments_max(&self.name, udp::segments_per_call(mtu))?;
            self.shared.mtu.store(mtu, Ordering::Relaxed);
            self.publish();
        }
        Ok(())
    }

    /// Checks authentication codes and cookies, then passes the message to the engine.
    fn handshake(&mut self, handshake: &Handshake) {
        let Some(limiter) = &self.limiter else {
            return count(&self.shared.counters.handshakes_refused);
        };
        let (datagram, from) = (handshake.datagram(), handshake.from);
        let mut room = [0; 64];
        let ip = from.remote.ip();
        // A slow or busy processor does not reach the rate. There the backlog shows the load.
        let is_under_load = self.looked_at >= HANDSHAKES_PER_SECOND_MAX || self.backlog.is_long();
        // Without an address the limiter checks the first code, and no cookie.
        match limiter.verify_packet(is_under_load.then_some(ip), datagram, &mut room) {
            Ok(_) | Err(TunnResult::Err(WireGuardError::UnderLoad)) => {}
            Err(TunnResult::WriteToNetwork(cookie)) => {
                count(&self.shared.counters.cookies_sent);
                if let Some(socket) = self.socket(from) {
                    let _ = socket.send(from, HANDSHAKE_TOS, cookie, cookie.len());
                }
                return;
            }
            Err(_) => return count(&self.shared.counters.handshakes_refused),
        }
        let now = self.now();
        let message = parse(datagram);
        // A cookie reply costs no key exchange, and has no code that the limiter could have checked.
        self.looked_at += u64::from(!matches!(message, Ok(Message::CookieReply(_))));
        if is_under_load && !self.sources.allows(ip, now.monotonic) {
            return count(&self.shared.counters.handshakes_refused);
        }
        match self.engine.take(datagram, from, now, &mut self.out) {
            Ok(slot) => {
                if let Some(peer) = self.shared.table().peer(slot) {
                    peer.note_received(self.shared.now_ms(), datagram.len(), false);
                }
            }
            Err(error) => {
                count(&self.shared.counters.handshakes_refused);
                tracing::debug!(device = %self.name, from = %from.remote, %error, "handshake message refused");
            }
        }
        self.carry_out();
    }

    fn socket(&self, to: Endpoint) -> Option<&Socket> {
        self.sockets.first().and_then(|sockets| sockets.towards(to))
    }

    fn send(&self, peer: &Peer, to: Endpoint, datagram: &[u8]) -> Result<(), Errno> {
        let socket = self.socket(to).ok_or(Errno::EAFNOSUPPORT)?;
        let length = datagram.len();
        outbound::send(
            &self.shared,
            socket,
            peer,
            to,
            HANDSHAKE_TOS,
            datagram,
            length,
        )
    }

    fn carry_out(&mut self) {
        let table = self.shared.table();
        for output in std::mem::take(&mut self.out) {
            match output {
                Output::Send { slot, to, datagram } => {
                    let Some(peer) = table.peer(slot) else {
                        continue;
                    };
                    self.recent.insert(peer.key);
                    let Some(to) = to.or_else(|| peer.read(|state| state.endpoint)) else {
                        count(&self.shared.counters.no_endpoint);
                        count(&peer.errors);
                        continue;
                    };
                    peer.note_sent(self.shared.now_ms(), datagram.len(), false);
                    if let Err(error) = self.send(peer, to, &datagram) {
                        count(&self.shared.counters.send_errors);
                        count(&peer.errors);
                        tracing::debug!(device = %self.name, peer = %peer.key, to = %to.remote, %error, "handshake message not sent");
                    }
                }
                Output::Unheard { slot } => {
                    if let Some(peer) = table.peer(slot) {
                        peer.change(|state| {
                            state.endpoint = state.endpoint.map(Endpoint::without_local);
                        });
                    }
                }
                Output::Heard { slot, from } => {
                    if let Some(peer) = table.peer(slot) {
                        peer.change(|state| state.endpoint = Some(from));
                    }
                }
                Output::Sessions { slot, sessions } => {
                    if let Some(peer) = table.peer(slot) {
                        peer.change(|state| {
                            state.sessions = sessions;
                            // A worker may have heard from the peer meanwhile.
                            state.sessions.promote();
                        });
                    }
                }
                Output::Flush { slot, confirm } => self.flush(&table, slot, confirm),
                Output::Keepalive { slot } => self.keepalive(&table, slot),
                Output::GiveUp { slot } => self.give_up(&table, slot),
            }
        }
    }

    fn flush(&mut self, table: &Table, slot: Slot, confirm: bool) {
        let Some(peer) = table.peer(slot) else {
            return;
        };
        peer.is_handshake_wanted.store(false, Ordering::Release);
        let ready = peer.read(|state| state.sealing().zip(state.endpoint));
        let (Some((session, to)), Some(sockets)) = (ready, self.sockets.first()) else {
            return;
        };
        let is_held =
            peer.has_staged.load(Ordering::Acquire) && self.shared.holds(peer, Way::Outward);
        let had_any = !is_held && self.outbound.send_staged(peer, &session, to, sockets);
        if confirm && !had_any {
            self.outbound.keepalive(peer, &session, to, sockets);
        }
    }

    fn keepalive(&mut self, table: &Table, slot: Slot) {
        let Some(peer) = table.peer(slot) else {
            return;
        };
        let ready = peer.read(|state| state.sealing().zip(state.endpoint));
        if let (Some((session, to)), Some(sockets)) = (ready, self.sockets.first()) {
            self.outbound.keepalive(peer, &session, to, sockets);
        }
    }

    fn give_up(&self, table: &Table, slot: Slot) {
        let Some(peer) = table.peer(slot) else {
            return;
        };
        let mut staged = peer.staged.lock();
        while staged.pop().is_some() {
            count(&self.shared.counters.staged_dropped);
            count(&peer.errors);
        }
        staged.end_hold();
        peer.has_staged.store(false, Ordering::Release);
        peer.is_handshake_wanted.store(false, Ordering::Release);
        tracing::info!(device = %self.name, peer = %peer.key, "peer does not answer handshakes; trying again when there is traffic");
    }

    fn apply(&mut self, changes: &[Change]) -> Result<(), ApplyError> {
        let result = changes.iter().try_for_each(|change| self.step(change));
        self.publish();
        self.carry_out();
        result
    }

    fn step(&mut self, change: &Change) -> Result<(), ApplyError> {
        if let Change::ListenPort(port) = change
            && *port != self.listen_port
        {
            self.listen(*port)?;
        }
        let concerned = match change {
            Change::PrivateKey(key) => key.as_ref().map(PrivateKey::public),
            Change::RemovePeer(key) => Some(*key),
            Change::Peer(change) => Some(change.public_key),
            _ => None,
        };
        let before = concerned.and_then(|key| Some(self.config.peer(&key)?.allowed_ips.clone()));
        self.config.apply(change)?;
        // `change_peer` adds those that stay, before the workers see the table.
        for prefix in before.into_iter().flatten() {
            self.table.allowed_ips.set(prefix, None);
        }
        match change {
            Change::PrivateKey(key) => {
                self.engine.set_private_key(key.clone(), &mut self.out);
                let public = key.as_ref().map(PrivateKey::public);
                self.limiter = public.map(|public| RateLimiter::new(&public.0.into(), 0));
                if let Some(public) = public {
                    self.remove(&public);
                }
                // Do this before peers change: the old sessions end with the old key.
                self.carry_out();
            }
            Change::ListenPort(_) => {}
            Change::Fwmark(mark) => {
                for sockets in &self.sockets {
                    for socket in [Some(&sockets.v4), sockets.v6.as_ref()]
                        .into_iter()
                        .flatten()
                    {
                        socket.set_mark(*mark).map_err(|source| ApplyError::Port {
                            port: self.listen_port,
                            source,
                        })?;
                    }
                }
            }
            Change::RemoveAllPeers => {
                let all: Vec<PublicKey> = self.peers.keys().copied().collect();
                all.iter().for_each(|key| self.remove(key));
                self.table = Table::default();
            }
            Change::RemovePeer(key) => self.remove(key),
            Change::Peer(change) => self.change_peer(change.public_key, change.endpoint),
        }
        Ok(())
    }

    fn remove(&mut self, key: &PublicKey) {
        self.engine.remove_peer(key);
        self.recent.remove(key);
        if let Some(peer) = self.peers.remove(key) {
            self.table.set_peer(peer.slot, None);
        }
    }

    fn change_peer(&mut self, key: PublicKey, endpoint: Option<SocketAddr>) {
        // The configuration may have refused the peer.
        let Some(wanted) = self.config.peer(&key) else {
            return;
        };
        let keepalive = wanted
            .persistent_keepalive_seconds
            .map(|seconds| Duration::from_secs(seconds.into()));
        let turn = self.shared.first_turn();
        let peer = self
            .peers
            .entry(key)
            .or_insert_with(|| self.engine.add_peer(key, turn));
        self.engine
            .set_peer(peer.slot, wanted.preshared_key.clone(), keepalive);
        self.table.set_peer(peer.slot, Some(Arc::clone(peer)));
        for prefix in &wanted.allowed_ips {
            self.table.allowed_ips.set(*prefix, Some(peer.slot));
        }
        if endpoint.is_some() {
            peer.change(|state| state.endpoint = endpoint.map(Endpoint::from));
        }
    }

    /// Opens sockets at a port, one pair for each worker. Port 0 lets the kernel choose.
    fn listen(&mut self, port: u16) -> Result<(), ApplyError> {
        let mark = self.config.fwmark();
        let failed = |port| move |source| ApplyError::Port { port, source };
        if port != 0 {
            // Our sockets share the port with each other, but must not share it with another device. This probe covers both
            // families, and a machine may have only one.
            let probe = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port));
            let probe = match probe {
                Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))
                }
                other => other,
            };
            drop(probe.map_err(failed(port))?);
        }
        let mut all = Vec::new();
        let mut chosen = port;
        for _ in 0..self.workers {
            let v4 = Socket::open(false, chosen, mark).map_err(failed(chosen))?;
            chosen = v4.port().map_err(failed(chosen))?;
            // A machine without IPv6 has no such sockets.
            let v6 = Socket::open(true, chosen, mark).ok();
            all.push(Arc::new(Sockets { v4, v6 }));
        }
        self.sockets = all;
        self.listen_port = chosen;
        Ok(())
    }

    fn publish(&mut self) {
        self.table.sockets.clone_from(&self.sockets);
        self.shared.publish(self.table.clone());
        self.outbound.reset();
    }

    fn peer_status(&self, key: &PublicKey) -> PeerStatus {
        let Some(peer) = self.peers.get(key) else {
            return PeerStatus::default();
        };
        let (rx_bytes, tx_bytes) = peer.bytes();
        let (handshakes, last_handshake) = self.engine.handshakes(peer.slot);
        PeerStatus {
            endpoint: peer.read(|state| state.endpoint.map(|endpoint| endpoint.remote)),
            last_handshake,
            rx_bytes,
            tx_bytes,
            received_data: Some(peer.received_data()),
            handshakes: Some(handshakes),
            errors: Some(peer.errors.load(Ordering::Relaxed)),
        }
    }

    fn describe_recent(&mut self) -> SecretText {
        let text = self.describe(
            Secrets::Kept,
            self.recent.iter().filter_map(|key| self.config.peer(key)),
        );
        let now = self.shared.now();
        self.recent.retain(|key| {
            self.peers.get(key).is_some_and(|peer| {
                let activity = peer.activity();
                now < activity.any_sent.max(activity.any_received) + REJECT_AFTER_TIME + LOOK_AROUND
            })
        });
        text
    }

    /// The description for the control socket, with our own counters first.
    fn describe<'a>(
        &self,
        secrets: Secrets,
        peers: impl Iterator<Item = &'a PeerConfig>,
    ) -> SecretText {
        use std::fmt::Write as _;

        let mut text = SecretText::default();
        for (name, number) in self.shared.counters.read() {
            // Writing to a string does not fail.
            let _ = writeln!(text, "{COUNTER_PREFIX}{name}={number}");
        }
        if self.engine.is_boringtun() {
            let _ = writeln!(text, "{BORINGTUN}=1");
        }
        let status = |key: &PublicKey| self.peer_status(key);
        describe_peers(
            &self.config,
            peers,
            self.listen_port,
            secrets,
            status,
            &mut text,
        );
        text
    }
}
