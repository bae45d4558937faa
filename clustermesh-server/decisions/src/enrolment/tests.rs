use clustermesh_api::keys::RecordKey;
use clustermesh_api::manifest::StoredWorkload;
use clustermesh_api::records::ClusterConfig;
use clustermesh_api::records::SessionState;

use super::*;
use crate::allocate::pod_cidrs;
use crate::claims::plan_session;
use crate::downtime::tests::beat_at;
use crate::test_support::{Lab, commit, is_cut_off, workload as pod};

mod blocks;
mod groups;
mod ownership;
mod precedence;
mod selectors;
mod wireguard;

const HOUR_MS: i64 = 3_600_000;

fn token(uses: u32) -> TokenRecord {
    TokenRecord {
        service_account: None,
        secret_sha256: "5ec1".to_owned(),
        cluster: "c1".to_owned(),
        namespace: "shop".to_owned(),
        labels: BTreeMap::from([("app".to_owned(), "db".to_owned())]),
        expires_unix_ms: 1_000_000 + HOUR_MS,
        uses,
        uses_left: uses,
        group: None,
        made_by: String::new(),
        forget_after_seconds: 0,
    }
}

fn asked(node: &str, key: &str) -> Redemption {
    Redemption {
        cluster: "c1".to_owned(),
        token: "t1".to_owned(),
        secret_sha256: "5ec1".to_owned(),
        node: node.to_owned(),
        key_sha256: key.to_owned(),
        certificate_expires_unix_ms: 1_000_000 + 24 * HOUR_MS,
    }
}

fn lab(uses: u32) -> Lab {
    let mut lab = Lab::new();
    assert_eq!(lab.settings.name, "c1");
    let plan = plan_create_token(&lab.reader, "t1", &token(uses), lab.now_unix_ms).unwrap();
    commit(&mut lab.reader, plan);
    lab
}

fn join(lab: &mut Lab, asked: &Redemption) -> Result<String, EnrolmentError> {
    let plan = plan_redeem(&lab.reader, &lab.settings, asked, lab.now_unix_ms)?;
    Ok(commit(&mut lab.reader, plan))
}

fn is_revoked(reader: &dyn Reader, node: &str) -> bool {
    machine(reader, node).unwrap().revoked
}

fn repair(lab: &mut Lab) -> Vec<String> {
    let names = Agenda::default().note(&lab.reader, None);
    let plan = plan_repair(&lab.reader, &lab.settings, &names);
    commit(&mut lab.reader, plan)
}

/// The machines whose time is over, with that time in seconds.
fn expired(lab: &Lab, now: i64) -> Vec<(String, u32)> {
    let all = machines(&lab.reader).into_iter();
    all.filter_map(
        |(node, _)| match fate(&lab.reader, &lab.settings, &node, false, now)? {
            Fate::Expired { seconds } => Some((node, seconds)),
            _ => None,
        },
    )
    .collect()
}

fn take_step(lab: &mut Lab, node: &str, is_silent: bool, now: i64) -> Option<Fate> {
    let plan = plan_fate(&lab.reader, &lab.settings, node, is_silent, now).unwrap();
    commit(&mut lab.reader, plan)
}

#[test]
fn a_token_lets_in_as_many_machines_as_it_says_and_gives_them_its_labels() {
    let mut lab = lab(2);
    assert_eq!(join(&mut lab, &asked("db-1", "k1")).unwrap(), "shop");
    let stored = lab.reader.get(&keys::workload("shop", "db-1")).unwrap();
    let stored = StoredWorkload::decode(&stored.value).unwrap();
    assert_eq!(stored.object.metadata.labels["app"], "db");
    assert!(stored.status.identity > 255);
    // The answer was lost: asking again takes no second use.
    join(&mut lab, &asked("db-1", "k1")).unwrap();
    assert_eq!(tokens(&lab.reader)[0].1.uses_left, 1);
    join(&mut lab, &asked("db-2", "k2")).unwrap();
    assert_eq!(
        join(&mut lab, &asked("db-3", "k3")),
        Err(EnrolmentError::UsedUp {
            id: "t1".to_owned(),
            uses: 2
        })
    );
    assert_eq!(machines(&lab.reader).len(), 2);
}

