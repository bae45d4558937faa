//! Members of groups replace each other, and nobody else.

use proptest::prelude::*;

use super::*;
use crate::claims::{ClaimError, plan_hello_from};
use crate::test_support::hello;

const ADDRESS: &str = "192.0.2.7";
const DAY_MS: i64 = 24 * HOUR_MS;

fn key(text: &str) -> LineKey {
    LineKey {
        certificate: text.to_owned(),
        private_key: String::new(),
    }
}

/// Returns the certificate that the new line pins. A fresh one is called as the token.
fn create(lab: &mut Lab, id: &str, namespace: &str, group: &str) -> String {
    let record = TokenRecord {
        namespace: namespace.to_owned(),
        expires_unix_ms: GROUP_EXPIRES_UNIX_MS,
        forget_after_seconds: GROUP_FORGET_AFTER_SECONDS,
        group: Some(Group {
            name: group.to_owned(),
            counted_since_unix_ms: lab.now_unix_ms,
        }),
        ..token(3)
    };
    let plan = plan_create_group(&lab.reader, id, &record, &key(id), lab.now_unix_ms).unwrap();
    commit(&mut lab.reader, plan).certificate
}

fn by(token: &str, node: &str, key: &str) -> Redemption {
    Redemption {
        token: token.to_owned(),
        ..asked(node, key)
    }
}

fn lose_session(lab: &mut Lab, node: &str) {
    let now = lab.now_unix_ms;
    let plan = plan_session(&lab.reader, node, SessionState::Stale, "run", 15, now);
    commit(&mut lab.reader, plan);
}

/// The member `old` of the group `web`, with a session. `t1` is an ordinary token.
fn fleet() -> Lab {
    let mut lab = lab(9);
    for (id, namespace, group) in [
        ("web", "shop", "web"),
        ("next", "shop", "web"),
        ("db", "shop", "db"),
        ("foreign", "other", "web"),
    ] {
        create(&mut lab, id, namespace, group);
    }
    join(&mut lab, &by("web", "old", "k1")).unwrap();
    lab.node("old", ADDRESS);
    lab.connect("old");
    lab
}

fn step(lab: &mut Lab, is_silent: bool) -> Option<Fate> {
    let now = lab.now_unix_ms;
    let absence = Absence {
        is_silent,
        is_of_whole_group: absent_members(&lab.reader, now).contains(&("old".to_owned(), true)),
    };
    let plan = plan_fate(&lab.reader, &lab.settings, "old", absence, now).unwrap();
    commit(&mut lab.reader, plan)
}

/// One attempt of a successor for the name or the address of `old`, as the server handles it.
fn attempt(lab: &mut Lab, token: &str, wants_name: bool) -> bool {
    let now = lab.now_unix_ms;
    if wants_name {
        let joined = join(lab, &by(token, "old", "k2"));
        if let Err(EnrolmentError::Predecessor(holder)) = &joined {
            let plan = plan_await_name(&lab.reader, holder, now);
            commit(&mut lab.reader, plan);
        }
        return joined.is_ok();
    }
    join(lab, &by(token, "new", "k2")).unwrap();
    let (hello, seen) = (hello("new", ADDRESS), ADDRESS.parse().ok());
    match plan_hello_from(&lab.reader, &lab.settings, &hello, seen) {
        Err(ClaimError::UnderlayTaken { holder, .. }) => {
            let plan = plan_await_address(&lab.reader, "new", &holder, now);
            commit(&mut lab.reader, plan);
            false
        }
        planned => planned.is_ok(),
    }
}

proptest! {
    #[test]
    fn only_its_own_group_replaces_a_member_and_only_a_silent_one_without_a_session(
        token in prop::sample::select(vec!["web", "next", "db", "foreign", "t1"]),
        wants_name: bool,
        has_session: bool,
        is_silent: bool,
    ) {
        let mut lab = fleet();
        if !has_session {
            lose_session(&mut lab, "old");
        }
        prop_assert_eq!(step(&mut lab, is_silent), None);
        prop_assert!(!attempt(&mut lab, token, wants_name));
        step(&mut lab, is_silent);
        let is_replaced = ["web", "next"].contains(&token) && !has_session && is_silent;
        prop_assert_eq!(attempt(&mut lab, token, wants_name), is_replaced);
        prop_assert_eq!(is_cut_off(&lab.reader, "old", "k1"), is_replaced);
    }
}

