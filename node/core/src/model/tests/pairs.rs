//! Two nodes whose settings change one at a time.

use clustermesh_api::records::NodeSending;
use clustermesh_ebpf_abi::{
    NODE_CLEAR_REFUSED, NODE_DIRECT, NODE_DIRECT_ACCEPTED, NODE_ENCRYPTED, NODE_HOST_CLEAR,
    NODE_WITHHELD,
};
use proptest::prelude::*;

use super::*;
use crate::records::NodeKey;

/// The configuration of one node.
#[derive(Clone, Copy, Debug, Default)]
struct File {
    direct: bool,
    mode: EncryptionMode,
    strict: bool,
    nodes: bool,
    /// It exempts both clusters by name.
    exempts: bool,
}

const ALL: File = File {
    direct: false,
    mode: EncryptionMode::All,
    strict: false,
    nodes: false,
    exempts: false,
};
const STRICT: File = File {
    strict: true,
    ..ALL
};

impl File {
    fn protection(self) -> OwnProtection {
        OwnProtection {
            settings: EncryptionSettings {
                mode: self.mode,
                strict: self.strict,
                clusters: (["east", "west"].into_iter())
                    .filter(|_| self.exempts)
                    .map(|name| (name.into(), false))
                    .collect(),
            },
            has_key: self.mode != EncryptionMode::Off,
            encrypts_host: self.nodes,
        }
    }
}

/// Starts an agent over the maps of its `last` run. It has the record of one `other` node.
fn run(last: Option<&Model>, own: File, other: File, has_answered: bool) -> Model {
    hear(start(last, own, has_answered), other)
}

fn start(last: Option<&Model>, own: File, has_answered: bool) -> Model {
    let settings = Settings {
        direct_routing: own.direct,
        encryption: own.protection().settings,
        ..settings()
    };
    let mut model = Model::new(
        settings,
        last.map(|last| last.actual().clone()).unwrap_or_default(),
    );
    if own.nodes {
        model.set_host_encrypted();
    }
    if own.protection().has_key {
        model.set_wireguard(WireguardState {
            own_keys: [[1; 32]].into(),
            peers: [(
                [2; 32],
                PeerState {
                    ifindex: 40,
                    has_answered,
                },
            )]
            .into_iter()
            .collect(),
            ..WireguardState::default()
        });
    }
    model
}

fn hear(model: Model, other: File) -> Model {
    hear_in("east", model, other, 0)
}

fn hear_in(of: &str, model: Model, other: File, device_id: u32) -> Model {
    let key = other.protection().has_key.then_some(NodeKey {
        epoch: 0,
        key: [2; 32],
        port: 51_871,
        device_id,
    });
    let record = NodeRecord {
        underlay: vec![parse("192.0.2.2")],
        routers: vec![parse("10.1.1.1")],
        keys: Vec::from_iter(key),
        host_in_clear: key.is_some() && !other.nodes,
        sending: Some(NodeSending {
            direct_routing: other.direct,
            encryption: other.protection().settings,
        }),
        ..NodeRecord::default()
    };
    let change = Change::Node {
        cluster: cluster(of),
        name: "e2".into(),
        node: Some(Box::new(record)),
    };
    let mut model = list(model, vec![config("west", 2), change]);
    settle(&mut model);
    model
}

/// Answers its probes of native routing.
fn prove_routes(model: &mut Model) {
    let awaited = model.awaited_routes().into_iter().map(|(name, _)| name);
    model.observe(Observation::ProvenRoutes(awaited.collect()));
    settle(model);
}

fn has(model: &Model, flags: u16) -> bool {
    model
        .actual()
        .nodes
        .values()
        .any(|node| node.flags & flags != 0)
}

fn passes(from: &Model, to: &Model) -> bool {
    !has(from, NODE_WITHHELD)
        && (has(from, NODE_ENCRYPTED) || !has(to, NODE_CLEAR_REFUSED))
        && (!has(from, NODE_DIRECT) || has(to, NODE_DIRECT | NODE_DIRECT_ACCEPTED))
}

fn keyed() -> impl Strategy<Value = File> {
    any::<[bool; 4]>().prop_map(|[direct, all, strict, nodes]| File {
        direct,
        mode: if all {
            EncryptionMode::All
        } else {
            EncryptionMode::InterCluster
        },
        strict,
        nodes,
        exempts: false,
    })
}

