//! The kernel's list of sockets (`sock_diag(7)`), for the namespace in which it was opened.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use libc::NETLINK_SOCK_DIAG;
use netlink_sys::Socket;
use nix::sched::{CloneFlags, setns};

use super::raw::{self, ACK, DUMP, too_short};

// linux/sock_diag.h
const BY_FAMILY: u16 = 20;
const DESTROY: u16 = 21;
// linux/inet_diag.h
/// State of connected UDP sockets, and of established TCP connections.
const STATE_ESTABLISHED: u32 = 1;
const STATE_SYN_SENT: u32 = 2;
/// States of TCP sockets that can wait for the other end, as bits: established, FIN-WAIT-1 and -2, CLOSE-WAIT.
const STATES_OPEN: u32 = 1 << STATE_ESTABLISHED | 1 << 4 | 1 << 5 | 1 << 8;
/// The same with handshakes and last segments: SYN-SENT, SYN-RECEIVED, LAST-ACK, CLOSING.
const STATES_ALIVE: u32 = STATES_OPEN | 1 << STATE_SYN_SENT | 1 << 3 | 1 << 9 | 1 << 11;
/// State of TCP sockets that accept connections.
const STATE_LISTENS: u32 = 10;

/// IP protocol number of TCP.
pub const TCP: u8 = 6;
/// IP protocol number of UDP.
pub const UDP: u8 = 17;
// linux/socket.h
const FAMILY_V4: u8 = 2;
const FAMILY_V6: u8 = 10;

const ID_BYTES: usize = 48;
/// Offsets in the id.
const OWN_ADDRESS_AT: usize = 4;
const PEER_ADDRESS_AT: usize = 20;
const DEVICE_AT: usize = 36;
const COOKIE_AT: usize = 40;
/// Offset in an answer: after family and state, the id and the expiry.
const RECEIVE_QUEUE_AT: usize = 4 + ID_BYTES + 4;
const SEND_QUEUE_AT: usize = RECEIVE_QUEUE_AT + 4;
/// `INET_DIAG_INFO`, the attribute with a `tcp_info`.
const INFO: u16 = 2;
/// Offset in a request of the bits that ask for attributes.
const EXTENSIONS_AT: usize = 2;
/// Offsets of `tcpi_retransmits`, `tcpi_last_data_sent`, `tcpi_last_data_recv` and `tcpi_last_ack_recv` (linux/tcp.h).
const TIMEOUTS_AT: usize = 2;
const DATA_SENT_AT: usize = 44;
const DATA_RECEIVED_AT: usize = 52;
const ACK_RECEIVED_AT: usize = 56;
/// Offsets of `tcpi_bytes_acked`, `tcpi_notsent_bytes`, `tcpi_bytes_sent` and `tcpi_bytes_retrans`.
const BYTES_ACKED_AT: usize = 120;
const BYTES_UNSENT_AT: usize = 144;
const BYTES_SENT_AT: usize = 200;
const BYTES_RETRANSMITTED_AT: usize = 208;
/// Retransmission timeouts in a row that a pause of five seconds causes.
const TIMEOUTS_MAX: u8 = 4;
/// Stands for any cookie.
const NO_COOKIE: [u8; 8] = [0xff; 8];

/// Identifies a socket as the kernel does: both ports, both addresses, device, cookie.
type SocketId = [u8; ID_BYTES];

/// A connected socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectedSocket {
    family: u8,
    protocol: u8,
    id: SocketId,
    /// Identifies the socket for as long as it exists.
    pub cookie: u64,
    /// Its `SO_MARK`.
    pub mark: u32,
    /// Time since a TCP socket has last received new data, or an acknowledgement of its own.
    pub quiet_ms: Option<u32>,
    /// True if its counters show that a listener has made it; see [`is_passive`].
    is_passive: bool,
}

/// A TCP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpConnection {
    /// The end in this namespace.
    pub own: SocketAddr,
    /// The other end.
    pub other: SocketAddr,
    /// True if the other end began the connection.
    pub is_accepted: bool,
}

impl ConnectedSocket {
    /// Returns its own end, and the other one.
    #[must_use]
    pub fn ends(&self) -> Option<(SocketAddr, SocketAddr)> {
        self.end(0, OWN_ADDRESS_AT)
            .zip(self.end(2, PEER_ADDRESS_AT))
    }

