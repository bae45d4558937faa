//! Frames between nodes and relays, without the length before them, and messages of the servers' relay.

use std::time::Duration;

use clustermesh_api::v1::{RelayDatagram, RelayMessage};
use clustermesh_mesh::relay::{Party, Routes};
use clustermesh_node_core::encryption::relay::{FRAME_BYTES_MAX, Frame, is_data, is_handshake};
use prost::Message as _;

pub(crate) fn frame(bytes: &[u8]) -> bool {
    let Some(frame) = Frame::decode(bytes) else {
        return false;
    };
    assert!(!(is_data(frame.datagram) && is_handshake(frame.datagram)));
    // A relay passes on the same datagram.
    match frame.encode() {
        Some(encoded) => assert_eq!(encoded.get(2..), Some(bytes)),
        None => assert!(bytes.len() > FRAME_BYTES_MAX),
    }
    true
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let datagrams: [&[u8]; 2] = [&[1, 0, 0, 0, 7, 7, 7, 7], &[4, 0, 0, 0, 9]];
    let frames = datagrams.into_iter().filter_map(|datagram| {
        let frame = Frame {
            node: "n1",
            to_port: 51_871,
            from_port: 51_872,
            datagram,
        };
        Some(frame.encode()?.split_off(2))
    });
    frames.collect()
}

pub(crate) fn message(bytes: &[u8]) -> bool {
    let message = RelayMessage::decode(bytes).unwrap_or_default();
    let Some(mut datagram) = message.datagram else {
        return false;
    };
    let (mut routes, west) = (Routes::default(), Party::Peer("west".to_owned()));
    let node = routes.open(&Party::Node("n1".to_owned()));
    routes.open(&Party::Peer("north".to_owned()));
    let stream = routes.open(&west);
    let Ok(streams) = routes.route(&west, stream, &mut datagram, Duration::ZERO) else {
        return false;
    };
    assert_eq!(streams, [node]);
    assert_eq!(datagram.cluster, "west");
    true
}

pub(crate) fn message_seeds() -> Vec<Vec<u8>> {
    let datagram = RelayDatagram {
        cluster: "north".to_owned(),
        from_node: "w1".to_owned(),
        to_node: "n1".to_owned(),
        from_port: 51_871,
        to_port: 51_872,
        data: vec![4_u8, 0, 0, 0, 9].into(),
    };
    let message = RelayMessage {
        datagram: Some(datagram),
        peers: Vec::new(),
    };
    vec![message.encode_to_vec()]
}
