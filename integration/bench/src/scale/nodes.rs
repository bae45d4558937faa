//! Synthetic nodes. They live behind a TUN device of the lab's router, shake hands, and answer echo requests and connections.

use std::collections::hash_map::{Entry, HashMap};
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};
use clustermesh_integration::scenario::{NAMESPACE, ip_record, node_record};
use serde_json::json;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The underlay addresses of all of them.
pub(super) const UNDERLAY: &str = "172.16.0.0/14";
const TUNNEL_PORT: u16 = 8_472;
/// The port of the key after a rotation.
const NEXT_PORT: u16 = 51_872;
const IP_BYTES: usize = 20;
const UDP_END: usize = IP_BYTES + 8;
/// After the headers of VXLAN and Ethernet.
const INNER_START: usize = UDP_END + 8 + 14;

/// A key and its value.
pub(super) type Record = (String, String);

/// A node by the id of its cluster and its number there. The lab's own cluster has the id 1.
#[derive(Clone, Copy)]
pub(super) struct Synthetic(pub u32, pub u32);

impl Synthetic {
    pub(super) fn cluster(self) -> String {
        if self.0 == 1 {
            "a".to_owned()
        } else {
            format!("peer-{}", self.0)
        }
    }

    const fn at(underlay: Ipv4Addr) -> Self {
        let place = underlay.to_bits() >> 1;
        Self((place >> 12) & 0x1f, place & 0xfff)
    }

    const fn place(self) -> u32 {
        self.0 << 12 | self.1
    }

    pub(super) const fn underlay(self) -> Ipv4Addr {
        // As in a cloud, they merge into no ranges.
        Ipv4Addr::from_bits(0xac10_0000 | self.place() << 1)
    }

    const fn inside(self, host: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(0x0a80_0000 | self.place() << 6 | host)
    }

    pub(super) const fn pod_address(self, pod: u32) -> Ipv4Addr {
        self.inside(4 + pod)
    }

    pub(super) fn node(self, has_key: bool) -> Record {
        let (tree, name) = (
            if self.0 == 1 { "state" } else { "cache" },
            format!("s{}", self.1),
        );
        let (key, mut node) = node_record(
            tree,
            (&self.cluster(), self.0),
            &name,
            &self.underlay().to_string(),
            &self.inside(0).to_string(),
        );
        node["IPv4AllocCIDR"]["Mask"] = json!(BASE64_STANDARD.encode([255_u8, 255, 255, 192]));
        node["IPv4HealthIP"] = json!(self.inside(2));
        node["Labels"] = json!({"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64",
            "topology.kubernetes.io/zone": format!("zone-{}", self.1 % 3)});
        node["IPAddresses"] = json!([{"Type": "InternalIP", "IP": self.underlay()}, {"Type": "CiliumInternalIP", "IP": self.inside(1)}]);
        node["clustermesh.io"] =
            json!({"agentVersion": env!("CARGO_PKG_VERSION"), "tunnelPort": TUNNEL_PORT});
        if has_key {
            node["WireguardPubKey"] =
                json!(BASE64_STANDARD.encode(PublicKey::from(&secret(self.underlay())).as_bytes()));
        }
        (key, node.to_string())
    }

    /// Its record during a rotation of its key, or after it.
    pub(super) fn rotating(self, is_over: bool) -> Result<Record> {
        let (key, text) = self.node(true);
        let mut node: serde_json::Value = serde_json::from_str(&text)?;
        let next = BASE64_STANDARD.encode(PublicKey::from(&secret(self.inside(0))).as_bytes());
        node["clustermesh.io"]["wireguard"] = if is_over {
            node["WireguardPubKey"] = json!(next);
            json!({"port": NEXT_PORT, "epoch": 1})
        } else {
            json!({"port": 51_871, "next": {"pubKey": next, "port": NEXT_PORT, "epoch": 1}})
        };
        Ok((key, node.to_string()))
    }

    /// Each node's pods have an identity of their own.
    pub(super) const fn identity_number(self) -> u32 {
        self.0 << 16 | (10_000 + self.1)
    }

    pub(super) fn identity(self) -> Record {
        let cluster = self.cluster();
        let tree = if self.0 == 1 {
            "state/identities/v1".to_owned()
        } else {
            format!("cache/identities/v1/{cluster}")
        };
        (
            format!("cilium/{tree}/id/{}", self.identity_number()),
            format!(
                "k8s:app=app-{};k8s:io.cilium.k8s.policy.cluster={cluster};k8s:io.kubernetes.pod.namespace={NAMESPACE};",
                self.1
            ),
        )
    }

    pub(super) fn pod(self, pod: u32) -> Record {
        let (address, host) = (
            self.pod_address(pod).to_string(),
            self.underlay().to_string(),
        );
        let (mut key, mut value) = ip_record(
            &address,
            self.identity_number(),
            &host,
            &format!("app-{}-{pod}", self.1),
        );
        value["clustermesh.io"] = json!({"node": format!("s{}", self.1)});
        if self.0 != 1 {
            key = format!("cilium/cache/ip/v1/{}/{address}", self.cluster());
        }
        (key, value.to_string())
    }
}

fn secret(node: Ipv4Addr) -> StaticSecret {
    let mut key = [7_u8; 32];
    key[8..12].copy_from_slice(&node.octets());
    key.into()
}

