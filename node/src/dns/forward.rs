//! Forwards queries about other domains to the upstream resolvers.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clustermesh_ebpf::abi::{DNS_IDENTITY_SHIFT, DNS_UPSTREAM_MARK};
use clustermesh_node_core::dns::dns64::{self, Dns64};
use clustermesh_node_core::dns::is_response_to;
use clustermesh_node_core::dns::upstreams::{DEADLINE_MS, Health, Outcome, Step};
use clustermesh_node_core::nat64::Prefix;
use clustermesh_process::Stopwatch;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use nix::net::if_::if_nametoindex;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, UdpSocket, UnixStream};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::listen::Client;
use crate::dns::config::{Dns, PORT_DEFAULT};

/// The machine's own list of resolvers.
pub const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Time after which a UDP query is sent again. It doubles each time.
const RESEND_AFTER: Duration = Duration::from_millis(500);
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
    #[error("DNS64 cannot read the response of an upstream resolver")]
    Unreadable,
    /// The last resolver that was asked or has failed.
    #[error("resolver {0} does not answer: {1}")]
    Failed(SocketAddr, #[source] io::Error),
}

/// Returns the resolvers to ask in turn, without the agent itself, which listens on the addresses `own`.
pub fn upstreams(config: &Dns, resolv_conf: &Path, own: &[IpAddr]) -> Vec<SocketAddr> {
    let is_other = |at: &SocketAddr| at.port() != config.port || !own.contains(&at.ip());
    if !config.upstreams.is_empty() {
        let configured = config.upstreams.iter().map(|at| at.address());
        return configured.filter(is_other).collect();
    }
    // Without that file there is no resolver to ask.
    let text = std::fs::read_to_string(resolv_conf).unwrap_or_default();
    let others = resolvers_of(&text).filter(is_other);
    others.take(RESOLVERS_MAX).collect()
}

/// Returns whether programs of this machine ask one of the addresses `own`, and others if that one refuses.
pub fn has_others(resolv_conf: &Path, own: &[IpAddr]) -> bool {
    let text = std::fs::read_to_string(resolv_conf).unwrap_or_default();
    let resolvers: Vec<SocketAddr> = resolvers_of(&text).take(RESOLVERS_MAX).collect();
    let count = resolvers.iter().filter(|at| own.contains(&at.ip())).count();
    count != 0 && count < resolvers.len()
}

/// Returns the resolvers that the text of a `resolv.conf` names.
fn resolvers_of(text: &str) -> impl Iterator<Item = SocketAddr> {
    text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|word| *word == "nameserver")?;
        let word = words.next()?;
        let Some((address, zone)) = word.split_once('%') else {
            return Some(SocketAddr::new(word.parse().ok()?, PORT_DEFAULT));
        };
        let device = if_nametoindex(zone).ok().or_else(|| zone.parse().ok())?;
        Some(SocketAddrV6::new(address.parse().ok()?, PORT_DEFAULT, 0, device).into())
    })
}

/// Asks upstream resolvers, and remembers which of them answer. Clones share that.
#[derive(Clone)]
pub(super) struct Forwarder {
    health: Arc<Mutex<Health>>,
    clock: Stopwatch,
}

impl Default for Forwarder {
    fn default() -> Self {
        Self {
            health: Arc::default(),
            clock: Stopwatch::start(),
        }
    }
}

impl Forwarder {
    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the upstreams that are passed over.
    pub fn unhealthy(&self) -> Vec<SocketAddr> {
        self.health().unhealthy()
    }

