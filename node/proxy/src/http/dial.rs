//! Opens every TCP connection of the proxy.

use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::time::Duration;

use clustermesh_proxy_core::health::Losses;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout, timeout_at};

use super::Upstream;
use crate::health;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// The same if the backend's node is dead and no other backend can take over. The SYN at seven seconds then ends a pause of five.
const PAUSED_CONNECT_WITHIN: Duration = Duration::from_secs(10);

/// A connection whose last ACK the kernel delays. Dropping it resets it, and the server's program then has not seen it.
#[derive(Debug)]
pub(crate) struct HalfOpen(TcpStream);

impl HalfOpen {
    pub(crate) async fn dial(upstream: &Upstream) -> io::Result<Self> {
        let socket = socket(upstream)?;
        socket.set_tcp_quickack(false)?;
        socket.set_linger(Some(Duration::ZERO))?;
        connect(socket, upstream).await.map(Self)
    }

    /// False if the server has closed it, or has sent something.
    pub(super) fn is_quiet(&self) -> bool {
        is_quiet(&self.0)
    }

    /// For a caller that writes at once. Its first segment carries the ACK, which spares a packet.
    pub(super) fn adopt(self) -> io::Result<TcpStream> {
        SockRef::from(&self.0).set_linger(None)?;
        Ok(self.0)
    }

    fn complete(self) -> io::Result<TcpStream> {
        let stream = self.adopt()?;
        SockRef::from(&stream).set_tcp_quickack(true)?;
        Ok(stream)
    }
}

/// Asks the kernel, because a busy event loop learns of a close late.
pub(super) fn is_quiet(stream: &TcpStream) -> bool {
    let peeked = SockRef::from(stream).peek(&mut [MaybeUninit::uninit()]);
    peeked.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Returns a connection that is not pooled.
pub(crate) async fn dial(upstream: &Upstream) -> io::Result<TcpStream> {
    match upstream.take_prepared() {
        Some(prepared) => prepared.complete(),
        None => connect(socket(upstream)?, upstream).await,
    }
}

fn socket(upstream: &Upstream) -> io::Result<Socket> {
    let open = || {
        Socket::new(
            Domain::for_address(upstream.address),
            Type::STREAM.nonblocking(),
            None,
        )
    };
    let socket = match &upstream.namespace {
        Some(namespace) => namespace.enter(open)?,
        None => open()?,
    };
    socket.set_tcp_nodelay(true)?;
    if upstream.mark != 0 {
        socket.set_mark(upstream.mark)?;
    }
    if let Some(source) = upstream.source {
        // The kernel has one flag for both families.
        socket.set_ip_transparent_v4(true)?;
        // Listeners take their port on all addresses, and a rule may name the one that this socket gets.
        socket.set_reuse_address(true)?;
        // The port is then chosen for the whole 4-tuple, so each backend has the full range.
        setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
        socket.bind(&SocketAddr::new(source, 0).into())?;
    }
    Ok(socket)
}

async fn connect(socket: Socket, upstream: &Upstream) -> io::Result<TcpStream> {
    let stream = TcpSocket::from_std_stream(socket.into()).connect(upstream.address);
    let connected = tokio::select! {
        biased;
        connected = stream => connected,
        () = until_given_up(upstream) => Err(io::ErrorKind::TimedOut.into()),
    };
    connected.inspect_err(|error| {
        // The eBPF programs see the refusals of transparent connections themselves.
        if upstream.source.is_none() && error.kind() == io::ErrorKind::ConnectionRefused {
            health::report_refusal(upstream.address, false);
        }
    })
}

/// Returns at the timeout, or when the backend's node dies, so that the caller can try another backend.
async fn until_given_up(upstream: &Upstream) {
    let (backend, epoch, began) = (upstream.address.ip(), health::epoch(), Instant::now());
    // A redirected client has an open connection to this very server.
    let is_bound = |losses: &Losses| {
        losses.is_dead(backend) && (upstream.dedicated.is_some() || losses.is_spared(backend))
    };
    let dies = health::until(|losses| losses.is_lost(backend, epoch) || is_bound(losses));
    let _ = timeout(upstream.connect_within.unwrap_or(CONNECT_WITHIN), dies).await;
    if health::read(is_bound) {
        let deadline = began + upstream.connect_within.unwrap_or(PAUSED_CONNECT_WITHIN);
        let is_replaced = health::until(|losses| losses.is_dead(backend) && !is_bound(losses));
        let _ = timeout_at(deadline, is_replaced).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;
    use crate::http::upstream::Protocol;
    use crate::link;
    use crate::namespace::Namespace;

    /// A server in a namespace like the proxy's, and the way to it from a client's address.
    fn server(has_timestamps: bool) -> (Namespace, TcpListener, Upstream) {
        let namespace = Namespace::create().unwrap();
        let set_up = || {
            link::configure()?;
            let timestamps = u8::from(has_timestamps).to_string();
            std::fs::write("/proc/sys/net/ipv4/tcp_timestamps", timestamps)?;
            let mut ip = std::process::Command::new("ip");
            assert!(ip.args(["link", "set", "lo", "up"]).status()?.success());
            TcpListener::bind((Ipv4Addr::LOCALHOST, 20_000))
        };
        let server = namespace.enter(set_up).unwrap();
        let upstream = Upstream {
            address: server.local_addr().unwrap(),
            source: Some(Ipv4Addr::new(127, 0, 0, 2).into()),
            mark: 0,
            namespace: Some(namespace.clone()),
            protocol: Protocol::Http1,
            tls: None,
            dedicated: None,
            connect_within: None,
        };
        (namespace, server, upstream)
    }

    #[tokio::test]
    async fn a_source_port_blocks_no_new_listener() {
        let (namespace, _server, upstream) = server(true);
        let stream = dial(&upstream).await.unwrap();
        link::listen(&namespace, stream.local_addr().unwrap().port()).unwrap();
    }

    #[tokio::test]
    async fn closed_connections_do_not_use_up_the_source_ports_without_tcp_timestamps() {
        let (_namespace, server, upstream) = server(false);
        for _ in 0..=clustermesh_ebpf_abi::BALANCED_PORT_FIRST {
            let stream = dial(&upstream).await.unwrap();
            let accepted = server.accept().unwrap();
            // The side that closes first enters TIME_WAIT.
            drop((stream, accepted));
        }
    }
}
