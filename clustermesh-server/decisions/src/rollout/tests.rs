use proptest::prelude::*;

use super::*;

/// How a machine answers its order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Works,
    Fails,
    Silent,
    Forbids,
    Off,
}

fn offer(sha256: &str) -> Offer {
    Offer::from([("x86_64".to_owned(), sha256.to_owned())])
}

fn asked(rollout: u64, batch_size: u32) -> UpgradeMachinesRequest {
    UpgradeMachinesRequest {
        rollout,
        batch_size,
        names: Vec::new(),
    }
}

fn members(kinds: &[Kind]) -> BTreeMap<String, Member> {
    let member = |kind: Kind| Member {
        is_connected: kind != Kind::Off,
        program: Some(Program {
            architecture: "x86_64".to_owned(),
            sha256: "old".to_owned(),
            refusal: if kind == Kind::Forbids { "no" } else { "" }.to_owned(),
            ..Program::default()
        }),
    };
    let numbered = kinds.iter().enumerate();
    numbered
        .map(|(number, kind)| (number.to_string(), member(*kind)))
        .collect()
}

fn kinds() -> impl Strategy<Value = Vec<Kind>> {
    let kind = prop_oneof![
        20 => Just(Kind::Works),
        1 => Just(Kind::Fails),
        1 => Just(Kind::Silent),
        3 => Just(Kind::Forbids),
        3 => Just(Kind::Off),
    ];
    prop::collection::vec(kind, 0..12)
}

proptest! {
    #[test]
    fn batches_are_bounded_and_none_follows_a_failure(kinds in kinds(), size in 1..5_u32, paces in any::<u64>()) {
        let (mut members, mut batch) = (members(&kinds), Batch::default());
        let (mut ordered, mut last) = (BTreeSet::<usize>::new(), None);
        let is_bad = |number: &usize| matches!(kinds[*number], Kind::Fails | Kind::Silent);
        for round in 0..1_000_u32 {
            let before = batch.clone();
            let now_unix_ms = i64::from(round) * 5_000;
            let answer = step(&mut batch, &members, &asked(7, size), &offer("new"), now_unix_ms).unwrap();
            if batch != before {
                for number in &ordered {
                    let program = members[&number.to_string()].program.as_ref();
                    prop_assert_eq!(standing(program, &offer("new")), Standing::Current);
                }
                let limit = if ordered.is_empty() { 1 } else { size as usize };
                prop_assert!(batch.machines.len() <= limit);
                ordered.extend(batch.machines.iter().map(|name| name.parse::<usize>().unwrap()));
            }
            if answer.batch.is_empty() || !answer.failures.is_empty() {
                last = Some(answer);
                break;
            }
            for name in &answer.batch {
                let number: usize = name.parse().unwrap();
                let program = members.get_mut(name).unwrap().program.as_mut().unwrap();
                match kinds[number] {
                    _ if (paces | 1).rotate_left(round) & (1 << number) == 0 => {}
                    Kind::Works | Kind::Fails if !program.on_trial => (program.sha256, program.on_trial) = ("new".to_owned(), true),
                    Kind::Works => program.on_trial = false,
                    Kind::Fails => {
                        (program.sha256, program.on_trial) = ("old".to_owned(), false);
                        (program.failure, program.failed_rollout) = ("ended".to_owned(), 7);
                    }
                    _ => {}
                }
            }
        }
        let last = last.unwrap();
        let count = |wanted: Kind| kinds.iter().filter(|kind| **kind == wanted).count();
        prop_assert!(ordered.iter().all(|number| kinds[*number] == Kind::Works || is_bad(number)));
        prop_assert_eq!(last.failures.is_empty(), count(Kind::Fails) + count(Kind::Silent) == 0);
        prop_assert_eq!(last.skipped.len(), count(Kind::Forbids) + count(Kind::Off));
        prop_assert!(!last.failures.is_empty() || last.current as usize == count(Kind::Works));
    }
}

#[test]
fn a_second_command_waits_for_the_batch_and_leaves_a_failed_machine_for_last() {
    let (mut members, mut batch) = (members(&[Kind::Works; 3]), Batch::default());
    let mut take = |members: &BTreeMap<String, Member>, rollout, sha256: &str| {
        let answer = step(&mut batch, members, &asked(rollout, 2), &offer(sha256), 0);
        answer.map(|answer| (answer.batch, batch.rollout))
    };
    let first = vec!["0".to_owned()];
    assert_eq!(take(&members, 1, "new"), Ok((first.clone(), 1)));
    assert_eq!(take(&members, 1, "newer"), Err(RolloutError::OfferChanged));
    assert_eq!(take(&members, 2, "new"), Ok((first, 1)));
    let program = members.get_mut("0").unwrap().program.as_mut().unwrap();
    (program.failure, program.failed_rollout) = ("ended".to_owned(), 1);
    assert_eq!(take(&members, 1, "new"), Ok((Vec::new(), 1)));
    assert_eq!(take(&members, 2, "new"), Ok((vec!["1".to_owned()], 2)));
    // A first machine that leaves has proven nothing.
    members.remove("1");
    assert_eq!(take(&members, 2, "new"), Ok((vec!["2".to_owned()], 2)));
}

#[test]
fn a_machine_that_joins_under_an_ordered_name_gets_no_order() {
    let mut store = crate::reader::MapReader::new();
    let mut batch = Batch::default();
    step(
        &mut batch,
        &members(&[Kind::Works]),
        &asked(1, 1),
        &offer("new"),
        5_000,
    )
    .unwrap();
    store.put(BATCH_KEY, serde_json::to_vec(&batch).unwrap());
    for (joined_unix_ms, has_order) in [(4_000, true), (6_000, false)] {
        let record = serde_json::json!({
            "namespace": "shop", "token": "t", "keySha256": "k", "joinedUnixMs": joined_unix_ms, "certificateExpiresUnixMs": 9_000,
        });
        store.put(crate::members::machine_key("0"), record.to_string());
        assert_eq!(
            Batch::in_force(&store, 7_000).order("0").is_some(),
            has_order
        );
    }
}
