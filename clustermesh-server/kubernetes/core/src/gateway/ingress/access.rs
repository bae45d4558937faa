//! ingress-nginx's annotations for source ranges, limits and basic authentication.

use clustermesh_api::manifest::{
    BasicAuth, ClientLimits, KIND_PROXY_PASSWORD_FILE, PasswordHash, RateLimit, RouteAccess,
};
use ipnetwork::IpNetwork;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::annotations::{Annotations, NGINX, items};
use super::auth_url::AuthUrl;
use crate::gateway::INGRESS_PREFIX;
use crate::gateway::plan::Plan;
use crate::gateway::state::State;
use crate::gateway::status::Problem;

/// ingress-nginx's defaults.
const BURST_MULTIPLIER: u32 = 5;
const LIMIT_STATUS: u16 = 503;

/// The source ranges and limits of an HTTPRoute or GRPCRoute. Its annotations have the same names in our domain.
pub fn route_access(kind: &str, route: &ObjectMeta) -> Result<RouteAccess, String> {
    const OURS: &str = "clustermesh.io/";
    let renamed = route
        .annotations
        .iter()
        .flatten()
        .filter_map(|(key, value)| {
            let name = key
                .strip_prefix(OURS)
                .filter(|name| name.starts_with("limit-") || name.contains("source-range"))?;
            Some((format!("{NGINX}{name}"), value.clone()))
        });
    let renamed = renamed.collect();
    let mut from = Annotations::new(&renamed);
    let mut access = Guard::read(&mut from, "").access;
    if let Some(limits) = &mut access.limits {
        limits.zone = format!("{kind}.{}", route.name.as_deref().unwrap_or_default());
        limits.status = None;
    }
    from.finish();
    let faults = [from.refused, from.ignored, from.unknown]
        .concat()
        .join(", ")
        .replace(NGINX, OURS);
    faults
        .is_empty()
        .then_some(access)
        .ok_or_else(|| format!("these annotations are unknown or invalid: {faults}"))
}

/// The access control that an Ingress asks for.
pub(super) struct Guard<'a> {
    /// The parts that need no other object.
    pub access: RouteAccess,
    pub basic: Option<AuthSecret<'a>>,
    pub external: Option<AuthUrl<'a>>,
}

pub(super) struct AuthSecret<'a> {
    name: &'a str,
    is_map: bool,
    realm: &'a str,
}

impl<'a> Guard<'a> {
    /// `name` is that of the Ingress.
    pub fn read(from: &mut Annotations<'a>, name: &str) -> Self {
        let [new, old] =
            ["allowlist-source-range", "whitelist-source-range"].map(|name| ranges(from, name));
        let rule = "must be a size, such as 8m";
        let mut guard = Self {
            access: RouteAccess {
                deny: ranges(from, "denylist-source-range").unwrap_or_default(),
                allow: new.or(old).unwrap_or_default(),
                body_bytes_max: from.parsed("proxy-body-size", rule, size).unwrap_or(0),
                limits: limits(from, name),
                ..RouteAccess::default()
            },
            basic: auth_secret(from),
            external: AuthUrl::read(from),
        };
        let authenticates = guard.basic.is_some() || guard.external.is_some();
        if from.one_of("satisfy", &["all", "any"]) == Some("any") && authenticates {
            guard.access.trusted = std::mem::take(&mut guard.access.allow);
        }
        guard
    }

    /// Whether its outcome depends on the client's address.
    pub fn needs_addresses(&self) -> bool {
        let access = &self.access;
        let mut ranges = [&access.allow, &access.deny, &access.trusted]
            .into_iter()
            .flatten();
        access.limits.is_some() || ranges.any(|range| range.prefix() > 0)
    }
}

