//! Both ends of the feature matrix: a site that serves HTTP and DNS, and a client that sends a list of requests.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::lookup::{Socket, lookup};
use super::{http, names};
use crate::wait::until;

/// The addresses of the host outside the mesh.
pub const ADDRESSES: [&str; 2] = ["203.0.113.9", "2001:db8:ffff::9"];
/// A site's port for HTTP.
pub const HTTP_PORT: u16 = 8000;
/// The same for IPv4 alone, so that IPv6 clients need NAT64.
pub const IPV4_PORT: u16 = 8004;
/// Its port for DNS. A VM's resolver has port 53.
pub const DNS_PORT: u16 = 5300;
/// The same for IPv4 alone.
pub const DNS_IPV4_PORT: u16 = 5304;
/// The only name that sites know. It leads to the outside host.
pub const KNOWN_NAME: &str = "world.example.org";
/// Gives a request and its response full segments, so that a wrong MTU shows.
const PADDING_BYTES: usize = 3_000;
const NXDOMAIN: u8 = 3;

/// Serves at these addresses until SIGTERM.
///
/// # Errors
/// When a port is taken.
pub async fn site(name: &str, addresses: &[IpAddr]) -> Result<()> {
    let (mut known, mut web, mut dns) = (Vec::new(), Vec::new(), Vec::new());
    for address in ADDRESSES {
        known.push((KNOWN_NAME.to_owned(), address.parse()?));
    }
    for &address in addresses {
        dns.push(names::names((address, DNS_PORT).into(), known.clone()));
        web.push(http::serve((address, HTTP_PORT).into(), name));
        if address.is_ipv4() {
            dns.push(names::names((address, DNS_IPV4_PORT).into(), known.clone()));
            web.push(http::serve((address, IPV4_PORT).into(), name));
        }
    }
    tokio::try_join!(try_join_all(web), try_join_all(dns)).map(drop)
}

/// The content of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// HTTP's GET.
    Get,
    /// HTTP's DELETE.
    Delete,
    /// A DNS query over UDP.
    DnsUdp,
    /// A DNS query over TCP.
    DnsTcp,
}

/// One request on a new connection.
#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    /// The address to dial.
    pub to: SocketAddr,
    /// Its protocol and method.
    pub message: Message,
    /// The header `Host`.
    pub host: String,
    /// Part of the path or of the queried name, by which a capture finds the request.
    pub word: String,
    /// The client first resolves [`KNOWN_NAME`] there.
    pub resolver: Option<SocketAddr>,
}

/// The result of a request.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The status, or the error. A site's own DNS response counts as `200`.
    pub status: String,
    /// The site that has answered.
    pub server: String,
    /// The client's address, as the site saw it.
    pub source: Option<IpAddr>,
    /// The header `X-Forwarded-For`, as the site saw it.
    pub forwarded_for: Option<IpAddr>,
    /// The site saw another path than the client sent.
    pub is_rewritten: bool,
    /// Time until the response or the error.
    pub took: Duration,
}

/// Sends requests, which are given as JSON. Each begins when the one before has ended, or after `gap`.
///
/// # Errors
/// When one is malformed.
pub async fn send(requests: &[String], gap: Duration, limit: Duration) -> Result<Vec<Outcome>> {
    let mut tasks = Vec::new();
    for request in requests {
        let request: Request = serde_json::from_str(request)?;
        let (running, ended) = tokio::sync::oneshot::channel::<()>();
        tasks.push(tokio::spawn(async move {
            let (_running, begun) = (running, Instant::now());
            let ended = timeout(limit, exchange(&request)).await;
            let mut outcome = ended
                .context("no answer")
                .flatten()
                .unwrap_or_else(|error| Outcome {
                    status: error.to_string(),
                    ..Outcome::default()
                });
            outcome.took = begun.elapsed();
            outcome
        }));
        let _ = timeout(gap, ended).await;
    }
    Ok(try_join_all(tasks).await?)
}

/// Opens a WebSocket for each request, and leaves it idle. Prints the request's index with the server, and later with `ended`.
///
/// # Errors
/// When a request is malformed.
pub async fn hold(requests: &[String]) -> Result<()> {
    let mut tasks = Vec::new();
    for (index, request) in requests.iter().enumerate() {
        let request: Request = serde_json::from_str(request)?;
        let (mut stream, server) = until("a WebSocket", || upgrade(&request)).await?;
        println!("{index} {server}");
        tasks.push(tokio::spawn(async move {
            let _ = stream.read_u8().await;
            println!("{index} ended");
        }));
    }
    Ok(try_join_all(tasks).await.map(drop)?)
}

async fn upgrade(request: &Request) -> Result<Option<(BufReader<TcpStream>, String)>> {
    resolve(request).await?;
    let (word, host) = (&request.word, &request.host);
    let head = format!(
        "GET /{word} HTTP/1.1\r\nhost: {host}\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n"
    );
    let mut stream = BufReader::new(TcpStream::connect(request.to).await?);
    stream.write_all(head.as_bytes()).await?;
    let mut head = String::new();
    while stream.read_line(&mut head).await? > "\r\n".len() {}
    ensure!(head.starts_with("HTTP/1.1 101"), "{head}");
    let head = head.to_ascii_lowercase();
    let server = head.lines().find_map(|line| line.strip_prefix("server: "));
    Ok(server.map(|server| (stream, server.to_owned())))
}

async fn resolve(request: &Request) -> Result<()> {
    if let Some(resolver) = request.resolver {
        let found = lookup(&[resolver], KNOWN_NAME, Socket::Connected).await?;
        ensure!(found[0].addresses.len() == ADDRESSES.len(), "not resolved");
    }
    Ok(())
}

async fn exchange(request: &Request) -> Result<Outcome> {
    resolve(request).await?;
    match request.message {
        Message::Get => fetch(request, "GET").await,
        Message::Delete => fetch(request, "DELETE").await,
        Message::DnsUdp => query(request, Socket::Connected).await,
        Message::DnsTcp => query(request, Socket::Tcp).await,
    }
}

async fn query(request: &Request, by: Socket) -> Result<Outcome> {
    let found = lookup(&[request.to], &format!("{}.example", request.word), by).await?;
    for code in found[0].codes.values() {
        ensure!(*code == NXDOMAIN, "response code {code}");
    }
    Ok(Outcome {
        status: "200".to_owned(),
        ..Outcome::default()
    })
}

async fn fetch(request: &Request, method: &str) -> Result<Outcome> {
    let path = format!("/{}/{}", request.word, "x".repeat(PADDING_BYTES));
    let host = &request.host;
    let head = format!("{method} {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    let mut stream = TcpStream::connect(request.to).await?;
    stream.write_all(head.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (head, body) = response.split_once("\r\n\r\n").context("closed")?;
    let head = head.to_ascii_lowercase();
    let status = head.split(' ').nth(1).context("no status")?;
    ensure!(status == "200", "{status}");
    ensure!(body.contains(&path), "a truncated response");
    let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name));
    Ok(Outcome {
        status: status.to_owned(),
        server: header("server: ").unwrap_or_default().to_owned(),
        source: body.split(' ').next().and_then(|ip| ip.parse().ok()),
        forwarded_for: header("x-forwarded-for: ").and_then(|ip| ip.parse().ok()),
        is_rewritten: body.split(' ').nth(2) != Some(path.as_str()),
        took: Duration::ZERO,
    })
}
