//! When this node's WireGuard key gives way to the next one.
//!
//! Keys are counted by epochs. A node that begins an epoch runs a second device with the next key beside the first one.
//! Others see that in its record and follow. From then on both devices of every node take packets. A node sends to
//! another one through the new device once the two have shaken hands there. The old device goes when nobody uses it any more.
//!
//! No timer retires a key that carries traffic: its users may be cut off from the records, and know no other. So a
//! rotation can wait for days, while other nodes reach later epochs. [`super::pairing`] lets them talk all the same.

use crate::records::NodeKey;

/// Epoch of a key whose owner counts none (Cilium's): it belongs to whichever key is the present one.
pub const EPOCH_ANY: u32 = u32::MAX;
/// A peer that is silent for so long after a change began is not waited for.
pub const SILENCE_MS_MAX: u64 = 10 * 60 * 1_000;
/// A rotation that takes longer is reported. Silent nodes and the young keys of other clusters delay it for less.
pub const OVERDUE_MS: u64 = 15 * 60 * 1_000;
/// Least time from the beginning of a change to its end, and to the beginning of the next.
pub const CHANGE_MS_MIN: u64 = 5_000;
/// A peer that has sent nothing to the old device for so long does not use it any more.
pub const UNUSED_MS_MIN: u64 = 3_000;
/// A node that goes to a far epoch stops at every multiple of this on its way. So nodes that follow one claim meet,
/// wherever they began, and no single claim uses the numbers up.
pub const EPOCHS_PER_STEP: u32 = 1_024;
/// A key that is younger gives way to no other cluster's epoch: so none can make this one change keys without end.
pub const FOREIGN_KEY_MS_MIN: u64 = 10 * 60 * 1_000;

/// A peer that has its next key has given an answer under it by then, if its port can be reached: both ends ask every
/// two seconds.
pub const ANSWER_MS_MAX: u64 = 30 * 1_000;
/// A peer that has not sent anything for longer is not there, rather than behind a firewall.
const SPEAKS_MS_MAX: u64 = 2 * 60 * 1_000;

/// This node's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnKeys {
    /// Epoch of the key in use.
    pub current: u32,
    /// How long it has been in use.
    pub age_ms: u64,
    /// Epoch of the key that comes next, while keys change.
    pub next: Option<u32>,
    /// How long ago the change began, or the last one ended.
    pub since_ms: u64,
    /// All other nodes are known: a missing one is not only late.
    pub is_settled: bool,
    /// Another cluster was in step with this node, and none of its nodes has followed to the next epoch. Or a single node
    /// has not, although [it lives](super::laggards).
    pub awaits_laggards: bool,
    /// It was [behind](Self::is_behind) a peer at the last decision already, so applications may use that pair by now.
    pub was_behind: bool,
}

impl OwnKeys {
    /// Whether all keys of the peer have later epochs than all of ours.
    #[must_use]
    pub fn is_behind(&self, peer: &PeerKeys) -> bool {
        peer.oldest > self.next.unwrap_or(self.current)
    }

    /// Whether the peer has begun a rotation from our present epoch.
    const fn has_rival(&self, peer: &PeerKeys) -> bool {
        peer.oldest == self.current && peer.newest > self.current
    }

    /// Whether a living peer rotates from our present epoch to a later one than we do. It must finish first: otherwise our next
    /// key would pair with its old one, and packets would be lost until it has our record.
    #[must_use]
    pub fn yields_to(&self, peer: &PeerKeys) -> bool {
        peer.has_session && self.has_rival(peer) && self.next.is_some_and(|next| peer.newest > next)
    }
}

/// Another node that has a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerKeys {
    /// It is of our own cluster.
    pub is_own: bool,
    /// Smallest epoch among its keys.
    pub oldest: u32,
    /// Largest epoch among its keys.
    pub newest: u32,
    /// It has answered on the device of our next key.
    pub has_answered: bool,
    /// How long it has sent nothing to the device of our present key, or not been seen to.
    pub silent_ms: u64,
    /// It has been seen to send something there.
    pub has_spoken: bool,
    /// How long it has been asked for an answer under our next key.
    pub asked_ms: u64,
    /// It has a session under any key, so its device lives.
    pub has_session: bool,
}

