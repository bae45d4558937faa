//! UDP between two servers. The first byte of a datagram is its kind, and the next three are the tag of its link.
//!
//! A relayed datagram does not grow, so pods have the same MTU on every path. Its label replaces bytes that are zero:
//!
//! ```text
//! WireGuard:  4 │ reserved 3 │ receiver 4 │ counter, low 4 │ counter, high 4 │ ciphertext
//! relayed:    4 │ tag 3      │ receiver 4 │ counter, low 4 │ from 2 │ to 2   │ ciphertext
//! ```
//!
//! `from` and `to` stand for devices that the sender has named on the link's stream. Handshakes take that stream too.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use clustermesh_rpc::v1::RelayDevice;
use ring::hmac::{self, HMAC_SHA256};

const TRANSPORT: u8 = 4;
/// Greetings of the server that has dialled, and the answers.
const HELLO: u8 = 0xc0;
const WELCOME: u8 = 0xc1;
/// A node asks for its public endpoint, as with STUN.
const BINDING_REQUEST: u8 = 0xc2;
const BINDING_RESPONSE: u8 = 0xd0;
pub(crate) const PING: u8 = 0xd1;
pub(crate) const PONG: u8 = 0xd2;
/// The lowest kind that is meant for a node's forwarder.
pub const FOR_FORWARDER: u8 = BINDING_RESPONSE;

pub(crate) const MAC_BYTES: usize = 32;
/// Without its body.
pub(crate) const GREETING_BYTES: usize = 12 + MAC_BYTES;
pub(crate) const NAME_BYTES_MAX: usize = 253;
const ADDRESS_BYTES: usize = 18;
const BINDING_BYTES: usize = 4 + size_of::<Nonce>() + ADDRESS_BYTES;
/// Devices that one side of a link has numbered. Past that, it begins again.
const DEVICES_MAX: u16 = 16_384;

/// Names a link at the server that has accepted it.
pub type Tag = [u8; 3];
/// Ties a binding response to its request.
pub type Nonce = [u8; 12];

/// Returns the tag of any datagram.
#[must_use]
pub fn tag_of(datagram: &[u8]) -> Option<Tag> {
    datagram.get(1..)?.first_chunk().copied()
}

/// The link and the two devices of a relayed datagram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Label {
    /// The link.
    pub tag: Tag,
    /// Numbers of the sender and the receiver, or the halves of a channel's number.
    pub devices: [u16; 2],
}

impl Label {
    /// Returns `None` for a datagram without a place for a label. A free place reads as the default.
    #[must_use]
    pub fn of(datagram: &[u8]) -> Option<Self> {
        let [TRANSPORT | PING | PONG, a, b, c, .., d, e, f, g] = *datagram.first_chunk::<16>()?
        else {
            return None;
        };
        Some(Self {
            tag: [a, b, c],
            devices: [[d, e], [f, g]].map(u16::from_be_bytes),
        })
    }

    /// Returns whether all datagrams of a batch have a free place.
    #[must_use]
    pub fn fits(batch: &[u8], segment: usize) -> bool {
        let mut datagrams = batch.chunks(segment.max(1));
        datagrams.all(|datagram| Self::of(datagram) == Some(Self::default()))
    }

    /// Writes it into all datagrams of a batch. The default restores them.
    pub fn write(self, batch: &mut [u8], segment: usize) {
        let datagrams = batch.chunks_mut(segment.max(1));
        for head in datagrams.filter_map(<[u8]>::first_chunk_mut::<16>) {
            head[1..4].copy_from_slice(&self.tag);
            head[12..].copy_from_slice(self.devices.map(u16::to_be_bytes).as_flattened());
        }
    }
}

/// Splits a batch where `key` changes. GRO joins any datagrams of one size from one socket.
pub fn runs<K: PartialEq>(
    mut batch: &[u8],
    segment: usize,
    key: impl Fn(&[u8]) -> K,
) -> impl Iterator<Item = (K, &[u8])> {
    std::iter::from_fn(move || {
        let datagrams = batch.chunks(segment.max(1));
        let first = key(datagrams.clone().next()?);
        let same = datagrams.take_while(|datagram| key(datagram) == first);
        let (run, rest) = batch.split_at(same.map(<[u8]>::len).sum());
        batch = rest;
        Some((first, run))
    })
}

