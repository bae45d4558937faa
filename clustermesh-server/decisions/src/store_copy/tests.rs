use bytes::Bytes;
use clustermesh_api::ledger::{PREFIXES, allocations};
use clustermesh_rpc::v1::Hello;
use proptest::prelude::*;

use super::*;
use crate::MapReader;
use crate::allocate::pod_cidrs;
use crate::claims::plan_hello_from;
use crate::enrolment::{
    Redemption, TokenRecord, fate, plan_create_token, plan_leave, plan_redeem, plan_revoke_machine,
    tokens,
};
use crate::test_support::{Lab, commit, hello, is_cut_off, service, with, workload};

const DAY_MS: i64 = 86_400_000;

fn writer(store_id: u64) -> Writer {
    Writer {
        cluster: "c1-1".to_owned(),
        store_id,
        generation: 0,
    }
}

fn select(reader: &MapReader) -> Records {
    let mut selection = Selection::new("c1");
    for kv in Selection::PREFIXES
        .iter()
        .flat_map(|prefix| reader.list(prefix.as_bytes()))
    {
        selection.apply(&kv.key, Some(kv.value));
    }
    serde_json::from_slice(&selection.encode()).unwrap()
}

fn apply(reader: &mut MapReader, txn: &Txn) {
    assert!(txn.holds(reader));
    reader.apply(txn.writes().clone());
}

fn stamp(reader: &mut MapReader, store_id: u64, before: Option<&Stamp>) -> Stamp {
    let (stamp, txn) = Position::read(reader, &writer(store_id)).plan_stamp(before, DAY_MS);
    apply(reader, &txn);
    stamp
}

fn steps(reader: &MapReader, records: &Records, stamp: &Stamp) -> Vec<Txn> {
    let restored = Restored {
        stamp: stamp.clone(),
        is_backup: false,
        unix_ms: DAY_MS,
    };
    plan_restore(reader, "c1", records.clone(), &restored)
}

fn restore(reader: &mut MapReader, records: &Records, stamp: &Stamp) {
    for step in steps(reader, records, stamp) {
        apply(reader, &step);
    }
}

fn with_token() -> Lab {
    let mut lab = Lab::new();
    let token = TokenRecord {
        secret_sha256: "5ec1".to_owned(),
        cluster: "c1".to_owned(),
        namespace: "shop".to_owned(),
        labels: [("app".to_owned(), "db".to_owned())].into(),
        service_account: None,
        expires_unix_ms: 2 * DAY_MS,
        uses: 2,
        uses_left: 2,
        group: None,
        made_by: String::new(),
        forget_after_seconds: 100,
    };
    let plan = plan_create_token(&lab.reader, "t1", &token, 0).unwrap();
    commit(&mut lab.reader, plan);
    lab
}

fn join(lab: &mut Lab, node: &str, address: &str) {
    let asked = Redemption {
        cluster: "c1".to_owned(),
        token: "t1".to_owned(),
        secret_sha256: "5ec1".to_owned(),
        node: node.to_owned(),
        key_sha256: node.to_owned(),
        certificate_expires_unix_ms: DAY_MS,
    };
    let plan = plan_redeem(&lab.reader, &lab.settings, &asked, 0).unwrap();
    commit(&mut lab.reader, plan);
    lab.node(node, address);
    lab.connect(node);
}

proptest! {
    #[test]
    fn a_base_and_its_changes_merge_to_the_copy(
        [base, present] in prop::array::uniform2(prop::collection::btree_map("clustermesh\\.io/alloc/[a-f]", "[xy]?", 0..6)),
    ) {
        let mut selection = Selection::new("c1");
        for (key, value) in &present {
            selection.apply(key.as_bytes(), Some(value.clone().into()));
        }
        let plain = [json(&base), selection.encode_changes(&base)].concat();
        prop_assert_eq!(selection.encode_changes(&present), b"{}");
        prop_assert_eq!(merge(&plain).unwrap(), present);
    }
}