    /// Returns one end. IPv4 connections of IPv6 sockets have mapped addresses.
    fn end(&self, port_at: usize, address_at: usize) -> Option<SocketAddr> {
        let port = u16::from_be_bytes(*self.id.get(port_at..)?.first_chunk()?);
        let bytes = self.id.get(address_at..)?;
        let ip = match self.family {
            FAMILY_V4 => IpAddr::from(*bytes.first_chunk::<4>()?),
            _ => IpAddr::from(*bytes.first_chunk::<16>()?),
        };
        Some(SocketAddr::new(ip, port))
    }
}

/// The sockets of one namespace.
pub struct SocketTable {
    socket: Socket,
}

impl SocketTable {
    /// Opens the list of the calling thread's namespace.
    ///
    /// # Errors
    /// The kernel gives no such socket.
    pub fn open() -> io::Result<Self> {
        let socket = raw::open(NETLINK_SOCK_DIAG)?;
        // The kernel answers before a request returns, so reading never has to wait.
        socket.set_nonblocking(true)?;
        Ok(Self { socket })
    }

    /// Opens the list of another namespace.
    ///
    /// # Errors
    /// The namespace cannot be entered, or the kernel gives no such socket.
    pub fn open_in(namespace: &OwnedFd) -> io::Result<Self> {
        let open = || {
            setns(namespace, CloneFlags::CLONE_NEWNET)?;
            Self::open()
        };
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, open)?;
            thread
                .join()
                .map_err(|_| io::Error::other("the thread inside the namespace has panicked"))?
        })
    }

    /// Returns the length of the queue of the program that serves this address: connections, or bytes of datagrams.
    /// Returns `None` if no program has the port.
    ///
    /// # Errors
    /// The kernel gives no answer.
    pub fn waiting(&self, protocol: u8, address: SocketAddr) -> io::Result<Option<u32>> {
        let body = request(
            family(address.ip()),
            protocol,
            u32::MAX,
            &receiver(protocol, address),
        );
        match self.ask(BY_FAMILY, 0, &body) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Err(_) if protocol == UDP => self.waiting_at_device(address),
            Err(_) => Ok(None),
            Ok(answers) => {
                let answer = answers.first().map(Vec::as_slice).unwrap_or_default();
                if protocol == TCP {
                    return self.longest_queue(answer).map(Some);
                }
                queue(answer).map(Some)
            }
        }
    }

    /// Returns the longest queue of all listening sockets that share the port. The kernel distributes connections among
    /// them, even to one whose program hangs.
    fn longest_queue(&self, listener: &[u8]) -> io::Result<u32> {
        let mut longest = queue(listener)?;
        let (Some(family), Some(own)) = (listener.first(), own_end(listener)) else {
            return Err(too_short());
        };
        let mut id = [0; ID_BYTES];
        if let Some(port) = id.first_chunk_mut() {
            *port = own.0;
        }
        let body = request(*family, TCP, 1 << STATE_LISTENS, &id);
        for answer in self.ask(BY_FAMILY, DUMP, &body)? {
            if own_end(&answer) == Some(own) {
                longest = longest.max(queue(&answer)?);
            }
        }
        Ok(longest)
    }

    /// Returns the cookies of all sockets that are connected or connecting.
    ///
    /// # Errors
    /// The kernel gives no answer.
    pub fn cookies(&self) -> io::Result<Vec<u64>> {
        let states = !(1 << STATE_LISTENS);
        let all = [self.list(TCP, states)?, self.list(UDP, states)?];
        Ok(all.iter().flatten().map(|socket| socket.cookie).collect())
    }

    /// Like [`Self::waiting`], for UDP sockets that are bound to a device. The kernel finds them only in its list. If
    /// it cannot show UDP sockets at all (`CONFIG_INET_UDP_DIAG`), the first request finds nothing, but the list is an
    /// error.
    fn waiting_at_device(&self, address: SocketAddr) -> io::Result<Option<u32>> {
        // In the list a socket's own end comes first, as for TCP.
        let wanted = receiver(TCP, address);
        let body = request(family(address.ip()), UDP, u32::MAX, &wanted);
        let answers = self.ask(BY_FAMILY, DUMP, &body)?;
        let is_any = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
        let takes = |answer: &&Vec<u8>| {
            let id = answer.get(4..).unwrap_or_default();
            let own = id.get(OWN_ADDRESS_AT..PEER_ADDRESS_AT);
            let device = id.get(DEVICE_AT..COOKIE_AT);
            device.is_some_and(|device| !is_any(device))
                && (own.is_some_and(is_any) || own == wanted.get(OWN_ADDRESS_AT..PEER_ADDRESS_AT))
        };
        let found = answers.iter().find(takes);
        found.map(|answer| queue(answer)).transpose()
    }

    /// Returns all connected UDP sockets.
    ///
    /// # Errors
    /// The kernel gives no answer.
    pub fn connected_udp(&self) -> io::Result<Vec<ConnectedSocket>> {
        self.list(UDP, 1 << STATE_ESTABLISHED)
    }

    /// Returns all TCP sockets that are established or half-closed.
    ///
    /// # Errors
    /// The kernel gives no answer.
    pub fn connected_tcp(&self) -> io::Result<Vec<ConnectedSocket>> {
        self.list(TCP, STATES_OPEN)
    }

    /// Returns those of [`Self::connected_tcp`], and the sockets whose SYN has no answer yet.
    ///
    /// # Errors
    /// The kernel gives no answer.
    pub fn connected_or_connecting_tcp(&self) -> io::Result<Vec<ConnectedSocket>> {
        self.list(TCP, STATES_OPEN | 1 << STATE_SYN_SENT)
    }

    /// Returns all TCP connections that may still exchange packets.
    ///
    /// # Errors
    /// The kernel gives no answer.
    pub fn tcp_connections(&self) -> io::Result<Vec<TcpConnection>> {
        let own = |socket: &ConnectedSocket| socket.end(0, OWN_ADDRESS_AT);
        let listeners = self.list(TCP, 1 << STATE_LISTENS)?;
        let ports: HashSet<u16> = listeners
            .iter()
            .filter_map(own)
            .map(|end| end.port())
            .collect();
        let connection = |socket: &ConnectedSocket| {
            let own = own(socket)?;
            Some(TcpConnection {
                own,
                other: socket.end(2, PEER_ADDRESS_AT)?,
                is_accepted: socket.is_passive || ports.contains(&own.port()),
            })
        };
        let alive = self.list(TCP, STATES_ALIVE)?;
        Ok(alive.iter().filter_map(connection).collect())
    }

    fn list(&self, protocol: u8, states: u32) -> io::Result<Vec<ConnectedSocket>> {
        let mut found = Vec::new();
        for family in [FAMILY_V4, FAMILY_V6] {
            let mut body = request(family, protocol, states, &[0; ID_BYTES]);
            if matches!(states, STATES_OPEN | STATES_ALIVE) {
                body[EXTENSIONS_AT] = 1 << (INFO - 1);
            }
            let answers = self.ask(BY_FAMILY, DUMP, &body)?;
            found.extend(
                answers
                    .iter()
                    .filter_map(|answer| connected(protocol, answer)),
            );
        }
        Ok(found)
    }

    /// Ends a connected socket. Its program gets errors until it connects again, the first one `ECONNABORTED` if it
    /// waits for an answer. It is no error if the socket is gone.
    ///
    /// # Errors
    /// The kernel cannot do that (`CONFIG_INET_DIAG_DESTROY`).
    pub fn end(&self, socket: &ConnectedSocket) -> io::Result<()> {
        let body = request(socket.family, socket.protocol, u32::MAX, &socket.id);
        match self.ask(DESTROY, ACK, &body) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Sends a request. Returns the answers without their headers.
    fn ask(&self, kind: u16, flags: u16, body: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let mut answers = Vec::new();
        let note = |answer: &[u8]| answers.push(answer.to_vec());
        raw::ask(&self.socket, kind, flags, body, note)?;
        Ok(answers)
    }
}

