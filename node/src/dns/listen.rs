//! The sockets that take queries.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_node_core::dns::QUERY_BYTES_MAX;
use clustermesh_process::permits::Permit;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::warn;

use super::forward::{read_message, write_message};

/// Time after which a TCP connection without a query is closed.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Length of the queue of connections to be accepted.
const BACKLOG: i32 = 128;

/// Decides what a query is answered with.
pub(super) trait Resolver: Send + Sync + 'static {
    /// Whether its successor may listen before it has ended.
    const SHARES_PORT: bool;

    /// Returns whether a client is served. Open resolvers are abused to flood others.
    fn serves(&self, client: IpAddr) -> bool;

    /// Returns `None` while this client, or all clients together, are at their limit of pending queries.
    fn permit(&self, client: IpAddr) -> Option<Permit>;

    /// Returns the answer from memory; `Err` if an upstream resolver must be asked.
    fn answer(&self, client: IpAddr, query: &[u8], by_udp: bool) -> Result<Option<Vec<u8>>, ()>;

    /// Returns an upstream resolver's answer, or an error message if none answers.
    fn forward(&self, query: &[u8], by_udp: bool) -> impl Future<Output = Option<Vec<u8>>> + Send;

    /// Learns of an answer that is on its way to a client.
    fn told(&self, _client: IpAddr, _answer: &[u8]) {}
}

/// The sockets for each address: one for UDP and one for TCP.
#[derive(Default)]
pub(super) struct Listeners {
    /// `None` if the port is taken.
    by_address: BTreeMap<SocketAddr, Option<JoinSet<()>>>,
}

impl Listeners {
    /// Listens on these addresses and closes the sockets of all others. Tries again where that has failed, and where a socket has
    /// broken. Returns why it does not listen on all.
    pub fn follow(
        &mut self,
        resolver: &Arc<impl Resolver>,
        addresses: &[IpAddr],
        port: u16,
    ) -> Option<String> {
        self.by_address
            .retain(|held, _| held.port() == port && addresses.contains(&held.ip()));
        let mut fault = None;
        for address in addresses {
            let at = SocketAddr::new(*address, port);
            let tasks = self.by_address.entry(at).or_default();
            if tasks
                .as_mut()
                .is_some_and(|tasks| tasks.try_join_next().is_none())
            {
                continue;
            }
            *tasks = None;
            match start(resolver, at) {
                Ok(started) => *tasks = Some(started),
                Err(error) => fault = Some(format!("{address} port {port}: {error}")),
            }
        }
        fault
    }

    /// The addresses that have their sockets.
    pub fn served(&self) -> Vec<IpAddr> {
        let served = self.by_address.iter().filter(|(_, tasks)| tasks.is_some());
        served.map(|(address, _)| address.ip()).collect()
    }

    /// Lets the sockets answer until the process ends.
    pub fn detach(self) {
        for mut tasks in self.by_address.into_values().flatten() {
            tasks.detach_all();
        }
    }
}

/// Listens on UDP and TCP. The tasks end when the set is dropped. A task that ends by itself has lost its socket.
///
/// # Errors
/// The port is taken, or the process is not allowed to use it.
fn start<R: Resolver>(resolver: &Arc<R>, address: SocketAddr) -> io::Result<JoinSet<()>> {
    let udp = UdpSocket::from_std(bind(address, Type::DGRAM, R::SHARES_PORT)?.into())?;
    let tcp = bind(address, Type::STREAM, R::SHARES_PORT)?;
    tcp.listen(BACKLOG)?;
    let tcp = TcpListener::from_std(tcp.into())?;
    let mut tasks = JoinSet::new();
    tasks.spawn(serve_udp(Arc::new(udp), Arc::clone(resolver)));
    tasks.spawn(serve_tcp(tcp, Arc::clone(resolver)));
    Ok(tasks)
}

fn bind(address: SocketAddr, kind: Type, is_shared: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    // The main loop may add the address later.
    if address.is_ipv4() {
        socket.set_freebind_v4(true)?;
    } else {
        socket.set_only_v6(true)?;
        socket.set_freebind_v6(true)?;
    }
    if kind == Type::STREAM {
        // Connections of an earlier run may still be closing.
        socket.set_reuse_address(true)?;
    }
    socket.set_reuse_port(is_shared)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

async fn serve_udp(socket: Arc<UdpSocket>, resolver: Arc<impl Resolver>) {
    let mut buffer = vec![0; QUERY_BYTES_MAX + 1];
    loop {
        let (length, client) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                warn!(%error, "DNS socket failed; opening it again");
                return;
            }
        };
        if !resolver.serves(client.ip()) {
            continue;
        }
        let query = buffer.get(..length).unwrap_or_default();
        match resolver.answer(client.ip(), query, true) {
            // If the client is gone, a failed send does not matter.
            Ok(Some(answer)) => {
                resolver.told(client.ip(), &answer);
                drop(socket.send_to(&answer, client).await);
            }
            Ok(None) => {}
            Err(()) => {
                let Some(permit) = resolver.permit(client.ip()) else {
                    continue;
                };
                let (socket, resolver) = (Arc::clone(&socket), Arc::clone(&resolver));
                let query = query.to_vec();
                tokio::spawn(async move {
                    if let Some(answer) = resolver.forward(&query, true).await {
                        resolver.told(client.ip(), &answer);
                        drop(socket.send_to(&answer, client).await);
                    }
                    drop(permit);
                });
            }
        }
    }
}

async fn serve_tcp(listener: TcpListener, resolver: Arc<impl Resolver>) {
    loop {
        let (stream, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            // The client has already closed the connection.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            Err(error) => {
                warn!(%error, "DNS listener failed; opening it again");
                return;
            }
        };
        if !resolver.serves(client.ip()) {
            continue;
        }
        let Some(permit) = resolver.permit(client.ip()) else {
            continue;
        };
        let resolver = Arc::clone(&resolver);
        tokio::spawn(async move {
            // The result is ignored: the client notices when the connection ends.
            drop(serve_connection(stream, client.ip(), &*resolver).await);
            drop(permit);
        });
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    client: IpAddr,
    resolver: &impl Resolver,
) -> io::Result<()> {
    loop {
        let query = timeout(IDLE_MAX, read_message(&mut stream, QUERY_BYTES_MAX)).await??;
        let answer = match resolver.answer(client, &query, false) {
            Ok(answer) => answer,
            Err(()) => resolver.forward(&query, false).await,
        };
        let Some(answer) = answer else {
            return Ok(());
        };
        resolver.told(client, &answer);
        timeout(IDLE_MAX, write_message(&mut stream, &answer)).await??;
    }
}