proptest! {
    #[test]
    fn pods_talk_before_and_after_the_other_node_hears_of_a_change(
        first in keyed(),
        changes in prop::collection::vec((0..2_usize, keyed()), 1..8),
    ) {
        let mut files = [first; 2];
        let mut nodes = files.map(|file| run(None, file, file, true));
        for (changed, file) in changes {
            files[changed] = file;
            for own in [changed, 1 - changed] {
                nodes[own] = run(Some(&nodes[own]), files[own], files[1 - own], true);
                prop_assert!(passes(&nodes[0], &nodes[1]) && passes(&nodes[1], &nodes[0]));
            }
            prove_routes(&mut nodes[0]);
            prop_assert_eq!(has(&nodes[0], NODE_DIRECT), files[0].direct && files[1].direct);
        }
    }

    #[test]
    fn a_node_waits_for_a_key_only_while_the_pair_has_always_been_in_clear(
        own in prop::sample::select(&[ALL, STRICT]),
        is_rebooted in any::<bool>(),
        steps in prop::collection::vec((prop::option::weighted(0.3, keyed()), prop::bool::weighted(0.2)), 1..8),
    ) {
        let off = File::default();
        let mut last = (!is_rebooted).then(|| run(None, off, off, true));
        let mut is_enforced = is_rebooted;
        for (claim, is_settled) in steps {
            let mut node = start(last.as_ref(), own, true);
            if is_settled {
                node.set_strict_settled();
            }
            let node = hear(node, claim.unwrap_or(off));
            is_enforced |= is_settled || claim.is_some();
            prop_assert_eq!(has(&node, NODE_ENCRYPTED | NODE_WITHHELD), is_enforced);
            if claim.is_none() {
                prop_assert_eq!(has(&node, NODE_CLEAR_REFUSED), is_enforced);
                let expected = if is_enforced { Mismatch::HasNoKey } else { Mismatch::AwaitsKey };
                prop_assert_eq!(Vec::from_iter(node.mismatches()), [(expected, "east", "e2")]);
            }
            last = Some(node);
        }
    }

    #[test]
    fn a_vm_without_its_record_sends_no_clear_text(own in keyed(), other in keyed(), has_answered in any::<bool>()) {
        let mut vm = start(None, own, has_answered);
        vm.set_machine();
        for _ in 0..2 {
            vm.begin_listing();
            vm = hear(vm, other);
            prop_assert!(has(&vm, NODE_ENCRYPTED));
        }
        vm.apply(node("east", "e1", "192.0.2.1", "10.1.0.1"));
        settle(&mut vm);
        prop_assert_eq!(has(&vm, NODE_ENCRYPTED), has(&run(None, own, other, has_answered), NODE_ENCRYPTED));
    }

    #[test]
    fn no_change_sends_pods_packets_into_a_network_without_routes(
        changes in prop::collection::vec((keyed(), keyed()), 1..8),
    ) {
        let mut node = run(None, File::default(), File::default(), true);
        for (own, other) in changes {
            node = run(Some(&node), own, other, true);
            let is_held = own.direct && other.direct && !has(&node, NODE_ENCRYPTED);
            prop_assert!(has(&node, NODE_ENCRYPTED) || !has(&node, NODE_DIRECT));
            prop_assert_eq!(node.awaited_routes().len(), usize::from(is_held));
            if is_held {
                let mut by_vpn = node.clone();
                by_vpn.set_vpn_routes([(parse("192.0.2.2"), crate::VpnDevice { ifindex: 9, mtu_bytes: 1_280 })].into());
                prove_routes(&mut by_vpn);
                prop_assert!(!has(&by_vpn, NODE_DIRECT));
                let mut routed = node.clone();
                prove_routes(&mut routed);
                let restarted = run(Some(&routed), own, other, true);
                prop_assert!(has(&node, NODE_DIRECT_ACCEPTED) && has(&restarted, NODE_DIRECT));
                prop_assert_eq!([&node, &restarted].map(|model| model.path_targets()[0].usable_bytes), [1400, 1450]);
            }
        }
    }

    #[test]
    fn no_record_takes_a_protection_back(claims in prop::collection::vec((keyed(), any::<bool>()), 1..8)) {
        for own in [ALL, File { nodes: true, ..STRICT }] {
            let mut node = run(None, own, own, true);
            for (claim, has_answered) in &claims {
                node = run(Some(&node), own, *claim, *has_answered);
                prop_assert!(has(&node, NODE_ENCRYPTED) && has(&node, NODE_CLEAR_REFUSED));
                prop_assert_eq!(has(&node, NODE_HOST_CLEAR), !own.strict);
            }
        }
    }

    #[test]
    fn a_peer_never_gets_clear_text_through_whatever_it_is_set_to(
        own in keyed(),
        claims in prop::collection::vec((prop::option::of(keyed()), any::<[bool; 2]>()), 1..8),
    ) {
        let off = File::default();
        let mut node = hear_in("west", start(None, off, false), off, 0);
        for (claim, [has_answered, exempts]) in claims {
            let other = match claim {
                Some(file) if exempts => File { exempts: true, ..file },
                claim => claim.unwrap_or(off),
            };
            node = hear_in("west", start(Some(&node), own, has_answered), other, 0);
            prop_assert!(has(&node, NODE_ENCRYPTED | NODE_WITHHELD) && has(&node, NODE_CLEAR_REFUSED));
            let index = node.remote_node("west", "e2").unwrap().index;
            node.nodes.dead.insert(index);
            let found = node.mismatches().next().map(|(mismatch, ..)| mismatch);
            prop_assert_eq!(found == Some(Mismatch::HasNoKey), claim.is_none());
            prop_assert_eq!(found == Some(Mismatch::ExemptsUs), other.exempts);
        }
    }
}

