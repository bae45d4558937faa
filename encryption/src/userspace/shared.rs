//! State shared by a device's threads: the routing table, counters, and how to wake them.
//!
//! The table is replaced as a whole. Workers keep their copy until its number changes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use clustermesh_encryption_core::allowed_ips::AllowedIps;
use clustermesh_encryption_core::endpoint::Endpoint;
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;

use super::fence::Fence;
use super::packet_order::Handover;
use super::peer::{Peer, Slot};
use super::turn::{Turn, Way};
use super::udp::Socket;

fn since_boot() -> Duration {
    // Every Linux has this clock.
    clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from)
}

/// The sockets of one worker.
#[derive(Debug)]
pub struct Sockets {
    /// For IPv4.
    pub v4: Socket,
    /// For IPv6, where the machine has it.
    pub v6: Option<Socket>,
}

impl Sockets {
    /// The one that reaches this address.
    #[must_use]
    #[inline]
    pub fn towards(&self, to: Endpoint) -> Option<&Socket> {
        match to.remote {
            SocketAddr::V4(_) => Some(&self.v4),
            SocketAddr::V6(_) => self.v6.as_ref(),
        }
    }
}

const CHUNK_PEERS: usize = 256;

/// Everything that a worker looks up. Clones share the parts that neither has changed.
#[derive(Clone, Debug, Default)]
pub struct Table {
    /// Prefix → slot.
    pub allowed_ips: AllowedIps<Slot>,
    /// Peers by slot.
    peers: Vec<Arc<[Option<Arc<Peer>>; CHUNK_PEERS]>>,
    /// Sockets by worker; empty while the device is down.
    pub sockets: Vec<Arc<Sockets>>,
}

impl Table {
    /// A peer by its slot.
    #[must_use]
    #[inline]
    pub fn peer(&self, slot: Slot) -> Option<&Arc<Peer>> {
        self.peers.get(slot as usize / CHUNK_PEERS)?[slot as usize % CHUNK_PEERS].as_ref()
    }

    /// Adds or removes a peer.
    pub fn set_peer(&mut self, slot: Slot, peer: Option<Arc<Peer>>) {
        let chunk = slot as usize / CHUNK_PEERS;
        while self.peers.len() <= chunk {
            self.peers.push(Arc::new([const { None }; CHUNK_PEERS]));
        }
        Arc::make_mut(&mut self.peers[chunk])[slot as usize % CHUNK_PEERS] = peer;
    }
}

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// Counts packets that did not pass, and handshakes.
        #[derive(Debug, Default)]
        pub struct Counters { $($(#[$doc])* pub $name: AtomicU64,)* }

        impl Counters {
            /// Names and numbers.
            #[must_use]
            pub fn read(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name.load(Ordering::Relaxed)),)*]
            }
        }
    };
}

counters! {
    /// Packets to addresses that belong to no peer.
    no_peer,
    /// Packets to a peer whose endpoint is unknown.
    no_endpoint,
    /// Invalid packets from the device.
    malformed_packets,
    /// Packets that waited too long for a handshake.
    staged_dropped,
    /// Runs of datagrams that the kernel refused.
    send_errors,
    /// Runs of datagrams that had to be sent one by one.
    unsegmented_sends,
    /// Waits for a thread that has not sent its earlier messages to the same peer.
    window_waits,
    /// Datagrams that are no messages.
    malformed_messages,
    /// Messages for unknown sessions.
    unknown_sessions,
    /// Messages that were seen before, or that came far too late.
    replayed,
    /// Messages with a wrong tag.
    not_authentic,
    /// Packets whose source their peer may not use.
    wrong_source,
    /// Packets that the device refused.
    write_errors,
    /// Packets dropped because congestion could not be reported to their sender (RFC 6040).
    congestion_dropped,
    /// Handshake messages that were dropped because too many came, or because they waited too long.
    handshakes_dropped,
    /// Handshake messages that were refused.
    handshakes_refused,
    /// Cookies sent to peers while under load.
    cookies_sent,
}

