use std::collections::BTreeMap;

use clustermesh_api::etcd::rpc::{CompactionRequest, PutRequest};
use clustermesh_api::limits::STREAM_MESSAGE_TARGET_BYTES;
use clustermesh_core::pb;
use proptest::prelude::*;

use super::*;
use crate::mesh::agents::catalog;
use crate::mesh::agents::records::Records;

fn apply(state: &mut State, command: pb::proposal::Command) {
    let batch = pb::Batch {
        format: clustermesh_core::limits::BATCH_FORMAT,
        proposals: vec![command.into()],
        ..pb::Batch::default()
    };
    let applied = state.apply(&batch, 1).unwrap();
    assert!(applied.outcomes[0].result.is_ok(), "{applied:?}");
}

fn put(state: &mut State, key: &str, value: &[u8]) {
    apply(
        state,
        pb::proposal::Command::Put(PutRequest {
            key: key.to_owned().into(),
            value: value.to_vec().into(),
            ..Default::default()
        }),
    );
}

fn state() -> State {
    let mut state = State::new();
    apply(
        &mut state,
        pb::proposal::Command::Bootstrap(pb::Bootstrap {
            cluster_id: 7,
            ..pb::Bootstrap::default()
        }),
    );
    state
}

fn is_visible(key: &[u8]) -> bool {
    (key.starts_with(b"cilium/") || key.starts_with(b"clustermesh.io/"))
        && !key.starts_with(b"clustermesh.io/alloc/")
        && !key.starts_with(b"clustermesh.io/readiness/v1/")
        && !key.starts_with(b"clustermesh.io/sessions/v1/")
        && !key.starts_with(b"cilium/state/services/v1/")
}

fn visible(state: &State) -> BTreeMap<Bytes, Bytes> {
    let everything = state
        .range(&RangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            ..Default::default()
        })
        .unwrap();
    everything
        .kvs
        .into_iter()
        .filter(|kv| is_visible(&kv.key))
        .map(|kv| (kv.key, kv.value))
        .collect()
}

/// Everything listed, and the number of parts; `between` runs after each part.
fn list(state: &mut State, mut between: impl FnMut(&mut State)) -> (BTreeMap<Bytes, Bytes>, usize) {
    let records = Records::new(&fed_versions(state), state.revision(), 0);
    let (mut map, mut parts, mut last) = (BTreeMap::new(), 0, false);
    for mut part in catalog::parts(records.catalog.select(|_| true), records.revision, None) {
        part.unpack().unwrap();
        assert!(!last, "a part after the last one");
        assert_eq!(part.revision, records.revision);
        last = part.last;
        parts += 1;
        for kv in part.kvs {
            assert!(map.insert(kv.key, kv.value).is_none(), "listed twice");
        }
        between(state);
    }
    assert!(last);
    (map, parts)
}

#[test]
fn a_listing_is_cut_by_size_and_hides_what_agents_do_not_read() {
    let mut state = state();
    for index in 0..5 {
        put(
            &mut state,
            &format!("cilium/state/{index}"),
            &vec![0; STREAM_MESSAGE_TARGET_BYTES / 2],
        );
    }
    for key in [
        "cilium/state/services/v1/c1/shop/cart",
        "cilium/cache/services/v1/c2/shop/cart",
        "clustermesh.io/alloc/a",
        "clustermesh.io/readiness/v1/10.1.0.4",
        "clustermesh.io/sessions/v1/n1",
        "clustermesh.io/a",
        "clustermesh.io/workloads/v1/a/b",
        "registry/a",
    ] {
        put(&mut state, key, b"x");
    }
    let before = visible(&state);
    assert_eq!(before.len(), 8);
    let mut index = 0;
    let (listed, parts) = list(&mut state, |state| {
        index += 1;
        put(state, &format!("cilium/later/{index}"), b"x");
    });
    assert_eq!(
        listed, before,
        "one revision, whatever is written meanwhile"
    );
    assert!(parts >= 3);
}

#[test]
fn addresses_are_left_out_where_there_are_more_than_the_agent_takes() {
    let mut state = state();
    for host in 4..7 {
        put(
            &mut state,
            &format!("cilium/cache/ip/v1/c2/10.2.0.{host}"),
            b"{}",
        );
    }
    put(&mut state, "cilium/state/ip/v1/default/10.1.0.4", b"{}");
    assert_eq!(
        [0, 2, 3].map(|most| may_leave_out(&state, most)),
        [false, true, false]
    );
}

#[test]
fn an_empty_store_gives_one_last_part() {
    assert_eq!(list(&mut state(), |_| ()), (BTreeMap::new(), 1));
}

