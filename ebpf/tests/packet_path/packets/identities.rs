//! Tunnel packets under an identity that the records do not place on their node.

use clustermesh_ebpf_abi::{
    CONFIG_EGRESS, CONFIG_IDENTITIES_OWN, CONFIG_IDENTITIES_PEERS, CONFIG_IDENTITIES_STRICT,
    CONFIG_POLICY, DIRECTION_DENIES, DIRECTION_INGRESS, DIRECTION_PROXIED, DropReason,
    EGRESS_MARK_BIT, EGRESS_OTHERS, EGRESS_SERVED, EgressValue, IDENTITY_ANY, IDENTITY_INGRESS,
    IDENTITY_REMOTE_NODE, IDENTITY_WORLD, NODE_IDENTITY_BITS, NODE_MACHINE, NODE_PRESENT,
    NodeConfig, NodeIdentityKey, POLICED_DENIES, POLICED_INGRESS, POLICED_PEER_HOSTS,
    POLICED_PROXIED, POLICY_BASE_BITS, PolicyKey, all_of_cluster, of_peer, proxy_mark,
};

use crate::support::bpf::{Datapath, addr};
use crate::support::packet::{TCP, UDP, datagram, fix_v4, packet, tunnelled, udp};

use super::fixture::*;
use super::policy::{goes_out, policed, port, segment};

/// Node 2 runs [`REMOTE`] and [`BESIDE`]. Only node 3 runs [`ELSEWHERE`].
const BESIDE: u32 = REMOTE + 1;
const ELSEWHERE: u32 = REMOTE + 2;
/// Addresses of node 2: of a pod with [`REMOTE`], without a record, and of its router.
const RECORDED: &str = "10.2.0.9";
const NEW: &str = "10.2.0.10";
const ROUTER: &str = "10.2.0.1";

const FORGED: Result<u32, DropReason> = Err(DropReason::TunnelForgedIdentity);
const DENIED: Result<u32, DropReason> = Err(DropReason::PolicyDenied);

fn configure(datapath: &Datapath, flags: u32) {
    datapath.set_config(&NodeConfig {
        flags: CONFIG_POLICY | CONFIG_EGRESS | flags,
        ..config()
    });
}

fn checking(policed_flags: u32) -> Datapath {
    let datapath = policed(policed_flags);
    configure(&datapath, CONFIG_IDENTITIES_OWN | CONFIG_IDENTITIES_PEERS);
    datapath.set_ipcache(addr("10.2.0.0"), 112, IDENTITY_WORLD, 2);
    datapath.set_ipcache(addr(RECORDED), 128, REMOTE, 2);
    datapath.set_ipcache(addr(ROUTER), 128, IDENTITY_REMOTE_NODE, 2);
    for (node_index, identity) in [(2, REMOTE), (2, BESIDE), (3, ELSEWHERE)] {
        let key = NodeIdentityKey {
            prefix_len_bits: NODE_IDENTITY_BITS,
            node_index,
            identity,
        };
        datapath.update("NODE_IDENTITIES", &key, &1_u32);
    }
    datapath
}

/// The mark with which a packet from node 2 goes on, or the reason under which it is counted.
fn arrives(datapath: &Datapath, identity: u32, inner: &[u8]) -> Result<u32, DropReason> {
    let before = DropReason::ALL.map(|reason| datapath.drops(reason));
    let frame = tunnelled("192.168.2.1", "192.168.1.1", identity, inner);
    let outcome = datapath.run("from_network", &frame);
    let mut reasons = DropReason::ALL.into_iter().zip(before);
    let counted = reasons.find(|(reason, count)| datapath.drops(*reason) > *count);
    assert_eq!(outcome.verdict, counted.map_or(REDIRECT, |_| DROP));
    counted.map_or(Ok(outcome.mark), |(reason, _)| Err(reason))
}

