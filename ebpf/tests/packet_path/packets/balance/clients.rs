//! The backend of each kind of client: source ranges, session affinity, and traffic policies.

use std::collections::BTreeSet;

use clustermesh_ebpf_abi::{
    AffinityKey, AffinityValue, OUTSIDE_RESTRICTED, SOURCE_RANGE_BASE_BITS, SourceRangeKey,
    affinity_flags,
};

use super::*;

#[test]
fn only_clients_in_the_source_ranges_get_a_backend() {
    let datapath = balancing();
    for (family, range, bits, others) in [
        (V4, "203.0.113.8", 96 + 30, "203.0.113.12"),
        (V6, "2001:db8::", 64, "2001:db8:0:1::9"),
    ] {
        open(
            &datapath,
            &family,
            &family.backends[1..],
            OUTSIDE_RESTRICTED,
        );
        let allow = |service: &str| {
            let key = SourceRangeKey {
                prefix_len_bits: SOURCE_RANGE_BASE_BITS + bits,
                service: addr(service),
                clients: addr(range),
            };
            datapath.update("SOURCE_RANGES", &key, &1_u32);
        };
        let is_dropped = |client: &str, flags: u8, came_in_on: u32| {
            let frame = ethernet(&segment_of(&family, client, family.node, &tcp(flags, b"")));
            let context = Context {
                came_in_on,
                ..Context::default()
            };
            let before = datapath.drops(DropReason::SourceRange);
            datapath.run_with("to_pods", &frame, context).verdict == DROP
                && datapath.drops(DropReason::SourceRange) == before + 1
        };
        allow("10.96.0.8");
        assert!(
            is_dropped(family.client, SYN, UNDERLAY),
            "the range is another service's"
        );
        allow(family.service);
        let (_, chosen, _) = translated(&datapath, &segment(&family, family.node, SYN), UNDERLAY);
        assert_eq!(chosen, ip(family.backends[1]));
        assert!(is_dropped(others, SYN, UNDERLAY) && is_dropped(others, ACK, UNDERLAY));
        assert!(is_dropped(family.backends[0], SYN, LOOPBACK), "a pod");
    }
}

#[test]
fn an_external_client_keeps_its_backend_until_the_timeout() {
    let backends: Vec<String> = (1..=100).map(|n| format!("10.2.0.{n}")).collect();
    let backends = with_ports(&Vec::from_iter(backends.iter().map(String::as_str)));
    let service = frontend(V4.service, TCP);
    let client = addr(V4.client);
    let key = AffinityKey {
        client: [0, 1, 2, 3].map(|word| u32::from_ne_bytes(client.as_chunks::<4>().0[word])),
        frontend_tag: service.tag(),
    };
    for timeout_seconds in [600, 10_800] {
        let datapath = balancing();
        open(&datapath, &V4, &[], 0);
        let flags = affinity_flags(timeout_seconds);
        let connect = || translated(&datapath, &segment(&V4, V4.node, SYN), UNDERLAY).1;
        let connect_after = |seconds: u32| {
            let empty = AffinityValue {
                address: [0; 4],
                port: 0,
                seen_seconds: 0,
            };
            let mut value = datapath
                .lookup("AFFINITIES", &key, empty)
                .expect("an entry");
            value.seen_seconds = value.seen_seconds.wrapping_sub(seconds);
            datapath.update("AFFINITIES", &key, &value);
            connect()
        };
        datapath.set_service_with(&service, 7, &backends[..1], flags);
        let first = connect();
        datapath.set_service_with(&service, 8, &backends, flags);
        // Each connection starts the time anew.
        for _ in 0..3 {
            assert_eq!(connect_after(timeout_seconds - 100), first);
        }
        let later: BTreeSet<_> = (0..20)
            .map(|_| connect_after(timeout_seconds + 1))
            .collect();
        assert_ne!(later, BTreeSet::from([first]));
        assert_eq!(
            later.len() == 1,
            timeout_seconds == 10_800,
            "only a short timeout gives up Maglev"
        );
        datapath.set_service_with(&service, 9, &with_ports(&["10.2.0.200"]), flags);
        assert_eq!(connect(), ip("10.2.0.200"), "its backend is gone");
    }
}

#[test]
fn pods_of_other_nodes_get_backends_of_this_node_or_none() {
    let datapath = balancing();
    for family in [V4, V6] {
        let [here, elsewhere] = family.backends;
        open(&datapath, &family, &[elsewhere], OUTSIDE_LOCAL);
        let request = segment_of(&family, elsewhere, family.node, &tcp(SYN, b""));
        assert_eq!(
            datapath.run("from_pods", &ethernet(&request)).verdict,
            PASS,
            "the host refuses it"
        );
        let local = FrontendKey {
            reserved: FRONTEND_HERE,
            ..frontend(family.service, TCP)
        };
        datapath.set_service(&local, 9, &with_ports(&[here]));
        assert_eq!(translated(&datapath, &request, LOOPBACK).1, ip(here));
    }
}
