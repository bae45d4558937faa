//! `history`: who changed what, and what happened to the mesh.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use clustermesh_api::hubble::Timestamp;
use clustermesh_api::manifest::{DEFAULT_NAMESPACE, ManifestKind, Scope};
use clustermesh_client::Client;
use clustermesh_history::{GATEWAY_KINDS, as_written};
use clustermesh_process::clock::{millis, unix_ms};
use clustermesh_rpc::v1::{
    FieldChange, HistoryCategory as Category, HistoryEntry, HistoryGap, HistoryRequest,
    HistoryResponse,
};
use serde_json::{Value, json};

use crate::connect::connect;
use crate::global::{GlobalArgs, Output, parse_life};
use crate::output::{self, Table, printable};

/// Kinds of the history that are no manifests.
const OTHER_KINDS: [&str; 11] = [
    "CA",
    "Mesh",
    "Condition",
    "Node",
    "Peer",
    "VM",
    "Token",
    "Store",
    "Alarm",
    "User",
    "Role",
];
/// Lines of an entry's diff in a list of many objects.
const SHORT_DIFF_LINES: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, Args)]
pub struct HistoryArgs {
    /// A kind of manifest, or ingress, gateway, httproute, pod, condition, node, peer, vm, token, store, alarm, user or role; with a name, one object [default: all]
    #[arg(value_name = "KIND[/[NAMESPACE/]NAME]", value_parser = parse_object)]
    pub object: Option<Object>,
    /// Namespace of the named object [default: default]
    #[arg(short, long, requires = "object")]
    pub namespace: Option<String>,
    /// Objects of all namespaces, which is the default without a name
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    pub all_namespaces: bool,
    /// Only the entries of this last time: a number with s, m, h or d
    #[arg(long, value_name = "DURATION", value_parser = parse_life)]
    pub since: Option<Duration>,
    /// Show at most so many entries, the latest ones
    #[arg(long, value_name = "NUMBER", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub last: u32,
    /// Include Kubernetes' pods, and changes of Services' endpoints
    #[arg(long)]
    pub pods: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object {
    kind: &'static str,
    /// Empty: all of that kind.
    name: String,
    is_namespaced: bool,
}

impl Object {
    /// Its kind and name in the entries.
    fn resolve(&self, namespace: Option<&str>) -> Result<(&'static str, String)> {
        if !self.is_namespaced || self.name.is_empty() {
            ensure!(
                namespace.is_none(),
                "--namespace needs KIND/NAME of a kind that has namespaces"
            );
            return Ok((self.kind, self.name.clone()));
        }
        let (namespace, name) = self
            .name
            .split_once('/')
            .unwrap_or((namespace.unwrap_or(DEFAULT_NAMESPACE), &self.name));
        let (kind, name) = as_written(self.kind, name);
        Ok((kind, format!("{namespace}/{name}")))
    }
}

impl HistoryArgs {
    fn wanted(&self) -> Result<(&'static str, String)> {
        let object = self.object.clone().unwrap_or_default();
        ensure!(
            !self.all_namespaces || !object.is_namespaced || object.name.is_empty(),
            "a name is unique only in its namespace: leave out the name, or --all-namespaces"
        );
        object.resolve(self.namespace.as_deref())
    }
}

pub fn parse_object(text: &str) -> Result<Object, String> {
    let (word, name) = text.split_once('/').unwrap_or((text, ""));
    // As kubectl has them.
    let word = match word.to_ascii_lowercase().as_str() {
        "svc" => "Service",
        "po" | "pod" | "pods" => "Workload",
        "ing" | "ingresses" => "Ingress",
        "clusterconnection" | "clusterconnections" => "Peer",
        _ => word,
    };
    let is = |known: &str| known.eq_ignore_ascii_case(word);
    let manifest = ManifestKind::api_kinds()
        .find(|(_, of)| is(of.name) || is(of.plural) || of.short_names.iter().copied().any(is));
    let other = OTHER_KINDS
        .into_iter()
        .chain(GATEWAY_KINDS)
        .find(|of| is(of) || is(&format!("{of}s")));
    let (kind, is_namespaced) = match (manifest, other) {
        (Some((_, of)), _) => (of.stored_name(), of.scope == Scope::Namespace),
        (None, Some(kind)) => (kind, GATEWAY_KINDS.contains(&kind)),
        (None, None) => {
            return Err(format!(
                "{word:?} is no kind; write one that `clustermesh delete --help` lists, or {}",
                [&GATEWAY_KINDS[..], &OTHER_KINDS[..]].concat().join(", ")
            ));
        }
    };
    Ok(Object {
        kind,
        name: name.to_owned(),
        is_namespaced,
    })
}

pub async fn run(global: &GlobalArgs, args: &HistoryArgs) -> Result<()> {
    let found = fetch(&connect(global).await?, args).await?;
    if global.output == Output::Json {
        return output::json(&to_json(&found));
    }
    let wanted = args.wanted()?;
    let one = Some(&wanted).filter(|(_, name)| !name.is_empty());
    match (found.entries.is_empty(), one) {
        (true, Some((kind, name))) => output::note(&format!("No entries of {kind}/{name}.")),
        (true, None) => output::note("No entries."),
        (false, _) => output::print(&render(
            &found.entries,
            one.map_or(SHORT_DIFF_LINES, |_| usize::MAX),
        ))?,
    }
    for (gap, categories) in gaps(&found) {
        let from = if gap.from_unix_ms > 0 {
            format!("from {} ", time(gap.from_unix_ms))
        } else {
            String::new()
        };
        let (to, reason) = (time(gap.to_unix_ms), printable(&gap.reason));
        output::print(&format!(
            "Gap {from}until {to} in {}: {reason}\n",
            categories.join(", ")
        ))?;
    }
    if !found.next_page.is_empty() {
        output::note(&format!(
            "These are the latest {} entries; --last shows more.",
            args.last
        ));
    }
    if found.stale {
        output::note("The store has no quorum, so this replica may lack the latest changes.");
    }
    Ok(())
}

/// All pages up to the limit, as one.
pub async fn fetch(client: &Client, args: &HistoryArgs) -> Result<HistoryResponse> {
    let (kind, name) = args.wanted()?;
    let since = args
        .since
        .map_or(0, |since| unix_ms().saturating_sub(millis(since)).max(1));
    let mut request = HistoryRequest {
        kind: kind.to_owned(),
        name,
        since_unix_ms: since.cast_signed(),
        limit: args.last,
        categories: vec![Category::Changes.into(), Category::Events.into()],
        ..HistoryRequest::default()
    };
    // Other kinds have no entries there, so those gaps do not concern them.
    if ["", "Condition", "Node", "Service", "Workload"].contains(&kind) {
        request.push_categories(Category::Workloads);
    }
    if args.pods || kind == "Workload" {
        request.push_categories(Category::Pods);
    }
    let mut all = HistoryResponse::default();
    loop {
        let page = client.history(request.clone()).await?;
        request.limit = request.limit.saturating_sub(page.entries.len().try_into()?);
        all.entries.extend(page.entries);
        all.stale |= page.stale;
        for gap in page.gaps {
            if !all.gaps.contains(&gap) {
                all.gaps.push(gap);
            }
        }
        if page.next_page.is_empty() || request.limit == 0 {
            return Ok(HistoryResponse {
                next_page: page.next_page,
                ..all
            });
        }
        request.page = page.next_page;
    }
}

fn time(unix_ms: i64) -> String {
    Timestamp {
        seconds: unix_ms / 1_000,
        nanos: 0,
    }
    .to_string()
}

fn category(category: Category) -> &'static str {
    match category {
        Category::Changes => "changes",
        Category::Events => "events",
        Category::Workloads => "workloads",
        Category::Pods => "pods",
    }
}

