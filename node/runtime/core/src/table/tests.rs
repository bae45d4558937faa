use clustermesh_api::manifest::{ExecArgument, ExecCondition};
use clustermesh_ebpf_runtime::first_matches;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

const SUBJECTS: [ExecSubject; 3] = [
    ExecSubject::File,
    ExecSubject::Filename,
    ExecSubject::Caller,
];

pub(crate) fn policy(namespace: &str, name: &str, hooks: Vec<Vec<ExecSelector>>) -> Policy {
    let hook = |selectors| ExecHook {
        name: "security_bprm_check".to_owned(),
        is_lsm: false,
        sees_scripts: true,
        arguments: vec![(ExecArgument::Binprm, String::new())],
        message: String::new(),
        tags: Vec::new(),
        selectors,
    };
    Policy {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        is_monitored: false,
        hooks: hooks.into_iter().map(hook).collect(),
    }
}

pub(crate) const KILL_ALL: ExecSelector = ExecSelector {
    conditions: Vec::new(),
    kills: true,
    posts: true,
};

/// Two letters make values often prefixes of each other.
fn text(least: usize) -> impl Strategy<Value = String> {
    vec(select(vec!['/', 'a']), least..4).prop_map(String::from_iter)
}

fn selector() -> impl Strategy<Value = ExecSelector> {
    let tests = vec![TextMatch::Equal, TextMatch::Prefix, TextMatch::Postfix];
    let parts = (
        select(SUBJECTS.to_vec()),
        select(tests),
        any::<bool>(),
        vec(text(1), 1..4),
    );
    let condition = parts.prop_map(|(subject, test, is_negated, values)| ExecCondition {
        subject,
        test,
        is_negated,
        values,
    });
    let condition = condition.boxed();
    let conditions = prop_oneof![4 => vec(condition.clone(), 0..3), 1 => vec(condition, PLANES)];
    (conditions, any::<bool>()).prop_map(|(conditions, kills)| ExecSelector {
        conditions,
        kills,
        posts: true,
    })
}

fn holds(condition: &ExecCondition, paths: &[String]) -> bool {
    let path = &paths[condition.subject as usize];
    let matches = |value: &String| match condition.test {
        TextMatch::Equal => path == value,
        TextMatch::Prefix => path.starts_with(value),
        TextMatch::Postfix => path.ends_with(value),
    };
    condition.values.iter().any(matches) != condition.is_negated
}

proptest! {
    #[test]
    fn the_tables_choose_the_first_matching_selector_of_each_hook(
        policies in vec((vec(vec(selector(), 1..6), 1..4), any::<bool>()), 1..16),
        paths in vec(text(0), 3),
    ) {
        let policies = policies.into_iter().enumerate().map(|(number, (hooks, is_monitored))| {
            Arc::new(Policy { is_monitored, ..policy("", &number.to_string(), hooks) })
        });
        let plan = Plan::new(policies.collect());
        let (table, entries) = plan.entries();
        let mut hits = Hits::default();
        for (subject, path) in SUBJECTS.into_iter().zip(&paths) {
            for test in [TextMatch::Equal, TextMatch::Postfix] {
                let key = plan.key(subject, test, path.as_bytes());
                let found = entries.iter().filter(|(prefix, _)| key.starts_with(prefix));
                if let Some((_, longest)) = found.max_by_key(|(prefix, _)| prefix.len()) {
                    add(&mut hits, longest);
                }
            }
        }
        let matched = first_matches(&table, &hits);
        let expected = Vec::from_iter(plan.hooks().filter_map(|(_, policy, hook)| {
            let mut selectors = hook.selectors.iter();
            let first = selectors.find(|of| of.conditions.iter().all(|c| holds(c, &paths)));
            Some((policy, hook, first?))
        }));
        let kills = expected.iter().any(|(policy, _, of)| of.kills && !policy.is_monitored);
        prop_assert_eq!(matched.iter().zip(table[KILLS]).any(|(word, row)| word & row != 0), kills);
        prop_assert_eq!(Vec::from_iter(plan.selected(matched)), expected);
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
