use std::collections::BTreeMap;

use clustermesh_api::manifest::StoredWorkload;

use super::*;
use crate::enrolment::plan_revoke_machine;
use crate::keys;
use crate::test_support::is_cut_off;
use crate::test_support::{Lab, commit};

const HOUR_MS: i64 = 3_600_000;

/// The hash of a key, which begins with this digit.
fn key(digit: char) -> String {
    digit.to_string().repeat(KEY_LETTERS)
}

fn asking(node: &str, digit: char, from: &str) -> Asking {
    Asking {
        node: node.to_owned(),
        key_sha256: key(digit),
        from: from.parse().unwrap(),
        certificate_expires_unix_ms: 1_000_000 + 24 * HOUR_MS,
        requests_max: 30,
        away_ms_max: HOUR_MS,
    }
}

fn ask(lab: &mut Lab, asked: &Asking) -> Result<Option<String>, EnrolmentError> {
    let plan = plan_ask(&lab.reader, &lab.settings, asked, lab.now_unix_ms)?;
    Ok(commit(&mut lab.reader, plan))
}

fn approve(lab: &mut Lab, node: &str, key: &str) -> Result<String, EnrolmentError> {
    let asked = Approving {
        node: node.to_owned(),
        key: key.to_owned(),
        grant: Grant {
            namespace: "shop".to_owned(),
            labels: BTreeMap::from([("app".to_owned(), "db".to_owned())]),
            forget_after_seconds: 60,
        },
        expires_unix_ms: lab.now_unix_ms + HOUR_MS,
    };
    let plan = plan_approve(&lab.reader, &lab.settings, &asked, lab.now_unix_ms)?;
    Ok(commit(&mut lab.reader, plan))
}

#[test]
fn a_machine_waits_for_its_operator_and_gets_the_operators_labels() {
    let mut lab = Lab::new();
    let db = asking("db-1", 'a', "192.0.2.1");
    assert_eq!(ask(&mut lab, &db), Ok(None));
    assert_eq!(ask(&mut lab, &db), Ok(None));
    assert_eq!(requests(&lab.reader).len(), 1);
    assert!(is_waiting(&lab.reader, "db-1", &key('a'), lab.now_unix_ms));
    assert_eq!(approve(&mut lab, "db-1", ""), Ok(key('a')));
    assert!(!is_waiting(&lab.reader, "db-1", &key('a'), lab.now_unix_ms));

    // The approval is for one key.
    let thief = asking("db-1", 'b', "192.0.2.2");
    assert_eq!(ask(&mut lab, &thief), Ok(None));
    assert_eq!(ask(&mut lab, &db), Ok(Some("shop".to_owned())));
    let stored = lab.reader.get(&keys::workload("shop", "db-1")).unwrap();
    let stored = StoredWorkload::decode(&stored.value).unwrap();
    assert_eq!(stored.object.metadata.labels["app"], "db");
    assert_eq!(
        machine(&lab.reader, "db-1").unwrap().forget_after_seconds,
        60
    );
    assert!(approvals(&lab.reader).is_empty());
    // The answer was lost.
    assert_eq!(ask(&mut lab, &db), Ok(Some("shop".to_owned())));
    assert_eq!(ask(&mut lab, &thief), Ok(None));
    assert!(is_cut_off(&lab.reader, "db-1", &key('b')));
    let error = approve(&mut lab, "db-1", "").unwrap_err();
    assert!(matches!(error, EnrolmentError::NameTaken { .. }), "{error}");
}

#[test]
fn of_several_machines_with_one_name_the_operator_names_the_key() {
    let mut lab = Lab::new();
    for digit in ['a', 'b'] {
        ask(&mut lab, &asking("db-1", digit, "192.0.2.1")).unwrap();
    }
    let error = approve(&mut lab, "db-1", "").unwrap_err();
    assert!(error.to_string().starts_with("2 machines"), "{error}");
    let error = approve(&mut lab, "db-1", "bbb").unwrap_err();
    assert!(matches!(error, EnrolmentError::Invalid(_)), "{error}");
    assert_eq!(
        approve(&mut lab, "db-1", &key('b')[..KEY_LETTERS_MIN]),
        Ok(key('b'))
    );
    let error = approve(&mut lab, "db-2", "").unwrap_err();
    assert_eq!(error, EnrolmentError::NoRequest("db-2".to_owned()));
}

