//! Input of the WireGuard device in user space: datagrams from anybody, packets from the kernel, requests on its
//! control socket.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_encryption::userspace::peer::Peer;
use clustermesh_encryption::userspace::tunnel::{SCRATCH_BYTES, Unopened};
use clustermesh_encryption::userspace::tunnels::{Action, Actions, Now, Tunnels};
use clustermesh_encryption::userspace::turn::Turn;
use clustermesh_encryption_core::checksum::{Sum, pseudo_header};
use clustermesh_encryption_core::config::{Config, PeerConfig};
use clustermesh_encryption_core::control::{PeerStatus, Request, Secrets, describe, parse};
use clustermesh_encryption_core::control_client::{read_description, set_request};
use clustermesh_encryption_core::difference::difference;
use clustermesh_encryption_core::key::PrivateKey;
use clustermesh_encryption_core::message::{
    COOKIE_REPLY_BYTES, Message, TRANSPORT_OVERHEAD_BYTES, parse as parse_message,
};
use clustermesh_encryption_core::packet;
use clustermesh_encryption_core::secret_text::SecretText;
use clustermesh_encryption_core::test_support::{merge, split};
use clustermesh_encryption_core::vnet::{
    GSO_ECN, GSO_NONE, GSO_UDP_L4, GSO_UDP_TUNNEL_IPV4, GSO_UDP_TUNNEL_IPV6, VNET_HEADER_BYTES,
    VnetHeader,
};

/// Most packets that a super-packet is cut into.
const PACKETS_MAX: usize = 64;
/// Joined packets state the position of a tunnel's outer header as if a link header of this length came first.
const LINK_HEADER_BYTES: u16 = 14;
/// UDP, VXLAN and the inner link header of a tunnel.
const TUNNEL_HEADER_BYTES: usize = 30;

/// A WireGuard device that has one peer.
struct Device {
    tunnels: Tunnels,
    peer: Arc<Peer>,
    now: Now,
}

impl Device {
    fn new(own: u8, other: u8) -> Self {
        let key = |byte| PrivateKey::from_bytes([byte; 32]);
        let mut tunnels = Tunnels::default();
        tunnels.set_private_key(Some(&key(own)));
        let peer = tunnels.set_peer(&PeerConfig::new(key(other).public()), Turn::Open);
        let (monotonic, wall) = (Duration::ZERO, Duration::ZERO);
        let now = Now { monotonic, wall };
        Self { tunnels, peer, now }
    }

    fn initiate(&mut self) -> Vec<u8> {
        let mut out = Actions::new();
        self.tunnels.wanted(self.peer.slot, self.now, &mut out);
        sent(out)
    }

    /// The answer to a handshake message, or `None` if it is refused.
    fn take(&mut self, datagram: &[u8]) -> Option<Vec<u8>> {
        // Later each time, so that nothing is refused for being early.
        self.now.monotonic += Duration::from_secs(1);
        let from = SocketAddr::from(([192, 0, 2, 9], 9)).into();
        let mut out = Actions::new();
        self.tunnels.take(datagram, from, self.now, &mut out).ok()?;
        Some(sent(out))
    }

    fn seal(&self, packet: &[u8]) -> Vec<u8> {
        let mut datagram = vec![0; packet.len() + TRANSPORT_OVERHEAD_BYTES];
        let tunnel = self.peer.read(|state| state.tunnel.clone());
        assert!(tunnel.is_some_and(|tunnel| tunnel.lock().seal(packet, &mut datagram)));
        datagram
    }

    fn open(&self, datagram: &[u8]) -> Result<Vec<u8>, Unopened> {
        let tunnel = self.peer.read(|state| state.tunnel.clone());
        let tunnel = tunnel.ok_or(Unopened::UnknownSession)?;
        let mut room = vec![0; SCRATCH_BYTES];
        let length = tunnel.lock().open(datagram, &mut room)?;
        Ok(room[..length].to_vec())
    }
}

/// The first datagram that a device sends.
fn sent(out: Actions) -> Vec<u8> {
    let mut datagrams = out.into_iter().filter_map(|(_, action)| match action {
        Action::Send(datagram) => Some(datagram),
        _ => None,
    });
    datagrams.next().unwrap_or_default()
}

/// Devices in each state in which they read datagrams.
struct Devices {
    /// It has had no handshake.
    fresh: Device,
    /// It waits for the answer to `initiation`.
    waiting: Device,
    initiation: Vec<u8>,
    /// These two have a session.
    sender: Device,
    receiver: Device,
}

