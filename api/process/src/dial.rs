//! Opens this process's own connections, such as those to servers and relays. They can carry a mark, by which netfilter tells them from those of
//! other programs.

use std::io;
use std::net::SocketAddr;
use std::sync::OnceLock;

use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream, ToSocketAddrs, lookup_host};

static MARK: OnceLock<u32> = OnceLock::new();

/// Gives all further connections this `SO_MARK`. Only the first call counts.
pub fn mark_connections(mark: u32) {
    MARK.get_or_init(|| mark);
}

/// Connects to the first address of `to` that accepts.
///
/// # Errors
/// The name has no address, or none accepts; the error is that of the last one.
pub async fn connect(to: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let mut last = io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
    for address in lookup_host(to).await? {
        match connect_to(address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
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
    if let Some(mark) = MARK.get() {
        // A user without the right to mark goes the way of other programs.
        let _ = SockRef::from(&socket).set_mark(*mark);
    }
    Ok(socket)
}
