use proptest::prelude::*;

use super::*;

fn seen(key_id: &str, issuer: &str) -> Seen {
    Seen {
        key_id: key_id.to_owned(),
        issuer: issuer.to_owned(),
        is_ours: true,
        ..Seen::default()
    }
}

fn any_holder() -> impl Strategy<Value = Holder> {
    let kinds = prop::sample::select(vec![Kind::Server, Kind::Node, Kind::Peer]);
    let issuers = prop::option::of(prop::sample::select(vec!["old", "new", "new", ""]));
    (kinds, issuers, any::<[bool; 3]>()).prop_map(
        |(kind, issuer, [follows, applied, is_connected])| {
            let key = issuer.map(|issuer| Seen {
                follows,
                applied: applied.into(),
                ..seen("k", issuer)
            });
            Holder {
                kind,
                name: String::new(),
                keys: Vec::from_iter(key),
                is_connected,
            }
        },
    )
}

proptest! {
    #[test]
    fn the_old_ca_goes_exactly_when_that_locks_nobody_out_unasked(
        holders in prop::collection::vec(any_holder(), 0..4),
        skip in prop::sample::select(vec![Skip::Nobody, Skip::Absent, Skip::Everybody]),
    ) {
        let rotation = Rotation {
            old: "old".to_owned(),
            new: "new".to_owned(),
            entries: String::new(),
            sealed_key: String::new(),
            stage: Stage::Members,
            started_ms: 0,
            skip,
        };
        let mut orders = Orders { generation: 1, rotation: Some(rotation), ..Orders::default() };
        for _ in 0..3 {
            orders.advance(&holders, SKIP_AFTER_MS);
        }
        let is_safe = holders.iter().all(|holder| match (holder.kind, holder.keys.first()) {
            (Kind::Server, key) => key.is_some_and(|key| key.issuer == "new" && key.applied == 1),
            _ if skip == Skip::Everybody => true,
            (_, None) => false,
            (_, Some(key)) => key.issuer == "new" || (skip == Skip::Absent && key.follows && !holder.is_connected),
        });
        prop_assert_eq!(orders.rotation.is_none(), is_safe);
        prop_assert_eq!(orders.barred.contains("old"), is_safe && skip == Skip::Everybody);
        prop_assert!(!orders.barred.contains("new"));
    }
}

#[test]
fn a_key_counts_as_replaced_until_it_is_used_again() {
    let replaced = |keys: &[Seen]| Vec::from_iter(keys.iter().map(|key| key.is_replaced));
    let keys = with_seen(vec![seen("first", "old")], &seen("second", "old"));
    assert_eq!(replaced(&keys), [false, true]);
    let keys = with_seen(keys, &seen("first", "new"));
    assert_eq!(replaced(&keys), [false, false]);
    assert_eq!(keys[1].issuer, "new");
}