#[test]
fn two_machines_cannot_share_the_last_use() {
    let mut lab = lab(1);
    let plan = |node, key| plan_redeem(&lab.reader, &lab.settings, &asked(node, key), 1_000_000);
    let (first, second) = (plan("db-1", "k1").unwrap(), plan("db-2", "k2").unwrap());
    commit(&mut lab.reader, first);
    assert!(!second.txn.holds(&lab.reader));
}

#[test]
fn a_wrong_secret_reads_as_an_unknown_token() {
    let mut lab = lab(1);
    let mut wrong = asked("db-1", "k1");
    wrong.secret_sha256 = "0".to_owned();
    let guessed = join(&mut lab, &wrong);
    wrong.token = "t2".to_owned();
    assert_eq!(guessed, join(&mut lab, &wrong));
    assert_eq!(guessed, Err(EnrolmentError::UnknownToken));
}

#[test]
fn an_expired_token_and_one_of_another_cluster_say_so() {
    let mut lab = lab(1);
    let mut foreign = asked("db-1", "k1");
    foreign.cluster = "c2".to_owned();
    let error = join(&mut lab, &foreign).unwrap_err().to_string();
    assert!(error.contains("of cluster c2"), "{error}");
    lab.now_unix_ms += HOUR_MS + 5_000;
    let error = join(&mut lab, &asked("db-1", "k1"))
        .unwrap_err()
        .to_string();
    assert!(error.contains("expired 5 s ago"), "{error}");
}

#[test]
fn a_machine_takes_no_name_of_a_node_a_pod_or_another_machine() {
    let mut lab = lab(5);
    lab.node("worker-1", "192.0.2.1");
    lab.apply(&[pod("cart-0", &[("app", "cart")])]);
    join(&mut lab, &asked("db-1", "k1")).unwrap();
    for name in ["worker-1", "cart-0", "db-1"] {
        let error = join(&mut lab, &asked(name, "other")).unwrap_err();
        assert!(matches!(error, EnrolmentError::NameTaken { .. }), "{error}");
    }
    let error = join(&mut lab, &asked("Not a name", "k")).unwrap_err();
    assert!(matches!(error, EnrolmentError::Invalid(_)), "{error}");
}

#[test]
fn a_revoked_machine_loses_its_records_and_its_successor_has_another_key() {
    let mut lab = lab(5);
    join(&mut lab, &asked("db-1", "k1")).unwrap();
    lab.node("db-1", "192.0.2.7");
    let plan = plan_renew(&lab.reader, "db-1", "k1", 1_000_000 + 30 * HOUR_MS).unwrap();
    commit(&mut lab.reader, plan);
    assert!(plan_renew(&lab.reader, "db-1", "k2", i64::MAX).is_err());
    assert!(!is_cut_off(&lab.reader, "db-1", "k1"));
    let plan = plan_revoke_machine(&lab.reader, &lab.settings, "db-1").unwrap();
    commit(&mut lab.reader, plan);
    assert!(is_cut_off(&lab.reader, "db-1", "k1"));
    assert!(lab.reader.get(&keys::node("c1", "db-1")).is_none());
    assert!(lab.reader.get(&keys::workload("shop", "db-1")).is_none());
    assert!(plan_renew(&lab.reader, "db-1", "k1", i64::MAX).is_err());
    let error = join(&mut lab, &asked("db-1", "k1")).unwrap_err();
    assert_eq!(error, EnrolmentError::Revoked("db-1".to_owned()));
    join(&mut lab, &asked("db-1", "k2")).unwrap();
    assert!(is_cut_off(&lab.reader, "db-1", "k1") && !is_cut_off(&lab.reader, "db-1", "k2"));
}