fn connects(datapath: &Datapath, identity: u32, source: &str, to: u16) -> Result<u32, DropReason> {
    arrives(
        datapath,
        identity,
        &segment((source, 40_000), (V4, to), SYN),
    )
}

#[test]
fn an_identity_that_the_node_does_not_run_gains_no_right() {
    let datapath = checking(POLICED_INGRESS);
    for (other, to) in [
        (BESIDE, 1),
        (ELSEWHERE, 1),
        (REMOTE, 2),
        (ELSEWHERE, 2),
        (all_of_cluster(REMOTE), 3),
        (IDENTITY_ANY, 4),
        (REMOTE, 5),
    ] {
        datapath.allow(&port(DIRECTION_INGRESS, other, TCP, to));
    }
    for source in [RECORDED, NEW, ROUTER] {
        let connects = |identity, to| connects(&datapath, identity, source, to);
        assert_eq!(connects(ELSEWHERE, 1), FORGED, "{source}");
        // A new replica, or a query of the node's resolver.
        assert_eq!(connects(BESIDE, 1), Ok(0), "{source}");
        // A pod's labels have changed, and both identities are allowed.
        let relabelled = if source == RECORDED { Ok(0) } else { FORGED };
        assert_eq!(connects(ELSEWHERE, 2), relabelled, "{source}");
        assert_eq!(connects(ELSEWHERE, 3), Ok(0), "{source}");
        assert_eq!(connects(ELSEWHERE, 4), Ok(0), "{source}");
        assert_eq!(connects(ELSEWHERE, 5), DENIED, "{source}");

        assert!(goes_out(&datapath, &segment((V4, 7), (source, 80), SYN)));
        let reply = segment((source, 80), (V4, 7), SYN | ACK);
        assert_eq!(arrives(&datapath, ELSEWHERE, &reply), Ok(0), "{source}");
    }
    assert_eq!(connects(&datapath, REMOTE, RECORDED, 5), Ok(0));

    datapath.allow(&PolicyKey {
        prefix_len_bits: POLICY_BASE_BITS,
        ..port(DIRECTION_INGRESS, ELSEWHERE, 0, 0)
    });
    let mut later = packet(NEW, V4, UDP, &udp(1, 1, b"fragment"));
    later[6..8].copy_from_slice(&[0, 9]);
    fix_v4(&mut later);
    assert_eq!(
        arrives(&datapath, ELSEWHERE, &later),
        Err(DropReason::PolicyFragment)
    );

    // In a large mesh, the records leave other clusters' pods out.
    configure(&datapath, CONFIG_IDENTITIES_OWN);
    assert_eq!(connects(&datapath, ELSEWHERE, NEW, 1), Ok(0));
}

#[test]
fn another_identity_evades_no_deny_rule() {
    let datapath = checking(POLICED_INGRESS | POLICED_DENIES);
    datapath.allow(&port(DIRECTION_INGRESS, IDENTITY_ANY, TCP, 1));
    datapath.allow(&port(DIRECTION_INGRESS | DIRECTION_DENIES, REMOTE, TCP, 1));
    for source in [RECORDED, NEW] {
        assert_eq!(connects(&datapath, REMOTE, source, 1), DENIED);
        assert_eq!(connects(&datapath, ELSEWHERE, source, 1), FORGED);
        assert_eq!(connects(&datapath, BESIDE, source, 1), Ok(0));
    }
}

#[test]
fn without_a_policy_only_strict_mode_drops_it() {
    let datapath = checking(0);
    for (strict, expected) in [(0, Ok(0)), (CONFIG_IDENTITIES_STRICT, FORGED)] {
        configure(&datapath, CONFIG_IDENTITIES_PEERS | strict);
        for source in [RECORDED, NEW, ROUTER] {
            assert_eq!(connects(&datapath, ELSEWHERE, source, 1), expected);
            assert_eq!(connects(&datapath, BESIDE, source, 1), Ok(0));
            assert_eq!(connects(&datapath, IDENTITY_REMOTE_NODE, source, 1), Ok(0));
        }
    }
}

