//! The workload of `make year`. It sends datagrams to all others without pause, notes those that arrive, and calls by TCP on request.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

/// The TCP and UDP port that is open to all.
pub const OPEN_PORT: u16 = 80;
/// The UDP port that a policy guards.
pub const GUARDED_PORT: u16 = 81;
/// Start of each payload, which continues with `FROM TO ROUND`.
pub const MARKER: &str = "year-payload";
const SEND_EVERY: Duration = Duration::from_secs(1);

/// One line of input.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Order {
    /// Payloads carry this number from now on.
    pub round: usize,
    /// The receivers of datagrams.
    pub others: BTreeMap<String, Ipv4Addr>,
    /// Established connections to anybody else are closed.
    pub keep: Vec<String>,
    /// These run at the same time.
    pub calls: Vec<Call>,
    /// Time limit of each call.
    pub timeout_ms: u64,
}

/// One exchange over TCP.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Call {
    /// Name of the receiver.
    pub to: String,
    /// Its Service.
    pub address: SocketAddr,
    /// Whether to use the established connection. The first such call opens it.
    pub is_established: bool,
}

/// The end of a [`Call`].
#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum Outcome {
    /// The echo has arrived.
    Answered,
    /// Another attempt may succeed.
    Failed(String),
    /// The established connection has ended.
    Broken(String),
}

/// The datagrams of one sender at one port.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Heard {
    /// Name of the sender.
    pub from: String,
    /// The receiving port.
    pub port: u16,
    /// The round in which they were sent.
    pub round: usize,
    /// The round of the datagram before them.
    pub previous_round: usize,
    /// The longest silence before one of them.
    pub gap: Duration,
}

/// One line of output.
#[derive(Debug, Deserialize, Serialize)]
pub struct Report {
    /// In the order of the calls.
    pub outcomes: Vec<Outcome>,
    /// Arrivals since the last report.
    pub heard: Vec<Heard>,
}

type Inbox = Arc<Mutex<BTreeMap<(String, u16, usize), Heard>>>;

/// Returns sender, receiver and round of a payload.
#[must_use]
pub fn parse(payload: &str) -> Option<(&str, &str, usize)> {
    let mut words = payload.strip_prefix(MARKER)?.split_whitespace();
    Some((words.next()?, words.next()?, words.next()?.parse().ok()?))
}

fn payload(from: &str, to: &str, round: usize) -> Vec<u8> {
    format!("{MARKER} {from} {to} {round}\n").into_bytes()
}

/// Follows orders until standard input ends.
///
/// # Errors
/// When a port is taken, or a line is no order.
pub async fn run(name: String) -> Result<()> {
    let (any, inbox) = (Ipv4Addr::UNSPECIFIED, Inbox::default());
    tokio::spawn(echo(TcpListener::bind((any, OPEN_PORT)).await?));
    for port in [OPEN_PORT, GUARDED_PORT] {
        tokio::spawn(receive(
            UdpSocket::bind((any, port)).await?,
            port,
            Arc::clone(&inbox),
        ));
    }
    let (latest, orders) = watch::channel(Order::default());
    tokio::spawn(send(UdpSocket::bind((any, 0)).await?, name.clone(), orders));
    let (input, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        std::io::stdin()
            .lines()
            .try_for_each(|line| input.blocking_send(line))
    });
    let mut established = BTreeMap::<String, Connection>::new();
    while let Some(line) = lines.recv().await {
        let order: Order = serde_json::from_str(&line?)?;
        if latest.borrow().round != order.round {
            latest.send_replace(order.clone());
        }
        established.retain(|to, _| order.keep.contains(to));
        let limit = Duration::from_millis(order.timeout_ms);
        let calls = order.calls.iter().map(|call| {
            let open = call.is_established.then(|| established.remove(&call.to));
            attempt(
                call.address,
                open.flatten(),
                payload(&name, &call.to, order.round),
                limit,
            )
        });
        let ended = join_all(calls).await;
        let mut outcomes = Vec::new();
        for (call, (outcome, connection)) in order.calls.into_iter().zip(ended) {
            outcomes.push(outcome);
            if let Some(connection) = connection.filter(|_| call.is_established) {
                established.insert(call.to, connection);
            }
        }
        let heard = std::mem::take(&mut *inbox.lock().unwrap_or_else(PoisonError::into_inner));
        let heard = heard.into_values().collect();
        println!("{}", serde_json::to_string(&Report { outcomes, heard })?);
    }
    Ok(())
}

