use clustermesh_api::roster::{Incarnation, Member, link};
use clustermesh_rpc::v1::{NodeStatus, PeerStatus};
use proptest::prelude::*;

use super::*;

fn own_end(change: impl FnOnce(&mut MeshStatusResponse, &mut Vec<Condition>)) -> (State, String) {
    let mut status = MeshStatusResponse {
        nodes: vec![NodeStatus::default()],
        peers: vec![PeerStatus {
            cluster: "b".to_owned(),
            state: peer_status::State::Synced.into(),
            nodes: 2,
            ..PeerStatus::default()
        }],
        ..MeshStatusResponse::default()
    };
    let mut found = vec![mesh::PEER_CUT_OFF.raise("peer c", "")];
    change(&mut status, &mut found);
    status.conditions.get_or_insert_default().entries = found;
    let end = own_ends(&status).remove("b").unwrap();
    (end.state(), end.code)
}

#[test]
fn an_end_is_ok_only_if_it_is_synced_verified_and_without_a_fault() {
    let end = |state, code: &str| (state, code.to_owned());
    let pending = |kind: crate::Kind| Condition {
        pending: true,
        ..kind.raise("peer b", "")
    };
    assert_eq!(own_end(|_, _| {}), end(State::Ok, ""));
    assert_eq!(
        own_end(|_, found| found.push(mesh::DRILL.raise("peer b", ""))),
        end(State::Ok, "")
    );
    assert_eq!(
        own_end(|_, found| found.push(pending(mesh::PEER_CUT_OFF))),
        end(State::Unknown, "peer-cut-off")
    );
    assert_eq!(
        own_end(|_, found| {
            found.push(mesh::PEER_DISCONNECTED.raise("peer b", ""));
            found.push(pending(mesh::PEER_CUT_OFF));
        }),
        end(State::Broken, "peer-disconnected")
    );
    assert_eq!(
        own_end(|_, found| found.push(pending(mesh::PEER_UNVERIFIED))),
        end(State::Unknown, "peer-unverified")
    );
    assert_eq!(
        own_end(|status, _| status.nodes[0].set_state(node_status::State::Stale)),
        end(State::Unknown, "peer-unverified")
    );
    assert_eq!(
        own_end(|status, _| status.peers[0].set_state(peer_status::State::Syncing)),
        end(State::Unknown, "peer-syncing")
    );
    assert_eq!(
        own_end(|status, _| status.stale = true),
        end(State::Unknown, "no-quorum")
    );
    assert_eq!(
        own_end(|status, _| status.conditions.get_or_insert_default().omitted = 1),
        end(State::Unknown, "")
    );
}

#[test]
fn a_peer_learns_only_of_names_that_it_has_and_may_know() {
    let ends = ["asker", "dev", "prod", "unasked"].map(|name| (name.to_owned(), bare(State::Ok)));
    let ends = Ends::from(ends);
    let shown = |roster: &Roster, asker: &str, has_view| {
        let asked = ["asker", "dev", "prod", "stranger"]
            .map(str::to_owned)
            .into();
        let shown = shown_to_peer(&ends, roster, asker, has_view, asked).into_iter();
        Vec::from_iter(shown.map(|(name, end)| format!("{name} {:?}", end.state()))).join(", ")
    };
    let mut roster = Roster::default();
    assert_eq!(shown(&roster, "asker", false), "asker Ok, dev Ok, prod Ok");
    assert_eq!(
        shown(&roster, "asker", true),
        "asker Ok, dev Hidden, prod Hidden, stranger Hidden"
    );
    assert_eq!(
        shown(&roster, "stranger", false),
        "asker Hidden, dev Hidden, prod Hidden"
    );
    for (name, group) in [("asker", "prod"), ("prod", "prod"), ("dev", "dev")] {
        let member = Member {
            incarnation: Incarnation {
                number: 1,
                first_ca: String::new(),
            },
            group: group.to_owned(),
            is_founder: name == "dev",
            is_removed: false,
            bundle: String::new(),
            entry_points: Vec::new(),
        };
        roster.members.insert(name.to_owned(), member);
    }
    assert_eq!(
        shown(&roster, "asker", false),
        "asker Ok, dev Hidden, prod Ok, stranger Hidden"
    );
    roster.links.insert(link("prod", "dev"));
    assert_eq!(
        shown(&roster, "asker", false),
        "asker Ok, dev Ok, prod Ok, stranger Hidden"
    );
}

#[test]
fn a_peer_adds_neither_clusters_nor_text() {
    let told = ClusterPairs {
        ends: [("a", "peer-cut-off"), ("b", "run this"), ("x", "")]
            .map(|(name, code)| (name.to_owned(), coded(State::Broken, code)))
            .into(),
        ..ClusterPairs::default()
    };
    let answer = PairsResponse {
        clusters: vec![told],
    };
    let kept = accepted_from_peer(&["a", "b"].map(str::to_owned).into(), answer);
    let codes = Vec::from_iter(kept.values().map(|end| end.code.as_str()));
    assert_eq!(codes, ["peer-cut-off", ""]);
}

/// Up to six clusters. Each is silent, or has any word about each one, also a state of a later release.
fn answers() -> impl Strategy<Value = Vec<ClusterPairs>> {
    let states = prop::collection::vec(prop::option::of(0..5_i32), 6);
    prop::collection::vec((prop::bool::weighted(0.2), states), 0..=6).prop_map(|all| {
        let answer = |(place, (is_silent, states)): (usize, (bool, Vec<Option<i32>>))| {
            let ends = states.into_iter().enumerate().filter_map(|(to, state)| {
                let (state, code) = (state?, String::new());
                Some((format!("c{to}"), PairEnd { state, code }))
            });
            ClusterPairs {
                cluster: format!("c{place}"),
                ends: ends.collect(),
                problem: if is_silent { "silent" } else { "" }.to_owned(),
            }
        };
        all.into_iter().enumerate().map(answer).collect()
    })
}

proptest! {
    #[test]
    fn ok_needs_both_ends_and_no_end_hides_the_others_fault(clusters in answers()) {
        let pairs = merged(&clusters);
        let says = |from: &ClusterPairs, to: &ClusterPairs, state: State| {
            from.problem.is_empty() && from.ends.get(&to.cluster) == Some(&bare(state))
        };
        for one in &clusters {
            for other in clusters.iter().filter(|other| other.cluster != one.cluster) {
                let names = [one.cluster.as_str(), other.cluster.as_str()];
                let found = pairs.iter().filter(|pair| names.contains(&pair.from) && names.contains(&pair.to));
                let states = Vec::from_iter(found.map(|pair| pair.state));
                let is_ok = says(one, other, State::Ok) && says(other, one, State::Ok);
                prop_assert_eq!(states == [Health::Ok], is_ok);
                prop_assert!(states.len() <= 1);
                prop_assert!(!says(one, other, State::Ok) || states.len() == 1);
                prop_assert!(!says(one, other, State::Broken) || states == [Health::Broken]);
            }
        }
    }

    #[test]
    fn each_pair_that_is_not_ok_is_in_one_group_or_counted(clusters in answers(), groups_max in 0..20_usize) {
        let pairs = merged(&clusters);
        let (groups, left_out) = grouped(&pairs, groups_max);
        let sizes = groups.iter().map(|group| group.from.len() * group.to.len());
        let unwell = pairs.iter().filter(|pair| pair.state != Health::Ok);
        prop_assert_eq!(sizes.sum::<usize>() + left_out, unwell.count());
        prop_assert!(groups.len() <= groups_max && groups.is_sorted_by_key(|group| group.state));
    }
}