impl PeerKeys {
    /// The smallest and the largest epoch among these keys; `None` for a node that counts none.
    #[must_use]
    pub fn epochs_of(keys: &[NodeKey]) -> Option<(u32, u32)> {
        let epochs = keys.iter().map(|key| key.epoch);
        let counted = epochs.filter(|epoch| *epoch != EPOCH_ANY);
        Some((counted.clone().min()?, counted.max()?))
    }
}

/// The next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Nothing.
    Wait,
    /// Make a key of this epoch and a device for it.
    Begin {
        /// The epoch.
        epoch: u32,
    },
    /// The next key becomes the present one; the device of the old one goes.
    Finish {
        /// Peers that were not waited for any longer.
        left_behind: usize,
    },
}

/// Decides; `every_ms` is the age at which a key is changed (0 = never), `is_asked`: somebody wants it now.
#[must_use]
pub fn decide(own: OwnKeys, peers: &[PeerKeys], every_ms: u64, is_asked: bool) -> Decision {
    let is_behind = peers.iter().any(|peer| own.is_behind(peer));
    // A node that is new, or was away, catches up at once: before applications use the pairs that this replaces.
    let catches_up = is_behind && own.next.is_none() && followed(own, peers).is_some();
    if own.since_ms < CHANGE_MS_MIN && !catches_up {
        return Decision::Wait;
    }
    if let Some(next) = own.next {
        // The mesh has finished this rotation and a later one. A peer that is still down was left behind by all.
        let is_over = peers.iter().any(|peer| peer.is_own && own.is_behind(peer));
        let is_through = |peer: &PeerKeys| {
            let has_switched = peer.has_answered && peer.silent_ms >= UNUSED_MS_MIN;
            if own.has_rival(peer) && peer.newest != next {
                // The higher rotation ends first, because only then the pair of the two new keys stays.
                return has_switched && peer.newest < next;
            }
            // It will never have a key of this epoch, so a wait would not end.
            let has_skipped = peer.newest > next && peer.oldest != next;
            has_skipped || has_switched
        };
        let missing = peers.iter().filter(|peer| !is_through(peer));
        let may_yield = !may_wait_in_circle(own, peers);
        // A peer that still sends is not silent, only cut off from the records: traffic goes on without them.
        let is_lost = |peer: &PeerKeys| {
            (own.since_ms.min(peer.silent_ms) >= SILENCE_MS_MAX
                && !(may_yield && own.yields_to(peer)))
                || (is_over && !peer.has_spoken && own.since_ms >= ANSWER_MS_MAX)
        };
        // Their silent nodes may only be idle, and without their server.
        let awaits_laggards = own.awaits_laggards && !is_over;
        return if own.is_settled && !awaits_laggards && missing.clone().all(is_lost) {
            Decision::Finish {
                left_behind: missing.count(),
            }
        } else {
            Decision::Wait
        };
    }
    let Some(following) = own.current.checked_add(1).filter(|e| *e != EPOCH_ANY) else {
        return Decision::Wait;
    };
    let is_old = every_ms > 0 && own.age_ms >= every_ms;
    match followed(own, peers) {
        // Others have begun: this node follows to the same epoch.
        Some(epoch) => Decision::Begin { epoch },
        None if is_old || is_asked => Decision::Begin { epoch: following },
        None => Decision::Wait,
    }
}

/// Whether a third rotation may wait for this node, while a higher rival waits for that one. Except between rivals, a rotation
/// waits only for lower ones, so none waits for the highest.
fn may_wait_in_circle(own: OwnKeys, peers: &[PeerKeys]) -> bool {
    let rotating = || {
        peers
            .iter()
            .filter(|peer| peer.oldest < peer.newest && (peer.has_session || peer.has_answered))
    };
    let highest = rotating().map(|peer| peer.newest).max();
    rotating().any(|peer| !own.has_rival(peer) && Some(peer.newest) != highest)
}

/// Whether a peer has its next key, still sends by the old one, and gives no answer under the next. A change of keys
/// waits for it, and most likely a firewall is in the way.
#[must_use]
pub fn is_unreached(own: &OwnKeys, peer: &PeerKeys) -> bool {
    own.next.is_some_and(|next| peer.newest >= next)
        && !peer.has_answered
        && peer.asked_ms >= ANSWER_MS_MAX
        && peer.has_spoken
        && peer.silent_ms < SPEAKS_MS_MAX
}

