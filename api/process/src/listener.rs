//! The accept loop for TCP and Unix sockets. It limits connections, pauses after accept errors, and confines a panic to
//! its connection.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream, unix};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::server::Connected;
use tracing::error;

use crate::Drain;
use crate::permits::Permits;
use crate::step::{self, Purpose, Step};

/// Without a pause, the loop would spin while the process has no free file descriptor.
const ACCEPT_ERROR_PAUSE: Duration = Duration::from_millis(100);
/// A queueing port counts as full after all its slots were taken for this long.
const FULL_AFTER: Duration = Duration::from_secs(5);
/// A port counts as full for this long after its last refusal.
const FULL_LASTS: Duration = Duration::from_secs(60);

/// A listening socket.
pub trait Socket: Send + Sync + 'static {
    /// One connection.
    type Stream: Send + 'static;
    /// The client's address.
    type Address: fmt::Debug + Send + 'static;

    /// Waits for a connection.
    fn next(&self) -> impl Future<Output = io::Result<(Self::Stream, Self::Address)>> + Send;
}

impl Socket for TcpListener {
    type Stream = TcpStream;
    type Address = SocketAddr;

    async fn next(&self) -> io::Result<(TcpStream, SocketAddr)> {
        self.accept().await
    }
}

impl Socket for UnixListener {
    type Stream = UnixStream;
    type Address = unix::SocketAddr;

    async fn next(&self) -> io::Result<(UnixStream, unix::SocketAddr)> {
        self.accept().await
    }
}

/// A connection counts against the limit until this is dropped.
pub struct Slot {
    _held: Box<dyn Send + Sync>,
}

impl Slot {
    fn of(held: impl Send + Sync + 'static) -> Self {
        Self {
            _held: Box::new(held),
        }
    }
}

type Admit<A> = Box<dyn Fn(&A) -> Option<Slot> + Send + Sync>;

enum Limit<A> {
    Queue(Arc<Semaphore>),
    Refuse(Admit<A>),
}

/// A socket with a limit on its connections. A condition has its name while it is full.
pub struct Listener<S: Socket> {
    name: &'static str,
    socket: S,
    limit: Limit<S::Address>,
}

impl Listener<TcpListener> {
    /// Closes connections beyond `permits`, which count each client address as one holder.
    #[must_use]
    pub fn per_address(name: &'static str, socket: TcpListener, permits: Permits) -> Self {
        Self::refusing(name, socket, move |remote: &SocketAddr| {
            let holder = remote.ip().to_canonical().to_string();
            permits.take(Some(holder)).ok()
        })
    }
}

impl<S: Socket> Listener<S> {
    /// Connections beyond `max` wait in the kernel's backlog.
    pub fn queueing(name: &'static str, socket: S, max: usize) -> Self {
        Self {
            name,
            socket,
            limit: Limit::Queue(Arc::new(Semaphore::new(max))),
        }
    }

    /// Closes a connection at once unless `admit` returns a permit, which is then kept for as long as the connection.
    pub fn refusing<P: Send + Sync + 'static>(
        name: &'static str,
        socket: S,
        admit: impl Fn(&S::Address) -> Option<P> + Send + Sync + 'static,
    ) -> Self {
        Self {
            name,
            socket,
            limit: Limit::Refuse(Box::new(move |remote| admit(remote).map(Slot::of))),
        }
    }

    /// Waits for the next connection within the limit. Cancelling this loses none.
    pub async fn accept(&self) -> (S::Stream, S::Address, Slot) {
        let step = Step::new(Purpose::Task, "cannot accept connections");
        loop {
            let queued = match &self.limit {
                Limit::Queue(slots) => {
                    let free = timeout(FULL_AFTER, Arc::clone(slots).acquire_owned());
                    let Ok(slot) = free.await else {
                        self.report_full("new ones wait");
                        continue;
                    };
                    slot.ok()
                }
                Limit::Refuse(_) => None,
            };
            let (stream, remote) = match self.socket.next().await {
                Ok(accepted) => accepted,
                // The client has closed the connection already.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => {
                    step.fail(format_args!("{}: {error}", self.name));
                    tokio::time::sleep(ACCEPT_ERROR_PAUSE).await;
                    continue;
                }
            };
            step.clear();
            let slot = match &self.limit {
                Limit::Queue(_) => queued.map(Slot::of),
                Limit::Refuse(admit) => admit(&remote),
            };
            match slot {
                Some(slot) => return (stream, remote, slot),
                None => self.report_full(format_args!("refused {remote:?}")),
            }
        }
    }

    fn report_full(&self, effect: impl fmt::Display) {
        let error = format_args!("too many connections; {effect}");
        step::fail_for(FULL_LASTS, Purpose::Accept, self.name, error);
    }

    /// Runs `connection` in a task for each client. When the drain begins, it closes the socket and waits for the
    /// connections; when the drain is forced, it closes them too.
    pub async fn serve<F>(self, drain: &Drain, connection: impl FnMut(S::Stream, S::Address) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut open = JoinSet::new();
        tokio::select! {
            () = self.accept_into(&mut open, connection) => {}
            () = drain.draining() => {}
        }
        tokio::select! {
            () = async { while open.join_next().await.is_some() {} } => {}
            () = drain.forced() => {}
        }
    }

    /// Like [`Self::serve`], for a socket whose life is not that of the process. Dropping the future closes the socket
    /// and all its connections.
    pub async fn serve_until_dropped<F>(self, connection: impl FnMut(S::Stream, S::Address) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.accept_into(&mut JoinSet::new(), connection).await;
    }

    /// The connections, for tonic's `serve_with_incoming_shutdown`.
    pub fn incoming(self) -> impl Stream<Item = io::Result<Counted<S::Stream>>> + Send {
        stream::unfold(self, |listener| async move {
            let (stream, _, slot) = listener.accept().await;
            let counted = Counted {
                stream,
                _slot: slot,
            };
            Some((Ok(counted), listener))
        })
    }

    async fn accept_into<F>(
        self,
        open: &mut JoinSet<()>,
        mut connection: impl FnMut(S::Stream, S::Address) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        loop {
            let accept = self.accept();
            tokio::pin!(accept);
            let (stream, remote, slot) = loop {
                tokio::select! {
                    accepted = &mut accept => break accepted,
                    Some(ended) = open.join_next() => if let Err(error) = ended {
                        error!(%error, "closed a connection on {}; this is a bug, please report it", self.name);
                    },
                }
            };
            // Boxed, because the block below would hold the future twice.
            let served = Box::pin(connection(stream, remote));
            open.spawn(async move {
                served.await;
                drop(slot);
            });
        }
    }
}

