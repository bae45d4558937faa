//! Frames WireGuard's datagrams for a node that relays (`relay.listen`).
//!
//! A relay carries datagrams unchanged. It cannot read them, because only the two nodes have the keys.

/// Longest frame, without the two bytes of its length. It holds a datagram of a path with jumbo frames.
pub const FRAME_BYTES_MAX: usize = 16 << 10;
/// Ports of both devices, and the length of the node's name.
const HEADER_BYTES: usize = 5;

/// A datagram on its way through a relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// To the relay: the node that gets the datagram. From the relay: the node that has sent it.
    pub node: &'a str,
    /// UDP port of the device that gets it.
    pub to_port: u16,
    /// UDP port of the device that has sent it.
    pub from_port: u16,
    /// The datagram.
    pub datagram: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Returns the frame's bytes after its length in two bytes; `None` if it is too long.
    #[must_use]
    pub fn encode(&self) -> Option<Vec<u8>> {
        let name_bytes = u8::try_from(self.node.len()).ok()?;
        let bytes = HEADER_BYTES + self.node.len() + self.datagram.len();
        if bytes > FRAME_BYTES_MAX {
            return None;
        }
        let mut frame: Vec<u8> = Vec::with_capacity(2 + bytes);
        frame.extend(u16::try_from(bytes).ok()?.to_be_bytes());
        frame.extend(self.to_port.to_be_bytes());
        frame.extend(self.from_port.to_be_bytes());
        frame.push(name_bytes);
        frame.extend(self.node.as_bytes());
        frame.extend(self.datagram);
        Some(frame)
    }

    /// Reads a frame without its length; `None` if it is malformed.
    #[must_use]
    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (to_port, rest) = bytes.split_first_chunk::<2>()?;
        let (from_port, rest) = rest.split_first_chunk::<2>()?;
        let (name_bytes, rest) = rest.split_first()?;
        let (name, datagram) = rest.split_at_checked(usize::from(*name_bytes))?;
        let node = std::str::from_utf8(name).ok()?;
        (!node.is_empty() && !datagram.is_empty()).then_some(Self {
            node,
            to_port: u16::from_be_bytes(*to_port),
            from_port: u16::from_be_bytes(*from_port),
            datagram,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn frames_that_are_too_long_are_not_made() {
        let frame = Frame {
            node: "n1",
            to_port: 1,
            from_port: 2,
            datagram: &[0; FRAME_BYTES_MAX],
        };
        assert_eq!(frame.encode(), None);
    }

    proptest! {
        #[test]
        fn frames_arrive_as_they_were(
            node in "[a-z][a-z0-9.-]{0,200}",
            to_port: u16,
            from_port: u16,
            datagram in proptest::collection::vec(any::<u8>(), 1..200),
        ) {
            let frame = Frame { node: &node, to_port, from_port, datagram: &datagram };
            let bytes = frame.encode().unwrap();
            prop_assert_eq!(usize::from(u16::from_be_bytes([bytes[0], bytes[1]])), bytes.len() - 2);
            prop_assert_eq!(Frame::decode(&bytes[2..]), Some(frame));
        }

        #[test]
        fn any_bytes_can_be_read(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let _ = Frame::decode(&bytes);
        }
    }
}
