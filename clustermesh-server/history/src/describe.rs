//! Decides which changes are recorded, and turns them into entries.

use clustermesh_api::RecordKey;
use clustermesh_api::keys::{SECRETS_PREFIX, SESSIONS_PREFIX};
use clustermesh_api::manifest::ManifestKind;
use clustermesh_api::records::EXCLUDED_LABEL;
use clustermesh_core::pb::{auth_change::Change, proposal::Command};
use clustermesh_rpc::v1::{HistoryCategory as Category, HistoryEntry};
use serde_json::{Value, json};

use crate::diff::{Diff, Secrecy, clean};
use crate::{commands, conditions};

/// The author of what no client has asked for.
pub const SERVER: &str = "clustermesh-server";

const ENROLMENT_PREFIX: &str = "clustermesh.io/alloc/enrolment/";
const NODES_PREFIX: &str = "cilium/state/nodes/v1/";
/// The fields that are shown of a new or deleted node.
const NODE_FIELDS: [&str; 2] = ["IPAddresses", "Labels"];
const SERVICES_PREFIXES: [&str; 2] = ["cilium/state/services/v1/", "cilium/cache/services/v1/"];

/// Kubernetes' kinds that are stored as a `ProxyRoute` or `ProxyGateway` with the name `[mesh-]kind.NAME`.
pub const GATEWAY_KINDS: [&str; 7] = [
    "Ingress",
    "Gateway",
    "HTTPRoute",
    "GRPCRoute",
    "TLSRoute",
    "TCPRoute",
    "UDPRoute",
];

/// The kind and name under which people know a stored object. `name` has no namespace.
#[must_use]
pub fn as_written<'a>(kind: &'static str, name: &'a str) -> (&'static str, &'a str) {
    let written = name.split_once('.').and_then(|(prefix, rest)| {
        let prefix = prefix.trim_start_matches("mesh-");
        let written = GATEWAY_KINDS
            .into_iter()
            .find(|of| of.eq_ignore_ascii_case(prefix))?;
        let stored = if written == "Gateway" {
            "ProxyGateway"
        } else {
            "ProxyRoute"
        };
        (kind == stored).then_some((written, rest))
    });
    written.unwrap_or((kind, name))
}

/// A value before and after a change.
pub(crate) type Sides<T> = [Option<T>; 2];

/// Whether each change of this key is looked at.
#[must_use]
pub fn is_recorded(key: &[u8]) -> bool {
    let has = |prefix: &str| key.starts_with(prefix.as_bytes());
    let own = [ENROLMENT_PREFIX, SESSIONS_PREFIX, conditions::PREFIX];
    has(NODES_PREFIX)
        || (has("clustermesh.")
            && (own.into_iter().any(has)
                || is_command(key)
                || ManifestKind::ALL.iter().any(|kind| has(kind.prefix()))))
}

fn is_command(key: &[u8]) -> bool {
    commands::KEYS.iter().any(|of| of.as_bytes() == key)
}

/// Whether a shared service has lost its last ready backend in a cluster, or has got its first. Apply waits for this, so it
/// parses nothing.
pub(crate) fn is_failover(key: &[u8], sides: Sides<&[u8]>) -> bool {
    SERVICES_PREFIXES
        .iter()
        .any(|prefix| key.starts_with(prefix.as_bytes()))
        && matches!(sides, [Some(old), Some(new)] if has_backends(old) != has_backends(new))
}

/// Whether a peer has changed the ports or VIPs of a shared service. It parses nothing either.
pub(crate) fn is_redeclared(key: &[u8], sides: Sides<&[u8]>) -> bool {
    // The names and the frontends come before the backends.
    fn head(service: &[u8]) -> Option<&[u8]> {
        service.get(..memchr::memmem::find(service, b",\"backends\":")?)
    }
    key.starts_with(SERVICES_PREFIXES[1].as_bytes())
        && matches!(sides, [Some(old), Some(new)] if head(old) != head(new))
}

