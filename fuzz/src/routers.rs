//! The bytes that a router sends to the BGP speaker.

use clustermesh_api::bgp::{Neighbor, SessionSettings};
use clustermesh_bgp_core::{Session, State};

const KEEPALIVE: [u8; 3] = [0, 19, 4];
const END_OF_RIB: [u8; 7] = [0, 23, 2, 0, 0, 0, 0];
const ROUTE_REFRESH: [u8; 7] = [0, 23, 5, 0, 1, 0, 1];

/// Returns a connected session of node `host`, and its OPEN.
fn session(host: u8) -> (Session, Vec<u8>) {
    let settings = SessionSettings {
        address: ([192, 0, 2, 1], 179).into(),
        asn: 65_000,
        local_asn: 65_000,
        router_id: [192, 0, 2, host].into(),
        hold_seconds: 30,
        restart_seconds: 60,
        other_next_hop: "2001:db8::7".parse().ok(),
    };
    let prefixes = ["10.1.0.0/24", "fd01::/64"]
        .iter()
        .flat_map(|text| text.parse())
        .collect();
    let mut session = Session::new(Neighbor { settings, prefixes });
    session.tick(0);
    session.connected([192, 0, 2, host].into(), 0);
    let open = session.transmit(0);
    (session, open)
}

pub(crate) fn stream(bytes: &[u8]) -> bool {
    let [(mut whole, _), (mut in_pieces, _)] = [7; 2].map(session);
    whole.received(bytes, 0);
    for piece in bytes.chunks(7) {
        in_pieces.received(piece, 0);
    }
    assert_eq!(whole.report(), in_pieces.report());
    assert_eq!(whole.transmit(0), in_pieces.transmit(0));
    assert!(whole.state() != State::Idle || !whole.report().problem.is_empty());
    matches!(whole.state(), State::OpenConfirm | State::Established)
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let (open, marker) = (session(1).1, [0xff; 16]);
    let established = [
        &open[..],
        &marker,
        &KEEPALIVE,
        &marker,
        &END_OF_RIB,
        &marker,
        &ROUTE_REFRESH,
    ]
    .concat();
    vec![open, established]
}