#[test]
fn nodes_and_objects_of_kubernetes_do_not_change_the_copy() {
    let mut lab = with_token();
    let before = select(&lab.reader);
    let owned = |manifest: Bytes| with(&manifest, "/metadata/owner", "kubernetes".into());
    lab.apply(
        &[
            workload("web", &[("app", "web")]),
            service("web", &[("app", "web")], &[]),
        ]
        .map(owned),
    );
    lab.node("n1", "192.168.0.1");
    lab.connect("n1");
    let block = pod_cidrs(&lab.reader, "n1").unwrap().v4.unwrap();
    lab.endpoint("n1", "web", &block.iter().nth(9).unwrap().to_string());
    lab.ready("n1", &block.iter().nth(9).unwrap().to_string(), true);
    lab.reserve("n1", [("70000".to_owned(), 7)].into());
    stamp(&mut lab.reader, 1, None);
    assert_eq!(select(&lab.reader), before);
    lab.apply(&[workload("own", &[("owner", "kubernetes")])]);
    assert_eq!(select(&lab.reader).len(), before.len() + 1);
}

#[test]
fn a_vm_behind_an_entry_point_is_at_risk_only_if_that_ends_with_the_nodes() {
    let mut lab = with_token();
    join(&mut lab, "db-0", "192.0.2.9");
    let hello = Hello {
        by_entry_point: true,
        ..hello("db-0", "192.0.2.9")
    };
    let seen = "198.51.100.7".parse().ok();
    let plan = plan_hello_from(&lab.reader, &lab.settings, &hello, seen).unwrap();
    commit(&mut lab.reader, plan);
    for (is_stable, expected) in [(true, 0), (false, 1)] {
        let mut calls = calls::Calls::default();
        let vms = calls::read_vms(&lab.reader, "c1", is_stable);
        calls.round(vms, false, std::time::Duration::ZERO);
        assert_eq!(calls.conditions().len(), expected);
    }
}

#[test]
fn a_groups_line_outlasts_the_store_and_certificates_of_revoked_vms_take_no_room() {
    let mut lab = with_token();
    let (_, mut token) = crate::enrolment::tokens(&lab.reader).remove(0);
    token.group = Some(crate::enrolment::Group {
        name: "web".to_owned(),
        counted_since_unix_ms: 0,
    });
    let key = crate::enrolment::LineKey {
        certificate: "certificate".to_owned(),
        private_key: "key".to_owned(),
    };
    let plan = crate::enrolment::plan_create_group(&lab.reader, "g", &token, &key, 0).unwrap();
    commit(&mut lab.reader, plan);
    join(&mut lab, "db-1", "192.168.0.1");
    let certificate = "clustermesh.io/alloc/trust/holders/node/db-1";
    lab.reader.put(certificate, "[]");
    assert!(select(&lab.reader).contains_key(certificate));
    let plan = crate::enrolment::plan_revoke_machine(&lab.reader, &lab.settings, "db-1").unwrap();
    commit(&mut lab.reader, plan);
    let (records, mut new) = (select(&lab.reader), Lab::new());
    assert!(!records.contains_key(certificate));
    restore(&mut new.reader, &records, &stamp(&mut lab.reader, 1, None));
    assert!(crate::enrolment::line_key(&new.reader) == Some(key));
    assert!(crate::enrolment::tokens(&new.reader).contains(&("g".to_owned(), token)));
}

