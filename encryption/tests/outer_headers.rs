//! Checks addresses and marks in the headers around sealed packets.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails there")]

mod machines;

use std::net::{SocketAddr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use clustermesh_encryption::process::ProcessDevice;
use clustermesh_encryption::{Device, Others};
use clustermesh_encryption_core::config::{DeviceConfig, PeerConfig};
use clustermesh_encryption_core::key::PrivateKey;
use machines::{Machines, PATIENCE, shake_hands};
use nix::sys::socket::{setsockopt, sockopt::Ipv4Tos};
use tempfile::TempDir;

const PORT: u16 = 51_871;
/// Longer than a lost handshake takes.
const AGAIN_AFTER: Duration = Duration::from_secs(12);
const AGAIN_MAX: usize = 3;
/// The second machine's other address.
const OTHER: [u8; 4] = [192, 0, 2, 22];
/// Expedited forwarding (RFC 3246) in TOS.
const EF: i32 = 46 << 2;
/// The sender understands ECN: ECT(0) (RFC 3168).
const ECT0: i32 = 2;

fn key(side: usize) -> PrivateKey {
    PrivateKey::from_bytes([1 + u8::try_from(side).unwrap(); 32])
}

/// The endpoint of a device's only peer.
fn endpoint(device: &ProcessDevice) -> SocketAddr {
    let (_, peer) = device.status().unwrap().peers.remove(0);
    peer.endpoint.unwrap()
}

/// Two machines with a device each that have shaken hands, and a socket in the tunnel on either.
struct Talkers {
    machines: Machines,
    names: [String; 2],
    devices: [ProcessDevice; 2],
    sockets: [UdpSocket; 2],
    _dir: TempDir,
}

impl Talkers {
    fn new(test: char) -> Self {
        let machines = Machines::new(test);
        let dir = tempfile::tempdir().unwrap();
        let names = [0, 1].map(|side| format!("{}{side}", machines.prefix));
        let devices = [0, 1].map(|side| machines.device(side, &names[side], dir.path(), None));
        shake_hands(&devices, PORT, key);
        for (side, name) in names.iter().enumerate() {
            machines.route(side, name);
        }
        let sockets = [0, 1].map(|side| machines.socket(side));
        Self {
            machines,
            names,
            devices,
            sockets,
            _dir: dir,
        }
    }

    /// Makes the second machine the first one's only peer, at this endpoint.
    fn meet_at(&self, endpoint: SocketAddr) {
        self.meet(vec![PeerConfig {
            endpoint: Some(endpoint),
            allowed_ips: ["10.9.0.2/32".parse().unwrap()].into(),
            ..PeerConfig::new(key(1).public())
        }]);
    }

    /// Gives the first machine these peers.
    fn meet(&self, peers: Vec<PeerConfig>) {
        let config = DeviceConfig {
            private_key: Some(key(0)),
            listen_port: PORT,
            fwmark: 0,
            peers,
        };
        self.devices[0].configure(&config, Others::Removed).unwrap();
    }
}

impl Drop for Talkers {
    fn drop(&mut self) {
        for (side, name) in self.names.iter().enumerate() {
            self.machines.remove(side, name);
        }
    }
}

#[test]
fn a_peer_is_answered_from_the_address_that_it_speaks_to() {
    let talkers = Talkers::new('t');
    let Talkers {
        machines,
        devices,
        sockets: [one, other],
        ..
    } = &talkers;
    machines.ip(1, "addr add 192.0.2.22/32 dev wire0");
    let talk = || {
        let mut room = [0; 8];
        one.send_to(b"question", other.local_addr().unwrap())
            .unwrap();
        let (_, from) = other.recv_from(&mut room).unwrap();
        other.send_to(b"answer", from).unwrap();
        one.recv(&mut room).unwrap();
    };

    // A keepalive from the second machine's usual address would rightly move its endpoint there.
    let quiet = DeviceConfig {
        private_key: Some(key(1)),
        listen_port: PORT,
        fwmark: 0,
        peers: vec![PeerConfig {
            allowed_ips: ["10.9.0.1/32".parse().unwrap()].into(),
            ..PeerConfig::new(key(0).public())
        }],
    };
    devices[1].configure(&quiet, Others::Removed).unwrap();
    talk();

    let spoken_to = SocketAddr::from((OTHER, PORT));
    // A late packet of the two crossing handshakes may still come from the usual address, and move the endpoint back.
    for _ in 0..AGAIN_MAX {
        talkers.meet_at(spoken_to);
        talk();
    }
    for _ in 0..3 {
        talk();
        assert_eq!(endpoint(&devices[0]), spoken_to);
    }
    machines.ip(1, "addr del 192.0.2.22/32 dev wire0");
    // The second machine has lost the address that it was reached at, so it sends from its other one.
    other
        .send_to(b"I moved", one.local_addr().unwrap())
        .unwrap();
    one.recv(&mut [0; 8]).unwrap();
    assert_eq!(
        endpoint(&devices[0]),
        SocketAddr::from(([192, 0, 2, 2], PORT))
    );
    talk();
}

/// Has `nft` do something in a machine's namespace.
fn nft(machines: &Machines, side: usize, commands: &str) -> String {
    let netns = machines.netns(side);
    let words = ["netns", "exec", &netns, "nft", commands];
    let output = Command::new("ip").args(words).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{commands}: {error}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A counter of the rules in a machine's namespace, packets.
fn counted(machines: &Machines, side: usize, name: &str) -> u64 {
    let counter = nft(machines, side, &format!("list counter inet marks {name}"));
    let mut words = counter.split_whitespace();
    words.find(|word| *word == "packets").unwrap();
    words.next().unwrap().parse().unwrap()
}

#[test]
fn congestion_is_told_through_the_tunnel_and_the_class_of_packets_is_not_told_outside() {
    let talkers = Talkers::new('m');
    let machines = &talkers.machines;
    let [one, other] = &talkers.sockets;
    for side in [0, 1] {
        let address = format!("addr add 2001:db8::{}/64 dev wire0 nodad", side + 1);
        machines.ip(side, &address);
    }
    let send = |tos: i32, text: &[u8]| {
        setsockopt(one, Ipv4Tos, &tos).unwrap();
        one.send_to(text, other.local_addr().unwrap()).unwrap();
    };
    let received = || {
        let mut room = [0; 16];
        let length = other.recv(&mut room).unwrap();
        room[..length].to_vec()
    };
    for (ip, endpoint) in [("ip", "192.0.2.2:51871"), ("ip6", "[2001:db8::2]:51871")] {
        let outside = format!(
            "flush ruleset
             table inet marks {{
               counter sealed {{ }}
               counter handshakes {{ }}
               chain out {{
                 type filter hook output priority 0
                 oifname wire0 udp dport {PORT} {ip} dscp cs0 {ip} ecn ect0 counter name sealed
                 oifname wire0 udp dport {PORT} {ip} dscp af41 {ip} ecn not-ect counter name handshakes
               }}
             }}"
        );
        let inside = "flush ruleset
             table inet marks {
               counter marked { }
               chain wire { type filter hook prerouting priority 0; }
               chain inside {
                 type filter hook input priority 0
                 ip daddr 10.9.0.2 ip dscp ef ip ecn ce counter name marked
               }
             }";
        nft(machines, 0, &outside);
        nft(machines, 1, inside);
        // Remove the peer and add it again, so that a new handshake takes place.
        talkers.meet(vec![]);
        talkers.meet_at(endpoint.parse().unwrap());
        // A packet that the device reads during this change may still go to the removed peer.
        other.set_read_timeout(Some(AGAIN_AFTER)).unwrap();
        let is_there = (0..AGAIN_MAX).any(|_| {
            send(EF | ECT0, b"first");
            other.recv(&mut [0; 16]).is_ok()
        });
        assert!(is_there, "{endpoint}");
        other.set_read_timeout(Some(PATIENCE)).unwrap();
        for _ in 1..5 {
            send(EF | ECT0, b"free");
            assert_eq!(received(), b"free");
        }
        assert_eq!(counted(machines, 0, "sealed"), 5, "{endpoint}");
        assert!(counted(machines, 0, "handshakes") > 0, "{endpoint}");
        assert_eq!(counted(machines, 1, "marked"), 0, "{endpoint}");

        // Linux 7.3 ignores `ip6 ecn set`, which writes a single byte of the header.
        let mark = match ip {
            "ip" => "ip ecn set ce",
            _ => "meta nfproto ipv6 @nh,0,16 set @nh,0,16 | 0x30",
        };
        let congested = format!("add rule inet marks wire iifname wire0 {mark}");
        nft(machines, 1, &congested);
        // RFC 6040, 4.2: a packet whose sender does not understand the mark is dropped, as the congested router would
        // have done.
        send(EF, b"dropped");
        for _ in 0..5 {
            send(EF | ECT0, b"congested");
            assert_eq!(received(), b"congested");
        }
        assert_eq!(counted(machines, 1, "marked"), 5, "{endpoint}");
    }
}
