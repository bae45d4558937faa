use proptest::prelude::*;

use super::*;
use crate::list::merged;
use crate::{Severity, Verdict, catalogue};

fn codes(entries: &[Condition]) -> Vec<String> {
    grouped(entries)
        .into_iter()
        .map(|group| group.first.code)
        .collect()
}

fn stranded() -> Vec<Condition> {
    (0..20)
        .map(|number| SERVICE_STRANDED.raise(format!("service shop/s{number}"), ""))
        .collect()
}

#[test]
fn no_kind_makes_an_entry_for_each_node_or_object() {
    let names = Vec::from_iter((0..50).map(|number| format!("n{number}")));
    for kind in catalogue::all() {
        let entries = merged(names.iter().map(|node| {
            (
                node.as_str(),
                kind.raise(
                    format!("service shop/{node}"),
                    format!("no route from {node}"),
                ),
            )
        }));
        assert_eq!(codes(&entries), [kind.code]);
    }
}

#[test]
fn a_service_that_refuses_on_4000_nodes_is_one_entry() {
    let names = Vec::from_iter((0..4_000).map(|number| format!("n{number}")));
    let entries = merged(names.iter().flat_map(|node| {
        [
            BACKEND_REFUSES.raise(format!("backend {node}"), ""),
            SERVICE_REFUSES.raise("service shop/web", ""),
        ]
        .map(|entry| (node.as_str(), entry))
    }));
    assert_eq!(codes(&entries), ["service-refuses"]);
    let backends = grouped(&entries)[0].consequences().next().unwrap();
    assert!(backends.cause.ends_with("and 3994 more"), "{backends}");
}

#[test]
fn a_peer_that_is_cut_off_is_one_entry() {
    let mut entries = stranded();
    entries.extend([PEER_DISCONNECTED, PEER_CUT_OFF].map(|kind| kind.raise("peer b", "")));
    entries.push(NO_HANDSHAKE.raise("", ""));
    assert_eq!(codes(&entries), ["peer-cut-off"]);
    assert_eq!(
        grouped(&entries)[0].to_json()["related"][1]["object"],
        "service shop/s0"
    );
    entries.push(PEER_DISCONNECTED.raise("peer c", ""));
    assert_eq!(codes(&entries), ["peer-cut-off", "peer-disconnected"]);
}

#[test]
fn only_a_sole_candidate_takes_the_blame() {
    let mut entries = stranded();
    entries.push(NODE_DEAD.raise("", ""));
    assert_eq!(codes(&entries), ["node-dead"]);
    assert_eq!(grouped(&entries)[0].first.severity(), Severity::Critical);
    entries.push(PEER_NODES_DEAD.raise("peer b", ""));
    assert_eq!(
        codes(&entries),
        ["service-stranded", "node-dead", "peer-nodes-dead"]
    );
    // The node has been dead for an hour.
    for entry in &mut entries {
        entry.since_unix_ms = if NODE_DEAD.matches(entry) {
            1
        } else {
            3_600_000
        };
    }
    assert_eq!(codes(&entries), ["peer-nodes-dead", "node-dead"]);
}

#[test]
fn a_node_explains_only_its_own_symptom() {
    for (node, count) in [("n1", 1), ("n2", 2)] {
        let entries = merged([
            ("n1", WIREGUARD_FAILS.raise("", "")),
            (node, NODE_UNREACHABLE.raise("", "")),
        ]);
        assert_eq!(codes(&entries).len(), count);
    }
    for (stranded_nodes, left) in [(1, 1), (9, 2)] {
        let mut found = Vec::from(
            [(SERVICE_REFUSES, 1), (SERVICE_STRANDED, stranded_nodes)].map(
                |(kind, nodes_total)| Condition {
                    nodes_total,
                    ..kind.raise("service shop/cart", "")
                },
            ),
        );
        remove_explained(&mut found);
        assert_eq!(found.len(), left);
    }
}

fn any_entry() -> impl Strategy<Value = Condition> {
    let kinds = CONSEQUENCES
        .iter()
        .flat_map(|&(causes, _, consequences)| causes.iter().chain(consequences));
    let kind = prop::sample::select(Vec::from_iter(kinds));
    (kind, "(peer|pod) [ab]", "[x12]", any::<bool>()).prop_map(|(kind, object, cause, pending)| {
        Condition {
            pending,
            ..kind.raise(object, cause)
        }
    })
}

proptest! {
    #[test]
    fn groups_keep_each_condition_and_the_verdict(entries in prop::collection::vec(any_entry(), 0..12)) {
        let groups = grouped(&entries);
        let text = |entry: &Condition| format!("{} {} {entry}", entry.code, entry.pending);
        let mut before = Vec::from_iter(entries.iter().map(text));
        let mut after = Vec::from_iter(groups.iter().flat_map(Group::members).map(text));
        before.sort();
        after.sort();
        prop_assert_eq!(before, after);
        let summaries = Vec::from_iter(groups.iter().map(Group::summary));
        prop_assert_eq!(Verdict::of(&summaries), Verdict::of(&entries));
    }
}
