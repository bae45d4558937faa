use proptest::prelude::*;

use super::*;

const HOUR_MS: u64 = 3_600_000;

fn bundles(all: &[(&str, u8)]) -> Bundles {
    let entry = |(domain, root): &(&str, u8)| ((*domain).to_owned(), Der([*root].into()));
    all.iter().map(entry).collect()
}

fn pod(ifindex: u32, container: u8) -> Holder {
    Holder {
        ifindex,
        container_id: container.to_string(),
        name: "web-0".to_owned(),
        ..Holder::default()
    }
}

fn svid(holder: &Holder, now_ms: u64) -> Svid {
    Svid {
        id: format!("{holder:?}"),
        certificate: Der(now_ms.to_be_bytes().into()),
        key: Der(b"secret".as_slice().into()),
        expires_ms: now_ms + 24 * HOUR_MS,
    }
}

fn sign(cache: &mut Cache, now_ms: u64) {
    let due = cache.due(now_ms).unwrap();
    cache.answered(&due, Ok(svid(&due.holder, now_ms)), now_ms);
}

/// A cache whose one pod got its SVID at hour 1.
fn signed() -> (Cache, Holder) {
    let mut cache = Cache::restore("east", Cache::default());
    cache.set_bundles(bundles(&[("east", 1)]));
    cache.set_holders([(pod(1, 1), 7)]);
    assert_eq!(cache.svid(&pod(1, 1)), Err(Missing::Waiting));
    sign(&mut cache, HOUR_MS);
    (cache, pod(1, 1))
}

#[test]
fn an_svid_is_renewed_at_half_time_and_outlasts_an_outage_and_a_restart() {
    let (cache, pod) = signed();
    let stored = serde_json::to_vec(&cache).unwrap();
    let restore = |domain| Cache::restore(domain, serde_json::from_slice(&stored).unwrap());
    assert!(!restore("renamed").is_on());
    let mut cache = restore("east");
    assert_eq!(cache.next_ms(HOUR_MS), Some(13 * HOUR_MS));
    assert_eq!(cache.due(13 * HOUR_MS - 1), None);
    let down = || Missing::Failed("down".to_owned());
    let mut now_ms = 13 * HOUR_MS;
    while !cache.expire(now_ms) {
        let due = cache.due(now_ms).unwrap();
        cache.answered(&due, Err(down()), now_ms);
        assert_eq!(cache.svid(&pod), Ok(&svid(&pod, HOUR_MS)));
        let next_ms = cache.next_ms(now_ms).unwrap();
        assert!(next_ms - now_ms <= RETRY_MAX_MS);
        now_ms = next_ms;
    }
    assert_eq!((now_ms, cache.svid(&pod)), (25 * HOUR_MS, Err(down())));
    sign(&mut cache, now_ms + RETRY_MAX_MS);
    assert!(cache.svid(&pod).is_ok());
}

#[test]
fn another_account_root_or_clock_renews_at_once_and_a_denial_withdraws() {
    let (mut cache, pod) = signed();
    assert!(cache.due(HOUR_MS - 1).is_some());
    assert!(cache.set_bundles(bundles(&[("east", 1), ("west", 2)])));
    assert!(!cache.set_holders([(pod.clone(), 7)]));
    assert_eq!(cache.due(HOUR_MS), None);
    cache.set_bundles(bundles(&[("east", 3)]));
    let in_flight = cache.due(HOUR_MS).unwrap();
    cache.set_holders([(pod.clone(), 8)]);
    cache.answered(&in_flight, Ok(svid(&pod, HOUR_MS)), HOUR_MS);
    let due = cache.due(HOUR_MS).unwrap();
    let denied = Missing::Denied("moved".to_owned());
    cache.answered(&due, Err(denied.clone()), HOUR_MS);
    assert_eq!((cache.svid(&pod), cache.due(HOUR_MS)), (Err(denied), None));
}

#[test]
fn a_further_root_renews_nothing() {
    let (mut cache, _) = signed();
    assert!(cache.set_bundles([("east".to_owned(), Der([1, 2].into()))].into()));
    assert_eq!(cache.due(HOUR_MS), None);
    cache.set_bundles(bundles(&[("east", 2)]));
    assert!(cache.due(HOUR_MS).is_some());
}

#[test]
fn without_an_own_root_nothing_is_kept_and_no_key_is_ever_logged() {
    let (mut cache, pod) = signed();
    assert!(format!("{cache:?}").contains("key: 6 bytes"));
    cache.set_bundles(bundles(&[("west", 2)]));
    cache.set_holders([(pod.clone(), 7)]);
    assert!(!cache.is_on() && cache.bundles().is_empty());
    assert_eq!((cache.svid(&pod), cache.due(0)), (Err(Missing::Gone), None));
}

proptest! {
    /// Pods come and go with reused names and interfaces, while answers are late.
    #[test]
    fn no_holder_gets_the_svid_of_another(
        steps in prop::collection::vec((prop::collection::btree_map(0..3_u32, 0..3_u8, 0..3), any::<bool>()), 0..30),
    ) {
        let (mut cache, _) = signed();
        let mut in_flight = None;
        for (pods, is_answered) in steps {
            cache.set_holders(pods.iter().map(|(ifindex, container)| (pod(*ifindex, *container), 7)));
            if let Some(due) = in_flight.take_if(|_: &mut Due| is_answered) {
                cache.answered(&due, Ok(svid(&due.holder, HOUR_MS)), HOUR_MS);
            }
            in_flight = in_flight.or_else(|| cache.due(HOUR_MS));
            for (ifindex, container) in (0..3).flat_map(|ifindex| (0..3).map(move |container| (ifindex, container))) {
                let holder = pod(ifindex, container);
                let found = cache.svid(&holder);
                prop_assert_eq!(found != Err(Missing::Gone), pods.get(&ifindex) == Some(&container));
                prop_assert!(found.ok().is_none_or(|found| *found == svid(&holder, HOUR_MS)));
            }
        }
    }
}

#[test]
fn only_tunnels_keep_an_expired_svid_and_a_denial_withdraws_it() {
    let ((mut cache, pod), now_ms) = (signed(), 1_000 * HOUR_MS);
    assert!(cache.set_cutoffs([("east".to_owned(), 7)].into()) && cache.expire(now_ms));
    let mut cache: Cache = serde_json::from_slice(&serde_json::to_vec(&cache).unwrap()).unwrap();
    let due = cache.due(now_ms).unwrap();
    cache.answered(&due, Err(Missing::Failed("down".to_owned())), now_ms);
    assert!(cache.svid(&pod).is_err());
    assert_eq!(cache.svid_for_tunnels(&pod), Some(&svid(&pod, HOUR_MS)));
    assert_eq!(cache.cutoff_seconds("east"), Some(7));
    cache.answered(&due, Err(Missing::Denied("moved".to_owned())), now_ms);
    assert_eq!(cache.svid_for_tunnels(&pod), None);
}
