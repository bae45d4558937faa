//! Policies of other implementations of Gateway API, such as Envoy Gateway's SecurityPolicy. The proxy enforces only those in `envoy`.
//!
//! The target of a policy does not mention it. So without this, a move to our class would drop its access control unnoticed.

pub mod envoy;
pub mod kinds;

use clustermesh_api::manifest::{GATEWAY_NAME_LABEL, LabelSelector};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{ApiResource, DynamicObject};
use serde::Deserialize as _;
use serde_json::Value;

use super::CONTROLLER;
use super::api::ReferenceGrant;
use super::listed::Keys;
use super::state::{Name, Plan, State, annotation, created, name_of};
use super::status::list;
use kinds::Reading;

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
/// Kong attaches its plugins by this annotation.
const KONG_PLUGINS: &str = "konghq.com/plugins";
/// Istio's policies in this namespace apply to all others.
const ISTIO_ROOT: &str = "istio-system";

/// A policy, without the settings that are not enforced.
#[derive(Debug, PartialEq)]
pub struct Policy {
    kind: String,
    name: Name,
    is_access_control: bool,
    /// It names no target, and Istio applies it to all its proxies in a namespace. It may be meant only for sidecars, so it closes nothing.
    is_implied: bool,
    targets: Vec<Target>,
    created: i64,
    effect: Option<envoy::Effect>,
    names_proxies: bool,
}

#[derive(Debug, PartialEq)]
struct Target {
    /// `KIND/NAMESPACE/NAME`. An empty part stands for any.
    key: String,
    labels: LabelSelector,
    section: Option<String>,
}

/// Access control that is attached to an object.
pub struct Guard {
    /// Only for the rule or listener of this name.
    pub section: Option<String>,
    pub reason: String,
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

impl State {
    /// The policies that name or select an object, each with its reference to that.
    fn policies_on(&self, (kind, target): (&str, &ObjectMeta)) -> Vec<(&Policy, &Target)> {
        let (namespace, name) = name_of(target);
        let mut keys = vec![format!("{kind}//{name}"), format!("{kind}//")];
        if !namespace.is_empty() {
            keys.extend([
                format!("{kind}/{namespace}/{name}"),
                format!("{kind}/{namespace}/"),
            ]);
        }
        let (labels, mut found) = (target.labels.as_ref(), Vec::new());
        for key in keys {
            for (_, policy) in self.foreign.with_key(&key) {
                let fits = |of: &&Target| {
                    of.key == key
                        && of
                            .labels
                            .matches(|label| labels?.get(label).map(String::as_str))
                };
                found.extend(policy.targets.iter().filter(fits).map(|of| (policy, of)));
            }
        }
        found
    }

    /// The access control on `target` that cannot be enforced. Other policies become events of `subject`, which is the target or an object that uses it.
    pub fn guards(
        &self,
        plan: &mut Plan,
        subject: (&'static str, &ObjectMeta),
        (kind, target): (&str, &ObjectMeta),
    ) -> Vec<Guard> {
        let (namespace, name) = name_of(target);
        let guard = |source: &str, section| Guard {
            section,
            reason: format!(
                "the access control of {source} cannot be enforced; replace it, then detach it from {kind} {name}"
            ),
        };
        let plugins = annotation(target, KONG_PLUGINS).filter(|names| !names.trim().is_empty());
        let mut guards = Vec::from_iter(plugins.map(|_| guard(KONG_PLUGINS, None)));
        let home = if namespace.is_empty() {
            name_of(subject.1).0
        } else {
            namespace
        };
        for (policy, found) in self.policies_on((kind, target)) {
            if policy.effect_on((kind, target), found).is_some() {
                continue;
            }
            let source = format!("{} {}/{}", policy.kind, policy.name.0, policy.name.1);
            if policy.is_implied {
                let message = format!(
                    "it is served without {source}, which Istio would apply to a Gateway of its own; replace that policy if it is meant for this one"
                );
                plan.note(subject.0, subject.1, "NotEnforced", message);
            } else if policy.is_access_control && self.may_attach(policy, kind, &home) {
                guards.push(guard(&source, found.section.clone()));
            } else if policy.is_access_control {
                let message = format!(
                    "it is served without the access control of {source}; replace that, or close it by a ReferenceGrant for the policy in {home}"
                );
                plan.note(subject.0, subject.1, "NotEnforced", message);
            } else {
                let message = format!("it is served without {source}, which is not supported");
                plan.note(subject.0, subject.1, "Ignored", message);
            }
        }
        guards
    }

    /// Tells our Gateways of the kinds whose policies are not known.
    pub fn note_unknown_policies(&self, plan: &mut Plan) {
        for ((_, crd), reading) in self.foreign_kinds.all() {
            let message = match reading {
                Reading::Pending | Reading::Listed => continue,
                Reading::Stalled => format!(
                    "Gateways and routes stay as they are, because the controller cannot list {crd}; see its log, and repair that kind"
                ),
                Reading::Unreadable => format!(
                    "attached access control may go unnoticed, because the controller cannot read {crd}; allow it to list and watch them"
                ),
            };
            for gateway in self.gateways.all().values() {
                let class = self.classes.get("", &gateway.spec.gateway_class_name);
                if class.is_some_and(|of| of.spec.controller_name == CONTROLLER) {
                    plan.note(
                        "Gateway",
                        &gateway.metadata,
                        "PoliciesUnknown",
                        message.clone(),
                    );
                }
            }
        }
    }

    /// A tenant must not close the objects of another namespace without its consent.
    fn may_attach(&self, policy: &Policy, kind: &str, namespace: &str) -> bool {
        let from = policy.name.0.as_str();
        let grants = |grant: &ReferenceGrant| {
            grant.from.iter().any(|of| {
                of.kind.as_ref() == Some(&policy.kind) && of.namespace.as_deref() == Some(from)
            }) && grant.to.iter().any(|of| of.kind.as_deref() == Some(kind))
        };
        [namespace, "", ISTIO_ROOT].contains(&from)
            || self.grants.of(namespace).any(|(_, of)| grants(&of.spec))
    }
}
