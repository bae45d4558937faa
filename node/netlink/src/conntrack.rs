//! Conntrack entries with SNAT: events of their beginning and end, and a list of all
//! (`linux/netfilter/nfnetlink_conntrack.h`).

mod datagrams;
mod original;
mod put;

use std::io;
use std::net::{IpAddr, SocketAddr};

use libc::NETLINK_NETFILTER;
use netlink_sys::Socket;
use nix::sys::socket::{setsockopt, sockopt};

use super::NetlinkError;
use super::raw::{self, ACK, DUMP, find, number};

pub use datagrams::UdpFlows;
pub use original::{Original, Originals};
pub use put::put_translations;

/// Number of the subsystem, in the upper byte of a message's type.
const SUBSYSTEM: u16 = 1 << 8;
const MESSAGE_NEW: u16 = SUBSYSTEM;
const MESSAGE_GET: u16 = SUBSYSTEM | 1;
const MESSAGE_DELETE: u16 = SUBSYSTEM | 2;
const GROUP_NEW: u32 = 1;
const GROUP_DESTROY: u32 = 3;
/// Family, version and resource id.
const NETFILTER_BYTES: usize = 4;
/// State of a TCP connection (`linux/netfilter/nf_conntrack_tcp.h`). Higher numbers are later states.
const TCP_LAST_ACK: u8 = 6;
/// Attributes with the original and the reply direction.
const TUPLE: u16 = 1;
const REPLY_TUPLE: u16 = 2;
/// Attributes that name a connection beside its tuple: its number and its zone.
const NAMES: [u16; 2] = [12, 18];
/// Attributes with a connection's status and mark, and the bit of the status that says that it was answered.
const STATUS: u16 = 3;
const MARK: u16 = 8;
const STATUS_ANSWERED: u32 = 1 << 1;
const EVENTS_SETTING: &str = "/proc/sys/net/netfilter/nf_conntrack_events";
/// Limit of messages that wait for this process. The kernel drops further ones, and reports that.
const QUEUE_BYTES: usize = 4 << 20;
/// Limit of messages that one call reads.
const READS_MAX: usize = 10_000;
/// Buffer for an event. The kernel's have a few hundred bytes.
const EVENT_BYTES_MAX: usize = 1 << 14;

/// A connection that leaves this machine with another source address than its sender's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Translation {
    /// True if the connection has ended.
    pub is_over: bool,
    /// True for a TCP connection that both sides have closed. The kernel remembers it for a while.
    pub is_closing: bool,
    /// IP protocol number.
    pub protocol: u8,
    /// The end that has opened the connection.
    pub from: SocketAddr,
    /// The receiver.
    pub to: SocketAddr,
    /// Address and port that the receiver sees.
    pub seen_as: SocketAddr,
    /// Bytes in both directions; 0 if the kernel does not count them.
    pub bytes: u64,
}

/// A connection that the kernel tracks, with or without NAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tracked {
    /// IP protocol number.
    pub protocol: u8,
    /// The sender.
    pub from: IpAddr,
    /// The receiver.
    pub to: SocketAddr,
    /// The address that the receiver sees, if that is not the sender's own.
    pub seen_as: Option<IpAddr>,
    /// The connection's mark.
    pub mark: u32,
    /// True if the receiver has sent something.
    pub is_answered: bool,
}

/// The kernel's events of connections that begin and end from now on.
pub struct Translations(Socket);

impl Translations {
    /// Starts to listen.
    ///
    /// # Errors
    /// The kernel tracks no connections, or refuses the request.
    pub fn listen() -> Result<Self, NetlinkError> {
        // By default the kernel tells no end of a connection that began while nobody listened. All else works without this.
        let _ = std::fs::write(EVENTS_SETTING, "1");
        let open = || -> io::Result<Self> {
            let socket = Socket::new(NETLINK_NETFILTER)?;
            setsockopt(&socket, sockopt::RcvBufForce, &QUEUE_BYTES)?;
            socket.bind_auto()?;
            socket.add_membership(GROUP_NEW)?;
            socket.add_membership(GROUP_DESTROY)?;
            socket.set_nonblocking(true)?;
            Ok(Self(socket))
        };
        open().map_err(|error| NetlinkError::other("watch conntrack events", error))
    }