#[test]
fn a_resume_continues_only_in_the_same_store_above_the_compact_revision() {
    let mut state = state();
    for index in 0..5 {
        put(&mut state, &format!("cilium/{index}"), b"x");
    }
    apply(
        &mut state,
        pb::proposal::Command::Compact(CompactionRequest {
            revision: 4,
            physical: false,
        }),
    );
    let resumes = |store_id, resume_after_revision| {
        can_resume(
            &state,
            &AgentWatchRequest {
                store_id,
                resume_after_revision,
                ..AgentWatchRequest::default()
            },
        )
    };
    assert!(resumes(7, 5));
    assert!(resumes(7, 3), "the next revision is still there");
    assert!(!resumes(7, 2), "compacted");
    assert!(!resumes(8, 5), "another store");
    assert!(!resumes(7, 1_000), "a future revision");
    assert!(!resumes(7, 0));
}

#[test]
fn a_resume_over_the_end_of_a_clusters_slices_lists_everything() {
    let mut state = state();
    let resumes = |state: &State| {
        let request = AgentWatchRequest {
            store_id: 7,
            resume_after_revision: 2,
            ..AgentWatchRequest::default()
        };
        can_resume(state, &request)
    };
    let config = |mode: &str| {
        format!(r#"{{"id":2,"capabilities":{{"endpointSlicesExportMode":"{mode}"}}}}"#)
    };
    for index in 0..3 {
        put(&mut state, &format!("cilium/{index}"), b"x");
    }
    let key = "cilium/cluster-config/c2";
    put(
        &mut state,
        key,
        config("services-and-endpointslices").as_bytes(),
    );
    assert!(resumes(&state));
    put(&mut state, key, config("").as_bytes());
    assert!(
        !resumes(&state),
        "service records of c2 were left out before"
    );
}

proptest! {
    #[test]
    fn a_listing_equals_the_visible_state(
        keys in prop::collection::btree_set((0_u8..7, 0_u16..2_000), 0..80),
        large in any::<bool>(),
    ) {
        let mut state = state();
        let value = vec![0; if large { STREAM_MESSAGE_TARGET_BYTES / 20 } else { 1 }];
        for (prefix, key) in keys {
            let prefix = ["cilium/state/", "cilium/state/services/v1/", "clustermesh.io/alloc/", "clustermesh.io/readiness/v1/", "clustermesh.io/services/v1/", "clustermesh.io/A", "other/"][usize::from(prefix)];
            put(&mut state, &format!("{prefix}{key}"), &value);
        }
        let expected = visible(&state);
        prop_assert_eq!(list(&mut state, |_| ()).0, expected);
    }
}

#[test]
fn agents_get_only_the_manifests_that_they_use() {
    let is_visible = |kind: ManifestKind| {
        let key = Bytes::from(kind.key("shop", "a").to_bytes());
        let has = |range: &KeyRange| matches!(range, KeyRange::Between(start, end) if (start..end).contains(&&key));
        visible_ranges().iter().any(has)
    };
    for kind in ManifestKind::ALL {
        assert_eq!(
            is_visible(*kind),
            matches!(
                kind.descriptor().receivers,
                Receivers::OwnNode | Receivers::AllNodes | Receivers::RoutingNodes
            ),
            "{kind:?}"
        );
    }
    assert!(is_visible(ManifestKind::Workload) && !is_visible(ManifestKind::PeerView));
}

proptest! {
    /// In each list of changes, `true` is a heartbeat.
    #[test]
    fn an_agent_resumes_exactly_if_the_store_has_lost_none_of_its_changes(
        shared in prop::collection::vec(any::<bool>(), 0..6),
        lost in prop::collection::vec(any::<bool>(), 0..6),
        later in prop::collection::vec(any::<bool>(), 0..12),
    ) {
        let write = |state: &mut State, changes: &[bool], time: &str| {
            for is_beat in changes {
                put(state, if *is_beat { HEARTBEAT_KEY } else { "cilium/a" }, time.as_bytes());
            }
        };
        let (mut first, mut second) = (state(), state());
        for state in [&mut first, &mut second] {
            write(state, &[true], "1");
            write(state, &shared, "2");
        }
        write(&mut first, &lost, "3");
        write(&mut second, &[true], "4");
        write(&mut second, &later, "5");
        let request = AgentWatchRequest {
            store_id: 7,
            resume_after_revision: first.revision(),
            heartbeat: first.get(HEARTBEAT_KEY.as_bytes()),
            ..AgentWatchRequest::default()
        };
        prop_assert_eq!(can_resume(&second, &request), lost.is_empty());
        prop_assert_eq!(is_rolled_back(&second, &request), !lost.is_empty());
    }
}
