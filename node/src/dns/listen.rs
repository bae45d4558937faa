//! The sockets that take queries.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_node_core::dns::{QUERY_BYTES_MAX, failure, refused};
use clustermesh_process::Listener;
use clustermesh_process::notify::store;
use clustermesh_process::permits::Permit;
use futures_util::StreamExt as _;
use futures_util::stream;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::forward::{read_message, write_message};
use super::pending::{Queries, Ticket};
use super::redirect::Redirected;

/// Time after which a TCP connection without a query is closed.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Length of the queue of connections to be accepted.
const BACKLOG: i32 = 128;
/// Queries of one TCP connection that are answered at once, in any order (RFC 7766).
const PIPELINED_MAX: usize = 16;
/// The kernel's default holds fewer than 300 queries, and it drops the rest of a burst.
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;

/// The sender of a query.
#[derive(Clone, Copy, Debug)]
pub(super) struct Client {
    pub address: IpAddr,
    pub port: u16,
    /// The socket that has got the query.
    pub local: SocketAddr,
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
            port: remote.port(),
            local,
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

    /// The only device by which queries may arrive.
    fn device(&self) -> Option<&str> {
        None
    }

    /// Returns whether a client is served. Open resolvers are abused to flood others.
    fn serves(&self, client: IpAddr) -> bool;

    /// Returns `None` while this client, or all clients together, are at their limit of TCP connections.
    fn permit(&self, client: IpAddr) -> Option<Permit>;

    /// The queries that it is forwarding.
    fn pending(&self) -> &Queries;

    /// Counts a query by its outcome.
    fn count(&self, _outcome: &str) {}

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
    fn observe(&self, _client: &Client, _query: &[u8], _answer: &[u8], _took: Duration) {}
}

/// The sockets for each address. Those whose port is taken are missing.
#[derive(Default)]
pub(super) struct Listeners {
    open: BTreeMap<SocketAddr, Sockets>,
    /// UDP sockets of the predecessor, with the queries that have come since its end.
    pub inherited: BTreeMap<SocketAddr, Socket>,
}

/// A UDP and a TCP socket, which close when this is dropped.
struct Sockets {
    /// Not supervised: a task that ends has lost its socket, which is then opened again.
    tasks: JoinSet<()>,
    udp: Arc<UdpSocket>,
    tcp: Socket,
}

impl Listeners {
    /// Has the sockets that the predecessor has [left](Self::bequeath).
    pub fn inherit() -> Self {
        let sockets = store::take().into_iter().map(Socket::from);
        let bound = |socket: Socket| Some((socket.local_addr().ok()?.as_socket()?, socket));
        Self {
            open: BTreeMap::new(),
            inherited: sockets.filter_map(bound).collect(),
        }
    }

    /// Lets systemd hold the UDP sockets, so that queries wait for the successor of a restart.
    pub fn bequeath(&self) -> io::Result<()> {
        let mut sockets = self.open.values();
        sockets.try_for_each(|sockets| store::keep(sockets.udp.as_fd()))
    }

    /// Listens on these addresses and closes the sockets of all others. Tries again where that has failed, and where a socket has
    /// broken. Returns why it does not listen on all.
    pub fn reconcile(
        &mut self,
        resolver: &Arc<impl Resolver>,
        addresses: &[IpAddr],
        port: u16,
    ) -> Option<String> {
        self.open.retain(|at, Sockets { tasks, tcp, .. }| {
            let works = tasks.try_join_next().is_none() && tcp.is_listener().unwrap_or(true);
            works && at.port() == port && addresses.contains(&at.ip())
        });
        let mut fault = None;
        for address in addresses {
            if let Entry::Vacant(entry) = self.open.entry(SocketAddr::new(*address, port)) {
                match start(resolver, *entry.key(), self.inherited.remove(entry.key())) {
                    Ok(sockets) => _ = entry.insert(sockets),
                    Err(error) => fault = Some(format!("{address} port {port}: {error}")),
                }
            }
        }
        fault
    }

    /// The addresses that have their sockets.
    pub fn served(&self) -> Vec<IpAddr> {
        self.open.keys().map(SocketAddr::ip).collect()
    }

