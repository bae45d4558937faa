//! Policies across the loss of a store.

use clustermesh_api::manifest::PolicyType;
use proptest::prelude::*;

use super::*;
use crate::policy::{Attempt, PolicyName, PolicyTables, Room, Subject};

const FIRST: u32 = 65_537;
const APPS: u32 = 4;

fn identity(number: u32, app: u32) -> Change {
    let subject = Subject::new("shop", [("app".to_owned(), app.to_string())]);
    Change::Identity {
        identity: FIRST + number,
        subject: Some(Box::new(subject)),
    }
}

fn admits(server: u32, client: u32) -> Change {
    let select = |app: u32| format!(r#""podSelector":{{"matchLabels":{{"app":"{app}"}}}}"#);
    let json = format!(
        r#"{{{},"ingress":[{{"from":[{{{}}}]}}]}}"#,
        select(server),
        select(client)
    );
    Change::Policy {
        policy: PolicyName {
            namespace: "shop".into(),
            name: server.to_string().into(),
        },
        spec: Some(Arc::new(serde_json::from_str(&json).unwrap())),
    }
}

/// One round of an agent that has a pod of each number.
fn enforce(model: &mut Model, held: &PolicyTables) -> PolicyTables {
    let own = BTreeSet::from_iter(FIRST..FIRST + 2 * APPS);
    model.retain_policies(&own);
    let kept = model.kept_identities(&own);
    let mut wanted = model
        .policies()
        .compile(&own, Room::OF_KERNEL, &held.blocks)
        .tables;
    wanted.keep(&model.retained().valid(model.policies(), held), |own| {
        kept.contains(&own)
    });
    wanted
}

fn check(tables: &PolicyTables, apps: &HashMap<u32, u32>, rules: &HashMap<u32, u32>) {
    for (own, server) in apps {
        for (other, client) in apps {
            let attempt = Attempt {
                direction: PolicyType::Ingress,
                own: FIRST + own,
                other: FIRST + other,
                protocol: 6,
                port: 80,
            };
            let is_allowed = rules.get(server).is_none_or(|admitted| admitted == client);
            assert_eq!(
                tables.passes(&attempt, parse("10.1.0.4")),
                is_allowed,
                "{attempt:?}"
            );
        }
    }
}

proptest! {
    #[test]
    fn the_newest_version_of_each_policy_decides_however_a_new_store_numbers_the_labels(
        old in prop::collection::vec((0..APPS, 0..APPS), 0..5),
        steps in prop::collection::vec((any::<bool>(), 0..APPS, 0..APPS), 0..10),
        numbers in Just(Vec::from_iter(0..2 * APPS)).prop_shuffle(),
        breaks_off in any::<bool>(),
    ) {
        let mut apps: HashMap<u32, u32> = (0..APPS).map(|app| (app, app)).collect();
        let mut rules: HashMap<u32, u32> = old.into_iter().collect();
        let labels = (0..APPS).map(|app| identity(app, app));
        let policies = rules.iter().map(|(server, client)| admits(*server, *client));
        let mut model = listed(labels.chain(policies).collect(), Tables::default());
        let mut tables = enforce(&mut model, &PolicyTables::default());
        for _ in 0..=u8::from(breaks_off) {
            model.begin_listing();
            model.distrust_absence(0);
        }
        model.end_listing();
        tables = enforce(&mut model, &tables);
        check(&tables, &apps, &rules);
        let mut stored = HashMap::new();
        for (is_policy, app, client) in steps {
            if is_policy {
                model.apply(admits(app, client));
                rules.insert(app, client);
                stored.insert(app, client);
            } else {
                let number = numbers[app as usize];
                model.apply(identity(number, app));
                apps.insert(number, app);
            }
            tables = enforce(&mut model, &tables);
            check(&tables, &apps, &rules);
        }
        let reused = (0..APPS).filter(|number| apps[number] != *number);
        prop_assert!(reused.map(|number| FIRST + number).eq(model.retained().reused().iter().copied()));
        prop_assert_eq!(model.retained().policies().len(), rules.len() - stored.len());
        model.pass_time(ABSENCE_GRACE_MS);
        check(&enforce(&mut model, &tables), &apps, &stored);
    }
}

#[test]
fn a_cidr_group_that_the_new_store_never_names_ends_with_the_grace() {
    let group = |name: &str| {
        let json = r#"{"apiVersion":"cilium.io/v2","kind":"CiliumCIDRGroup","metadata":{"name":"g"},"spec":{"externalCIDRs":[]}}"#;
        Change::CidrGroup {
            name: name.into(),
            group: Some(serde_json::from_str(json).unwrap()),
        }
    };
    let count = |model: &mut Model| {
        model.retain_policies(&BTreeSet::new());
        model.policies().groups.len()
    };
    let mut model = listed(vec![group("a"), group("b")], Tables::default());
    assert_eq!(count(&mut model), 2);
    model.begin_listing();
    model.distrust_absence(0);
    model.end_listing();
    assert_eq!(count(&mut model), 2);
    model.apply(group("a"));
    model.pass_time(ABSENCE_GRACE_MS);
    assert_eq!(count(&mut model), 1);
}

#[test]
fn host_policies_need_a_new_store_with_the_known_policies_and_nodes() {
    let round = |model: &mut Model| {
        settle(model);
        model.retain_policies(&BTreeSet::new());
        model.has_known_policies_and_nodes()
    };
    let known = || vec![admits(0, 1), node("east", "e2", "192.0.2.2", "10.1.2.1")];
    for lost in 0..2 {
        let mut model = listed(known(), Tables::default());
        round(&mut model);
        model.begin_listing();
        model.distrust_absence(0);
        model.apply(known().remove(1 - lost));
        model.end_listing();
        assert!(!model.has_known_policies_and_nodes() && !round(&mut model));
        model.apply(known().remove(lost));
        assert!(round(&mut model));
    }
}

#[test]
fn an_address_that_a_backup_gives_to_an_ended_pod_gets_none_of_its_access() {
    let addresses = ["10.1.2.4", "10.1.2.5", "10.1.2.6"];
    let at = |place: usize, number: u32| pod("east", addresses[place], FIRST + number, "192.0.2.2");
    let records = |numbers: [u32; 3]| {
        let mut all = vec![identity(0, 0), identity(1, 1), identity(2, 0)];
        all.push(node("east", "e2", "192.0.2.2", "10.1.2.1"));
        all.extend(
            numbers
                .into_iter()
                .enumerate()
                .map(|(place, number)| at(place, number)),
        );
        all
    };
    let round = |model: &mut Model| {
        model.retain_policies(&BTreeSet::new());
        settle(model);
        addresses.map(|of| {
            model
                .actual()
                .ipcache
                .get(&host_key(parse(of)))
                .unwrap()
                .identity
        })
    };
    let mut model = listed(records([0; 3]), Tables::default());
    assert_eq!(round(&mut model), [FIRST; 3]);
    let nobody = crate::policy::IDENTITY_ORPHAN;
    for _ in 0..2 {
        model.begin_listing();
        model.distrust_absence(0);
        model = list(model, records([1, 1, 2]));
        assert_eq!(round(&mut model), [nobody, nobody, FIRST + 2]);
        assert_eq!(model.problem_counts()["address-conflict"], 2);
    }
    for number in [1, 2] {
        model.begin_listing();
        model.distrust_absence(0);
        model.observe(Observation::SameHistory);
        model = list(model, records([1, 1, number]));
        assert_eq!(round(&mut model), [nobody, nobody, FIRST + number]);
    }
    model.apply(at(0, 0));
    assert_eq!(round(&mut model), [FIRST, nobody, FIRST + 2]);
    model.pass_time(ABSENCE_GRACE_MS);
    assert_eq!(round(&mut model), [FIRST, FIRST + 1, FIRST + 2]);
    assert!(model.problems().is_empty());
}
