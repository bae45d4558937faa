//! Traffic between two network namespaces, in the short turns of [`paired`](crate::paired) rounds.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clustermesh_integration::compare::Series;
use clustermesh_integration::lab::binaries_folder;
use clustermesh_integration::lab::host::{command_in, netns_path};
use clustermesh_integration::lab::pod::Pod;
use clustermesh_integration::lab::tap::in_netns;
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv, send};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Child;

use crate::cpu::{self, CLIENT_CPU, SERVER_CPU};
use crate::paired::{Rounds, Sample};
use crate::services::BACKEND_PORT;
use crate::site::at;

/// The factor from bytes to Gbit.
pub(crate) const GBIT: f64 = 8e-9;
/// The payload of a UDP packet.
pub(crate) const DATAGRAM_BYTES: usize = 64;
/// The size of a stream's writes and reads, as in iperf3.
const BLOCK_BYTES: usize = 128 << 10;
/// The turns of each pair in a round, and their length.
const SENDING_TURNS: (usize, Duration) = (30, Duration::from_millis(5));
const CONNECTING_TURNS: (usize, Duration) = (60, Duration::from_millis(2));
/// A stream that stands still for so long has failed.
const STALL_MAX: Duration = Duration::from_secs(10);
/// The first part of a turn does not count, because queues and caches fill. It lasts the turn's length divided by this.
const RAMP_DIVISOR: u32 = 5;

/// Two namespaces that one contender connects.
#[derive(Clone)]
pub(crate) struct Pair {
    pub name: &'static str,
    pub client: String,
    pub server: String,
    /// The server's address.
    pub address: String,
    /// The client's cgroup, whose eBPF programs see each new connection.
    pub cgroup: Option<PathBuf>,
    /// The number of connections that send at once.
    pub streams: usize,
    /// The processes whose processor time counts. Without any, the whole machine's counts.
    pub processes: Vec<Pid>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

impl Pair {
    pub(crate) fn new(name: &'static str, client: &str, server: &str, address: &str) -> Self {
        Self {
            name,
            client: client.to_owned(),
            server: server.to_owned(),
            address: address.to_owned(),
            cgroup: None,
            streams: 1,
            processes: Vec::new(),
        }
    }

    pub(crate) fn of_pods(name: &'static str, client: &Pod, server: &Pod) -> Result<Self> {
        Ok(Self {
            cgroup: Some(client.cgroup().to_owned()),
            ..Self::new(name, client.netns(), server.netns(), server.address(false)?)
        })
    }

    fn connect(&self, protocol: Protocol) -> Result<Connection> {
        let (client, server) = (netns_path(&self.client), netns_path(&self.server));
        let (any, address) = ((Ipv6Addr::UNSPECIFIED, 0), self.address.parse()?);
        if protocol == Protocol::Udp {
            let receiver = in_netns(&server, move || Ok(UdpSocket::bind(any)?))?;
            let sender = in_netns(&client, || Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
            sender.connect(SocketAddr::new(address, receiver.local_addr()?.port()))?;
            // The last datagram of a turn can be lost.
            receiver.set_read_timeout(Some(Duration::from_millis(1)))?;
            return Ok(Connection {
                sender: sender.into(),
                receiver: receiver.into(),
                bytes: DATAGRAM_BYTES,
            });
        }
        let listener = in_netns(&server, move || Ok(TcpListener::bind(any)?))?;
        let to = SocketAddr::new(address, listener.local_addr()?.port());
        let sender = in_netns(&client, move || {
            Ok(TcpStream::connect_timeout(&to, STALL_MAX)?)
        })?;
        let (receiver, _) = listener.accept()?;
        sender.set_write_timeout(Some(STALL_MAX))?;
        receiver.set_read_timeout(Some(STALL_MAX))?;
        Ok(Connection {
            sender: sender.into(),
            receiver: receiver.into(),
            bytes: BLOCK_BYTES,
        })
    }

    fn start_client(&self, port: u16) -> Result<Child> {
        let mut command = command_in(&self.client, self.cgroup.as_deref(), Path::new("taskset"));
        command.args(["--cpu-list", &CLIENT_CPU.to_string()]);
        command
            .arg(binaries_folder()?.join("clustermesh-bench"))
            .arg("connect");
        command.arg(netns_path(&self.server));
        command.arg(at(self.address.parse()?, port));
        Ok(command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?)
    }

    fn processor_time(&self) -> Result<Duration> {
        if self.processes.is_empty() {
            return cpu::of_machine();
        }
        self.processes.iter().copied().map(cpu::time).sum()
    }

    /// Sends on all connections for one turn, and waits until everything has arrived. The work is bytes.
    fn turn(&self, connections: &[Connection], length: Duration) -> Result<Sample> {
        let before = self.processor_time()?;
        let window = OnceLock::new();
        let turns = Vec::from_iter(connections.iter().map(|_| Turn::new(length, &window)));
        let (mut counted, mut all) = (0, 0);
        std::thread::scope(|scope| {
            let threads = connections.iter().zip(&turns).map(|(connection, turn)| {
                let receiver = scope.spawn(move || connection.receive(turn));
                let sender = scope.spawn(move || connection.send(turn));
                (sender, receiver)
            });
            for (sender, receiver) in Vec::from_iter(threads) {
                all += joined(sender)?;
                counted += joined(receiver)?;
            }
            anyhow::Ok(())
        })?;
        let used = self.processor_time()?.saturating_sub(before);
        Ok(Sample {
            work: counted as f64,
            seconds: length.as_secs_f64(),
            processor: used.as_secs_f64() * counted as f64 / all as f64,
            ..Sample::default()
        })
    }
}

fn joined<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a thread panicked"))?
}

/// The state that the two ends of a connection share during a turn.
struct Turn<'a> {
    length: Duration,
    /// The time that counts, for all connections of the pair. The first bytes that arrive set it, because a thread can be late.
    window: &'a OnceLock<Range<Instant>>,
    /// The end of a turn in which nothing arrives.
    deadline: Instant,
    /// The bytes of the whole turn. The sender sets this before its last write wakes the receiver.
    total: AtomicUsize,
}