fn has_backends(service: &[u8]) -> bool {
    memchr::memmem::find(service, b"\"backends\":{\"").is_some()
}

fn named(entry: &mut HistoryEntry, kind: &str, name: &str, action: &str) {
    (entry.kind, entry.name, entry.action) = (clean(kind), clean(name), clean(action));
}

/// Removes a field from both sides, and returns the later value.
fn take(sides: &mut Sides<Value>, parent: &str, field: &str) -> Option<Value> {
    let [old, new] = sides.each_mut().map(|side| {
        side.as_mut()?
            .pointer_mut(parent)?
            .as_object_mut()?
            .remove(field)
    });
    new.or(old)
}

fn with_diff(
    mut entry: HistoryEntry,
    sides: &Sides<Value>,
    path: &str,
    secrecy: Secrecy,
) -> HistoryEntry {
    let mut diff = Diff::default();
    diff.add(path, sides.each_ref().map(Option::as_ref), secrecy);
    diff.fields
        .retain(|field| !["", "metadata"].contains(&field.path.as_str()));
    (entry.diff, entry.omitted_fields) = (diff.fields, diff.omitted);
    entry
}

/// Completes `entry`, which has time, revision and author. Returns `None` for routine, such as a renewed certificate.
#[must_use]
pub fn of_key(mut entry: HistoryEntry, key: &[u8], values: Sides<&[u8]>) -> Option<HistoryEntry> {
    let action = match values {
        [old, new] if old == new => return None,
        [None, _] => "created",
        [_, None] => "deleted",
        _ => "changed",
    };
    if is_command(key) {
        let found = commands::describe(key, values)?;
        entry.set_category(Category::Changes);
        named(&mut entry, found.kind, &found.name, found.action);
        return Some(with_diff(entry, &found.sides, "", Secrecy::Open));
    }
    let read = |bytes: &[u8]| {
        serde_json::from_slice(bytes).unwrap_or_else(|_| json!({ "unreadableBytes": bytes.len() }))
    };
    let mut sides: Sides<Value> = values.map(|side| side.map(read));
    if entry.author.is_empty() || entry.author == SERVER {
        entry.set_category(Category::Events);
    }
    match RecordKey::parse(key).ok()? {
        RecordKey::Manifest {
            kind,
            namespace,
            name,
        } => {
            let (kinds, written) = (
                kind.descriptor().kinds,
                take(&mut sides, "", "kind").unwrap_or_default(),
            );
            let api_kind = kinds
                .iter()
                .find(|of| written == of.name)
                .or(kinds.first())?;
            let (shown, name) = as_written(api_kind.stored_name(), &name);
            named(
                &mut entry,
                shown,
                format!("{namespace}/{name}").trim_start_matches('/'),
                action,
            );
            return Some(of_manifest(entry, kind, sides));
        }
        RecordKey::Node { name, .. } => {
            named(&mut entry, "Node", &name, action);
            if let [None, Some(Value::Object(fields))] | [Some(Value::Object(fields)), None] =
                &mut sides
            {
                fields
                    .retain(|name, value| NODE_FIELDS.contains(&name.as_str()) && !value.is_null());
            }
        }
        RecordKey::Session { node } => {
            let [old, new] = sides
                .map(|side| side.map(|of| (of["state"] == "connected", of["instanceId"].clone())));
            let action = match (old, new?) {
                (Some(old), new) if old == new => return None,
                (_, (false, _)) => "agent lost",
                (Some((true, _)), _) => "agent restarted",
                _ => "agent connected",
            };
            named(&mut entry, "Node", &node, action);
            return Some(entry);
        }
        RecordKey::Service {
            cluster,
            namespace,
            name,
            ..
        } => {
            let is_excluded = sides[1]
                .as_ref()
                .is_some_and(|record| record["labels"][EXCLUDED_LABEL].is_string());
            let ports = sides.map(|side| side?["frontends"].as_object()?.values().next().cloned());
            let state = if has_backends(values[1]?) {
                "backends ready"
            } else {
                "failover: no ready backend"
            };
            // A record is written once a second at most, so one write may have both changes.
            let action = match (is_failover(key, values), ports[0] == ports[1]) {
                (false, true) => return None,
                _ if is_excluded => format!("ServiceImportPolicies exclude {cluster}"),
                (false, false) => format!("ports changed in {cluster}"),
                (true, true) => format!("{state} in {cluster}"),
                (true, false) => format!("{state} in {cluster}; ports changed in {cluster}"),
            };
            named(
                &mut entry,
                "Service",
                &format!("{namespace}/{name}"),
                &action,
            );
            if key.starts_with(SERVICES_PREFIXES[1].as_bytes()) {
                // A peer must not be able to push our own events out.
                entry.set_category(Category::Workloads);
            }
            return Some(with_diff(entry, &ports, "ports", Secrecy::Open));
        }
        _ => of_bookkeeping(
            &mut entry,
            std::str::from_utf8(key).ok()?,
            &mut sides,
            action,
        )?,
    }
    Some(with_diff(entry, &sides, "", Secrecy::Open))
}

