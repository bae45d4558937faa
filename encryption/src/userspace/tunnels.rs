//! boringtun as the engine. Its `Tunn` has one peer's handshakes, sessions, timers and replay windows.
//!
//! This file adds no cryptography. It finds the `Tunn` of a message, and sends persistent keepalives, whose interval a `Tunn` cannot change.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use boringtun::noise::errors::WireGuardError;
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519;
use clustermesh_encryption_core::endpoint::Endpoint;
use clustermesh_encryption_core::engine::{
    Engine, GREETINGS_PER_TICK_MAX, HANDSHAKE_ATTEMPTS_MAX, HandshakeError, INDEX_COUNTER_BITS,
    Now, Output, REKEY_TIMEOUT, Slot,
};
use clustermesh_encryption_core::key::{PresharedKey, PrivateKey, PublicKey};
use clustermesh_encryption_core::message::{INITIATION_BYTES, RESPONSE_BYTES, word};
use parking_lot::Mutex;
use tracing::{Dispatch, dispatcher};

use super::cipher::Tunnel;
use super::peer::Peer;
use super::protocol::Protocol;
use super::shared::Table;
use super::turn::Turn;

/// This device.
struct Local {
    private: x25519::StaticSecret,
    public: x25519::PublicKey,
    /// It has no limit, because the control thread has asked for cookies already.
    limiter: Arc<RateLimiter>,
    index_mask: u32,
}

struct Remote {
    peer: Arc<Peer>,
    /// It takes two key exchanges and kilobytes, so the first handshake creates it.
    tunnel: Option<Arc<Mutex<Tunnel>>>,
    preshared_key: Option<PresharedKey>,
    keepalive: Option<Duration>,
    is_keepalive_due: bool,
    /// A new session is tried for until then.
    wanted_until: Option<Duration>,
    initiated: Option<Duration>,
    handshakes: (u64, Option<Duration>),
}

impl Remote {
    fn tunnel(&mut self, local: &Local) -> Arc<Mutex<Tunnel>> {
        Arc::clone(self.tunnel.get_or_insert_with(|| {
            let tunn = Tunn::new(
                local.private.clone(),
                self.peer.key.0.into(),
                self.preshared_key.as_ref().map(|key| *key.bytes()),
                None,
                self.peer.slot ^ (local.index_mask >> INDEX_COUNTER_BITS),
                Some(Arc::clone(&local.limiter)),
            );
            let tunnel = Arc::new(Mutex::new(Tunnel {
                tunn,
                can_seal: false,
                unconfirmed: None,
                is_renewed: false,
            }));
            self.peer
                .change(|state| state.tunnel = Some(Arc::clone(&tunnel)));
            tunnel
        }))
    }

    fn end_sessions(&mut self) {
        (self.tunnel, self.initiated) = (None, None);
        self.peer
            .change(|state| (state.tunnel, state.can_tunnel_seal) = (None, false));
    }

    fn can_seal(&self) -> bool {
        self.peer.read(|state| state.can_tunnel_seal)
    }

    /// A `Tunn` needs its ticks even after it has expired, because they are its clock.
    fn is_idle(&self) -> bool {
        self.tunnel.is_none()
            && !self.is_keepalive_due
            && self.keepalive.or(self.wanted_until).is_none()
    }

    fn want_session(&mut self, now: Now) {
        self.wanted_until = Some(now.monotonic + REKEY_TIMEOUT * HANDSHAKE_ATTEMPTS_MAX);
    }

    /// Tells the workers of new and expired sessions. It must follow each call that can change them, under the same lock.
    fn follow(&mut self, tunnel: &mut Tunnel, now: Now, out: &mut Vec<Output>) {
        let can_seal = tunnel.tunn.time_since_last_handshake().is_some();
        if std::mem::replace(&mut tunnel.can_seal, can_seal) != can_seal {
            self.peer.change(|state| state.can_tunnel_seal = can_seal);
            // After two responses, the peer may use the earlier one.
            tunnel.is_renewed = can_seal;
        }
        if std::mem::take(&mut tunnel.is_renewed) {
            (self.handshakes, self.wanted_until) = ((self.handshakes.0 + 1, Some(now.wall)), None);
            out.push(Output::Flush {
                slot: self.peer.slot,
                confirm: false,
            });
        }
    }