impl<'a> Turn<'a> {
    fn new(length: Duration, window: &'a OnceLock<Range<Instant>>) -> Self {
        Self {
            length,
            window,
            deadline: Instant::now() + STALL_MAX,
            total: AtomicUsize::new(usize::MAX),
        }
    }

    /// Whether the bytes that arrive now count.
    fn counts(&self) -> bool {
        let now = Instant::now();
        let from = now + self.length / RAMP_DIVISOR;
        self.window
            .get_or_init(|| from..from + self.length)
            .contains(&now)
    }

    fn is_over(&self) -> bool {
        Instant::now() >= self.window.get().map_or(self.deadline, |of| of.end)
    }
}

struct Connection {
    sender: OwnedFd,
    receiver: OwnedFd,
    /// The size of one write.
    bytes: usize,
}

impl Connection {
    /// Returns the bytes that it has sent.
    fn send(&self, turn: &Turn<'_>) -> Result<usize> {
        cpu::pin(CLIENT_CPU)?;
        let (block, mut sent) = (vec![1; self.bytes], 0);
        while sent < turn.total.load(Ordering::SeqCst) {
            sent += block.len();
            if turn.is_over() {
                turn.total.store(sent, Ordering::SeqCst);
            }
            let taken = send(self.sender.as_raw_fd(), &block, MsgFlags::empty())?;
            ensure!(taken == block.len(), "the stream has stalled");
        }
        Ok(sent)
    }

    /// Returns the bytes that have arrived in the window.
    fn receive(&self, turn: &Turn<'_>) -> Result<usize> {
        cpu::pin(SERVER_CPU)?;
        let (mut block, mut received, mut counted) = (vec![1; self.bytes], 0, 0);
        while received < turn.total.load(Ordering::SeqCst) {
            match recv(self.receiver.as_raw_fd(), &mut block, MsgFlags::empty()) {
                Ok(0) => bail!("the connection was closed"),
                Ok(bytes) => {
                    received += bytes;
                    counted += bytes * usize::from(turn.counts());
                }
                Err(Errno::EAGAIN) if turn.is_over() => break,
                Err(Errno::EAGAIN | Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(counted)
    }
}

/// Adds one round. It has new connections, because the congestion control of one can stay in a slow state.
pub(crate) async fn add_round(
    taken: &mut Rounds,
    pairs: &[Pair],
    protocol: Protocol,
    (passes, length): (usize, Duration),
) -> Result<()> {
    let mut connections = Vec::new();
    for pair in pairs {
        let streams = (0..pair.streams).map(|_| pair.connect(protocol));
        connections.push(streams.collect::<Result<Vec<_>>>().context(pair.name)?);
    }
    let turn = async |place: usize| {
        let pair = &pairs[place];
        pair.turn(&connections[place], length).context(pair.name)
    };
    taken.add(passes, turn).await
}

/// Measures the throughput of each pair.
pub(crate) async fn throughput(
    pairs: &[Pair],
    protocol: Protocol,
    rounds: usize,
    progress: &dyn Fn(&str),
) -> Result<Rounds> {
    let mut taken = Rounds::new(pairs.len());
    for round in 1..=rounds {
        progress(&format!("throughput: round {round} of {rounds}"));
        add_round(&mut taken, pairs, protocol, SENDING_TURNS).await?;
    }
    Ok(taken)
}

/// Measures the new connections per second of each pair.
pub(crate) async fn connection_rates(
    pairs: &[Pair],
    rounds: usize,
    progress: &dyn Fn(&str),
) -> Result<Vec<Series>> {
    let mut taken = Rounds::new(pairs.len());
    for round in 1..=rounds {
        progress(&format!("connections: round {round} of {rounds}"));
        let mut clients = Vec::new();
        for (place, pair) in pairs.iter().enumerate() {
            // Pairs with the same server need different ports.
            let earlier = pairs[..place].iter().filter(|of| of.server == pair.server);
            clients.push(pair.start_client(BACKEND_PORT + u16::try_from(earlier.count())?)?);
        }
        let (passes, length) = CONNECTING_TURNS;
        let turn = async |place: usize| {
            let rate = connect_for(&mut clients[place], length).await;
            Ok(Sample {
                work: rate.context(pairs[place].name)? * length.as_secs_f64(),
                seconds: length.as_secs_f64(),
                ..Sample::default()
            })
        };
        taken.add(passes, turn).await?;
        for mut client in clients {
            client.kill().await?;
        }
    }
    Ok(taken.rates(1.0))
}

/// Returns the connections per second.
async fn connect_for(client: &mut Child, length: Duration) -> Result<f64> {
    let pipes = client.stdin.as_mut().zip(client.stdout.as_mut());
    let (input, output) = pipes.context("the client's pipes")?;
    let (order, mut rate) = (format!("{}\n", length.as_micros()), String::new());
    input.write_all(order.as_bytes()).await?;
    BufReader::new(output).read_line(&mut rate).await?;
    rate.trim().parse().context("the client has failed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_stream_gets_no_time_of_its_own() {
        let window = OnceLock::new();
        let [early, late] = [(); 2].map(|()| Turn::new(Duration::ZERO, &window));
        assert!(!late.is_over());
        early.counts();
        assert!(late.is_over());
    }
}
