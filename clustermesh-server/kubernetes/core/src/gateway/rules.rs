//! The rules of all kinds of routes. Nothing here depends on a route's parents.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::manifest::{
    ExternalAuth, HeaderChanges, ListenerProtocol, RouteAccess, RouteBackend, RouteCors,
    RouteFilters, RouteMatch, RouteMirror, RoutePath, RouteRedirect, RouteRetry, RouteRewrite,
    RouteRule, RouteSession, SessionKind,
};
use k8s_openapi::jiff::SignedDuration;

use super::api::{
    Auth, Cors, Custom, Filter, HeaderModifier, Match, Method, Mirror, ObjectRef, PathChange,
    Route, RouteKind, Rule, SessionPersistence, Term, UrlChange,
};
use super::ingress::{directory, route_access};
use super::names::{digest, name_of};
use super::parents::Parent;
use super::plan::Plan;
use super::policy::envoy::Effect;
use super::state::State;
use super::status::Problem;
use super::target::Target;

/// The rules of a route, and what is wrong with them.
#[derive(Default)]
pub struct Translated {
    pub rules: Vec<RouteRule>,
    /// Whether some part works as it is written.
    pub has_valid_rule: bool,
    pub invalid: Vec<Problem>,
    pub references: Vec<Problem>,
    pub ignored: Vec<String>,
    /// About rules whose access control cannot be enforced.
    pub refused: Vec<String>,
    /// The backends to which BackendTLSPolicies apply.
    pub targets: BTreeSet<Target>,
}

/// Finds the backend of a `backendRef`, as [`State::route_backend`] does.
type Resolve<'a> = dyn Fn(&ObjectRef, &mut BTreeSet<Target>) -> Result<RouteBackend, Problem> + 'a;

struct Translation<'a> {
    resolve: &'a Resolve<'a>,
    kind: RouteKind,
    namespace: String,
    name: String,
    /// The source ranges and limits of all rules.
    access: RouteAccess,
    result: Translated,
}

impl State {
    /// The rules for Gateways. `plan` gets the events about attached policies that restrict nothing.
    pub(crate) fn translate_rules(
        &self,
        plan: &mut Plan,
        kind: RouteKind,
        route: &Custom<Route>,
        parents: &[&Parent],
    ) -> Translated {
        let (namespace, _) = name_of(&route.metadata);
        let (subject, rules) = ((kind.name(), &route.metadata), &route.spec.rules);
        let mut guards = BTreeMap::<usize, String>::new();
        for guard in self.guards(plan, subject, subject) {
            // Some implementations make up names for rules that have none. An unknown name therefore stands for all rules.
            let is_for_one =
                guard.section.is_some() && rules.iter().any(|of| of.name == guard.section);
            let meant = rules
                .iter()
                .enumerate()
                .filter(|(_, of)| !is_for_one || of.name == guard.section);
            guards.extend(meant.map(|(index, _)| (index, guard.reason.clone())));
        }
        for (index, rule) in rules.iter().enumerate() {
            for written in &rule.backend_refs {
                let (namespace, name) = written.resolve(&namespace);
                let backend = match written.kind.as_deref() {
                    Some("ServiceImport") => self
                        .imports
                        .get(&namespace, &name)
                        .map(|of| ("ServiceImport", &of.metadata)),
                    _ => self
                        .services
                        .get(&namespace, &name)
                        .map(|of| ("Service", &of.metadata)),
                };
                let guard = backend.and_then(|of| self.guards(plan, subject, of).pop());
                guards.extend(guard.map(|guard| (index, guard.reason)));
            }
        }
        let effects = Vec::from_iter((0..rules.len()).map(|index| match guards.remove(&index) {
            Some(reason) => Err(reason),
            None => self.effect(plan, (kind, route), index, parents),
        }));
        translate_guarded(kind, route, &effects, &|written, used| {
            self.route_backend((kind, &namespace), written, used)
        })
    }
}

pub fn translate_rules(
    kind: RouteKind,
    route: &Custom<Route>,
    resolve: &Resolve<'_>,
) -> Translated {
    translate_guarded(kind, route, &[], resolve)
}

/// For each rule, `effects` has its attached policies, or why it must be refused.
fn translate_guarded(
    kind: RouteKind,
    route: &Custom<Route>,
    effects: &[Result<Effect, String>],
    resolve: &Resolve<'_>,
) -> Translated {
    let (namespace, name) = name_of(&route.metadata);
    let access = route_access(kind.name(), &route.metadata).and_then(|access| {
        let fits = kind.is_http() || access == RouteAccess::default();
        fits.then_some(access)
            .ok_or_else(|| "source ranges and limits need an HTTPRoute or GRPCRoute".to_owned())
    });
    let mut translation = Translation {
        access: access.clone().unwrap_or_default(),
        resolve,
        kind,
        namespace,
        name,
        result: Translated::default(),
    };
    for (index, rule) in route.spec.rules.iter().enumerate() {
        let none = Ok(Effect::default());
        let effect = effects.get(index).unwrap_or(&none).as_ref();
        translation.add_rule(
            &route.spec.hostnames,
            index,
            rule,
            access.as_ref().and(effect),
        );
    }
    translation.result
}

