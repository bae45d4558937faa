//! Brings the head of a request into one form, so that rules see exactly what the backend gets.

use http::header::{
    AUTHORIZATION, CONNECTION, CONTENT_LENGTH, HOST, PROXY_AUTHORIZATION, TE, TRANSFER_ENCODING,
    UPGRADE,
};
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, Version};

use crate::path::{self, PathError};

/// Why a request gets status 400.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// Backends differ in which of two they believe.
    #[error("the request must name one valid host")]
    Host,
    /// The same holds for the length of the body.
    #[error(
        "the request may have one Content-Length or `Transfer-Encoding: chunked`, and no other framing"
    )]
    Length,
    /// The path is ambiguous.
    #[error(transparent)]
    Path(#[from] PathError),
}

/// Puts the host into `Host` and leaves path and query in the URI, for all HTTP versions. Removes hop-by-hop headers,
/// except those of an upgrade that may pass.
///
/// # Errors
/// The request can be read in more than one way.
pub fn canonicalise<B>(request: &mut Request<B>) -> Result<(), Malformed> {
    let headers = request.headers();
    // hyper passes on codings such as `identity, chunked`, which some backends take for a request without a body.
    let codings = headers.get_all(TRANSFER_ENCODING);
    let is_chunked = |coding: &HeaderValue| coding.as_bytes().eq_ignore_ascii_case(b"chunked");
    let mut framings = codings.iter().chain(headers.get_all(CONTENT_LENGTH));
    if framings.nth(1).is_some() || !codings.iter().all(is_chunked) {
        return Err(Malformed::Length);
    }
    if headers.get_all(HOST).iter().nth(1).is_some() {
        return Err(Malformed::Host);
    }
    let upgrade = asked_upgrade(headers).cloned();
    let headers = request.headers_mut();
    remove_hop_by_hop(headers);
    if let Some(protocol) = upgrade {
        set_upgrade(headers, protocol);
    }
    if let Some(authority) = request.uri().authority() {
        let host = HeaderValue::from_str(authority.as_str()).map_err(|_| Malformed::Host)?;
        request.headers_mut().insert(HOST, host);
        if request.method() != Method::CONNECT {
            let target = request.uri().path_and_query().cloned();
            *request.uri_mut() = target.map_or_else(Uri::default, Uri::from);
        }
    }
    let host = request.headers().get(HOST).map(HeaderValue::as_bytes);
    match host.filter(|host| !host.is_empty()) {
        Some(host) if host.contains(&b'@') || Authority::try_from(host).is_err() => {
            Err(Malformed::Host)
        }
        _ => Ok(()),
    }
}

/// Replaces the path of a [canonical](canonicalise) request by its [normal form](path::normalise).
///
/// # Errors
/// The path has none.
pub fn normalise_path<B>(request: &mut Request<B>) -> Result<(), Malformed> {
    let uri = request.uri();
    let is_pathless = match *request.method() {
        Method::CONNECT => uri.path().is_empty(),
        Method::OPTIONS => uri.path() == "*",
        _ => false,
    };
    if is_pathless {
        return Ok(());
    }
    let normal = path::normalise(uri.path())?;
    if normal != uri.path() {
        *request.uri_mut() = with_path(uri, &normal)?;
    }
    Ok(())
}

/// The target with another path, and the same query.
pub(crate) fn with_path(uri: &Uri, path: &str) -> Result<Uri, PathError> {
    let target = match uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    PathAndQuery::try_from(target)
        .map(Uri::from)
        .map_err(|_| PathError::Relative)
}

/// The host of a [canonical](canonicalise) request, with its port if the client has named one.
#[must_use]
pub fn host<B>(request: &Request<B>) -> &str {
    let host = request.headers().get(HOST);
    host.and_then(|host| host.to_str().ok()).unwrap_or_default()
}

/// Whether an HTTP/1 client wants no further response on this connection (RFC 9112, 9.3). Ask before [`canonicalise`].
#[must_use]
pub fn is_last<B>(request: &Request<B>) -> bool {
    let mut options = tokens(request.headers(), &CONNECTION).peekable();
    match options.peek() {
        None => request.version() == Version::HTTP_10,
        Some(_) => options.all(|option| option.eq_ignore_ascii_case("close")),
    }
}

/// Whether a request authenticates its connection, which then must not serve another client (RFC 4559, 6).
#[must_use]
pub fn binds_connection(headers: &HeaderMap) -> bool {
    let credentials = headers.get_all(AUTHORIZATION).into_iter();
    credentials
        .chain(headers.get_all(PROXY_AUTHORIZATION))
        .filter_map(|value| value.as_bytes().split(u8::is_ascii_whitespace).next())
        .any(|scheme| {
            let bound = ["NTLM", "Negotiate", "Kerberos"];
            bound
                .iter()
                .any(|name| scheme.eq_ignore_ascii_case(name.as_bytes()))
        })
}

/// A header's value that may be UTF-8, as names in certificates and paths are. `HeaderValue` parses only ASCII.
#[must_use]
pub fn header_value(text: &str) -> Option<HeaderValue> {
    HeaderValue::from_bytes(text.as_bytes()).ok()
}

