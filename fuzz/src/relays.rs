//! Frames between nodes and relays, without the length before them.

use clustermesh_node_core::encryption::relay::{FRAME_BYTES_MAX, Frame, is_data, is_handshake};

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