/// Each gap once, with the categories that have it.
fn gaps(found: &HistoryResponse) -> Vec<(&HistoryGap, Vec<&'static str>)> {
    let key = |gap: &HistoryGap| (gap.to_unix_ms, gap.from_unix_ms, gap.reason.clone());
    let mut all = Vec::from_iter(&found.gaps);
    all.sort_by_key(|gap| key(gap));
    let same = all.chunk_by(|one, other| key(one) == key(other));
    same.map(|same| {
        (
            same[0],
            same.iter().map(|gap| category(gap.category())).collect(),
        )
    })
    .collect()
}

fn author(entry: &HistoryEntry) -> &str {
    if entry.author.is_empty() {
        "unknown"
    } else {
        &entry.author
    }
}

/// The oldest entry first.
pub fn to_json(found: &HistoryResponse) -> Value {
    let field = |of: &FieldChange| {
        let mut field = json!({ "path": of.path });
        for (side, text) in [("before", &of.before), ("after", &of.after)] {
            if let Ok(value) = serde_json::from_str(text) {
                field[side] = value;
            }
        }
        field
    };
    let entries = found.entries.iter().rev().map(|of| {
        json!({
            "time": time(of.time_unix_ms),
            "timeUnixMs": of.time_unix_ms,
            "revision": of.revision,
            "category": category(of.category()),
            "kind": of.kind,
            "name": of.name,
            "action": of.action,
            "author": author(of),
            "diff": Vec::from_iter(of.diff.iter().map(field)),
            "omittedFields": of.omitted_fields,
        })
    });
    let gaps = gaps(found).into_iter().map(|(gap, categories)| {
        json!({
            "fromUnixMs": gap.from_unix_ms,
            "toUnixMs": gap.to_unix_ms,
            "categories": categories,
            "reason": gap.reason,
        })
    });
    json!({
        "entries": Vec::from_iter(entries),
        "gaps": Vec::from_iter(gaps),
        "more": !found.next_page.is_empty(),
        "stale": found.stale,
    })
}

