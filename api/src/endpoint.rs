//! The host and the port of a server, which settings, records and Secrets have as text.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

/// The limit of a DNS name.
const HOST_BYTES_MAX: usize = 253;

/// It is displayed as `HOST:PORT`, with brackets around an IPv6 address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint<'a> {
    /// A name or an address, without brackets.
    pub host: &'a str,
    /// The TCP port. It is 0 in the placeholder for a peer that dials in, which stores may have.
    pub port: u16,
}

impl<'a> Endpoint<'a> {
    /// Reads `HOST:PORT`.
    #[must_use]
    pub fn of_authority(text: &'a str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        let is_name = |name: &&str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
            (1..=HOST_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
        };
        let host = match host.strip_prefix('[') {
            Some(rest) => rest
                .strip_suffix(']')
                .filter(|address| address.parse::<Ipv6Addr>().is_ok()),
            None => Some(host).filter(is_name),
        }?;
        let port = port.parse().ok().filter(|_| !port.starts_with('+'))?;
        Some(Self { host, port })
    }

    /// Reads `https://HOST:PORT`, which may end with a slash.
    #[must_use]
    pub fn of_url(url: &'a str) -> Option<Self> {
        Self::of_authority(url.strip_prefix("https://")?.trim_suffix('/'))
    }

    /// Reads a URL of a server's client port, which on loopback may also begin with `http://`.
    #[must_use]
    pub fn of_client_url(url: &'a str) -> Option<Self> {
        Self::of_url(url)
            .or_else(|| Self::of_authority(url.strip_prefix("http://")?.trim_suffix('/')))
    }

    /// Reads `HOST:PORT` or `https://HOST:PORT`, as the settings of peers have them.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        Self::of_authority(text.trim_prefix("https://"))
    }

    /// The host, unless it is a name.
    #[must_use]
    pub fn address(self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// `https://HOST:PORT`.
    #[must_use]
    pub fn url(self) -> String {
        format!("https://{self}")
    }
}

impl fmt::Display for Endpoint<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.parse::<Ipv6Addr>().is_ok() {
            write!(formatter, "[{host}]:{port}")
        } else {
            write!(formatter, "{host}:{port}")
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_endpoint_has_nothing_but_a_host_and_a_port() {
        for (text, host) in [
            ("mesh.example:443", "mesh.example"),
            ("[fd00::1]:443", "fd00::1"),
        ] {
            let expected = Some(Endpoint { host, port: 443 });
            assert_eq!(Endpoint::parse(text), expected);
            assert_eq!(Endpoint::of_url(&format!("https://{text}/")), expected);
            assert_eq!(Endpoint::of_client_url(&format!("http://{text}")), expected);
            assert_eq!(Endpoint::of_url(&format!("http://{text}")), None);
        }
        for wrong in [
            "a",
            ":1",
            "a:+1",
            "a:65536",
            "a b:1",
            "u@a:1",
            "a:1/b",
            "a:1?b",
            "fd00::1:1",
            "[a]:1",
        ] {
            assert_eq!(
                Endpoint::of_url(&format!("https://{wrong}")),
                None,
                "{wrong}"
            );
        }
    }

    proptest! {
        #[test]
        fn an_endpoint_reads_its_own_url(text in r"(\[[0-9a-f:]{2,9}\]|[a-z0-9.:@/\[\]]{0,9}):[0-9]{1,5}") {
            if let Some(endpoint) = Endpoint::parse(&text) {
                let url = endpoint.url();
                prop_assert_eq!(Endpoint::of_url(&url), Some(endpoint));
            }
        }
    }
}