impl Translation<'_> {
    fn invalid(&mut self, index: usize, text: &str) {
        let message = format!("Dropped Rule {index}: {text}");
        self.result
            .invalid
            .push(Problem::new("UnsupportedValue", message));
    }

    fn add_rule(
        &mut self,
        hostnames: &[String],
        index: usize,
        rule: &Rule,
        effect: Result<&Effect, &String>,
    ) {
        let of_backends = rule.backend_refs.iter().flat_map(|of| &of.filters);
        let is_guarded = !effect.is_ok_and(|of| of.access == RouteAccess::default())
            || self.access != RouteAccess::default()
            || rule
                .filters
                .iter()
                .chain(of_backends)
                .any(Filter::may_restrict);
        let takes_all = self.kind.is_http() && rule.matches.is_empty();
        let mut matches = Vec::from_iter(takes_all.then(RouteMatch::default));
        for (place, written) in rule.matches.iter().enumerate() {
            match route_match(written) {
                Ok(found) => matches.push(found),
                // Otherwise a wider rule would take the requests without authentication.
                Err(text) if is_guarded => {
                    let path = written.path.as_ref().map_or("/", |of| directory(&of.value));
                    let path = if path.starts_with('/') { path } else { "/" };
                    self.invalid(
                        index,
                        &format!("match {place} closes {path} with status 500: {text}"),
                    );
                    let closed = RouteRule {
                        hostnames: hostnames.to_vec(),
                        matches: vec![RouteMatch {
                            path: RoutePath::Prefix(path.to_owned()),
                            ..RouteMatch::default()
                        }],
                        status: Some(500),
                        ..RouteRule::default()
                    };
                    // Of rules that match equally well, the first one wins.
                    self.result.rules.insert(0, closed);
                }
                Err(text) => self.invalid(index, &format!("match {place} is left out: {text}")),
            }
        }
        if matches.is_empty() && self.kind.is_http() {
            return;
        }
        let selection = RouteRule {
            name: rule.name.clone(),
            hostnames: hostnames.to_vec(),
            matches,
            ..RouteRule::default()
        };
        let of_session = rule
            .session_persistence
            .iter()
            .flat_map(|of| of.others.keys());
        for field in rule.others.keys().chain(of_session) {
            let text = format!("rule {index} is served without {field}, which is not supported");
            self.result.ignored.push(text);
        }
        let actions = self.actions(index, rule, selection.clone());
        let status = if effect.is_err() { 403 } else { 500 };
        match effect
            .map_err(String::clone)
            .and_then(|of| of.apply(actions?))
        {
            Ok(translated) => {
                self.result.has_valid_rule = true;
                self.result.rules.push(translated);
            }
            // A filter may be an access check, so its requests must not reach another rule either.
            Err(text) => {
                self.invalid(index, &format!("its requests get status {status}: {text}"));
                self.result
                    .refused
                    .extend(is_guarded.then(|| format!("rule {index} is not served: {text}")));
                self.result.rules.push(RouteRule {
                    status: Some(status),
                    ..selection
                });
            }
        }
    }

    fn actions(
        &mut self,
        index: usize,
        rule: &Rule,
        mut into: RouteRule,
    ) -> Result<RouteRule, String> {
        for written in &rule.backend_refs {
            let filters = self.filters(&written.filters)?;
            let backend = self.backend(written).unwrap_or(RouteBackend::INVALID);
            into.backends.push(RouteBackend {
                weight: written.weight.unwrap_or(1),
                filters: (!written.filters.is_empty()).then(|| Box::new(filters)),
                ..backend
            });
        }
        let (checks, others): (Vec<_>, Vec<_>) =
            rule.filters.iter().partition(|of| of.is_access_check());
        into.set_filters(self.filters(others)?);
        let external = match checks[..] {
            [] => None,
            [check] => Some(self.external_auth(&check.external_auth)?),
            _ => return Err("a rule takes only one ExternalAuth".to_owned()),
        };
        let access = RouteAccess {
            external,
            ..self.access.clone()
        };
        into.access = (access != RouteAccess::default()).then(|| Box::new(access));
        into.backend_timeout_ms = milliseconds(rule.timeouts.backend_request.as_deref())?;
        // The proxy's default must not cut a longer timeout of backends. A gRPC call has its client's deadline.
        let is_unlimited = into.backend_timeout_ms.is_some() || self.kind == RouteKind::Grpc;
        into.timeout_ms =
            milliseconds(rule.timeouts.request.as_deref())?.or(is_unlimited.then_some(0));
        if let Some(retry) = &rule.retry {
            into.retry = Some(RouteRetry {
                attempts: retry.attempts,
                codes: retry.codes.clone(),
                backoff_ms: milliseconds(retry.backoff.as_deref())?,
            });
        }
        if let Some(written) = &rule.session_persistence {
            let identity = format!(
                "{}/{}/{}/{index}",
                self.kind.name(),
                self.namespace,
                self.name
            );
            into.session = Some(session(written, &identity)?);
        }
        checked(&into).map(|()| into)
    }

    /// Notes the problem of an invalid reference.
    fn backend(&mut self, written: &ObjectRef) -> Option<RouteBackend> {
        let found = (self.resolve)(written, &mut self.result.targets);
        found
            .map_err(|problem| self.result.references.push(problem))
            .ok()
    }

    fn filters<'a>(
        &mut self,
        written: impl IntoIterator<Item = &'a Filter>,
    ) -> Result<RouteFilters, String> {
        let mut into = RouteFilters::default();
        for filter in written {
            match filter.r#type.as_str() {
                "RequestHeaderModifier" => {
                    into.request_headers = header_changes(&filter.request_header_modifier)
                }
                "ResponseHeaderModifier" => {
                    into.response_headers = header_changes(&filter.response_header_modifier)
                }
                "RequestRedirect" => into.redirect = Some(redirect(&filter.request_redirect)),
                "URLRewrite" => {
                    into.rewrite = RouteRewrite {
                        hostname: filter.url_rewrite.hostname.clone(),
                        path: new_path(&filter.url_rewrite.path),
                    };
                }
                "RequestMirror" => into.mirrors.extend(self.mirror(&filter.request_mirror)),
                "CORS" => into.cors = Some(cors(&filter.cors)),
                other => return Err(format!("the filter {other} is not supported here")),
            }
        }
        Ok(into)
    }

    fn external_auth(&mut self, written: &Auth) -> Result<ExternalAuth, String> {
        if written.protocol != "HTTP" || written.forward_body.max_size > 0 {
            return Err("ExternalAuth needs the protocol HTTP, and no forwardBody".to_owned());
        }
        let backend = self
            .backend(&written.backend_ref)
            .and_then(|of| of.to_service());
        let http = &written.http;
        let mut response_headers = http.allowed_response_headers.clone();
        if response_headers.is_empty() {
            response_headers.push("*".to_owned());
        }
        Ok(ExternalAuth {
            backend: backend.ok_or("the backend of ExternalAuth is invalid")?,
            target: format!("{}$request_uri", http.path.trim_end_matches('/')),
            method: None,
            request_headers: [&http.allowed_headers[..], &["authorization".to_owned()]].concat(),
            set_headers: BTreeMap::new(),
            response_headers,
            sign_in: None,
            relay_denials: true,
        })
    }

    fn mirror(&mut self, written: &Mirror) -> Option<RouteMirror> {
        Some(RouteMirror {
            backend: self.backend(&written.backend_ref)?.to_service()?,
            numerator: written.percent.or(written.fraction.numerator),
            denominator: written.fraction.denominator,
        })
    }
}

