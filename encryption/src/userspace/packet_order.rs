//! Keeps packets in order when this device takes over from another. While keys change, each side has two devices, and
//! packets through the new one must not overtake those that wait in the old one.
//!
//! The first packets to and from a peer are held until the old device reports that everything that waited at that moment has
//! passed. They are held for at most [`HOLD_MS_MAX`] and [`HELD_BYTES_MAX`](super::turn::HELD_BYTES_MAX), and none is
//! dropped. A device without a predecessor holds nothing.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use clustermesh_encryption_core::control_client::FENCE;
use parking_lot::{Condvar, Mutex};

use super::peer::Peer;
use super::turn::Way;
use crate::socket_client::ask;

/// Longest wait for the old device, milliseconds. Packets that arrive meanwhile wait for the next answer, so none is held
/// longer than twice this.
pub const HOLD_MS_MAX: u64 = 200;

/// State shared with the thread that releases packets.
#[derive(Debug, Default)]
struct Waiting {
    /// Each peer once for each direction.
    peers: Vec<(Arc<Peer>, Way)>,
    is_over: bool,
}

/// Peers whose packets wait for the old device.
#[derive(Debug)]
pub struct Handover {
    /// Control socket of the old device.
    predecessor: PathBuf,
    waiting: Mutex<Waiting>,
    changed: Condvar,
    /// Bytes that are held.
    pub held_bytes: Arc<AtomicUsize>,
}

impl Handover {
    /// Takes over from the device that serves this control socket.
    #[must_use]
    pub fn new(predecessor: PathBuf) -> Self {
        Self {
            predecessor,
            waiting: Mutex::default(),
            changed: Condvar::new(),
            held_bytes: Arc::default(),
        }
    }

    /// Adds a peer whose packets start to be held.
    pub fn begin(&self, peer: &Arc<Peer>, way: Way) {
        self.waiting.lock().peers.push((Arc::clone(peer), way));
        self.changed.notify_one();
    }

    /// Ends [`Self::next`].
    pub fn stop(&self) {
        self.waiting.lock().is_over = true;
        self.changed.notify_one();
    }

    /// Waits until the old device allows some peers' packets to go. Returns `None` after [`Self::stop`].
    #[must_use]
    pub fn next(&self) -> Option<Vec<(Arc<Peer>, Way)>> {
        let peers = self.next_waiting()?;
        let deadline = Instant::now() + Duration::from_millis(HOLD_MS_MAX);
        if let Err(error) = ask(&self.predecessor, FENCE.as_bytes(), deadline) {
            let socket = self.predecessor.display();
            tracing::debug!(%socket, %error, "the previous device does not answer; packets may overtake its last ones");
        }
        Some(peers)
    }

    fn next_waiting(&self) -> Option<Vec<(Arc<Peer>, Way)>> {
        let mut waiting = self.waiting.lock();
        while waiting.peers.is_empty() && !waiting.is_over {
            self.changed.wait(&mut waiting);
        }
        (!waiting.is_over).then(|| std::mem::take(&mut waiting.peers))
    }
}
