//! Session persistence. The client's token names its backend, so no node keeps state and all nodes agree.
//!
//! A token is `BACKEND.BEGAN`: a [hash of the backend](crate::balance::token), and the Unix time of the session's first request, both
//! in hexadecimal. It is no secret and has no signature. A forged one can only choose among the current backends of its rule.

use clustermesh_api::manifest::{RouteSession, SessionKind};
use http::header::SET_COOKIE;
use http::{HeaderMap, HeaderName};

use super::conditions::cookies;
use crate::head::header_value;

/// Limit of the tokens that are looked up for one request. Rules with one cookie name and different paths cause several.
const TOKENS_MAX: usize = 4;

/// The backends that the request's unexpired tokens name.
pub(super) fn tokens(session: &RouteSession, headers: &HeaderMap, unix_seconds: u64) -> Vec<u64> {
    let read = |token: &[u8]| {
        let (backend, began) = str::from_utf8(token).ok()?.split_once('.')?;
        let age = unix_seconds.saturating_sub(u64::from_str_radix(began, 16).ok()?);
        let is_valid = session
            .lifetime_seconds
            .is_none_or(|lifetime| age < lifetime);
        u64::from_str_radix(backend, 16).ok().filter(|_| is_valid)
    };
    match session.kind {
        SessionKind::Cookie => cookies(headers, &session.name)
            .take(TOKENS_MAX)
            .filter_map(read)
            .collect(),
        SessionKind::Header => Vec::from_iter(
            headers
                .get(&session.name)
                .and_then(|of| read(of.as_bytes())),
        ),
    }
}

/// Adds the token of a new session to a response.
pub(super) fn begin(
    session: &RouteSession,
    backend: u64,
    unix_seconds: u64,
    is_https: bool,
    headers: &mut HeaderMap,
) -> Option<()> {
    let token = format!("{backend:016x}.{unix_seconds:x}");
    if session.kind == SessionKind::Header {
        headers.insert(
            session.name.parse::<HeaderName>().ok()?,
            token.parse().ok()?,
        );
        return Some(());
    }
    let attributes = session
        .cookie_attributes
        .as_deref()
        .unwrap_or("Path=/; HttpOnly");
    let mut cookie = format!("{}={token}; {attributes}", session.name);
    if let Some(lifetime) = session.lifetime_seconds.filter(|_| session.permanent) {
        cookie.push_str(&format!("; Max-Age={lifetime}"));
    }
    if is_https
        && !attributes
            .split(';')
            .any(|of| of.trim().eq_ignore_ascii_case("secure"))
    {
        cookie.push_str("; Secure");
    }
    headers.append(SET_COOKIE, header_value(&cookie)?);
    Some(())
}