/// Returns the length of the queue in an answer.
fn queue(answer: &[u8]) -> io::Result<u32> {
    let queue = answer.get(RECEIVE_QUEUE_AT..);
    let queue = queue.and_then(<[u8]>::first_chunk).ok_or_else(too_short)?;
    Ok(u32::from_ne_bytes(*queue))
}

/// Returns port and address of a socket's own end in an answer.
fn own_end(answer: &[u8]) -> Option<([u8; 2], [u8; 16])> {
    let id = answer.get(4..)?;
    let address = id.get(OWN_ADDRESS_AT..)?.first_chunk()?;
    Some((*id.first_chunk()?, *address))
}

const fn family(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(_) => FAMILY_V4,
        IpAddr::V6(_) => FAMILY_V6,
    }
}

fn request(family: u8, protocol: u8, states: u32, id: &SocketId) -> Vec<u8> {
    let mut body = vec![family, protocol, 0, 0];
    body.extend(states.to_ne_bytes());
    body.extend(id);
    body
}

/// Returns the id of the socket that receives packets to `address`. For TCP, the address is the socket's own end. For
/// UDP, the kernel expects both ends swapped.
fn receiver(protocol: u8, address: SocketAddr) -> SocketId {
    let mut id = [0; ID_BYTES];
    let (port_at, address_at) = if protocol == UDP {
        (2, PEER_ADDRESS_AT)
    } else {
        (0, OWN_ADDRESS_AT)
    };
    let mut put = |at: usize, bytes: &[u8]| {
        if let Some(place) = id.get_mut(at..at + bytes.len()) {
            place.copy_from_slice(bytes);
        }
    };
    put(port_at, &address.port().to_be_bytes());
    match address.ip() {
        IpAddr::V4(ip) => put(address_at, &ip.octets()),
        IpAddr::V6(ip) => put(address_at, &ip.octets()),
    }
    put(COOKIE_AT, &NO_COOKIE);
    id
}