impl Devices {
    fn new() -> Self {
        let (mut sender, mut receiver) = (Device::new(1, 2), Device::new(2, 1));
        let response = receiver.take(&sender.initiate()).unwrap_or_default();
        assert!(sender.take(&response).is_some());
        let mut waiting = Device::new(1, 2);
        Self {
            fresh: Device::new(2, 1),
            initiation: waiting.initiate(),
            waiting,
            sender,
            receiver,
        }
    }
}

thread_local! {
    /// Kept for the next input, because handshakes take long.
    static DEVICES: RefCell<Devices> = RefCell::new(Devices::new());
}

/// Gives a datagram to the device that expects its kind. Indices and session keys are random, so the input gets the right index.
pub(crate) fn datagram(bytes: &[u8]) -> bool {
    let Ok(message) = parse_message(bytes) else {
        return false;
    };
    let with_index = |at: usize, of: &[u8]| [&bytes[..at], &of[4..8], &bytes[at + 4..]].concat();
    DEVICES.with_borrow_mut(|devices| match message {
        Message::Initiation(_) => {
            if devices.fresh.take(bytes).is_some() {
                let again = devices.fresh.take(bytes);
                assert!(again.is_none(), "the same initiation was taken twice");
                devices.fresh = Device::new(2, 1);
            }
        }
        Message::Response(_) | Message::CookieReply(_) => {
            let at = if bytes.len() == COOKIE_REPLY_BYTES {
                4
            } else {
                8
            };
            let taken = devices.waiting.take(&with_index(at, &devices.initiation));
            assert!(taken.is_none(), "a forged answer was taken");
        }
        Message::Transport { .. } => {
            // The peer is foreign, too: it may seal any bytes.
            let plain = &bytes[TRANSPORT_OVERHEAD_BYTES..];
            let sealed = devices.sender.seal(plain);
            let forged = devices.receiver.open(&with_index(4, &sealed));
            assert!(forged.is_err(), "a forged message was taken");
            if let Ok(mut opened) = devices.receiver.open(&sealed) {
                assert!(plain.starts_with(&opened));
                let _ = (packet::stated_len(&opened), packet::source(&opened));
                let _ = packet::take_over_ecn(&mut opened, 3);
                assert_eq!(devices.receiver.open(&sealed), Err(Unopened::Replayed));
            }
        }
    });
    true
}

pub(crate) fn datagram_seeds() -> Vec<Vec<u8>> {
    let initiation = Device::new(1, 2).initiate();
    let response = Device::new(2, 1).take(&initiation).unwrap_or_default();
    let message = |kind: u8, length: usize| [&[kind][..], &vec![0; length - 1]].concat();
    let keepalive = message(4, TRANSPORT_OVERHEAD_BYTES);
    let data = [&keepalive[..], &ipv4(17, 12)].concat();
    let cookie_reply = message(3, COOKIE_REPLY_BYTES);
    vec![initiation, response, cookie_reply, keepalive, data]
}

/// Positions of the headers that a super-packet's `VnetHeader` describes.
#[derive(Clone, Copy)]
struct Places {
    /// The IP header, the inner one in a tunnel.
    network: usize,
    transport: usize,
    protocol: u8,
}

impl Places {
    /// Finds what follows the IP header at `network`.
    fn behind(network: usize, packet: &[u8]) -> Option<Self> {
        let header = packet.get(network..)?;
        let first = *header.first()?;
        let (length, protocol) = match first >> 4 {
            4 => (usize::from(first & 15) * 4, *header.get(9)?),
            6 => (packet::IPV6_HEADER_BYTES, *header.get(6)?),
            _ => return None,
        };
        Some(Self {
            network,
            transport: network + length,
            protocol,
        })
    }

    /// The positions in a super-packet that matches its header, as those of the kernel do. `None` for any other.
    fn named(vnet: VnetHeader, packet: &[u8]) -> Option<Self> {
        let tunnel = GSO_UDP_TUNNEL_IPV4 | GSO_UDP_TUNNEL_IPV6;
        let mut network = 0;
        if vnet.gso_type & tunnel != 0 {
            let outer = Self::behind(0, packet)?.transport;
            network = outer + TUNNEL_HEADER_BYTES;
            if outer != usize::from(vnet.outer_transport)
                || network != usize::from(vnet.inner_network)
            {
                return None;
            }
        }
        let protocol = match vnet.gso_type & !(tunnel | GSO_ECN) {
            GSO_NONE => return None,
            GSO_UDP_L4 => packet::UDP,
            _ => packet::TCP,
        };
        // The checksum's offset in the transport header follows from the protocol. Nothing reads it here.
        let places = Self::behind(network, packet)?;
        (places.transport == usize::from(vnet.csum_start) && places.protocol == protocol)
            .then_some(places)
    }

