//! Echo requests to other nodes and their pods, on the path of pods' packets: through tunnel and WireGuard.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use clustermesh_ebpf::abi::PROBE_MARK;
use ipnetwork::IpNetwork;
use nix::net::if_::if_nametoindex;

use crate::kernel::echo::{Asker, EchoSocket};
use crate::kernel::host::HOST_DEVICE;

/// Size of a small request, bytes: every path takes it.
pub const SMALL_BYTES: u16 = 128;
/// Any port will do, because nothing is sent.
const DISCARD_PORT: u16 = 9;
/// Time for which a route that was found is not looked for again. Looking costs as much as sending.
const ROUTE_KNOWN_FOR: Duration = Duration::from_secs(10);

/// Sockets for echo requests of both families.
#[derive(Debug)]
pub struct MeshEcho {
    v4: Option<EchoSocket>,
    v6: Option<EchoSocket>,
    asker: Asker,
    routed: Mutex<Routed>,
}

/// Addresses whose routes were found lately: at most one for each request in that time.
#[derive(Debug, Default)]
struct Routed {
    since: Option<Instant>,
    /// `None` if the sockets are not tied to the device of these routes.
    addresses: Option<HashSet<IpAddr>>,
}

impl MeshEcho {
    /// Opens the sockets. Calls `on_refusal` for each that the kernel refuses, with `true` for IPv6.
    pub fn open(on_refusal: impl Fn(bool, &io::Error)) -> Self {
        let closed = Self::closed();
        let open = |v6| {
            let socket = EchoSocket::open(v6, PROBE_MARK);
            let socket = socket.and_then(|new| new.hear_only(closed.asker).map(|()| new));
            socket.inspect_err(|error| on_refusal(v6, error)).ok()
        };
        Self {
            v4: open(false),
            v6: open(true),
            ..closed
        }
    }

    /// Returns a value without sockets. It sends and hears nothing.
    #[must_use]
    pub fn closed() -> Self {
        Self {
            v4: None,
            v6: None,
            asker: Asker::random(),
            routed: Mutex::default(),
        }
    }

    fn socket(&self, to: IpAddr) -> Option<&EchoSocket> {
        if to.is_ipv4() { &self.v4 } else { &self.v6 }.as_ref()
    }

    /// Waits for an answer. Returns the sequence number of its request, or `None` if neither socket works now.
    pub async fn answer(&self) -> Option<u16> {
        tokio::select! {
            Some(sequence) = answer(self.v4.as_ref(), self.asker) => Some(sequence),
            Some(sequence) = answer(self.v6.as_ref(), self.asker) => Some(sequence),
            else => None,
        }
    }

    /// Sends a request of `size_bytes`, IP header included. Returns whether the kernel accepted it.
    pub fn send(&self, to: IpAddr, size_bytes: u16, sequence: u16) -> bool {
        self.socket(to)
            .is_some_and(|socket| socket.send(to, size_bytes, self.asker, sequence).is_ok())
    }

    /// Sends a small request if it [would stay in the mesh](leads_into_the_mesh). `own` are the pod CIDRs of this node.
    ///
    /// A failed send counts as a missing answer: connections would fail in the same way.
    pub fn ask(&self, to: IpAddr, sequence: u16, own: [Option<IpNetwork>; 2]) {
        let may_ask = self.socket(to).is_some() && self.has_route(to, own);
        if may_ask && !self.send(to, SMALL_BYTES, sequence) {
            // The device may have been made anew, with another index.
            let mut routed = self.routed.lock().unwrap_or_else(PoisonError::into_inner);
            routed.since = None;
        }
    }

    fn has_route(&self, to: IpAddr, own: [Option<IpNetwork>; 2]) -> bool {
        // Any source will do, so the sockets are not tied to our device either.
        if own.iter().flatten().any(|cidr| cidr.prefix() == 0) {
            return true;
        }
        let mut routed = self.routed.lock().unwrap_or_else(PoisonError::into_inner);
        let is_recent = |since: Instant| since.elapsed() < ROUTE_KNOWN_FOR;
        if !routed.since.is_some_and(is_recent) {
            routed.since = Some(Instant::now());
            routed.addresses = self.tie_to_device().ok().map(|()| HashSet::new());
        }
        let Some(addresses) = &mut routed.addresses else {
            return leads_into_the_mesh(to, own);
        };
        addresses.contains(&to) || (leads_into_the_mesh(to, own) && addresses.insert(to))
    }

    /// From now on no request leaves in clear, also if its route has gone since it was found.
    fn tie_to_device(&self) -> io::Result<()> {
        let device = if_nametoindex(HOST_DEVICE)?;
        let mut sockets = self.v4.iter().chain(&self.v6);
        sockets.try_for_each(|socket| socket.leave_by(device))
    }
}

async fn answer(socket: Option<&EchoSocket>, asker: Asker) -> Option<u16> {
    // A socket that fails once may work the next time.
    socket?.answer(asker).await.ok()
}

/// Returns whether the host's routes lead to an address through the eBPF programs, that is, from the router's
/// address. After a boot these routes appear one by one. A request sent before them would leave in clear.
#[must_use]
pub fn leads_into_the_mesh(address: IpAddr, own: [Option<IpNetwork>; 2]) -> bool {
    let unspecified: IpAddr = if address.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let source = UdpSocket::bind((unspecified, 0)).and_then(|socket| {
        // This sends nothing. It only makes the kernel choose a route.
        socket.connect((address, DISCARD_PORT))?;
        socket.local_addr()
    });
    source.is_ok_and(|source| own.iter().flatten().any(|cidr| cidr.contains(source.ip())))
}
