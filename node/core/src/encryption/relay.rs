//! Decides which nodes are reached through a relay, and frames WireGuard's datagrams for it.
//!
//! A relay carries datagrams unchanged. It cannot read them, because only the two nodes have the keys.

use std::net::SocketAddrV4;
use std::time::Duration;

/// Longest frame, without the two bytes of its length. It holds a datagram of a path with jumbo frames.
pub const FRAME_BYTES_MAX: usize = 16 << 10;
/// Ports of both devices, and the length of the node's name.
const HEADER_BYTES: usize = 5;
/// Size of WireGuard's first message, bytes. Keepalives are smaller, and nobody answers them.
const HANDSHAKE_BYTES: u64 = 148;
/// Time limit for the first answer of a peer. A device retries every five seconds, so its second handshake takes the relay.
const FIRST_ANSWER_MAX: Duration = Duration::from_secs(3);
/// Time limit for later answers. A peer answers data within ten seconds. After 15 seconds, the device begins a new
/// handshake, which may find the peer at another address.
const ANSWER_MAX: Duration = Duration::from_secs(20);
/// Time in which the other node also notices that the direct path works.
const SETTLES_WITHIN: Duration = Duration::from_secs(3);
/// Time after which a peer may have left the relay on which it was heard. Nodes behind a NAT send every 25 seconds.
const HEARD_MAX: Duration = Duration::from_secs(30);
/// Time without any relay after which relayed nodes are tried directly again.
const RELAYLESS_MAX: Duration = Duration::from_secs(30);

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

/// Returns whether the datagram belongs to a handshake. The device uses the path on which that arrives first.
#[must_use]
pub const fn is_handshake(datagram: &[u8]) -> bool {
    matches!(datagram, [1 | 2, 0, 0, 0, ..])
}

/// Returns whether the datagram carries packets or is a keepalive.
#[must_use]
pub const fn is_data(datagram: &[u8]) -> bool {
    matches!(datagram, [4, 0, 0, 0, ..])
}

/// A device's counters of one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerCounts {
    /// A handshake was finished at some time.
    pub has_answered: bool,
    /// Bytes from the peer.
    pub received_bytes: u64,
    /// Bytes to the peer.
    pub sent_bytes: u64,
}

/// The next step for one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The direct path does not work: the device must send to the relay from now on.
    pub takes_relay: bool,
    /// Data that still comes from the relay must be dropped. The device answers to the address from which it last heard
    /// the peer, so late data would lead it back to the relay.
    pub refuses_data: bool,
    /// No relay has been connected for a while: the device must send directly again.
    pub leaves_relay: bool,
}

/// The path to one peer, as it was seen so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerPath {
    /// Counters when the peer was last heard.
    counted: PeerCounts,
    unanswered_since: Option<Duration>,
    was_relayed: bool,
    direct_since: Option<Duration>,
    relayless_since: Option<Duration>,
}

impl PeerPath {
    /// Evaluates the present state, about once a second. `now` is the time since any fixed moment. `is_relayed`: the
    /// device sends to the relay. `has_relay`: a relay is connected.
    pub fn judge(
        &mut self,
        now: Duration,
        is_relayed: bool,
        has_relay: bool,
        counts: PeerCounts,
    ) -> Verdict {
        let was_relayed = std::mem::replace(&mut self.was_relayed, is_relayed);
        if was_relayed && !is_relayed {
            self.direct_since = Some(now);
        }
        let takes_relay = !is_relayed && self.is_silent(now, counts) && has_relay;
        if is_relayed || takes_relay {
            self.hear(counts);
        }
        self.relayless_since = match self.relayless_since {
            _ if has_relay || !is_relayed => None,
            None => Some(now),
            since => since,
        };
        let is_over = |since: Duration| now.saturating_sub(since) >= RELAYLESS_MAX;
        let is_new = |since: Duration| now.saturating_sub(since) < SETTLES_WITHIN;
        Verdict {
            takes_relay,
            refuses_data: !is_relayed && !takes_relay && self.direct_since.is_some_and(is_new),
            leaves_relay: self.relayless_since.is_some_and(is_over),
        }
    }

    fn hear(&mut self, counts: PeerCounts) {
        self.counted = counts;
        self.unanswered_since = None;
    }

    /// Returns whether the peer has left more than keepalives unanswered for too long.
    fn is_silent(&mut self, now: Duration, counts: PeerCounts) -> bool {
        // A device that was started again counts from zero.
        let is_heard = counts.received_bytes != self.counted.received_bytes;
        if is_heard || counts.sent_bytes < self.counted.sent_bytes {
            self.hear(counts);
            return false;
        }
        if counts.sent_bytes - self.counted.sent_bytes < HANDSHAKE_BYTES {
            return false;
        }
        let since = *self.unanswered_since.get_or_insert(now);
        let limit = if counts.has_answered {
            ANSWER_MAX
        } else {
            FIRST_ANSWER_MAX
        };
        now.saturating_sub(since) >= limit
    }
}

/// Returns the relays that get a datagram for a peer: the one on which it was heard lately, or all that are connected.
/// `heard` has that relay's number and the time since then.
#[must_use]
pub fn relays_for(heard: Option<(usize, Duration)>, connected: &[bool]) -> Vec<usize> {
    if let Some((relay, age)) = heard
        && age < HEARD_MAX
        && connected.get(relay) == Some(&true)
    {
        return vec![relay];
    }
    let numbered = connected.iter().enumerate();
    numbered
        .filter_map(|(relay, is_connected)| is_connected.then_some(relay))
        .collect()
}