fn checked(rule: &RouteRule) -> Result<(), String> {
    rule.check()
        .map_err(|(field, fault)| format!("{field} {fault}"))
}

fn milliseconds(text: Option<&str>) -> Result<Option<u64>, String> {
    let parse = |text: &str| {
        let duration = text.parse::<SignedDuration>().ok();
        let number = duration.and_then(|of| u64::try_from(of.as_millis()).ok());
        number.ok_or_else(|| format!("{text} is no duration"))
    };
    text.map(parse).transpose()
}

/// `identity` tells the rule from all others, whose sessions must not share a default name.
fn session(written: &SessionPersistence, identity: &str) -> Result<RouteSession, String> {
    let default_name = || format!("session-{:016x}", digest(identity));
    let lifetime = milliseconds(written.absolute_timeout.as_deref())?.filter(|ms| *ms > 0);
    let is_header = written.r#type.as_deref() == Some("Header");
    Ok(RouteSession {
        name: written.session_name.clone().unwrap_or_else(default_name),
        kind: if is_header {
            SessionKind::Header
        } else {
            SessionKind::Cookie
        },
        lifetime_seconds: lifetime.map(|ms| ms.div_ceil(1000)),
        permanent: written.cookie_config.lifetime_type.as_deref() == Some("Permanent"),
        ..RouteSession::default()
    })
}