/// Whether a peer holds the rotation up because it still sends under the old key, although nothing blocks the next one.
#[must_use]
pub fn holds_old_key(own: &OwnKeys, peer: &PeerKeys) -> bool {
    let has_switched = peer.has_answered && peer.silent_ms >= UNUSED_MS_MIN;
    peer.has_spoken && peer.silent_ms < SILENCE_MS_MAX && !has_switched && !is_unreached(own, peer)
}

/// The epoch to which this node follows others.
///
/// Nodes of the own cluster are believed at once. Other clusters only make claims. This node follows these, because a
/// change that they begin must end. But it goes in steps, and only once its own key is [`FOREIGN_KEY_MS_MIN`] old. A
/// node with its first key begins where most of its own cluster is.
fn followed(own: OwnKeys, peers: &[PeerKeys]) -> Option<u32> {
    let home = if own.current == 0 {
        home(peers)
    } else {
        own.current
    };
    let step = (home / EPOCHS_PER_STEP + 1).saturating_mul(EPOCHS_PER_STEP);
    let most = step.min(EPOCH_ANY - 1);
    let heeds_others = home == 0 || own.age_ms >= FOREIGN_KEY_MS_MIN;
    let newest = peers
        .iter()
        .filter(|peer| peer.is_own || heeds_others)
        .map(|peer| peer.newest)
        .filter(|epoch| *epoch > own.current && *epoch != EPOCH_ANY)
        .max()?;
    // A key with a peer's present epoch replaces the pair in use, and packets are lost until the peer has our record.
    // With one epoch more, the peer rotates too, and the pair stays until the new one works.
    let breaks_pair = own.was_behind && peers.iter().any(|peer| peer.oldest == newest);
    let is_begun = peers
        .iter()
        .any(|peer| own.has_rival(peer) && peer.newest == newest);
    Some((newest + u32::from(breaks_pair && !is_begun)).min(most))
}

/// The epoch that half of the own cluster's nodes have come to: a few cannot lead a new one astray.
fn home(peers: &[PeerKeys]) -> u32 {
    let own = peers.iter().filter(|peer| peer.is_own);
    let mut epochs: Vec<u32> = own.map(|peer| peer.newest).collect();
    epochs.sort_unstable();
    let middle = epochs.len().saturating_sub(1) / 2;
    epochs.get(middle).copied().unwrap_or(0)
}

/// Bytes of an empty message, of a handshake's first and of its second (the paper, 5.4).
const KEEPALIVE_BYTES: u64 = 32;
const INITIATION_BYTES: u64 = 148;
const RESPONSE_BYTES: u64 = 92;

/// Whether bytes that a peer sent in this time can only be packets, for a device that counts nothing but bytes.
/// Keepalives and handshakes say that a device is there, not that anybody uses it.
#[must_use]
pub fn is_data(bytes: u64, elapsed_ms: u64) -> bool {
    let keepalives_max = 1 + elapsed_ms / 2_000;
    let handshakes = [
        0,
        INITIATION_BYTES,
        RESPONSE_BYTES,
        INITIATION_BYTES + RESPONSE_BYTES,
    ];
    let is_explained = |rest: u64| {
        rest.is_multiple_of(KEEPALIVE_BYTES) && rest / KEEPALIVE_BYTES <= keepalives_max
    };
    !handshakes
        .into_iter()
        .filter_map(|handshake| bytes.checked_sub(handshake))
        .any(is_explained)
}

/// The remains of the previous key, after the next one was taken into use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remains {
    /// The kernel sends packets to the old device.
    pub is_sent_to: bool,
    /// The key in use is still stored as the next one.
    pub is_stored_as_next: bool,
    /// The old device is there.
    pub has_device: bool,
}

/// A step of the end of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndStep {
    /// Let the kernel send to the device of the key in use.
    Redirect,
    /// Store the key in use as the present one.
    Promote,
    /// Remove the old device.
    Remove,
}

/// Returns the next step by the present state, not by earlier steps: an agent that goes on after a crash does the same.
/// The old key stays stored until no packets are sent to the old device. That device goes only when a start would not
/// look for it.
#[must_use]
pub const fn end_step(remains: Remains) -> Option<EndStep> {
    if remains.is_sent_to {
        Some(EndStep::Redirect)
    } else if remains.is_stored_as_next {
        Some(EndStep::Promote)
    } else if remains.has_device {
        Some(EndStep::Remove)
    } else {
        None
    }
}

#[cfg(test)]
mod tests;