/// The numbers of devices on one link, in both directions.
#[derive(Debug, Default)]
pub struct Devices {
    sent: BTreeMap<(String, u32), u16>,
    received: BTreeMap<u32, RelayDevice>,
}

impl Devices {
    /// Returns the number of a device. A new one counts only if `announce` has queued it for the other server.
    pub fn number(
        &mut self,
        node: &str,
        port: u32,
        announce: impl FnOnce(RelayDevice) -> bool,
    ) -> Option<u16> {
        let key = (node.to_owned(), port);
        if let Some(number) = self.sent.get(&key) {
            return Some(*number);
        }
        if self.sent.len() >= usize::from(DEVICES_MAX) {
            self.sent.clear();
        }
        let number = u16::try_from(self.sent.len()).ok()?;
        let device = RelayDevice {
            number: number.into(),
            node: node.to_owned(),
            port,
        };
        announce(device).then(|| *self.sent.entry(key).or_insert(number))
    }

    /// Takes the other server's announcement. Returns false if it is past the limits.
    pub fn learn(&mut self, device: RelayDevice) -> bool {
        let fits = device.number < u32::from(DEVICES_MAX) && device.node.len() <= NAME_BYTES_MAX;
        if fits {
            self.received.insert(device.number, device);
        }
        fits
    }

    /// Returns the sender and the receiver.
    #[must_use]
    pub fn of(&self, label: Label) -> Option<[&RelayDevice; 2]> {
        let [from, to] = label.devices.map(u32::from);
        Some([self.received.get(&from)?, self.received.get(&to)?])
    }
}

/// Greetings prove from which UDP address the other server sends, and keep NATs open. Their key comes from the link's stream.
#[derive(Debug)]
pub struct Greeter {
    /// The link.
    pub tag: Tag,
    key: hmac::Key,
    /// The kinds that this side sends and receives.
    kinds: [u8; 2],
    sent: u64,
    received: u64,
}

impl Greeter {
    /// One side of a link.
    #[must_use]
    pub fn new(tag: Tag, key: &[u8], has_dialled: bool) -> Self {
        Self {
            tag,
            key: hmac::Key::new(HMAC_SHA256, key),
            kinds: if has_dialled {
                [HELLO, WELCOME]
            } else {
                [WELCOME, HELLO]
            },
            sent: 0,
            received: 0,
        }
    }

    /// Returns the next greeting.
    pub fn greet(&mut self) -> Vec<u8> {
        self.seal(&[])
    }

    /// Returns whether the datagram is a greeting of the other side, and no replay.
    pub fn accept(&mut self, datagram: &[u8]) -> bool {
        self.open(datagram).is_some()
    }

    pub(crate) fn seal(&mut self, body: &[u8]) -> Vec<u8> {
        self.sent += 1;
        let counter = self.sent.to_be_bytes();
        let mut datagram = [&self.kinds[..1], &self.tag[..], &counter[..], body].concat();
        let mac = hmac::sign(&self.key, &datagram);
        datagram.extend_from_slice(mac.as_ref());
        datagram
    }

    pub(crate) fn open<'a>(&mut self, datagram: &'a [u8]) -> Option<&'a [u8]> {
        let (signed, mac) = datagram.split_last_chunk::<MAC_BYTES>()?;
        let (head, body) = signed.split_first_chunk::<12>()?;
        let [kind, _, _, _, counter @ ..] = *head;
        let counter = u64::from_be_bytes(counter);
        if kind != self.kinds[1] || counter <= self.received {
            return None;
        }
        hmac::verify(&self.key, signed, mac).ok()?;
        self.received = counter;
        Some(body)
    }
}

/// Returns a binding request. It is as long as its response, so the server amplifies nothing.
#[must_use]
pub fn binding_request(tag: Tag, nonce: Nonce) -> Vec<u8> {
    let padding = encode_address(None);
    [&[BINDING_REQUEST][..], &tag[..], &nonce[..], &padding[..]].concat()
}

/// Returns the response to a binding request that came `from` there.
#[must_use]
pub fn binding_response(request: &[u8], from: SocketAddr) -> Option<Vec<u8>> {
    let request: &[u8; BINDING_BYTES] = request.try_into().ok()?;
    let (head, seen) = ([BINDING_RESPONSE, 0, 0, 0], encode_address(Some(from)));
    (request[0] == BINDING_REQUEST).then(|| [&head[..], &request[4..16], &seen[..]].concat())
}

