//! Adds conntrack entries for connections whose SNAT another machine has done until now.

use std::io;
use std::net::{IpAddr, SocketAddr};

use libc::NETLINK_NETFILTER;

use super::{MESSAGE_NEW, REPLY_TUPLE, STATUS, TUPLE, Translation};
use crate::NetlinkError;
use crate::raw::{self, ACK, attribute, nested};

/// Flags of a request: make a new connection, and change none that is there.
const CREATE: u16 = 0x400;
const EXCLUSIVE: u16 = 0x200;
pub(super) const FAMILY_V4: u8 = 2;
pub(super) const FAMILY_V6: u8 = 10;
const PROTOCOL_TCP: u8 = 6;
/// Types of a connection's attributes.
const DETAILS: u16 = 4;
const SOURCE: u16 = 6;
const TIMEOUT: u16 = 7;
/// Both sides have spoken, and the connection is in the kernel's table (`linux/netfilter/nf_conntrack_common.h`).
const IN_USE: u32 = 0b1110;
/// State of an established TCP connection.
const TCP_ESTABLISHED: u8 = 3;
/// The sequence numbers of this connection are not known, and it may use selective acknowledgements.
const TCP_FLAGS: u8 = 0b1010;
/// Time for the next packet of a connection. Idle ones send a sign of life every two hours, as Linux does it.
const TCP_WAIT_SECONDS: u32 = 7_500;
const UDP_WAIT_SECONDS: u32 = 120;

/// Adds conntrack entries with this SNAT. The kernel keeps those that it has already. Returns the number of new ones.
///
/// # Errors
/// The kernel refused all new ones.
pub fn put_translations(wanted: &[Translation]) -> Result<u64, NetlinkError> {
    let put = || -> io::Result<u64> {
        let socket = raw::open(NETLINK_NETFILTER)?;
        let (mut count, mut refusal) = (0, None);
        for connection in wanted {
            let flags = CREATE | EXCLUSIVE | ACK;
            match raw::ask(&socket, MESSAGE_NEW, flags, &message(connection), |_| {}) {
                Ok(()) => count += 1,
                Err(error) if error.raw_os_error() == Some(libc::EEXIST) => {}
                Err(error) => refusal = Some(error),
            }
        }
        match refusal {
            Some(error) if count == 0 => Err(error),
            _ => Ok(count),
        }
    };
    put().map_err(|error| NetlinkError::other("create conntrack entries", error))
}

fn message(connection: &Translation) -> Vec<u8> {
    let Translation {
        protocol,
        from,
        to,
        seen_as,
        ..
    } = *connection;
    // The types of the first and the last source address.
    let (family, first, last) = if seen_as.is_ipv4() {
        (FAMILY_V4, 1, 2)
    } else {
        (FAMILY_V6, 4, 5)
    };
    let is_tcp = protocol == PROTOCOL_TCP;
    let wait_seconds = if is_tcp {
        TCP_WAIT_SECONDS
    } else {
        UDP_WAIT_SECONDS
    };
    let ports = [1, 2].map(|kind| attribute(kind, &seen_as.port().to_be_bytes()));
    let [first, last] = [first, last].map(|kind| attribute(kind, &octets(seen_as.ip())));
    let mut message = vec![
        // Version and resource id are 0.
        vec![family, 0, 0, 0],
        nested(TUPLE, &tuple(from, to, protocol)),
        // The kernel itself makes the replies go to the SNAT address.
        nested(REPLY_TUPLE, &tuple(to, from, protocol)),
        attribute(STATUS, &IN_USE.to_be_bytes()),
        attribute(TIMEOUT, &wait_seconds.to_be_bytes()),
        nested(SOURCE, &[first, last, nested(3, &ports)]),
    ];
    if is_tcp {
        // Flags, and which of them to change.
        let [original, reply] = [4, 5].map(|kind| attribute(kind, &[TCP_FLAGS; 2]));
        let tcp = nested(1, &[attribute(1, &[TCP_ESTABLISHED]), original, reply]);
        message.push(nested(DETAILS, &[tcp]));
    }
    message.concat()
}

/// Returns the attributes that name one direction, as [`super::tuple`] reads them.
pub(super) fn tuple(from: SocketAddr, to: SocketAddr, protocol: u8) -> [Vec<u8>; 2] {
    let first = if from.is_ipv4() { 1 } else { 3 };
    let address = |kind, end: SocketAddr| attribute(kind, &octets(end.ip()));
    let port = |kind, end: SocketAddr| attribute(kind, &end.port().to_be_bytes());
    [
        nested(1, &[address(first, from), address(first + 1, to)]),
        nested(2, &[attribute(1, &[protocol]), port(2, from), port(3, to)]),
    ]
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::process::Command;
    use std::time::Duration;

    use super::*;
    use crate::test_support::in_own_namespace;
    use crate::translations;

    #[test]
    fn connections_of_another_machine_go_on_under_their_address_and_port() {
        in_own_namespace(async {
            for line in ["link set lo up", "address add 198.51.100.7/32 dev lo"] {
                let status = Command::new("ip").args(line.split(' ')).status();
                assert!(status.unwrap().success(), "{line}");
            }
            // Others would be translated to the same address, and to any port.
            let rules = "add table ip t; add chain ip t c { type nat hook postrouting priority 100; }; \
                add rule ip t c ip daddr 127.0.0.9 snat to 198.51.100.7 fully-random";
            assert!(Command::new("nft").arg(rules).status().unwrap().success());
            let server = UdpSocket::bind("127.0.0.9:0").unwrap();
            let client = UdpSocket::bind("127.0.0.1:0").unwrap();
            let wait = Some(Duration::from_secs(10));
            server.set_read_timeout(wait).unwrap();
            client.set_read_timeout(wait).unwrap();
            let udp = Translation {
                is_over: false,
                is_closing: false,
                protocol: 17,
                from: client.local_addr().unwrap(),
                to: server.local_addr().unwrap(),
                seen_as: "198.51.100.7:4242".parse().unwrap(),
                bytes: 0,
            };
            let tcp = Translation {
                protocol: PROTOCOL_TCP,
                ..udp
            };
            let tcp_v6 = Translation {
                protocol: PROTOCOL_TCP,
                from: "[2001:db8::4]:4000".parse().unwrap(),
                to: "[2001:db8:1::9]:443".parse().unwrap(),
                seen_as: "[2001:db8:2::7]:4242".parse().unwrap(),
                ..udp
            };
            let all = [udp, tcp, tcp_v6];
            assert_eq!(put_translations(&all).unwrap(), 3);
            assert_eq!(put_translations(&all).unwrap(), 0);
            let found = translations().unwrap();
            assert_eq!(found.len(), 3);
            assert!(all.iter().all(|one| found.contains(one)), "{found:?}");
            client.send_to(b"question", udp.to).unwrap();
            let mut buffer = [0; 16];
            let (_, seen_as) = server.recv_from(&mut buffer).unwrap();
            assert_eq!(seen_as, udp.seen_as);
            server.send_to(b"answer", seen_as).unwrap();
            let (_, answers) = client.recv_from(&mut buffer).unwrap();
            assert_eq!(answers, udp.to);
        });
    }
}
