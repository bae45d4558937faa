//! Packets that nftables rules give to user space: for a verdict (`queue`), or as a copy (`log group`).
//!
//! Numbers are those of `linux/netfilter/nfnetlink_queue.h` and `nfnetlink_log.h`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;

use libc::NETLINK_NETFILTER;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::SockRef;
use tokio::net::UdpSocket;

use super::raw::{self, attribute, find};

const QUEUE_VERDICT: u16 = 0x301;
const QUEUE_CONFIG: u16 = 0x302;
const QUEUE_VERDICT_BATCH: u16 = 0x303;
const LOG_CONFIG: u16 = 0x401;
/// The kernel copies the first 80 bytes of each packet: the range, `COPY_PACKET`, and padding.
const COPY_HEADERS: [u8; 6] = [0, 0, 0, 80, 2, 0];
const MESSAGE_BYTES_MAX: usize = 1_024;
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// The start of an IP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headers {
    /// The port is 0 if the packet has none.
    pub source: SocketAddr,
    /// The same.
    pub destination: SocketAddr,
    /// An IPv6 extension header counts as a protocol.
    pub protocol: u8,
    /// TCP's flags, or ICMP's type.
    pub flags_or_type: u8,
    /// Of the whole packet.
    pub length_bytes: u32,
}

impl Headers {
    /// `None` if it is no IP packet, or is cut off.
    #[must_use]
    pub fn read(packet: &[u8]) -> Option<Self> {
        fn at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
            bytes.get(offset..)?.first_chunk().copied()
        }
        let word = |offset: usize| at(packet, offset).map(u16::from_be_bytes);
        let first = *packet.first()?;
        let (ends, protocol, length_bytes, transport) = match first >> 4 {
            4 => (
                [at::<4>(packet, 12)?, at(packet, 16)?].map(IpAddr::from),
                *packet.get(9)?,
                u32::from(word(2)?),
                // Later fragments have no transport header.
                (word(6)? & 0x1fff == 0).then_some(usize::from(first & 0xf) * 4),
            ),
            6 => (
                [at::<16>(packet, 8)?, at(packet, 24)?].map(IpAddr::from),
                *packet.get(6)?,
                u32::from(word(4)?) + 40,
                Some(40),
            ),
            _ => return None,
        };
        let (ports, flags_or_type) = match (i32::from(protocol), transport) {
            (libc::IPPROTO_TCP, Some(at)) => ([word(at)?, word(at + 2)?], *packet.get(at + 13)?),
            (libc::IPPROTO_UDP | libc::IPPROTO_SCTP, Some(at)) => ([word(at)?, word(at + 2)?], 0),
            (libc::IPPROTO_ICMP | libc::IPPROTO_ICMPV6, Some(at)) => ([0; 2], *packet.get(at)?),
            _ => ([0; 2], 0),
        };
        Some(Self {
            source: SocketAddr::new(ends[0], ports[0]),
            destination: SocketAddr::new(ends[1], ports[1]),
            protocol,
            flags_or_type,
            length_bytes,
        })
    }
}

/// A netlink socket that is bound to one queue or group. tokio's type works for any connected datagram socket.
struct Bound(UdpSocket, u16);

fn body(number: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    let [high, low] = number.to_be_bytes();
    [vec![0, 0, high, low], attributes.concat()].concat()
}

impl Bound {
    fn open(kind: u16, number: u16, attributes: &[Vec<u8>]) -> io::Result<Self> {
        let socket = raw::open(NETLINK_NETFILTER)?;
        socket.set_no_enobufs(true)?;
        setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)
            .or_else(|_| setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES))?;
        raw::ask(&socket, kind, raw::ACK, &body(number, attributes), |_| {})?;
        socket.set_nonblocking(true)?;
        let socket = UdpSocket::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        Ok(Self(socket, number))
    }

    /// The kernel handles it within the call.
    fn tell(&self, kind: u16, attributes: &[Vec<u8>]) -> io::Result<()> {
        let request = raw::request(kind, 0, &body(self.1, attributes))?;
        SockRef::from(&self.0).send(&request).map(drop)
    }

    /// Waits for a message whose attributes `read` understands.
    async fn next<T>(&self, read: fn(&[u8]) -> Option<T>) -> io::Result<T> {
        let mut datagram = [0; MESSAGE_BYTES_MAX];
        loop {
            let length = self.0.recv(&mut datagram).await?;
            let mut found = None;
            // An error is about the verdict for a packet that is gone.
            let _ = raw::read(&datagram[..length], |_, body| {
                found = body.get(4..).and_then(read)
            });
            if let Some(found) = found {
                return Ok(found);
            }
        }
    }
}

/// A packet that waits for its verdict.
#[derive(Clone, Copy, Debug)]
pub struct Queued {
    /// Its number in the queue.
    pub id: u32,
    /// Its mark.
    pub mark: u32,
    /// `None` if they are malformed.
    pub headers: Option<Headers>,
}