    fn send(&mut self, result: TunnResult<'_>, now: Now, out: &mut Vec<Output>) {
        let TunnResult::WriteToNetwork(datagram) = result else {
            return;
        };
        let slot = self.peer.slot;
        if datagram.len() == INITIATION_BYTES {
            let before = self.initiated.replace(now.monotonic);
            if before > Some(self.peer.activity().any_received) {
                out.push(Output::Unheard { slot });
            }
        }
        out.push(Output::Send {
            slot,
            to: None,
            datagram: datagram.to_vec(),
        });
    }

    /// `Tunn` repeats an initiation by itself, but stops once it has answered one of the peer.
    fn initiate(&mut self, local: &Local, now: Now, out: &mut Vec<Output>) {
        if self
            .initiated
            .is_none_or(|at| now.monotonic >= at + REKEY_TIMEOUT)
        {
            let mut room = [0; INITIATION_BYTES];
            let result = self
                .tunnel(local)
                .lock()
                .tunn
                .format_handshake_initiation(&mut room, false);
            self.send(result, now, out);
        }
    }

    fn tick(&mut self, local: &Local, greetings: &mut usize, now: Now, out: &mut Vec<Output>) {
        let slot = self.peer.slot;
        if let Some(tunnel) = self.tunnel.clone() {
            let (mut tunnel, mut room) = (tunnel.lock(), [0; INITIATION_BYTES]);
            self.send(tunnel.tunn.update_timers(&mut room), now, out);
            self.follow(&mut tunnel, now, out);
        }
        let is_greeting = *greetings > 0 && std::mem::take(&mut self.is_keepalive_due);
        *greetings -= usize::from(is_greeting);
        let is_quiet = self.keepalive.is_some_and(|interval| {
            let activity = self.peer.activity();
            now.monotonic >= activity.any_sent.max(activity.any_received) + interval
        });
        if is_greeting || is_quiet {
            if self.can_seal() {
                out.push(Output::Keepalive { slot });
            } else if self.wanted_until.is_none() {
                self.want_session(now);
            }
        }
        if self
            .wanted_until
            .take_if(|until| now.monotonic >= *until)
            .is_some()
        {
            out.push(Output::GiveUp { slot });
        } else if self.wanted_until.is_some() {
            self.initiate(local, now, out);
        }
    }
}

/// The engine.
#[derive(Default)]
pub(super) struct Tunnels {
    local: Option<Local>,
    remotes: BTreeMap<Slot, Remote>,
    slots: HashMap<PublicKey, Slot>,
    free: Vec<Slot>,
    /// The peers that may have a running timer.
    awake: BTreeSet<Slot>,
    index_mask: u32,
}

impl Tunnels {
    pub(super) fn new() -> Self {
        Self {
            index_mask: rand::random(),
            ..Self::default()
        }
    }

    fn sender_of(&self, local: &Local, datagram: &[u8]) -> anyhow::Result<Slot> {
        let index = match Tunn::parse_incoming_packet(datagram).map_err(refused)? {
            Packet::HandshakeInit(message) => {
                let half = parse_handshake_anon(&local.private, &local.public, &message);
                let key = PublicKey(half.map_err(refused)?.peer_static_public);
                return self
                    .slots
                    .get(&key)
                    .copied()
                    .context(HandshakeError::UnknownPeer(key));
            }
            Packet::HandshakeResponse(message) => message.receiver_idx,
            Packet::PacketCookieReply(message) => message.receiver_idx,
            Packet::PacketData(_) => bail!("it is a transport message"),
        };
        let slot = Engine::slot_of_index(self.index_mask, index);
        let has_tunnel = self
            .remotes
            .get(&slot)
            .is_some_and(|of| of.tunnel.is_some());
        has_tunnel
            .then_some(slot)
            .context(HandshakeError::UnknownIndex)
    }
}

fn refused(error: WireGuardError) -> anyhow::Error {
    anyhow!("boringtun: {error:?}")
}

impl Protocol for Tunnels {
    fn is_boringtun(&self) -> bool {
        true
    }

    fn index_mask(&self) -> u32 {
        self.index_mask
    }

    fn set_private_key(&mut self, key: Option<PrivateKey>, _: &mut Vec<Output>) {
        let private = key.map(|key| x25519::StaticSecret::from(*key.bytes()));
        let public = private.as_ref().map(x25519::PublicKey::from);
        if public != self.local.as_ref().map(|local| local.public) {
            self.local = private.zip(public).map(|(private, public)| Local {
                private,
                public,
                limiter: Arc::new(RateLimiter::new(&public, u64::MAX)),
                index_mask: self.index_mask,
            });
            self.remotes.values_mut().for_each(Remote::end_sessions);
        }
    }