/// Reads [`ConnectedSocket::quiet_ms`] from a `tcp_info`.
fn quiet_ms(info: &[u8]) -> Option<u32> {
    let age_ms = |at| raw::number(info.get(at..at + 4), u32::from_ne_bytes);
    let received_ms = age_ms(DATA_RECEIVED_AT)?;
    if *info.get(TIMEOUTS_AT)? > TIMEOUTS_MAX {
        return Some(received_ms);
    }
    // A host that no longer receives keeps retransmitting, and each such segment repeats an old acknowledgement.
    let acknowledged_ms = age_ms(ACK_RECEIVED_AT)?.max(age_ms(DATA_SENT_AT)?);
    Some(received_ms.min(acknowledged_ms))
}

/// Recognises an accepted socket whose listener may be closed by now. Linux counts the SYN among the bytes of a connecting socket only.
///
/// An own FIN counts too, and a write or an acknowledgement between the two readings may hide an accepted socket.
fn is_passive(answer: &[u8], info: &[u8]) -> Option<bool> {
    let word = |bytes: &[u8], at: usize| raw::number(bytes.get(at..at + 4), u32::from_ne_bytes);
    let count = |at: usize| Some(u64::from_ne_bytes(*info.get(at..)?.first_chunk()?));
    let in_flight = word(answer, SEND_QUEUE_AT)?.checked_sub(word(info, BYTES_UNSENT_AT)?)?;
    let data = count(BYTES_SENT_AT)?.checked_sub(count(BYTES_RETRANSMITTED_AT)?)?;
    Some(count(BYTES_ACKED_AT)?.checked_add(in_flight.into())? == data)
}

