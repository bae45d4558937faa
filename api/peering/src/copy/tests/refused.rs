//! Records that are refused, and when they are taken after all.

use super::*;

#[test]
fn claims_beyond_the_peers_right_are_refused() {
    let label = |cluster: &str| format!("k8s:io.cilium.k8s.policy.cluster={cluster};");
    let identity = |id: u32, cluster: &str| -> Event {
        (
            format!("cilium/state/identities/v1/id/{id}").into(),
            Some(label(cluster).into()),
        )
    };
    let cases: Vec<(Event, &str)> = vec![
        (identity(65_537, "c2"), "identity-range"),
        (identity(ID, "c3"), "cluster-label"),
        (identity(200, "c2"), "identity-range"),
        (ip("10.2.0.4", 65_537, "192.0.2.21"), "identity-range"),
        (ip("10.9.0.4", ID, "192.0.2.21"), "not-owned"),
        (ip("10.1.0.4", ID, "192.0.2.21"), "not-owned"),
        (ip("10.2.0.4", ID, "192.0.2.99"), "unknown-host"),
        (ip("10.2.0.4", 1, "192.0.2.21"), "reserved-identity"),
        (ip("10.2.0.2", 8, "192.0.2.21"), "reserved-identity"),
        (ip("192.0.2.21", 2, "192.0.2.21"), "reserved-identity"),
        (service("c3", "10.2.0.4"), "cluster-name"),
        (service("c2", "10.1.0.4"), "not-owned"),
        (service("c2", "fe80::1%eth0"), "address"),
        (node("n2", "192.0.2.22", "10.1.5.0/24"), "overlap"),
        (node("n2", "10.1.0.1", "10.2.1.0/24"), "overlap"),
        (node("n2", "127.0.0.1", "10.2.1.0/24"), "unusable-range"),
        (node("n2", "192.0.2.22", "127.1.0.0/24"), "unusable-range"),
        (
            put(
                "cilium/state/nodes/v1/c2/n2",
                json!({"Name": "n3", "Cluster": "c2", "ClusterID": 2}),
            ),
            "key-mismatch",
        ),
        (
            put(
                "cilium/state/nodes/v1/c2/n2",
                json!({"Name": "n2", "Cluster": "c2", "ClusterID": 9}),
            ),
            "cluster-id",
        ),
        (put("cilium/state/nodes/v1/c2/n2", json!([])), "malformed"),
    ];
    for (event, reason) in cases {
        let (mut state, mut owners) = c2();
        state.ingest(&mut owners, &[node("n1", "192.0.2.21", "10.2.0.0/24")]);
        let outcome = state.ingest(&mut owners, std::slice::from_ref(&event));
        assert_eq!(reasons(&state), [reason], "{event:?}");
        assert!(
            outcome.changes.iter().all(|change| change.value.is_none()),
            "{event:?}"
        );
        let name = String::from_utf8_lossy(&event.0).into_owned();
        assert!(
            outcome.refused[0].to_string().contains(&name),
            "{}",
            outcome.refused[0]
        );
        // A refusal is reported once, not for every repetition.
        assert!(state.ingest(&mut owners, &[event]).refused.is_empty());
    }
}

#[test]
fn a_refused_update_withdraws_what_was_accepted_before() {
    let (mut state, mut owners) = c2();
    state.ingest(
        &mut owners,
        &[
            node("n1", "192.0.2.21", "10.2.0.0/24"),
            ip("10.2.0.4", ID, "192.0.2.21"),
        ],
    );
    let outcome = state.ingest(&mut owners, &[ip("10.2.0.4", 65_537, "192.0.2.21")]);
    assert_eq!(
        keys_of(&outcome.changes),
        [("cilium/cache/ip/v1/c2/10.2.0.4".to_owned(), false)]
    );
}

#[test]
fn refused_records_are_taken_when_the_conflict_is_gone() {
    let mut owners = CidrOwners::new(&example());
    let (mut first, mut second) = (
        PeerCopyState::new(peer("c2", 2)),
        PeerCopyState::new(peer("c3", 3)),
    );
    first.ingest(&mut owners, &[node("n1", "192.0.2.21", "10.2.0.0/24")]);
    let claims = [
        node_of("c3", 3, "n1", "192.0.2.31", "10.2.0.0/24"),
        ip("10.2.0.9", (3 << 16) + 1, "192.0.2.31"),
    ];
    let outcome = second.ingest(&mut owners, &claims);
    assert_eq!(outcome.refused.len(), 2);
    assert!(
        outcome
            .refused
            .iter()
            .any(|refusal| refusal.to_string().contains("of cluster c2"))
    );
    assert!(second.reconsider(&mut owners).is_empty());
    first.ingest(&mut owners, &[gone("cilium/state/nodes/v1/c2/n1")]);
    assert_eq!(
        keys_of(&second.reconsider(&mut owners)),
        [
            ("cilium/cache/ip/v1/c3/10.2.0.9".to_owned(), true),
            ("cilium/cache/nodes/v1/c3/n1".to_owned(), true)
        ]
    );
    assert_eq!(second.refused().count(), 0);
}

