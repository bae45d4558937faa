use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::reader::MapReader;
use crate::test_support::{Lab, commit, service, workload};

const SETTLE_MS: u32 = 30_000;

fn start(lab: &mut Lab, settle_ms: u32, random: u64) -> Result<(), AllocateError> {
    let settle_ms = settle_ms.into();
    let plan = plan_start(
        &lab.reader,
        &lab.settings,
        Start { settle_ms, random },
        lab.now_unix_ms,
    )?;
    commit(&mut lab.reader, plan);
    lab.reader.put(
        HEARTBEAT_KEY,
        crate::downtime::heartbeat_at(lab.now_unix_ms),
    );
    Ok(())
}

/// Adds Workloads and Services. Returns the keys of the identities and VIPs that they get.
fn allocate(lab: &mut Lab, prefix: &str, count: usize) -> BTreeSet<Bytes> {
    let taken = |lab: &Lab| -> BTreeSet<Bytes> {
        let prefixes = [
            "cilium/state/identities/v1/id/",
            "clustermesh.io/alloc/vips/",
        ];
        let all = prefixes
            .iter()
            .flat_map(|of| lab.reader.list(of.as_bytes()));
        all.map(|kv| kv.key).collect()
    };
    let before = taken(lab);
    for index in 0..count {
        let name = format!("{prefix}{index}");
        let labels = [("app", name.as_str())];
        lab.apply(&[workload(&name, &labels), service(&name, &labels, &[])]);
    }
    &taken(lab) - &before
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn no_identity_or_vip_of_a_lost_history_is_given_again(
        (saved, lost, new) in (0_usize..5, 1_usize..8, 1_usize..8),
        is_wiped in any::<bool>(),
        random in any::<u64>(),
    ) {
        let mut lab = Lab::new();
        start(&mut lab, 0, 0).unwrap();
        let mut in_use = allocate(&mut lab, "saved", saved);
        let backup = if is_wiped { MapReader::new() } else { lab.reader.clone() };
        in_use.extend(allocate(&mut lab, "lost", lost));
        lab.reader = backup;
        start(&mut lab, SETTLE_MS, random).unwrap();
        let given = allocate(&mut lab, "new", new);
        prop_assert_eq!(given.len(), 3 * new);
        prop_assert!(given.is_disjoint(&in_use));
    }
}

#[test]
fn new_numbers_wait_only_until_the_nodes_are_back() {
    // From the first second on, only `absent` nodes are still away.
    let end_ms = |known: usize, absent: usize, has_lost: bool, has_ledger: bool| {
        let mut settling = Settling::new(SETTLE_MS.into());
        (0..60_000).step_by(500).find(|now_ms| {
            let are_back = *now_ms >= 1_000;
            settling.has_lost = are_back && has_lost;
            settling.has_ledger = are_back && has_ledger;
            settling.is_over(*now_ms, known, if are_back { absent } else { known })
        })
    };
    assert_eq!(end_ms(0, 0, false, false), Some(3_000), "a new cluster");
    assert_eq!(end_ms(4, 2, false, false), Some(2_500), "a restart");
    assert_eq!(end_ms(0, 0, true, true), Some(2_500), "a wipe");
    assert_eq!(end_ms(4, 3, true, true), Some(30_000), "too few are back");
    assert_eq!(end_ms(4, 0, true, false), Some(30_000), "no ledger");
}

#[test]
fn a_pod_range_must_contain_the_blocks_in_which_pods_run() {
    let mut lab = Lab::new();
    lab.apply(&[workload("a", &[])]);
    for node in 0..3 {
        lab.node(&format!("n{node}"), &format!("192.0.2.{}", node + 1));
    }
    lab.endpoint("n1", "a", "10.1.1.4");
    let mut with = |range: &str| {
        lab.settings.pod_cidrs = range.split(',').map(|one| one.parse().unwrap()).collect();
        start(&mut lab, 0, 0)
    };
    for range in ["10.19.0.0/16", "10.1.0.0/24", "10.19.0.0/16,10.1.2.0/23"] {
        let error = with(range).unwrap_err().to_string();
        assert!(
            error.starts_with("node n1 has pods in 10.1.1.0/24"),
            "{error}"
        );
    }
    for range in ["10.0.0.0/15", "10.1.0.0/23", "10.19.0.0/16,10.1.0.0/16"] {
        with(range).unwrap();
    }
}
