//! UDP in batches. With GRO and GSO, a relay moves 64 KiB in one system call.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicUsize, Ordering};

use clustermesh_api::Endpoint;
use nix::errno::Errno;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use socket2::{Domain, Type};
use tokio::io::Interest;
use tokio::net::{UdpSocket, lookup_host};

use crate::stream::TURN_BYTES;

/// Room for one batch.
pub const BATCH_BYTES: usize = 64 << 10;
const TURN_BATCHES_MAX: usize = 64;
/// The most that GSO sends in one call.
const SEGMENTS_MAX: usize = 64;
const SEND_BYTES_MAX: usize = 65_507;
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Both ends of a flow. An answer must come from the address that was used, because NATs accept no other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// The other side.
    pub remote: SocketAddr,
    /// `None` lets the routes choose.
    pub local: Option<IpAddr>,
}

/// Datagrams of one flow, side by side.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    /// Their flow.
    pub flow: Flow,
    /// Their bytes.
    pub data: &'a [u8],
    /// The size of each but the last; never 0.
    pub segment: usize,
}

/// A socket.
#[derive(Debug)]
pub struct Socket {
    socket: UdpSocket,
    /// Bytes received since other tasks had their turn.
    turn_bytes: AtomicUsize,
}

/// Lets the path fragment long datagrams, as WireGuard's devices do.
pub(crate) fn allow_fragments(socket: &socket2::Socket, is_v6: bool) -> io::Result<()> {
    if is_v6 {
        set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::DONT)?;
    } else {
        set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::DONT)?;
    }
    Ok(())
}

