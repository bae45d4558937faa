//! Synthetic nodes. They live behind a TUN device of the lab's router, shake hands, and answer echo requests in the tunnel.

use std::collections::HashMap;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use boringtun::noise::{Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};
use clustermesh_integration::scenario::{NAMESPACE, ip_record, node_record};
use serde_json::json;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The underlay addresses of all of them.
pub(super) const UNDERLAY: &str = "172.16.0.0/15";
const TUNNEL_PORT: u16 = 8_472;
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

    const fn place(self) -> u32 {
        self.0 << 12 | self.1
    }

    pub(super) const fn underlay(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(0xac10_0000 | self.place())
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
        node["Labels"] = json!({"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"});
        if has_key {
            node["WireguardPubKey"] =
                json!(BASE64_STANDARD.encode(PublicKey::from(&secret(self.underlay())).as_bytes()));
        }
        (key, node.to_string())
    }

    /// Each node's pods have an identity of their own.
    const fn identity_number(self) -> u32 {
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

    /// Only for the own cluster.
    pub(super) fn pod(self, pod: u32) -> Record {
        let (address, host) = (
            self.pod_address(pod).to_string(),
            self.underlay().to_string(),
        );
        let (key, value) = ip_record(
            &address,
            self.identity_number(),
            &host,
            &format!("app-{}-{pod}", self.1),
        );
        (key, value.to_string())
    }
}

fn secret(node: Ipv4Addr) -> StaticSecret {
    let mut key = [7_u8; 32];
    key[8..12].copy_from_slice(&node.octets());
    key.into()
}

/// Answers for all nodes but the one whose address is in `silent`. `agent` is the WireGuard key of the real node.
pub(super) async fn answer(
    device: AsyncFd<File>,
    agent: Option<[u8; 32]>,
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
        let Some(agent) = agent else {
            if echo(packet) {
                device.get_ref().write_all(packet)?;
            }
            continue;
        };
        let session = sessions.entry(node).or_insert_with(|| {
            Box::new(Tunn::new(
                secret(node),
                agent.into(),
                None,
                None,
                node.to_bits() & 0xf_ffff,
                None,
            ))
        });
        let result = match session.decapsulate(None, &packet[UDP_END..], &mut opened) {
            TunnResult::WriteToTunnelV4(inner, _) => match echo(inner) {
                true => session.encapsulate(inner, &mut sealed),
                false => continue,
            },
            other => other,
        };
        if let TunnResult::WriteToNetwork(payload) = result {
            let mut reply = [&packet[..UDP_END], &payload[..]].concat();
            let length = u16::try_from(reply.len())?;
            reply[2..4].copy_from_slice(&length.to_be_bytes());
            reply[IP_BYTES..IP_BYTES + 4].rotate_left(2);
            reply[IP_BYTES + 4..IP_BYTES + 6].copy_from_slice(&(length - 20).to_be_bytes());
            turn_around(&mut reply);
            set_checksum(&mut reply[..IP_BYTES], 10);
            device.get_ref().write_all(&reply)?;
        }
    }
}

fn udp_destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let header: &[u8; UDP_END] = packet.first_chunk()?;
    (header[0] == 0x45 && header[9] == 17)
        .then(|| Ipv4Addr::new(header[16], header[17], header[18], header[19]))
}

/// Swaps the addresses of a datagram, and leaves out its checksum.
fn turn_around(datagram: &mut [u8]) {
    datagram[12..IP_BYTES].rotate_left(4);
    datagram[UDP_END - 2..UDP_END].fill(0);
}

/// Turns an echo request in the tunnel into its answer; false for any other packet.
fn echo(packet: &mut [u8]) -> bool {
    let icmp = INNER_START + IP_BYTES;
    let is_request = packet.len() >= icmp + 8
        && packet[22..24] == TUNNEL_PORT.to_be_bytes()
        && (packet[INNER_START + 9], packet[icmp]) == (1, 8);
    if is_request {
        turn_around(packet);
        packet[icmp - 8..icmp].rotate_left(4);
        packet[icmp] = 0;
        set_checksum(&mut packet[icmp..], 2);
    }
    is_request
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