/// Marks a message as one that switches to `protocol`.
pub fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// Removes the headers that concern one connection only (RFC 9110, 7.6.1). Those that frame the body stay for hyper.
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    // One pass over the names is cheaper than a lookup for each of these, and most messages have none or one.
    static ALL: [HeaderName; 5] = [CONNECTION, UPGRADE, KEEP_ALIVE, PROXY_CONNECTION, TE];
    let mut present = [false; 5];
    for name in headers.keys() {
        let place = match name.as_str() {
            "connection" => 0,
            "upgrade" => 1,
            "keep-alive" => 2,
            "proxy-connection" => 3,
            "te" => 4,
            _ => continue,
        };
        present[place] = true;
    }
    let [has_connection, .., has_te] = present;
    if has_connection
        && headers
            .get_all(CONNECTION)
            .iter()
            .any(|of| of != "keep-alive")
    {
        let named = tokens(headers, &CONNECTION);
        let named = named.filter_map(|name| name.parse().ok());
        let named: Vec<HeaderName> = named.collect();
        for name in named {
            if ![HOST, CONTENT_LENGTH, TRANSFER_ENCODING, TE].contains(&name) {
                headers.remove(name);
            }
        }
    }
    // gRPC needs `TE: trailers`, and HTTP/2 allows no other value.
    let takes_trailers =
        has_te && tokens(headers, &TE).any(|token| token.eq_ignore_ascii_case("trailers"));
    for (name, _) in ALL
        .iter()
        .zip(present)
        .filter(|(_, is_present)| *is_present)
    {
        headers.remove(name);
    }
    if takes_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
}

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");

/// An upgrade to HTTP/2 or TLS is ignored: further requests would pass through it unchecked.
fn asked_upgrade(headers: &HeaderMap) -> Option<&HeaderValue> {
    let protocols = headers.get(UPGRADE)?;
    let text = protocols.to_str().ok()?.to_ascii_lowercase();
    let carries_http = ["h2", "http", "tls"].iter().any(|name| text.contains(name));
    let is_asked = tokens(headers, &CONNECTION).any(|token| token.eq_ignore_ascii_case("upgrade"));
    (is_asked && !carries_http).then_some(protocols)
}

pub(crate) fn tokens<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = headers.get_all(name).into_iter();
    let values = values.filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(target: &str, headers: &[(&str, &str)]) -> Result<Request<()>, Malformed> {
        let mut request = Request::get(target);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut request = request.body(()).unwrap();
        canonicalise(&mut request)?;
        normalise_path(&mut request)?;
        Ok(request)
    }

    #[test]
    fn the_host_of_the_target_wins_and_the_query_stays() {
        let request = canonical("http://a:80/x/../y?q=/../", &[("host", "b")]).unwrap();
        assert_eq!(host(&request), "a:80");
        assert_eq!(request.uri(), "/y?q=/../");
    }

    #[test]
    fn ambiguous_requests_are_refused() {
        let refusal = |headers| canonical("/", headers).unwrap_err();
        assert_eq!(refusal(&[("host", "a"), ("host", "b")]), Malformed::Host);
        assert_eq!(refusal(&[("host", "a@b")]), Malformed::Host);
        assert_eq!(refusal(&[("host", "a/b")]), Malformed::Host);
        let (length, chunked) = (("content-length", "1"), ("transfer-encoding", "chunked"));
        for framing in [
            &[length, chunked][..],
            &[("content-length", "0"), length],
            &[("transfer-encoding", "identity"), chunked],
            &[("transfer-encoding", "identity, chunked")],
        ] {
            assert_eq!(canonical("/", framing).unwrap_err(), Malformed::Length);
        }
        canonical("/", &[chunked]).unwrap();
    }

    #[test]
    fn a_client_cannot_have_headers_removed_after_the_rules_saw_them() {
        let connection = ("connection", "X-Token, host");
        let request = canonical("/", &[("host", "a"), ("x-token", "1"), connection]).unwrap();
        assert_eq!(request.headers().keys().collect::<Vec<_>>(), [&HOST]);
    }

    #[test]
    fn each_hop_by_hop_header_is_removed() {
        for name in [
            "connection",
            "upgrade",
            "keep-alive",
            "proxy-connection",
            "te",
        ] {
            let request = canonical("/", &[("host", "a"), (name, "keep-alive")]).unwrap();
            assert_eq!(request.headers().keys().collect::<Vec<_>>(), [&HOST]);
        }
    }

    #[test]
    fn only_upgrades_that_carry_no_further_requests_pass() {
        for (protocol, passes) in [
            ("websocket", true),
            ("h2c", false),
            ("websocket, H2C", false),
        ] {
            let headers = [("connection", "keep-alive, Upgrade"), ("upgrade", protocol)];
            let request = canonical("/", &headers).unwrap();
            assert_eq!(
                request.headers().contains_key(UPGRADE),
                passes,
                "{protocol}"
            );
        }
    }
}
