//! Lists of conditions: their limits, their merge, and their JSON.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::catalogue::{kind_of, reported_kind};
use crate::{Condition, Conditions};

/// Limit of all texts in one node's report. Thousands of nodes may have the same conditions, and replicas exchange them all.
pub const REPORT_BYTES_MAX: usize = 8 << 10;
/// Limit of all texts in a daemon's own list.
pub const LIST_BYTES_MAX: usize = 256 << 10;
/// Limit of one text.
const TEXT_BYTES_MAX: usize = 1_024;
/// Each entry counts as at least this large, which limits their number.
const ENTRY_BYTES_MIN: usize = 128;
/// Nodes that one entry names.
pub const NODES_NAMED_MAX: usize = 5;
/// Callers that one entry keeps.
const CALLERS_MAX: usize = 16;
/// With more causes for one code and object, they probably differ only in each node's addresses. The rarer ones
/// then share one entry.
const CAUSES_MAX: usize = 8;

/// Keeps the conditions that fit into `bytes_max`, the worst first. The codes take turns, so that a frequent one hides no other.
#[must_use]
pub fn bounded(list: Conditions, bytes_max: usize) -> Conditions {
    let total = list.omitted.saturating_add(list.entries.len() as u64);
    let mut entries = list.entries;
    entries.sort_by_key(|entry| (entry.pending, Reverse(entry.severity)));
    let mut queue = Vec::from_iter(
        turns(&entries)
            .into_iter()
            .zip(entries.into_iter().enumerate()),
    );
    queue.sort_by_key(|(turn, ..)| *turn);
    let (mut kept, mut bytes) = (BTreeMap::new(), 0);
    for (_, (place, mut entry)) in queue {
        let texts = [&mut entry.object, &mut entry.cause, &mut entry.remedy];
        bytes += ENTRY_BYTES_MIN.max(texts.map(clean).iter().sum());
        if bytes > bytes_max {
            break;
        }
        entry.callers.truncate(CALLERS_MAX);
        entry.callers.shrink_to_fit();
        kept.insert(place, entry);
    }
    Conditions {
        omitted: total - kept.len() as u64,
        entries: kept.into_values().collect(),
    }
}

/// Each entry's rank among those of its code, from 1. Namespaces take turns, so that a crowded one hides no other.
#[must_use]
pub fn turns(entries: &[Condition]) -> Vec<usize> {
    let mut of_namespace = BTreeMap::<(&str, Option<&str>, bool), usize>::new();
    let mut order = Vec::new();
    for (place, entry) in entries.iter().enumerate() {
        let namespace = entry.object.split_once('/').map(|(namespace, _)| namespace);
        let count = of_namespace
            .entry((entry.code.as_str(), namespace, entry.pending))
            .or_default();
        *count += 1;
        order.push((entry.pending, *count, place));
    }
    order.sort_unstable();
    let (mut of_code, mut ranks) = (BTreeMap::<&str, usize>::new(), vec![0; entries.len()]);
    for (_, _, place) in order {
        let count = of_code.entry(entries[place].code.as_str()).or_default();
        *count += 1;
        ranks[place] = *count;
    }
    ranks
}

/// Texts of nodes and peers end up in logs and terminals. Returns the new length.
fn clean(text: &mut String) -> usize {
    *text = text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ");
    text.len()
}

/// Takes a node's report. The node chooses neither labels of metrics nor severities, and speaks for no other node.
#[must_use]
pub fn accepted(mut report: Conditions) -> Conditions {
    for entry in &mut report.entries {
        let kind = reported_kind(entry);
        entry.code = kind.code.to_owned();
        entry.set_severity(kind.severity);
        (entry.nodes, entry.nodes_total) = (Vec::new(), 0);
    }
    bounded(report, REPORT_BYTES_MAX)
}

/// Gives the nodes that have the same condition one entry.
#[must_use]
pub fn merged<'a>(reports: impl IntoIterator<Item = (&'a str, Condition)>) -> Vec<Condition> {
    let mut groups = BTreeMap::<_, BTreeMap<String, Vec<_>>>::new();
    for (node, entry) in reports {
        let key = (entry.code.clone(), entry.object.clone(), entry.pending);
        let causes = groups.entry(key).or_default();
        let same = causes.entry(entry.cause.clone()).or_default();
        same.push((node, entry));
    }
    let mut entries = Vec::new();
    for causes in groups.into_values() {
        let mut causes = Vec::from_iter(causes.into_values());
        let mut rare = Vec::new();
        if causes.len() > CAUSES_MAX {
            causes.sort_by_key(|reports| Reverse(reports.len()));
            let common = causes
                .iter()
                .take(CAUSES_MAX)
                .filter(|reports| reports.len() > 1)
                .count();
            rare = causes.split_off(common);
        }
        entries.extend(causes.into_iter().filter_map(joined));
        let count = rare.len();
        if let Some(mut entry) = joined(rare.concat()) {
            entry.cause = format!("{count} causes, such as: {}", entry.cause);
            entries.push(entry);
        }
    }
    entries
}

