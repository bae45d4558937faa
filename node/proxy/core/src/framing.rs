//! Notices a head with both `Content-Length` and `Transfer-Encoding`.
//!
//! hyper removes the first before anybody sees the request, and closes the connection afterwards. That is safe, but such a
//! request should be refused (RFC 9112, 6.3). This decides no framing: a head that it misses gets hyper's treatment.

const NAMES: [&[u8]; 2] = [b"content-length:", b"transfer-encoding:"];
/// Length of the longer name.
const KEPT_BYTES: usize = 18;

/// Reads bytes up to the first empty line.
#[derive(Debug, Default)]
pub struct Framing {
    /// The beginning of the current line.
    line: [u8; KEPT_BYTES],
    kept: usize,
    has_begun: bool,
    has_ended: bool,
    seen: [bool; 2],
}

impl Framing {
    /// Takes the next bytes of the connection.
    pub fn read(&mut self, bytes: &[u8]) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            if self.has_ended {
                return;
            }
            let count = piece.len().min(KEPT_BYTES - self.kept);
            self.line[self.kept..][..count].copy_from_slice(&piece[..count]);
            self.kept += count;
            if piece.ends_with(b"\n") {
                let line = &mut self.line[..std::mem::take(&mut self.kept)];
                line.make_ascii_lowercase();
                for (seen, name) in self.seen.iter_mut().zip(NAMES) {
                    *seen |= line.starts_with(name);
                }
                // Empty lines may precede a request.
                let is_empty = matches!(&*line, b"\n" | b"\r\n");
                self.has_ended = is_empty && self.has_begun;
                self.has_begun |= !is_empty;
            }
        }
    }

    /// Whether the head has both headers.
    #[must_use]
    pub fn conflicts(&self) -> bool {
        self.seen == [true; 2]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_both_names_in_the_head_conflict_however_it_is_cut() {
        for (headers, conflicts) in [
            ("Content-Length: 1\r\nTransfer-Encoding: chunked", true),
            ("transfer-encoding:chunked\nA: b\nCONTENT-LENGTH:0", true),
            ("Transfer-Encoding: chunked\r\nX-Content-Length: 1", false),
            ("Transfer-Encoding: chunked\r\n\r\nContent-Length: 1", false),
            ("Content-Length: 1\r\nA: transfer-encoding: chunked", false),
        ] {
            let head = format!("\r\nPOST / HTTP/1.1\r\n{headers}\r\n\r\n");
            for size in 1..=head.len() {
                let mut framing = Framing::default();
                for piece in head.as_bytes().chunks(size) {
                    framing.read(piece);
                }
                assert_eq!(framing.conflicts(), conflicts, "{head:?} by {size}");
            }
        }
    }
}