fn of_manifest(
    mut entry: HistoryEntry,
    kind: ManifestKind,
    mut sides: Sides<Value>,
) -> HistoryEntry {
    if kind.prefix().starts_with(SECRETS_PREFIX) {
        entry.set_category(Category::Changes);
        entry.restricted = true;
        let specs = sides.map(|side| side?.get("spec").cloned());
        return with_diff(entry, &specs, "spec", Secrecy::Secret);
    }
    for (parent, field) in [
        ("", "apiVersion"),
        ("/metadata", "name"),
        ("/metadata", "namespace"),
    ] {
        take(&mut sides, parent, field);
    }
    let mut entry = with_diff(entry, &sides, "", Secrecy::Open);
    let is_owned = sides
        .iter()
        .flatten()
        .any(|of| of["metadata"]["owner"].is_string());
    let is_edit = sides.iter().all(Option::is_some);
    take(&mut sides, "", "status");
    let is_only_status = sides[0] == sides[1];
    take(&mut sides, "/spec", "workloads");
    take(&mut sides, "/spec", "nodes");
    sides.iter_mut().flatten().for_each(remove_endpoints);
    entry.set_category(match kind {
        ManifestKind::Workload if is_owned => Category::Pods,
        ManifestKind::Workload if !is_edit || is_only_status => Category::Workloads,
        _ if is_only_status => Category::Events,
        ManifestKind::Service | ManifestKind::ProxyRoute if is_owned && sides[0] == sides[1] => {
            Category::Pods
        }
        ManifestKind::ProxyGateway if is_owned && sides[0] == sides[1] => Category::Events,
        ManifestKind::CloudNode | ManifestKind::LoadBalancerIp if is_owned => Category::Events,
        _ => Category::Changes,
    });
    entry
}

/// A route has the pods of a headless Service in each of its backends.
fn remove_endpoints(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, field| name != "endpoints" || !field.is_array());
            fields.values_mut().for_each(remove_endpoints);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_endpoints),
        _ => {}
    }
}