    fn add_peer(&mut self, key: PublicKey, turn: Turn) -> Arc<Peer> {
        let next = Slot::try_from(self.remotes.len()).unwrap_or(Slot::MAX);
        let peer = Arc::new(Peer::new(self.free.pop().unwrap_or(next), key, turn));
        let remote = Remote {
            peer: Arc::clone(&peer),
            tunnel: None,
            preshared_key: None,
            keepalive: None,
            is_keepalive_due: false,
            wanted_until: None,
            initiated: None,
            handshakes: (0, None),
        };
        self.slots.insert(key, peer.slot);
        self.remotes.insert(peer.slot, remote);
        peer
    }

    fn remove_peer(&mut self, key: &PublicKey) {
        if let Some(slot) = self.slots.remove(key) {
            self.remotes.remove(&slot);
            self.free.push(slot);
        }
    }

    fn set_peer(
        &mut self,
        slot: Slot,
        preshared_key: Option<PresharedKey>,
        keepalive: Option<Duration>,
    ) {
        let Some(remote) = self.remotes.get_mut(&slot) else {
            return;
        };
        if remote.preshared_key != preshared_key {
            remote.preshared_key = preshared_key;
            remote.end_sessions();
        }
        remote.is_keepalive_due |= keepalive.is_some() && remote.keepalive.is_none();
        remote.keepalive = keepalive;
        self.awake.insert(slot);
    }

    fn wanted(&mut self, slot: Slot, now: Now, out: &mut Vec<Output>) {
        let Some(remote) = self.remotes.get_mut(&slot) else {
            return;
        };
        self.awake.insert(slot);
        if let Some(tunnel) = remote.tunnel.clone() {
            remote.follow(&mut tunnel.lock(), now, out);
        }
        if remote.can_seal() {
            return out.push(Output::Flush {
                slot,
                confirm: false,
            });
        }
        remote.want_session(now);
        if let Some(local) = &self.local {
            remote.initiate(local, now, out);
        }
    }

    fn take(
        &mut self,
        datagram: &[u8],
        from: Endpoint,
        now: Now,
        out: &mut Vec<Output>,
    ) -> anyhow::Result<Slot> {
        let local = self.local.as_ref().ok_or(HandshakeError::NoPrivateKey)?;
        let slot = self.sender_of(local, datagram)?;
        let remote = self
            .remotes
            .get_mut(&slot)
            .ok_or(HandshakeError::UnknownIndex)?;
        self.awake.insert(slot);
        let tunnel = remote.tunnel(local);
        let (mut tunnel, mut room) = (tunnel.lock(), [0; INITIATION_BYTES]);
        match tunnel.tunn.decapsulate(None, datagram, &mut room) {
            TunnResult::WriteToNetwork(answer) => {
                // The answer to a response is the keepalive that confirms it.
                if answer.len() == RESPONSE_BYTES {
                    tunnel.unconfirmed = word(answer, 4);
                } else {
                    tunnel.is_renewed = true;
                }
                out.push(Output::Heard { slot, from });
                out.push(Output::Send {
                    slot,
                    to: Some(from),
                    datagram: answer.to_vec(),
                });
                remote.follow(&mut tunnel, now, out);
            }
            TunnResult::Err(error) => {
                // The peer may have restarted with an earlier clock, which does not matter in a handshake that we begin.
                if matches!(error, WireGuardError::WrongTai64nTimestamp) {
                    remote.want_session(now);
                }
                return Err(refused(error));
            }
            _ => {}
        }
        Ok(slot)
    }

    fn tick(&mut self, _: &Table, now: Now, out: &mut Vec<Output>) {
        let Some(local) = &self.local else { return };
        let mut greetings = GREETINGS_PER_TICK_MAX;
        // boringtun logs each retry as a warning and each idle peer as an error, without naming the peer.
        dispatcher::with_default(&Dispatch::none(), || {
            self.awake.retain(|slot| {
                self.remotes.get_mut(slot).is_some_and(|remote| {
                    remote.tick(local, &mut greetings, now, out);
                    !remote.is_idle()
                })
            });
        });
    }

    fn handshakes(&self, slot: Slot) -> (u64, Option<Duration>) {
        self.remotes
            .get(&slot)
            .map_or((0, None), |of| of.handshakes)
    }
}
