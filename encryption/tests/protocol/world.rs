//! Two devices without sockets and threads, and the network between them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_encryption::userspace::peer::Peer;
use clustermesh_encryption::userspace::tunnel::{SCRATCH_BYTES, Unopened};
use clustermesh_encryption::userspace::tunnels::{
    Action, Actions, HandshakeError, Now, TICK, Tunnels,
};
use clustermesh_encryption::userspace::turn::Turn;
use clustermesh_encryption_core::config::PeerConfig;
use clustermesh_encryption_core::endpoint::Endpoint;
use clustermesh_encryption_core::key::PrivateKey;
use clustermesh_encryption_core::message::{
    INITIATION_BYTES, Message, TRANSPORT_OVERHEAD_BYTES, parse,
};

use crate::clock;

/// An IPv4 header.
pub const PACKET: [u8; 20] = [
    0x45, 0, 0, 20, 0, 0, 0, 0, 64, 17, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2,
];

pub fn key(side: usize) -> PrivateKey {
    PrivateKey::from_bytes([u8::try_from(side + 1).unwrap(); 32])
}

/// The other side, as this one is configured with it.
pub fn peer_of(side: usize) -> PeerConfig {
    PeerConfig::new(key(1 - side).public())
}

/// The source of all messages.
pub fn source() -> Endpoint {
    Endpoint {
        remote: SocketAddr::from(([192, 0, 2, 1], 51_871)),
        local: Some([192, 0, 2, 2].into()),
    }
}

fn now_ms() -> u64 {
    clock::now().monotonic.as_millis().try_into().unwrap()
}

/// It treats its tunnels as the control thread and the workers do.
pub struct Device {
    pub tunnels: Tunnels,
    pub peer: Arc<Peer>,
    /// Datagrams on their way to the other side.
    pub sent: Vec<Vec<u8>>,
    /// The network drops them.
    pub is_cut: bool,
    /// The address of the other side. Handshake messages to an earlier one are lost.
    pub other_side: Endpoint,
    pub staged: usize,
    pub delivered: usize,
    pub initiations: usize,
    /// Empty messages, with those that confirm a handshake.
    pub keepalives: usize,
    pub given_up: usize,
    scratch: Vec<u8>,
}

impl Device {
    pub fn new(side: usize, peer: &PeerConfig) -> Self {
        let mut tunnels = Tunnels::default();
        tunnels.set_private_key(Some(&key(side)));
        Self {
            peer: tunnels.set_peer(peer, Turn::Open),
            tunnels,
            sent: Vec::new(),
            is_cut: false,
            other_side: source(),
            staged: 0,
            delivered: 0,
            initiations: 0,
            keepalives: 0,
            given_up: 0,
            scratch: vec![0; SCRATCH_BYTES],
        }
    }

    pub fn can_seal(&self) -> bool {
        self.peer.read(|state| state.can_seal)
    }

    pub fn handshakes(&self) -> u64 {
        self.tunnels.handshakes(&self.peer.key).0
    }

    pub fn seal(&self, packet: &[u8]) -> Option<Vec<u8>> {
        let tunnel = self.peer.read(|state| state.sealing())?;
        let mut datagram = vec![0; packet.len() + TRANSPORT_OVERHEAD_BYTES];
        let is_sealed = tunnel.lock().seal(packet, &mut datagram);
        is_sealed.then_some(datagram)
    }

    pub fn open(&mut self, datagram: &[u8]) -> Result<Vec<u8>, Unopened> {
        let tunnel = self.peer.read(|state| state.tunnel.clone());
        let tunnel = tunnel.ok_or(Unopened::UnknownSession)?;
        let length = tunnel.lock().open(datagram, &mut self.scratch)?;
        Ok(self.scratch[..length].to_vec())
    }

    /// Sends one packet, or lets it wait for a session.
    pub fn send(&mut self) {
        if let Some(datagram) = self.seal(&PACKET) {
            return self.transmit(datagram);
        }
        self.staged += 1;
        let mut out = Actions::new();
        self.tunnels.wanted(self.peer.slot, clock::now(), &mut out);
        self.carry_out(out);
    }