    /// Asks the server that the client has chosen, under the client's identity. Asks `upstreams` if it has chosen this resolver,
    /// and then applies DNS64 with `prefix`.
    pub async fn forward_for(
        &self,
        client: &Client,
        upstreams: impl FnOnce() -> Vec<SocketAddr>,
        prefix: Option<Prefix>,
        query: &[u8],
    ) -> Result<Vec<u8>, ForwardError> {
        let Some(redirected) = client.redirected else {
            let upstreams = upstreams();
            return match prefix.and_then(|prefix| Dns64::of(prefix, query, client.by_udp)) {
                Some(dns64) => {
                    Box::pin(self.synthesize(dns64, &upstreams, query, client.by_udp)).await
                }
                None => self.forward(&upstreams, query, client.by_udp).await,
            };
        };
        let server = redirected.server.address;
        let mark = DNS_UPSTREAM_MARK | (redirected.asker << DNS_IDENTITY_SHIFT);
        let answer = ask(server, Some(mark), query, client.by_udp).await;
        answer.map_err(|error| ForwardError::Failed(server, error))
    }

    async fn synthesize(
        &self,
        mut dns64: Dns64,
        upstreams: &[SocketAddr],
        query: &[u8],
        by_udp: bool,
    ) -> Result<Vec<u8>, ForwardError> {
        let step = match dns64.begin() {
            Some(step) => step,
            None => {
                let first = self.forward(upstreams, query, by_udp).await;
                let Some(step) = dns64.after(first.as_deref().ok()) else {
                    return first;
                };
                step
            }
        };
        match step {
            dns64::Step::Answer(answer) => Ok(answer),
            dns64::Step::Ask(further) => {
                let second = self.forward(upstreams, &further, by_udp).await?;
                dns64.conclude(&second).ok_or(ForwardError::Unreadable)
            }
        }
    }

    async fn forward(
        &self,
        upstreams: &[SocketAddr],
        query: &[u8],
        by_udp: bool,
    ) -> Result<Vec<u8>, ForwardError> {
        let mut exchange = self.health().begin(upstreams);
        let (begun, mut attempts) = (Stopwatch::start(), FuturesUnordered::new());
        let (mut responses, mut error) = (BTreeMap::new(), ForwardError::NoUpstream);
        loop {
            let elapsed_ms = begun.now_ms();
            let until_ms = match exchange.step(elapsed_ms) {
                Step::Ask(place, to) => {
                    attempts.push(async move { (place, to, ask(to, None, query, by_udp).await) });
                    error = ForwardError::Failed(to, io::ErrorKind::TimedOut.into());
                    continue;
                }
                Step::WaitUntil(until_ms) => until_ms,
                Step::Use(place) => {
                    let due = self.health().finish(&exchange, place, self.clock.now_ms());
                    for upstream in due {
                        tokio::spawn(self.clone().probe(upstream, query.to_vec(), by_udp));
                    }
                    return responses.remove(&place).ok_or(error);
                }
                Step::Fail => return Err(error),
            };
            tokio::select! {
                biased;
                Some((place, to, result)) = attempts.next() => match result {
                    Ok(response) => {
                        exchange.record(place, Outcome::of(&response));
                        responses.insert(place, response);
                    }
                    Err(cause) => {
                        exchange.record(place, Outcome::Unreachable);
                        error = ForwardError::Failed(to, cause);
                    }
                },
                () = sleep(Duration::from_millis(until_ms.saturating_sub(elapsed_ms))) => {}
            }
        }
    }

    async fn probe(self, upstream: SocketAddr, query: Vec<u8>, by_udp: bool) {
        let begun = Stopwatch::start();
        let response = ask(upstream, None, &query, by_udp).await;
        let outcome = response.map_or(Outcome::Unreachable, |bytes| Outcome::of(&bytes));
        self.health().probed(upstream, outcome, begun.now_ms());
    }
}

/// Returns whether a resolver answers a query without an error.
pub(super) async fn answers(resolver: SocketAddr, query: &[u8]) -> bool {
    let response = ask(resolver, None, query, true).await;
    response.is_ok_and(|response| Outcome::of(&response) == Outcome::Answer)
}

