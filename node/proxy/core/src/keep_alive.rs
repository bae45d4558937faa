//! How long a backend keeps an unused HTTP/1 connection open. A later request may cross its FIN, and nobody could tell whether
//! the backend has processed it (RFC 9112, 9.5).

use std::time::Duration;

use http::{HeaderMap, HeaderName};

use crate::head::tokens;

/// Many servers announce nothing, and close after a few seconds. Their settings count whole seconds.
const UNANNOUNCED: Duration = Duration::from_millis(500);
/// Room for the round trip.
const MARGIN: Duration = Duration::from_secs(1);

/// The time after a response with these headers in which the backend will not close the connection.
#[must_use]
pub fn safe_for(headers: &HeaderMap) -> Duration {
    let name = const { HeaderName::from_static("keep-alive") };
    let announced = tokens(headers, &name).filter_map(|parameter| {
        let (name, value) = parameter.split_once('=')?;
        let seconds = value.trim().trim_matches('"').parse().ok()?;
        name.trim()
            .eq_ignore_ascii_case("timeout")
            .then_some(Duration::from_secs(seconds))
    });
    announced
        .min()
        .map_or(UNANNOUNCED, |limit| limit - MARGIN.min(limit / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_announced_timeout_counts_less_a_margin() {
        for (value, expected_ms) in [
            ("timeout=5, max=2", 4_000),
            ("max=100, Timeout = \"2\"", 1_000),
            ("timeout=60, timeout=3", 2_000),
            ("timeout=0", 0),
            ("timeout=-1", 500),
            ("max=100", 500),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("keep-alive", value.parse().unwrap());
            assert_eq!(safe_for(&headers).as_millis(), expected_ms, "{value}");
        }
    }
}