/// Answers for all nodes but the one whose address is in `silent`.
pub(super) async fn answer(
    device: AsyncFd<File>,
    has_keys: bool,
    silent: Arc<AtomicU32>,
) -> Result<()> {
    let mut sessions: HashMap<Ipv4Addr, Box<Tunn>> = HashMap::new();
    let (mut buffer, mut opened, mut sealed) = (vec![0; 4_096], vec![0; 4_096], vec![0; 4_096]);
    loop {
        let length = device
            .async_io(Interest::READABLE, |mut file| file.read(&mut buffer))
            .await?;
        let packet = &mut buffer[..length];
        let Some(node) =
            udp_destination(packet).filter(|node| node.to_bits() != silent.load(Ordering::Relaxed))
        else {
            continue;
        };
        if !has_keys {
            if let Some(reply) = reply_to(packet) {
                device.get_ref().write_all(&reply)?;
            }
            continue;
        }
        let is_next = packet[IP_BYTES + 2..IP_BYTES + 4] == NEXT_PORT.to_be_bytes();
        let seed = if is_next {
            Synthetic::at(node).inside(0)
        } else {
            node
        };
        let session = match sessions.entry(seed) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(place) => match accept(seed, &packet[UDP_END..]) {
                Some(session) => place.insert(session),
                None => continue,
            },
        };
        let result = match session.decapsulate(None, &packet[UDP_END..], &mut opened) {
            TunnResult::WriteToTunnelV4(inner, _) => match reply_to(inner) {
                Some(reply) => session.encapsulate(&reply, &mut sealed),
                None => continue,
            },
            other => other,
        };
        if let TunnResult::WriteToNetwork(payload) = result {
            let mut reply = [&packet[..UDP_END], &payload[..]].concat();
            reply[IP_BYTES..IP_BYTES + 4].rotate_left(2);
            turn_around(&mut reply);
            device.get_ref().write_all(&reply)?;
        }
    }
}

/// A session with the sender of a handshake initiation.
fn accept(seed: Ipv4Addr, datagram: &[u8]) -> Option<Box<Tunn>> {
    let Ok(Packet::HandshakeInit(message)) = Tunn::parse_incoming_packet(datagram) else {
        return None;
    };
    let (own, index) = (secret(seed), seed.to_bits() & 0xf_ffff);
    let half = parse_handshake_anon(&own, &PublicKey::from(&own), &message).ok()?;
    let sender = half.peer_static_public.into();
    Some(Box::new(Tunn::new(own, sender, None, None, index, None)))
}

fn udp_destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let header: &[u8; UDP_END] = packet.first_chunk()?;
    (header[0] == 0x45 && header[9] == 17)
        .then(|| Ipv4Addr::new(header[16], header[17], header[18], header[19]))
}

/// Swaps the addresses of a packet, and sets its lengths. A datagram gets no checksum.
fn turn_around(packet: &mut [u8]) {
    let length = packet.len();
    packet[12..IP_BYTES].rotate_left(4);
    packet[2..4].copy_from_slice(&short(length));
    set_checksum(&mut packet[..IP_BYTES], 10);
    if packet[9] == 17 {
        packet[IP_BYTES + 4..IP_BYTES + 6].copy_from_slice(&short(length - IP_BYTES));
        packet[UDP_END - 2..UDP_END].fill(0);
    }
}

fn short(length: usize) -> [u8; 2] {
    u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes()
}

/// Answers an echo request or a TCP segment in the tunnel.
fn reply_to(packet: &[u8]) -> Option<Vec<u8>> {
    let (headers, transport) = packet.split_at_checked(INNER_START + IP_BYTES)?;
    let (mut reply, inner) = (headers.to_vec(), &headers[INNER_START..]);
    if headers[22..24] != TUNNEL_PORT.to_be_bytes() {
        return None;
    }
    match (inner[9], transport) {
        (1, [8, _, _, _, ..]) => {
            reply.extend([0].iter().chain(&transport[1..]));
            set_checksum(&mut reply[headers.len()..], 2);
        }
        (6, _) => {
            let segment = next_segment(transport.first_chunk()?)?;
            let mut summed = [&inner[12..], &[0, 6], &short(segment.len()), &segment].concat();
            set_checksum(&mut summed, 12 + 16);
            reply.extend(&summed[12..]);
            let identity = Synthetic::at(udp_destination(packet)?).identity_number();
            reply[UDP_END + 4..UDP_END + 7].copy_from_slice(&identity.to_be_bytes()[1..]);
        }
        _ => return None,
    }
    turn_around(&mut reply[INNER_START..]);
    turn_around(&mut reply);
    Some(reply)
}

/// A server without state. Its first sequence number is 0, and it sends one line.
fn next_segment(header: &[u8; 20]) -> Option<Vec<u8>> {
    const FIN: u8 = 1;
    const SYN: u8 = 2;
    const ACK: u8 = 16;
    let word = |at: usize| u32::from_be_bytes(header.as_chunks().0[at]);
    let (flags, acknowledged) = (header[13], word(2));
    let (own_flags, data): (u8, &[u8]) = match flags {
        _ if flags & SYN != 0 => (SYN | ACK, b""),
        _ if flags & FIN != 0 => (ACK, b""),
        ACK if acknowledged == 1 => (FIN | ACK, b"synthetic\n"),
        _ => return None,
    };
    let next = word(1).wrapping_add((flags & (SYN | FIN) != 0).into());
    let words = [
        word(0).rotate_left(16),
        acknowledged,
        next,
        0x5000_ffff | u32::from(own_flags) << 16,
        0,
    ];
    Some([words.map(u32::to_be_bytes).as_flattened(), data].concat())
}

/// RFC 1071.
fn set_checksum(bytes: &mut [u8], at: usize) {
    bytes[at..at + 2].fill(0);
    let sum: u32 = bytes
        .iter()
        .zip([8_u32, 0].into_iter().cycle())
        .map(|(byte, shift)| u32::from(*byte) << shift)
        .sum();
    bytes[at..at + 2].copy_from_slice(&(0xffff - sum % 0xffff).to_be_bytes()[2..]);
}
