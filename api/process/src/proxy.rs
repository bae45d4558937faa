//! Decides which connections go through the HTTP proxy, and opens them with `CONNECT`. TLS still runs from end to end.

use std::fmt;
use std::io;
use std::net::IpAddr;

use http::uri::Scheme;
use http::{HeaderValue, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use ipnetwork::IpNetwork;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::dial;

const LOOPBACK: &str = "localhost,127.0.0.0/8,::1";
/// Link-local addresses, and the IPv6 addresses and the name that AWS and GCP give their metadata services. A proxy would
/// reach those of its own machine, and return that machine's credentials.
const METADATA: &str =
    "169.254.0.0/16,fe80::/10,fd00:ec2::/32,fd20:ce::254,metadata.google.internal";
const RESPONSE_BYTES_MAX: usize = 8 << 10;

/// The proxy's URL cannot be used.
#[derive(Debug, thiserror::Error)]
#[error(
    "HTTPS_PROXY or `https_proxy` is not http://[USER:PASSWORD@]HOST:PORT; correct it, or set `https_proxy = \"\"` for none"
)]
pub struct MalformedUrl;

/// An HTTP proxy, and the hosts that are dialled without it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxy {
    /// As in `HTTPS_PROXY`.
    pub url: String,
    /// As in `NO_PROXY`.
    pub exceptions: String,
}

/// The URL may hold a password.
impl fmt::Debug for Proxy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Proxy")
    }
}

/// The proxy to which a connection sends its `CONNECT`.
#[derive(Debug, Clone)]
pub struct Hop {
    /// `HOST:PORT`, without credentials.
    pub address: String,
    /// The value of `Proxy-Authorization`. It is marked as sensitive, so `Debug` hides it.
    pub authorization: Option<HeaderValue>,
}

impl Proxy {
    /// Takes the settings `https_proxy` and `no_proxy`. For one that is unset, it asks `variable` for the environment's.
    /// `None`: there is no proxy.
    #[must_use]
    pub fn new(
        https_proxy: Option<&str>,
        no_proxy: Option<&str>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Option<Self> {
        let either = |name: &str| {
            let values = [variable(name), variable(&name.to_lowercase())];
            values.into_iter().flatten().find(|value| !value.is_empty())
        };
        let url = https_proxy.map(str::to_owned);
        let url = url.or_else(|| either("HTTPS_PROXY"));
        let default = || format!("{},{LOOPBACK}", either("NO_PROXY").unwrap_or_default());
        Some(Self {
            url: url.filter(|url| !url.is_empty())?,
            exceptions: no_proxy.map_or_else(default, str::to_owned),
        })
    }

    /// Returns the proxy for a TCP connection, or `None` for a direct one. An IPv6 `host` has no brackets.
    ///
    /// # Errors
    /// The host needs the proxy, whose URL is malformed.
    pub fn hop(&self, host: &str, port: u16) -> Result<Option<Hop>, MalformedUrl> {
        if is_exempt(METADATA, host, port) || is_exempt(&self.exceptions, host, port) {
            return Ok(None);
        }
        parse(&self.url).map(Some).ok_or(MalformedUrl)
    }

    /// The same for a request. Plain HTTP is always direct, because the proxy would see its secrets.
    ///
    /// # Errors
    /// As [`Self::hop`].
    pub fn hop_for(&self, url: &Uri) -> Result<Option<Hop>, MalformedUrl> {
        if url.scheme() != Some(&Scheme::HTTPS) {
            return Ok(None);
        }
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        self.hop(host, url.port_u16().unwrap_or(443))
    }

    /// Connects through the proxy, unless the host is an exception. The caller sets the timeout.
    ///
    /// # Errors
    /// The proxy or the host refuses, or cannot be reached. `InvalidInput` means that the proxy's URL or its credentials are wrong.
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidInput, error);
        let Some(hop) = self.hop(host, port).map_err(invalid)? else {
            return dial::connect((host, port)).await;
        };
        let (opened, proxy) = (tunnel(&hop, host, port).await, &hop.address);
        opened.map_err(|error| {
            let kind = match error.kind() {
                kind @ io::ErrorKind::InvalidInput => kind,
                _ => io::ErrorKind::Other,
            };
            io::Error::new(kind, format!("proxy {proxy}: {error}"))
        })
    }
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
        // tinyproxy answers a wrong password with 401.
        Ok(status @ (401 | 407)) => Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!(
                "it answers {status}; put a valid USER:PASSWORD@ into its URL, percent-encoded"
            ),
        )),
        Ok(status) => Err(io::Error::other(format!(
            "it answers {status}; allow CONNECT to {target} there, or add the host to NO_PROXY"
        ))),
        Err(_) => Err(io::Error::other("its response is not HTTP")),
    }
}

