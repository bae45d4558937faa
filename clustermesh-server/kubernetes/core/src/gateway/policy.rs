//! Reads the policies of other implementations of Gateway API: their targets, and whether they are access control.

pub mod envoy;

use clustermesh_api::manifest::{GATEWAY_NAME_LABEL, LabelSelector};
use kube_core::{ApiResource, DynamicObject};
use serde::Deserialize as _;
use serde_json::Value;

use super::listed::Keys;
use super::names::{Name, created, name_of};
use super::status::list;

/// Parts of the names of kinds that restrict access, or that run code which can.
const ACCESS_KINDS: &str =
    "access deny extension filter patch plugin processor security snippet threat";
/// Parts of the names of fields that do. They count in the names of kinds, too.
const ACCESS_WORDS: &str = "accesscontrol allowlist apikey auth blacklist blocklist certificatevalidation clientvalidation csrf \
    denylist extproc jwt oidc rbac securitygroup securitypolicy sourcerange verifyclient waf whitelist";
/// Whole names of such fields, which are also parts of harmless ones.
const SHORT_ACCESS_FIELDS: [&str; 3] = ["acl", "iap", "verify"];
/// Beginnings of the names of fields that are no access control, whatever they contain.
const HARMLESS_FIELDS: [&str; 10] = [
    "accesslog",
    "authority",
    "cors",
    "healthcheck",
    "limits",
    "mergetype",
    "ratelimit",
    "target",
    "telemetry",
    "tracing",
];
/// Istio's policies in this namespace apply to all others.
pub const ISTIO_ROOT: &str = "istio-system";

/// How much is known of a kind's objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// Gateways and routes stay as they are meanwhile. Otherwise each start of the controller would open the refused ones.
    Pending,
    /// Still pending after a time that deserves an event.
    Stalled,
    /// All are known.
    Listed,
    /// The API server does not show them.
    Unreadable,
}

/// A policy, without the settings that are not enforced.
#[derive(Debug, PartialEq)]
pub struct Policy {
    pub kind: String,
    pub name: Name,
    pub is_access_control: bool,
    /// It names no target, and Istio applies it to all its proxies in a namespace. It may be meant only for sidecars, so it closes nothing.
    pub is_implied: bool,
    pub targets: Vec<Target>,
    pub created: i64,
    pub effect: Option<envoy::Effect>,
    pub names_proxies: bool,
}

#[derive(Debug, PartialEq)]
pub struct Target {
    /// `KIND/NAMESPACE/NAME`. An empty part stands for any.
    pub key: String,
    pub labels: LabelSelector,
    pub section: Option<String>,
}

fn has_word(name: &str, words: &str) -> bool {
    words.split(' ').any(|word| name.contains(word))
}

/// The fields that are turned on and may deny something, with their names in lower case.
fn settings(value: &Value) -> impl Iterator<Item = (String, &Value)> {
    let fields = value.as_object().into_iter().flatten();
    fields.filter_map(|(name, value)| {
        let name = name.to_ascii_lowercase();
        let is_off = matches!(value, Value::Null | Value::Bool(false))
            || value.as_str() == Some("")
            || value["enabled"].as_bool() == Some(false)
            || matches!(value["disable"], Value::Object(_) | Value::Bool(true));
        let is_harmless = HARMLESS_FIELDS.iter().any(|start| name.starts_with(start));
        (!is_off && !is_harmless).then_some((name, value))
    })
}

fn has_access_field(value: &Value) -> bool {
    list(value).iter().any(has_access_field)
        || settings(value).any(|(name, inner)| {
            has_word(&name, ACCESS_WORDS)
                || SHORT_ACCESS_FIELDS.contains(&name.as_str())
                || has_access_field(inner)
        })
}

fn is_access_control(kind: &str, spec: &Value) -> bool {
    let kind = kind.to_ascii_lowercase().replace("accesslog", "");
    let is_of_kind = has_word(&kind, ACCESS_KINDS) || has_word(&kind, ACCESS_WORDS);
    // An AuthorizationPolicy without any setting denies all. A SecurityPolicy often has only CORS.
    let is_only_cors = spec["cors"].is_object() && settings(spec).next().is_none();
    (is_of_kind && !is_only_cors) || has_access_field(spec)
}

impl Policy {
    /// `None` if it has no target.
    pub fn read(of: &ApiResource, object: &DynamicObject) -> Option<Self> {
        let (spec, name) = (&object.data["spec"], name_of(&object.metadata));
        let written = list(&spec["targetRefs"])
            .iter()
            .chain(list(&spec["targetSelectors"]))
            .chain([&spec["targetRef"]]);
        let mut targets = Vec::from_iter(written.filter_map(|target| {
            let kind = target["kind"].as_str()?;
            let is_anywhere = target["namespaces"]["from"]
                .as_str()
                .is_some_and(|from| from != "Same");
            let namespace = match kind {
                // A waypoint enforces it, not the gateway.
                "Service" if of.group.ends_with("istio.io") => return None,
                "GatewayClass" => "",
                _ if is_anywhere => "",
                _ => target["namespace"].as_str().unwrap_or(&name.0),
            };
            Some(Target {
                key: format!(
                    "{kind}/{namespace}/{}",
                    target["name"].as_str().unwrap_or_default()
                ),
                // A selector that cannot be read selects all.
                labels: LabelSelector::deserialize(target).unwrap_or_default(),
                section: target["sectionName"].as_str().map(str::to_owned),
            })
        }));
        // Istio's policies may select the pods that it deploys for a Gateway.
        for pods in [
            &spec["selector"]["matchLabels"],
            &spec["workloadSelector"]["labels"],
        ] {
            let gateway = pods[GATEWAY_NAME_LABEL]
                .as_str()
                .or(pods["istio.io/gateway-name"].as_str());
            let namespace = if name.0 == ISTIO_ROOT {
                ""
            } else {
                name.0.as_str()
            };
            targets.extend(gateway.map(|gateway| Target {
                key: format!("Gateway/{namespace}/{gateway}"),
                labels: LabelSelector::default(),
                section: None,
            }));
        }
        let is_unset = |field: &str| {
            spec.pointer(field).is_none_or(|of| {
                of.is_null() || *of == serde_json::json!({}) || *of == serde_json::json!([])
            })
        };
        let is_implied = of.group.ends_with("istio.io")
            && [
                "/selector/matchLabels",
                "/workloadSelector/labels",
                "/targetRef",
                "/targetRefs",
            ]
            .into_iter()
            .all(is_unset);
        targets.extend(is_implied.then(|| Target {
            key: format!(
                "Gateway/{}/",
                if name.0 == ISTIO_ROOT {
                    ""
                } else {
                    name.0.as_str()
                }
            ),
            labels: LabelSelector::default(),
            section: None,
        }));
        (!targets.is_empty()).then(|| Self {
            is_implied,
            created: created(&object.metadata),
            effect: envoy::Effect::read(&of.kind, spec).filter(|_| of.group == envoy::GROUP),
            names_proxies: envoy::names_proxies(spec),
            kind: of.kind.clone(),
            name,
            is_access_control: is_access_control(&of.kind, spec),
            targets,
        })
    }

    pub fn keys(_: &Name, policy: &Self) -> Keys {
        (0, policy.targets.iter().map(|of| of.key.clone()).collect())
    }
}
