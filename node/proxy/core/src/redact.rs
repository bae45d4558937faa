//! The URL and the headers of a request as flows show them.

use http::HeaderMap;

/// Longer URLs are cut.
pub const URL_BYTES_MAX: usize = 512;
/// Limit of the headers in a flow.
pub const HEADERS_MAX: usize = 16;
/// Longer values of headers are cut.
pub const VALUE_BYTES_MAX: usize = 128;

/// Hubble's replacement of a value.
const REDACTED: &str = "HUBBLE_REDACTED";
/// A header is a credential if its name contains one of these. Browsers send tokens as WebSocket protocols.
const SECRET_WORDS: [&str; 15] = [
    "assertion",
    "auth",
    "cookie",
    "credential",
    "csrf",
    "jwt",
    "key",
    "oidc",
    "passw",
    "secret",
    "session",
    "signature",
    "token",
    "websocket-protocol",
    "xsrf",
];

/// Joins the parts of a URL. The values of the query and of path parameters become `*`, since any may be a credential.
#[must_use]
pub fn url(scheme: &str, host: &str, target: &str) -> String {
    // Most URLs have nothing to hide, and one pass finds that out.
    let parts = [scheme, "://", host, target];
    let may_hide = |part: &str| part.bytes().any(|byte| matches!(byte, b'@' | b';' | b'?'));
    let length = parts.iter().map(|part| part.len()).sum::<usize>();
    if length <= URL_BYTES_MAX && !may_hide(host) && !may_hide(target) {
        return parts.concat();
    }
    let (path, query) = match target.split_once('?') {
        Some((path, query)) => (path, Some(query)),
        None => (target, None),
    };
    let host = host.rsplit('@').next().unwrap_or_default();
    let mut url = String::with_capacity(URL_BYTES_MAX.min(length));
    url.extend([scheme, "://", host]);
    for segment in path.split_inclusive('/') {
        match segment.split_once(';') {
            Some((name, rest)) => {
                url.extend([name, if rest.ends_with('/') { ";*/" } else { ";*" }])
            }
            None => url.push_str(segment),
        }
    }
    let mut separator = "?";
    for pair in query.into_iter().flat_map(|query| query.split('&')) {
        url.push_str(std::mem::replace(&mut separator, "&"));
        // A token may stand alone, and Base64 ends with `=`.
        match pair.trim_end_matches('=').split_once('=') {
            Some((name, _)) => url.extend([name, "=*"]),
            None => url.push('*'),
        }
    }
    url.truncate(url.floor_char_boundary(URL_BYTES_MAX));
    url
}

/// The headers that have one of these `names`, which are in lower case. A credential never keeps its value.
#[must_use]
pub fn headers(all: &HeaderMap, names: &[String]) -> Vec<(String, String)> {
    let pairs = names.iter().flat_map(|name| {
        let values = all.get_all(name.as_str()).iter();
        values.map(move |found| (name.clone(), value(name, found.as_bytes())))
    });
    pairs.take(HEADERS_MAX).collect()
}

fn value(name: &str, bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let first_word = text.split_once(' ').map_or("", |(first, _)| first);
    let is_scheme = |scheme: &&str| scheme.eq_ignore_ascii_case(first_word);
    if SECRET_WORDS.iter().any(|word| name.contains(word))
        || ["Basic", "Bearer"].iter().any(is_scheme)
    {
        return REDACTED.to_owned();
    }
    // Headers such as `Referer` and `X-Original-URI` have the query of a URL.
    let shown = match text.split_once("://") {
        _ if text.starts_with('/') => url("", "", &text).split_off("://".len()),
        Some((scheme @ ("http" | "https"), rest)) => {
            let (host, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
            url(scheme, host, target)
        }
        _ => text.to_string(),
    };
    // A copy, so that the flow does not keep the memory of a long value.
    shown[..shown.floor_char_boundary(VALUE_BYTES_MAX)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_headers_are_shown_and_never_a_credential() {
        let long = "ä".repeat(VALUE_BYTES_MAX);
        let cases = [
            ("x-tenant", "blue", "blue"),
            ("authorization", "secret", REDACTED),
            ("proxy-authorization", "secret", REDACTED),
            ("cookie", "a=secret", REDACTED),
            ("x-api-key", "secret", REDACTED),
            ("x-amz-security-token", "secret", REDACTED),
            ("x-user", "bearer secret", REDACTED),
            (
                "referer",
                "https://me:secret@a/b?c=secret",
                "https://a/b?c=*",
            ),
            ("x-original-uri", "/b?to=http://secret", "/b?to=*"),
            ("x-long", &long, &long[..VALUE_BYTES_MAX]),
        ];
        let mut all = HeaderMap::new();
        all.insert("x-other", "secret".parse().unwrap());
        for (name, sent, _) in cases {
            all.insert(name, crate::head::header_value(sent).unwrap());
        }
        let names = cases.map(|(name, ..)| name.to_owned());
        let expected = cases.map(|(name, _, shown)| (name.to_owned(), shown.to_owned()));
        assert_eq!(headers(&all, &names), expected);
        for _ in 0..100 {
            all.append("x-tenant", "red".parse().unwrap());
        }
        assert_eq!(headers(&all, &names).len(), HEADERS_MAX);
    }

    #[test]
    fn no_value_stays() {
        assert_eq!(url("http", "api:80", "/orders/7"), "http://api:80/orders/7");
        assert_eq!(
            url(
                "http",
                "me:secret@api",
                "/a;jsessionid=secret/b?token=secret&secret==&secret"
            ),
            "http://api/a;*/b?token=*&*&*"
        );
        assert_eq!(url("http", "me:secret@api", "/a"), "http://api/a");
        assert_eq!(url("http", "api", "/a;secret"), "http://api/a;*");
        assert_eq!(url("http", "api", "/a?secret"), "http://api/a?*");
        assert!(url("http", "a", &"/ä".repeat(URL_BYTES_MAX)).len() <= URL_BYTES_MAX);
    }
}
