//! The agents' port for finding servers. Its answers are only hints: each server must still show its certificate.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use std::{fmt, io};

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

/// A VM's answer to a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmAnswer {
    /// The VM's cluster.
    pub cluster: String,
    /// If so, the VM ignores the call.
    pub has_session: bool,
    /// The address from which the call came.
    pub caller: IpAddr,
}

impl fmt::Display for VmAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.cluster, self.has_session, self.caller)
    }
}

impl VmAnswer {
    /// Later releases may add words.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        Some(Self {
            cluster: words.next()?.to_owned(),
            has_session: words.next()?.parse().ok()?,
            caller: words.next()?.parse().ok()?,
        })
    }
}

/// Calls a VM. If it has no session, it then looks for a server on this host. Returns `None` unless a VM of `cluster` answers.
pub async fn call_vm(address: IpAddr, cluster: &str) -> Option<VmAnswer> {
    let text = read(socket_for(address).ok()?, address).await.ok()?;
    VmAnswer::parse(&text).filter(|answer| answer.cluster == cluster)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_vms_answer_is_taken_for_one() {
        let answer = VmAnswer::parse("east true 2001:db8::1 later").unwrap();
        assert_eq!(answer.to_string(), "east true 2001:db8::1");
        for other in ["", "east false", "https://a:1\nhttps://b:1\nhttps://c:1"] {
            assert_eq!(VmAnswer::parse(other), None);
        }
    }
}