fn of_bookkeeping(
    entry: &mut HistoryEntry,
    key: &str,
    sides: &mut Sides<Value>,
    action: &str,
) -> Option<()> {
    if let Some(object) = key.strip_prefix(conditions::PREFIX) {
        let (kind, name) = object.split_once('/')?;
        let said = take(sides, "", "action")?;
        let action = match (&sides[1], kind) {
            (Some(_), _) => said.as_str()?,
            (None, "Node") => "failover ended",
            (None, "Condition") => "cleared",
            (None, _) => "removed",
        };
        if action == "restored" {
            entry.set_category(Category::Changes);
        } else if name.contains('/') {
            // A peer chooses how many nodes it has.
            entry.set_category(Category::Workloads);
        }
        named(entry, kind, name, action);
        return Some(());
    }
    let (list, name) = key.strip_prefix(ENROLMENT_PREFIX)?.split_once('/')?;
    let flag = |field: &str| {
        sides
            .each_ref()
            .map(|side| side.as_ref().map(|of| of[field] == true))
    };
    let (kind, action) = match (list, flag("revoked")) {
        ("tokens", _) => ("Token", action),
        ("approvals", [_, Some(_)]) => ("VM", "approved"),
        ("approvals", [Some(_), None]) => ("VM", "approval ended"),
        ("requests", _) if flag("denied") == [Some(false), Some(true)] => ("VM", "denied"),
        ("machines", [Some(false), Some(true) | None]) => ("VM", "revoked"),
        ("machines", [_, Some(false)]) => {
            take(sides, "", "certificateExpiresUnixMs");
            take(sides, "", "successorUnixMs");
            // This is only the token's id, which its field's name would have redacted.
            for fields in sides.iter_mut().flatten().filter_map(Value::as_object_mut) {
                let id = fields.remove("token").unwrap_or_default();
                fields.insert("tokenId".to_owned(), id);
            }
            (sides[0] != sides[1]).then_some(("VM", "joined"))?
        }
        _ => return None,
    };
    entry.set_category(Category::Changes);
    named(entry, kind, name, action);
    Some(())
}

