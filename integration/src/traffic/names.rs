//! A DNS server that knows a few names, in place of public DNS servers and CoreDNS.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::end_signal;

pub(super) const HEADER_BYTES: usize = 12;
/// Type A, class IN.
pub(super) const ADDRESS_V4: [u8; 4] = [0, 1, 0, 1];
/// Type AAAA, class IN.
pub(super) const ADDRESS_V6: [u8; 4] = [0, 28, 0, 1];
const TTL_SECONDS: u8 = 5;
const NO_ERROR: u8 = 0x80;
const NO_SUCH_NAME: u8 = 0x83;
/// Names with this part are answered late.
const SLOW: &[u8] = b"-slow";
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// `NAME=ADDRESS`.
///
/// # Errors
/// When it has another form.
pub fn parse(text: &str) -> Result<(String, IpAddr), String> {
    let (name, address) = text.split_once('=').ok_or("expected NAME=ADDRESS")?;
    let address = address.parse().map_err(|_| "expected an IP address")?;
    Ok((name.to_owned(), address))
}

/// Answers by UDP and TCP until SIGTERM.
///
/// # Errors
/// When the port is taken.
pub async fn names(listen: SocketAddr, names: Vec<(String, IpAddr)>) -> Result<()> {
    let mut end = end_signal()?;
    let socket = Arc::new(UdpSocket::bind(listen).await?);
    let listener = TcpListener::bind(listen).await?;
    clustermesh_process::notify_ready()?;
    let mut query = [0; 512];
    loop {
        let (length, client) = tokio::select! {
            _ = end.recv() => return Ok(()),
            accepted = listener.accept() => {
                tokio::spawn(serve_tcp(accepted?.0, names.clone()));
                continue;
            }
            received = socket.recv_from(&mut query) => received?,
        };
        let query = &query[..length];
        let Some(answer) = answer(query, &names) else {
            continue;
        };
        if query.windows(SLOW.len()).any(|part| part == SLOW) {
            let socket = Arc::clone(&socket);
            tokio::spawn(async move {
                tokio::time::sleep(SLOW_AFTER).await;
                socket.send_to(&answer, client).await
            });
        } else {
            socket.send_to(&answer, client).await?;
        }
    }
}

async fn serve_tcp(mut stream: TcpStream, names: Vec<(String, IpAddr)>) -> Result<()> {
    loop {
        let query = read_message(&mut stream).await?;
        write_message(&mut stream, &answer(&query, &names).unwrap_or_default()).await?;
    }
}

pub(super) async fn read_message(stream: &mut TcpStream) -> Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(super) async fn write_message(stream: &mut TcpStream, message: &[u8]) -> Result<()> {
    let length = u16::try_from(message.len())?.to_be_bytes();
    Ok(stream.write_all(&[&length, message].concat()).await?)
}

fn answer(query: &[u8], names: &[(String, IpAddr)]) -> Option<Vec<u8>> {
    let mut labels = Vec::new();
    let mut at = HEADER_BYTES;
    loop {
        let length = usize::from(*query.get(at)?);
        at += 1;
        if length == 0 {
            break;
        }
        let label = query.get(at..at + length)?;
        labels.push(String::from_utf8_lossy(label).to_ascii_lowercase());
        at += length;
    }
    let name = labels.join(".");
    let question = query.get(HEADER_BYTES..at + ADDRESS_V4.len())?;
    let known: Vec<IpAddr> = names
        .iter()
        .filter(|(known, _)| *known == name)
        .map(|(_, address)| *address)
        .collect();
    let code = if known.is_empty() {
        NO_SUCH_NAME
    } else {
        NO_ERROR
    };
    let records = known.iter().map(|address| match address {
        IpAddr::V4(v4) => (ADDRESS_V4, v4.octets().to_vec()),
        IpAddr::V6(v6) => (ADDRESS_V6, v6.octets().to_vec()),
    });
    let addresses = records.filter(|(kind, _)| question.ends_with(kind));
    let count = u8::try_from(addresses.clone().count()).ok()?;
    let mut answer = query.get(..2)?.to_vec();
    answer.extend([0x81, code, 0, 1, 0, count, 0, 0, 0, 0]);
    answer.extend(question);
    for (kind, address) in addresses {
        // A pointer to the name in the question.
        answer.extend([0xc0, 12]);
        answer.extend(kind);
        answer.extend([0, 0, 0, TTL_SECONDS, 0, u8::try_from(address.len()).ok()?]);
        answer.extend(address);
    }
    Some(answer)
}
