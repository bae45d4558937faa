//! The policies of Envoy Gateway that the proxy can enforce: source ranges, external authentication, CORS and local rate limits.
//!
//! A policy is translated whole or not at all. An unknown field may narrow what the known ones allow.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::manifest::{
    ClientLimits, ExternalAuth, RateLimit, RouteAccess, RouteCors, RouteRule,
};
use ipnetwork::IpNetwork;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::SignedDuration;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Policy, Target};
use crate::gateway::api::{Custom, ObjectRef, Route, RouteKind};
use crate::gateway::routes::Parent;
use crate::gateway::state::{Plan, State, name_of};
use crate::gateway::status::list;

pub const GROUP: &str = "gateway.envoyproxy.io";
pub const SECURITY: &str = "SecurityPolicy";
const TRAFFIC: &str = "BackendTrafficPolicy";
const CLIENT: &str = "ClientTrafficPolicy";

/// The settings of one policy, or of all that apply to a rule.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Effect {
    pub access: RouteAccess,
    cors: Option<RouteCors>,
    /// Becomes `access.external` when its Service has been found.
    auth: Option<Auth>,
    /// It adds to the Gateway's policy, instead of replacing that.
    merges: bool,
}

#[derive(Clone, Debug, PartialEq)]
struct Auth {
    backend: ObjectRef,
    target: String,
    request_headers: Vec<String>,
    response_headers: Vec<String>,
}

/// The effect of a Gateway's policies.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Inherited {
    cors: Option<RouteCors>,
    pub keeps_paths: bool,
    /// Proxies stand in front, and the class trusts none.
    lacks_trust: bool,
}

/// The values of these fields. `None` if the object has another one.
fn only<'a, const N: usize>(of: &'a Value, names: [&str; N]) -> Option<[&'a Value; N]> {
    let mut keys = of.as_object()?.keys();
    keys.all(|key| names.contains(&key.as_str()))
        .then(|| names.map(|name| &of[name]))
}

/// A missing field has the default. `None` if it is invalid.
fn field<T: DeserializeOwned + Default>(value: &Value) -> Option<T> {
    Option::<T>::deserialize(value)
        .ok()
        .map(Option::unwrap_or_default)
}

fn cors(written: &Value) -> Option<RouteCors> {
    let [origins, methods, headers, exposed, credentials, age] = only(
        written,
        [
            "allowOrigins",
            "allowMethods",
            "allowHeaders",
            "exposeHeaders",
            "allowCredentials",
            "maxAge",
        ],
    )?;
    let age = age
        .as_str()
        .map(str::parse::<SignedDuration>)
        .transpose()
        .ok()?;
    Some(RouteCors {
        allow_origins: field(origins)?,
        allow_methods: field(methods)?,
        allow_headers: field(headers)?,
        expose_headers: field(exposed)?,
        allow_credentials: field(credentials)?,
        max_age_seconds: age.and_then(|of| u32::try_from(of.as_secs()).ok()),
    })
}

/// The denied and the allowed ranges. Envoy takes the first rule that matches and the proxy any denial, so denials must come first.
fn ranges(written: &Value) -> Option<[Vec<IpNetwork>; 2]> {
    let [default, rules] = only(written, ["defaultAction", "rules"])?;
    let (mut deny, mut allow) = (Vec::<IpNetwork>::new(), Vec::<IpNetwork>::new());
    for rule in list(rules) {
        let [_, action, principal] = only(rule, ["name", "action", "principal"])?;
        let [named] = only(principal, ["clientCIDRs"])?;
        let named = field::<Vec<IpNetwork>>(named).filter(|all| !all.is_empty())?;
        match action.as_str()? {
            "Allow" => allow.extend(named),
            "Deny" if allow.is_empty() => deny.extend(named),
            _ => return None,
        }
    }
    if default.as_str() == Some("Allow") {
        return Some([deny, Vec::new()]);
    }
    // An empty list would allow everybody.
    (!allow.is_empty()).then_some([deny, allow])
}

fn auth(written: &Value) -> Option<Auth> {
    let [http, asked, fails_open] = only(written, ["http", "headersToExtAuth", "failOpen"])?;
    let [one, several, path, answered] = only(
        http,
        ["backendRef", "backendRefs", "path", "headersToBackend"],
    )?;
    let backend = match list(several) {
        [] => one,
        [first] => first,
        _ => return None,
    };
    let (path, mut request_headers) = (field::<String>(path)?, field::<Vec<String>>(asked)?);
    if field::<bool>(fails_open)? || path.contains('$') {
        return None;
    }
    request_headers.push("authorization".to_owned());
    Some(Auth {
        backend: ObjectRef::deserialize(backend)
            .ok()
            .filter(|of| of.is("", "Service"))?,
        target: format!("{}$request_uri", path.trim_end_matches('/')),
        request_headers,
        response_headers: field(answered)?,
    })
}