#[test]
fn only_the_own_exemption_lets_a_peers_clear_text_pass_and_a_node_follows_a_peer_that_encrypts() {
    let exempting = File {
        exempts: true,
        ..ALL
    };
    for (other, is_encrypted) in [(File::default(), false), (exempting, false), (ALL, true)] {
        let node = hear_in("west", start(None, exempting, false), other, 0);
        assert!(!has(&node, NODE_CLEAR_REFUSED | NODE_WITHHELD));
        assert_eq!(has(&node, NODE_ENCRYPTED), is_encrypted);
        assert_eq!(node.mismatches().count(), 0);
    }
}

#[test]
fn a_pair_that_has_awaited_its_handshake_encrypts_before_it_refuses_and_is_never_reopened() {
    let off = File::default();
    let mut node = run(Some(&run(None, off, off, false)), ALL, ALL, false);
    let answered = start(None, ALL, true).wireguard().clone();
    for (is_switching, is_refused) in [(true, false), (false, true), (true, true)] {
        node.set_wireguard(WireguardState {
            switching: is_switching.then_some([2; 32]).into_iter().collect(),
            ..answered.clone()
        });
        settle(&mut node);
        assert!(has(&node, NODE_ENCRYPTED));
        assert_eq!(has(&node, NODE_CLEAR_REFUSED), is_refused);
    }
}

#[test]
fn a_node_that_cannot_follow_is_named_and_strict_mode_sends_it_no_clear_text() {
    let (off, between) = (
        File::default(),
        File {
            mode: EncryptionMode::InterCluster,
            ..ALL
        },
    );
    let clear = run(None, off, off, false);
    for (own, other, expected) in [
        (ALL, ALL, Mismatch::AwaitsHandshake),
        (STRICT, between, Mismatch::SendsClear),
        (
            File {
                nodes: true,
                ..STRICT
            },
            STRICT,
            Mismatch::SendsClear,
        ),
    ] {
        let node = run(Some(&clear), own, other, false);
        assert_eq!(
            Vec::from_iter(node.mismatches()),
            [(expected, "east", "e2")]
        );
        assert_eq!(has(&node, NODE_ENCRYPTED | NODE_WITHHELD), own.strict);
    }
    let mut keyless = run(Some(&clear), off, STRICT, false);
    assert_eq!(keyless.mismatches().count(), 0);
    let index = keyless.remote_node("east", "e2").unwrap().index;
    keyless.nodes.dead.insert(index);
    assert_eq!(
        Vec::from_iter(keyless.mismatches()),
        [(Mismatch::DemandsKey, "east", "e2")]
    );
    assert!(run(Some(&clear), ALL, ALL, false).wireguard_peers()[0].is_held_open);
    assert_eq!(run(Some(&clear), ALL, ALL, true).mismatches().count(), 0);
}

#[test]
fn a_vm_knows_which_change_would_cut_it_off() {
    let off = File::default();
    for (present, next, node, is_lost) in [
        (off, ALL, off, true),
        (ALL, STRICT, off, false),
        (off, STRICT, ALL, true),
        (ALL, STRICT, ALL, false),
        (off, STRICT, STRICT, false),
        (STRICT, off, STRICT, true),
        (STRICT, off, ALL, true),
        (STRICT, STRICT, off, false),
    ] {
        let vm = run(None, present, node, true);
        assert_eq!(
            vm.node_lost_by(&present.protection(), &next.protection())
                .is_some(),
            is_lost
        );
    }
}
