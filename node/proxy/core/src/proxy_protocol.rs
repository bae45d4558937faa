//! HAProxy's PROXY protocol, versions 1 and 2: a load balancer names the client before the connection's own bytes.

use std::net::IpAddr;

const V1: &[u8] = b"PROXY ";
const V1_BYTES_MAX: usize = 107;
const V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const V2_FIXED_BYTES: usize = 16;
/// Limit of a header. Load balancers add a few short fields to the addresses.
pub const BYTES_MAX: usize = 4096;

/// The meaning of a connection's first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parsed {
    /// All of them belong to a header, and more must follow.
    Incomplete,
    /// They are no header.
    Invalid,
    /// The header's length, and the client. A load balancer's health check has none.
    Header(usize, Option<IpAddr>),
}

/// Reads the header at the beginning of `bytes`.
#[must_use]
pub fn parse(bytes: &[u8]) -> Parsed {
    let begins_like = |signature: &[u8]| bytes.iter().zip(signature).all(|(a, b)| a == b);
    let parsed = if begins_like(V1) {
        text(bytes)
    } else if begins_like(V2) {
        binary(bytes)
    } else {
        None
    };
    parsed.unwrap_or(Parsed::Invalid)
}

fn text(bytes: &[u8]) -> Option<Parsed> {
    let Some(end) = bytes
        .iter()
        .take(V1_BYTES_MAX)
        .position(|byte| *byte == b'\n')
    else {
        return (bytes.len() < V1_BYTES_MAX).then_some(Parsed::Incomplete);
    };
    let line = str::from_utf8(&bytes[..end]).ok()?.strip_suffix('\r')?;
    let client = match Vec::from_iter(line.split(' '))[..] {
        [_, "UNKNOWN", ..] => None,
        [_, "TCP4" | "TCP6", source, _, _, _] => {
            Some(source.parse::<IpAddr>().ok()?.to_canonical())
        }
        _ => return None,
    };
    Some(Parsed::Header(end + 1, client))
}

fn binary(bytes: &[u8]) -> Option<Parsed> {
    let Some(&[.., command, family, high, low]) = bytes.first_chunk::<V2_FIXED_BYTES>() else {
        return Some(Parsed::Incomplete);
    };
    let end = Some(V2_FIXED_BYTES + usize::from(u16::from_be_bytes([high, low])))
        .filter(|end| *end <= BYTES_MAX)?;
    let Some(addresses) = bytes.get(V2_FIXED_BYTES..end) else {
        return Some(Parsed::Incomplete);
    };
    // The commands are LOCAL and PROXY. The families are none, and TCP in IPv4 and IPv6.
    let client = match (command, family, addresses.len()) {
        (0x20, _, _) | (0x21, 0x00, _) => None,
        (0x21, 0x11, 12..) => Some(IpAddr::from(*addresses.first_chunk::<4>()?)),
        (0x21, 0x21, 36..) => Some(IpAddr::from(*addresses.first_chunk::<16>()?).to_canonical()),
        _ => return None,
    };
    Some(Parsed::Header(end, client))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_complete_exactly_at_its_end() {
        let with_field = [
            0x21, 0x11, 0, 15, 192, 0, 2, 7, 10, 0, 0, 1, 0, 1, 0, 80, 4, 0, 0,
        ];
        for (header, client) in [
            (
                b"PROXY TCP4 192.0.2.7 10.0.0.1 1 80\r\n".to_vec(),
                "192.0.2.7",
            ),
            (
                b"PROXY TCP6 2001:db8::7 ::1 1 80\r\n".to_vec(),
                "2001:db8::7",
            ),
            (b"PROXY UNKNOWN\r\n".to_vec(), ""),
            ([V2, &with_field].concat(), "192.0.2.7"),
            (
                [V2, &[0x21, 0x21, 0, 36], &[1; 36]].concat(),
                "101:101:101:101:101:101:101:101",
            ),
            ([V2, &[0x20, 0, 0, 0]].concat(), ""),
        ] {
            assert!((0..header.len()).all(|end| parse(&header[..end]) == Parsed::Incomplete));
            assert_eq!(
                parse(&[&header[..], b"GET /\r\n"].concat()),
                Parsed::Header(header.len(), client.parse().ok())
            );
        }
        for bytes in [
            b"POST /".to_vec(),
            b"PROXY TCP4 a b 1 2\r\n".to_vec(),
            V1.repeat(20),
            [V2, &[0x21, 0x11, 0, 0]].concat(),
            [V2, &[0x21, 0x11, 255, 0]].concat(),
        ] {
            assert_eq!(parse(&bytes), Parsed::Invalid, "{bytes:?}");
        }
    }
}
