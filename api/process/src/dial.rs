//! Opens this process's own connections, such as those to servers and relays. They can carry a mark, by which netfilter tells them from those of
//! other programs.

use std::io;
use std::net::SocketAddr;
use std::sync::{OnceLock, PoisonError, RwLock};
use std::time::Duration;

use tokio::net::{TcpSocket, TcpStream, ToSocketAddrs, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::proxy::Proxy;

/// As in Happy Eyeballs (RFC 8305).
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);
const ADDRESSES_MAX: usize = 32;

static MARK: OnceLock<u32> = OnceLock::new();
static PROXY: RwLock<Option<Proxy>> = RwLock::new(None);

/// Gives all further connections this `SO_MARK`. Only the first call counts.
pub fn mark_connections(mark: u32) {
    MARK.get_or_init(|| mark);
}

/// Sets the proxy for all further calls of [`connect_server`].
pub fn use_proxy(proxy: Option<Proxy>) {
    *PROXY.write().unwrap_or_else(PoisonError::into_inner) = proxy;
}

/// The proxy of [`use_proxy`].
#[must_use]
pub fn proxy() -> Option<Proxy> {
    PROXY.read().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Connects to a server of the own cluster, through this process's proxy if it has one.
///
/// # Errors
/// As [`connect`], or the proxy refuses.
pub async fn connect_server(host: &str, port: u16) -> io::Result<TcpStream> {
    match proxy() {
        Some(proxy) => Box::pin(proxy.connect(host, port)).await,
        None => connect((host, port)).await,
    }
}

/// Connects to the first address of `to` that accepts.
///
/// # Errors
/// The name has no address (`NotFound`), or none accepts; the error is that of the last one.
pub async fn connect(to: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let unresolved = |error: io::Error| io::Error::new(io::ErrorKind::NotFound, error);
    let addresses: Vec<SocketAddr> = lookup_host(to)
        .await
        .map_err(unresolved)?
        .take(ADDRESSES_MAX)
        .collect();
    match addresses[..] {
        [only] => connect_to(only).await,
        _ => race(addresses, connect_to).await,
    }
}

/// A silent address, such as a load balancer's in a lost zone, must not use up the caller's timeout.
async fn race<T, F>(addresses: Vec<SocketAddr>, attempt: impl Fn(SocketAddr) -> F) -> io::Result<T>
where
    T: Send + 'static,
    F: Future<Output = io::Result<T>> + Send + 'static,
{
    let mut last = io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
    let (mut waiting, mut running) = (addresses.into_iter(), JoinSet::new());
    loop {
        if let Some(address) = waiting.next() {
            running.spawn(attempt(address));
        }
        match timeout(NEXT_ADDRESS_AFTER, running.join_next()).await {
            Ok(Some(ended)) => match ended? {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error,
            },
            Ok(None) => return Err(last),
            Err(_) => {}
        }
    }
}

async fn connect_to(address: SocketAddr) -> io::Result<TcpStream> {
    socket_for(address)?.connect(address).await
}

/// Opens a socket for a connection to that address.
///
/// # Errors
/// The kernel refused it.
pub fn socket_for(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    #[cfg(target_os = "linux")]
    if let Some(mark) = MARK.get() {
        // A user without the right to mark goes the way of other programs.
        let _ = socket2::SockRef::from(&socket).set_mark(*mark);
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Port 1 is silent, and port 2 refuses.
    async fn attempt(to: SocketAddr) -> io::Result<u16> {
        match to.port() {
            1 => std::future::pending().await,
            2 => Err(io::ErrorKind::ConnectionRefused.into()),
            port => Ok(port),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_and_refusing_addresses_do_not_hide_a_later_one() {
        for (ports, expected) in [
            ([1, 2, 3], Some(3)),
            ([4, 3, 1], Some(4)),
            ([2, 2, 2], None),
        ] {
            let addresses = ports.map(|port: u16| SocketAddr::from(([192, 0, 2, 1], port)));
            let raced = timeout(Duration::from_secs(1), race(addresses.to_vec(), attempt));
            assert_eq!(raced.await.unwrap().ok(), expected);
        }
    }
}
