use clustermesh_api::IdentitySplit;
use clustermesh_api::limits::IDENTITY_QUARANTINE_MS;
use clustermesh_api::records::{Identity, Label};
use proptest::prelude::*;

use super::*;
use crate::address::overlaps;
use crate::reader::MapReader;
use crate::settings::{ClusterSettings, example};
use crate::test_support::{Lab, commit, workload};

fn labels(app: &str) -> Identity {
    Identity::new([
        Label::k8s("io.cilium.k8s.policy.cluster", "c1"),
        Label::k8s("app", app),
    ])
    .unwrap()
}

fn give(reader: &mut MapReader, settings: &ClusterSettings, app: &str, now: i64) -> u32 {
    let plan = plan_identity(reader, settings, &labels(app), now).unwrap();
    commit(reader, plan)
}

#[test]
fn numbers_lie_in_the_clusters_range_of_both_splits() {
    let mut reader = MapReader::new();
    assert_eq!(give(&mut reader, &example(), "a", 0), 65537);
    let settings = ClusterSettings {
        id: 511,
        split: IdentitySplit::Clusters511,
        ..example()
    };
    assert_eq!(
        give(&mut MapReader::new(), &settings, "a", 0),
        (511 << 15) + 1
    );
}

#[test]
fn two_plans_on_one_view_never_both_succeed() {
    let mut reader = MapReader::new();
    let settings = example();
    for (first, second) in [("a", "b"), ("c", "c")] {
        let one = plan_identity(&reader, &settings, &labels(first), 0).unwrap();
        let two = plan_identity(&reader, &settings, &labels(second), 0).unwrap();
        commit(&mut reader, one);
        assert!(!two.txn.holds(&reader), "{first} and {second}");
    }
}

#[test]
fn labels_of_another_cluster_are_refused() {
    let foreign = Identity::new([Label::k8s("io.cilium.k8s.policy.cluster", "c2")]).unwrap();
    let error = plan_identity(&MapReader::new(), &example(), &foreign, 0).unwrap_err();
    assert!(matches!(error, AllocateError::ForeignLabels { .. }));
}

#[test]
fn a_freed_number_waits_out_its_quarantine_but_its_own_labels_may_return() {
    let mut lab = Lab::new();
    let first = lab.apply(&[workload("a", &[("app", "a")])])[0].identity;
    lab.reader.delete(b"clustermesh.io/workloads/v1/shop/a");
    let plan = plan_release(&lab.reader, &lab.settings, 1000).unwrap();
    assert_eq!(commit(&mut lab.reader, plan).identities, [first]);
    assert!(lab.reader.list(b"cilium/state/identities/").is_empty());

    let mut returned = lab.reader.clone();
    std::mem::swap(&mut returned, &mut lab.reader);
    assert_eq!(
        lab.apply(&[workload("a", &[("app", "a")])])[0].identity,
        first
    );
    assert!(
        lab.reader
            .list(b"clustermesh.io/alloc/identities/")
            .is_empty()
    );
    lab.reader = returned;

    // Moves the cursor to the number before the freed one.
    lab.reader
        .put("clustermesh.io/alloc/cursor/identity", "131071");
    lab.now_unix_ms = 1000 + IDENTITY_QUARANTINE_MS - 1;
    assert_eq!(
        lab.apply(&[workload("b", &[("app", "b")])])[0].identity,
        first + 1
    );
    lab.reader
        .put("clustermesh.io/alloc/cursor/identity", "131071");
    lab.now_unix_ms += 1;
    assert_eq!(
        lab.apply(&[workload("c", &[("app", "c")])])[0].identity,
        first
    );
    // The old labels are a new label set now.
    assert_eq!(
        lab.apply(&[workload("a", &[("app", "a")])])[0].identity,
        first + 2
    );
}

#[test]
fn numbers_in_use_by_workloads_or_addresses_are_not_released() {
    let mut lab = Lab::new();
    lab.apply(&[
        workload("a", &[("app", "a")]),
        workload("b", &[("app", "b")]),
    ]);
    lab.node("n1", "192.0.2.1");
    lab.endpoint("n1", "b", "10.1.0.4");
    lab.reader.delete(b"clustermesh.io/workloads/v1/shop/b");
    let plan = plan_release(&lab.reader, &lab.settings, 0).unwrap();
    assert_eq!(plan.result, Released::default());
    assert!(plan.txn.is_empty());
}

#[test]
fn a_workload_stored_meanwhile_voids_the_release() {
    let mut lab = Lab::new();
    lab.apply(&[workload("a", &[("app", "a")])]);
    lab.reader.delete(b"clustermesh.io/workloads/v1/shop/a");
    let plan = plan_release(&lab.reader, &lab.settings, 0).unwrap();
    lab.apply(&[workload("z", &[("app", "a")])]);
    assert!(!plan.txn.holds(&lab.reader));
}

