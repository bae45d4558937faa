//! Dials a peer's entry point through an HTTP proxy, with `CONNECT`. TLS still runs from end to end.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clustermesh_client::{Opening, Route, Transport};
use clustermesh_process::dial;
use http::uri::Authority;
use ipnetwork::IpNetwork;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::config::Config;

const RESPONSE_BYTES_MAX: usize = 8 << 10;

struct Proxy {
    url: String,
    exceptions: String,
}

/// The URL may hold a password.
impl fmt::Debug for Proxy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Proxy")
    }
}

/// Returns the route through the proxy that the configuration or the environment names.
pub(super) fn route(config: &Config) -> Option<Arc<dyn Route>> {
    let variable = |name: &str| {
        let values = [name, &name.to_lowercase()].map(std::env::var);
        values.into_iter().flatten().find(|value| !value.is_empty())
    };
    let url = config.https_proxy.clone();
    let url = url.or_else(|| variable("HTTPS_PROXY"));
    let url = url.filter(|url| !url.is_empty())?;
    let exceptions = config
        .no_proxy
        .clone()
        .unwrap_or_else(|| variable("NO_PROXY").unwrap_or_default() + ",localhost,127.0.0.0/8,::1");
    Some(Arc::new(Proxy { url, exceptions }))
}

/// Reads `NO_PROXY`: `*`, CIDRs, addresses and domains, the last two with an optional port.
fn is_exempt(exceptions: &str, host: &str, port: u16) -> bool {
    let (host, port) = (host.to_lowercase(), format!(":{port}"));
    exceptions.to_lowercase().split(',').any(|entry| {
        let entry = entry.trim();
        let entry = entry.strip_suffix(&port).unwrap_or(entry);
        let domain = entry.trim_matches(['*', '.', '[', ']']);
        entry == "*"
            || match host.parse::<IpAddr>() {
                Ok(ip) => domain.parse::<IpNetwork>().is_ok_and(|of| of.contains(ip)),
                Err(_) => !domain.is_empty() && format!(".{host}").ends_with(&format!(".{domain}")),
            }
    })
}

/// Returns the proxy's `host:port`, and the header line with its credentials.
fn parse(url: &str) -> Option<(String, String)> {
    let rest = url.strip_prefix("http://").unwrap_or(url);
    let (user, host) = rest.rsplit_once('@').unwrap_or(("", rest));
    let host: Authority = host.trim_end_matches('/').parse().ok()?;
    let mut parts = user.split('%');
    let mut decoded = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (hex, plain) = part.split_at_checked(2)?;
        decoded.push(u8::from_str_radix(hex, 16).ok()?);
        decoded.extend(plain.bytes());
    }
    let header = match STANDARD.encode(decoded).as_str() {
        "" => String::new(),
        basic => format!("Proxy-Authorization: Basic {basic}\r\n"),
    };
    let address = format!("{}:{}", host.host(), host.port_u16().unwrap_or(80));
    (!rest.contains("://")).then_some((address, header))
}

async fn tunnel(proxy: &str, header: &str, host: &str, port: u16) -> io::Result<TcpStream> {
    let target = if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    };
    let mut stream = dial::connect(proxy).await?;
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

impl Route for Proxy {
    fn open<'a>(&'a self, host: &'a str, port: u16) -> Opening<'a> {
        Box::pin(async move {
            let stream = if is_exempt(&self.exceptions, host, port) {
                dial::connect((host, port)).await?
            } else {
                let (proxy, header) = parse(&self.url).ok_or_else(|| {
                    io::Error::other("HTTPS_PROXY is not http://[USER:PASSWORD@]HOST:PORT")
                })?;
                let opened = tunnel(&proxy, &header, host, port).await;
                opened.map_err(|error| io::Error::other(format!("proxy {proxy}: {error}")))?
            };
            stream.set_nodelay(true)?;
            let stream: Box<dyn Transport> = Box::new(stream);
            Ok(stream)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_match_whole_labels_networks_and_ports() {
        for (exceptions, host, expected) in [
            ("", "a.example", false),
            ("*", "192.0.2.1", true),
            ("x, .Example", "a.example", true),
            ("ample", "a.example", false),
            ("a.example:443", "a.example", true),
            ("a.example:80", "a.example", false),
            ("192.0.2.0/24", "192.0.2.1", true),
            ("2.1", "192.0.2.1", false),
            ("[2001:db8::1]:443", "2001:db8::1", true),
        ] {
            assert_eq!(is_exempt(exceptions, host, 443), expected, "{exceptions}");
        }
    }

    #[test]
    fn credentials_are_decoded_and_never_sent_to_a_proxy_of_another_scheme() {
        let (address, header) = parse("http://u:p%40@proxy:3128/").unwrap();
        assert_eq!(address, "proxy:3128");
        assert_eq!(header, "Proxy-Authorization: Basic dTpwQA==\r\n");
        assert_eq!(parse("proxy"), Some(("proxy:80".into(), String::new())));
        for url in ["https://u:p@proxy:1", "socks5://proxy:1", "u:%4@proxy:1"] {
            assert_eq!(parse(url), None, "{url}");
        }
    }
}
