//! New connections, one after another, counted by outcome and by the server that answered.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::tcp_info::{FIRST_RETRANSMISSION, TcpInfo};
use super::{Counts, end_signal};
use crate::wait::WAIT;

/// End of a probe. SIGTERM always ends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// After this many attempts.
    Attempts(u64),
    /// After the first success.
    FirstSuccess,
    /// Only by the signal.
    Signal,
}

/// When an attempt counts as failed, besides errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// TCP has to retransmit in the handshake. The kernels do all of that, so a client or server that waits for a
    /// processor fails no attempt.
    FirstSyn,
    /// A packet of the handshake is lost; one that is late is not. For paths through a process, such as our WireGuard
    /// device. An attempt without any answer takes a minute.
    NoLoss,
    /// Lookup, handshake and answer together take longer than this.
    Within(Duration),
}

/// Connects to `to` every `every`, reads the server's name, and counts. A host name is looked up anew for each attempt.
///
/// # Errors
/// When the signal handler cannot be installed.
pub async fn probe(to: &str, until: Until, every: Duration, patience: Patience) -> Result<Counts> {
    let mut end = end_signal()?;
    let mut counts = Counts::default();
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let start = Instant::now();
    if until == Until::Signal {
        clustermesh_process::notify_ready()?;
    }
    loop {
        tokio::select! {
            _ = end.recv() => break,
            _ = ticks.tick() => {}
        }
        let begun = Instant::now();
        match attempt(to, patience).await {
            Ok(Some(name)) => counts.success(start.elapsed(), begun.elapsed(), &name),
            Ok(None) => counts.failure("packet lost"),
            Err(error) => counts.failure(&error.kind().to_string()),
        }
        match until {
            Until::Attempts(wanted) if counts.attempts >= wanted => break,
            Until::FirstSuccess if counts.ok > 0 => break,
            Until::Attempts(_) | Until::FirstSuccess | Until::Signal => {}
        }
    }
    counts.close(start.elapsed());
    Ok(counts)
}

/// Returns the server's name, or `None` if a loss makes the attempt fail.
async fn attempt(to: &str, patience: Patience) -> std::io::Result<Option<String>> {
    let (whole, handshake) = match patience {
        Patience::FirstSyn => (WAIT, FIRST_RETRANSMISSION),
        Patience::NoLoss => (WAIT, WAIT),
        Patience::Within(limit) => (limit, limit),
    };
    let answered = async {
        let to = resolve(to).await?;
        let mut stream = timeout(handshake, TcpStream::connect(to)).await??;
        let name = read_name(&mut stream, to).await?;
        let has_failed =
            !matches!(patience, Patience::Within(_)) && TcpInfo::of(&stream)?.handshake_had_loss();
        Ok((!has_failed).then_some(name))
    };
    timeout(whole, answered).await?
}

async fn resolve(to: &str) -> std::io::Result<SocketAddr> {
    match to.parse() {
        Ok(address) => Ok(address),
        Err(_) => Ok(lookup_host(to)
            .await?
            .next()
            .ok_or(std::io::ErrorKind::NotFound)?),
    }
}

pub(super) async fn ask_name(to: SocketAddr) -> std::io::Result<String> {
    read_name(&mut TcpStream::connect(to).await?, to).await
}

async fn read_name(stream: &mut TcpStream, to: SocketAddr) -> std::io::Result<String> {
    let peer = stream.peer_addr()?;
    if peer.port() != to.port() || peer.ip().to_canonical() != to.ip() {
        // The application must see the address to which it has connected.
        return Err(std::io::Error::other(format!("getpeername says {peer}")));
    }
    let mut name = String::new();
    BufReader::new(stream).read_line(&mut name).await?;
    if name.is_empty() {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    }
    Ok(name.trim_end().to_owned())
}
