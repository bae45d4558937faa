//! The rules of one Ingress.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::manifest::{
    ProxyFeature, ProxyRouteSpec, RouteAccess, RouteBackend, RouteMatch, RoutePath, RouteRedirect,
    RouteRule,
};
use k8s_openapi::api::networking::v1::IngressBackend;
use kube_core::ResourceExt as _;

use super::annotations::Annotations;
use super::class::Class;
use super::site::{Path, Site};
use super::snippet::require_variables;
use crate::gateway::plan::Plan;
use crate::gateway::state::State;
use crate::gateway::status::Problem;

/// The access control for each host of an Ingress.
pub(super) type Accesses<'a> = BTreeMap<Option<&'a str>, RouteAccess>;

impl State {
    /// Resolves what the access control refers to.
    ///
    /// # Errors
    /// A part of it cannot be enforced.
    pub(super) fn ingress_access<'a>(
        &self,
        plan: &mut Plan,
        class: &Class<'_, '_>,
        site: &Site<'a>,
        problems: &mut Vec<Problem>,
    ) -> Result<Accesses<'a>, String> {
        if !site.annotations.refused.is_empty() {
            return Err(site.annotations.refused.join(", "));
        }
        if let Some(refusal) = &class.settings.refusal {
            return Err(refusal.clone());
        }
        if class.settings.lacks_trust && site.guard.needs_addresses() {
            return Err(
                "source ranges and limits need proxy-real-ip-cidr in the class's settings"
                    .to_owned(),
            );
        }
        if let Some(key) = site.host_guard {
            for host in site.servers() {
                self.host_tls(site, host)
                    .map_err(|error| format!("{key} ({error})"))?;
            }
        }
        let mut common = site.guard.access.clone();
        if let Some(wish) = &site.guard.basic {
            common.basic = Some(self.use_passwords(plan, site.namespace, wish, problems)?);
        }
        let mut accesses = Accesses::new();
        let guarded = site.paths.iter().filter(|path| !path.is_solver());
        for host in BTreeSet::from_iter(guarded.map(|path| path.host)) {
            let mut access = common.clone();
            if let Some(wish) = &site.guard.external {
                let external = self.external_auth(class, site, host, wish);
                access.external = Some(external.map_err(|error| format!("auth-url: {error}"))?);
            }
            let alone = RouteRule {
                access: Some(Box::new(access.clone())),
                ..RouteRule::default()
            };
            alone
                .check()
                .map_err(|(field, fault)| format!("{field} {fault}"))?;
            accesses.insert(host, access);
        }
        Ok(accesses)
    }

    /// A path whose host is not in `accesses` is refused. It keeps a rule, or another Ingress could serve it without access control.
    pub(super) fn ingress_rules<'a>(
        &self,
        class: &Class<'_, '_>,
        site: &Site<'a>,
        accesses: &Accesses<'a>,
        problems: &mut Vec<Problem>,
    ) -> Vec<RouteRule> {
        let mut rules = Vec::new();
        for path in &site.paths {
            let mut report = |outcome: &str, reason: &str| {
                let message = format!("path {} {outcome}: {reason}", path.text.unwrap_or("/"));
                problems.push(Problem::new("Ignored", message));
            };
            let bare = |matched: Option<RoutePath>| RouteRule {
                hostnames: Vec::from_iter(path.host.map(str::to_owned)),
                matches: Vec::from_iter(matched.map(on)),
                ..RouteRule::default()
            };
            let closed = |rule: RouteRule, status| RouteRule {
                status: Some(status),
                ..rule
            };
            let matched = match class.matched(path) {
                Ok(matched) => bare(matched),
                Err((reason, _)) if !site.is_guarded() => {
                    report("is left out", &reason);
                    continue;
                }
                Err((reason, wider)) => {
                    report(
                        &format!("closes {} with status 403", path.directory()),
                        &reason,
                    );
                    closed(bare(Some(wider)), 403)
                }
            };
            let access = accesses
                .get(&path.host)
                .filter(|_| matched.status.is_none() && !path.is_solver());
            let rule = match access.map(|access| filtered(class, site, path, &matched, access)) {
                Some(Ok(rule)) => rule,
                other => match (matched.check(), other) {
                    (Err((_, fault)), _) => {
                        report("is left out", &fault.to_string());
                        continue;
                    }
                    // Without its rewrite or redirect, the backend would serve paths that were not meant.
                    (_, Some(Err(reason))) => {
                        report("gets status 500", &reason);
                        closed(matched, 500)
                    }
                    _ if path.is_solver() => matched,
                    _ => closed(matched, 403),
                },
            };
            match (rule.status, closer(class, site, path)) {
                (Some(_), _) => rules.push(rule),
                (None, Some(reason)) => {
                    let message = format!(
                        "path {} gets status 403, because {reason}; see the events there",
                        path.text.unwrap_or("/"),
                    );
                    problems.push(Problem::new("Refused", message));
                    rules.push(closed(
                        RouteRule {
                            matches: rule.matches,
                            ..bare(None)
                        },
                        403,
                    ));
                }
                (None, None) => {
                    rules.extend(self.with_backends(class, (site, path), rule, problems))
                }
            }
        }
        if site.host_guard.is_some() {
            // Otherwise rules for other hosts would get the paths that no Ingress has.
            let closed = site
                .servers()
                .into_iter()
                .filter(|host| class.protection(*host).is_err());
            let hosts = Vec::from_iter(closed.flatten().map(str::to_owned));
            rules.extend((!hosts.is_empty()).then(|| RouteRule {
                hostnames: hosts,
                status: Some(403),
                ..RouteRule::default()
            }));
        }
        rules.extend(own_redirects(class, site, problems));
        rules
    }

    fn with_backends<'a>(
        &self,
        class: &Class<'_, '_>,
        (site, path): (&Site<'a>, &Path<'a>),
        mut rule: RouteRule,
        problems: &mut Vec<Problem>,
    ) -> Vec<RouteRule> {
        let backend = self.ingress_backend(site.namespace, path.backend);
        // Charts name any Service for a path that only redirects.
        let backend = backend.unwrap_or_else(|problem| {
            problems.extend(rule.redirect.is_none().then_some(problem));
            RouteBackend::INVALID
        });
        if path.is_solver() {
            rule.backends = vec![backend];
            return vec![rule];
        }
        if let Some(service) = self.services.get(site.namespace, path.service()) {
            let mut of_service = Annotations::new(service.annotations());
            of_service.finish();
            let keys = [of_service.refused, of_service.ignored, of_service.unknown]
                .concat()
                .join(", ");
            let message = format!(
                "these annotations of Service {} have no effect: {keys}",
                path.service()
            );
            problems.extend((!keys.is_empty()).then(|| Problem::new("Ignored", message)));
        }
        if let Some(host) = path
            .host
            .filter(|host| rule.https_only && !class.serves_https(host))
        {
            let message = format!(
                "{host} is redirected to HTTPS, but has no certificate; add spec.tls, or default-ssl-certificate to the class's settings"
            );
            problems.push(Problem::new("NoCertificate", message));
        }
        require_variables(&mut rule);
        rule.backends = vec![site.options.backend(backend)];
        let with_canary = class.canary_of(site, path).and_then(|(of, its)| {
            let backend = self.ingress_backend(of.namespace, its.backend).ok()?;
            Some(
                of.canary
                    .as_ref()?
                    .rules(&rule, &site.options.backend(backend)),
            )
        });
        with_canary.unwrap_or_else(|| vec![rule])
    }

    pub(super) fn ingress_backend(
        &self,
        namespace: &str,
        backend: &IngressBackend,
    ) -> Result<RouteBackend, Problem> {
        let service = backend.service.as_ref();
        let service =
            service.ok_or_else(|| Problem::new("InvalidKind", "only Services can be backends"))?;
        let wanted = service.port.clone().unwrap_or_default();
        self.backend(
            namespace,
            &service.name,
            (wanted.number, wanted.name.as_deref()),
        )
    }
}

