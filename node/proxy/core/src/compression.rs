//! Decides which responses the proxy compresses (RFC 9110, 8.4 and 12.5.3).

use clustermesh_api::manifest::Compression;
use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE,
    ETAG, VARY,
};
use http::{HeaderValue, Method, Request, Response};

use crate::head::tokens;

/// Whether the client takes a body in gzip.
#[must_use]
pub fn is_accepted<B>(request: &Request<B>) -> bool {
    request.method() != Method::HEAD
        && tokens(request.headers(), &ACCEPT_ENCODING).any(|item| {
            let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
            coding.trim().eq_ignore_ascii_case("gzip")
                && weight.contains(|digit| ('1'..='9').contains(&digit))
        })
}

/// Whether the settings cover a response. If so, it gets `Vary`, so that caches keep both forms apart.
pub fn negotiate<B>(settings: &Compression, response: &mut Response<B>) -> bool {
    let headers = response.headers();
    let media = tokens(headers, &CONTENT_TYPE)
        .next()
        .and_then(|of| of.split(';').next())
        .unwrap_or_default()
        .trim();
    let length = tokens(headers, &CONTENT_LENGTH)
        .next()
        .and_then(|of| of.parse::<u64>().ok());
    let is_covered = [200, 403, 404].contains(&response.status().as_u16())
        && !headers.contains_key(CONTENT_ENCODING)
        && !media.starts_with("application/grpc")
        && !tokens(headers, &CACHE_CONTROL).any(|of| of.eq_ignore_ascii_case("no-transform"))
        && length.is_none_or(|bytes| bytes >= u64::from(settings.bytes_min.max(1)))
        && settings
            .types
            .iter()
            .any(|of| of == "*" || of.eq_ignore_ascii_case(media));
    if is_covered && !tokens(headers, &VARY).any(|of| of.eq_ignore_ascii_case("accept-encoding")) {
        response
            .headers_mut()
            .append(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    is_covered
}

/// Changes the headers for a compressed body.
pub fn mark<B>(response: &mut Response<B>) {
    let headers = response.headers_mut();
    headers.remove(CONTENT_LENGTH);
    headers.remove(ACCEPT_RANGES);
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    // A strong tag promises equal bytes.
    let strong = headers
        .get(ETAG)
        .map(HeaderValue::as_bytes)
        .filter(|tag| tag.starts_with(b"\""));
    if let Some(weak) =
        strong.and_then(|tag| HeaderValue::from_bytes(&[&b"W/"[..], tag].concat()).ok())
    {
        headers.insert(ETAG, weak);
    }
}
