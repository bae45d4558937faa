//! Echo requests of a given size that must not be fragmented, and their answers (ICMP, RFC 792; ICMPv6, RFC 4443).
#![expect(unsafe_code, reason = "socket options that no safe wrapper knows")]

pub mod ask;
mod hear;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, Type};
use tokio::net::UdpSocket;

pub use hear::Heard;

const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
const ECHO_REQUEST_V6: u8 = 128;
const ECHO_REPLY_V6: u8 = 129;
const IPV4_BYTES: usize = 20;
const IPV6_BYTES: usize = 40;
/// Type, code, checksum, identifier and sequence number, followed by the token.
const HEADER_BYTES: usize = 16;
const ID_OFFSET: u32 = 4;
// linux/icmp.h and linux/icmpv6.h
const ICMP_FILTER: libc::c_int = 1;
const ICMPV6_FILTER: libc::c_int = 1;
const SOL_RAW: libc::c_int = 255;

/// Identifies our requests, so that answers to other programs are not taken for ours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asker {
    /// Identifier of the messages.
    pub id: u16,
    /// Random bytes in every request, repeated in its answer.
    pub token: [u8; 8],
}

impl Asker {
    /// Returns an asker that no other program has.
    #[must_use]
    pub fn random() -> Self {
        Self {
            id: rand::random(),
            token: rand::random(),
        }
    }
}

/// A raw socket for echo requests of one family.
#[derive(Debug)]
pub struct EchoSocket {
    /// A raw one. Its datagrams are sent and received like those of UDP.
    socket: UdpSocket,
    v6: bool,
}

fn set_option<T>(fd: &impl AsRawFd, level: i32, name: i32, value: &T) -> io::Result<()> {
    let length = libc::socklen_t::try_from(size_of::<T>()).map_err(io::Error::other)?;
    let value = std::ptr::from_ref(value).cast();
    // SAFETY: the descriptor is open, and the length is that of the value.
    let status = unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, value, length) };
    nix::errno::Errno::result(status)?;
    Ok(())
}

impl EchoSocket {
    /// Opens the socket. Its packets carry `mark`, are never fragmented, and ignore the MTUs of routes.
    pub fn open(v6: bool, mark: u32) -> io::Result<Self> {
        let answer = if v6 { ECHO_REPLY_V6 } else { ECHO_REPLY };
        Self::open_for(v6, mark, &[answer])
    }

    /// Opens a socket like [`Self::open`] that also hears refusals.
    pub fn open_for_pods(v6: bool, mark: u32) -> io::Result<Self> {
        let kinds = if v6 {
            [ECHO_REPLY_V6, hear::UNREACHABLE_V6]
        } else {
            [ECHO_REPLY, hear::UNREACHABLE]
        };
        Self::open_for(v6, mark, &kinds)
    }

    /// Opens a socket that receives only messages of the types `kinds`.
    fn open_for(v6: bool, mark: u32, kinds: &[u8]) -> io::Result<Self> {
        let fd = match v6 {
            true => Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?,
            false => Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?,
        };
        fd.set_nonblocking(true)?;
        fd.set_mark(mark)?;
        // Each bit that is set blocks a message type.
        if v6 {
            let probe = libc::IPV6_PMTUDISC_PROBE;
            set_option(&fd, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, &probe)?;
            let mut filter = [u32::MAX; 8];
            for kind in kinds {
                if let Some(word) = filter.get_mut(usize::from(kind / 32)) {
                    *word &= !(1 << (kind % 32));
                }
            }
            set_option(&fd, libc::IPPROTO_ICMPV6, ICMPV6_FILTER, &filter)?;
        } else {
            let probe = libc::IP_PMTUDISC_PROBE;
            set_option(&fd, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &probe)?;
            let wanted = kinds.iter().fold(0, |bits, kind| bits | (1_u32 << kind));
            set_option(&fd, SOL_RAW, ICMP_FILTER, &!wanted)?;
        }
        let socket = UdpSocket::from_std(fd.into())?;
        Ok(Self { socket, v6 })
    }

    /// Lets the kernel drop what does not answer `asker`. It shows each raw socket all replies, also those to our other probes.
    pub fn hear_only(&self, asker: Asker) -> io::Result<()> {
        // An IPv4 packet begins with its IP header: `ldxb 4*([0]&0xf)`. An IPv6 packet comes without: `ldx #0`.
        let find_icmp = if self.v6 { 0x01 } else { 0xb1 };
        let (ldh_x, jeq, ret) = (0x48, 0x15, 0x06);
        SockRef::from(&self.socket).attach_filter(&[
            SockFilter::new(find_icmp, 0, 0, 0),
            SockFilter::new(ldh_x, 0, 0, ID_OFFSET),
            SockFilter::new(jeq, 0, 1, asker.id.into()),
            SockFilter::new(ret, 0, 0, u32::MAX),
            SockFilter::new(ret, 0, 0, 0),
        ])
    }

    /// Makes all further requests leave by one device, whatever the routes say. Answers may come by any.
    pub fn leave_by(&self, device: u32) -> io::Result<()> {
        let (level, name) = match self.v6 {
            true => (libc::IPPROTO_IPV6, libc::IPV6_UNICAST_IF),
            false => (libc::IPPROTO_IP, libc::IP_UNICAST_IF),
        };
        set_option(&self.socket, level, name, &device.to_be())
    }

