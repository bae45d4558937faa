//! Shows conditions. All commands use this form, and judge nothing themselves.

use clustermesh_conditions::causes::{Group, grouped};
use clustermesh_conditions::list::turns;
use clustermesh_conditions::{Condition, Conditions, Severity, Verdict};
use clustermesh_process::clock::unix_ms;
use clustermesh_rpc::v1::MeshStatusResponse;

use crate::output::printable;

/// Limit of the entries that people are shown. JSON has the whole list.
const SHOWN_MAX: usize = 32;
/// Limit of the consequences that one entry shows.
const CONSEQUENCES_SHOWN_MAX: usize = 8;

/// The server's list.
pub fn of_server(status: &MeshStatusResponse) -> Conditions {
    status.conditions.clone().unwrap_or_default()
}

/// Such as `n1, n2: service shop/cart (map-full): no room`.
pub fn line(entry: &Condition) -> String {
    let subject = Condition {
        cause: String::new(),
        ..entry.clone()
    }
    .to_string();
    let subject = subject.trim_end_matches(": ");
    let text = format!("{subject} ({}): {}", entry.code, entry.cause);
    printable(text.trim_start())
}

/// Such as `FAILING: 1 critical, 2 warnings`.
pub fn verdict_line(entries: &[Condition]) -> String {
    let entries = Vec::from_iter(grouped(entries).into_iter().map(|group| group.first));
    let raised = |severity| {
        let is_counted = |entry: &&Condition| !entry.pending && entry.severity() == severity;
        entries.iter().filter(is_counted).count()
    };
    let pending = entries.iter().filter(|entry| entry.pending).count();
    let mut parts = Vec::new();
    for (count, noun, plural) in [
        (raised(Severity::Critical), "critical", ""),
        (raised(Severity::Error), "error", "s"),
        (raised(Severity::Warning), "warning", "s"),
        (pending, "pending", ""),
    ] {
        let ending = if count == 1 { "" } else { plural };
        parts.extend((count > 0).then(|| format!("{count} {noun}{ending}")));
    }
    match Verdict::of(&entries) {
        Verdict::Ok => "OK: no problem is known\n".to_owned(),
        verdict => format!("{}: {}\n", verdict.name().to_uppercase(), parts.join(", ")),
    }
}

/// One line for each consequence of a cause.
pub fn consequence_lines(group: &Group) -> Vec<String> {
    let mut all = group
        .consequences()
        .map(|entry| match entry.remedy.as_str() {
            "" => format!("Related: {}", line(&entry)),
            remedy => format!("Related: {}; {}", line(&entry), printable(remedy)),
        });
    let mut lines = Vec::from_iter(all.by_ref().take(CONSEQUENCES_SHOWN_MAX));
    lines.extend(rest(all.count() as u64));
    lines
}

fn rest(omitted: u64) -> Option<String> {
    (omitted > 0).then(|| format!("{omitted} more: see `clustermesh status -o json`"))
}

/// One entry for each cause: the cause, then age and remedy, then its consequences.
pub fn to_text(list: &Conditions) -> String {
    let groups = grouped(&list.entries);
    let entries = Vec::from_iter(groups.iter().map(Group::summary));
    let (turns, mut shown) = (turns(&entries), Vec::from_iter(0..entries.len()));
    shown.sort_by_key(|place| turns[*place]);
    shown.truncate(SHOWN_MAX);
    shown.sort_unstable();
    let omitted = list
        .omitted
        .saturating_add((entries.len() - shown.len()) as u64);
    let mut text = String::new();
    for place in shown {
        let entry = &entries[place];
        let severity = match entry.pending {
            true => "pending",
            false => entry.severity().name(),
        };
        let (age, remedy) = (age(entry), printable(&entry.remedy));
        text += &format!("  {severity:8}  {}\n", line(entry));
        text += &format!("  {age:8}  Remedy: {remedy}\n");
        for consequence in consequence_lines(&groups[place]) {
            text += &format!("            {consequence}\n");
        }
    }
    text + &rest(omitted).map_or_else(String::new, |rest| format!("  {rest}\n"))
}

fn age(entry: &Condition) -> String {
    let Ok(since @ 1..) = u64::try_from(entry.since_unix_ms) else {
        return String::new();
    };
    match unix_ms().saturating_sub(since) / 1_000 {
        seconds @ ..120 => format!("for {seconds}s"),
        seconds @ ..7_200 => format!("for {}m", seconds / 60),
        seconds @ ..172_800 => format!("for {}h", seconds / 3_600),
        seconds => format!("for {}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_conditions::catalogue::mesh::{EVACUATED, PEER_CUT_OFF, SERVICE_STRANDED};

    use super::*;

    #[test]
    fn only_an_empty_list_is_ok() {
        let (fault, warning) = (PEER_CUT_OFF.raise("", ""), EVACUATED.raise("", ""));
        let pending = |entry: &Condition| Condition {
            pending: true,
            ..entry.clone()
        };
        for (entries, expected) in [
            (vec![], "OK: no problem is known\n"),
            (vec![pending(&warning)], "UNKNOWN: 1 pending\n"),
            (
                vec![warning.clone(), EVACUATED.raise("", "another cause")],
                "WARNING: 2 warnings\n",
            ),
            (
                vec![warning.clone(), pending(&fault)],
                "UNKNOWN: 1 warning, 1 pending\n",
            ),
            (
                vec![warning.clone(), fault.clone()],
                "FAILING: 1 critical, 1 warning\n",
            ),
        ] {
            assert_eq!(verdict_line(&entries), expected);
        }
    }

    #[test]
    fn a_long_list_is_cut_and_the_worst_comes_first() {
        let mut entries =
            Vec::from_iter((0..100).map(|length| EVACUATED.raise("cluster c", "x".repeat(length))));
        entries.push(SERVICE_STRANDED.raise("service shop/web", "no answer"));
        entries.push(PEER_CUT_OFF.raise("peer b", "no packet passes"));
        let text = to_text(&entries.into());
        let first = "  critical  peer b (peer-cut-off): no packet passes\n";
        assert!(
            text.starts_with(first) && text.contains("69 more"),
            "{text}"
        );
        assert!(
            text.contains("Related: service shop/web (service-stranded): no answer\n"),
            "{text}"
        );
    }
}