/// Returns an IPv4 packet with a datagram from the device's own port, for a raw socket. NATs take it for the device's.
/// The kernel fills in source address, identification and the header's checksum. IPv4 allows UDP without a checksum.
#[must_use]
pub fn packet_from_device(from_port: u16, to: SocketAddrV4, datagram: &[u8]) -> Option<Vec<u8>> {
    const IPV4_BYTES: usize = 20;
    const UDP_BYTES: usize = 8;
    const HOPS: u8 = 64;
    const UDP: u8 = 17;
    let bytes = u16::try_from(IPV4_BYTES + UDP_BYTES + datagram.len()).ok()?;
    let udp_bytes = u16::try_from(UDP_BYTES + datagram.len()).ok()?;
    let mut packet: Vec<u8> = Vec::with_capacity(usize::from(bytes));
    // Version 4 with a header of five words.
    packet.extend([0x45_u8, 0]);
    packet.extend(bytes.to_be_bytes());
    packet.extend([0, 0, 0, 0, HOPS, UDP, 0, 0, 0, 0, 0, 0]);
    packet.extend(to.ip().octets());
    packet.extend(from_port.to_be_bytes());
    packet.extend(to.port().to_be_bytes());
    packet.extend(udp_bytes.to_be_bytes());
    packet.extend([0_u8, 0]);
    packet.extend(datagram);
    Some(packet)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn counts(has_answered: bool, received_bytes: u64, sent_bytes: u64) -> PeerCounts {
        PeerCounts {
            has_answered,
            received_bytes,
            sent_bytes,
        }
    }

    fn seconds(number: u64) -> Duration {
        Duration::from_secs(number)
    }

    #[test]
    fn a_peer_that_never_answers_is_reached_through_a_relay_as_soon_as_there_is_one() {
        let mut way = PeerPath::default();
        let asked = counts(false, 0, 148);
        for (second, has_relay, takes_relay) in [
            (0, true, false),
            (2, true, false),
            (3, false, false),
            (4, true, true),
            // The device's new state is not known yet.
            (5, true, false),
        ] {
            let verdict = way.judge(seconds(second), false, has_relay, asked);
            assert_eq!(verdict.takes_relay, takes_relay, "{second}");
        }
    }

    #[test]
    fn a_session_goes_on_directly_until_data_stays_unanswered() {
        let mut way = PeerPath::default();
        let mut takes_relay = |second, received, sent| {
            let counts = counts(true, received, sent);
            way.judge(seconds(second), false, true, counts).takes_relay
        };
        assert!(!takes_relay(0, 1_000, 1_000));
        // Nothing but keepalives.
        assert!(!takes_relay(100, 1_000, 1_128));
        assert!(!takes_relay(101, 1_000, 3_000));
        assert!(!takes_relay(111, 1_032, 3_000));
        assert!(!takes_relay(112, 1_032, 9_000));
        assert!(!takes_relay(131, 1_032, 9_500));
        assert!(takes_relay(132, 1_032, 9_500));
    }

    #[test]
    fn late_data_of_a_relay_does_not_end_the_direct_way() {
        let mut way = PeerPath::default();
        for (second, is_relayed, refuses_data) in [
            (0, false, false),
            (1, true, false),
            (2, true, false),
            (3, false, true),
            (5, false, true),
            (6, false, false),
            (7, true, false),
        ] {
            let heard = counts(true, second, second);
            let verdict = way.judge(seconds(second), is_relayed, true, heard);
            assert_eq!(verdict.refuses_data, refuses_data, "{second}");
            assert!(!verdict.takes_relay, "{second}");
        }
    }

    #[test]
    fn nodes_are_tried_directly_again_once_no_relay_is_left() {
        let mut way = PeerPath::default();
        for (second, has_relay, leaves_relay) in [
            (0, true, false),
            (10, false, false),
            (20, true, false),
            (30, false, false),
            (59, false, false),
            (60, false, true),
        ] {
            let heard = counts(true, 0, second);
            let verdict = way.judge(seconds(second), true, has_relay, heard);
            assert_eq!(verdict.leaves_relay, leaves_relay, "{second}");
        }
    }

    #[test]
    fn a_datagram_takes_the_relay_on_which_the_peer_was_heard() {
        let connected = [true, false, true];
        for (heard, expected) in [
            (None, &[0, 2][..]),
            (Some((2, seconds(1))), &[2]),
            (Some((2, seconds(31))), &[0, 2]),
            (Some((1, seconds(1))), &[0, 2]),
            (Some((9, seconds(1))), &[0, 2]),
        ] {
            assert_eq!(relays_for(heard, &connected), expected, "{heard:?}");
        }
    }

    #[test]
    fn a_copy_of_a_datagram_has_the_devices_port() {
        let to = "192.0.2.7:51871".parse().unwrap();
        let packet = packet_from_device(51_872, to, &[1, 0, 0, 0]).unwrap();
        assert_eq!(packet.len(), 32);
        assert_eq!(packet[2..4], 32_u16.to_be_bytes());
        assert_eq!(packet[16..20], [192, 0, 2, 7]);
        assert_eq!(packet[20..22], 51_872_u16.to_be_bytes());
        assert_eq!(packet[22..24], 51_871_u16.to_be_bytes());
        assert_eq!(packet[24..26], 12_u16.to_be_bytes());
        assert_eq!(packet[28..], [1, 0, 0, 0]);
        assert_eq!(packet_from_device(1, to, &[0; 65_530]), None);
    }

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
