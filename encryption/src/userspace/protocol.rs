//! The control thread's view of an engine: the code that runs handshakes and timers.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use clustermesh_encryption_core::endpoint::Endpoint;
use clustermesh_encryption_core::engine::{Engine, Now, Output, Slot};
use clustermesh_encryption_core::key::{PresharedKey, PrivateKey, PublicKey};
use clustermesh_encryption_core::message::{Message, parse};

use super::peer::Peer;
use super::shared::Table;
use super::turn::Turn;

/// The methods are those of [`Engine`].
pub(super) trait Protocol: Send {
    fn is_boringtun(&self) -> bool {
        false
    }
    fn index_mask(&self) -> u32;
    fn set_private_key(&mut self, key: Option<PrivateKey>, out: &mut Vec<Output>);
    /// The key must be new.
    fn add_peer(&mut self, key: PublicKey, turn: Turn) -> Arc<Peer>;
    fn remove_peer(&mut self, key: &PublicKey);
    fn set_peer(
        &mut self,
        slot: Slot,
        preshared_key: Option<PresharedKey>,
        keepalive: Option<Duration>,
    );
    fn wanted(&mut self, slot: Slot, now: Now, out: &mut Vec<Output>);
    /// Takes a handshake message that has passed the limits on floods, and returns its sender.
    fn take(
        &mut self,
        datagram: &[u8],
        from: Endpoint,
        now: Now,
        out: &mut Vec<Output>,
    ) -> anyhow::Result<Slot>;
    fn tick(&mut self, table: &Table, now: Now, out: &mut Vec<Output>);
    /// The number of finished handshakes, and the time of the last.
    fn handshakes(&self, slot: Slot) -> (u64, Option<Duration>);
}

pub(super) fn random(room: &mut [u8]) {
    rand::fill(room);
}

impl Protocol for Engine {
    fn index_mask(&self) -> u32 {
        Self::index_mask(self)
    }

    fn set_private_key(&mut self, key: Option<PrivateKey>, out: &mut Vec<Output>) {
        Self::set_private_key(self, key, out);
    }

    fn add_peer(&mut self, key: PublicKey, turn: Turn) -> Arc<Peer> {
        Arc::new(Peer::new(Self::add_peer(self, key, &mut random), key, turn))
    }

    fn remove_peer(&mut self, key: &PublicKey) {
        Self::remove_peer(self, key);
    }

    fn set_peer(
        &mut self,
        slot: Slot,
        preshared_key: Option<PresharedKey>,
        keepalive: Option<Duration>,
    ) {
        Self::set_peer(self, slot, preshared_key, keepalive);
    }

    fn wanted(&mut self, slot: Slot, now: Now, out: &mut Vec<Output>) {
        Self::wanted(self, slot, now, &mut random, out);
    }

    fn take(
        &mut self,
        datagram: &[u8],
        from: Endpoint,
        now: Now,
        out: &mut Vec<Output>,
    ) -> anyhow::Result<Slot> {
        Ok(match parse(datagram)? {
            Message::Initiation(message) => {
                self.take_initiation(message, from, now, &mut random, out)?
            }
            Message::Response(message) => self.take_response(message, from, now, out)?,
            Message::CookieReply(message) => self.take_cookie(message, now)?,
            Message::Transport { .. } => bail!("it is a transport message"),
        })
    }

    fn tick(&mut self, table: &Table, now: Now, out: &mut Vec<Output>) {
        let activity = |slot| {
            table
                .peer(slot)
                .map(|peer| peer.activity())
                .unwrap_or_default()
        };
        Self::tick(self, now, activity, &mut random, out);
    }

    fn handshakes(&self, slot: Slot) -> (u64, Option<Duration>) {
        (Self::handshakes(self, slot), self.last_handshake(slot))
    }
}
