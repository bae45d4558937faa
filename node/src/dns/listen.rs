//! The sockets that take queries.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_node_core::dns::QUERY_BYTES_MAX;
use clustermesh_process::Listener;
use clustermesh_process::permits::Permit;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::forward::{read_message, write_message};
use super::redirect::Redirected;

/// Time after which a TCP connection without a query is closed.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Length of the queue of connections to be accepted.
const BACKLOG: i32 = 128;

/// The sender of a query.
#[derive(Clone, Copy, Debug)]
pub(super) struct Client {
    pub address: IpAddr,
    pub by_udp: bool,
    /// `None` if it has asked this resolver itself.
    pub redirected: Option<Redirected>,
}

impl Client {
    /// Returns `None` if the resolver cannot tell which server the client has asked.
    fn of(
        resolver: &impl Resolver,
        remote: SocketAddr,
        local: SocketAddr,
        by_udp: bool,
    ) -> Option<Self> {
        let redirected = resolver.redirected(remote, local, by_udp);
        let failed = |error: &anyhow::Error| debug!(%error, "query not answered");
        Some(Self {
            address: remote.ip(),
            by_udp,
            redirected: redirected.inspect_err(failed).ok()?,
        })
    }

    /// See [`FqdnAddress::asker`](clustermesh_node_core::policy::FqdnAddress::asker).
    pub fn asker(&self) -> u32 {
        self.redirected.map_or(0, |redirected| redirected.asker)
    }
}

/// Decides what a query is answered with.
pub(super) trait Resolver: Send + Sync + 'static {
    /// Whether its successor may listen before it has ended.
    const SHARES_PORT: bool;

    /// Returns whether a client is served. Open resolvers are abused to flood others.
    fn serves(&self, client: IpAddr) -> bool;

    /// Returns `None` while this client, or all clients together, are at their limit of pending queries.
    fn permit(&self, client: IpAddr) -> Option<Permit>;

    /// Returns the server and the pod of a query that was redirected to `local`.
    fn redirected(
        &self,
        client: SocketAddr,
        local: SocketAddr,
        by_udp: bool,
    ) -> anyhow::Result<Option<Redirected>>;

    /// Returns the answer from memory; `Err` if an upstream resolver must be asked.
    fn answer(&self, client: &Client, query: &[u8]) -> Result<Option<Vec<u8>>, ()>;

    /// Returns an upstream resolver's answer, or an error message if none answers.
    fn forward(
        &self,
        client: &Client,
        query: &[u8],
    ) -> impl Future<Output = Option<Vec<u8>>> + Send;

    /// Learns of an answer that is on its way to a client.
    fn observe(&self, _client: IpAddr, _answer: &[u8]) {}
}

/// The sockets for each address. Those whose port is taken are missing.
#[derive(Default)]
pub(super) struct Listeners(BTreeMap<SocketAddr, Sockets>);

/// A UDP and a TCP socket, which close when this is dropped.
struct Sockets {
    /// Not supervised: a task that ends has lost its socket, which is then opened again.
    tasks: JoinSet<()>,
    tcp: Socket,
}

impl Listeners {
    /// Listens on these addresses and closes the sockets of all others. Tries again where that has failed, and where a socket has
    /// broken. Returns why it does not listen on all.
    pub fn reconcile(
        &mut self,
        resolver: &Arc<impl Resolver>,
        addresses: &[IpAddr],
        port: u16,
    ) -> Option<String> {
        self.0.retain(|at, Sockets { tasks, tcp }| {
            let works = tasks.try_join_next().is_none() && tcp.is_listener().unwrap_or(true);
            works && at.port() == port && addresses.contains(&at.ip())
        });
        let mut fault = None;
        for address in addresses {
            if let Entry::Vacant(entry) = self.0.entry(SocketAddr::new(*address, port)) {
                match start(resolver, *entry.key()) {
                    Ok(sockets) => _ = entry.insert(sockets),
                    Err(error) => fault = Some(format!("{address} port {port}: {error}")),
                }
            }
        }
        fault
    }

    /// The addresses that have their sockets.
    pub fn served(&self) -> Vec<IpAddr> {
        self.0.keys().map(SocketAddr::ip).collect()
    }

    /// Lets the sockets answer until the process ends.
    pub fn detach(self) {
        for mut sockets in self.0.into_values() {
            sockets.tasks.detach_all();
        }
    }
}