/// Reads `NO_PROXY`: `*`, CIDRs, addresses and domains, the last two with an optional port. hyper's matcher knows neither
/// ports nor `*.DOMAIN`, and its `*` matches no address.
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

fn parse(url: &str) -> Option<Hop> {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b':').remove(b'%');
    let rest = url.trim_prefix("http://");
    if rest.contains("://") {
        return None;
    }
    // After an unescaped `@`, `/` or `#`, the matcher would take a part of the password for the host, which messages name.
    let (user, host) = rest.split_at(rest.rfind('@').unwrap_or(0));
    let user = utf8_percent_encode(user, ESCAPED);
    let matcher = Matcher::builder().all(format!("http://{user}{host}"));
    let any = Uri::from_static("https://localhost");
    let found = matcher.build_strict().ok()?.intercept(&any)?;
    let port = found.uri().port_u16().unwrap_or(80);
    Some(Hop {
        address: format!("{}:{port}", found.uri().host()?),
        authorization: found.basic_auth().cloned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The proxy's address, or `direct`.
    fn route(proxy: Option<&Proxy>, url: &str) -> String {
        let hop = proxy.and_then(|proxy| proxy.hop_for(&url.parse().unwrap()).unwrap());
        hop.map_or("direct".into(), |hop| hop.address)
    }

    #[test]
    fn exceptions_match_whole_labels_networks_and_ports() {
        for (exceptions, host, expected) in [
            ("", "a.example", false),
            ("*", "192.0.2.1", true),
            ("x, .Example", "a.example", true),
            ("*.example", "a.example", true),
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
    fn settings_come_before_the_environment() {
        let variable = |name: &str| match name {
            "https_proxy" => Some("outer:1".to_owned()),
            "NO_PROXY" => Some("b.example".to_owned()),
            _ => Some(String::new()),
        };
        for (https_proxy, no_proxy, url, expected) in [
            (None, None, "https://a.example", "outer:1"),
            (None, None, "https://b.example", "direct"),
            (None, None, "https://[::1]:8", "direct"),
            (None, Some("a.example"), "https://a.example", "direct"),
            (None, Some("a.example"), "https://b.example", "outer:1"),
            (Some("inner:2"), None, "https://a.example", "inner:2"),
            (Some(""), None, "https://a.example", "direct"),
        ] {
            let proxy = Proxy::new(https_proxy, no_proxy, variable);
            assert_eq!(route(proxy.as_ref(), url), expected, "{url}");
        }
    }

    /// This only asks for the decision, and dials nothing.
    #[test]
    fn metadata_services_and_plain_http_bypass_the_proxy() {
        let proxy = Proxy::new(Some("proxy:1"), Some(""), |_| None);
        assert_eq!(route(proxy.as_ref(), "https://192.0.2.1"), "proxy:1");
        for url in [
            "http://192.0.2.1",
            "https://169.254.169.254",
            "https://169.254.170.23",
            "https://[fd00:ec2::254]",
            "https://[fd20:ce::254]",
            "https://Metadata.Google.Internal",
        ] {
            assert_eq!(route(proxy.as_ref(), url), "direct", "{url}");
        }
    }

    #[test]
    fn credentials_are_decoded_and_never_sent_to_a_proxy_of_another_scheme() {
        for (url, expected) in [
            ("http://u:p%40@proxy:3128/", "Basic dTpwQA=="),
            ("u:p@@proxy:3128", "Basic dTpwQA=="),
            ("http://u:1/#@proxy:3128", "Basic dToxLyM="),
        ] {
            let hop = parse(url).unwrap();
            assert!(!format!("{hop:?}").contains("Basic"));
            assert_eq!(hop.address, "proxy:3128");
            assert_eq!(hop.authorization.unwrap(), expected);
        }
        let hop = parse("proxy").unwrap();
        assert_eq!((&*hop.address, hop.authorization), ("proxy:80", None));
        for url in ["https://u:p@proxy:1", "socks5://proxy:1", "u:p@", "a b"] {
            assert!(parse(url).is_none(), "{url}");
        }
    }
}