pub(super) fn ranges(from: &mut Annotations<'_>, name: &str) -> Option<Vec<IpNetwork>> {
    from.parsed(name, "must be addresses or CIDRs, with commas", |text| {
        let ranges: Option<Vec<_>> = items(text).map(|range| range.parse().ok()).collect();
        // An empty list would allow everybody.
        ranges.filter(|ranges| !ranges.is_empty())
    })
}

fn size(text: &str) -> Option<u64> {
    let text = text.to_ascii_lowercase();
    let digits = text.trim_end_matches(char::is_alphabetic);
    let shift = match &text[digits.len()..] {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(1 << shift)
}

fn limits(from: &mut Annotations<'_>, ingress: &str) -> Option<ClientLimits> {
    let multiplier = from.number("limit-burst-multiplier").filter(|of| *of > 0);
    let rates = [("limit-rps", 1), ("limit-rpm", 60)].map(|(name, seconds)| {
        let requests = from.number(name).filter(|requests| *requests > 0)?;
        let burst = requests.saturating_mul(multiplier.unwrap_or(BURST_MULTIPLIER));
        Some(RateLimit {
            requests,
            seconds,
            burst,
        })
    });
    let [new, old] = ["limit-allowlist", "limit-whitelist"].map(|name| ranges(from, name));
    let limits = ClientLimits {
        zone: format!("{INGRESS_PREFIX}{ingress}"),
        rates: rates.into_iter().flatten().collect(),
        concurrent: from.number("limit-connections").unwrap_or(0),
        exempt: new.or(old).unwrap_or_default(),
        status: Some(LIMIT_STATUS),
        ..ClientLimits::default()
    };
    (limits.concurrent > 0 || !limits.rates.is_empty()).then_some(limits)
}

fn auth_secret<'a>(from: &mut Annotations<'a>) -> Option<AuthSecret<'a>> {
    let realm = from.text("auth-realm").unwrap_or_default();
    let form = from.one_of("auth-secret-type", &["auth-file", "auth-map"]);
    from.one_of("auth-type", &["basic"])?;
    let name = from.text("auth-secret");
    if name.is_none() {
        from.reject("auth-type", "needs auth-secret");
    }
    Some(AuthSecret {
        name: name?,
        is_map: form == Some("auth-map"),
        realm,
    })
}

impl State {
    /// Adds the manifest of a Secret with passwords. Only those that an Ingress uses reach the store.
    pub(super) fn use_passwords(
        &self,
        plan: &mut Plan,
        namespace: &str,
        wish: &AuthSecret<'_>,
        problems: &mut Vec<Problem>,
    ) -> Result<BasicAuth, String> {
        let fault = |text: &str| format!("auth-secret {} {text}", wish.name);
        let name = match wish.name.split_once('/') {
            Some((own, name)) if own == namespace => name,
            Some(_) => return Err(fault("is in another namespace; copy it")),
            None => wish.name,
        };
        let secret = self
            .secret_parts(namespace, name)
            .and_then(|of| of.passwords.as_ref());
        let secret = secret.ok_or_else(|| {
            fault("is no Secret of type Opaque with an htpasswd file in the key `auth`")
        })?;
        let (users, form, place) = match wish.is_map {
            true => (&secret.map, "map", "its values"),
            false => (&secret.file, "file", "the passwords in its key `auth`"),
        };
        let rule = format!("{place} {}", PasswordHash::RULE);
        if users.spec.users.is_empty() {
            return Err(fault(&format!("has no usable user: {rule}")));
        }
        if users.unusable > 0 {
            let text = format!("has users who cannot sign in ({}): {rule}", users.unusable);
            problems.push(Problem::new("Ignored", fault(&text)));
        }
        let name = format!("{INGRESS_PREFIX}{form}.{name}");
        let added = plan.add(KIND_PROXY_PASSWORD_FILE, namespace, name, &users.spec);
        Ok(BasicAuth {
            passwords: added.map_err(|error| fault(&format!("cannot be stored: {error}")))?,
            realm: wish.realm.to_owned(),
        })
    }
}