    pub fn take(&mut self, datagram: &[u8]) -> Result<(), HandshakeError> {
        let mut out = Actions::new();
        let sender = self
            .tunnels
            .take(datagram, self.other_side, clock::now(), &mut out)?;
        sender.note_received(now_ms(), datagram.len(), false);
        self.carry_out(out);
        Ok(())
    }

    fn receive(&mut self, datagram: &[u8]) {
        if !matches!(parse(datagram).unwrap(), Message::Transport { .. }) {
            let _ = self.take(datagram);
        } else if let Ok(packet) = self.open(datagram) {
            self.peer
                .note_received(now_ms(), datagram.len(), !packet.is_empty());
            self.delivered += usize::from(packet == PACKET);
        }
    }

    pub fn tick(&mut self) {
        let mut out = Actions::new();
        self.tunnels.tick(clock::now(), &mut out);
        self.carry_out(out);
    }

    fn transmit(&mut self, datagram: Vec<u8>) {
        self.peer.note_sent(now_ms(), datagram.len());
        self.initiations += usize::from(datagram.len() == INITIATION_BYTES);
        self.keepalives += usize::from(datagram.len() == TRANSPORT_OVERHEAD_BYTES);
        if !self.is_cut {
            self.sent.push(datagram);
        }
    }

    fn carry_out(&mut self, out: Actions) {
        let other_side = self.other_side.remote;
        let is_lost = |to: Endpoint| to.remote != other_side;
        for (peer, action) in out {
            match action {
                Action::Send(_) if peer.read(|state| state.endpoint).is_some_and(is_lost) => {}
                Action::SendTo(to, _) if is_lost(to) => {}
                Action::Send(datagram) | Action::SendTo(_, datagram) => self.transmit(datagram),
                Action::Flush => (0..std::mem::take(&mut self.staged)).for_each(|_| self.send()),
                Action::Keepalive => self.transmit(self.seal(&[]).unwrap()),
                Action::GiveUp => (self.staged, self.given_up) = (0, self.given_up + 1),
            }
        }
    }
}

/// A message takes one tick to the other side.
pub struct World {
    pub a: Device,
    pub b: Device,
}

impl World {
    pub fn new() -> Self {
        clock::set(Now {
            monotonic: Duration::from_secs(1_000),
            wall: Duration::from_secs(1_700_000_000),
        });
        Self {
            a: Device::new(0, &peer_of(0)),
            b: Device::new(1, &peer_of(1)),
        }
    }

    /// One second after `a` has begun a handshake for a keepalive. No packet has started a timer.
    pub fn connected() -> Self {
        let mut world = Self::new();
        for persistent_keepalive_seconds in [Some(25), None] {
            let config = PeerConfig {
                persistent_keepalive_seconds,
                ..peer_of(0)
            };
            world.a.tunnels.set_peer(&config, Turn::Open);
        }
        world.pass(1);
        assert!(world.a.can_seal() && world.b.can_seal());
        world
    }

    pub fn tick(&mut self) {
        clock::advance(TICK);
        let (to_b, to_a) = (
            std::mem::take(&mut self.a.sent),
            std::mem::take(&mut self.b.sent),
        );
        for (device, datagrams) in [(&mut self.a, to_a), (&mut self.b, to_b)] {
            device.tick();
            datagrams
                .iter()
                .for_each(|datagram| device.receive(datagram));
        }
    }

    pub fn pass(&mut self, seconds: u64) {
        self.pass_with(seconds, |_| {});
    }

    /// Calls `act` before each tick.
    pub fn pass_with(&mut self, seconds: u64, mut act: impl FnMut(&mut Self)) {
        let end = clock::now().monotonic + Duration::from_secs(seconds);
        while clock::now().monotonic < end {
            act(self);
            self.tick();
        }
    }

    pub fn initiations(&self) -> usize {
        self.a.initiations + self.b.initiations
    }

    pub fn send_both_ways(&mut self) {
        self.a.send();
        self.b.send();
    }
}