fn render(entries: &[HistoryEntry], lines_max: usize) -> String {
    let mut table = Table::new(&["TIME", "REVISION", "OBJECT", "ACTION", "BY"]);
    for of in entries.iter().rev() {
        table.row(vec![
            time(of.time_unix_ms),
            of.revision.to_string(),
            format!("{}/{}", of.kind, of.name),
            of.action.clone(),
            author(of).to_owned(),
        ]);
    }
    let table = table.render();
    let mut rows = table.split_inclusive('\n');
    let mut text = rows.next().unwrap_or_default().to_owned();
    for (row, entry) in rows.zip(entries.iter().rev()) {
        text += row;
        for FieldChange {
            path,
            before,
            after,
        } in entry.diff.iter().take(lines_max)
        {
            text += &printable(&match (before.as_str(), after.as_str()) {
                ("", _) => format!("    + {path}: {after}"),
                (_, "") => format!("    - {path}: {before}"),
                _ => format!("    ~ {path}: {before} -> {after}"),
            });
            text.push('\n');
        }
        match (
            entry.diff.len().saturating_sub(lines_max),
            entry.omitted_fields,
        ) {
            (0, 0) => {}
            (0, omitted) => text += &format!("    {omitted} more fields were not recorded\n"),
            (hidden, _) => text += &format!("    {hidden} more; name the object to see them\n"),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_named_as_in_other_commands() {
        for (text, kind, name) in [
            ("services/cart", "Service", "default/cart"),
            ("Service/shop/cart", "Service", "shop/cart"),
            ("vms", "VM", ""),
            ("evacuation/b", "Evacuation", "b"),
            ("ing/shop/web", "Ingress", "shop/web"),
            ("proxyroute/httproute.web", "HTTPRoute", "default/web"),
            (
                "proxygateway/ingress.web",
                "ProxyGateway",
                "default/ingress.web",
            ),
        ] {
            assert_eq!(
                parse_object(text).unwrap().resolve(None).unwrap(),
                (kind, name.to_owned())
            );
        }
        let in_shop = |text| parse_object(text).unwrap().resolve(Some("shop")).ok();
        assert_eq!(
            in_shop("svc/cart"),
            Some(("Service", "shop/cart".to_owned()))
        );
        assert_eq!(in_shop("svc"), None);
        let in_all = |text| {
            crate::global::parse::<HistoryArgs>(&[text, "-A"])
                .unwrap()
                .1
                .wanted()
        };
        assert!(in_all("svc").is_ok() && in_all("svc/cart").is_err());
        assert!(parse_object("shop/cart").is_err());
    }

    #[test]
    fn users_text_cannot_control_the_terminal_or_forge_a_row() {
        let text = "\u{1b}[2J\nx".to_owned();
        let diff = vec![FieldChange {
            path: text.clone(),
            before: "1".into(),
            after: "2".into(),
        }];
        let shown = render(
            &[HistoryEntry {
                author: text,
                diff,
                ..HistoryEntry::default()
            }],
            1,
        );
        assert!(
            shown.lines().count() == 3
                && !shown.contains('\u{1b}')
                && shown.ends_with("x: 1 -> 2\n"),
            "{shown}"
        );
    }
}
