//! Dials a peer's entry point through an HTTP proxy, with `CONNECT`. TLS still runs from end to end.

use std::io;
use std::sync::Arc;

use clustermesh_client::{Opening, Route, Transport};
use clustermesh_https::{Hop, Proxy};
use clustermesh_process::dial;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::config::Config;

const RESPONSE_BYTES_MAX: usize = 8 << 10;

#[derive(Debug)]
struct Proxied(Proxy);

/// Returns the route through the proxy that the configuration or the environment names.
pub(super) fn route(config: &Config) -> Option<Arc<dyn Route>> {
    Some(Arc::new(Proxied(config.proxy()?)))
}

async fn tunnel(hop: &Hop, host: &str, port: u16) -> io::Result<TcpStream> {
    let target = if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    };
    let basic = hop.authorization.as_ref().and_then(|of| of.to_str().ok());
    let header = basic.map_or_else(String::new, |basic| {
        format!("Proxy-Authorization: {basic}\r\n")
    });
    let mut stream = dial::connect(hop.address.as_str()).await?;
    let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{header}\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() >= RESPONSE_BYTES_MAX {
            return Err(io::Error::other("its response header is too long"));
        }
        head.push(stream.read_u8().await?);
    }
    let head = String::from_utf8_lossy(&head);
    let status = head.split_whitespace().nth(1).unwrap_or_default();
    match status.parse::<u16>() {
        Ok(200..300) => Ok(stream),
        Ok(407) => Err(io::Error::other(
            "it answers 407; put a valid USER:PASSWORD@ into its URL, percent-encoded",
        )),
        Ok(status) => Err(io::Error::other(format!(
            "it answers {status}; allow CONNECT to {target} there, or add the host to NO_PROXY"
        ))),
        Err(_) => Err(io::Error::other("its response is not HTTP")),
    }
}

impl Route for Proxied {
    fn open<'a>(&'a self, host: &'a str, port: u16) -> Opening<'a> {
        Box::pin(async move {
            let hop = self.0.hop(host, port).map_err(io::Error::other)?;
            let stream = match hop {
                None => dial::connect((host, port)).await?,
                Some(hop) => {
                    let (opened, proxy) = (tunnel(&hop, host, port).await, &hop.address);
                    opened.map_err(|error| io::Error::other(format!("proxy {proxy}: {error}")))?
                }
            };
            stream.set_nodelay(true)?;
            let stream: Box<dyn Transport> = Box::new(stream);
            Ok(stream)
        })
    }
}