    /// Returns whether a receiver would accept the checksums of a cut packet.
    fn has_checksums(self, segment: &[u8]) -> bool {
        let is_v4 = packet::version(&segment[self.network..]) == Some(4);
        let header = &segment[self.network..self.transport];
        let body = &segment[self.transport..];
        let addresses = &header[if is_v4 { 12..20 } else { 8..40 }];
        let Ok(length) = u16::try_from(body.len()) else {
            return false;
        };
        let sum = pseudo_header(addresses, self.protocol)
            .add_u16(length)
            .add_bytes(body);
        let is_none = self.protocol == packet::UDP && body[6..8] == [0, 0];
        let header = Sum::default().add_bytes(header).folded();
        sum.folded() == [0xff; 2] && !is_none && (!is_v4 || header == [0xff; 2])
    }
}

/// Cuts a packet of the kernel, joins the parts, and cuts them once more.
pub(crate) fn offload(bytes: &[u8]) -> bool {
    let Some((header, packet)) = bytes.split_first_chunk::<VNET_HEADER_BYTES>() else {
        return false;
    };
    let vnet = VnetHeader::from_bytes(header);
    let Some(mut segments) = split(vnet, packet, PACKETS_MAX) else {
        return false;
    };
    let named = Places::named(vnet, packet);
    if let Some(places) = named {
        for segment in &segments {
            assert!(places.has_checksums(segment), "{vnet:?}: {segment:02x?}");
        }
    }
    // The device joins packets only after it has cut off everything behind the length that they state.
    segments.retain(|segment| packet::stated_len(segment) == Some(segment.len()));
    let merged = merge(&segments);
    // If the header does not match the packet's own positions, the cut packets have wrong checksums. Joining ignores
    // them, and cutting again corrects them. Then only the lengths can be compared.
    let is_same = named.is_some() || merged.len() == segments.len();
    let mut again: Vec<Vec<u8>> = Vec::new();
    for (mut vnet, joined) in merged {
        if vnet.outer_transport > 0 {
            vnet.outer_transport -= LINK_HEADER_BYTES;
        }
        let cut = split(vnet, &joined, PACKETS_MAX);
        assert!(cut.is_some(), "what was joined cannot be cut: {vnet:?}");
        again.extend(cut.into_iter().flatten());
    }
    // Packets of different flows may change their order.
    if is_same {
        segments.sort_unstable();
        again.sort_unstable();
        assert_eq!(again, segments, "joined and cut again");
    }
    let lengths = |packets: &[Vec<u8>]| {
        let mut lengths: Vec<usize> = packets.iter().map(Vec::len).collect();
        lengths.sort_unstable();
        lengths
    };
    assert_eq!(lengths(&again), lengths(&segments), "lengths of {vnet:?}");
    true
}

/// An IPv4 packet that must not be cut, of this protocol, with this many bytes behind its header.
fn ipv4(protocol: u8, length: u16) -> Vec<u8> {
    let total = 20 + length;
    let mut packet = vec![0; total.into()];
    packet[0] = 0x45;
    packet[2..4].copy_from_slice(&total.to_be_bytes());
    (packet[6], packet[8], packet[9]) = (0x40, 64, protocol);
    packet[12..20].copy_from_slice(&[10, 0, 0, 1, 10, 0, 0, 2]);
    packet
}

