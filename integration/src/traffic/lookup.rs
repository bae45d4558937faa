//! A DNS client that sends the queries for A and AAAA at once, as the C libraries do.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::names::{ADDRESS_V4, ADDRESS_V6, HEADER_BYTES, read_message, write_message};

const REPEAT_AFTER: Duration = Duration::from_secs(1);
/// Bytes of a record before its address: a pointer to the name, type, class, TTL and length.
const RECORD_BYTES: usize = 12;

/// The kind of socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Socket {
    /// Connected UDP, as in glibc.
    Connected,
    /// One unconnected UDP socket for all servers, as in musl.
    Unconnected,
    /// Both queries on one connection.
    Tcp,
}

/// The answers of one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// The response code, by the query's id.
    pub codes: BTreeMap<u8, u8>,
    /// Addresses of both families.
    pub addresses: BTreeSet<IpAddr>,
}

/// Returns the answers in the order of `servers`. Only [`Socket::Unconnected`] takes more than one server.
///
/// # Errors
/// When a socket fails, or an answer comes from another address than a server's.
pub async fn lookup(servers: &[SocketAddr], name: &str, by: Socket) -> Result<Vec<Found>> {
    let first = *servers.first().context("no server")?;
    let queries = [query(0, name, ADDRESS_V4)?, query(1, name, ADDRESS_V6)?];
    let mut found = vec![Found::default(); servers.len()];
    if by == Socket::Tcp {
        let mut stream = TcpStream::connect(first).await?;
        for query in &queries {
            write_message(&mut stream, query).await?;
        }
        for query in &queries {
            found[0].note(&read_message(&mut stream).await?, query.len())?;
        }
        return Ok(found);
    }
    let socket = UdpSocket::bind(if first.is_ipv6() {
        "[::]:0"
    } else {
        "0.0.0.0:0"
    })
    .await?;
    if by == Socket::Connected {
        socket.connect(first).await?;
    }
    let mut answer = [0; 512];
    loop {
        for query in &queries {
            if by == Socket::Connected {
                socket.send(query).await?;
                continue;
            }
            for server in servers {
                socket.send_to(query, server).await?;
            }
        }
        while let Ok(received) = timeout(REPEAT_AFTER, socket.recv_from(&mut answer)).await {
            let (length, from) = received?;
            let place = servers.iter().position(|server| *server == from);
            let place = place.with_context(|| format!("an answer from {from}"))?;
            found[place].note(&answer[..length], queries[0].len())?;
            if found.iter().all(|of| of.codes.len() == queries.len()) {
                return Ok(found);
            }
        }
    }
}

fn query(id: u8, name: &str, kind: [u8; 4]) -> Result<Vec<u8>> {
    let mut query = vec![0, id, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.').chain([""]) {
        query.push(label.len().try_into()?);
        query.extend(label.as_bytes());
    }
    query.extend(kind);
    Ok(query)
}

impl Found {
    /// Reads a response whose answer section has only addresses.
    fn note(&mut self, answer: &[u8], query_bytes: usize) -> Result<()> {
        ensure!(
            answer.len() >= query_bytes.max(HEADER_BYTES),
            "a short answer: {answer:?}"
        );
        self.codes.insert(answer[1], answer[3] & 0x0f);
        let mut records = &answer[query_bytes..];
        for _ in 0..u16::from_be_bytes([answer[6], answer[7]]) {
            let record = records.split_first_chunk::<RECORD_BYTES>();
            let (head, rest) = record.context("a missing record")?;
            let length = head[RECORD_BYTES - 1].into();
            let (data, rest) = rest.split_at_checked(length).context("a short record")?;
            let v4 = <[u8; 4]>::try_from(data).map(IpAddr::from);
            self.addresses
                .insert(v4.or_else(|_| <[u8; 16]>::try_from(data).map(IpAddr::from))?);
            records = rest;
        }
        Ok(())
    }
}
