//! Founders that decide at the same time, and founders that lie.

use super::*;

const FOUNDERS: [&str; 3] = ["a", "b", "c"];
/// The clusters about which founders decide.
const SUBJECTS: [&str; 3] = ["x", "y", "z"];
/// The group of all that founder `b` decides after it was ousted.
const LATE: &str = "late";

#[derive(Clone, Debug)]
enum Step {
    /// A founder, a kind of decision, and its subject.
    Decide(usize, usize, usize),
    /// Member `m` reports its next CA to this founder.
    Rotate(usize),
    /// A cluster hears an earlier message of a founder; 0 is the latest.
    Hear(usize, usize, usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (0..3_usize, 0..5_usize, 0..3_usize).prop_map(|(by, kind, about)| Step::Decide(by, kind, about)),
        1 => (0..3_usize).prop_map(Step::Rotate),
        6 => (0..5_usize, 0..3_usize, 0..3_usize).prop_map(|(to, from, age)| Step::Hear(to, from, age)),
    ];
    prop::collection::vec(step, 0..20)
}

struct World {
    /// The founders, then the members `m` and `n`.
    all: [Membership; 5],
    sent: [Vec<Message>; 3],
    /// The name and number of each removal by `a` or `c`.
    removed: BTreeSet<(&'static str, u32)>,
    card: Card,
    is_b_ousted: bool,
    now: i64,
}

impl World {
    fn new() -> Self {
        let all = mesh(["a", "b", "c", "m", "n"], 3);
        Self {
            sent: [0, 1, 2].map(|founder| vec![all[founder].message()]),
            all,
            removed: BTreeSet::new(),
            card: newcomer("m", "m").card,
            is_b_ousted: false,
            now: NOW,
        }
    }

    fn decide(&mut self, by: usize, kind: usize, about: usize) {
        let (founder, name) = (&mut self.all[by], SUBJECTS[about]);
        let is_late = self.is_b_ousted && by == 1;
        let group = if is_late { LATE } else { FOUNDERS[by] };
        // Clocks tie now and then.
        self.now += i64::from(about == 0);
        let edit = match kind {
            0 => {
                let ca = format!("{group}-{}", self.sent[by].len());
                return drop(founder.admit(&newcomer(name, &ca), group, false));
            }
            1 => set([name, "m", "n"][about], Some(group), None),
            2 => Edit::Link(groups(group, "prod")),
            3 => Edit::Unlink(groups(FOUNDERS[about], "prod")),
            _ => remove(name),
        };
        if founder.edit(&edit, self.now).is_ok() && kind == 4 && by != 1 {
            self.removed
                .insert((name, founder.next_incarnation(name) - 1));
        }
    }

    fn report(&mut self, to: usize) {
        let version = u32::try_from(self.card.bundle.len()).unwrap();
        _ = self.all[to].report("m", (version, &self.card), succeeds);
    }

    fn run(&mut self, steps: Vec<Step>) {
        for step in steps {
            match step {
                Step::Decide(by, kind, about) => self.decide(by, kind, about),
                Step::Rotate(to) => {
                    self.card.bundle.push('+');
                    self.report(to);
                }
                Step::Hear(to, from, age) if to != from => {
                    let sent = &self.sent[from];
                    self.all[to].hear(&sent[sent.len().saturating_sub(age + 1)]);
                }
                Step::Hear(..) => {}
            }
            self.note_messages();
        }
    }

    fn note_messages(&mut self) {
        for (sent, founder) in self.sent.iter_mut().zip(&self.all) {
            if sent.last().is_none_or(|last| last.2 != founder.claims) {
                sent.push(founder.message());
            }
        }
    }

