use clustermesh_api::manifest::tracing::{Hook, Section, Target};
use clustermesh_ebpf_runtime::point::EXEC;
use clustermesh_ebpf_runtime::table::PLANES;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::policy::Test;

/// The tests of a selector, and whether it kills.
type Rule = (Vec<Test>, bool);

pub(crate) const KILL_ALL: Rule = (Vec::new(), true);

pub(crate) fn policy(namespace: &str, name: &str, hooks: Vec<Vec<Rule>>) -> Policy {
    let mut policy = Policy {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        ..Policy::default()
    };
    for (hook, rules) in hooks.into_iter().enumerate() {
        let (tests, kills): (_, Vec<bool>) = rules.into_iter().unzip();
        let selector = |kills| Selector {
            signal: u8::from(kills) * Selector::SIGKILL,
            posts: true,
            ..Selector::default()
        };
        policy.sites.push(Site {
            point: EXEC,
            hook,
            tests,
            acting: vec![Some(0); kills.len()],
            shown: Vec::new(),
        });
        policy.hooks.push(Hook {
            name: "sys_execve".to_owned(),
            section: Section::Kprobe,
            target: Target::Syscall("execve".to_owned()),
            at_return: false,
            is_optional: false,
            misfits: Vec::new(),
            arguments: Vec::new(),
            message: String::new(),
            tags: Vec::new(),
            selectors: kills.into_iter().map(selector).collect(),
        });
    }
    policy
}

/// Two letters make values often prefixes of each other.
fn text(least: usize) -> impl Strategy<Value = String> {
    vec(select(vec!['/', 'a']), least..4).prop_map(String::from_iter)
}

/// The offsets 0 and 1 stand for two texts, and 2 for a number.
fn rule() -> impl Strategy<Value = Rule> {
    let tests = select(vec![
        TextMatch::Equal,
        TextMatch::Prefix,
        TextMatch::Postfix,
    ]);
    let texts = (0..2u32, tests, vec(text(1), 1..4))
        .prop_map(|(offset, test, texts)| (offset, Values::Texts(test, texts)));
    let range = (240..280u128, 240..280u128).prop_map(|(first, last)| first..=last);
    let ranges = vec(range, 1..3).prop_map(|ranges| (2, Values::Ranges(ranges)));
    let test =
        (prop_oneof![texts, ranges], any::<bool>()).prop_map(|((offset, values), is_negated)| {
            Test {
                fetch: Fetch {
                    offset,
                    ..Fetch::default()
                },
                is_negated,
                values,
            }
        });
    let test = test.boxed();
    (
        prop_oneof![4 => vec(test.clone(), 0..3), 1 => vec(test, PLANES)],
        any::<bool>(),
    )
}

fn holds(test: &Test, paths: &[String], number: u128) -> bool {
    let path = || &paths[test.fetch.offset as usize];
    let matches = match &test.values {
        Values::Texts(how, texts) => texts.iter().any(|value| match how {
            TextMatch::Equal => path() == value,
            TextMatch::Prefix => path().starts_with(value),
            TextMatch::Postfix => path().ends_with(value),
        }),
        Values::Ranges(ranges) => ranges.iter().any(|range| range.contains(&number)),
        Values::Mask(_) => unreachable!(),
    };
    matches != test.is_negated
}

proptest! {
    #[test]
    fn the_tables_choose_the_first_matching_selector_of_each_hook(
        policies in vec((vec(vec(rule(), 1..6), 1..4), any::<bool>()), 1..16),
        paths in vec(text(0), 2),
        number in 240..280u128,
    ) {
        let policies = policies.into_iter().enumerate().map(|(number, (hooks, is_monitored))| {
            Arc::new(Policy { is_monitored, ..policy("", &number.to_string(), hooks) })
        });
        let plan = Plan::new(policies.collect());
        let (table, entries) = plan.entries(EXEC);
        let mut hits = Hits::default();
        for (index, fetch) in (0u8..).zip(&table.fetches) {
            let passes = [(TextMatch::Equal, table.compared), (TextMatch::Postfix, table.reversed)];
            for (test, _) in passes.into_iter().filter(|(_, wanted)| wanted >> index & 1 == 1) {
                let value = match paths.get(fetch.offset as usize) {
                    Some(path) => Values::Texts(test, vec![path.clone()]),
                    None => Values::Ranges(std::iter::once(number..=number).collect()),
                };
                let key = plan.keys(EXEC, index, &value)[0];
                let found = entries.iter().filter(|(prefix, _)| prefix.covers(&key));
                if let Some((_, longest)) = found.max_by_key(|(prefix, _)| prefix.bits) {
                    add(&mut hits, longest);
                }
            }
        }
        let (mut expected, mut kills) = ([0; WORDS], false);
        for (first, policy, site) in plan.sites(EXEC) {
            if let Some(place) = site.tests.iter().position(|all| all.iter().all(|of| holds(of, &paths, number))) {
                expected[(first + place) / 64] |= 1u64 << ((first + place) % 64);
                kills |= policy.hooks[site.hook].selectors[place].enforces() && !policy.is_monitored;
            }
        }
        let matched: Selectors = std::array::from_fn(|word| table.first_matches(&hits, word));
        prop_assert_eq!(matched, expected);
        let mut actions = table.actions.iter().enumerate();
        prop_assert_eq!(actions.any(|(bit, of)| matched[bit / 64] >> (bit % 64) & 1 == 1 && of.signal != 0), kills);
    }
}

#[test]
fn a_namespace_cannot_displace_a_policy_of_the_cluster() {
    let large = |namespace, name| Arc::new(policy(namespace, name, vec![vec![KILL_ALL; 64]]));
    let mut policies = Vec::from(["a", "b", "c", "d"].map(|name| large("shop", name)));
    policies.push(large("", "z"));
    let plan = Plan::new(policies.clone());
    assert_eq!(plan.left_out, [large("shop", "d")]);
    policies.reverse();
    assert_eq!(Plan::new(policies).id, plan.id);
    assert_eq!(Plan::new(Vec::new()).id, 0);
}