#[test]
fn a_machine_that_could_not_come_back_begins_anew_with_its_key_and_another_token() {
    let mut lab = lab(1);
    join(&mut lab, &asked("db-1", "k1")).unwrap();
    lab.node("db-1", "192.0.2.7");
    let other = TokenRecord {
        namespace: "pay".to_owned(),
        ..token(2)
    };
    let plan = plan_create_token(&lab.reader, "t2", &other, lab.now_unix_ms).unwrap();
    commit(&mut lab.reader, plan);
    let anew = |key: &str| Redemption {
        token: "t2".to_owned(),
        ..asked("db-1", key)
    };
    let says = |lab: &mut Lab, state| {
        let plan = plan_session(&lab.reader, "db-1", state, "i", 5, 1);
        commit(&mut lab.reader, plan);
    };
    let taken = |outcome| matches!(outcome, Err(EnrolmentError::NameTaken { .. }));
    says(&mut lab, SessionState::Connected);
    assert!(taken(join(&mut lab, &anew("k1"))));
    says(&mut lab, SessionState::Stale);
    assert!(taken(join(&mut lab, &anew("k2"))));
    assert_eq!(join(&mut lab, &anew("k1")), Ok("pay".to_owned()));
    assert_eq!(tokens(&lab.reader)[1].1.uses_left, 1);
    // Nothing is left that others would still use.
    assert!(lab.reader.get(&keys::node("c1", "db-1")).is_none());
    assert!(lab.reader.get(&keys::workload("shop", "db-1")).is_none());
    assert!(lab.reader.get(&keys::workload("pay", "db-1")).is_some());
    assert!(!is_cut_off(&lab.reader, "db-1", "k1"));
    // The answer was lost.
    join(&mut lab, &anew("k1")).unwrap();
    assert_eq!(tokens(&lab.reader)[1].1.uses_left, 1);
}

#[test]
fn revoked_machines_are_forgotten_a_day_after_their_last_certificate() {
    let mut lab = lab(1);
    join(&mut lab, &asked("db-1", "k1")).unwrap();
    // The previous certificate lasts longer.
    let plan = plan_renew(&lab.reader, "db-1", "k1", lab.now_unix_ms + HOUR_MS).unwrap();
    commit(&mut lab.reader, plan);
    let plan = plan_revoke_machine(&lab.reader, &lab.settings, "db-1").unwrap();
    commit(&mut lab.reader, plan);
    for (later_ms, left) in [(47 * HOUR_MS, 1), (49 * HOUR_MS, 0)] {
        let now = lab.now_unix_ms + later_ms;
        take_step(&mut lab, "db-1", false, now);
        assert_eq!(machines(&lab.reader).len(), left);
    }
}

#[test]
fn a_machine_comes_back_by_its_key_alone_within_its_time() {
    let mut lab = lab(1);
    join(&mut lab, &asked("db-1", "k1")).unwrap();
    let ended = 1_000_000 + 24 * HOUR_MS;
    let back = |lab: &Lab, node: &str, key: &str, now| {
        plan_return(&lab.reader, node, key, now + HOUR_MS, 2 * HOUR_MS, now)
    };
    for (node, key, now) in [
        ("db-1", "k2", ended),
        ("db-2", "k1", ended),
        ("db-1", "k1", ended + 2 * HOUR_MS),
    ] {
        let error = back(&lab, node, key, now).unwrap_err();
        assert_eq!(error, EnrolmentError::NoWayBack(node.to_owned()));
    }
    let plan = back(&lab, "db-1", "k1", ended + HOUR_MS).unwrap();
    assert_eq!(commit(&mut lab.reader, plan), "shop");
    let known = machine(&lab.reader, "db-1").unwrap();
    assert_eq!(known.certificate_expires_unix_ms, ended + 2 * HOUR_MS);
    let plan = plan_revoke_machine(&lab.reader, &lab.settings, "db-1").unwrap();
    commit(&mut lab.reader, plan);
    assert!(back(&lab, "db-1", "k1", ended + HOUR_MS).is_err());
}

