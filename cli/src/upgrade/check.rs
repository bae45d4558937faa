//! The check before an upgrade: lists what will change, and stops until the operator has accepted that.

use anyhow::{Result, ensure};
use clustermesh_api::changes::Change;
use clustermesh_process::release::OLDEST_MEMBER;
use clustermesh_process::said_once;
use serde::Serialize;

use super::affected::Cluster;
use crate::connect::{Way, connect};
use crate::global::GlobalArgs;
use crate::output;

/// Objects that the text names for each change.
const SHOWN_MAX: usize = 10;
const OLD_MEMBERS: &str = "old_members";
const UNCHECKED: &str = "unchecked";

/// The JSON field names are an interface.
#[derive(Debug, Serialize)]
pub struct Finding {
    name: &'static str,
    effect: String,
    edit: String,
    objects: Vec<String>,
    accepted: bool,
}

/// The values of `--accept`.
pub fn names() -> impl Iterator<Item = &'static str> {
    Change::ALL
        .iter()
        .map(|change| change.name())
        .chain([OLD_MEMBERS, UNCHECKED])
}

impl Finding {
    /// Stands for all findings while the servers do not answer.
    pub fn unchecked(error: &anyhow::Error) -> Self {
        Self {
            name: UNCHECKED,
            effect: format!("nothing could be checked: {}", said_once(error.as_ref())),
            edit: "bring the servers back, or follow the upgrade steps of the changelog".to_owned(),
            objects: vec!["all objects".to_owned()],
            accepted: false,
        }
    }
}

/// Asks the running servers. A change that affects no object is left out.
pub async fn find(global: &GlobalArgs) -> Result<Vec<Finding>> {
    let (way, client) = (Way::of(global).await?, connect(global).await?);
    let chart = way.access.as_ref().map(|access| access.installation());
    let cluster = Cluster::read(&client, chart).await?;
    let mut found = vec![Finding {
        name: OLD_MEMBERS,
        effect: format!("this release works only with members of {OLDEST_MEMBER} or later"),
        edit: format!("upgrade them to {OLDEST_MEMBER} first"),
        objects: cluster.old_members(),
        accepted: false,
    }];
    for &change in Change::ALL {
        found.push(Finding {
            name: change.name(),
            effect: change.effect().to_owned(),
            edit: change.edit().to_owned(),
            objects: cluster.affected_by(change).await?,
            accepted: false,
        });
    }
    found.retain(|finding| !finding.objects.is_empty());
    Ok(found)
}

pub fn accept(findings: &mut [Finding], names: &[String]) {
    for finding in findings {
        finding.accepted = names.iter().any(|name| name == finding.name);
    }
}

/// Fails unless the operator has accepted every finding.
pub fn verdict(findings: &[Finding]) -> Result<()> {
    let open = findings.iter().filter(|finding| !finding.accepted);
    let names = Vec::from_iter(findings.iter().map(|finding| finding.name)).join(",");
    ensure!(
        open.count() == 0,
        "the upgrade may change how these objects work, so nothing was changed. Make the edits that you need, then add --accept {names}"
    );
    Ok(())
}

pub fn to_text(findings: &[Finding]) -> String {
    let mut text = String::new();
    for finding in findings {
        let objects = match finding.objects.split_at_checked(SHOWN_MAX) {
            Some((first, rest @ [_, ..])) => format!(
                "{} and {} more; see `clustermesh upgrade --check -o json`",
                first.join(", "),
                rest.len()
            ),
            _ => finding.objects.join(", "),
        };
        let state = if finding.accepted { " (accepted)" } else { "" };
        text += &format!(
            "{}{state}: {}\n",
            finding.name,
            output::printable(&finding.effect)
        );
        text += &format!("  affects: {}\n", output::printable(&objects));
        text += &format!("  edit: {}\n", finding.edit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_upgrade_stops_until_each_finding_is_accepted() {
        let finding = |name, count| Finding {
            name,
            effect: "it changes".to_owned(),
            edit: "edit it".to_owned(),
            objects: Vec::from_iter((0..count).map(|n| format!("VM {n}"))),
            accepted: false,
        };
        let mut findings = [finding("first", 1), finding("second", 12)];
        accept(&mut findings, &["first".to_owned()]);
        let refusal = verdict(&findings).unwrap_err().to_string();
        assert!(refusal.ends_with("--accept first,second"), "{refusal}");
        let text = to_text(&findings);
        assert!(
            text.starts_with(
                "first (accepted): it changes\n  affects: VM 0\n  edit: edit it\nsecond: "
            ),
            "{text}"
        );
        assert!(text.contains("VM 9 and 2 more"), "{text}");
        accept(&mut findings, &["second".to_owned(), "first".to_owned()]);
        verdict(&findings).unwrap();
    }
}