    /// Lets the sockets answer until the process ends.
    pub fn detach(self) {
        for mut sockets in self.open.into_values() {
            sockets.tasks.detach_all();
        }
    }
}

fn start<R: Resolver>(
    resolver: &Arc<R>,
    address: SocketAddr,
    inherited: Option<Socket>,
) -> io::Result<Sockets> {
    let udp = inherited.map_or_else(|| bind(address, Type::DGRAM, R::SHARES_PORT), Ok)?;
    // Without CAP_NET_ADMIN, net.core.rmem_max limits the size.
    if setsockopt(&udp, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES).is_err() {
        udp.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    }
    let tcp = bind(address, Type::STREAM, R::SHARES_PORT)?;
    if let Some(device) = resolver.device() {
        udp.bind_device(Some(device.as_bytes()))?;
        tcp.bind_device(Some(device.as_bytes()))?;
    }
    let udp = Arc::new(UdpSocket::from_std(udp.into())?);
    tcp.listen(BACKLOG)?;
    let listener = TcpListener::from_std(tcp.try_clone()?.into())?;
    let mut tasks = JoinSet::new();
    tasks.spawn(serve_udp(Arc::clone(&udp), address, Arc::clone(resolver)));
    tasks.spawn(serve_tcp(listener, Arc::clone(resolver)));
    Ok(Sockets { tasks, udp, tcp })
}

pub(super) fn bind(address: SocketAddr, kind: Type, is_shared: bool) -> io::Result<Socket> {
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
        let query = buffer.get(..length).unwrap_or_default();
        // A client that gets an error asks its next server at once.
        let answer = if !resolver.serves(client.ip()) {
            refused(query)
        } else if let Some(sender) = Client::of(&*resolver, client, local, true) {
            match begin(&*resolver, &sender, query) {
                Ok(answer) => answer,
                Err(ticket) => {
                    let (socket, resolver) = (Arc::clone(&socket), Arc::clone(&resolver));
                    let query = query.to_vec();
                    tokio::spawn(async move {
                        if let Some(answer) = forward(resolver, sender, query, ticket).await {
                            drop(socket.send_to(&answer, client).await);
                        }
                    });
                    continue;
                }
            }
        } else {
            failure(query)
        };
        if let Some(answer) = answer {
            // If the client is gone, a failed send does not matter.
            drop(socket.send_to(&answer, client).await);
        }
    }
}

/// Returns the answer from memory, or else the query's place among the forwarded ones.
fn begin(
    resolver: &impl Resolver,
    client: &Client,
    query: &[u8],
) -> Result<Option<Vec<u8>>, Ticket> {
    match resolver.answer(client, query) {
        Ok(answer) => {
            Ok(answer.inspect(|answer| resolver.observe(client, query, answer, Duration::ZERO)))
        }
        Err(()) => Err(resolver.pending().admit(client.address, query)),
    }
}

async fn forward(
    resolver: Arc<impl Resolver>,
    client: Client,
    query: Vec<u8>,
    ticket: Ticket,
) -> Option<Vec<u8>> {
    let began = Instant::now();
    let answer = tokio::select! {
        biased;
        () = ticket.displaced() => {
            resolver.count("too_many");
            failure(&query)
        }
        answer = resolver.forward(&client, &query) => answer,
    };
    answer.inspect(|answer| resolver.observe(&client, &query, answer, began.elapsed()))
}

async fn serve_tcp(socket: TcpListener, resolver: Arc<impl Resolver>) {
    let admitting = Arc::clone(&resolver);
    let listener = Listener::refusing("the DNS port", socket, move |client: &SocketAddr| {
        // A stranger takes no permit, and does not make the port count as full. Its connection is closed below.
        match admitting.serves(client.ip()) {
            true => admitting.permit(client.ip()).map(Some),
            false => Some(None),
        }
    });
    let serve = move |stream, client: SocketAddr| {
        let resolver = Arc::clone(&resolver);
        // The result is ignored: the client notices when the connection ends.
        async move { drop(serve_connection(stream, client, resolver).await) }
    };
    listener.serve_until_dropped(serve).await;
}