    /// Sends a request of `size_bytes`, IP header included.
    pub fn send(&self, to: IpAddr, size_bytes: u16, asker: Asker, sequence: u16) -> io::Result<()> {
        let message = request(self.v6, size_bytes, asker, sequence);
        SockRef::from(&self.socket).send_to(&message, &SocketAddr::new(to, 0).into())?;
        Ok(())
    }

    /// Waits for an answer to one of our requests. Returns its sequence number.
    pub async fn answer(&self, asker: Asker) -> io::Result<u16> {
        Ok(self.hear(asker).await?.sequence)
    }
}

/// Builds an echo request. The kernel adds the IP header, and for IPv6 the checksum.
fn request(v6: bool, size_bytes: u16, asker: Asker, sequence: u16) -> Vec<u8> {
    let (kind, ip_bytes) = if v6 {
        (ECHO_REQUEST_V6, IPV6_BYTES)
    } else {
        (ECHO_REQUEST, IPV4_BYTES)
    };
    let length = usize::from(size_bytes)
        .saturating_sub(ip_bytes)
        .max(HEADER_BYTES);
    let mut message = Vec::with_capacity(length);
    message.extend([kind, 0, 0, 0]);
    message.extend(asker.id.to_be_bytes());
    message.extend(sequence.to_be_bytes());
    message.extend(asker.token);
    if !v6 {
        // The remaining bytes are zeros and do not change the sum.
        let sum = checksum(&message).to_be_bytes();
        message.splice(2..4, sum);
    }
    message.resize(length, 0);
    message
}

/// Computes the Internet checksum (RFC 1071) of an even number of bytes.
#[must_use]
pub fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.as_chunks::<2>().0.iter();
    let mut sum: u32 = words.map(|word| u32::from(u16::from_be_bytes(*word))).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).unwrap_or_default()
}

/// IPv4 packets include their header, IPv6 packets do not.
fn icmp_message(v6: bool, packet: &[u8]) -> Option<&[u8]> {
    let header_words = if v6 { 0 } else { packet.first()? & 0xf };
    packet.get(usize::from(header_words) * 4..)
}

/// Returns the sequence number if the packet answers `asker`.
fn answered(v6: bool, packet: &[u8], asker: Asker) -> Option<u16> {
    let message = icmp_message(v6, packet)?;
    let wanted = if v6 { ECHO_REPLY_V6 } else { ECHO_REPLY };
    let head: &[u8; HEADER_BYTES] = message.first_chunk()?;
    let [kind, code, _, _, id0, id1, s0, s1, token @ ..] = *head;
    let is_ours =
        kind == wanted && code == 0 && [id0, id1] == asker.id.to_be_bytes() && token == asker.token;
    is_ours.then(|| u16::from_be_bytes([s0, s1]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASKER: Asker = Asker {
        id: 0x1234,
        token: *b"whoasked",
    };

    fn answer_to(v6: bool, size_bytes: u16) -> Vec<u8> {
        let mut message = request(v6, size_bytes, ASKER, 0x0102);
        message[0] = if v6 { ECHO_REPLY_V6 } else { ECHO_REPLY };
        if v6 {
            message
        } else {
            [&[0x45][..], &[0; 19], &message].concat()
        }
    }

    #[test]
    fn a_request_has_the_size_that_is_asked_for_and_a_right_checksum() {
        for size in [128, 1_280, 1_391] {
            let message = request(false, size, ASKER, 7);
            assert_eq!(message.len() + IPV4_BYTES, usize::from(size));
            let mut even = message.clone();
            even.resize(message.len().next_multiple_of(2), 0);
            assert_eq!(checksum(&even), 0);
            let message = request(true, size, ASKER, 7);
            assert_eq!(message.len() + IPV6_BYTES, usize::from(size));
        }
    }

    #[test]
    fn the_kernel_keeps_replies_to_others_from_a_socket() {
        crate::netlink::test_support::in_own_namespace(async {
            let mut ip = std::process::Command::new("ip");
            assert!(
                ip.args(["link", "set", "lo", "up"])
                    .status()
                    .unwrap()
                    .success()
            );
            for to in ["127.0.0.1", "::1"].map(|ip| ip.parse::<IpAddr>().unwrap()) {
                let socket = EchoSocket::open(to.is_ipv6(), 0).unwrap();
                socket.hear_only(ASKER).unwrap();
                socket.send(to, 128, Asker { id: 1, ..ASKER }, 1).unwrap();
                socket.send(to, 128, ASKER, 2).unwrap();
                let mut first = [0; 128];
                socket.socket.recv_from(&mut first).await.unwrap();
                assert_eq!(answered(to.is_ipv6(), &first, ASKER), Some(2));
            }
        });
    }

    #[test]
    fn only_answers_to_ourselves_are_taken() {
        for v6 in [false, true] {
            let answer = answer_to(v6, 200);
            assert_eq!(answered(v6, &answer, ASKER), Some(0x0102));
            let other = Asker {
                token: *b"somebody",
                ..ASKER
            };
            assert_eq!(answered(v6, &answer, other), None);
            let other = Asker { id: 1, ..ASKER };
            assert_eq!(answered(v6, &answer, other), None);
            for length in 0..36 {
                let cut = &answer[..length];
                let whole = if v6 {
                    HEADER_BYTES
                } else {
                    IPV4_BYTES + HEADER_BYTES
                };
                assert_eq!(answered(v6, cut, ASKER).is_some(), length >= whole);
            }
            let mut request = answer;
            request[if v6 { 0 } else { 20 }] = if v6 { ECHO_REQUEST_V6 } else { ECHO_REQUEST };
            assert_eq!(answered(v6, &request, ASKER), None);
        }
    }
}