#[test]
fn a_release_is_bounded() {
    let mut lab = Lab::new();
    for index in 0..=IDENTITIES_PER_RELEASE {
        let app = format!("a{index}");
        lab.apply(&[workload("w", &[("app", &app)])]);
    }
    lab.reader.delete(b"clustermesh.io/workloads/v1/shop/w");
    let plan = plan_release(&lab.reader, &lab.settings, 0).unwrap();
    let released = commit(&mut lab.reader, plan);
    assert_eq!(
        (released.identities.len(), released.more),
        (IDENTITIES_PER_RELEASE, true)
    );
    let plan = plan_release(&lab.reader, &lab.settings, 0).unwrap();
    assert!(!commit(&mut lab.reader, plan).more);
}

#[test]
fn exhaustion_is_an_error_with_a_remedy() {
    let mut reader = MapReader::new();
    for id in 65537..=131_071 {
        reader.put(format!("cilium/state/identities/v1/id/{id}"), "k8s:x=y;");
    }
    let error = plan_identity(&reader, &example(), &labels("a"), 0).unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("all 65535 identities of cluster c1"),
        "{error}"
    );

    let settings = ClusterSettings {
        pod_cidrs: vec!["10.1.0.0/23".parse().unwrap()],
        service_cidrs: vec![],
        ..example()
    };
    let mut reader = MapReader::new();
    for node in ["a", "b"] {
        let plan = plan_pod_cidrs(&reader, &settings, node, &[]).unwrap();
        commit(&mut reader, plan);
    }
    let error = plan_pod_cidrs(&reader, &settings, "c", &[]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "no free /24 block for node c in pod CIDRs 10.1.0.0/23: add a pod CIDR to the list in cluster.pod_cidr_v4 or pod_cidr_v6 \
         (Helm value cluster.podCIDR), or remove nodes"
    );
}

#[test]
fn a_held_block_is_granted_again_only_when_it_is_free_and_fits() {
    let mut reader = MapReader::new();
    let settings = example();
    let plan = plan_pod_cidrs(&reader, &settings, "a", &["10.1.7.0/24".parse().unwrap()]).unwrap();
    assert_eq!(
        commit(&mut reader, plan).v4,
        Some("10.1.7.0/24".parse().unwrap())
    );
    for held in ["10.1.7.0/24", "10.9.0.0/24", "10.1.8.0/25"] {
        let plan = plan_pod_cidrs(&reader, &settings, "b", &[held.parse().unwrap()]).unwrap();
        assert_eq!(
            plan.result.v4,
            Some("10.1.0.0/24".parse().unwrap()),
            "{held}"
        );
    }
}

#[test]
fn two_nodes_never_get_overlapping_blocks_from_one_reader() {
    let mut reader = MapReader::new();
    let settings = example();
    let one = plan_pod_cidrs(&reader, &settings, "a", &[]).unwrap();
    let smaller = ClusterSettings {
        node_mask_v4: 25,
        ..example()
    };
    let two = plan_pod_cidrs(&reader, &smaller, "b", &[]).unwrap();
    commit(&mut reader, one);
    assert!(!two.txn.holds(&reader));
}

proptest! {
    #[test]
    fn blocks_never_overlap_whatever_the_masks_and_order(
        steps in prop::collection::vec((0_u8..12, 20_u8..=28, any::<bool>(), any::<u16>()), 1..40),
    ) {
        let mut reader = MapReader::new();
        let mut nodes: std::collections::BTreeMap<u8, IpNetwork> = std::collections::BTreeMap::new();
        for (node, mask, remove, held) in steps {
            let settings = ClusterSettings { node_mask_v4: mask, ..example() };
            let name = format!("n{node}");
            if remove {
                let mut draft = Draft::new(&reader);
                release_pod_cidrs(&mut draft, &name).unwrap();
                let txn = draft.into_txn();
                prop_assert!(txn.holds(&reader));
                reader.apply(txn.writes().clone());
                nodes.remove(&node);
                continue;
            }
            let held = IpNetwork::new(std::net::Ipv4Addr::from_bits(0x0a01_0000 | u32::from(held)).into(), mask).unwrap();
            let plan = plan_pod_cidrs(&reader, &settings, &name, &[held]).unwrap();
            let own = commit(&mut reader, plan).v4.unwrap();
            if let Some(before) = nodes.insert(node, own) {
                prop_assert_eq!(before, own);
            }
            for (other, cidr) in &nodes {
                prop_assert!(*other == node || !overlaps(*cidr, own), "{} and {}", cidr, own);
            }
        }
    }

    #[test]
    fn equal_labels_equal_numbers_and_different_labels_different_ones(apps in prop::collection::vec(0_u8..20, 1..60)) {
        let mut reader = MapReader::new();
        let mut given = std::collections::BTreeMap::new();
        for app in apps {
            let id = give(&mut reader, &example(), &app.to_string(), 0);
            prop_assert_eq!(*given.entry(app).or_insert(id), id);
        }
        let distinct: std::collections::BTreeSet<_> = given.values().collect();
        prop_assert_eq!(distinct.len(), given.len());
    }
}

