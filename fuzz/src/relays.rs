//! Frames between nodes and relays, without the length before them, and messages of the servers' relay.

use std::time::Duration;

use clustermesh_relay_core::channels::Channels;
use clustermesh_relay_core::frame::{FRAME_BYTES_MAX, Frame};
use clustermesh_relay_core::probe::{Keys, Probe, sender_of};
use clustermesh_relay_core::shape::Shape;
use clustermesh_relay_core::switch::{OWN_LINK, Party, Switch};
use clustermesh_relay_core::wire::{
    Greeter, Label, binding_request, binding_response, bound_address, runs,
};
use clustermesh_rpc::v1::{RelayDatagram, RelayMessage};
use prost::Message as _;

pub(crate) fn frame(bytes: &[u8]) -> bool {
    let Some(frame) = Frame::decode(bytes) else {
        return false;
    };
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
    let mut switch = Switch::new(1).of_cluster("east".to_owned());
    let node = switch.open(Party::Node("n1".to_owned()));
    switch.open(Party::Peer("north".to_owned()));
    let west = switch.open(Party::Peer("west".to_owned()));
    let machine = switch.open(Party::Machine("v1".to_owned()));
    let mut own = datagram.clone();
    if let Ok(receiver) = switch.route(machine, &mut own, Duration::ZERO) {
        assert_eq!(own.from_node, "v1");
        assert_eq!(own.link == OWN_LINK, [node, machine].contains(&receiver));
        assert_eq!(own.link == OWN_LINK, own.cluster == "east");
    }
    switch.close(machine);
    let Ok(receiver) = switch.route(west, &mut datagram, Duration::ZERO) else {
        return false;
    };
    assert_eq!(receiver, node);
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
        data: [4_u8, 0, 0, 0].repeat(16).into(),
        segment: 32,
        link: 0,
        udp: false,
    };
    let encoded = [2, OWN_LINK].map(|link| {
        let message = RelayMessage {
            datagram: Some(RelayDatagram {
                link,
                ..datagram.clone()
            }),
            ..RelayMessage::default()
        };
        message.encode_to_vec()
    });
    encoded.into()
}

/// Anything that comes to the relay's UDP port, or to a forwarder's raw socket.
pub(crate) fn datagram(bytes: &[u8]) -> bool {
    let segment = bytes.last().copied().map_or(0, usize::from);
    let (mut joined, mut channels) = (Vec::new(), Channels::default());
    channels.greeter = Some(Greeter::new([1; 3], b"key", false));
    let bulk = RelayDatagram {
        data: vec![4_u8; 64].into(),
        ..RelayDatagram::default()
    };
    channels.number_received(&bulk);
    channels.accept(bytes, Duration::ZERO);
    for (label, run) in runs(bytes, segment, Label::of) {
        let mut run = run.to_vec();
        if let Some(label) = label {
            let restored = channels.restore(label, &run, segment, Duration::ZERO);
            assert!(
                restored.is_none_or(|of| of.data.len() == run.len() && label.devices == [0, 1])
            );
            Label::default().write(&mut run, segment);
            label.write(&mut run, segment);
        }
        joined.extend(run);
    }
    assert_eq!(joined, bytes);
    let response = binding_response(bytes, ([192, 0, 2, 1], 9).into());
    assert!(response.as_ref().is_none_or(|of| of.len() <= bytes.len()));
    let (_, content) = Shape::of(bytes);
    assert!(bytes.ends_with(content));
    // No seed has these keys.
    assert!(sender_of(bytes).is_none() || Keys::agree(&[3; 32], &[9; 32]).open(bytes).is_none());
    Greeter::new([1; 3], b"key", false).accept(bytes)
        || bound_address(bytes, [2; 12]).is_some()
        || response.is_some()
        || Label::of(bytes).is_some()
}

pub(crate) fn datagram_seeds() -> Vec<Vec<u8>> {
    let (request, public) = (binding_request([1; 3], [2; 12]), ([192, 0, 2, 1], 9).into());
    let probe = Probe {
        is_pong: false,
        sent: Duration::ZERO,
        public: Some(public),
    };
    vec![
        binding_response(&request, public).unwrap_or_default(),
        request,
        Greeter::new([1; 3], b"key", true).greet(),
        Keys::agree(&[1; 32], &[9; 32]).seal(probe, 0),
        [&[4_u8, 1, 1, 1][..], &[0; 11], &[1], &[32; 16]].concat(),
        [4, 1, 1, 32].repeat(20),
    ]
}
