//! Percent-encodes `"`, `<` and `>` in the query of an HTTP/1 request line.
//!
//! RFC 3986 forbids them and hyper refuses them, but scripts send JSON and PromQL like that, and nginx accepts it.

/// A place in the request line. Nothing after the target is changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Escaper {
    /// The beginning.
    #[default]
    Method,
    /// Before the question mark.
    Path,
    /// After it.
    Query,
    /// Beyond the target, or in something that is no request line.
    Done,
}

impl Escaper {
    /// Takes the next bytes of the connection, and returns their replacement if they need one.
    pub fn read(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let (mut escaped, mut copied) = (Vec::new(), 0);
        for (at, &byte) in bytes.iter().enumerate() {
            match (*self, byte) {
                (Self::Done, _) => break,
                (Self::Method, b' ') => *self = Self::Path,
                (Self::Path, b'?') => *self = Self::Query,
                (Self::Query, 0x22 | b'<' | b'>') => {
                    escaped.extend_from_slice(&bytes[copied..at]);
                    escaped.extend_from_slice(format!("%{byte:02X}").as_bytes());
                    copied = at + 1;
                }
                (Self::Method, b'A'..=b'Z') | (Self::Path | Self::Query, b'!'..) => {}
                _ => *self = Self::Done,
            }
        }
        (copied > 0).then(|| [&escaped[..], &bytes[copied..]].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_query_changes_however_the_line_is_cut() {
        for (sent, expected) in [
            (
                "GET /<?a=\"<b>\" <\nGET /?<",
                "GET /<?a=%22%3Cb%3E%22 <\nGET /?<",
            ),
            ("GET /?\n<", "GET /?\n<"),
            ("REFERER: /?<", "REFERER: /?<"),
        ] {
            for size in 1..=sent.len() {
                let mut escaper = Escaper::default();
                let pieces = sent.as_bytes().chunks(size);
                let got = pieces.flat_map(|of| escaper.read(of).unwrap_or_else(|| of.to_vec()));
                assert_eq!(Vec::from_iter(got), expected.as_bytes());
            }
        }
    }
}
