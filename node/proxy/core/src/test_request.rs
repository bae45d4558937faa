//! Tells a policy's denial from other responses to the request of `clustermesh troubleshoot`.

use serde::{Deserialize, Serialize};

const HEADERS_MAX: usize = 100;
/// The body of the response to a denied request. These are Cilium's words, which people's tests look for.
pub const DENIAL: &str = "Access denied\r\n";

/// The outcome of the request. Headers and body never leave the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The final status code.
    Status(u16),
    /// The 403 of a network policy's HTTP rules.
    Denied,
    /// No handshake. The calls say why.
    Unconnected,
    /// Why the connection brought no status.
    Failed(String),
}

/// `None` if it takes more bytes to tell.
#[must_use]
pub fn parse(mut bytes: &[u8], has_ended: bool) -> Option<Response> {
    loop {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Response::new(&mut headers);
        let rest = match head.parse(bytes) {
            Ok(httparse::Status::Complete(length)) => bytes.get(length..)?,
            Err(_) if head.code.is_none() => {
                return Some(Response::Failed("the response is not HTTP/1".to_owned()));
            }
            _ => &[],
        };
        match head.code? {
            100..200 => bytes = rest,
            403 if rest.starts_with(DENIAL.as_bytes()) => return Some(Response::Denied),
            403 if !has_ended && DENIAL.as_bytes().starts_with(rest) => return None,
            code => return Some(Response::Status(code)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_means_the_same_wherever_it_is_split() {
        for (text, expected) in [
            ("HTTP/1.0 200 OK\r\n", Response::Status(200)),
            (
                "HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 503 No\r\n\r\n",
                Response::Status(503),
            ),
            (
                "HTTP/1.1 403 No\r\nA: b\r\n\r\nAccess denied\r\n",
                Response::Denied,
            ),
            (
                "HTTP/1.1 403 No\r\n\r\nAccess needs a key",
                Response::Status(403),
            ),
            ("HTTP/1.1 403 No\r\n\r\n", Response::Status(403)),
            (
                "SSH-2.0\r\n",
                Response::Failed("the response is not HTTP/1".to_owned()),
            ),
        ] {
            for length in 0..=text.len() {
                let early = parse(&text.as_bytes()[..length], false);
                assert!(
                    early.is_none_or(|early| early == expected),
                    "{text} {length}"
                );
            }
            assert_eq!(parse(text.as_bytes(), true), Some(expected));
        }
        assert_eq!(parse(b"", true), None);
    }
}