    /// Returns the roster on which all members agree.
    fn settle(&mut self) -> Roster {
        gossip(&mut self.all);
        self.report(0);
        gossip(&mut self.all);
        let roster = self.all[0].roster();
        for member in &self.all {
            if roster.member(&member.name).is_some() {
                // Only those who have heard of an ousted founder's removals keep them.
                let (mut own, mut agreed) = (member.roster(), roster.clone());
                for name in SUBJECTS {
                    if self.is_b_ousted && own.members.get(name).is_some_and(|x| x.is_removed) {
                        own.members.remove(name);
                        agreed.members.remove(name);
                    }
                }
                assert_eq!(own, agreed, "{}", member.name);
            }
        }
        for (name, number) in &self.removed {
            assert!(roster.has_ended(name, *number), "{name} {number}");
        }
        assert_eq!(roster.members["m"].bundle, self.card.bundle);
        roster
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn any_order_of_merges_converges_and_a_removal_wins(steps in steps()) {
        let mut world = World::new();
        world.run(steps);
        let roster = world.settle();
        let last = world.all[2].admit(&newcomer("last", "ca"), "prod", false).unwrap();
        let mut seen = last.roster();
        seen.members.remove("last");
        prop_assert_eq!(seen, roster);
    }

    #[test]
    fn an_ousted_founders_earlier_claims_stay_and_its_later_ones_lapse(
        (before, after) in (steps(), steps()),
        is_removal in any::<bool>(),
    ) {
        let mut world = World::new();
        world.run(before);
        let mut expected = world.all[0].roster();
        let ousting = if is_removal { remove("b") } else { set("b", None, Some(false)) };
        world.all[0].edit(&ousting, world.now).unwrap();
        world.note_messages();
        let mut kept = world.all[0].roster();
        for roster in [&mut expected, &mut kept] {
            roster.members.remove("b");
        }
        prop_assert_eq!(kept, expected);

        world.is_b_ousted = true;
        world.run(after);
        let roster = world.settle();
        prop_assert_eq!(world.all[0].founders(), "ac");
        prop_assert!(roster.present().all(|(_, member)| member.group != LATE), "{:?}", roster);
        prop_assert!(roster.links.iter().all(|(one, other)| one != LATE && other != LATE), "{:?}", roster);
    }

    /// The liar claims anything about `x`, in any founder's name, and then ousts the others.
    #[test]
    fn no_claim_gives_a_known_incarnation_a_foreign_ca(
        lies in prop::collection::vec((0..4_usize, any::<u32>(), 0..3_usize), 1..6),
        ousts in any::<bool>(),
    ) {
        let [honest, mut liar, mut member, x] = mesh(["a", "b", "m", "x"], 2);
        let forged = newcomer("x", "forged");
        for (kind, version, voucher) in lies {
            let card = Fact::Card { version, card: forged.card.clone() };
            let claims = match kind {
                0 => forged.admission(1 + version % 2, "prod", false).unwrap(),
                _ => vec![Claim::member("x", &x.incarnation, card)],
            };
            let path = Path::from_iter(["a", "b"].get(voucher).map(|name| ((*name).to_owned(), 1)));
            for claim in &claims {
                liar.claims.add(claim, path.clone());
            }
            member.hear(&liar.message());
        }
        if ousts {
            liar.claims.add(&Claim::member("a", &honest.incarnation, Fact::Removed), Path::new());
            member.hear(&liar.message());
        } else {
            let mut honest = honest;
            honest.edit(&remove("b"), NOW).unwrap();
            member.hear(&honest.message());
            // A member that the liar has replaced stays out.
            let (mut own, mut agreed) = (member.roster(), honest.roster());
            if own.has_ended("x", 1) {
                own.members.remove("x");
                agreed.members.remove("x");
            }
            prop_assert_eq!(own, agreed);
        }
        let entry = member.roster().members["x"].clone();
        prop_assert!(entry.is_removed || entry.incarnation != x.incarnation || entry.bundle == "x", "{:?}", entry);
    }
}

#[test]
fn a_member_corrects_a_false_card_and_a_foreign_ca_is_refused() {
    let [mut honest, mut liar, mut member, x] = mesh(["a", "b", "m", "x"], 2);
    let (version, card) = (7, newcomer("x", "forged").card);
    let refused = honest.report("x", (version, &card), succeeds);
    assert_eq!(refused, Err(RosterError::ForeignCa("x".to_owned())));
    let lie = Claim::member("x", &x.incarnation, Fact::Card { version, card });
    liar.claims.add(&lie, Path::new());
    honest.hear(&liar.message());
    member.hear(&honest.message());
    assert_eq!(
        (member.bundle_of("x"), member.disputed()),
        ("x".to_owned(), vec!["x".to_owned()])
    );

    honest
        .report("x", (0, &newcomer("x", "x+").card), succeeds)
        .unwrap();
    member.hear(&honest.message());
    assert_eq!(
        (member.bundle_of("x"), member.disputed()),
        ("x+".to_owned(), Vec::new())
    );
}

#[test]
fn a_member_that_an_ousting_has_dropped_returns_only_with_its_own_ca() {
    let [mut honest, mut liar, mut member] = mesh(["a", "b", "m"], 2);
    honest.admit(&newcomer("x", "x"), "prod", false).unwrap();
    member.hear(&honest.message());
    liar.edit(&remove("a"), NOW).unwrap();
    member.hear(&liar.message());
    assert!(!member.roster().members.contains_key("x"));
    let mut forged = newcomer("x", "x");
    forged.card.bundle = "forged".to_owned();
    liar.admit(&forged, "prod", false).unwrap();
    member.hear(&liar.message());
    assert_eq!(member.bundle_of("x"), "x");
}

#[test]
fn a_removal_outlasts_the_loss_of_the_only_founder_that_knew_of_it() {
    let [mut lost, mut spare, mut member, _] = mesh(["a", "b", "m", "x"], 2);
    lost.edit(&remove("x"), NOW).unwrap();
    member.hear(&lost.message());
    spare.edit(&remove("a"), NOW).unwrap();
    assert!(member.hear(&spare.message()));
    assert!(spare.roster().member("x").is_some());
    assert!(member.roster().has_ended("x", 1) && member.roster().has_ended("a", 1));
    assert_eq!(member.missing_in(&spare.claims), ["x was removed"]);
    spare.edit(&remove("x"), NOW).unwrap();
    assert_eq!(member.missing_in(&spare.claims), Vec::<String>::new());
}

#[test]
fn a_member_names_what_a_restored_founder_has_lost_until_that_is_repeated() {
    let [mut founder, mut member, _] = mesh(["a", "m", "x"], 1);
    let mut restored = founder.clone();
    founder.edit(&remove("x"), NOW).unwrap();
    founder.admit(&newcomer("y", "y"), "prod", false).unwrap();
    founder.edit(&set("m", Some("test"), None), NOW).unwrap();
    member.hear(&founder.message());
    member.hear(&restored.message());
    let lost = ["m is in group test", "x was removed", "y has joined"];
    assert_eq!(member.missing_in(&restored.claims), lost);

    restored.edit(&remove("x"), NOW).unwrap();
    restored.admit(&newcomer("y", "y"), "prod", false).unwrap();
    restored.edit(&set("m", Some("test"), None), NOW).unwrap();
    assert_eq!(member.missing_in(&restored.claims), Vec::<String>::new());
}

#[test]
fn a_restored_founder_repeats_a_demotion_and_a_departure_from_a_group() {
    let [mut founder, _, mut member] = mesh(["a", "x", "m"], 2);
    let mut restored = founder.clone();
    let mut store = MapReader::default();
    let mut draft = Draft::new(&store);
    crate::removals::ensure_secret(&mut draft, 1);
    let txn = draft.into_txn();
    crate::test_support::commit(&mut store, Plan { txn, result: () });
    founder.edit(&set("m", Some("test"), None), NOW).unwrap();
    founder.edit(&set("x", None, Some(false)), NOW).unwrap();
    let mut later = Draft::new(&store);
    restored.note_removals(&founder, &mut later);
    let is_lost = |removed: Removed<'_>| {
        let mut draft = Draft::new(&store);
        removed.note(&mut draft);
        crate::removals::lost(&later, &crate::removals::receipts(&draft)).is_empty()
    };