impl Socket {
    /// Binds `address`, only on `device` if there is one.
    ///
    /// # Errors
    /// The address is taken, or not of this machine.
    pub fn bind(address: SocketAddr, device: Option<&str>) -> io::Result<Self> {
        let socket = socket2::Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
        socket.set_nonblocking(true)?;
        if let Some(device) = device {
            socket.bind_device(Some(device.as_bytes()))?;
        }
        // An IPv6 socket carries IPv4 too.
        allow_fragments(&socket, false)?;
        if address.is_ipv6() {
            allow_fragments(&socket, true)?;
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
        } else {
            setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        }
        setsockopt(&socket, sockopt::UdpGroSegment, &true)?;
        // Without CAP_NET_ADMIN, `net.core.rmem_max` and `wmem_max` limit the buffers.
        setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER_BYTES)
            .or_else(|_| socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES))?;
        setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BUFFER_BYTES)
            .or_else(|_| socket.set_send_buffer_size(SOCKET_BUFFER_BYTES))?;
        socket.bind(&address.into())?;
        Ok(Self {
            socket: UdpSocket::from_std(socket.into())?,
            turn_bytes: AtomicUsize::new(0),
        })
    }

    /// Opens a socket for a flow to one of the addresses of a stream's endpoint.
    ///
    /// # Errors
    /// The name cannot be resolved, or this machine lacks the address family.
    pub async fn towards(endpoint: &str) -> io::Result<(Self, Flow)> {
        let Endpoint { host, port } =
            Endpoint::parse(endpoint.trim_suffix('/')).ok_or(io::ErrorKind::InvalidInput)?;
        let addresses: Vec<SocketAddr> = lookup_host((host, port)).await?.collect();
        let remote = addresses.get(rand::random_range(0..addresses.len().max(1)));
        let (remote, local) = (*remote.ok_or(io::ErrorKind::NotFound)?, None);
        let any: IpAddr = match remote {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        Ok((Self::bind((any, 0).into(), None)?, Flow { remote, local }))
    }

    /// The bound port.
    ///
    /// # Errors
    /// The socket is broken.
    pub fn port(&self) -> io::Result<u16> {
        self.socket.local_addr().map(|address| address.port())
    }

    fn is_turn_over(&self) -> bool {
        self.turn_bytes.load(Ordering::Relaxed) >= TURN_BYTES
    }

    /// Waits for a batch. Cancelling this loses none.
    pub async fn receive<'a>(&self, buffer: &'a mut [u8]) -> Batch<'a> {
        // The tasks that empty the queues need their turn. After each small datagram, that would cost a TLS record for each.
        if self.is_turn_over() {
            self.turn_bytes.store(0, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
        loop {
            let read = self
                .socket
                .async_io(Interest::READABLE, || self.read(buffer));
            // An error concerns one datagram, because the socket is not connected.
            if let Ok((flow, bytes, segment)) = read.await {
                self.turn_bytes
                    .fetch_add(bytes.max(TURN_BYTES / TURN_BATCHES_MAX), Ordering::Relaxed);
                return Batch {
                    flow,
                    data: buffer.get(..bytes).unwrap_or_default(),
                    segment: segment.max(1),
                };
            }
        }
    }

    /// Gives all batches to `take`, for ever. It joins those of one flow and size that are waiting already.
    /// A relay's cost is mostly per batch, and the kernel's WireGuard sends single datagrams.
    pub async fn serve(&self, mut take: impl FnMut(Batch<'_>)) {
        let (mut buffer, mut joined) = (vec![0_u8; BATCH_BYTES], Vec::<u8>::new());
        let mut held: Option<(Flow, usize)> = None;
        loop {
            let next = tokio::select! {
                biased;
                batch = self.receive(&mut buffer), if held.is_none() || !self.is_turn_over() => Some(batch),
                () = std::future::ready(()), if held.is_some() => None,
            };
            if let Some((flow, segment)) = held {
                let fits = next.is_some_and(|next| {
                    (next.flow, next.segment) == (flow, segment)
                        && joined.len().is_multiple_of(segment)
                        && joined.len() + next.data.len()
                            <= SEND_BYTES_MAX.min(SEGMENTS_MAX * segment)
                });
                if !fits {
                    take(Batch {
                        flow,
                        data: &joined,
                        segment,
                    });
                    joined.clear();
                }
            }
            held = next.map(|next| (next.flow, next.segment));
            match next {
                // Joining is not worth a copy of a large batch.
                Some(next) if joined.is_empty() && next.data.len() > BATCH_BYTES / 2 => {
                    take(next);
                    held = None;
                }
                Some(next) => joined.extend_from_slice(next.data),
                None => {}
            }
        }
    }

    fn read(&self, buffer: &mut [u8]) -> io::Result<(Flow, usize, usize)> {
        let mut control = nix::cmsg_space!(libc::in6_pktinfo, libc::c_int);
        let (mut parts, flags) = ([IoSliceMut::new(buffer)], MsgFlags::empty());
        let control = Some(control.as_mut_slice());
        let message =
            recvmsg::<SockaddrStorage>(self.socket.as_raw_fd(), &mut parts, control, flags)?;
        let (mut segment, mut local) = (message.bytes, None);
        for control in message.cmsgs()? {
            match control {
                ControlMessageOwned::UdpGroSegments(bytes) => {
                    segment = usize::try_from(bytes).unwrap_or(segment);
                }
                ControlMessageOwned::Ipv4PacketInfo(info) => {
                    local = Some(IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes()));
                }
                ControlMessageOwned::Ipv6PacketInfo(info) => {
                    local = Some(IpAddr::from(info.ipi6_addr.s6_addr));
                }
                _ => {}
            }
        }
        let remote = message.address.and_then(|name| {
            let v4 = name.as_sockaddr_in().map(|v4| SocketAddr::V4((*v4).into()));
            v4.or_else(|| Some(SocketAddr::V6((*name.as_sockaddr_in6()?).into())))
        });
        let remote = remote.ok_or(io::ErrorKind::InvalidData)?;
        Ok((Flow { remote, local }, message.bytes, segment))
    }

    /// Sends `data` in datagrams of `segment` bytes, without waiting. Returns false if any is dropped.
    pub fn send(&self, flow: Flow, data: &[u8], segment: usize) -> bool {
        if data.len() > segment {
            match u16::try_from(segment).map(|size| self.write(flow, data, Some(size))) {
                Ok(Ok(())) => return true,
                Ok(Err(Errno::EAGAIN)) => return false,
                // The device cannot segment, or its MTU needs fragments.
                _ => {}
            }
        }
        let mut datagrams = data.chunks(segment.max(1));
        datagrams.all(|datagram| self.write(flow, datagram, None).is_ok())
    }

    fn write(&self, flow: Flow, data: &[u8], segment: Option<u16>) -> Result<(), Errno> {
        let (v4, v6);
        let mut controls = Vec::with_capacity(2);
        controls.extend(segment.as_ref().map(ControlMessage::UdpGsoSegments));
        match flow.local {
            Some(IpAddr::V4(local)) => {
                let s_addr = u32::from_ne_bytes(local.octets());
                v4 = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: libc::in_addr { s_addr },
                    ipi_addr: libc::in_addr { s_addr: 0 },
                };
                controls.push(ControlMessage::Ipv4PacketInfo(&v4));
            }
            Some(IpAddr::V6(local)) => {
                let s6_addr = local.octets();
                v6 = libc::in6_pktinfo {
                    ipi6_ifindex: 0,
                    ipi6_addr: libc::in6_addr { s6_addr },
                };
                controls.push(ControlMessage::Ipv6PacketInfo(&v6));
            }
            None => {}
        }
        let (parts, to) = ([IoSlice::new(data)], SockaddrStorage::from(flow.remote));
        let (socket, flags) = (self.socket.as_raw_fd(), MsgFlags::empty());
        sendmsg(socket, &parts, &controls, flags, Some(&to)).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_batch_stays_whole_and_is_answered_from_the_address_that_it_used() {
        let bind = |any: &str| Socket::bind(any.parse().unwrap(), Some("lo")).unwrap();
        for any in ["0.0.0.0:0", "[::]:0"] {
            let (near, far, mut buffer) = (bind("0.0.0.0:0"), bind(any), vec![0; BATCH_BYTES]);
            let (remote, local) = (([127, 0, 0, 9], far.port().unwrap()).into(), None);
            assert!(near.send(Flow { remote, local }, &[7; 250], 100));
            let batch = far.receive(&mut buffer).await;
            assert_eq!((batch.data, batch.segment), (&[7; 250][..], 100));
            assert!(far.send(batch.flow, &[8], 1));
            assert_eq!(near.receive(&mut buffer).await.flow.remote, remote);
        }
    }
}
