//! The agents' port for finding servers. Its answers are only hints: each server must still show its certificate.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use clustermesh_process::dial;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpSocket;
use tokio::time::timeout;

/// The TCP port. An agent reads nothing there: it answers and closes.
pub const PORT: u16 = 4247;
/// Limit of one exchange.
pub const TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_BYTES_MAX: u64 = 8 << 10;
/// The chart allows no more replicas, and one that answers names the others.
const SERVERS_MAX: usize = 5;

/// Asks a node for the URLs of its servers.
///
/// # Errors
/// It does not answer in time.
pub async fn ask(node: IpAddr) -> io::Result<Vec<String>> {
    ask_from(socket_for(node)?, node).await
}

/// As [`ask`], from a prepared socket.
///
/// # Errors
/// As [`ask`].
pub async fn ask_from(socket: TcpSocket, node: IpAddr) -> io::Result<Vec<String>> {
    let answer = read(socket, node).await?;
    Ok(answer
        .lines()
        .take(SERVERS_MAX)
        .map(str::to_owned)
        .collect())
}

fn socket_for(host: IpAddr) -> io::Result<TcpSocket> {
    dial::socket_for(SocketAddr::new(host, PORT))
}

async fn read(socket: TcpSocket, host: IpAddr) -> io::Result<String> {
    let exchange = async {
        let stream = socket.connect(SocketAddr::new(host, PORT)).await?;
        let mut answer = String::new();
        stream
            .take(ANSWER_BYTES_MAX)
            .read_to_string(&mut answer)
            .await?;
        io::Result::Ok(answer)
    };
    timeout(TIMEOUT, exchange).await?
}