#[test]
fn an_empty_store_gets_the_same_numbers_and_gives_vms_time_to_return() {
    let mut lab = with_token();
    join(&mut lab, "db-1", "192.168.0.1");
    let blocks = pod_cidrs(&lab.reader, "db-1").unwrap();
    for block in blocks.iter() {
        let address = block.iter().nth(1).unwrap().to_string();
        lab.endpoint("db-1", "db-1", &address);
        lab.ready("db-1", &address, true);
    }
    lab.apply(&[
        workload("web", &[("app", "web")]),
        service("web", &[("app", "web")], &[]),
    ]);
    let mut new = Lab::new();
    restore(
        &mut new.reader,
        &select(&lab.reader),
        &stamp(&mut lab.reader, 1, None),
    );
    assert_eq!(select(&new.reader), select(&lab.reader));
    for prefix in [
        "cilium/state/nodes/",
        "cilium/state/ip/",
        "clustermesh.io/readiness/",
        "clustermesh.io/alloc/endpoints/",
    ] {
        let values = |lab: &Lab| {
            Vec::from_iter(
                lab.reader
                    .list(prefix.as_bytes())
                    .into_iter()
                    .map(|kv| kv.value),
            )
        };
        assert!(!values(&new).is_empty(), "{prefix}");
        assert_eq!(values(&new), values(&lab));
    }
    let has_expired = |now| fate(&new.reader, &new.settings, "db-1", false, now).is_some();
    assert!(!has_expired(DAY_MS + 99_000) && has_expired(DAY_MS + 100_000));
    assert!(
        plan_leave(&new.reader, &new.settings, "db-1", "run")
            .unwrap()
            .result
    );
    assert!(warning(&new.reader, DAY_MS).is_none());

    new.node("db-1", "192.168.0.1");
    let numbers = |lab: &mut Lab| {
        lab.apply(&[
            workload("twin", &[("app", "web")]),
            service("next", &[("app", "web")], &[]),
        ]);
        let records = PREFIXES
            .iter()
            .flat_map(|prefix| lab.reader.list(prefix.as_bytes()));
        Vec::from_iter(records.map(|kv| allocations(&kv.key, &kv.value)))
    };
    assert_eq!(numbers(&mut new), numbers(&mut lab));
}

#[test]
fn an_older_store_revives_no_vm_and_no_token_and_keeps_other_programs_keys() {
    let mut lab = with_token();
    join(&mut lab, "db-1", "192.168.0.1");
    let kept = [
        "/registry/a",
        "cilium/state/identities/v1/value/a",
        "cilium/cache/nodes/v1/c2/n1",
    ];
    for key in kept {
        lab.reader.put(key, "");
    }
    let mut survivor = lab.reader.clone();
    join(&mut lab, "db-2", "192.168.0.2");
    let plan = plan_revoke_machine(&lab.reader, &lab.settings, "db-1").unwrap();
    commit(&mut lab.reader, plan);
    restore(&mut survivor, &select(&lab.reader), &Stamp::default());
    assert!(is_cut_off(&survivor, "db-1", "db-1") && !is_cut_off(&survivor, "db-2", "db-2"));
    assert!(survivor.get(&crate::keys::node("c1", "db-1")).is_none());
    assert_eq!(tokens(&survivor)[0].1.uses_left, 0);
    assert!(
        kept.iter()
            .all(|key| survivor.get(key.as_bytes()).is_some())
    );
}

#[test]
fn a_new_store_awaits_the_controller_and_then_nodes_pods_and_vms() {
    let mut old = with_token();
    join(&mut old, "db-1", "192.168.0.9");
    // Only a VM whose records the copy lacks is awaited.
    join(&mut old, "db-2", "192.168.0.8");
    old.reader.delete(&crate::keys::node("c1", "db-2"));
    assert_eq!(Recovery::read(&old.reader, 1), Recovery::Unknown);
    old.reader.put(APPLIED_KEY, "1");
    let mut lab = Lab::new();
    restore(&mut lab.reader, &select(&old.reader), &Stamp::default());
    assert_eq!(Recovery::read(&lab.reader, 2), Recovery::AwaitsController);
    assert_eq!(awaited_nodes(&lab.reader, 2), None);

    let publish = |lab: &mut Lab| {
        let nodes = awaited_nodes(&lab.reader, 2).unwrap();
        let txn = plan_awaited(&lab.reader, 2, nodes.clone());
        apply(&mut lab.reader, &txn);
        Vec::from_iter(nodes)
    };
    let pod = |name: &str| {
        with(
            &workload(name, &[("app", "web")]),
            "/spec/node",
            "n1".into(),
        )
    };
    lab.apply(&[pod("web")]);
    lab.reader.put(APPLIED_KEY, "2 n1 n2");
    assert_eq!(publish(&mut lab), ["db-2", "n1", "n2"]);
    for (node, address) in [("n1", "192.168.0.1"), ("n2", "192.168.0.2")] {
        lab.node(node, address);
        lab.connect(node);
    }
    assert_eq!(publish(&mut lab), ["db-2", "n1"]);
    let block = pod_cidrs(&lab.reader, "n1").unwrap().v4.unwrap();
    lab.endpoint("n1", "web", &block.iter().nth(9).unwrap().to_string());
    assert_eq!(publish(&mut lab), ["db-2"]);
    assert_eq!(Recovery::read(&lab.reader, 2), Recovery::AwaitsNodes);

    let plan = plan_revoke_machine(&lab.reader, &lab.settings, "db-2").unwrap();
    commit(&mut lab.reader, plan);
    lab.apply(&[pod("later")]);
    publish(&mut lab);
    assert_eq!(Recovery::read(&lab.reader, 2), Recovery::Complete);
    lab.apply(&[workload("anywhere", &[("app", "web")])]);
    assert_eq!(awaited_nodes(&lab.reader, 2), None);
}