#[test]
fn a_dead_machine_is_forgotten_after_the_time_that_its_token_says() {
    let mut lab = Lab::new();
    let kept = TokenRecord {
        forget_after_seconds: 60,
        ..token(9)
    };
    for (id, token) in [("t1", &kept), ("t2", &token(9))] {
        let plan = plan_create_token(&lab.reader, id, token, 0).unwrap();
        commit(&mut lab.reader, plan);
    }
    for name in ["dead", "alive", "never-there"] {
        join(&mut lab, &asked(name, name)).unwrap();
    }
    let mut unlimited = asked("dead-too", "k");
    unlimited.token = "t2".to_owned();
    join(&mut lab, &unlimited).unwrap();
    for (node, state) in [
        ("dead", SessionState::Stale),
        ("alive", SessionState::Connected),
        ("dead-too", SessionState::Stale),
    ] {
        // A node that was never connected has no session record that could become stale.
        for state in [SessionState::Connected, state] {
            let plan = plan_session(&lab.reader, node, state, "i", 5, 1_030_000);
            commit(&mut lab.reader, plan);
        }
    }
    assert_eq!(expired(&lab, 1_059_999), []);
    assert_eq!(expired(&lab, 1_060_000), [("never-there".to_owned(), 60)]);
    assert_eq!(expired(&lab, 1_090_000).len(), 2);
    let forget = |lab: &mut Lab, node: &str| take_step(lab, node, false, 1_090_000).is_some();
    assert!(forget(&mut lab, "dead") && forget(&mut lab, "never-there"));
    assert!(!forget(&mut lab, "alive") && !forget(&mut lab, "dead-too"));
    assert!(is_revoked(&lab.reader, "dead") && !is_revoked(&lab.reader, "alive"));
    assert!(lab.reader.get(&keys::workload("shop", "dead")).is_none());
    assert_eq!(expired(&lab, 2_000_000), []);
}

#[test]
fn an_outage_of_the_servers_does_not_count_against_a_machine() {
    let mut lab = Lab::new();
    let kept = TokenRecord {
        forget_after_seconds: 3_600,
        ..token(1)
    };
    let plan = plan_create_token(&lab.reader, "t1", &kept, 0).unwrap();
    commit(&mut lab.reader, plan);
    join(&mut lab, &asked("db-1", "k1")).unwrap();
    beat_at(&mut lab.reader, [lab.now_unix_ms]);
    for minute in 0..=60 {
        let now = lab.now_unix_ms + 400 * 24 * HOUR_MS + minute * 60_000;
        let back = plan_return(&lab.reader, "db-1", "k1", now, HOUR_MS, now);
        assert_eq!(back.is_ok(), minute < 60);
        assert_eq!(expired(&lab, now).is_empty(), minute < 60);
        beat_at(&mut lab.reader, [now]);
    }
}

#[test]
fn a_short_time_to_forget_does_not_end_a_machine_whose_agent_still_starts() {
    let mut lab = Lab::new();
    let brief = TokenRecord {
        forget_after_seconds: 5,
        ..token(1)
    };
    let plan = plan_create_token(&lab.reader, "t1", &brief, 0).unwrap();
    commit(&mut lab.reader, plan);
    join(&mut lab, &asked("slow", "k")).unwrap();
    let due = |later_ms| expired(&lab, lab.now_unix_ms + later_ms);
    assert_eq!(due(59_999), []);
    assert_eq!(due(60_000), [("slow".to_owned(), 60)]);
}

#[test]
fn a_machine_that_was_let_in_and_never_came_is_forgotten_after_a_day() {
    let mut lab = lab(2);
    for name in ["killed", "late"] {
        join(&mut lab, &asked(name, name)).unwrap();
    }
    let day = 24 * HOUR_MS;
    // An agent that cannot open a session renews its certificate all the same.
    let plan = plan_renew(&lab.reader, "late", "late", lab.now_unix_ms + 2 * day).unwrap();
    commit(&mut lab.reader, plan);
    let due = |lab: &Lab, later_ms| expired(lab, lab.now_unix_ms + later_ms);
    assert_eq!(due(&lab, day - 1), []);
    assert_eq!(
        due(&lab, day),
        [("killed".to_owned(), JOINING_KEPT_SECONDS)]
    );
    assert_eq!(due(&lab, 2 * day).len(), 2);
    let now = lab.now_unix_ms + day;
    take_step(&mut lab, "killed", false, now);
    assert!(is_revoked(&lab.reader, "killed"));
}