    let repeated = std::iter::from_fn(|| restored.repeat_removal(&is_lost).unwrap());
    assert_eq!(repeated.take(9).count(), 2);
    assert_eq!(restored.founders(), "a");
    let groups = |of: &Membership| ["m", "x"].map(|name| of.roster().members[name].group.clone());
    assert_eq!(groups(&restored), ["moved-m", "prod"]);
    member.hear(&founder.message());
    member.hear(&restored.message());
    assert_eq!(groups(&member), ["test", "prod"]);
}

#[test]
fn a_founder_neither_outbids_its_demotion_nor_leaves_a_successor() {
    let [mut honest, mut liar, mut member] = mesh(["a", "b", "m"], 2);
    honest.edit(&set("b", None, Some(false)), NOW).unwrap();
    let mut puppet = liar.admit(&newcomer("p", "p"), "prod", true).unwrap();
    puppet.admit(&newcomer("q", "q"), "prod", false).unwrap();
    let forever = Fact::Founder {
        version: u32::MAX,
        is_demoted: false,
    };
    liar.claims
        .add(&Claim::member("b", &liar.incarnation, forever), Path::new());
    assert!(member.hear(&liar.message()) && member.hear(&puppet.message()));
    assert!(member.roster().member("q").is_some());

    member.hear(&honest.message());
    assert_eq!(member.roster(), honest.roster());
    assert!(!member.hear(&liar.message()) && !member.hear(&puppet.message()));
}

#[test]
fn an_absent_member_follows_the_founders_from_hand_to_hand() {
    let [mut founder, mut absent] = mesh(["f0", "m"], 1);
    let mut former = Vec::new();
    for name in ["f1", "f2", "f3", "f4"] {
        let mut next = founder.admit(&newcomer(name, name), "prod", true).unwrap();
        next.edit(&set(&founder.name, None, Some(false)), NOW)
            .unwrap();
        founder.hear(&next.message());
        former.push(std::mem::replace(&mut founder, next));
    }
    for demoted in former.iter().chain([&founder]) {
        assert!(absent.hear(&demoted.message()), "{}", demoted.name);
    }
    assert_eq!(absent.roster(), founder.roster());
    assert_eq!(absent.founders(), "f4");
}

#[test]
fn a_founder_that_is_rebuilt_under_its_name_does_not_revive_the_old_ones_claims() {
    let [mut honest, mut old, mut third] = mesh(["a", "b", "c"], 3);
    let new = honest
        .admit(&newcomer("b", "rebuilt"), "prod", true)
        .unwrap();
    old.admit(&newcomer("x", "x"), LATE, false).unwrap();
    third.hear(&old.message());
    honest.hear(&third.message());
    let mut all = [honest, third, new];
    gossip(&mut all);
    for member in &mut all {
        assert!(!member.hear(&old.message()));
        assert_eq!(member.founders(), "abc");
        assert_eq!(member.roster().member("x"), None);
    }
}
