//! Members of groups replace each other, and nobody else.

use proptest::prelude::*;

use super::*;
use crate::claims::{ClaimError, plan_hello_from};
use crate::test_support::hello;
use crate::trust::{Kind, Roster, Seen, plan_forget, plan_orders, plan_seen};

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
    take_step(lab, "old", is_silent, now)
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

/// The fleet after `old` was silent for an hour.
fn with_removed_member() -> Lab {
    let mut lab = fleet();
    lose_session(&mut lab, "old");
    lab.now_unix_ms += HOUR_MS - 1;
    assert_eq!(step(&mut lab, true), None);
    lab.now_unix_ms += 1;
    assert_eq!(step(&mut lab, false), Some(Fate::Suspected));
    assert_eq!(step(&mut lab, true), Some(Fate::Removed));
    assert_eq!(step(&mut lab, true), None);
    lab
}

#[test]
fn a_silent_member_loses_its_addresses_and_returns_by_its_key_within_a_week() {
    let mut lab = with_removed_member();
    assert!(lab.reader.get(&keys::node("c1", "old")).is_none());
    assert_eq!(pod_cidrs(&lab.reader, "old").unwrap().v4, None);
    lab.now_unix_ms += 7 * DAY_MS - 1;
    assert_eq!(step(&mut lab, true), None);
    let now = lab.now_unix_ms;
    // After a forced rotation in the past, only a key on record may return.
    let seen = Seen {
        key_id: "k1".to_owned(),
        ..Seen::default()
    };
    let plan = plan_seen(&lab.reader, &[(Kind::Node, "old".to_owned(), seen)]);
    commit(&mut lab.reader, plan);
    let plan = plan_orders(&lab.reader, |orders| {
        _ = orders.barred.insert("ca".to_owned())
    });
    commit(&mut lab.reader, plan);
    let plan = plan_forget(&lab.reader, &Roster::default(), now, 100);
    commit(&mut lab.reader, plan);
    let back = |key, now| plan_return(&lab.reader, "old", key, now, i64::MAX, now).is_ok();
    assert!(back("k1", now) && !back("k2", now));
    let too_late = fate(&lab.reader, &lab.settings, "old", true, now + 1);
    assert!(matches!(too_late, Some(Fate::Expired { .. })));

    lab.node("old", ADDRESS);
    assert!(!is_removed(&lab.reader, "old"));
    lab.connect("old");
    lab.now_unix_ms += 400 * DAY_MS;
    assert_eq!(step(&mut lab, true), None);
    assert!(!is_cut_off(&lab.reader, "old", "k1"));
    lose_session(&mut lab, "old");
    assert_eq!(step(&mut lab, true), None);
}

#[test]
fn a_removed_member_ends_with_a_successor_or_the_last_token_of_its_group() {
    let mut lab = with_removed_member();
    assert!(!attempt(&mut lab, "next", true));
    assert_eq!(step(&mut lab, false), Some(Fate::Replaced));
    assert!(attempt(&mut lab, "next", true));

    let mut lab = with_removed_member();
    for (id, is_last) in [("web", false), ("next", true)] {
        let plan = plan_revoke_token(&lab.reader, id).unwrap();
        commit(&mut lab.reader, plan);
        step(&mut lab, false);
        assert_eq!(is_cut_off(&lab.reader, "old", "k1"), is_last);
    }
    create(&mut lab, "later", "shop", "web");
    let refusal = EnrolmentError::KeyRevoked("old".to_owned());
    assert_eq!(join(&mut lab, &by("later", "old", "k1")), Err(refusal));
}

#[test]
fn only_five_thousand_members_stay_removed() {
    let (mut lab, mut agenda) = (with_removed_member(), Agenda::default());
    let mut later = machine(&lab.reader, "old").unwrap();
    later.removed_unix_ms += 1;
    for number in 0..5_000 {
        let key = machine_key(&format!("later-{number}"));
        lab.reader.put(key, write(&later));
    }
    for expected in [vec!["old"], vec![]] {
        agenda.note(&lab.reader, None);
        agenda.due(&lab.reader, &lab.settings, lab.now_unix_ms);
        assert_eq!(agenda.surplus(), expected);
        let plan = plan_revoke_removed(&lab.reader, &lab.settings, "old").unwrap();
        commit(&mut lab.reader, plan);
    }
}

proptest! {
    #[test]
    fn the_agenda_finds_what_a_look_at_all_machines_finds(
        events in prop::collection::vec((0..7_u8, 0..4_u32, any::<bool>()), 1..40),
    ) {
        let (mut lab, mut agenda) = (fleet(), Agenda::default());
        join(&mut lab, &asked("plain", "k3")).unwrap();
        agenda.note(&lab.reader, None);
        for (event, size, choice) in events {
            let before = lab.reader.list(b"c");
            let (node, now) = (if choice { "old" } else { "plain" }, lab.now_unix_ms);
            match event {
                0 => lab.connect(node),
                1 => lose_session(&mut lab, node),
                2 => {
                    let plan = plan_await_name(&lab.reader, node, now);
                    commit(&mut lab.reader, plan);
                }
                3 => lab.reader.delete(&token_key(if choice { "web" } else { "next" })),
                4 => _ = take_step(&mut lab, node, size > 0, now),
                _ => lab.now_unix_ms += 20_000 * 32_i64.pow(size),
            }
            let after = lab.reader.list(b"c");
            let changed = before.iter().chain(&after).filter(|kv| before.contains(kv) != after.contains(kv));
            agenda.note(&lab.reader, Some(changed.map(|kv| kv.key.clone()).collect()));
            let mut expected = Vec::from_iter(machines(&lab.reader).into_iter().map(|(name, _)| name));
            expected.retain(|name| fate(&lab.reader, &lab.settings, name, true, lab.now_unix_ms).is_some());
            prop_assert_eq!(agenda.due(&lab.reader, &lab.settings, lab.now_unix_ms), expected);
        }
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