/// The reader of a netfilter queue. Packets that find the queue full pass.
pub struct PacketQueue(Bound);

impl PacketQueue {
    /// Binds a queue in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Another socket has it, or the kernel lacks `nfnetlink_queue`.
    pub fn bind(number: u16, packets_max: u32) -> io::Result<Self> {
        /// `FAIL_OPEN`, and `GSO`, which leaves checksums alone.
        const FLAGS: [u8; 4] = 5_u32.to_be_bytes();
        // `CMD` (bind), `PARAMS`, `QUEUE_MAXLEN`, `MASK`, `FLAGS`.
        let settings = [
            attribute(1, &[1, 0, 0, 0]),
            attribute(2, &COPY_HEADERS[..5]),
            attribute(3, &packets_max.to_be_bytes()),
            attribute(4, &FLAGS),
            attribute(5, &FLAGS),
        ];
        Bound::open(QUEUE_CONFIG, number, &settings).map(Self)
    }

    /// Waits for the next packet.
    ///
    /// # Errors
    /// The socket has failed.
    pub async fn receive(&self) -> io::Result<Queued> {
        // `PACKET_HDR`, `MARK`, `PAYLOAD`.
        fn read(all: &[u8]) -> Option<Queued> {
            Some(Queued {
                id: u32::from_be_bytes(*find(all, 1)?.first_chunk()?),
                mark: raw::number(find(all, 3), u32::from_be_bytes).unwrap_or(0),
                headers: find(all, 10).and_then(Headers::read),
            })
        }
        self.0.next(read).await
    }

    /// Lets a packet go on with this mark, or drops it for `None`.
    ///
    /// # Errors
    /// The socket has failed.
    pub fn decide(&self, id: u32, mark: Option<u32>) -> io::Result<()> {
        let marked = attribute(3, &mark.unwrap_or(0).to_be_bytes());
        self.0
            .tell(QUEUE_VERDICT, &[verdict(mark.is_some(), id), marked])
    }

    /// Lets all present and future packets pass. Closing the socket would drop those that wait. `recent` is the ID of a recent one.
    ///
    /// # Errors
    /// The socket has failed.
    pub fn release(&self, recent: u32) -> io::Result<()> {
        self.0.tell(QUEUE_CONFIG, &[attribute(3, &[0; 4])])?;
        // IDs wrap, so the kernel compares them by their distance.
        self.0.tell(
            QUEUE_VERDICT_BATCH,
            &[verdict(true, recent.wrapping_add(1 << 30))],
        )
    }
}

fn verdict(passes: bool, id: u32) -> Vec<u8> {
    attribute(2, &[u32::from(passes), id].map(u32::to_be_bytes).concat())
}

/// A packet that a rule has logged.
#[derive(Clone, Debug)]
pub struct Logged {
    /// That of the rule.
    pub prefix: String,
    /// The host has sent it.
    pub is_output: bool,
    /// Its start.
    pub headers: Headers,
}

/// The reader of a netfilter log group.
pub struct PacketLog(Bound);

impl PacketLog {
    /// Binds a group in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Another socket has it, or the kernel lacks `nfnetlink_log`.
    pub fn bind(group: u16) -> io::Result<Self> {
        // `CMD` (bind), `MODE`, `QTHRESH`: each packet has a datagram of its own.
        let settings = [
            attribute(1, &[1]),
            attribute(2, &COPY_HEADERS),
            attribute(5, &1_u32.to_be_bytes()),
        ];
        Bound::open(LOG_CONFIG, group, &settings).map(Self)
    }

    /// Waits for the next packet.
    ///
    /// # Errors
    /// The socket has failed.
    pub async fn receive(&self) -> io::Result<Logged> {
        // `PREFIX`, `PACKET_HDR`, `PAYLOAD`.
        fn read(all: &[u8]) -> Option<Logged> {
            Some(Logged {
                prefix: String::from_utf8_lossy(find(all, 10)?.strip_suffix(&[0])?).into_owned(),
                is_output: i32::from(*find(all, 1)?.get(2)?) == libc::NF_INET_LOCAL_OUT,
                headers: Headers::read(find(all, 9)?)?,
            })
        }
        self.0.next(read).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_read_behind_options_and_never_from_a_cut_or_later_fragment() {
        let mut packet = vec![0x46, 0, 0, 44, 0, 0, 0x40, 0, 64, 6, 0, 0];
        packet.extend([10, 0, 0, 1, 10, 0, 0, 2, 1, 1, 1, 1]);
        packet.extend([1, 0, 0, 80, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 2]);
        let read = Headers::read(&packet).unwrap();
        assert_eq!(
            format!(
                "{} {} {}",
                read.source, read.destination, read.flags_or_type
            ),
            "10.0.0.1:256 10.0.0.2:80 2"
        );
        for at in 0..packet.len() {
            assert_eq!(Headers::read(&packet[..at]), None);
        }
        packet[7] = 1;
        assert_eq!(Headers::read(&packet).unwrap().destination.port(), 0);
    }
}
