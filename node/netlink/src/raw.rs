//! Requests and attributes of netlink(7), for the families that `rtnetlink` does not cover.

use std::io;

use netlink_sys::{Socket, SocketAddr};

const REQUEST: u16 = 0x1;
pub const ACK: u16 = 0x4;
pub const DUMP: u16 = 0x300;
/// Types of the messages that end an answer. Both begin with a status code.
pub const ERROR: u16 = 2;
const DONE: u16 = 3;
const HEADER_BYTES: usize = 16;
/// Largest datagram that the kernel sends.
pub const DATAGRAM_BYTES_MAX: usize = 64 << 10;
/// Flag in the type of an attribute that consists of others.
const NESTED: u16 = 0x8000;
/// Removes the flags from an attribute's type.
const TYPE_MASK: u16 = 0x3fff;

/// Opens a socket to the kernel, in the network namespace of the calling thread.
pub fn open(protocol: i32) -> io::Result<Socket> {
    let socket = Socket::new(protocol)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Puts the header in front of a request.
pub fn request(kind: u16, flags: u16, body: &[u8]) -> io::Result<Vec<u8>> {
    let length = u32::try_from(HEADER_BYTES + body.len()).map_err(io::Error::other)?;
    let mut request = length.to_ne_bytes().to_vec();
    request.extend(kind.to_ne_bytes());
    request.extend((REQUEST | flags).to_ne_bytes());
    // Sequence number and port.
    request.extend([0; 8]);
    request.extend(body);
    Ok(request)
}

/// Sends a request, and gives `note` the body of each message of the answer.
pub fn ask(
    socket: &Socket,
    kind: u16,
    flags: u16,
    body: &[u8],
    mut note: impl FnMut(&[u8]),
) -> io::Result<()> {
    socket.send(&request(kind, flags, body)?, 0)?;
    let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let length = socket.recv(&mut datagram, 0)?;
        if read(&datagram[..length], |_, body| note(body))? || flags & (ACK | DUMP) == 0 {
            return Ok(());
        }
    }
}

/// Gives `note` the type and body of each message of a datagram. True if the answer ends there.
pub fn read(mut datagram: &[u8], mut note: impl FnMut(u16, &[u8])) -> io::Result<bool> {
    while !datagram.is_empty() {
        let [l0, l1, l2, l3, k0, k1] = *datagram.first_chunk().ok_or_else(too_short)?;
        let length = u32::from_ne_bytes([l0, l1, l2, l3]) as usize;
        let body = datagram.get(HEADER_BYTES..length).ok_or_else(too_short)?;
        match u16::from_ne_bytes([k0, k1]) {
            DONE | ERROR => {
                return match i32::from_ne_bytes(*body.first_chunk().ok_or_else(too_short)?) {
                    code @ ..0 => Err(io::Error::from_raw_os_error(code.saturating_neg())),
                    _ => Ok(true),
                };
            }
            kind => note(kind, body),
        }
        let next = datagram.get(length.next_multiple_of(4)..);
        datagram = next.unwrap_or_default();
    }
    Ok(false)
}

pub fn too_short() -> io::Error {
    let text = "an answer of the kernel is too short";
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Converts a field that has exactly that length.
pub fn number<const BYTES: usize, T>(bytes: Option<&[u8]>, of: fn([u8; BYTES]) -> T) -> Option<T> {
    bytes?.try_into().ok().map(of)
}

/// Returns type and value of each attribute, up to the first malformed one.
pub fn each(mut attributes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let [l0, l1, k0, k1] = *attributes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([l0, l1]));
        let value = attributes.get(4..length)?;
        attributes = attributes
            .get(length.next_multiple_of(4)..)
            .unwrap_or_default();
        Some((u16::from_ne_bytes([k0, k1]) & TYPE_MASK, value))
    })
}

/// Returns the value of the first attribute of that type.
pub fn find(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    each(attributes).find_map(|(found, value)| (found == kind).then_some(value))
}

/// Builds an attribute, padded to whole words.
pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
    let mut bytes = [&length.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Builds an attribute that consists of others.
pub fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NESTED, &attributes.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_that_end_too_early_are_not_read() {
        let bytes = [attribute(7, b"abc"), attribute(9, b"x")].concat();
        assert_eq!(find(&bytes, 9), Some(&b"x"[..]));
        for end in 0..bytes.len() - 3 {
            assert_eq!(find(&bytes[..end], 9), None);
        }
        assert_eq!(find(&[0; 8], 9), None);
    }

    #[test]
    fn a_list_that_the_kernel_cannot_make_is_an_error_and_not_empty() {
        let mut end = 20_u32.to_ne_bytes().to_vec();
        end.extend(DONE.to_ne_bytes());
        end.extend([0; 10]);
        let with = |code: i32| [end.as_slice(), &code.to_ne_bytes()].concat();
        assert!(read(&with(0), |_, _| {}).unwrap());
        let error = read(&with(-2), |_, _| {}).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
