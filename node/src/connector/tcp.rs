//! A connector's TCP port.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_process::Listener;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use socket2::{SockRef, TcpKeepalive, Type};
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

use super::proxy::{Proxy, Target};

const BACKLOG: i32 = 1_024;
/// For each direction of a connection.
const BUFFER_BYTES: usize = 16 << 10;
/// A silent backend has this long before the next one is tried too, as a node moves a retransmitted SYN.
const NEXT_ATTEMPT_AFTER: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The connections of an end that has vanished must not keep their permits.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(15));

pub fn listen(proxy: &Proxy) -> io::Result<TcpListener> {
    let socket = proxy.bind(Type::STREAM)?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

pub async fn serve(proxy: Arc<Proxy>, socket: TcpListener) {
    let admitting = Arc::clone(&proxy);
    let admit = move |_: &SocketAddr| admitting.permit();
    let listener = Listener::refusing("a connector's port", socket, admit);
    let serve = move |stream: TcpStream, client: SocketAddr| {
        let proxy = Arc::clone(&proxy);
        // The reset tells the client of an error.
        async move { drop(carry(&proxy, stream, client).await) }
    };
    listener.serve_until_dropped(serve).await;
}

/// Both ends get a reset unless both have closed in order, so that neither takes a cut stream for a whole one.
async fn carry(proxy: &Proxy, mut outer: TcpStream, client: SocketAddr) -> io::Result<()> {
    prepare(&outer)?;
    let connected = timeout(CONNECT_TIMEOUT, connect(proxy.targets(client.ip()))).await;
    let mut inner = proxy.counted(connected.unwrap_or_else(|late| Err(late.into())))?;
    prepare(&inner)?;
    copy_bidirectional_with_sizes(&mut outer, &mut inner, BUFFER_BYTES, BUFFER_BYTES).await?;
    SockRef::from(&outer).set_linger(None)?;
    SockRef::from(&inner).set_linger(None)
}

fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_linger(Some(Duration::ZERO))?;
    socket.set_tcp_keepalive(&KEEPALIVE)
}

async fn connect(targets: Vec<Target>) -> io::Result<TcpStream> {
    let (mut targets, mut attempts) = (targets.into_iter(), FuturesUnordered::new());
    let mut last = io::Error::other("the service has no ready backend");
    loop {
        attempts.extend(targets.next().map(attempt));
        tokio::select! {
            ended = attempts.next() => match ended {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => last = error,
                None => return Err(last),
            },
            () = sleep(NEXT_ATTEMPT_AFTER) => {}
        }
    }
}

async fn attempt(target: Target) -> io::Result<TcpStream> {
    let socket = TcpSocket::from_std_stream(target.socket(Type::STREAM)?.into());
    socket.connect(target.address).await
}
