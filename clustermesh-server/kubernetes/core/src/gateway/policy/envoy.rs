//! The policies of Envoy Gateway that the proxy can enforce: source ranges, external authentication, CORS and local rate limits.
//!
//! A policy is translated whole or not at all. An unknown field may narrow what the known ones allow.

use clustermesh_api::manifest::{ClientLimits, RateLimit, RouteAccess, RouteCors, RouteRule};
use ipnetwork::IpNetwork;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::SignedDuration;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Policy, Target};
use crate::gateway::api::ObjectRef;
use crate::gateway::status::list;

pub const GROUP: &str = "gateway.envoyproxy.io";
pub const SECURITY: &str = "SecurityPolicy";
pub const TRAFFIC: &str = "BackendTrafficPolicy";
pub const CLIENT: &str = "ClientTrafficPolicy";

/// The settings of one policy, or of all that apply to a rule.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Effect {
    pub access: RouteAccess,
    pub cors: Option<RouteCors>,
    /// Becomes `access.external` when its Service has been found.
    pub auth: Option<Auth>,
    /// It adds to the Gateway's policy, instead of replacing that.
    pub merges: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Auth {
    pub backend: ObjectRef,
    pub target: String,
    pub request_headers: Vec<String>,
    pub response_headers: Vec<String>,
}

/// The effect of a Gateway's policies.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Inherited {
    pub cors: Option<RouteCors>,
    pub keeps_paths: bool,
    /// Proxies stand in front, and the class trusts none.
    pub lacks_trust: bool,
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
    pub fn effect_on(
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