#[test]
fn a_machine_that_was_approved_beforehand_is_in_at_once_and_in_time_only() {
    let mut lab = Lab::new();
    for (node, digit) in [("db-1", 'a'), ("db-2", 'b')] {
        approve(&mut lab, node, &key(digit)).unwrap();
    }
    let closed = |node, digit| Asking {
        requests_max: 0,
        ..asking(node, digit, "192.0.2.1")
    };
    assert_eq!(
        ask(&mut lab, &closed("db-1", 'a')),
        Ok(Some("shop".to_owned()))
    );
    let error = ask(&mut lab, &closed("db-2", 'c')).unwrap_err();
    assert!(matches!(error, EnrolmentError::Limit(_)), "{error}");
    lab.now_unix_ms += HOUR_MS;
    assert!(ask(&mut lab, &closed("db-2", 'b')).is_err());

    // A revoked key stays revoked, whatever is approved.
    let plan = plan_revoke_machine(&lab.reader, &lab.settings, "db-1").unwrap();
    commit(&mut lab.reader, plan);
    let revoked = EnrolmentError::Revoked("db-1".to_owned());
    assert_eq!(approve(&mut lab, "db-1", &key('a')), Err(revoked.clone()));
    assert_eq!(ask(&mut lab, &closed("db-1", 'a')), Err(revoked));
    approve(&mut lab, "db-1", &key('d')).unwrap();
    assert!(ask(&mut lab, &closed("db-1", 'd')).unwrap().is_some());
}

#[test]
fn a_member_that_was_away_for_too_long_is_approved_anew() {
    let mut lab = Lab::new();
    let db = asking("db-1", 'a', "192.0.2.1");
    approve(&mut lab, "db-1", &key('a')).unwrap();
    assert!(ask(&mut lab, &db).unwrap().is_some());
    lab.now_unix_ms += 26 * HOUR_MS;
    assert_eq!(ask(&mut lab, &db), Ok(None));
    assert_eq!(approve(&mut lab, "db-1", ""), Ok(key('a')));
    assert_eq!(ask(&mut lab, &db), Ok(Some("shop".to_owned())));
}

#[test]
fn a_refused_machine_hears_it_until_the_refusal_is_forgotten_or_taken_back() {
    let mut lab = Lab::new();
    let deny = |lab: &mut Lab| {
        let plan = plan_deny(&lab.reader, "db-1", "", lab.now_unix_ms)?;
        commit(&mut lab.reader, plan);
        Ok::<_, EnrolmentError>(())
    };
    assert!(deny(&mut lab).is_err());
    let db = asking("db-1", 'a', "192.0.2.1");
    ask(&mut lab, &db).unwrap();
    deny(&mut lab).unwrap();
    let denied = EnrolmentError::Denied("db-1".to_owned());
    assert_eq!(ask(&mut lab, &db), Err(denied.clone()));
    lab.now_unix_ms += REQUEST_KEPT_MS;
    assert_eq!(ask(&mut lab, &db), Ok(None));

    approve(&mut lab, "db-1", "").unwrap();
    deny(&mut lab).unwrap();
    assert_eq!(ask(&mut lab, &db), Ok(None));
    deny(&mut lab).unwrap();
    assert_eq!(ask(&mut lab, &db), Err(denied));
    approve(&mut lab, "db-1", &key('a')).unwrap();
    assert!(ask(&mut lab, &db).unwrap().is_some());
}

#[test]
fn requests_are_bounded_for_each_network_and_for_all() {
    let mut lab = Lab::new();
    let from = |count: usize, network: usize| {
        (0..count).map(move |n| {
            let from = format!("2001:db8:0:{network}::{n:x}");
            asking(&format!("m-{network}-{n}"), 'a', &from)
        })
    };
    for asked in from(REQUESTS_OF_ONE_NETWORK_MAX, 1) {
        assert_eq!(ask(&mut lab, &asked), Ok(None));
    }
    let full = ask(&mut lab, &asking("one-more", 'a', "2001:db8:0:1::ffff"));
    assert!(matches!(full, Err(EnrolmentError::Limit(_))), "{full:?}");
    // A refused one makes room in its network, too.
    let plan = plan_deny(&lab.reader, "m-1-0", "", lab.now_unix_ms).unwrap();
    commit(&mut lab.reader, plan);
    assert_eq!(
        ask(&mut lab, &asking("one-more", 'a', "2001:db8:0:1::ffff")),
        Ok(None)
    );
    // The last one takes the room of the refused one.
    for asked in from(10, 2) {
        assert_eq!(ask(&mut lab, &asked), Ok(None));
    }
    let other = asking("other", 'a', "192.0.2.1");
    assert!(matches!(
        ask(&mut lab, &other),
        Err(EnrolmentError::Limit(_))
    ));
    let plan = plan_deny(&lab.reader, "m-2-3", "", lab.now_unix_ms).unwrap();
    commit(&mut lab.reader, plan);
    assert_eq!(ask(&mut lab, &other), Ok(None));
    assert_eq!(requests(&lab.reader).len(), 30);
}