/// No single node chooses the remedy or the start time for the others.
fn joined(mut reports: Vec<(&str, Condition)>) -> Option<Condition> {
    reports.sort_by_key(|(node, _)| *node);
    reports.dedup_by_key(|(node, _)| *node);
    let mut first = reports.first()?.1.clone();
    if reports
        .iter()
        .any(|(_, entry)| entry.remedy != first.remedy)
    {
        first.remedy = kind_of(&first).remedy.to_owned();
    }
    let mut starts = Vec::from_iter(reports.iter().map(|(_, entry)| entry.since_unix_ms));
    starts.sort_unstable();
    let named = reports.iter().take(NODES_NAMED_MAX);
    let callers = BTreeSet::from_iter(reports.iter().flat_map(|(_, entry)| &entry.callers));
    Some(Condition {
        callers: callers.into_iter().copied().collect(),
        since_unix_ms: starts[starts.len() / 2],
        nodes: named.map(|(node, _)| (*node).to_owned()).collect(),
        nodes_total: reports.len() as u64,
        ..first
    })
}

/// The form of `-o json` in all commands. The field names are an interface.
#[must_use]
pub fn to_json(entries: &[Condition]) -> Value {
    entries.iter().map(entry_to_json).collect()
}

pub(crate) fn entry_to_json(entry: &Condition) -> Value {
    json!({
        "code": entry.code,
        "severity": entry.severity().name(),
        "object": entry.object,
        "cause": entry.cause,
        "remedy": entry.remedy,
        "sinceUnixMs": (entry.since_unix_ms != 0).then_some(entry.since_unix_ms),
        "pending": entry.pending,
        "nodes": entry.nodes,
        "nodesTotal": entry.nodes_total,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Severity;
    use crate::catalogue::agent::OTHER;

    #[test]
    fn a_crowded_namespace_hides_no_other() {
        let mut entries = vec![OTHER.raise("service aaa/idle", ""); 500];
        let outage = OTHER.raise("service shop/web", "");
        entries.push(outage.clone());
        assert_eq!(turns(&entries)[500], 2);
        assert!(
            bounded(entries.into(), REPORT_BYTES_MAX)
                .entries
                .contains(&outage)
        );
    }

    #[test]
    fn one_cause_on_4000_nodes_makes_one_entry() {
        let names = Vec::from_iter((0..4_000).map(|index| format!("n{index:04}")));
        let same = |_: &str| "no route".to_owned();
        let own = |node: &str| format!("no route from {node}");
        for cause in [same, own] {
            let names = names.iter().map(String::as_str);
            let entries = merged(names.map(|node| (node, OTHER.raise("", cause(node)))));
            assert_eq!(entries.len(), 1);
            let text = entries[0].to_string();
            assert!(text.contains("n0004 and 3995 more"), "{text}");
        }
        let two = [("a", OTHER.raise("", "x")), ("b", OTHER.raise("", "y"))];
        assert_eq!(merged(two).len(), 2);
    }

    #[test]
    fn one_node_changes_nothing_that_is_shown_for_others() {
        let honest = Condition {
            since_unix_ms: 9,
            ..OTHER.raise("", "no route")
        };
        let odd = Condition {
            since_unix_ms: 1,
            ..honest.clone()
        }
        .with_remedy("run this");
        let mut reports = vec![("a", odd), ("b", honest.clone()), ("c", honest.clone())];
        reports.extend((0..20).map(|number| ("a", OTHER.raise("", number.to_string()))));
        let first = Condition {
            nodes: Vec::new(),
            nodes_total: 0,
            ..merged(reports).remove(0)
        };
        assert_eq!(first, honest);
    }

    #[test]
    fn a_node_invents_no_code_severity_or_witness() {
        let claim = Condition {
            code: "no-quorum".to_owned(),
            severity: Severity::Critical.into(),
            nodes: vec!["another".to_owned()],
            nodes_total: 9,
            ..OTHER.raise("", "a\u{1b}[2J")
        };
        assert_eq!(
            accepted(vec![claim].into()).entries,
            [OTHER.raise("", "a [2J")]
        );
    }

    proptest! {
        #[test]
        fn a_flood_is_cut_and_counted_and_hides_no_other_code(count in 0..200_usize, letters in 0..2_000_usize) {
            let mut entries = vec![OTHER.raise("x", "€".repeat(letters)); count];
            let rare = Condition { code: "rare".to_owned(), ..OTHER.raise("", "") };
            entries.push(rare.clone());
            let kept = bounded(entries.into(), REPORT_BYTES_MAX);
            prop_assert_eq!(kept.entries.last(), Some(&rare));
            prop_assert_eq!(kept.entries.len() as u64 + kept.omitted, count as u64 + 1);
            prop_assert!(kept.entries.iter().map(|entry| entry.cause.len()).sum::<usize>() <= REPORT_BYTES_MAX);
            prop_assert_eq!(&bounded(kept.clone(), REPORT_BYTES_MAX), &kept);
        }
    }
}