/// Adds one.
#[inline]
pub fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// State shared by all threads of a device.
#[derive(Debug)]
pub struct Shared {
    table: Mutex<Arc<Table>>,
    version: AtomicU64,
    /// Set when the device is closed.
    pub is_stopping: AtomicBool,
    /// MTU of the device, bytes.
    pub mtu: AtomicUsize,
    /// Counters of packets that did not pass, and of handshakes.
    pub counters: Counters,
    /// Hides the order of session indices from others.
    pub index_mask: u32,
    /// Time between the machine's start and the device's.
    began: Duration,
    wakes: Vec<EventFd>,
    /// Tells when the packets that waited at some moment have passed.
    pub fence: Fence,
    /// The hand-over from the previous device.
    pub handover: Option<Handover>,
}

impl Shared {
    /// State for a device with this many workers.
    ///
    /// # Errors
    /// When the process has too many files open.
    pub fn new(
        workers: usize,
        index_mask: u32,
        mtu: usize,
        handover: Option<Handover>,
    ) -> nix::Result<Self> {
        let flags = EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_CLOEXEC;
        let wakes = (0..workers)
            .map(|_| EventFd::from_value_and_flags(0, flags))
            .collect::<nix::Result<_>>()?;
        Ok(Self {
            table: Mutex::default(),
            version: AtomicU64::new(0),
            is_stopping: AtomicBool::new(false),
            mtu: AtomicUsize::new(mtu),
            counters: Counters::default(),
            index_mask,
            began: since_boot(),
            wakes,
            fence: Fence::new(workers),
            handover,
        })
    }

    /// Number of the table. It grows with each new one.
    #[must_use]
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The table as it is now.
    #[must_use]
    pub fn table(&self) -> Arc<Table> {
        Arc::clone(&self.table.lock())
    }

    /// Replaces the table and wakes the workers.
    pub fn publish(&self, table: Table) {
        *self.table.lock() = Arc::new(table);
        self.version.fetch_add(1, Ordering::Release);
        self.wake_all();
    }

    /// Waits until everything that waits in the device's queues now has passed. Returns false at the deadline.
    pub fn pass_fence(&self, deadline: Instant) -> bool {
        let number = self.fence.ask();
        self.wake_all();
        self.fence.wait(number, deadline)
    }

    /// How to treat packets of a new peer.
    #[must_use]
    pub const fn first_turn(&self) -> Turn {
        match self.handover {
            Some(_) => Turn::Fresh,
            None => Turn::Open,
        }
    }

    /// Whether packets of a peer are held. The first one starts that.
    pub fn holds(&self, peer: &Arc<Peer>, way: Way) -> bool {
        let Some(handover) = &self.handover else {
            return false;
        };
        match peer.read(|state| match way {
            Way::Outward => state.outward,
            Way::Inward => state.inward,
        }) {
            Turn::Open => false,
            Turn::Held => true,
            Turn::Fresh => {
                let is_first = peer.change(|state| {
                    let turn = state.turn(way);
                    let is_first = *turn == Turn::Fresh;
                    if is_first {
                        *turn = Turn::Held;
                    }
                    is_first
                });
                if is_first {
                    handover.begin(peer, way);
                }
                true
            }
        }
    }

    /// Wakes every worker.
    pub fn wake_all(&self) {
        for wake in &self.wakes {
            // If the pipe is full, the worker is awake already.
            let _ = wake.write(1);
        }
    }

    /// The event descriptor that wakes worker `index`.
    #[must_use]
    pub fn wake(&self, index: usize) -> Option<&EventFd> {
        self.wakes.get(index)
    }

    /// Time since the device started, never zero. It continues while the machine is suspended, because keys grow old then
    /// too.
    #[must_use]
    #[inline]
    pub fn now(&self) -> Duration {
        since_boot().saturating_sub(self.began) + Duration::from_millis(1)
    }

    /// The same in milliseconds.
    #[must_use]
    #[inline]
    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.now().as_millis()).unwrap_or(u64::MAX)
    }
}
