use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::claims::plan_hello;
use crate::reader::MapReader;
use crate::test_support::{Lab, commit, hello, service, workload};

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
    lab.reader.put(HEARTBEAT_KEY, heartbeat_at(lab.now_unix_ms));
    Ok(())
}

fn join(lab: &mut Lab, node: usize, held: NodePodCidrs) -> Option<NodePodCidrs> {
    let mut hello = hello(&format!("n{node}"), &format!("192.0.2.{}", node + 1));
    hello.pod_cidrs_held = held.iter().map(|cidr| cidr.to_string()).collect();
    let plan = plan_hello(&lab.reader, &lab.settings, &hello).unwrap();
    let plan = check_settled(&lab.reader, &hello, plan, lab.now_unix_ms).ok()?;
    Some(commit(&mut lab.reader, plan))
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

    /// Nodes 0 to 4 ran before; the backup has the first `saved` of them.
    #[test]
    fn nodes_that_return_in_time_keep_their_blocks_whoever_comes_first(
        saved in 0_usize..5,
        order in Just(Vec::from_iter(0_usize..7)).prop_shuffle(),
    ) {
        let (mut lab, none) = (Lab::new(), NodePodCidrs::default());
        let (mut backup, mut held) = (MapReader::new(), Vec::new());
        start(&mut lab, 0, 0).unwrap();
        for node in 0..5 {
            held.push(join(&mut lab, node, none).unwrap());
            if node < saved {
                backup = lab.reader.clone();
            }
        }
        lab.reader = backup;
        start(&mut lab, SETTLE_MS, 0).unwrap();
        for node in order {
            let before = held.get(node).copied();
            prop_assert_eq!(join(&mut lab, node, before.unwrap_or(none)), before);
            lab.now_unix_ms += 1_400;
        }
        lab.now_unix_ms += i64::from(SETTLE_MS);
        prop_assert!(!held.contains(&join(&mut lab, 6, none).unwrap()));
    }
}

#[test]
fn a_new_cluster_does_not_wait_for_the_whole_time() {
    let mut lab = Lab::new();
    start(&mut lab, SETTLE_MS, 0).unwrap();
    lab.now_unix_ms += i64::try_from(FIRST_RETURN_MS).unwrap();
    for node in 0..2 {
        assert!(join(&mut lab, node, NodePodCidrs::default()).is_some());
    }
}

#[test]
fn a_pod_range_must_contain_the_blocks_in_which_pods_run() {
    let mut lab = Lab::new();
    lab.apply(&[workload("a", &[])]);
    for node in 0..3 {
        join(&mut lab, node, NodePodCidrs::default()).unwrap();
    }
    lab.endpoint("n1", "a", "10.1.1.4");
    let mut with = |range: &str| {
        lab.settings.pod_cidrs = vec![range.parse().unwrap()];
        start(&mut lab, 0, 0)
    };
    for range in ["10.19.0.0/16", "10.1.0.0/24"] {
        let error = with(range).unwrap_err().to_string();
        assert!(
            error.starts_with("node n1 has pods in 10.1.1.0/24"),
            "{error}"
        );
    }
    for range in ["10.0.0.0/15", "10.1.0.0/23"] {
        with(range).unwrap();
    }
}