/// Returns the public endpoint in the response to a request with `nonce`.
#[must_use]
pub fn bound_address(response: &[u8], nonce: Nonce) -> Option<SocketAddr> {
    let rest = response.strip_prefix(&[BINDING_RESPONSE, 0, 0, 0])?;
    decode_address(rest.strip_prefix(&nonce)?.first_chunk()?)
}

pub(crate) fn encode_address(address: Option<SocketAddr>) -> [u8; ADDRESS_BYTES] {
    let mut bytes = [0; ADDRESS_BYTES];
    if let Some(address) = address {
        let ip = match address.ip() {
            IpAddr::V4(v4) => v4.to_ipv6_mapped(),
            IpAddr::V6(v6) => v6,
        };
        bytes[..16].copy_from_slice(&ip.octets());
        bytes[16..].copy_from_slice(&address.port().to_be_bytes());
    }
    bytes
}

/// Nodes send probes to such an address, so it must not mean the node itself, its link, or a tunnel address.
pub(crate) fn decode_address(bytes: &[u8; ADDRESS_BYTES]) -> Option<SocketAddr> {
    let [ip @ .., high, low] = *bytes;
    let ip = IpAddr::from(ip).to_canonical();
    let is_special = match ip {
        IpAddr::V4(v4) => v4.is_link_local() || v4.octets()[0] >= 240,
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    let is_local = is_special || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast();
    (!is_local).then(|| SocketAddr::new(ip, u16::from_be_bytes([high, low])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mixed_batch_is_split_by_label_and_restored() {
        let plain = [&[4_u8, 0, 0, 0][..], &[7; 8], &[0; 4], &[9; 16]].concat();
        let labels = [1, 2].map(|to| Label {
            tag: [1, 2, 3],
            devices: [300, to],
        });
        let mut batch = plain.repeat(3);
        labels[0].write(&mut batch[..64], 32);
        labels[1].write(&mut batch[64..], 32);
        let found = runs(&batch, 32, Label::of).map(|(label, run)| (label.unwrap(), run.len()));
        assert!(found.eq([(labels[0], 64), (labels[1], 32)]));
        Label::default().write(&mut batch, 32);
        assert_eq!(batch, plain.repeat(3));
        assert_eq!(Label::of(&[1; 148]), None);
    }

    #[test]
    fn both_sides_agree_on_numbers_also_past_their_limit() {
        let (mut near, mut far) = (Devices::default(), Devices::default());
        assert_eq!(near.number("n1", 0, |_| false), None);
        for port in 0..u32::from(DEVICES_MAX) + 9 {
            let number = near.number("n1", port, |new| far.learn(new)).unwrap();
            let (tag, devices) = ([0; 3], [number; 2]);
            assert_eq!(far.of(Label { tag, devices }).unwrap()[0].port, port);
        }
        assert!(!far.learn(RelayDevice {
            number: DEVICES_MAX.into(),
            ..RelayDevice::default()
        }));
    }

    #[test]
    fn a_greeting_counts_once_and_only_with_the_key_of_the_link() {
        let side = |key: &[u8], has_dialled| Greeter::new([1; 3], key, has_dialled);
        let (hello, mut accepting) = (side(b"key", true).greet(), side(b"key", false));
        assert!(!side(b"other", false).accept(&hello));
        assert!(!side(b"key", true).accept(&hello));
        assert!(accepting.accept(&hello));
        assert!(!accepting.accept(&hello));
    }

    #[test]
    fn a_binding_names_the_source_unless_that_is_local() {
        let request = binding_request([1; 3], [2; 12]);
        for (from, is_usable) in [
            ("192.0.2.1:9", true),
            ("[2001:db8::1]:9", true),
            ("[::ffff:127.0.0.1]:9", false),
            ("248.0.0.1:9", false),
            ("[fe80::1]:9", false),
        ] {
            let from: SocketAddr = from.parse().unwrap();
            let response = binding_response(&request, from).unwrap();
            assert_eq!(response.len(), request.len());
            assert_eq!(bound_address(&response, [2; 12]), is_usable.then_some(from));
            assert_eq!(bound_address(&response, [3; 12]), None);
            assert_eq!(binding_response(&response, from), None);
        }
    }
}