    /// Returns the events since the last call, and whether the kernel has dropped some.
    ///
    /// # Errors
    /// The socket is unusable.
    pub fn read(&self) -> io::Result<(Vec<Translation>, bool)> {
        let (mut found, mut is_incomplete) = (Vec::new(), false);
        // A busy gateway gets thousands a second. To ask for the length of each first would take a second call.
        let mut event = vec![0; EVENT_BYTES_MAX];
        for _ in 0..READS_MAX {
            match self.0.recv(&mut event, 0) {
                Ok(length) => {
                    raw::read(&event[..length], |kind, message| {
                        found.extend(translation(message, kind == MESSAGE_DELETE));
                    })?;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => is_incomplete = true,
                Err(error) => return Err(error),
            }
        }
        Ok((found, is_incomplete))
    }
}

/// Returns all such connections that exist now.
///
/// # Errors
/// The kernel does not list them.
pub fn translations() -> Result<Vec<Translation>, NetlinkError> {
    let mut found = Vec::new();
    let listed = list(|message| found.extend(translation(message, false)));
    listed.map_err(|error| NetlinkError::other("list conntrack entries", error))?;
    Ok(found)
}

/// Gives `note` the protocol and the ends of each flow, once as its client sees them and once as its server does.
///
/// The own end comes first, and the last argument is true for the client.
///
/// # Errors
/// The kernel does not list them.
pub fn each_flow_end(mut note: impl FnMut(u8, [SocketAddr; 2], bool)) -> Result<(), NetlinkError> {
    let listed = list(|message| {
        let all = message.get(NETFILTER_BYTES..).unwrap_or_default();
        for (kind, is_client) in [(TUPLE, true), (REPLY_TUPLE, false)] {
            if let Some((own, other, protocol)) = find(all, kind).and_then(tuple) {
                note(protocol, [own, other], is_client);
            }
        }
    });
    listed
        .map(drop)
        .map_err(|error| NetlinkError::other("list conntrack entries", error))
}

/// Makes the kernel forget the connections that `is_over` chooses. Their next packets pass the NAT rules again.
///
/// # Errors
/// The kernel refused it.
pub fn forget_connections(is_over: impl Fn(&Tracked) -> bool) -> Result<(), NetlinkError> {
    let forget = || -> io::Result<()> {
        let mut names = Vec::new();
        let socket = list(|message| {
            if tracked(message).is_some_and(|found| is_over(&found)) {
                names.extend(name(message));
            }
        })?;
        for name in names {
            match raw::ask(&socket, MESSAGE_DELETE, ACK, &name, |_| {}) {
                // It has ended meanwhile.
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
                done => done?,
            }
        }
        Ok(())
    };
    forget().map_err(|error| NetlinkError::other("delete conntrack entries", error))
}

/// Gives `note` the connections of all families. Returns the socket for further requests.
fn list(note: impl FnMut(&[u8])) -> io::Result<Socket> {
    let socket = raw::open(NETLINK_NETFILTER)?;
    raw::ask(&socket, MESSAGE_GET, DUMP, &[0; NETFILTER_BYTES], note)?;
    Ok(socket)
}

/// Returns a message with only those attributes of `message` that name its connection.
fn name(message: &[u8]) -> Option<Vec<u8>> {
    let (header, all) = message.split_at_checked(NETFILTER_BYTES)?;
    let mut name = [header, &raw::nested(TUPLE, &[find(all, TUPLE)?.to_vec()])].concat();
    let others = NAMES.map(|kind| Some(raw::attribute(kind, find(all, kind)?)));
    name.extend(others.into_iter().flatten().flatten());
    Some(name)
}

fn tracked(message: &[u8]) -> Option<Tracked> {
    let all = message.get(NETFILTER_BYTES..)?;
    let (from, to, protocol) = tuple(find(all, TUPLE)?)?;
    let (_, seen_as, _) = tuple(find(all, REPLY_TUPLE)?)?;
    let word = |kind| number(find(all, kind), u32::from_be_bytes).unwrap_or_default();
    Some(Tracked {
        protocol,
        from: from.ip(),
        to,
        seen_as: Some(seen_as.ip()).filter(|ip| *ip != from.ip()),
        mark: word(MARK),
        is_answered: word(STATUS) & STATUS_ANSWERED != 0,
    })
}

/// Returns `None` for a connection that leaves without SNAT.
fn translation(message: &[u8], is_over: bool) -> Option<Translation> {
    let all = message.get(NETFILTER_BYTES..)?;
    let (from, to, protocol) = tuple(find(all, TUPLE)?)?;
    let (_, seen_as, _) = tuple(find(all, REPLY_TUPLE)?)?;
    let bytes = |direction| number(find(find(all, direction)?, 2), u64::from_be_bytes);
    let tcp_state = || find(find(find(all, 4)?, 1)?, 1)?.first().copied();
    (seen_as.ip() != from.ip()).then(|| Translation {
        is_over,
        is_closing: tcp_state().is_some_and(|state| state >= TCP_LAST_ACK),
        protocol,
        from,
        to,
        seen_as,
        bytes: bytes(9).unwrap_or_default() + bytes(10).unwrap_or_default(),
    })
}

/// Returns source, destination and protocol. ICMP has an identifier in place of ports.
fn tuple(bytes: &[u8]) -> Option<(SocketAddr, SocketAddr, u8)> {
    let (addresses, transport) = (find(bytes, 1)?, find(bytes, 2)?);
    let address = |v4: u16, v6: u16| {
        let v4 = number::<4, _>(find(addresses, v4), IpAddr::from);
        v4.or_else(|| number::<16, _>(find(addresses, v6), IpAddr::from))
    };
    let port = |kinds: [u16; 3]| {
        let mut found = kinds.into_iter().filter_map(|kind| find(transport, kind));
        number(found.next(), u16::from_be_bytes).unwrap_or_default()
    };
    // 4 and 7: the identifiers of ICMP and ICMPv6.
    Some((
        (address(1, 3)?, port([2, 4, 7])).into(),
        (address(2, 4)?, port([3, 4, 7])).into(),
        *find(transport, 1)?.first()?,
    ))
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::time::Duration;

    use super::*;
    use crate::test_support::in_own_namespace;

    #[test]
    fn anything_may_come() {
        for length in 0..64_u8 {
            let bytes: Vec<u8> = (0..length).map(|byte| byte.wrapping_mul(37)).collect();
            let _ = raw::read(&bytes, |_, _| {});
            let _ = (translation(&bytes, false), tracked(&bytes), name(&bytes));
        }
    }

    #[test]
    fn snat_connections_are_reported_listed_and_deleted() {
        in_own_namespace(async {
            let run = |program: &str, line: &str| {
                let mut command = std::process::Command::new(program);
                assert!(command.args(line.split(' ')).status().unwrap().success());
            };
            run("ip", "link set lo up");
            run("ip", "address add 198.51.100.7/32 dev lo");
            let rules = "add table ip t; add chain ip t c { type nat hook postrouting priority 100; }; \
                add rule ip t c ip daddr 127.0.0.9 snat to 198.51.100.7";
            let mut nft = std::process::Command::new("nft");
            assert!(nft.arg(rules).status().unwrap().success());
            let listener = Translations::listen().unwrap();
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            for to in ["127.0.0.8:53", "127.0.0.9:53"] {
                socket.send_to(b"hello", to).unwrap();
            }
            let mut events = Vec::new();
            for _ in 0..100 {
                events.extend(listener.read().unwrap().0);
                if !events.is_empty() {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            for found in [events, translations().unwrap()] {
                let [one] = found[..] else {
                    panic!("{found:?}");
                };
                assert_eq!((one.from, one.protocol), (socket.local_addr().unwrap(), 17));
                assert_eq!(one.to, "127.0.0.9:53".parse().unwrap());
                assert_eq!(one.seen_as.ip(), "198.51.100.7".parse::<IpAddr>().unwrap());
                assert!(!one.is_over);
            }
            let mut ends = Vec::new();
            each_flow_end(|_, [own, other], is_client| {
                ends.push((own, other.ip().to_string(), is_client))
            })
            .unwrap();
            let server = "127.0.0.9:53".parse().unwrap();
            assert!(ends.contains(&(socket.local_addr().unwrap(), "127.0.0.9".into(), true)));
            assert!(ends.contains(&(server, "198.51.100.7".into(), false)));
            let forget = |ip: &str| {
                forget_connections(|found| found.seen_as == ip.parse().ok()).unwrap();
            };
            forget("198.51.100.8");
            assert_eq!(translations().unwrap().len(), 1);
            forget("198.51.100.7");
            assert_eq!(translations().unwrap(), []);
        });
    }
}
