//! Converts the model's peers to those of a device.

use std::net::SocketAddr;
use std::time::Duration;

use clustermesh_encryption_core::config::PeerConfig;
use clustermesh_encryption_core::control::PeerStatus;
use clustermesh_encryption_core::key::PublicKey;
use clustermesh_encryption_core::timers::REJECT_AFTER_TIME;
use clustermesh_node_core::WireguardPeer;
use clustermesh_relay::forwarder::feed::is_alias;

/// Interval of keepalives in a greeting, seconds. Only the first one matters.
pub const GREETING_SECONDS: u16 = 25;
/// Interval of keepalives of a node behind a NAT, seconds. Many NATs forget a mapping after 30 seconds without a
/// datagram.
const NAT_KEEPALIVE_SECONDS: u16 = 25;

/// Returns the address of the peer's device, by its record.
pub fn endpoint(peer: &WireguardPeer) -> SocketAddr {
    SocketAddr::new(peer.endpoint, peer.key.port)
}

/// Returns whether a device must be given the address in the peer's record. `told` is the address that this agent last
/// gave it. `known` is its state of the peer, if it has one. `now` is the time since 1970.
pub fn has_moved(
    recorded: SocketAddr,
    told: Option<SocketAddr>,
    known: Option<&PeerStatus>,
    now: Duration,
) -> bool {
    match (known, told) {
        (None, _) => true,
        (Some(_), Some(told)) => told != recorded,
        // An earlier run gave the device an address. A peer with a session was heard at its present one, perhaps behind
        // a NAT. The forwarder outlives the agent, and a handshake that bypasses it is lost for five seconds.
        (Some(known), None) => !has_session(known, now) && !known.endpoint.is_some_and(is_alias),
    }
}

/// `now` is the time since 1970.
pub fn has_session(status: &PeerStatus, now: Duration) -> bool {
    status
        .last_handshake
        .is_some_and(|then| now.saturating_sub(then) < REJECT_AFTER_TIME)
}

/// Returns the interval of keepalives to the peer, seconds; 0 = none. `chosen` is the interval that the settings or a
/// change of keys ask for.
pub const fn keepalive_seconds(peer: &WireguardPeer, chosen: u16) -> u16 {
    if chosen == 0 && peer.is_held_open {
        NAT_KEEPALIVE_SECONDS
    } else {
        chosen
    }
}

/// Returns the peer's configuration for a device. Without `has_moved`, the device keeps the address from which it last
/// heard the peer.
pub fn config(peer: &WireguardPeer, has_moved: bool, keepalive_seconds: u16) -> PeerConfig {
    PeerConfig {
        endpoint: has_moved.then(|| endpoint(peer)),
        persistent_keepalive_seconds: (keepalive_seconds > 0).then_some(keepalive_seconds),
        allowed_ips: peer.allowed_ips.clone(),
        ..PeerConfig::new(PublicKey(peer.key.key))
    }
}

/// Returns the same configuration with keepalives. The device sends the first one at once, after a handshake.
pub fn greeted(peer: &PeerConfig) -> PeerConfig {
    PeerConfig {
        persistent_keepalive_seconds: Some(GREETING_SECONDS),
        ..peer.clone()
    }
}

/// Returns whether two lists of peers configure a device in the same way. The path of packets to the device does not
/// matter.
pub fn are_same_to_a_device(one: &[WireguardPeer], other: &[WireguardPeer]) -> bool {
    one.len() == other.len()
        && one.iter().zip(other).all(|(one, other)| {
            (one.key, one.endpoint, &one.allowed_ips)
                == (other.key, other.endpoint, &other.allowed_ips)
                && (one.dials_in, one.is_held_open) == (other.dials_in, other.is_held_open)
        })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clustermesh_node_core::Protection;
    use clustermesh_node_core::records::NodeKey;

    use super::*;

    #[test]
    fn a_node_behind_a_nat_keeps_the_way_open_unless_it_is_told_how_often() {
        let peer = |is_held_open| WireguardPeer {
            cluster: "a".into(),
            node: "n1".into(),
            key: NodeKey {
                epoch: 0,
                key: [1; 32],
                port: 51_871,
                device_id: 0,
            },
            endpoint: [192, 0, 2, 1].into(),
            dials_in: false,
            is_held_open,
            is_relayed: false,
            allowed_ips: BTreeSet::new(),
            protection: Protection::Clear,
            node_index: 1,
        };
        let (open, held) = (peer(false), peer(true));
        assert_eq!(keepalive_seconds(&open, 0), 0);
        assert_eq!(keepalive_seconds(&held, 0), NAT_KEEPALIVE_SECONDS);
        assert_eq!(keepalive_seconds(&held, 2), 2);
        assert!(!are_same_to_a_device(&[open], &[held]));
    }

    #[test]
    fn a_peer_with_a_session_is_not_sent_back_by_an_agent_that_starts() {
        let place = |port| SocketAddr::from(([192, 0, 2, 1], port));
        let now = Duration::from_secs(100_000);
        let heard = |seconds| PeerStatus {
            last_handshake: Some(now - Duration::from_secs(seconds)),
            ..PeerStatus::default()
        };
        let (live, over) = (heard(170), heard(181));
        let [forwarded, through_agent] =
            [[127_u8, 64, 0, 1], [127, 0, 0, 1]].map(|address| PeerStatus {
                endpoint: Some(SocketAddr::from((address, 1))),
                ..PeerStatus::default()
            });
        for (told, known, expected) in [
            (None, Some(&forwarded), false),
            (None, Some(&through_agent), true),
            (None, None, true),
            (None, Some(&live), false),
            (None, Some(&over), true),
            (None, Some(&PeerStatus::default()), true),
            (Some(place(1)), Some(&over), false),
            (Some(place(2)), Some(&live), true),
            (Some(place(1)), None, true),
        ] {
            let found = has_moved(place(1), told, known, now);
            assert_eq!(found, expected, "{told:?} {known:?}");
        }
    }
}
