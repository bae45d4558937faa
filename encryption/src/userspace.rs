//! The WireGuard device in user space: our TUN and UDP code around boringtun's implementation of the protocol.
//!
//! ```text
//! TUN queue ─ read one super-packet (vnet_hdr) ─▶ split, checksums ─▶ seal side by side ─▶ one sendmsg (UDP_SEGMENT)
//! TUN queue ◀─ one writev, a super-packet ◀─ join by the kernel's GRO rules ◀─ open ◀─ recvmmsg (UDP_GRO)
//! ```
//!
//! **Threads.** One worker for each processor that the process may use, [`WORKERS_MAX`] at most. Worker *i* owns queue *i*
//! of the TUN device and socket pair *i* of the UDP port, and runs packets of both directions to completion. The kernel chooses
//! the queue by flow and the socket by the peer's address, so packets of a flow stay in order without a hand-over between
//! threads. One control thread owns handshakes, timers and configuration; one serves the control socket, and one
//! reads the kernel's log.
//!
//! Threads are not pinned: the scheduler keeps a worker near the application that it serves. When it moves a busy worker, packets
//! that the worker sent last may still wait on the old processor and be overtaken. `docs/benchmarks.md` says how often that
//! happens, and what pinning costs.
//!
//! **Per packet** there is no allocation. Workers hold the routing table and each peer's [`tunnel`] by reference, and compare
//! one atomic number per batch to see that they still hold. The tunnel's lock covers a super-packet or a run of received
//! datagrams, so one thread at a time seals or opens for a peer. Workers send after they have released it. One that
//! gets too far ahead of another's unsent messages waits, so that the peer does not drop those as replays.
//!
//! **Super-packets have 45 segments at most** (`gso_max_segs`). The kernel's usual 64 KiB do not fit one call once they
//! are sealed; the limit is worth 19 %. Redirected packets do not heed the device's limit, so pods and the host's
//! device towards them get the same one. Up to Linux 6.18, the kernel programs also keep the kernel from cutting longer ones.
//!
//! **Tunnel packets pass in one piece** with `TUN_F_UDP_TUNNEL_GSO` (Linux 6.17). Each segment gets the outer headers,
//! and on receive TCP is joined within them. Without it the kernel cuts before the device. One TCP stream from pod to
//! pod carries 0.70 Gbit/s cut by the kernel, 1.75 in one piece, and 2.04 with the pods' limit. These are medians of
//! four interleaved rounds on a busy machine. From host to host through the bare device it is 1.9. For a device without
//! a link header, Linux 6.17 and 6.18 check the place of the outer UDP header as if there were one. So we pass a larger
//! number first, and the true one once a kernel has refused that. If it refuses both, the device stops joining within tunnels.

mod control;
pub mod control_socket;
pub mod events;
pub mod fence;
mod inbound;
mod outbound;
pub mod packet_order;
pub mod peer;
mod release;
mod restores;
pub mod shared;
pub mod takeover;
pub mod tun;
pub mod tunnel;
pub mod tunnels;
pub mod turn;
pub mod udp;
mod window;
mod worker;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use clustermesh_encryption_core::config::Change;
use clustermesh_process::tasks::panic_if_asked;

use crate::link;
use control::Control;
use events::{ApplyError, Event, Events};
use packet_order::Handover;
use shared::Shared;
use tun::Tun;
use tunnels::Tunnels;

/// Workers of one device.
pub const WORKERS_MAX: usize = 8;

/// Why a device cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The TUN device.
    #[error("device {name}: {source}")]
    Tun {
        /// Its name.
        name: String,
        /// Why.
        source: io::Error,
    },
    /// The sockets.
    #[error(transparent)]
    Sockets(#[from] ApplyError),
    /// A thread or event descriptor.
    #[error("cannot start the device's threads: {0}")]
    Threads(io::Error),
}

/// How a device is opened.
#[derive(Clone, Debug)]
pub struct Options {
    /// Workers; `None`: by the rule above.
    pub workers: Option<usize>,
    /// MTU that the network device gets, bytes; `None`: it keeps what it has, a new one gets [`tun::MTU_DEFAULT`].
    pub mtu: Option<u32>,
    /// Control socket of the device that this one takes over from.
    pub follows: Option<PathBuf>,
}

/// A running device.
#[derive(Debug)]
pub struct UserspaceDevice {
    shared: Arc<Shared>,
    events: Events,
    workers: Vec<JoinHandle<()>>,
    control: Option<JoinHandle<io::Result<()>>>,
    handover: Option<JoinHandle<()>>,
    _restores: Option<io::PipeWriter>,
}

