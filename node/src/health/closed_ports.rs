//! Finds the UDP ports that hosts refuse with "port unreachable" (RFC 792; RFC 4443, 3.1).
//!
//! A packet socket hears the refusals. With strict node encryption, the datapath drops them before any other socket does.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read as _};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use clustermesh_ebpf::abi::WIREGUARD_MARK;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

/// A VXLAN header with the identity `remote-node`. The datapath of a node that knows this one drops such a short tunnel packet silently.
const HEADER: [u8; 8] = [8, 0, 0, 0, 0, 0, 6, 0];
/// `ETH_P_ALL`: only such sockets get packets before tc does.
const ALL_PROTOCOLS: u16 = 3;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;
/// Type and code.
const PORT_UNREACHABLE: [u8; 2] = [3, 3];
const PORT_UNREACHABLE_V6: [u8; 2] = [1, 4];
/// Enough for both IPv6 headers and all of the probe.
const READ_BYTES: u16 = 128;

/// Passes "destination unreachable" of both families.
fn filter() -> [SockFilter; 10] {
    let (load_byte, jump_if_equal, done) = (0x30, 0x15, 0x06);
    [
        SockFilter::new(load_byte, 0, 0, 9),
        SockFilter::new(jump_if_equal, 0, 2, ICMP.into()),
        SockFilter::new(load_byte, 0, 0, 20),
        SockFilter::new(jump_if_equal, 4, 0, PORT_UNREACHABLE[0].into()),
        SockFilter::new(load_byte, 0, 0, 6),
        SockFilter::new(jump_if_equal, 0, 3, ICMPV6.into()),
        SockFilter::new(load_byte, 0, 0, 40),
        SockFilter::new(jump_if_equal, 0, 1, PORT_UNREACHABLE_V6[0].into()),
        SockFilter::new(done, 0, 0, READ_BYTES.into()),
        SockFilter::new(done, 0, 0, 0),
    ]
}

/// Sends a datagram to each of `asked`, and returns those that their own host has refused. Blocks for up to `within`.
pub(super) fn among(
    asked: &BTreeSet<SocketAddr>,
    within: Duration,
) -> io::Result<BTreeSet<SocketAddr>> {
    let all = Protocol::from(i32::from(ALL_PROTOCOLS.to_be()));
    let mut listener = Socket::new(Domain::PACKET, Type::DGRAM, Some(all))?;
    listener.attach_filter(&filter())?;
    // The listener also hears what pods forge, but they cannot know these bytes.
    let probe = [HEADER, rand::random(), rand::random()].concat();
    for to in asked {
        let sender = Socket::new(Domain::for_address(*to), Type::DGRAM.nonblocking(), None)?;
        // Any other packet to a node's address would be encrypted or dropped.
        sender.set_mark(WIREGUARD_MARK)?;
        // A host without a route refuses nothing.
        let _ = sender.send_to(&probe, &(*to).into());
    }
    let (deadline, mut closed) = (Instant::now() + within, BTreeSet::new());
    let mut packet = [0; READ_BYTES as usize];
    while closed.len() < asked.len() {
        // A timeout below a microsecond would mean none.
        let left = deadline.saturating_duration_since(Instant::now());
        if left < Duration::from_millis(1) {
            break;
        }
        listener.set_read_timeout(Some(left))?;
        match listener.read(&mut packet) {
            Ok(bytes) => {
                let found = packet.get(..bytes).and_then(|of| refused(of, &probe));
                closed.extend(found.filter(|of| asked.contains(of)));
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(closed)
}

/// Source, destination and payload of an IP packet without options.
fn split(packet: &[u8]) -> Option<(IpAddr, IpAddr, &[u8])> {
    if *packet.first()? == 0x45 {
        let at = |offset: usize| Some(IpAddr::from(*packet.get(offset..)?.first_chunk::<4>()?));
        return Some((at(12)?, at(16)?, packet.get(20..)?));
    }
    let at = |offset: usize| Some(IpAddr::from(*packet.get(offset..)?.first_chunk::<16>()?));
    Some((at(8)?, at(24)?, packet.get(40..)?))
}

/// The destination of the probe that a packet refuses. A router's word does not count: it may be a firewall before a node.
fn refused(packet: &[u8], probe: &[u8]) -> Option<SocketAddr> {
    let (host, _, message) = split(packet)?;
    let (_, destination, datagram) = split(message.get(8..)?)?;
    let ([_, _, high, low, ..], payload) = datagram.split_first_chunk::<8>()?;
    let kind = if host.is_ipv4() {
        PORT_UNREACHABLE
    } else {
        PORT_UNREACHABLE_V6
    };
    (message.starts_with(&kind) && host == destination && payload.starts_with(probe))
        .then(|| SocketAddr::new(host, u16::from_be_bytes([*high, *low])))
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn a_closed_port_is_found_and_an_open_one_is_not() {
        for host in ["127.0.0.1", "::1"] {
            let open = UdpSocket::bind((host, 0)).unwrap();
            // It keeps its port, and the kernel refuses all other senders.
            let closed = UdpSocket::bind((host, 0)).unwrap();
            closed.connect((host, 9)).unwrap();
            let [open, closed] = [&open, &closed].map(|of| of.local_addr().unwrap());
            let found = among(&[closed].into(), Duration::from_secs(60));
            assert_eq!(found.unwrap(), [closed].into());
            let found = among(&[open].into(), Duration::from_millis(50));
            assert!(found.unwrap().is_empty());
        }
    }

    #[test]
    fn only_the_host_itself_can_refuse_and_only_our_probe() {
        let header = |from: u8, to: u8| [&[0x45; 12][..], &[10, 0, 0, from, 10, 0, 0, to]].concat();
        let packet = |from, code, probe: &[u8]| {
            let (icmp, udp) = ([3, code, 0, 0, 0, 0, 0, 0], [0, 1, 0, 9, 0, 0, 0, 0]);
            [&header(from, 1)[..], &icmp, &header(1, 2), &udp, probe].concat()
        };
        let whole = packet(2, 3, b"ours");
        assert_eq!(refused(&whole, b"ours"), "10.0.0.2:9".parse().ok());
        for other in [
            packet(3, 3, b"ours"),
            packet(2, 13, b"ours"),
            packet(2, 3, b"else"),
        ] {
            assert_eq!(refused(&other, b"ours"), None);
        }
        assert!((0..whole.len()).all(|bytes| refused(&whole[..bytes], b"ours").is_none()));
    }
}
