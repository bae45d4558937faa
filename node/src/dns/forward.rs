//! Forwards queries about other domains to the upstream resolvers.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use clustermesh_ebpf::abi::{DNS_IDENTITY_SHIFT, DNS_UPSTREAM_MARK};
use clustermesh_node_core::dns::is_response_to;
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::{Instant, timeout_at};

use super::listen::Client;
use crate::dns::config::{Dns, PORT_DEFAULT};

/// The machine's own list of resolvers.
pub const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Time limit for each resolver before the next one is asked.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Time limit for all of them together; resolvers in programs wait for 5 s.
const ALL_WITHIN: Duration = Duration::from_millis(4_500);
/// Number of resolvers that are read from `resolv.conf`. The C library has the same limit.
const RESOLVERS_MAX: usize = 3;
/// Largest answer, bytes.
const ANSWER_BYTES_MAX: usize = u16::MAX as usize;
/// Length of a query's id, which comes first.
const ID_BYTES: usize = 2;

/// Why no upstream resolver has answered.
#[derive(Debug, thiserror::Error)]
pub enum ForwardError {
    #[error(
        "no upstream resolver: {RESOLV_CONF} names none but this agent; set dns.upstreams in the agent's configuration"
    )]
    NoUpstream,
    /// The last resolver that was asked did not answer.
    #[error("resolver {0} does not answer: {1}")]
    Failed(SocketAddr, #[source] io::Error),
}

/// Returns the resolvers to ask in turn, without the agent itself, which listens on the addresses `own`.
pub fn upstreams(config: &Dns, resolv_conf: &Path, own: &[IpAddr]) -> Vec<SocketAddr> {
    let mut found: Vec<SocketAddr> = if config.upstreams.is_empty() {
        // Without that file there is no resolver to ask.
        let text = std::fs::read_to_string(resolv_conf).unwrap_or_default();
        resolvers_of(&text)
    } else {
        config.upstreams.iter().map(|at| at.address()).collect()
    };
    found.retain(|at| at.port() != config.port || !own.contains(&at.ip()));
    found
}

/// Returns whether programs of this machine ask one of the addresses `own`, and others if that one refuses.
pub fn has_others(resolv_conf: &Path, own: &[IpAddr]) -> bool {
    let text = std::fs::read_to_string(resolv_conf).unwrap_or_default();
    let resolvers = resolvers_of(&text);
    let count = resolvers.iter().filter(|at| own.contains(&at.ip())).count();
    count != 0 && count < resolvers.len()
}

/// Returns the resolvers that the text of a `resolv.conf` names.
fn resolvers_of(text: &str) -> Vec<SocketAddr> {
    text.lines()
        .filter_map(|line| {
            let mut words = line.split_whitespace();
            words.next().filter(|word| *word == "nameserver")?;
            // A zone, as in `fe80::1%eth0`, needs the device's number. Such resolvers are left out.
            let address: IpAddr = words.next()?.parse().ok()?;
            Some(SocketAddr::new(address, PORT_DEFAULT))
        })
        .take(RESOLVERS_MAX)
        .collect()
}

/// Asks the resolvers in turn and returns the first answer.
pub async fn forward(
    upstreams: &[SocketAddr],
    query: &[u8],
    by_udp: bool,
) -> Result<Vec<u8>, ForwardError> {
    let end = Instant::now() + ALL_WITHIN;
    let mut last = ForwardError::NoUpstream;
    for resolver in upstreams {
        let until = end.min(Instant::now() + ANSWER_WITHIN);
        match ask(*resolver, None, query, by_udp, until).await {
            Ok(answer) => return Ok(answer),
            Err(error) => last = ForwardError::Failed(*resolver, error),
        }
    }
    Err(last)
}

/// Asks the server that the client has chosen, under the client's identity. Asks `upstreams` if it has chosen this resolver.
pub(super) async fn forward_for(
    client: &Client,
    upstreams: impl FnOnce() -> Vec<SocketAddr>,
    query: &[u8],
) -> Result<Vec<u8>, ForwardError> {
    let Some(redirected) = client.redirected else {
        let upstreams = upstreams();
        return forward(&upstreams, query, client.by_udp).await;
    };
    let server = redirected.server.address;
    let mark = DNS_UPSTREAM_MARK | (redirected.asker << DNS_IDENTITY_SHIFT);
    let until = Instant::now() + ALL_WITHIN;
    let answer = ask(server, Some(mark), query, client.by_udp, until).await;
    answer.map_err(|error| ForwardError::Failed(server, error))
}