fn start<R: Resolver>(resolver: &Arc<R>, address: SocketAddr) -> io::Result<Sockets> {
    let udp = UdpSocket::from_std(bind(address, Type::DGRAM, R::SHARES_PORT)?.into())?;
    let tcp = bind(address, Type::STREAM, R::SHARES_PORT)?;
    tcp.listen(BACKLOG)?;
    let listener = TcpListener::from_std(tcp.try_clone()?.into())?;
    let mut tasks = JoinSet::new();
    tasks.spawn(serve_udp(Arc::new(udp), address, Arc::clone(resolver)));
    tasks.spawn(serve_tcp(listener, Arc::clone(resolver)));
    Ok(Sockets { tasks, tcp })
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

async fn serve_udp(socket: Arc<UdpSocket>, local: SocketAddr, resolver: Arc<impl Resolver>) {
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
        let Some(sender) = Client::of(&*resolver, client, local, true) else {
            continue;
        };
        match resolver.answer(&sender, query) {
            // If the client is gone, a failed send does not matter.
            Ok(Some(answer)) => {
                resolver.observe(client.ip(), &answer);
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
                    if let Some(answer) = resolver.forward(&sender, &query).await {
                        resolver.observe(client.ip(), &answer);
                        drop(socket.send_to(&answer, client).await);
                    }
                    drop(permit);
                });
            }
        }
    }
}

async fn serve_tcp(socket: TcpListener, resolver: Arc<impl Resolver>) {
    let admitting = Arc::clone(&resolver);
    let listener = Listener::refusing("the DNS port", socket, move |client: &SocketAddr| {
        let client = Some(client.ip()).filter(|client| admitting.serves(*client))?;
        admitting.permit(client)
    });
    let serve = move |stream, client: SocketAddr| {
        let resolver = Arc::clone(&resolver);
        // The result is ignored: the client events when the connection ends.
        async move { drop(serve_connection(stream, client, &*resolver).await) }
    };
    listener.serve_until_dropped(serve).await;
}

async fn serve_connection(
    mut stream: TcpStream,
    remote: SocketAddr,
    resolver: &impl Resolver,
) -> io::Result<()> {
    let Some(client) = Client::of(resolver, remote, stream.local_addr()?, false) else {
        return Ok(());
    };
    loop {
        let query = timeout(IDLE_MAX, read_message(&mut stream, QUERY_BYTES_MAX)).await??;
        let answer = match resolver.answer(&client, &query) {
            Ok(answer) => answer,
            Err(()) => resolver.forward(&client, &query).await,
        };
        let Some(answer) = answer else {
            return Ok(());
        };
        resolver.observe(client.address, &answer);
        timeout(IDLE_MAX, write_message(&mut stream, &answer)).await??;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Echo(clustermesh_process::permits::Permits);

    impl Resolver for Echo {
        const SHARES_PORT: bool = true;

        fn serves(&self, _: IpAddr) -> bool {
            true
        }

        fn permit(&self, _: IpAddr) -> Option<Permit> {
            self.0.take(None).ok()
        }

        fn redirected(
            &self,
            _: SocketAddr,
            _: SocketAddr,
            _: bool,
        ) -> anyhow::Result<Option<Redirected>> {
            Ok(None)
        }

        fn answer(&self, _: &Client, query: &[u8]) -> Result<Option<Vec<u8>>, ()> {
            Ok(Some(query.to_vec()))
        }

        async fn forward(&self, _: &Client, _: &[u8]) -> Option<Vec<u8>> {
            None
        }
    }

    #[test]
    fn a_tcp_socket_that_no_longer_listens_is_opened_again() {
        crate::netlink::test_support::in_own_namespace(async {
            let handle = crate::netlink::connect().unwrap();
            crate::netlink::set_link(&handle, 1, 65_536, true)
                .await
                .unwrap();
            let resolver = Arc::new(Echo(clustermesh_process::permits::Permits::new(8, 8)));
            let at = SocketAddr::from(([127, 0, 0, 1], 53));
            let mut listeners = Listeners::default();
            for _ in 0..2 {
                assert_eq!(listeners.reconcile(&resolver, &[at.ip()], at.port()), None);
                let mut stream = TcpStream::connect(at).await.unwrap();
                write_message(&mut stream, b"query").await.unwrap();
                assert_eq!(read_message(&mut stream, 8).await.unwrap(), b"query");
                // As `ss --kill` does.
                listeners.0[&at]
                    .tcp
                    .shutdown(std::net::Shutdown::Both)
                    .unwrap();
            }
        });
    }
}