#[test]
fn the_proxy_and_egress_gateways_get_the_recorded_identity() {
    const PROXIED: u8 = DIRECTION_INGRESS | DIRECTION_PROXIED;
    let datapath = checking(POLICED_INGRESS | POLICED_PROXIED);
    datapath.set_proxy(77);
    datapath.allow(&port(PROXIED, IDENTITY_ANY, TCP, 1));
    datapath.allow(&port(PROXIED, ELSEWHERE, TCP, 2));
    assert_eq!(
        connects(&datapath, ELSEWHERE, RECORDED, 1),
        Ok(proxy_mark(REMOTE))
    );
    assert_eq!(connects(&datapath, ELSEWHERE, RECORDED, 2), FORGED);
    assert_eq!(connects(&datapath, ELSEWHERE, NEW, 1), FORGED);
    assert_eq!(connects(&datapath, BESIDE, NEW, 1), Ok(proxy_mark(BESIDE)));

    let served = EgressValue {
        node_index: 0,
        flags: EGRESS_OTHERS | EGRESS_SERVED,
    };
    let serve = |identity| datapath.set_egress(identity, (addr("203.0.113.0"), 120), &served);
    let leaves = |source| arrives(&datapath, ELSEWHERE, &datagram(source, "203.0.113.9"));
    serve(ELSEWHERE);
    assert_eq!([leaves(RECORDED), leaves(NEW)], [FORGED; 2]);
    serve(REMOTE);
    assert_eq!(
        [leaves(RECORDED), leaves(NEW)],
        [Ok(EGRESS_MARK_BIT), FORGED]
    );
}

#[test]
fn a_vm_gains_nothing_by_a_reserved_identity_also_while_nodes_are_not_checked() {
    let datapath = checking(POLICED_INGRESS | POLICED_DENIES);
    configure(&datapath, 0);
    let reserved = [IDENTITY_REMOTE_NODE, IDENTITY_INGRESS, IDENTITY_WORLD];
    for other in reserved.into_iter().chain([ELSEWHERE]) {
        datapath.allow(&port(DIRECTION_INGRESS, other, TCP, 1));
    }
    datapath.allow(&port(DIRECTION_INGRESS, IDENTITY_ANY, TCP, 2));
    datapath.allow(&port(DIRECTION_INGRESS | DIRECTION_DENIES, REMOTE, TCP, 2));
    datapath.allow(&port(DIRECTION_INGRESS, REMOTE, TCP, 3));
    for (flags, expected) in [(0, Ok(0)), (NODE_MACHINE, FORGED)] {
        datapath.set_node(2, &node("192.168.2.1", 2, NODE_PRESENT | flags));
        for identity in reserved.into_iter().chain([ELSEWHERE]) {
            for (source, to) in [(RECORDED, 1), (ROUTER, 1), (RECORDED, 2), (ROUTER, 2)] {
                assert_eq!(
                    connects(&datapath, identity, source, to),
                    expected,
                    "{identity} {source} {to}"
                );
            }
        }
        assert_eq!(connects(&datapath, REMOTE, RECORDED, 3), Ok(0));
    }
}

#[test]
fn entries_can_tell_the_hosts_of_a_peer_from_ours() {
    let datapath = checking(POLICED_INGRESS | POLICED_PEER_HOSTS);
    for host in [IDENTITY_REMOTE_NODE, IDENTITY_INGRESS] {
        datapath.allow(&port(DIRECTION_INGRESS, host, TCP, 1));
        datapath.allow(&port(DIRECTION_INGRESS, of_peer(host), TCP, 2));
        for (cluster, expected) in [(2, [DENIED, Ok(0)]), (config().cluster_id, [Ok(0), DENIED])] {
            datapath.set_node(2, &node("192.168.2.1", cluster, NODE_PRESENT));
            assert_eq!(
                [1, 2].map(|to| connects(&datapath, host, ROUTER, to)),
                expected
            );
        }
    }
}