#[test]
fn refused_records_are_bounded_and_the_rest_asks_for_a_listing() {
    let (mut state, mut owners) = c2();
    let events: Vec<_> = (0..=MAX_REFUSED_RECORDS)
        .map(|index| {
            ip(
                &format!("10.3.{}.{}", index / 256, index % 256),
                ID,
                "192.0.2.21",
            )
        })
        .collect();
    state.ingest(&mut owners, &events);
    assert_eq!(state.refused().count(), MAX_REFUSED_RECORDS);
    assert!(!state.needs_relist(&owners));
    owners
        .claim("c9", "n", &["10.3.0.0/24".parse().unwrap()])
        .unwrap();
    owners.release("c9", "n");
    assert!(state.needs_relist(&owners));
    state.begin_listing();
    assert!(!state.needs_relist(&owners));
}

#[test]
fn a_restored_copy_asks_for_a_listing_when_a_node_may_make_a_refused_record_good() {
    let (mut before, mut owners) = c2();
    let early = ip("10.2.0.4", ID, "192.0.2.21");
    before.ingest(&mut owners, std::slice::from_ref(&early));
    assert_eq!(reasons(&before), ["not-owned"]);
    let (mut state, _) = PeerCopyState::restore(peer("c2", 2), &mut owners, &MapReader::new());
    assert!(!state.needs_relist(&owners));
    state.ingest(&mut owners, &[node("n1", "192.0.2.21", "10.2.0.0/24")]);
    assert!(
        state.needs_relist(&owners),
        "nobody holds the address any more"
    );
    state.begin_listing();
    assert!(!state.needs_relist(&owners));
}

#[test]
fn past_the_quota_records_are_refused_and_counted_and_the_rest_is_unharmed() {
    let (state, mut owners) = c2();
    let mut state = state.with_quota(CopyQuota {
        records_max: 3,
        bytes_max: 1 << 20,
    });
    let outcome = state.ingest(
        &mut owners,
        &[
            node("n1", "192.0.2.21", "10.2.0.0/24"),
            ip("10.2.0.4", ID, "192.0.2.21"),
            ip("10.2.0.5", ID, "192.0.2.21"),
            ip("10.2.0.6", ID, "192.0.2.21"),
        ],
    );
    assert_eq!(
        outcome.changes.iter().filter(|c| c.value.is_some()).count(),
        3
    );
    assert_eq!(state.refused_counts(), BTreeMap::from([("quota", 1)]));
    assert!(outcome.refused[0].to_string().contains("3 records"));

    // Existing records may still change, and deleted ones make room.
    let outcome = state.ingest(&mut owners, &[ip("10.2.0.4", ID + 1, "192.0.2.21")]);
    assert_eq!(
        keys_of(&outcome.changes),
        [("cilium/cache/ip/v1/c2/10.2.0.4".to_owned(), true)]
    );
    let outcome = state.ingest(&mut owners, &[gone("cilium/state/ip/v1/default/10.2.0.5")]);
    assert_eq!(
        keys_of(&outcome.changes),
        [
            ("cilium/cache/ip/v1/c2/10.2.0.5".to_owned(), false),
            ("cilium/cache/ip/v1/c2/10.2.0.6".to_owned(), true),
        ]
    );
    assert!(state.refused_counts().is_empty());
}

#[test]
fn a_restored_copy_counts_against_the_quota_and_knows_not_what_was_refused() {
    let (mut state, mut owners) = c2();
    let events = [
        node("n1", "192.0.2.21", "10.2.0.0/24"),
        ip("10.2.0.4", ID, "192.0.2.21"),
    ];
    let mut reader = MapReader::new();
    reader.apply(
        state
            .ingest(&mut owners, &events)
            .changes
            .into_iter()
            .map(|change| (change.key, change.value)),
    );
    assert!(state.refused_known());
    let (state, changes) = PeerCopyState::restore(peer("c2", 2), &mut owners, &reader);
    assert!(changes.is_empty() && !state.refused_known());
    let mut state = state.with_quota(CopyQuota {
        records_max: 2,
        bytes_max: 1 << 20,
    });
    state.ingest(&mut owners, &[ip("10.2.0.5", ID, "192.0.2.21")]);
    assert_eq!(state.refused_counts(), BTreeMap::from([("quota", 1)]));
    state.begin_listing();
    assert!(state.refused_known());
}
