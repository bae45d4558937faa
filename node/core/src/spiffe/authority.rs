//! Makes the `:authority` of gRPC's C core acceptable to our HTTP/2 library.
//!
//! On a Unix socket, clients in Python, C++, Ruby and PHP send the percent-encoded path as the authority. The `h2` crate
//! resets such streams. These clients write the header as an HPACK literal without Huffman coding, so it can be found in
//! the byte stream. The fix keeps all lengths, and with them the HPACK tables of both sides. The API never reads the
//! authority, and its requests have no content that a false match could damage.

/// The header's name, after its length.
const NAME: &[u8] = b"\x0a:authority";
/// A length from here on continues in further bytes (RFC 7541, 5.1). Higher values mean Huffman coding.
const LONG: u8 = 0x7f;

/// The position in the bytes that one client sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthorityFix {
    /// So many bytes of the name have been seen.
    Name(usize),
    /// The second byte of a long length follows. No socket path needs a third.
    Length,
    /// So many bytes of the value follow.
    Value(usize),
}

impl Default for AuthorityFix {
    fn default() -> Self {
        Self::Name(0)
    }
}

impl AuthorityFix {
    /// Fixes the next bytes of the stream in place.
    pub fn apply(&mut self, bytes: &mut [u8]) {
        for byte in bytes {
            *self = match *self {
                Self::Name(seen) => match (NAME.get(seen), *byte) {
                    (Some(next), byte) if *next == byte => Self::Name(seen + 1),
                    (Some(_), byte) => Self::Name(usize::from(NAME.first() == Some(&byte))),
                    (None, length @ 1..LONG) => Self::Value(length.into()),
                    (None, LONG) => Self::Length,
                    (None, _) => Self::Name(0),
                },
                Self::Length if *byte > LONG => Self::Name(0),
                Self::Length => Self::Value(usize::from(LONG) + usize::from(*byte)),
                Self::Value(left) => {
                    if matches!(*byte, b'%' | b'/') {
                        *byte = b'-';
                    }
                    if left > 1 {
                        Self::Value(left - 1)
                    } else {
                        Self::Name(0)
                    }
                }
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_authority_changes_wherever_a_read_ends() {
        let long = "run%2F".repeat(25);
        for (length, value) in [(&[15_u8][..], "run%2Fapi%2Fs/%"), (&[0x7f, 23], &long)] {
            let frame = |value: &str| {
                let before = b"@\x05:path\x03/%/\n@\n:authority";
                [before, length, value.as_bytes(), b"%\x83@\x02te\x01/"].concat()
            };
            for end in 0..frame(value).len() {
                let (mut bytes, mut fix) = (frame(value), AuthorityFix::default());
                let (first, second) = bytes.split_at_mut(end);
                fix.apply(first);
                fix.apply(second);
                assert_eq!(bytes, frame(&value.replace(['%', '/'], "-")), "{end}");
            }
        }
        let huffman = *b"@\n:authority\x82%/";
        let mut bytes = huffman;
        AuthorityFix::default().apply(&mut bytes);
        assert_eq!(bytes, huffman);
    }
}