async fn ask(
    resolver: SocketAddr,
    mark: Option<u32>,
    query: &[u8],
    by_udp: bool,
    until: Instant,
) -> io::Result<Vec<u8>> {
    let asked = async {
        if by_udp {
            ask_by_udp(resolver, mark, query).await
        } else {
            ask_by_tcp(resolver, mark, query).await
        }
    };
    let answered = timeout_at(until, asked).await;
    answered.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Sends the query from a port of its own with a random id, so that a forged answer must guess both.
async fn ask_by_udp(resolver: SocketAddr, mark: Option<u32>, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = match resolver {
        SocketAddr::V4(_) => std::net::Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => std::net::Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    if let Some(mark) = mark {
        SockRef::from(&socket).set_mark(mark)?;
    }
    socket.connect(resolver).await?;
    let (sent, id) = with_new_id(query);
    socket.send(&sent).await?;
    let mut buffer = vec![0; ANSWER_BYTES_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let answer = buffer.get(..length).unwrap_or_default();
        if answer.starts_with(&id) && is_response_to(answer, query) {
            return Ok(with_id_of(query, answer));
        }
    }
}

async fn ask_by_tcp(resolver: SocketAddr, mark: Option<u32>, query: &[u8]) -> io::Result<Vec<u8>> {
    let socket = match resolver {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(mark) = mark {
        SockRef::from(&socket).set_mark(mark)?;
    }
    let mut stream = socket.connect(resolver).await?;
    let (sent, id) = with_new_id(query);
    write_message(&mut stream, &sent).await?;
    let answer = read_message(&mut stream, ANSWER_BYTES_MAX).await?;
    if answer.starts_with(&id) && is_response_to(&answer, query) {
        return Ok(with_id_of(query, &answer));
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidData,
        "the answer is to another question",
    ))
}

fn with_new_id(query: &[u8]) -> (Vec<u8>, [u8; ID_BYTES]) {
    let id: [u8; ID_BYTES] = rand::random();
    let rest = query.get(ID_BYTES..).unwrap_or_default();
    ([&id, rest].concat(), id)
}

fn with_id_of(query: &[u8], answer: &[u8]) -> Vec<u8> {
    let id = query.get(..ID_BYTES).unwrap_or_default();
    let rest = answer.get(ID_BYTES..).unwrap_or_default();
    [id, rest].concat()
}

/// Reads one message from a TCP connection. Two bytes with its length come first.
pub async fn read_message(stream: &mut TcpStream, bytes_max: usize) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > bytes_max {
        let text = format!("message of {length} bytes, {bytes_max} are taken");
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Writes one message, preceded by its length.
pub async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len())
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "message too long"))?;
    // Both go out in one segment, because some clients take a separate length for a whole message.
    stream
        .write_all(&[&length.to_be_bytes()[..], message].concat())
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolvers_are_those_of_the_machine_but_never_this_agent() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let text = "# nameserver 9.9.9.9\nsearch a.example\nnameserver 10.1.0.1\nnameserver\tfd00::1 # x\nnameserver fe80::1%eth0\nnameserver nonsense\n";
        std::fs::write(&path, text).unwrap();
        let own: SocketAddr = "10.1.0.1:53".parse().unwrap();
        let found = upstreams(&Dns::default(), &path, &[own.ip()]);
        assert_eq!(found, ["[fd00::1]:53".parse().unwrap()]);
        assert!(has_others(&path, &[own.ip()]));
        assert!(!has_others(&path, &[[192, 0, 2, 1].into()]));
        assert!(!has_others(&path, &[own.ip(), "fd00::1".parse().unwrap()]));
        let config = Dns {
            upstreams: vec![
                crate::dns::config::Upstream::WithPort(own),
                crate::dns::config::Upstream::Address([192, 0, 2, 1].into()),
            ],
            ..Dns::default()
        };
        let found = upstreams(&config, &path, &[own.ip()]);
        assert_eq!(found, ["192.0.2.1:53".parse().unwrap()]);
    }

    /// Builds a query for the root's addresses with this id.
    fn query(id: u8) -> Vec<u8> {
        vec![0, id, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 1]
    }

    #[tokio::test]
    async fn the_answer_must_have_the_number_and_question_of_what_was_sent() {
        let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let resolvers = [silent.local_addr().unwrap(), upstream.local_addr().unwrap()];
        let asked = query(7);
        let served = async {
            let mut buffer = [0; 512];
            let (length, client) = upstream.recv_from(&mut buffer).await.unwrap();
            let sent = &buffer[..length];
            assert_eq!(sent[2..], asked[2..]);
            let mut good = sent.to_vec();
            good[2] |= 0x80;
            let mut another_number = good.clone();
            another_number[0] ^= 1;
            let mut another_question = good.clone();
            another_question[14] = 28;
            for answer in [&another_number, &another_question, &good] {
                upstream.send_to(answer, client).await.unwrap();
            }
        };
        let (answer, ()) = tokio::join!(forward(&resolvers, &asked, true), served);
        let mut expected = asked.clone();
        expected[2] |= 0x80;
        assert_eq!(answer.unwrap(), expected);
    }

    #[tokio::test]
    async fn without_a_resolver_the_remedy_is_named() {
        let error = forward(&[], b"", true).await.unwrap_err().to_string();
        assert!(error.contains("dns.upstreams"), "{error}");
    }
}