/// A connection that holds its [`Slot`].
pub struct Counted<T> {
    stream: T,
    _slot: Slot,
}

impl<T: Connected> Connected for Counted<T> {
    type ConnectInfo = T::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Counted<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Counted<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures_util::{FutureExt as _, StreamExt as _};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::drain;

    async fn bound() -> (TcpListener, SocketAddr) {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    /// Echoes bytes, and panics at a zero.
    async fn echo(mut stream: TcpStream, _: SocketAddr) {
        while let Ok(byte) = stream.read_u8().await {
            assert_ne!(byte, 0);
            stream.write_u8(byte).await.unwrap();
        }
    }

    async fn echoes(stream: &mut TcpStream, byte: u8) -> bool {
        stream.write_u8(byte).await.is_ok() && stream.read_u8().await.is_ok()
    }

    fn is_full(begin: &str) -> bool {
        let mut failing = step::failing().into_iter();
        failing.any(|(purpose, cause)| purpose == Purpose::Accept && cause.starts_with(begin))
    }

    #[tokio::test]
    async fn a_panic_closes_one_connection_and_frees_its_slot() {
        let (socket, address) = bound().await;
        tokio::spawn(Listener::queueing("a port", socket, 2).serve_until_dropped(echo));
        let mut good = TcpStream::connect(address).await.unwrap();
        let mut bad = TcpStream::connect(address).await.unwrap();
        let mut queued = TcpStream::connect(address).await.unwrap();
        assert!(!echoes(&mut bad, 0).await);
        assert!(echoes(&mut good, 1).await && echoes(&mut queued, 1).await);
    }

    #[tokio::test]
    async fn connections_beyond_the_permits_are_closed() {
        let (socket, address) = bound().await;
        let listener = Listener::per_address("a small port", socket, Permits::new(9, 1));
        let serving = tokio::spawn(listener.serve_until_dropped(echo));
        let mut first = TcpStream::connect(address).await.unwrap();
        let mut second = TcpStream::connect(address).await.unwrap();
        assert!(echoes(&mut first, 1).await && !echoes(&mut second, 1).await);
        assert!(is_full(
            "a small port: too many connections; refused 127.0.0.1:"
        ));
        serving.abort();
        assert!(first.read_u8().await.is_err());
    }

    #[tokio::test]
    async fn the_drain_waits_for_connections_until_it_is_forced() {
        let (socket, address) = bound().await;
        let (trigger, drain) = drain();
        let listener = Listener::queueing("a port", socket, 2);
        let serving = tokio::spawn(async move { listener.serve(&drain, echo).await });
        let mut client = TcpStream::connect(address).await.unwrap();
        assert!(echoes(&mut client, 1).await);
        let mut draining = Box::pin(trigger.drain(Duration::from_secs(3_600)));
        assert_eq!((&mut draining).now_or_never(), None);
        assert!(echoes(&mut client, 1).await && echoes(&mut client, 2).await);
        tokio::time::pause();
        assert!(!draining.await);
        serving.await.unwrap();
        assert!(client.read_u8().await.is_err());
    }

    /// Fails as often as its number says, then always has a connection.
    struct Failing(AtomicU32);

    impl Socket for Failing {
        type Stream = ();
        type Address = ();

        async fn next(&self) -> io::Result<((), ())> {
            let less = |left: u32| left.checked_sub(1);
            match self.0.try_update(Ordering::SeqCst, Ordering::SeqCst, less) {
                Ok(_) => Err(io::Error::from_raw_os_error(libc::EMFILE)),
                Err(_) => Ok(((), ())),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_of_connections_outlasts_errors_and_keeps_the_limit() {
        let started = tokio::time::Instant::now();
        let listener = Listener::queueing("a queue", Failing(3.into()), 1);
        let mut incoming = Box::pin(listener.incoming());
        let first = incoming.next().await.unwrap().unwrap();
        assert_eq!(started.elapsed(), 3 * ACCEPT_ERROR_PAUSE);
        assert!(timeout(FULL_AFTER / 2, incoming.next()).await.is_err() && !is_full("a queue"));
        assert!(timeout(FULL_AFTER, incoming.next()).await.is_err());
        assert!(is_full("a queue: too many connections; new ones wait"));
        drop(first);
        assert!(incoming.next().await.is_some());
    }
}