#[test]
fn machines_get_blocks_that_kubernetes_gives_its_nodes_last() {
    let mut lab = lab(2);
    let mut blocks = Vec::new();
    for (name, address) in [
        ("db-1", "192.0.2.7"),
        ("n1", "192.0.2.1"),
        ("db-2", "192.0.2.8"),
        ("n2", "192.0.2.2"),
    ] {
        if name.starts_with("db") {
            join(&mut lab, &asked(name, name)).unwrap();
        }
        lab.node(name, address);
        let own = pod_cidrs(&lab.reader, name).unwrap();
        blocks.push(own.v4.unwrap().to_string());
        assert!(own.v6.is_some());
    }
    let expected = [
        "10.1.255.252/30",
        "10.1.0.0/24",
        "10.1.255.248/30",
        "10.1.1.0/24",
    ];
    assert_eq!(blocks, expected);
}

#[test]
fn a_copy_that_leaves_takes_nothing_from_the_original_whether_that_is_connected_or_not() {
    let mut lab = lab(1);
    join(&mut lab, &asked("db-1", "k1")).unwrap();
    let leaves = |lab: &mut Lab, instance: &str| {
        let plan = plan_leave(&lab.reader, &lab.settings, "db-1", instance).unwrap();
        commit(&mut lab.reader, plan)
    };
    for state in [SessionState::Connected, SessionState::Stale] {
        let plan = plan_session(&lab.reader, "db-1", state, "original", 5, 1);
        commit(&mut lab.reader, plan);
        assert!(!leaves(&mut lab, "copy"));
    }
    assert!(!is_revoked(&lab.reader, "db-1"));
    assert!(leaves(&mut lab, "original") && is_revoked(&lab.reader, "db-1"));
}

#[test]
fn records_of_before_are_read_and_written_as_they_were() {
    let text = r#"{"namespace":"shop","token":"t1","keySha256":"k","joinedUnixMs":1,"certificateExpiresUnixMs":2,"revoked":false}"#;
    let record: MachineRecord = serde_json::from_str(text).unwrap();
    assert_eq!(record.forget_after_seconds, 0);
    assert_eq!(serde_json::to_string(&record).unwrap(), text);
}

#[test]
fn a_token_whose_labels_no_workload_could_have_is_not_made() {
    let lab = Lab::new();
    let mut wrong = token(1);
    wrong.labels = BTreeMap::from([("app".to_owned(), "not a value!".to_owned())]);
    let error = plan_create_token(&lab.reader, "t1", &wrong, 0).unwrap_err();
    assert!(matches!(error, EnrolmentError::Invalid(_)), "{error}");
}

#[test]
fn only_a_machine_that_had_lapsed_before_the_upgrade_is_revoked() {
    const WEEK_MS: i64 = 168 * HOUR_MS;
    for (had_limit, away_ms, may_return) in [
        (false, 200 * WEEK_MS, true),
        (true, WEEK_MS - 1, true),
        (true, WEEK_MS, false),
    ] {
        let (mut lab, machine) = (lab(1), asked("db-1", "k1"));
        join(&mut lab, &machine).unwrap();
        let mut config = ClusterConfig {
            id: 1,
            ..ClusterConfig::default()
        };
        if !had_limit {
            config.set_all_changes();
        }
        let (mut store, cluster) = (Draft::new(&lab.reader), lab.settings.name.clone());
        store.put(
            keys::bytes(&RecordKey::ClusterConfig { cluster }),
            config.encode(),
        );
        let now = machine.certificate_expires_unix_ms + away_ms;
        let plan = plan_revoke_lapsed(&store, &lab.settings, now).unwrap();
        assert_eq!(plan.result.is_none(), may_return, "{had_limit} {away_ms}");
        store.absorb(plan.txn);
        let back = plan_return(&store, "db-1", "k1", now, i64::MAX, now);
        assert_eq!(back.is_ok(), may_return, "{had_limit} {away_ms}");
        let again = plan_revoke_lapsed(&store, &lab.settings, now).unwrap();
        assert_eq!(again.result, None);
    }
}
