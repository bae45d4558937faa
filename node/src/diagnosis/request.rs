//! Sends the request of an `http://` URL, and reads no more of the response than its verdict needs.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use clustermesh_node_core::diagnosis::{Dial, Get, RESPONSE_SECONDS_MAX, Response};
use clustermesh_proxy_core::test_request::parse;
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use super::drops::OwnPorts;

const RESPONSE_BYTES_MAX: u64 = 16 << 10;

/// Must run in the pod's network namespace. The backends get the request too, because each cluster has its own policies.
pub(super) async fn send_all(question: &Dial, ports: &OwnPorts) -> Vec<(SocketAddr, Response)> {
    let Some(get) = &question.request else {
        return Vec::new();
    };
    let mut sending = vec![send(question.to, get, ports)];
    for (address, _) in &question.backends {
        if *address != question.to {
            sending.push(send(*address, get, ports));
        }
    }
    join_all(sending).await
}

async fn send(to: SocketAddr, get: &Get, ports: &OwnPorts) -> (SocketAddr, Response) {
    let deadline = Instant::now() + Duration::from_secs(RESPONSE_SECONDS_MAX);
    let connecting = async { ports.tcp(to)?.connect(to).await };
    let Ok(Ok(stream)) = timeout_at(deadline, connecting).await else {
        return (to, Response::Unconnected);
    };
    let mut bytes = Vec::new();
    let end = match timeout_at(deadline, exchange(stream, get, &mut bytes)).await {
        Ok(Ok(())) => "the connection ends without a response".to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {RESPONSE_SECONDS_MAX} s"),
    };
    (to, parse(&bytes, true).unwrap_or(Response::Failed(end)))
}

async fn exchange(mut stream: TcpStream, get: &Get, bytes: &mut Vec<u8>) -> io::Result<()> {
    let Get { host, target } = get;
    let request = format!(
        "GET {target} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: clustermesh\r\nAccept: */*\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut stream = stream.take(RESPONSE_BYTES_MAX);
    while stream.read_buf(bytes).await? > 0 && parse(bytes, false).is_none() {}
    Ok(())
}