async fn ask(
    resolver: SocketAddr,
    mark: Option<u32>,
    query: &[u8],
    by_udp: bool,
) -> io::Result<Vec<u8>> {
    let asked = async {
        if by_udp {
            ask_by_udp(resolver, mark, query).await
        } else {
            ask_by_tcp(resolver, mark, query).await
        }
    };
    timeout(Duration::from_millis(DEADLINE_MS), asked).await?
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
    // It is not zeroed, so the queries that wait for a dead upstream occupy few pages.
    let mut buffer = Vec::with_capacity(ANSWER_BYTES_MAX);
    let mut pause = RESEND_AFTER;
    loop {
        socket.send(&sent).await?;
        let until = Instant::now() + pause;
        while let Ok(received) = timeout_at(until, socket.recv_buf(&mut buffer)).await {
            received?;
            if buffer.starts_with(&id) && is_response_to(&buffer, query) {
                return Ok(with_id_of(query, &buffer));
            }
            buffer.clear();
        }
        pause *= 2;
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
    exchange(socket.connect(resolver).await?, query).await
}

/// Asks over TCP through the node's proxy, which connects from the pod's address and with its SVID.
pub(super) async fn ask_as_pod(
    mut proxy: UnixStream,
    pod: IpAddr,
    server: SocketAddr,
    query: &[u8],
) -> Result<Vec<u8>, ForwardError> {
    let asked = async move {
        proxy
            .write_all(format!("{} {server}\n", pod.to_canonical()).as_bytes())
            .await?;
        exchange(proxy, query).await
    };
    let answer = timeout(Duration::from_millis(DEADLINE_MS), asked).await;
    answer
        .map_err(io::Error::from)
        .flatten()
        .map_err(|error| ForwardError::Failed(server, error))
}

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    query: &[u8],
) -> io::Result<Vec<u8>> {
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
pub async fn read_message(
    stream: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> io::Result<Vec<u8>> {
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
pub async fn write_message(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &[u8],
) -> io::Result<()> {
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
        let text = "# nameserver 9.9.9.9\nsearch a.example\nnameserver 10.1.0.1\nnameserver\tfd00::1 # x\nnameserver fe80::1%lo\nnameserver nonsense\nnameserver 192.0.2.3\nnameserver 192.0.2.4\n";
        std::fs::write(&path, text).unwrap();
        let own: SocketAddr = "10.1.0.1:53".parse().unwrap();
        let found = upstreams(&Dns::default(), &path, &[own.ip()]);
        let expected = ["[fd00::1]:53", "[fe80::1%1]:53", "192.0.2.3:53"];
        assert_eq!(found, expected.map(|at| at.parse::<SocketAddr>().unwrap()));
        assert!(has_others(&path, &[own.ip()]));
        assert!(!has_others(&path, &[[192, 0, 2, 1].into()]));
        assert!(!has_others(
            &path,
            &[own.ip(), found[0].ip(), found[1].ip()]
        ));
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
        let forwarder = Forwarder::default();
        let (answer, ()) = tokio::join!(forwarder.forward(&resolvers, &asked, true), served);
        let mut expected = asked.clone();
        expected[2] |= 0x80;
        assert_eq!(answer.unwrap(), expected);
    }

    /// Starts an upstream that ignores the first `lost` queries, and answers the others with this response code.
    async fn upstream(lost: usize, code: u8) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut message = [0; 512];
            for count in 0..usize::MAX {
                let (length, client) = socket.recv_from(&mut message).await.unwrap();
                message[2] |= 0x80;
                message[3] |= code;
                if count >= lost {
                    socket.send_to(&message[..length], client).await.unwrap();
                }
            }
        });
        address
    }

    #[tokio::test]
    async fn errors_lead_to_the_next_upstream_and_a_lost_query_is_sent_again() {
        let all = [
            upstream(0, 5).await,
            upstream(0, 2).await,
            upstream(1, 0).await,
        ];
        for (upstreams, code) in [(&all[..], 0), (&all[..2], 5)] {
            let answer = Forwarder::default()
                .forward(upstreams, &query(7), true)
                .await;
            assert_eq!(answer.unwrap()[3], code);
        }
    }

    #[tokio::test]
    async fn without_a_resolver_the_remedy_is_named() {
        let forwarded = Forwarder::default().forward(&[], b"", true).await;
        let error = forwarded.unwrap_err().to_string();
        assert!(error.contains("dns.upstreams"), "{error}");
    }
}