/// Parses an answer.
fn connected(protocol: u8, answer: &[u8]) -> Option<ConnectedSocket> {
    let id: SocketId = *answer.get(4..)?.first_chunk()?;
    // `INET_DIAG_MARK`, behind the `inet_diag_msg`.
    let mark = answer.get(72..).and_then(|all| crate::raw::find(all, 15));
    let info = answer.get(72..).and_then(|all| raw::find(all, INFO));
    Some(ConnectedSocket {
        quiet_ms: info.and_then(quiet_ms),
        is_passive: info.and_then(|info| is_passive(answer, info)) == Some(true),
        mark: crate::raw::number(mark, u32::from_ne_bytes).unwrap_or(0),
        family: *answer.first()?,
        protocol,
        id,
        // The cookie consists of two words, the lower one first.
        cookie: {
            let (low, high) = id.get(COOKIE_AT..)?.split_at_checked(4)?;
            let word = |bytes: &[u8]| bytes.first_chunk().map(|word| u32::from_ne_bytes(*word));
            u64::from(word(high)?) << 32 | u64::from(word(low)?)
        },
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    #[test]
    fn what_waits_for_a_program_is_counted_for_both_protocols_and_families() {
        let table = SocketTable::open().unwrap();
        for host in ["127.0.0.1", "::1"] {
            let Ok(listener) = TcpListener::bind((host, 0)) else {
                continue;
            };
            let address = listener.local_addr().unwrap();
            assert_eq!(table.waiting(TCP, address).unwrap(), Some(0));
            let clients = [(); 3].map(|()| TcpStream::connect(address).unwrap());
            assert_eq!(table.waiting(TCP, address).unwrap(), Some(3));
            listener.accept().unwrap();
            assert_eq!(table.waiting(TCP, address).unwrap(), Some(2));
            // A program that another test starts has a copy of each descriptor for a moment.
            socket2::SockRef::from(&listener)
                .shutdown(std::net::Shutdown::Both)
                .unwrap();
            drop((listener, clients));
            assert_eq!(table.waiting(TCP, address).unwrap(), None);

            let socket = UdpSocket::bind((host, 0)).unwrap();
            let address = socket.local_addr().unwrap();
            assert_eq!(table.waiting(UDP, address).unwrap(), Some(0));
            let client = UdpSocket::bind((host, 0)).unwrap();
            client.send_to(b"question", address).unwrap();
            assert!(table.waiting(UDP, address).unwrap().unwrap() > 0);
            drop(socket);
            let begun = std::time::Instant::now();
            while table.waiting(UDP, address).unwrap().is_some() {
                assert!(begun.elapsed().as_secs() < 30, "the port stays open");
                std::thread::yield_now();
            }
        }
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the elapsed time is the subject")]
    fn a_connection_is_quiet_since_its_last_received_segment() {
        use std::io::Write as _;
        let table = SocketTable::open().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, own) = listener.accept().unwrap();
        let ends = Some((own, client.peer_addr().unwrap()));
        let quiet_ms = || {
            let mut sockets = table.connected_tcp().unwrap().into_iter();
            u128::from(
                sockets
                    .find(|socket| socket.ends() == ends)
                    .unwrap()
                    .quiet_ms
                    .unwrap(),
            )
        };
        // The kernel counts in timer ticks.
        let slack_ms = 200;
        std::thread::sleep(std::time::Duration::from_millis(600));
        assert!(quiet_ms() >= 600 - slack_ms);
        let sent = std::time::Instant::now();
        server.write_all(b"x").unwrap();
        client.peek(&mut [0]).unwrap();
        assert!(quiet_ms() <= sent.elapsed().as_millis() + slack_ms);
    }

    #[test]
    fn the_accepted_end_of_a_connection_is_known_without_its_listener() {
        use std::io::{Read as _, Write as _};
        let table = SocketTable::open().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, own) = listener.accept().unwrap();
        let other = client.peer_addr().unwrap();
        socket2::SockRef::from(&listener)
            .shutdown(std::net::Shutdown::Both)
            .unwrap();
        let accepted = || {
            let all = table.tcp_connections().unwrap();
            [(own, other), (other, own)].map(|ends| {
                let found = all.iter().find(|of| (of.own, of.other) == ends);
                found.unwrap().is_accepted
            })
        };
        assert_eq!(accepted(), [false, true]);
        // The answer acknowledges the server's bytes, so its counters rest.
        server.write_all(b"hello").unwrap();
        client.read_exact(&mut [0; 5]).unwrap();
        client.write_all(b"bye").unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        server.read_to_end(&mut Vec::new()).unwrap();
        assert_eq!(accepted(), [false, true]);
    }

    #[test]
    fn only_progress_ends_the_quiet_of_a_connection() {
        for (case, timeouts, [sent_ms, received_ms, ack_ms], expected_ms) in [
            ("download", 0, [9_000, 10, 10], 10),
            ("upload", 0, [5, 9_000, 10], 10),
            ("paused upload", 4, [100, 9_000, 4_000], 4_000),
            (
                "waiting, with repeated segments",
                0,
                [9_100, 9_000, 10],
                9_000,
            ),
            (
                "sending, with repeated segments",
                5,
                [100, 9_000, 10],
                9_000,
            ),
        ] {
            let mut info = [0; 60];
            info[TIMEOUTS_AT] = timeouts;
            for (at, age_ms) in [
                (DATA_SENT_AT, sent_ms),
                (DATA_RECEIVED_AT, received_ms),
                (ACK_RECEIVED_AT, ack_ms),
            ] {
                info[at..at + 4].copy_from_slice(&u32::to_ne_bytes(age_ms));
            }
            assert_eq!(quiet_ms(&info), Some(expected_ms), "{case}");
        }
    }

    #[test]
    fn of_programs_that_share_a_port_the_one_with_the_longest_queue_counts() {
        use socket2::{Domain, Socket, Type};
        let table = SocketTable::open().unwrap();
        let listen = |port| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            socket.set_reuse_port(true).unwrap();
            let address = SocketAddr::from(([127, 0, 0, 1], port));
            socket.bind(&address.into()).unwrap();
            socket.listen(64).unwrap();
            TcpListener::from(socket)
        };
        let first = listen(0);
        let address = first.local_addr().unwrap();
        let second = listen(address.port());
        let clients: Vec<_> = (0..16)
            .map(|_| TcpStream::connect(address).unwrap())
            .collect();
        assert!(table.waiting(TCP, address).unwrap() >= Some(8));
        let cookies = table.cookies().unwrap();
        assert!(cookies.len() >= 2 * clients.len());
        drop(second);
    }

    #[test]
    fn a_socket_that_serves_both_families_is_found_by_either() {
        let table = SocketTable::open().unwrap();
        let Ok(socket) = UdpSocket::bind("[::]:0") else {
            return;
        };
        let port = socket.local_addr().unwrap().port();
        for address in ["127.0.0.1", "::1"] {
            let address = SocketAddr::new(address.parse().unwrap(), port);
            assert_eq!(table.waiting(UDP, address).unwrap(), Some(0), "{address}");
        }
    }

    #[test]
    fn a_udp_socket_that_is_bound_to_a_device_is_found() {
        let table = SocketTable::open().unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let bound = socket2::SockRef::from(&socket).bind_device(Some(b"lo"));
        // On older kernels only root may do that.
        if bound.is_ok() {
            assert_eq!(table.waiting(UDP, address).unwrap(), Some(0));
        }
    }

    #[test]
    fn a_tcp_socket_is_ended_also_while_it_is_half_closed() {
        let table = SocketTable::open().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        for is_half_closed in [false, true] {
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            if is_half_closed {
                client.shutdown(std::net::Shutdown::Write).unwrap();
            }
            let ends = client.local_addr().ok().zip(client.peer_addr().ok());
            let found = table.connected_tcp().unwrap();
            table
                .end(found.iter().find(|of| of.ends() == ends).unwrap())
                .unwrap();
            let error = client.take_error().unwrap().unwrap();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        }
    }

    #[test]
    fn a_connected_socket_is_found_and_ended_and_can_be_connected_again() {
        let table = SocketTable::open().unwrap();
        for host in ["127.0.0.1", "::1"] {
            let Ok(server) = UdpSocket::bind((host, 0)) else {
                continue;
            };
            let socket = UdpSocket::bind((host, 0)).unwrap();
            let before = table.connected_udp().unwrap();
            socket.connect(server.local_addr().unwrap()).unwrap();
            socket.send(b"question").unwrap();
            let found = table.connected_udp().unwrap();
            let port = socket.local_addr().unwrap().port().to_be_bytes();
            let mut new = found.iter().filter(|held| !before.contains(held));
            let ours = new.find(|held| held.id.starts_with(&port)).unwrap();
            assert!(ours.cookie > 0);
            table.end(ours).unwrap();
            let error = socket.take_error().unwrap().unwrap();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
            socket.send(b"question").unwrap_err();
            assert!(!table.connected_udp().unwrap().contains(ours));
            // It is no error that the socket is gone.
            table.end(ours).unwrap();
            socket.connect(server.local_addr().unwrap()).unwrap();
            socket.send(b"question").unwrap();
        }
    }
}