/// Adds the handshakes of the Ingress's hosts, whichever Ingress has asked for them, and binds the rules to them.
pub(super) fn add_hosts(class: &Class<'_, '_>, site: &Site<'_>, route: &mut ProxyRouteSpec) {
    let found = site
        .servers()
        .into_iter()
        .filter_map(|host| class.protection(host).ok()?);
    route.hosts = found.collect();
    for rule in &mut route.rules {
        let text = rule.matches.first().map(|of| of.path.text());
        let is_solver = rule.is_acme_challenge()
            && site
                .paths
                .iter()
                .filter(|of| of.text == text)
                .all(Path::is_solver);
        if !is_solver
            && route
                .hosts
                .iter()
                .any(|of| rule.hostnames.contains(&of.hostname))
        {
            rule.require(ProxyFeature::HostTls);
        }
    }
}

/// Says which other Ingress closes a path.
fn closer(class: &Class<'_, '_>, site: &Site<'_>, path: &Path<'_>) -> Option<String> {
    match class.protection(path.host) {
        Err(reason) if !path.is_solver() => Some(reason),
        _ => Some(format!(
            "Ingress {} closes it",
            class.closer_of(site, path)?.name_any()
        )),
    }
}

fn on(path: RoutePath) -> RouteMatch {
    RouteMatch {
        path,
        ..RouteMatch::default()
    }
}