#[test]
fn a_group_takes_nothing_from_an_ordinary_machine() {
    for wants_name in [true, false] {
        let mut lab = lab(9);
        create(&mut lab, "web", "shop", "web");
        join(&mut lab, &asked("old", "k1")).unwrap();
        lab.node("old", ADDRESS);
        lab.connect("old");
        lose_session(&mut lab, "old");
        for token in ["web", "t1"] {
            assert!(!attempt(&mut lab, token, wants_name));
            assert_eq!(step(&mut lab, true), None);
        }
    }
}

#[test]
fn a_member_is_suspect_only_while_its_successor_waits() {
    let mut lab = fleet();
    lose_session(&mut lab, "old");
    attempt(&mut lab, "web", true);
    assert_eq!(step(&mut lab, false), Some(Fate::Suspected));
    assert_eq!(repair(&mut lab), [""; 0], "a repair keeps the mark");
    assert_eq!(step(&mut lab, false), None);
    lab.now_unix_ms += 60_000;
    assert_eq!(step(&mut lab, true), Some(Fate::Cleared));
    assert_eq!(step(&mut lab, true), None);
}

#[test]
fn a_machine_has_a_minute_for_its_first_session() {
    let mut lab = lab(9);
    create(&mut lab, "web", "shop", "web");
    join(&mut lab, &by("web", "old", "k1")).unwrap();
    for expected in [None, Some(Fate::Replaced)] {
        assert!(!attempt(&mut lab, "web", true));
        assert_eq!(step(&mut lab, false), expected);
        lab.now_unix_ms += 60_000;
    }
}

#[test]
fn an_overdue_member_goes_only_once_it_is_silent_and_returns_with_another_key() {
    let mut lab = fleet();
    lose_session(&mut lab, "old");
    join(&mut lab, &by("next", "other", "other")).unwrap();
    lab.connect("other");
    lab.now_unix_ms += HOUR_MS;
    assert_eq!(machines_to_forget(&lab.reader, lab.now_unix_ms), []);
    assert_eq!(step(&mut lab, false), Some(Fate::Suspected));
    assert_eq!(step(&mut lab, true), Some(Fate::Forgotten));
    let refusal = EnrolmentError::KeyRevoked("old".to_owned());
    assert_eq!(join(&mut lab, &by("web", "old", "k1")), Err(refusal));
    let mut later = lab.reader.clone();
    let plan = plan_forget_revoked(&later, lab.now_unix_ms + 3 * DAY_MS);
    commit(&mut later, plan);
    assert_eq!(machine(&later, "old"), None);
    join(&mut lab, &by("web", "old", "k2")).unwrap();
}

#[test]
fn a_group_that_is_cut_off_as_a_whole_has_a_day_and_time_to_return() {
    for (returns, patience_ms) in [(false, 22 * HOUR_MS), (true, 120_000)] {
        let mut lab = fleet();
        lose_session(&mut lab, "old");
        lab.now_unix_ms += 2 * HOUR_MS;
        if returns {
            join(&mut lab, &by("web", "first", "first")).unwrap();
            let now = lab.now_unix_ms;
            let plan = plan_session(
                &lab.reader,
                "first",
                SessionState::Connected,
                "run",
                15,
                now,
            );
            commit(&mut lab.reader, plan);
        }
        lab.now_unix_ms += patience_ms - 1;
        assert_eq!(step(&mut lab, true), None);
        lab.now_unix_ms += 1;
        assert_eq!(step(&mut lab, true), Some(Fate::Forgotten));
    }
}

#[test]
fn a_grant_lasts_for_years_with_a_daily_limit() {
    let mut lab = fleet();
    for day in [1, 2, 4_000] {
        lab.now_unix_ms += day * DAY_MS;
        for number in 0..4 {
            let name = format!("vm-{day}-{number}");
            let joined = join(&mut lab, &by("web", &name, &name));
            assert_eq!(joined.is_ok(), number < 3, "{name}: {joined:?}");
        }
    }
}

#[test]
fn the_pinned_key_stays_while_a_line_needs_it_and_ends_with_a_forced_rotation() {
    let mut lab = lab(1);
    assert_eq!(create(&mut lab, "a", "shop", "web"), "a");
    assert_eq!(create(&mut lab, "b", "shop", "db"), "a");
    for id in ["a", "b"] {
        let plan = plan_revoke_token(&lab.reader, id).unwrap();
        commit(&mut lab.reader, plan);
    }
    assert_eq!(create(&mut lab, "c", "shop", "web"), "c");
    let mut draft = Draft::new(&lab.reader);
    revoke_tokens_and_approvals(&mut draft);
    assert!(line_key(&draft).is_none() && tokens(&draft).is_empty());
}
