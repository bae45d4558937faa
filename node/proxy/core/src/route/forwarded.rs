//! Finds the client behind trusted proxies, and tells the backend of it.

use std::net::{IpAddr, SocketAddr};

use clustermesh_api::manifest::{GatewaySettings, ListenerProtocol};
use http::header::{FORWARDED, HOST};
use http::{HeaderMap, HeaderName, HeaderValue};

const FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The first hop of a request.
#[derive(Clone, Debug)]
pub struct Source {
    /// The client's address.
    pub client: IpAddr,
    /// `Http` or `Https`, as the client has used it.
    pub protocol: ListenerProtocol,
    pub(super) port: u16,
    host: Option<HeaderValue>,
    /// All hops, for `X-Forwarded-For`.
    chain: Option<HeaderValue>,
}

/// The items of a list, the last one first. Each proxy appends, so the client's bytes in front must not hide the rest.
fn from_the_end<'a>(headers: &'a HeaderMap, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = headers.get_all(name).into_iter().rev();
    let items = values.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b','));
    items.map(|item| str::from_utf8(item).unwrap_or_default().trim())
}

impl Source {
    /// A client that has connected by itself.
    #[must_use]
    pub const fn direct(client: IpAddr, protocol: ListenerProtocol, port: u16) -> Self {
        Self {
            client,
            protocol,
            port,
            host: None,
            chain: None,
        }
    }

    /// If that client is a trusted proxy, the one for which it speaks.
    #[must_use]
    pub fn forwarded(mut self, settings: &GatewaySettings, headers: &HeaderMap) -> Self {
        if !settings.trusts(self.client) {
            return self;
        }
        if settings.append_forwarded_for {
            let own = self.client.to_string();
            let hops = headers
                .get_all(FOR)
                .into_iter()
                .map(HeaderValue::as_bytes)
                .chain([own.as_bytes()]);
            self.chain = HeaderValue::from_bytes(&Vec::from_iter(hops).join(&b", "[..])).ok();
        }
        for hop in settings
            .client_header
            .iter()
            .flat_map(|name| from_the_end(headers, name))
        {
            // Azure's Application Gateway adds the port.
            match hop
                .parse::<IpAddr>()
                .or_else(|_| hop.parse::<SocketAddr>().map(|of| of.ip()))
            {
                Ok(address) if settings.trusts(self.client) => self.client = address.to_canonical(),
                _ => break,
            }
        }
        if settings.forwarded_headers {
            let last = |name: HeaderName| from_the_end(headers, name.as_str()).next();
            let scheme = last(PROTO).unwrap_or_default();
            for protocol in [ListenerProtocol::Http, ListenerProtocol::Https] {
                if protocol != self.protocol && scheme.eq_ignore_ascii_case(protocol.scheme()) {
                    (self.protocol, self.port) = (protocol, protocol.default_port());
                }
            }
            self.port = last(PORT)
                .and_then(|port| port.parse().ok())
                .unwrap_or(self.port);
            self.host = last(FORWARDED_HOST).and_then(crate::head::header_value);
        }
        self
    }

    /// Replaces what the request claims about itself.
    ///
    /// Many load balancers pass a client's own items on. So a request that `is_judged` by an authentication service gets none of them.
    pub(super) fn set_headers(&self, headers: &mut HeaderMap, is_judged: bool) -> Option<()> {
        let client = HeaderValue::try_from(self.client.to_string()).ok()?;
        let [host, chain] = [&self.host, &self.chain].map(|of| of.clone().filter(|_| !is_judged));
        let host = host.or_else(|| headers.get(HOST).cloned());
        headers.remove(FORWARDED);
        for claim in Vec::from_iter(headers.keys().filter(|name| is_claim(name)).cloned()) {
            headers.remove(claim);
        }
        headers.insert(FOR, chain.unwrap_or_else(|| client.clone()));
        headers.insert(REAL_IP, client);
        headers.insert(FORWARDED_HOST, host.unwrap_or(HeaderValue::from_static("")));
        headers.insert(PORT, self.port.into());
        headers.insert(PROTO, HeaderValue::from_static(self.protocol.scheme()));
        Some(())
    }
}

/// CGI, WSGI and PHP read `X_Real_IP` and `X.Real.IP` as `X-Real-IP`.
fn is_claim(name: &HeaderName) -> bool {
    let is_odd = |character: char| character != '-' && !character.is_ascii_alphanumeric();
    if !name.as_str().contains(is_odd) {
        return name.as_str().starts_with("ssl-client-");
    }
    let read = name.as_str().replace(is_odd, "-");
    ["x-forwarded-", "x-real-ip", "client-cert", "ssl-client-"]
        .iter()
        .any(|ours| read.starts_with(ours))
}
