use proptest::prelude::*;

use super::*;

fn end() -> impl Strategy<Value = End> {
    let name = "[a-c]{1,2}";
    let pod = (name, name, name).prop_map(|(cluster, namespace, name)| {
        Arc::new(PodName {
            cluster: cluster.into(),
            namespace: namespace.into(),
            name: name.into(),
        })
    });
    let service = (name, name).prop_map(|(namespace, name)| {
        Arc::new(ServiceName {
            namespace: namespace.into(),
            name: name.into(),
        })
    });
    let outside = name.prop_map(Arc::<str>::from);
    let parts = (
        prop::option::of(pod),
        prop::option::of(service),
        prop::option::of(outside),
    );
    parts.prop_map(|(pod, service, outside)| End {
        pod,
        service,
        outside,
    })
}

fn seen() -> impl Strategy<Value = Seen> {
    let address = prop_oneof![
        any::<[u8; 1]>().prop_map(|[last]| v4_mapped([10, 0, 0, last])),
        any::<[u8; 16]>(),
    ];
    let packet = (address.clone(), address, any::<[u8; 7]>(), any::<u16>());
    let numbers = (any::<u64>(), any::<u32>(), any::<u32>(), 0..3_u64);
    (packet, numbers, end(), end(), any::<Option<bool>>()).prop_map(
        |(packet, numbers, source_end, destination_end, is_reply)| {
            let (source, destination, bytes, path_or_reason) = packet;
            let (time_unix_ns, identity, length_bytes, lost_before) = numbers;
            Seen {
                l7: None,
                time_unix_ns,
                lost_before,
                record: FlowRecord {
                    time_ns: 0,
                    source,
                    destination,
                    source_identity: identity,
                    path_or_reason,
                    flags_or_type: bytes[0],
                    lost_before: 0,
                    length_bytes,
                    source_port_be: [bytes[1], bytes[2]],
                    destination_port_be: [bytes[2], bytes[3]],
                    protocol: bytes[3],
                    hook: bytes[4],
                    verdict: bytes[5],
                    policy_direction: bytes[6],
                    destination_identity: !identity,
                },
                source: source_end,
                destination: destination_end,
                is_reply,
            }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn flows_come_back_as_they_went(first in any::<u64>(), flows in prop::collection::vec(seen(), 0..20)) {
        let packed = Packed::new(first, &flows);
        prop_assert_eq!(packed.unpack(), flows.clone());
        let read = Packed::read(packed.bytes().to_vec()).unwrap();
        prop_assert_eq!((read.first(), read.flows()), (first, flows.len()));
        prop_assert_eq!(read.namespaces(), packed.namespaces());
    }

    #[test]
    fn other_bytes_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        // With a right checksum, so that the rest is read.
        let checksum = crc32c::crc32c(&bytes).to_le_bytes();
        let _ = Packed::read([&MAGIC, &checksum[..], &bytes].concat());
        prop_assert_eq!(Packed::read(bytes).unwrap_err(), PackedError::Format);
    }
}

#[test]
fn a_file_that_was_not_written_whole_is_noticed() {
    let bytes = Packed::new(7, &[]).bytes().to_vec();
    assert!(Packed::read(bytes.clone()).is_ok());
    let shorter = bytes[..bytes.len() - 1].to_vec();
    assert_eq!(Packed::read(shorter).unwrap_err(), PackedError::Damaged);
    let empty = Packed::read(vec![0; bytes.len()]);
    assert_eq!(empty.unwrap_err(), PackedError::Format);
}

#[test]
fn the_stored_bytes_are_those_of_the_releases() {
    let source = End {
        pod: Some(Arc::new(PodName {
            cluster: "e".into(),
            namespace: "n".into(),
            name: "p".into(),
        })),
        ..End::default()
    };
    let destination = End {
        pod: None,
        service: Some(Arc::new(ServiceName {
            namespace: "n".into(),
            name: "s".into(),
        })),
        outside: Some("o".into()),
    };
    let first = Seen {
        l7: None,
        time_unix_ns: 100,
        lost_before: 3,
        record: FlowRecord {
            time_ns: 0,
            source: v4_mapped([10, 0, 0, 1]),
            destination: [9; 16],
            source_identity: 300,
            path_or_reason: 2,
            flags_or_type: 0x12,
            lost_before: 0,
            length_bytes: 128,
            source_port_be: [0, 127],
            destination_port_be: [0, 80],
            protocol: 6,
            hook: 1,
            verdict: 4,
            policy_direction: 5,
            destination_identity: 2,
        },
        source,
        destination,
        is_reply: Some(true),
    };
    let second = Seen {
        time_unix_ns: 99,
        lost_before: 0,
        is_reply: None,
        ..first.clone()
    };
    let stored: [&[u8]; 9] = [
        // First number and count; bits and time of the first flow.
        &[7, 2, 0b1_0110, 0xc8, 1],
        // The source, with its pod.
        &[0, 0b101, 10, 0, 0, 1, 0xac, 2],
        &[0, 1, b'e', 1, 1, b'n', 2, 1, b'p'],
        // The destination, with its DNS name.
        &[1, 0b010],
        &[9; 16],
        &[2, 3, 1, b'o'],
        // Kind, ports, length and losses.
        &[0, 2, 0x12, 6, 1, 4, 5, 127, 80, 0x80, 1, 3],
        // The service.
        &[0, 1, 4, 1, b's'],
        // The second flow only refers to these.
        &[0b1_0000, 1, 0, 1, 0, 127, 80, 0x80, 1, 0],
    ];
    let flows = [first, second];
    let packed = Packed::new(7, &flows);
    assert_eq!(packed.bytes()[..4], *b"CMF1");
    assert_eq!(packed.bytes()[8..], stored.concat());
    assert_eq!(packed.unpack(), flows);
}