fn limits(written: &Value) -> Option<ClientLimits> {
    let [_, local] = only(written, ["type", "local"])?;
    let [rule] = list(only(local, ["rules"])?[0]) else {
        return None;
    };
    let [limit, headers] = only(rule, ["limit", "xRateLimitHeaders"])?;
    let [requests, unit] = only(limit, ["requests", "unit"])?;
    let requests = field::<u32>(requests)?;
    let seconds = match unit.as_str()? {
        "Second" => 1,
        "Minute" => 60,
        "Hour" => 3_600,
        "Day" => 86_400,
        _ => return None,
    };
    Some(ClientLimits {
        zone: "envoy".to_owned(),
        rates: vec![RateLimit {
            requests,
            seconds,
            burst: requests.checked_sub(1)?,
        }],
        shared: true,
        headers: headers.as_str().is_none_or(|of| of == "DraftVersion03"),
        ..ClientLimits::default()
    })
}

/// Whether a policy says that other proxies stand in front of its Gateway.
pub(super) fn names_proxies(spec: &Value) -> bool {
    spec["clientIPDetection"].is_object()
        || spec["proxyProtocol"].is_object()
        || spec["enableProxyProtocol"].as_bool() == Some(true)
}

impl Effect {
    /// `None` unless the proxy can enforce all of it.
    pub(super) fn read(kind: &str, spec: &Value) -> Option<Self> {
        let mut into = Self::default();
        for (name, value) in spec
            .as_object()
            .filter(|_| [SECURITY, TRAFFIC, CLIENT].contains(&kind))?
        {
            match (kind, name.as_str()) {
                (_, "targetRef" | "targetRefs" | "targetSelectors") => {}
                (_, "mergeType") => into.merges = true,
                (SECURITY, "cors") => into.cors = Some(cors(value)?),
                (SECURITY, "authorization") => {
                    [into.access.deny, into.access.allow] = ranges(value)?
                }
                (SECURITY, "extAuth") => into.auth = Some(auth(value)?),
                (TRAFFIC, "rateLimit") => into.access.limits = Some(limits(value)?),
                (CLIENT, "path") if *value == json!({"escapedSlashesAction": "KeepUnchanged"}) => {}
                _ => return None,
            }
        }
        let is_valid = into.apply(RouteRule::default()).is_ok();
        let has_setting = ["cors", "authorization", "extAuth", "rateLimit", "path"]
            .iter()
            .any(|name| spec[*name].is_object());
        (is_valid && has_setting).then_some(into)
    }

    /// Adds it to a rule, or says why both cannot hold together.
    pub fn apply(&self, mut rule: RouteRule) -> Result<RouteRule, String> {
        if *self == Self::default() {
            return Ok(rule);
        }
        rule.cors = rule.cors.or_else(|| self.cors.clone());
        if self.access != RouteAccess::default() {
            let (mut own, added) = (rule.access.take().unwrap_or_default(), self.access.clone());
            if (own.external.is_some() && added.external.is_some())
                || (own.limits.is_some() && added.limits.is_some())
                || !(own.allow.is_empty() || added.allow.is_empty())
            {
                return Err(
                    "the route and a policy have the same kind of access control; remove one"
                        .to_owned(),
                );
            }
            own.allow.extend(added.allow);
            own.deny.extend(added.deny);
            own.limits = own.limits.or(added.limits);
            own.external = own.external.or(added.external);
            rule.access = Some(own);
        }
        // The proxy changes headers before it authenticates, and Envoy afterwards. A credential for the backend would admit everybody.
        for asked in self
            .access
            .external
            .iter()
            .flat_map(|of| &of.request_headers)
        {
            let of_backends = rule
                .backends
                .iter()
                .filter_map(|of| Some(&of.filters.as_ref()?.request_headers));
            let changes = of_backends.chain([&rule.request_headers]);
            let mut names =
                changes.flat_map(|of| of.set.keys().chain(of.add.keys()).chain(&of.remove));
            if names.any(|name| name.eq_ignore_ascii_case(asked)) {
                return Err(format!(
                    "a filter may not change the header {asked}, which extAuth gets"
                ));
            }
        }
        rule.check()
            .map_err(|(name, fault)| format!("{name} {fault}"))?;
        Ok(rule)
    }
}

impl Policy {
    /// `None` if it is not enforced on such a target. A Gateway's access control never is, because its routes change one by one.
    pub(super) fn effect_on(
        &self,
        (kind, object): (&str, &ObjectMeta),
        target: &Target,
    ) -> Option<&Effect> {
        let effect = self.effect.as_ref()?;
        let fits = match kind {
            "HTTPRoute" | "GRPCRoute" => self.kind != CLIENT,
            "Gateway" => {
                target.section.is_none()
                    && effect.auth.is_none()
                    && effect.access == RouteAccess::default()
            }
            _ => false,
        };
        (fits && object.namespace.as_ref() == Some(&self.name.0)).then_some(effect)
    }
}