async fn serve_connection(
    stream: TcpStream,
    remote: SocketAddr,
    resolver: Arc<impl Resolver>,
) -> io::Result<()> {
    if !resolver.serves(remote.ip()) {
        return Ok(());
    }
    let Some(client) = Client::of(&*resolver, remote, stream.local_addr()?, false) else {
        return Ok(());
    };
    stream.set_nodelay(true)?;
    let (reader, mut writer) = stream.into_split();
    let queries = stream::unfold(reader, |mut reader| async move {
        let query = timeout(IDLE_MAX, read_message(&mut reader, QUERY_BYTES_MAX)).await;
        Some((query.ok()?.ok()?, reader))
    });
    // Each query has a task, so that it holds no lock while a client that does not read stalls this loop.
    let respond = move |query: Vec<u8>| {
        let resolver = Arc::clone(&resolver);
        tokio::spawn(async move {
            let begun = begin(&*resolver, &client, &query);
            match begun {
                Ok(answer) => answer,
                Err(ticket) => forward(resolver, client, query, ticket).await,
            }
        })
    };
    let mut answers = pin!(queries.map(respond).buffer_unordered(PIPELINED_MAX));
    while let Some(Ok(Some(answer))) = answers.next().await {
        timeout(IDLE_MAX, write_message(&mut writer, &answer)).await??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A query for the root's addresses.
    const STUCK: &[u8] = &[0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 1];
    const STRANGER: [u8; 4] = [127, 0, 0, 2];

    /// Echoes all but [`STUCK`], which it forwards for ever. It has capacity for one such query.
    struct Echo(clustermesh_process::permits::Permits, Queries);

    async fn echo() -> Arc<Echo> {
        let handle = crate::netlink::connect().unwrap();
        let up = crate::netlink::set_link(&handle, 1, 65_536, true);
        up.await.unwrap();
        let permits = clustermesh_process::permits::Permits::new(8, 8);
        Arc::new(Echo(permits, Queries::new(1)))
    }

    impl Resolver for Echo {
        const SHARES_PORT: bool = true;

        fn serves(&self, client: IpAddr) -> bool {
            client != IpAddr::from(STRANGER)
        }

        fn pending(&self) -> &Queries {
            &self.1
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
            (query != STUCK).then(|| Some(query.to_vec())).ok_or(())
        }

        async fn forward(&self, _: &Client, _: &[u8]) -> Option<Vec<u8>> {
            std::future::pending().await
        }
    }

    #[test]
    fn strangers_and_displaced_queries_get_errors_and_a_stuck_query_blocks_no_other() {
        crate::netlink::test_support::in_own_namespace(async {
            let at = SocketAddr::from(([127, 0, 0, 1], 53));
            let mut listeners = Listeners::default();
            assert_eq!(listeners.reconcile(&echo().await, &[at.ip()], 53), None);
            for (from, expected) in [(STRANGER, refused(STUCK)), ([127, 0, 0, 3], failure(STUCK))] {
                let socket = UdpSocket::bind((IpAddr::from(from), 0)).await.unwrap();
                for _ in 0..2 {
                    socket.send_to(STUCK, at).await.unwrap();
                }
                let mut answer = [0; 512];
                let length = socket.recv(&mut answer).await.unwrap();
                assert_eq!(answer[..length], expected.unwrap());
            }
            let mut stream = TcpStream::connect(at).await.unwrap();
            write_message(&mut stream, STUCK).await.unwrap();
            write_message(&mut stream, b"query").await.unwrap();
            assert_eq!(read_message(&mut stream, 8).await.unwrap(), b"query");
        });
    }

    #[test]
    fn a_tcp_socket_that_no_longer_listens_is_opened_again() {
        crate::netlink::test_support::in_own_namespace(async {
            let resolver = echo().await;
            let at = SocketAddr::from(([127, 0, 0, 1], 53));
            let mut listeners = Listeners::default();
            for _ in 0..2 {
                assert_eq!(listeners.reconcile(&resolver, &[at.ip()], at.port()), None);
                let mut stream = TcpStream::connect(at).await.unwrap();
                write_message(&mut stream, b"query").await.unwrap();
                assert_eq!(read_message(&mut stream, 8).await.unwrap(), b"query");
                // As `ss --kill` does.
                listeners.open[&at]
                    .tcp
                    .shutdown(std::net::Shutdown::Both)
                    .unwrap();
            }
        });
    }
}