/// The entry of a command that changes no key, without time, revision and author.
pub(crate) fn of_command(command: &Command) -> Option<HistoryEntry> {
    let mut entry = HistoryEntry::default();
    let key = |bytes: &[u8]| bytes.escape_ascii().to_string();
    let (kind, name, action): (_, &str, String) = match command {
        Command::Alarm(change) => {
            let name = change
                .alarm?
                .kind()
                .as_str_name()
                .trim_start_matches("ALARM_KIND_");
            (
                "Alarm",
                name,
                if change.active { "raised" } else { "disarmed" }.into(),
            )
        }
        Command::Auth(auth) => {
            entry.restricted = true;
            match auth.change.as_ref()? {
                Change::Enable(_) => ("Store", "auth", "enabled".into()),
                Change::Disable(_) => ("Store", "auth", "disabled".into()),
                Change::UserAdd(of) => ("User", &of.name, "created".into()),
                Change::UserDelete(of) => ("User", &of.name, "deleted".into()),
                Change::UserChangePassword(of) => ("User", &of.name, "password changed".into()),
                Change::UserGrantRole(of) => ("User", &of.user, format!("granted {}", of.role)),
                Change::UserRevokeRole(of) => ("User", &of.user, format!("revoked {}", of.role)),
                Change::RoleAdd(of) => ("Role", &of.name, "created".into()),
                Change::RoleDelete(of) => ("Role", &of.name, "deleted".into()),
                Change::RoleGrantPermission(of) => (
                    "Role",
                    &of.role,
                    format!("granted {}", key(&of.permission.as_ref()?.key)),
                ),
                Change::RoleRevokePermission(of) => {
                    ("Role", &of.role, format!("revoked {}", key(&of.key)))
                }
                Change::Token(_) | Change::Seed(_) => return None,
            }
        }
        _ => return None,
    };
    named(&mut entry, kind, name, &action);
    // Several such commands can share a revision and a millisecond.
    entry.ordinal = (1 << 31) | crc32c::crc32c([kind, name, &action].concat().as_bytes());
    Some(entry)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn described(key: &str, old: &Value, new: &Value) -> Option<HistoryEntry> {
        let texts = [old, new].map(|side| (!side.is_null()).then(|| side.to_string()));
        let values = texts
            .each_ref()
            .map(|side| side.as_deref().map(str::as_bytes));
        assert!(is_recorded(key.as_bytes()));
        of_key(HistoryEntry::default(), key.as_bytes(), values)
    }

    #[test]
    fn pod_churn_is_told_from_changes_by_people() {
        let service = |pod: &str, port: u16| json!({ "metadata": { "owner": "k" }, "spec": { "workloads": [pod], "port": port } });
        let (plain, none) = (json!({ "spec": {} }), Value::Null);
        let route = |pod: &str, port: u16| json!({ "metadata": { "owner": "k" }, "spec": { "backends": [{ "endpoints": [pod], "port": port }] } });
        for (kind, old, new, category) in [
            (
                ManifestKind::ProxyRoute,
                &route("a", 1),
                &route("b", 1),
                Category::Pods,
            ),
            (
                ManifestKind::ProxyRoute,
                &route("a", 1),
                &route("b", 2),
                Category::Changes,
            ),
            (
                ManifestKind::Service,
                &service("a", 1),
                &service("b", 1),
                Category::Pods,
            ),
            (
                ManifestKind::Service,
                &service("a", 1),
                &service("b", 2),
                Category::Changes,
            ),
            (
                ManifestKind::Service,
                &service("a", 1),
                &none,
                Category::Changes,
            ),
            (
                ManifestKind::Workload,
                &none,
                &service("a", 1),
                Category::Pods,
            ),
            (ManifestKind::Workload, &none, &plain, Category::Workloads),
            (
                ManifestKind::Workload,
                &plain,
                &json!({ "spec": 1 }),
                Category::Changes,
            ),
            (
                ManifestKind::EgressGatewayPolicy,
                &plain,
                &json!({ "spec": {}, "status": 1 }),
                Category::Events,
            ),
        ] {
            let entry = described(&kind.key("shop", "a").to_string(), old, new).unwrap();
            assert_eq!(
                (entry.category(), entry.name.as_str()),
                (category, "shop/a"),
                "{old} {new}"
            );
        }
    }

    #[test]
    fn a_translated_route_has_the_name_that_its_author_wrote() {
        let key = ManifestKind::ProxyRoute
            .key("shop", "mesh-httproute.a.b")
            .to_string();
        let entry = described(&key, &Value::Null, &json!({})).unwrap();
        assert_eq!([entry.kind, entry.name], ["HTTPRoute", "shop/a.b"]);
    }

    #[test]
    fn a_peers_renamed_port_is_recorded_and_its_pod_churn_is_not() {
        let key = b"cilium/cache/services/v1/b/shop/cart";
        let record = |port: &str, pod: &str| {
            format!(
                r#"{{"frontends":{{"10.0.0.1":{{"{port}":{{"Port":80}}}}}},"backends":{{"{pod}":{{}}}}}}"#
            )
        };
        let (old, churned, renamed) =
            (record("http", "a"), record("http", "b"), record("web", "a"));
        assert!(!is_redeclared(
            key,
            [Some(old.as_bytes()), Some(churned.as_bytes())]
        ));
        let sides = [Some(old.as_bytes()), Some(renamed.as_bytes())];
        assert!(is_redeclared(key, sides));
        let entry = of_key(HistoryEntry::default(), key, sides).unwrap();
        assert_eq!(entry.action, "ports changed in b");
        assert!(
            entry.diff.iter().any(|field| field.path.contains("web")),
            "{entry:?}"
        );
    }

    #[test]
    fn a_renewed_certificate_is_no_event() {
        let vm =
            |end: u8, revoked: bool| json!({ "certificateExpiresUnixMs": end, "revoked": revoked });
        let action = |old, new| {
            described(&format!("{ENROLMENT_PREFIX}machines/db"), &old, &new).map(|of| of.action)
        };
        assert_eq!(action(Value::Null, vm(1, false)).unwrap(), "joined");
        assert_eq!(action(vm(1, false), vm(2, false)), None);
        assert_eq!(action(vm(2, false), vm(2, true)).unwrap(), "revoked");
        assert_eq!(action(vm(2, true), Value::Null), None);
    }

    proptest! {
        #[test]
        fn nothing_of_a_secret_kind_is_shown(field in "spec|metadata|kind|x", is_object: bool) {
            let value = if is_object { json!({ field: { "hunter": "hunter" } }) } else { json!("hunter") };
            let entry = described(&ManifestKind::ProxyCertificate.key("a", "b").to_string(), &Value::Null, &value).unwrap();
            let text = format!("{entry:?}");
            prop_assert!(entry.restricted && !text.contains("hunter"));
        }
    }
}