impl State {
    /// The policy of this kind that counts: one for the section, and then the oldest. The others become events.
    fn counting(
        &self,
        plan: &mut Plan,
        kind: &str,
        object: (&'static str, &ObjectMeta),
        covers: impl Fn(&String) -> bool,
    ) -> Option<&Effect> {
        let mut all = self.policies_on(object);
        all.retain(|(of, target)| {
            of.kind == kind
                && target.section.as_ref().is_none_or(&covers)
                && of.effect_on(object, target).is_some()
        });
        all.sort_by_key(|&(of, target)| (target.section.is_none(), of.created, &of.name));
        let &(first, place) = all.first()?;
        for (other, target) in all {
            if other.name != first.name && target.section == place.section {
                let message = format!(
                    "it is served without {kind} {}, because the older {} has the same target",
                    other.name.1, first.name.1
                );
                plan.note(object.0, object.1, "Ignored", message);
            }
        }
        first.effect.as_ref()
    }

    /// `has_trust` says that the Gateway's class names trusted proxies.
    pub fn inherited(&self, plan: &mut Plan, gateway: &ObjectMeta, has_trust: bool) -> Inherited {
        let object = ("Gateway", gateway);
        let [security, client] =
            [SECURITY, CLIENT].map(|kind| self.counting(plan, kind, object, |_| false));
        Inherited {
            cors: security.and_then(|of| of.cors.clone()),
            keeps_paths: client.is_some(),
            lacks_trust: !has_trust
                && self
                    .policies_on(object)
                    .iter()
                    .any(|(of, _)| of.names_proxies),
        }
    }

    /// The effect of all policies on one rule, or why its requests must be refused.
    pub fn effect(
        &self,
        plan: &mut Plan,
        (kind, route): (RouteKind, &Custom<Route>),
        index: usize,
        parents: &[&Parent],
    ) -> Result<Effect, String> {
        let (object, rules) = ((kind.name(), &route.metadata), &route.spec.rules);
        let covers = |section: &String| {
            rules
                .get(index)
                .is_some_and(|of| of.name.as_ref() == Some(section))
        };
        let [security, traffic] =
            [SECURITY, TRAFFIC].map(|of| self.counting(plan, of, object, covers));
        let mut effect = security.cloned().unwrap_or_default();
        let (namespace, name) = name_of(&route.metadata);
        for (policy, target) in self.policies_on(object) {
            if let Some(section) = &target.section
                && policy.is_access_control
                && policy.effect_on(object, target).is_some()
                && rules.iter().all(|of| of.name != target.section)
            {
                return Err(format!(
                    "{SECURITY} {} names the rule {section}, which does not exist",
                    policy.name.1
                ));
            }
        }
        effect.access.limits = traffic.and_then(|of| of.access.limits.clone());
        if let Some(limits) = &mut effect.access.limits {
            limits.zone = format!("{}.{index}.{name}", kind.name());
        }
        if kind.is_http() && security.is_none_or(|of| of.merges && of.cors.is_none()) {
            effect.cors = parents.first().and_then(|of| of.inherited.cors.clone());
            if parents.iter().any(|of| of.inherited.cors != effect.cors) {
                effect.cors = None;
                let message = "it is served without CORS, in which its Gateways differ; attach a SecurityPolicy to the route";
                plan.note(object.0, object.1, "Ignored", message.to_owned());
            }
        }
        // Envoy Gateway keeps the addresses of clients by default, and most lists allow the private ranges in which the nodes are.
        if !(effect.access.allow.is_empty() && effect.access.deny.is_empty()) {
            for parent in parents {
                let exposed = self.exposed.get(&parent.gateway.0, &parent.gateway.1);
                if let Some(problem) = exposed.and_then(|of| of.hidden_clients.as_ref()) {
                    return Err(format!("it has a {SECURITY}, and {}", problem.message));
                }
                if parent.inherited.lacks_trust {
                    return Err(format!(
                        "its {SECURITY} would see the proxies that a {CLIENT} names; set proxy-real-ip-cidr in the class's settings"
                    ));
                }
            }
        }
        if let Some(auth) = effect.auth.take() {
            let granted = self.check_grant((SECURITY, &namespace), ("", "Service"), &auth.backend);
            let found = granted.and_then(|(home, _)| {
                self.route_backend(
                    (RouteKind::Http, &home),
                    &auth.backend,
                    &mut BTreeSet::new(),
                )
            });
            let backend = found.map_err(|problem| format!("extAuth: {}", problem.message))?;
            effect.access.external = Some(ExternalAuth {
                backend: backend
                    .to_service()
                    .ok_or("the backend of extAuth is invalid")?,
                target: auth.target,
                method: None,
                request_headers: auth.request_headers,
                set_headers: BTreeMap::new(),
                response_headers: auth.response_headers,
                sign_in: None,
                relay_denials: true,
            });
        }
        Ok(effect)
    }
}
