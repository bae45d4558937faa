//! Shares the UDP ports of the WireGuard devices through a raw socket. Firewalls and NATs then treat probes exactly as traffic.

use std::io;
use std::net::SocketAddr;

use clustermesh_relay_core::shape::MARKER;
use clustermesh_relay_core::wire::FOR_FORWARDER;
use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, Type};
use tokio::net::UdpSocket;

use super::ipv6_checksum;
use crate::udp::allow_fragments;

const UDP_BYTES: u8 = 8;

/// The socket of one address family.
pub struct Raw(UdpSocket);

/// The kernel shows a raw socket every UDP datagram of the host. This classic BPF program keeps only ours.
fn filter(is_v6: bool, [first, second]: [u16; 2]) -> [SockFilter; 10] {
    // An IPv4 packet begins with its IP header: `ldxb 4*([0]&0xf)`. An IPv6 packet comes without: `ldx #0`.
    let find_udp = if is_v6 { 0x01 } else { 0xb1 };
    let (ld_x, ldh_x, ldb_x, jeq, jge, ret) = (0x40, 0x48, 0x50, 0x15, 0x35, 0x06);
    [
        SockFilter::new(find_udp, 0, 0, 0),
        SockFilter::new(ldh_x, 0, 0, 2),
        SockFilter::new(jeq, 1, 0, first.into()),
        SockFilter::new(jeq, 0, 5, second.into()),
        SockFilter::new(ldb_x, 0, 0, UDP_BYTES.into()),
        SockFilter::new(jge, 2, 0, FOR_FORWARDER.into()),
        SockFilter::new(ld_x, 0, 0, u32::from(UDP_BYTES) + 4),
        SockFilter::new(jeq, 0, 1, MARKER),
        SockFilter::new(ret, 0, 0, u32::MAX),
        SockFilter::new(ret, 0, 0, 0),
    ]
}

impl Raw {
    pub fn open(is_v6: bool, ports: [u16; 2], mark: u32) -> io::Result<Self> {
        let domain = if is_v6 { Domain::IPV6 } else { Domain::IPV4 };
        let socket = Socket::new(domain, Type::RAW, Some(Protocol::UDP))?;
        socket.attach_filter(&filter(is_v6, ports))?;
        socket.set_nonblocking(true)?;
        socket.set_mark(mark)?;
        allow_fragments(&socket, is_v6)?;
        // IPv4 goes without a checksum, so the receiver's GRO never hides a probe behind other datagrams.
        if is_v6 {
            ipv6_checksum::fill_in(&socket)?;
        }
        UdpSocket::from_std(socket.into()).map(Self)
    }

    /// Returns false if the datagram is dropped, for example without a route.
    pub fn send(&self, from_port: u16, to: SocketAddr, datagram: &[u8]) -> bool {
        let Ok(bytes) = u16::try_from(usize::from(UDP_BYTES) + datagram.len()) else {
            return false;
        };
        let header = [from_port, to.port(), bytes, 0].map(u16::to_be_bytes);
        let packet = [header.as_flattened(), datagram].concat();
        let host = SocketAddr::new(to.ip(), 0).into();
        SockRef::from(&self.0).send_to(&packet, &host).is_ok()
    }

    /// Returns the source, the destination port and the payload of the next datagram; `None` if it is damaged.
    pub async fn receive<'a>(&self, buffer: &'a mut [u8]) -> Option<(SocketAddr, u16, &'a [u8])> {
        let (bytes, mut from) = self.0.recv_from(buffer).await.ok()?;
        let words = if from.is_ipv6() {
            0
        } else {
            buffer.first()? & 0xf
        };
        let udp = buffer.get(4 * usize::from(words)..bytes)?;
        let (&[a, b, c, d, ..], payload) = udp.split_first_chunk::<8>()?;
        from.set_port(u16::from_be_bytes([a, b]));
        Some((from, u16::from_be_bytes([c, d]), payload))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_is_shared_with_its_device_in_both_families() {
        for any in ["127.0.0.1:0", "[::1]:0"] {
            let device = UdpSocket::bind(any).await.unwrap();
            let other = UdpSocket::bind(any).await.unwrap();
            let (own, far) = (device.local_addr().unwrap(), other.local_addr().unwrap());
            let raw = Raw::open(own.is_ipv6(), [0, own.port()], 0).unwrap();
            let mut buffer = [0; 64];
            assert!(raw.send(own.port(), far, &[FOR_FORWARDER, 1]));
            assert_eq!(other.recv_from(&mut buffer).await.unwrap(), (2, own));
            for kind in [4, FOR_FORWARDER] {
                other.send_to(&[kind], own).await.unwrap();
            }
            loop {
                // Datagrams of other programs may have come before the filter.
                let (from, port, payload) = raw.receive(&mut buffer).await.unwrap();
                if from == far || from == own {
                    assert_eq!((port, payload), (own.port(), &[FOR_FORWARDER][..]));
                    break;
                }
            }
            let [real, shaped] =
                [7, MARKER].map(|index| [[4, 0, 0, 0], index.to_be_bytes()].concat());
            for datagram in [&real, &shaped] {
                other.send_to(datagram, own).await.unwrap();
            }
            assert_eq!(raw.receive(&mut buffer).await.unwrap().2, shaped);
        }
    }
}