type Values = BTreeMap<String, String>;

/// Of terms with the same name, the first one counts.
fn by_name(terms: &[Term], name: fn(&str) -> String) -> Values {
    let pairs = terms
        .iter()
        .rev()
        .map(|term| (name(&term.name), term.value.clone()));
    pairs.collect()
}

fn is_regex(kind: Option<&str>) -> Result<bool, String> {
    match kind {
        None | Some("Exact") => Ok(false),
        Some("RegularExpression") => Ok(true),
        Some(other) => Err(format!("the type {other} is not supported")),
    }
}

/// The exact values, and the regular expressions.
fn conditions(terms: &[Term], name: fn(&str) -> String) -> Result<(Values, Values), String> {
    let (mut exact, mut regexes) = (Values::new(), Values::new());
    for term in terms {
        let name = name(&term.name);
        if !exact.contains_key(&name) && !regexes.contains_key(&name) {
            let into = if is_regex(term.r#type.as_deref())? {
                &mut regexes
            } else {
                &mut exact
            };
            into.insert(name, term.value.clone());
        }
    }
    Ok((exact, regexes))
}

fn route_match(written: &Match) -> Result<RouteMatch, String> {
    let mut found = RouteMatch::default();
    (found.headers, found.header_regexes) = conditions(&written.headers, str::to_ascii_lowercase)?;
    (found.query, found.query_regexes) = conditions(&written.query_params, str::to_owned)?;
    if let Some(Term { r#type, value, .. }) = &written.path {
        found.path = match r#type.as_deref() {
            None | Some("PathPrefix") => RoutePath::Prefix(value.clone()),
            kind if is_regex(kind)? => RoutePath::Regex(value.clone()),
            _ => RoutePath::Exact(value.clone()),
        };
    }
    match &written.method {
        None => {}
        Some(Method::Http(method)) => found.method = Some(method.clone()),
        Some(Method::Grpc {
            r#type,
            service,
            method,
        }) => {
            found.path = grpc_path(
                is_regex(r#type.as_deref())?,
                service.as_deref(),
                method.as_deref(),
            );
        }
    }
    let alone = RouteRule {
        matches: vec![found.clone()],
        ..RouteRule::default()
    };
    checked(&alone).map(|()| found)
}

/// A call has the path `/SERVICE/METHOD`. The CRD allows no special character in an exact method.
fn grpc_path(is_regex: bool, service: Option<&str>, method: Option<&str>) -> RoutePath {
    let [service, method] = [service, method].map(|name| name.filter(|name| !name.is_empty()));
    match (service.map(|name| name.trim_start_matches('.')), method) {
        (Some(service), Some(method)) if !is_regex => {
            RoutePath::Exact(format!("/{service}/{method}"))
        }
        (Some(service), None) if !is_regex => RoutePath::Prefix(format!("/{service}")),
        _ => {
            // Anchors cannot match in the middle of the path.
            let [service, method] = [service, method].map(|part| {
                part.map_or("[^/]+", |text| {
                    text.trim_start_matches('^').trim_end_matches('$')
                })
            });
            RoutePath::Regex(format!("/(?:{service})/(?:{method})"))
        }
    }
}

fn redirect(to: &UrlChange) -> RouteRedirect {
    let protocol = |scheme| {
        if scheme == "http" {
            ListenerProtocol::Http
        } else {
            ListenerProtocol::Https
        }
    };
    RouteRedirect {
        status: to.status_code,
        protocol: to.scheme.as_deref().map(protocol),
        hostname: to.hostname.clone(),
        port: to.port,
        path: new_path(&to.path),
    }
}

fn cors(written: &Cors) -> RouteCors {
    RouteCors {
        allow_origins: written.allow_origins.clone(),
        allow_credentials: written.allow_credentials,
        allow_methods: written.allow_methods.clone(),
        allow_headers: written.allow_headers.clone(),
        expose_headers: written.expose_headers.clone(),
        max_age_seconds: written.max_age,
    }
}

fn header_changes(modifier: &HeaderModifier) -> HeaderChanges {
    HeaderChanges {
        remove: modifier.remove.clone(),
        set: by_name(&modifier.set, str::to_ascii_lowercase),
        add: by_name(&modifier.add, str::to_ascii_lowercase),
    }
}

fn new_path(change: &PathChange) -> Option<RoutePath> {
    let absolute = |path: &String| format!("/{}", path.trim_prefix('/'));
    let whole = change
        .replace_full_path
        .as_ref()
        .map(absolute)
        .map(RoutePath::Exact);
    whole.or_else(|| {
        change
            .replace_prefix_match
            .as_ref()
            .map(absolute)
            .map(RoutePath::Prefix)
    })
}