pub(crate) fn offload_seeds() -> Vec<Vec<u8>> {
    let tcp = {
        let mut packet = ipv4(6, 20 + 2_500);
        packet[20..24].copy_from_slice(&[0, 9, 0, 80]);
        (packet[32], packet[33]) = (0x50, 0x10);
        packet
    };
    let tunnel = {
        // UDP to port 8472, without a checksum, VXLAN, Ethernet with IPv4.
        let length = u16::try_from(30 + tcp.len()).unwrap_or_default();
        let mut packet = ipv4(17, length);
        packet[20..24].copy_from_slice(&[0, 9, 0x21, 0x18]);
        packet[24..26].copy_from_slice(&length.to_be_bytes());
        packet[28] = 8;
        packet[48..50].copy_from_slice(&[8, 0]);
        packet[50..].copy_from_slice(&tcp);
        packet
    };
    let udp = {
        let mut packet = vec![0; 48 + 900];
        packet[0] = 0x60;
        packet[4..6].copy_from_slice(&908_u16.to_be_bytes());
        (packet[6], packet[7]) = (17, 64);
        packet[8..40].fill(0xfd);
        packet[40..46].copy_from_slice(&[0, 9, 0, 80, 3, 0x8c]);
        packet
    };
    let vnet = |gso_type, hdr_len, gso_size, csum_start, csum_offset| VnetHeader {
        flags: 1,
        gso_type,
        hdr_len,
        gso_size,
        csum_start,
        csum_offset,
        ..VnetHeader::default()
    };
    let in_tunnel = VnetHeader {
        outer_transport: 20,
        inner_network: 50,
        ..vnet(0x21, 90, 1_000, 70, 16)
    };
    let seed = |vnet: VnetHeader, packet: &[u8]| [&vnet.to_bytes()[..], packet].concat();
    vec![
        seed(vnet(1, 40, 1_000, 20, 16), &tcp),
        seed(vnet(5, 48, 300, 40, 6), &udp),
        seed(in_tunnel, &tunnel),
        seed(VnetHeader::default(), &udp),
    ]
}

/// A request on the control socket, or a device's answer.
pub(crate) fn control(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return false;
    };
    let is_answer = read_description(text).is_ok();
    let Ok(request) = parse(text) else {
        return is_answer;
    };
    let Request::Set(changes) = request else {
        return true;
    };
    let mut config = Config::default();
    for change in &changes {
        // The only possible error is that a limit is exceeded.
        let _ = config.apply(change);
    }
    let wanted = config.to_device();
    let mut said = SecretText::default();
    let status = |key: &_| PeerStatus {
        endpoint: config.peer(key).and_then(|peer| peer.endpoint),
        ..PeerStatus::default()
    };
    describe(
        &config,
        config.listen_port(),
        Secrets::Told,
        status,
        &mut said,
    );
    said.push(b"errno=0\n\n");
    let description = read_description(said.as_str());
    assert!(
        description.as_ref().is_ok_and(|said| said.config == wanted),
        "{wanted:?} is described as {description:?}"
    );
    // A client sends the difference to an empty device. It must make the same device.
    if let Ok(steps) = difference(&Config::default().to_device(), &wanted) {
        let mut copy = Config::default();
        let read = parse(set_request(&steps).as_str());
        let Ok(Request::Set(read)) = read else {
            panic!("{steps:?} became {read:?}");
        };
        for change in &read {
            assert!(copy.apply(change).is_ok(), "{change:?}");
        }
        assert_eq!(copy.to_device(), wanted);
    }
    true
}

pub(crate) fn control_seeds() -> Vec<Vec<u8>> {
    let (key, peer, other) = ("1a".repeat(32), "0b".repeat(32), "0c".repeat(32));
    let set = format!(
        "set=1\nprivate_key={key}\nlisten_port=51871\nfwmark=3584\nreplace_peers=true\npublic_key={peer}\n\
         preshared_key={key}\nendpoint=[2001:db8::1]:51871\npersistent_keepalive_interval=25\nreplace_allowed_ips=true\n\
         allowed_ip=10.1.2.3/16\nallowed_ip=fd00::/64\nallowed_ip=-10.9.0.0/24\npublic_key={other}\nupdate_only=true\n\
         public_key={peer}\nremove=true\n\n"
    );
    let answer = format!(
        "counter.no_peer=3\nown_public_key={key}\nlisten_port=1\npublic_key={peer}\nprotocol_version=1\n\
         endpoint=192.0.2.1:7\nlast_handshake_time_sec=5\nlast_handshake_time_nsec=6\ntx_bytes=1\nrx_bytes=2\n\
         received_data=3\npersistent_keepalive_interval=0\nallowed_ip=10.0.0.0/8\nerrno=0\n\n"
    );
    let texts = [
        "get=1\n\n".to_owned(),
        "get=status\n\n".to_owned(),
        set,
        answer,
    ];
    texts.map(String::into_bytes).into()
}