/// A cluster of which only `free` identities are left. Namespace `batch` has the others.
fn crowded(free: u32) -> Lab {
    let mut lab = Lab::new();
    lab.settings.split = IdentitySplit::Clusters511;
    // A release looks only at the cluster's own range, so these need no Workloads.
    for id in 0..lab.settings.split.max_local() - free {
        lab.reader.put(
            crate::keys::identity(1_000_000 + id),
            "k8s:io.kubernetes.pod.namespace=batch;",
        );
    }
    lab
}

fn release(lab: &mut Lab) {
    let plan = plan_release(&lab.reader, &lab.settings, lab.now_unix_ms).unwrap();
    commit(&mut lab.reader, plan);
}

#[test]
fn jobs_reuse_their_own_oldest_numbers_and_no_others() {
    let mut lab = crowded(1_000);
    let of_api = lab.apply(&[workload("job-0", &[("app", "api")])])[0].identity;
    let mut last_round = std::collections::BTreeMap::new();
    for round in 0..40 {
        let job = |index: u32| {
            workload(
                &format!("job-{index}"),
                &[("run", &format!("{round}-{index}")), ("app", "job")],
            )
        };
        for outcome in lab.apply(&Vec::from_iter((0..50).map(job))) {
            let before = last_round.insert(outcome.identity, round);
            assert!(
                before.is_none_or(|before| round - before > 5),
                "{before:?}, {round}"
            );
        }
        lab.now_unix_ms += 1;
        release(&mut lab);
    }
    assert!(last_round.len() < 400 && !last_round.contains_key(&of_api));
    let of_guest = lab.apply(&[workload("guest", &[("run", "x"), ("app", "guest")])])[0].identity;
    assert!(of_guest != of_api && !last_round.contains_key(&of_guest));

    lab.now_unix_ms += IDENTITY_QUARANTINE_MS;
    release(&mut lab);
    assert_eq!(lab.reader.list(b"clustermesh.io/alloc/labels/").len(), 51);
    let counted_anew = crate::ClusterIndex::of("c1", &lab.reader).identity_usage();
    assert!(counted_anew == lab.reader.identity_usage() && counted_anew.quarantined() == 0);
}

#[test]
fn each_namespace_leaves_an_eighth_of_what_it_finds_even_within_one_transaction() {
    let mut lab = crowded(800);
    for (namespace, expected) in [("batch", 0), ("second", 700), ("third", 88)] {
        let (mut draft, mut given) = (Draft::new(&lab.reader), 0_u32);
        let error = loop {
            let labels = [("n".to_owned(), given.to_string())].into();
            let labels = Identity::of_workload("c1", namespace, None, &labels).unwrap();
            match identity(&mut draft, &lab.settings, &labels, 0) {
                Ok(_) => given += 1,
                Err(error) => break error.to_string(),
            }
        };
        assert_eq!(given, expected, "{error}");
        assert!(
            error.starts_with(&format!("namespace {namespace} has")),
            "{error}"
        );
        let writes = draft.into_txn().writes().clone();
        lab.reader.apply(writes);
    }
}

#[test]
fn a_workload_of_the_same_transaction_keeps_its_identity() {
    let mut lab = Lab::new();
    lab.apply(&[workload("a", &[])]);
    lab.reader.delete(b"clustermesh.io/workloads/v1/shop/a");
    let mut draft = Draft::new(&lab.reader);
    let again = crate::manifests::plan_apply(&draft, &lab.settings, &[workload("b", &[])], 0);
    draft.absorb(again.unwrap().txn);
    assert!(
        plan_release(&draft, &lab.settings, 0)
            .unwrap()
            .txn
            .is_empty()
    );
}

/// Each Job has labels of its own. A thousand run each second, so no quarantine ends meanwhile.
#[test]
#[ignore = "takes minutes"]
fn a_million_jobs_leave_identities_for_everybody() {
    let mut lab = Lab::new();
    let capacity = lab.settings.split.max_local();
    for round in 0..2_000 {
        let job = |index: u32| {
            let run = format!("report-{round}-{index}");
            let labels =
                ["job-name", "batch.kubernetes.io/job-name"].map(|key| (key, run.as_str()));
            workload(&format!("job-{index}"), &labels)
        };
        lab.apply(&Vec::from_iter((0..500).map(job)));
        lab.now_unix_ms += 500;
        release(&mut lab);
        let usage = lab.reader.identity_usage();
        let taken = usage.allocated() + usage.quarantined();
        assert!(
            taken < capacity as usize * 6 / 10,
            "{taken} in round {round}"
        );
    }
    lab.apply(&[workload("web", &[("app", "web")])]);
}
