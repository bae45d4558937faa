//! Shows conditions. All commands use this form, and judge nothing themselves.

use clustermesh_api::v1::MeshStatusResponse;
use clustermesh_conditions::list::{LIST_BYTES_MAX, bounded};
use clustermesh_conditions::{Condition, Conditions, Severity, Verdict, mesh};
use clustermesh_process::clock::unix_ms;

use crate::output::printable;

/// Limit of the texts that people are shown. JSON has the whole list.
const SHOWN_BYTES_MAX: usize = 8 << 10;

/// The server's list. Servers up to 0.2.0 have none, so the command applies the same rules to their status.
pub fn of_server(status: &MeshStatusResponse) -> Conditions {
    let told = status.conditions.clone();
    told.unwrap_or_else(|| bounded(mesh::find(status), LIST_BYTES_MAX))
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
    match Verdict::of(entries) {
        Verdict::Ok => "OK: no problem is known\n".to_owned(),
        verdict => format!("{}: {}\n", verdict.name().to_uppercase(), parts.join(", ")),
    }
}

/// The entries that people are shown, and a line about the rest.
pub fn shown(list: &Conditions) -> (Vec<Condition>, Option<String>) {
    let Conditions { entries, omitted } = bounded(list.clone(), SHOWN_BYTES_MAX);
    let rest = format!("{omitted} more: see `clustermesh status -o json`");
    (entries, (omitted > 0).then_some(rest))
}

/// Two lines for each condition: the cause, then age and remedy.
pub fn to_text(list: &Conditions) -> String {
    let (entries, rest) = shown(list);
    let mut text = String::new();
    for entry in &entries {
        let severity = match entry.pending {
            true => "pending",
            false => entry.severity().name(),
        };
        let (age, remedy) = (age(entry), printable(&entry.remedy));
        text += &format!("  {severity:8}  {}\n", line(entry));
        text += &format!("  {age:8}  Remedy: {remedy}\n");
    }
    text + &rest.map_or_else(String::new, |rest| format!("  {rest}\n"))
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
    use clustermesh_conditions::catalogue::mesh::{EVACUATED, PEER_CUT_OFF};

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
            (vec![warning.clone(); 2], "WARNING: 2 warnings\n"),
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
        let mut entries = vec![EVACUATED.raise("cluster c", "no new connections"); 100];
        entries.push(PEER_CUT_OFF.raise("peer b", "no packet passes"));
        let text = to_text(&entries.into());
        let first = "  critical  peer b (peer-cut-off): no packet passes\n";
        assert!(
            text.starts_with(first) && text.contains("37 more"),
            "{text}"
        );
    }
}