/// The rule for the requests that `matched` selects, still without backends.
fn filtered(
    class: &Class<'_, '_>,
    site: &Site<'_>,
    path: &Path<'_>,
    matched: &RouteRule,
    access: &RouteAccess,
) -> Result<RouteRule, String> {
    let mut rule = RouteRule {
        hostnames: matched.hostnames.clone(),
        matches: matched.matches.clone(),
        https_only: is_https_only(class, site, path.host),
        access: (*access != RouteAccess::default()).then(|| Box::new(access.clone())),
        ..site.options.rule(path.text, path.directory())?
    };
    let of_host = class.headers_of_host(path.host);
    for snippet in of_host
        .iter()
        .flat_map(|of| &of.host_snippet)
        .chain(&site.snippet)
    {
        snippet.apply(&mut rule);
    }
    rule.check()
        .map_err(|(field, fault)| format!("{field} {fault}"))?;
    Ok(rule)
}

/// The rules for `app-root` and `from-to-www-redirect`.
fn own_redirects(
    class: &Class<'_, '_>,
    site: &Site<'_>,
    problems: &mut Vec<Problem>,
) -> Vec<RouteRule> {
    let mut rules = Vec::new();
    for host in BTreeSet::from_iter(site.paths.iter().map(|path| path.host)) {
        if let Some(root) = site.options.app_root {
            let mut rule = RouteRule {
                hostnames: Vec::from_iter(host.map(str::to_owned)),
                matches: vec![on(RoutePath::Exact("/".to_owned()))],
                https_only: is_https_only(class, site, host),
                redirect: Some(RouteRedirect::default()),
                ..RouteRule::default()
            };
            // The root may have a query or a fragment, which the path of a redirect cannot.
            rule.response_headers
                .set
                .insert("location".to_owned(), root.to_owned());
            rules.push(("app-root", rule));
        }
        let Some(host) = host.filter(|host| site.options.redirects_www && !host.starts_with('*'))
        else {
            continue;
        };
        let alias = host
            .strip_prefix("www.")
            .map_or_else(|| format!("www.{host}"), str::to_owned);
        let is_free = !class.has_host(&alias);
        let rule = RouteRule {
            hostnames: vec![alias],
            redirect: Some(RouteRedirect {
                status: Some(308),
                hostname: Some(host.to_owned()),
                ..RouteRedirect::default()
            }),
            ..RouteRule::default()
        };
        rules.extend(is_free.then_some(("from-to-www-redirect", rule)));
    }
    let checked = rules.into_iter().filter_map(|(name, rule)| {
        let fault = rule.check().err();
        let report = |(field, fault): &_| {
            Problem::new("Ignored", format!("{name} has no effect: {field} {fault}"))
        };
        problems.extend(fault.as_ref().map(report));
        fault.is_none().then_some(rule)
    });
    checked.collect()
}

/// By default, whether any Ingress has TLS for the host.
fn is_https_only(class: &Class<'_, '_>, site: &Site<'_>, host: Option<&str>) -> bool {
    site.options
        .https_only
        .unwrap_or_else(|| host.is_some_and(|host| class.has_tls(host)))
}