#[test]
fn a_restore_that_is_cut_off_begins_again() {
    let records = Records::from_iter(
        (0..3_000).map(|number| (format!("clustermesh.io/alloc/x/{number}"), String::new())),
    );
    let (copy, mut reader) = (stamp(&mut MapReader::new(), 1, None), MapReader::new());
    let verdict =
        |reader: &MapReader| Position::read(reader, &writer(2)).judge(&copy, false, false);
    let steps = steps(&reader, &records, &copy);
    assert_eq!(steps.len(), 3);
    for step in steps {
        assert_eq!(verdict(&reader), Verdict::Restore);
        apply(&mut reader, &step);
    }
    assert_eq!(
        (verdict(&reader), select(&reader)),
        (Verdict::Write, records)
    );
}

#[test]
fn a_newer_copy_wins_except_against_a_running_store_or_an_operators_choice() {
    use Verdict::{Restore, Superseded, Write};
    let copy = Stamp {
        writer: Writer {
            generation: 5,
            ..writer(1)
        },
        sequence: 9,
        revision: 9,
        unix_ms: 0,
    };
    let earlier = Writer {
        generation: 4,
        ..writer(2)
    };
    let renamed = Writer {
        cluster: "c2-2".to_owned(),
        ..writer(2)
    };
    for (case, own, has_written, is_backup, is_chosen, expected) in [
        (
            "backup, new cluster",
            earlier.clone(),
            false,
            true,
            false,
            Restore,
        ),
        (
            "backup, running cluster",
            writer(2),
            true,
            true,
            false,
            Write,
        ),
        ("stalled founder", earlier, false, false, false, Superseded),
        ("replaced group", writer(2), true, false, true, Superseded),
        ("rolled-back disk", writer(1), true, false, true, Restore),
        ("operator's snapshot", writer(2), false, false, true, Write),
        ("renamed cluster", renamed, false, false, false, Write),
    ] {
        let position = Position {
            has_written,
            ..Position::read(&MapReader::new(), &own)
        };
        assert_eq!(
            position.judge(&copy, is_backup, is_chosen),
            expected,
            "{case}"
        );
    }
}

proptest! {
    /// Groups begin from any earlier state of any group, the old ones keep running, and writes to Kubernetes fail.
    #[test]
    fn the_copy_never_loses_a_change(events in prop::collection::vec((0..4_u8, any::<usize>()), 0..80)) {
        let (mut groups, mut disks) = (vec![MapReader::new()], vec![MapReader::new()]);
        let (mut head, mut copied) = (None::<Stamp>, Records::new());
        for (number, (event, choice)) in events.into_iter().enumerate() {
            if event == 0 {
                groups.push(disks[choice % disks.len()].clone());
                continue;
            }
            let place = choice % groups.len();
            let (store, id) = (&mut groups[place], place as u64 + 1);
            let position = Position::read(store, &writer(id));
            if position.has_written {
                store.put(format!("clustermesh.io/alloc/revoked/{number}"), "");
            }
            match head.as_ref().map(|copy| (position.judge(copy, false, false), copy)) {
                Some((Verdict::Superseded, copy)) => prop_assert_ne!(copy.writer.store_id, id),
                Some((Verdict::Restore, copy)) => restore(store, &copied, copy),
                Some((Verdict::Write, _)) | None => {
                    let (records, next) = (select(store), stamp(store, id, head.as_ref()));
                    prop_assert!(copied.keys().all(|key| records.contains_key(key)));
                    if event != 1 {
                        (head, copied) = (Some(next), records);
                        apply(store, &position.plan_written());
                    }
                }
            }
            disks.push(store.clone());
        }
    }
}