struct Connection {
    stream: TcpStream,
    /// Includes the bytes of calls that ran out of time, so a late echo does not answer a later call.
    awaited_bytes: usize,
}

impl Connection {
    async fn exchange(&mut self, payload: &[u8]) -> std::io::Result<()> {
        self.awaited_bytes += self.stream.write(payload).await?;
        while self.awaited_bytes > 0 {
            match self.stream.read(&mut [0; 1_024]).await? {
                0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
                length => self.awaited_bytes = self.awaited_bytes.saturating_sub(length),
            }
        }
        Ok(())
    }
}

async fn attempt(
    address: SocketAddr,
    open: Option<Connection>,
    payload: Vec<u8>,
    limit: Duration,
) -> (Outcome, Option<Connection>) {
    let silence = Outcome::Failed("no answer".to_owned());
    if let Some(mut connection) = open {
        return match timeout(limit, connection.exchange(&payload)).await {
            Ok(Ok(())) => (Outcome::Answered, Some(connection)),
            Ok(Err(error)) => (Outcome::Broken(error.to_string()), None),
            Err(_) => (silence, Some(connection)),
        };
    }
    let opening = async {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        // A closed connection must not retransmit its payload in a later round, which has other rules.
        let reset = libc::linger {
            l_onoff: 1,
            l_linger: 0,
        };
        nix::sys::socket::setsockopt(&stream, nix::sys::socket::sockopt::Linger, &reset)?;
        let mut connection = Connection {
            stream,
            awaited_bytes: 0,
        };
        connection.exchange(&payload).await.map(|()| connection)
    };
    match timeout(limit, opening).await {
        Ok(Ok(connection)) => (Outcome::Answered, Some(connection)),
        Ok(Err(error)) => (Outcome::Failed(error.to_string()), None),
        Err(_) => (silence, None),
    }
}

async fn echo(listener: TcpListener) {
    loop {
        if let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut reader, mut writer) = stream.split();
                tokio::io::copy(&mut reader, &mut writer).await
            });
        }
    }
}

async fn send(socket: UdpSocket, name: String, mut orders: watch::Receiver<Order>) {
    while !matches!(timeout(SEND_EVERY, orders.changed()).await, Ok(Err(_))) {
        let order = orders.borrow().clone();
        for (to, address) in order.others {
            for port in [OPEN_PORT, GUARDED_PORT] {
                // A Service without a backend refuses. The receiver reports the silence.
                let _ = socket
                    .send_to(&payload(&name, &to, order.round), (address, port))
                    .await;
            }
        }
    }
}

async fn receive(socket: UdpSocket, port: u16, inbox: Inbox) {
    let (mut buffer, mut latest) = ([0; 128], BTreeMap::new());
    while let Ok(length) = socket.recv(&mut buffer).await {
        let Some((from, _, round)) = str::from_utf8(&buffer[..length]).ok().and_then(parse) else {
            continue;
        };
        let (from, now) = (from.to_owned(), Instant::now());
        let (previous_round, before) = latest
            .insert(from.clone(), (round, now))
            .unwrap_or((round, now));
        let gap = now - before;
        let mut inbox = inbox.lock().unwrap_or_else(PoisonError::into_inner);
        let heard = inbox.entry((from.clone(), port, round)).or_insert(Heard {
            from,
            port,
            round,
            previous_round,
            gap,
        });
        heard.gap = heard.gap.max(gap);
    }
}
