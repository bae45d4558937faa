//! The connections that a change of mapped addresses cuts.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::stand_in::{NodeMapping, StandIns};
use ipnetwork::IpNetwork;
use proptest::prelude::*;

use super::*;
use crate::model::remaps::Remaps;

/// Whether we map the peer's pods, and whether the peer maps ours.
type Mapped = (bool, bool);

fn pod_cidr(number: u8, (here, _): Mapped) -> IpNetwork {
    let prefix = if here { "244.0" } else { "10.2" };
    format!("{prefix}.{number}.0/24").parse().unwrap()
}

fn peer_node(number: u8, state: Option<Mapped>) -> Change {
    let record = |(here, there): Mapped| {
        let ours = there.then(|| {
            (
                "10.1.0.0/16".parse().unwrap(),
                "244.1.0.0/16".parse().unwrap(),
            )
        });
        let mapping = NodeMapping {
            reader: StandIns(ours.into_iter().collect()),
            ..NodeMapping::default()
        };
        Box::new(NodeRecord {
            underlay: vec![[192, 0, 2, 100 + number].into()],
            pod_cidrs: vec![pod_cidr(number, (here, there))],
            has_stand_ins: here || there,
            mapping: (here || there).then(|| Box::new(mapping)),
            ..NodeRecord::default()
        })
    };
    Change::Node {
        cluster: cluster("west"),
        name: format!("w{number}").into(),
        node: state.map(record),
    }
}

fn connected() -> Model {
    let own = Change::Node {
        cluster: cluster("east"),
        name: "e1".into(),
        node: Some(Box::new(NodeRecord {
            underlay: vec![parse("192.0.2.1")],
            pod_cidrs: vec!["10.1.0.0/24".parse().unwrap()],
            ..NodeRecord::default()
        })),
    };
    listed(vec![own, config("west", 2)], Tables::default())
}

/// Applies the changes as one snapshot, and returns the cut CIDRs.
fn follow(
    remaps: &mut Remaps,
    model: &mut Model,
    changes: &[(u8, Option<Mapped>)],
) -> BTreeSet<IpNetwork> {
    let before = model.clone();
    for (number, state) in changes {
        model.apply(peer_node(*number, *state));
    }
    settle(model);
    remaps.follow(&before, model)
}

proptest! {
    #[test]
    fn exactly_the_nodes_whose_addressing_has_changed_are_cut(
        snapshots in prop::collection::vec(prop::collection::vec((0..3_u8, any::<Option<Mapped>>()), 0..4), 0..12),
    ) {
        let (mut model, mut remaps, mut seen) = (connected(), Remaps::default(), BTreeMap::new());
        for changes in snapshots {
            let mut expected = BTreeSet::new();
            // A snapshot shows only the last change of each node.
            for (number, state) in changes.iter().copied().collect::<BTreeMap<_, _>>() {
                if let Some(new) = state
                    && let Some(old) = seen.insert(number, new)
                    && old != new
                {
                    expected.insert(pod_cidr(number, old));
                }
            }
            prop_assert_eq!(follow(&mut remaps, &mut model, &changes), expected);
        }
    }

    #[test]
    fn the_limit_forgets_and_counts_the_nodes_that_left_first(count in 0..20_u8, limit in 0..10_usize) {
        let (mut model, mut remaps, mut forgotten) = (connected(), Remaps::default(), 0);
        let all = |state| Vec::from_iter((0..count).map(|number| (number, Some(state))));
        follow(&mut remaps, &mut model, &all((true, true)));
        for number in 0..count {
            follow(&mut remaps, &mut model, &[(number, None)]);
            forgotten += remaps.forget_beyond(limit);
        }
        let kept = usize::from(count) - forgotten;
        prop_assert!(kept <= limit && kept >= usize::from(count).min(limit - limit / 4));
        let expected = (0..count).skip(forgotten).map(|number| pod_cidr(number, (true, true)));
        prop_assert_eq!(follow(&mut remaps, &mut model, &all((false, false))), BTreeSet::from_iter(expected));
    }
}