/// Default number of workers.
#[must_use]
pub fn default_workers() -> usize {
    std::thread::available_parallelism()
        .map_or(1, usize::from)
        .min(WORKERS_MAX)
}

impl UserspaceDevice {
    /// Creates or adopts the network device `name`, in the calling thread's network namespace, and starts.
    ///
    /// # Errors
    /// When the device, the sockets or the threads cannot be created.
    pub fn open(name: &str, options: &Options) -> Result<Self, OpenError> {
        Self::open_with(name, options, || Ok(Vec::new()))
    }

    /// The same with a first configuration. It is asked for when the queues are attached, and before any packet is read.
    ///
    /// # Errors
    /// As [`Self::open`], or that of `configuration`.
    pub fn open_with(
        name: &str,
        options: &Options,
        configuration: impl FnOnce() -> io::Result<Vec<Change>>,
    ) -> Result<Self, OpenError> {
        let failed = |source| OpenError::Tun {
            name: name.to_owned(),
            source,
        };
        let count = options.workers.unwrap_or_else(default_workers);
        let count = count.clamp(1, WORKERS_MAX);
        let is_new = tun::mtu(name).is_err();
        let tun = Tun::open(name, count).map_err(failed)?;
        let mtu = options.mtu.or(is_new.then_some(tun::MTU_DEFAULT));
        if let Some(mtu) = mtu {
            tun::set_mtu(name, mtu).map_err(failed)?;
        }
        let mtu = tun::mtu(name).map_err(failed)?;
        link::set_segments_max(name, udp::segments_per_call(mtu)).map_err(failed)?;
        let tunnels = Tunnels::default();
        let handover = options.follows.clone().map(Handover::new);
        let shared = Shared::new(count, tunnels.index_mask, mtu, handover)
            .map_err(|error| OpenError::Threads(error.into()))?;
        let shared = Arc::new(shared);
        let (events, queue) = Events::queue();
        let restores = restores::watch(name, events.clone())
            .inspect_err(|error| restores::report_failure(name, error));
        let mut control = Control::new(name, count, &shared, tunnels, events.clone())?;
        control.inherit(&configuration().map_err(failed)?)?;
        let mut device = Self {
            shared,
            events,
            workers: Vec::new(),
            control: None,
            handover: None,
            _restores: restores.ok(),
        };
        let thread = std::thread::Builder::new().name(format!("{name}-control"));
        let control = thread.spawn(move || {
            panic_if_asked("control");
            control.run(&queue)
        });
        device.control = Some(control.map_err(OpenError::Threads)?);
        let joins = tun.joins();
        for (index, queue) in tun.into_queues().into_iter().enumerate() {
            let (shared, events) = (Arc::clone(&device.shared), device.events.clone());
            let work = move || {
                panic_if_asked("worker");
                if let Err(error) = worker::run(index, &shared, &events, &queue, joins) {
                    events.send(Event::Broken(error));
                }
            };
            let thread = std::thread::Builder::new().name(format!("{name}-{index}"));
            device
                .workers
                .push(thread.spawn(work).map_err(OpenError::Threads)?);
        }
        if device.shared.handover.is_some() {
            let (shared, events) = (Arc::clone(&device.shared), device.events.clone());
            let hand_over = move || {
                panic_if_asked("handover");
                if let Some(handover) = &shared.handover {
                    release::run(handover, &shared, &events);
                }
            };
            let thread = std::thread::Builder::new().name(format!("{name}-handover"));
            device.handover = Some(thread.spawn(hand_over).map_err(OpenError::Threads)?);
        }
        Ok(device)
    }

    /// State that the device's threads share.
    #[must_use]
    pub fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    /// Queue for the control socket's requests.
    #[must_use]
    pub fn events(&self) -> Events {
        self.events.clone()
    }

    /// Waits until the device ends by itself, for example because it was removed.
    ///
    /// # Errors
    /// The reason.
    pub fn wait(mut self) -> io::Result<()> {
        match self.control.take().map(JoinHandle::join) {
            Some(Ok(result)) => result,
            Some(Err(_)) => Err(io::Error::other("the control thread panicked")),
            None => Ok(()),
        }
    }

    /// Ends all threads. The network device disappears unless it was made persistent.
    pub fn close(self) {
        drop(self);
    }
}

impl Drop for UserspaceDevice {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Release);
        self.shared.wake_all();
        if let Some(handover) = &self.shared.handover {
            handover.stop();
        }
        if let Some(thread) = self.handover.take() {
            let _ = thread.join();
        }
        for worker in self.workers.drain(..) {
            let _ = worker.join();
        }
        self.events.send(Event::Stop);
        if let Some(control) = self.control.take() {
            let _ = control.join();
        }
    }
}
