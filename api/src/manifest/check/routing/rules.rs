//! The parts of a route's rule: matches, filters and backends.

use super::{
    Checked, Fault, at, at_most, authorities, changes, each, ensure, exact_hostname, headers,
    hostname, is_token, path, port, reference,
};
use crate::limits::{
    MAX_ROUTE_MIRRORS, MAX_ROUTE_PATH_BYTES, MAX_ROUTE_REGEXES, MAX_ROUTE_RETRIES, MAX_ROUTE_TERMS,
};
use crate::manifest::{
    BackendTls, HeaderChanges, RouteCors, RouteFilters, RouteMatch, RoutePath, RouteRule,
    RouteService, RouteSession, SessionKind,
};
use crate::names::check_dns_subdomain;
use crate::pattern::Pattern;

const REDIRECTS: [u16; 5] = [301, 302, 303, 307, 308];

/// Checks an optional part. The fields in its faults get `field` in front.
pub(super) fn within<T>(
    field: &str,
    part: Option<&T>,
    check: impl FnOnce(&T) -> Checked,
) -> Checked {
    part.map_or(Ok(()), check)
        .map_err(|(inner, fault)| (format!("{field}.{inner}"), fault))
}

pub(super) fn count_regexes(field: &str, rules: &[RouteRule]) -> Checked {
    let matches = rules.iter().flat_map(|rule| &rule.matches);
    let counts = matches.map(|of| {
        usize::from(matches!(of.path, RoutePath::Regex(_)))
            + of.header_regexes.len()
            + of.query_regexes.len()
    });
    at_most(
        &format!("{field} (regular expressions)"),
        counts.sum(),
        MAX_ROUTE_REGEXES,
    )
}

fn regex(field: &str, text: &str) -> Checked {
    let fault = |error| (field.to_owned(), Fault::Http(format!("{error}")));
    Pattern::new(text).map(drop).map_err(fault)
}

pub(super) fn conditions(matched: &RouteMatch) -> Checked {
    match &matched.path {
        RoutePath::Regex(text) => regex("path", text)?,
        literal => path("path", literal.text())?,
    }
    let is_method = matched.method.as_deref().is_none_or(is_token);
    ensure(is_method, "method", "must be a method, such as GET")?;
    at_most("query", matched.query.len(), MAX_ROUTE_TERMS)?;
    headers("headers", &matched.headers)?;
    headers("cookies", &matched.cookies)?;
    headers("headerRegexes", &matched.header_regexes)?;
    for (field, regexes) in [
        ("headerRegexes", &matched.header_regexes),
        ("queryRegexes", &matched.query_regexes),
    ] {
        regexes.values().try_for_each(|text| regex(field, text))?;
    }
    Ok(())
}

pub(super) fn actions(rule: &RouteRule) -> Checked {
    rule.name
        .as_deref()
        .map_or(Ok(()), check_dns_subdomain)
        .map_err(at("name"))?;
    filters(&rule.filters(), rule)?;
    within("retry", rule.retry.as_ref(), |retry| {
        at_most(
            "attempts",
            retry.attempts.unwrap_or(0) as usize,
            MAX_ROUTE_RETRIES as usize,
        )?;
        each("codes", &retry.codes, |code| {
            ensure((400..600).contains(code), "", "must be 400 to 599")
        })
    })?;
    within("session", rule.session.as_ref(), session)?;
    each("backends", &rule.backends, |backend| {
        port("port", Some(backend.port))?;
        backend.to_service().iter().try_for_each(service)?;
        within("filters", backend.filters.as_deref(), |own| {
            filters(own, rule)
        })
    })
}

fn filters(filters: &RouteFilters, rule: &RouteRule) -> Checked {
    within("redirect", filters.redirect.as_ref(), |redirect| {
        let is_redirect = redirect.status.is_none_or(|code| REDIRECTS.contains(&code));
        ensure(is_redirect, "status", "must be 301, 302, 303, 307 or 308")?;
        let is_http = redirect.protocol.is_none_or(|of| of.is_http());
        ensure(is_http, "protocol", "must be HTTP or HTTPS")?;
        exact_hostname("hostname", redirect.hostname.as_deref())?;
        port("port", redirect.port)?;
        replacement("path", redirect.path.as_ref(), rule)
    })?;
    exact_hostname("rewrite.hostname", filters.rewrite.hostname.as_deref())?;
    replacement("rewrite.path", filters.rewrite.path.as_ref(), rule)?;
    changes("requestHeaders", &filters.request_headers)?;
    changes("responseHeaders", &filters.response_headers)?;
    within("cors", filters.cors.as_ref(), cors)?;
    at_most("mirrors", filters.mirrors.len(), MAX_ROUTE_MIRRORS)?;
    each("mirrors", &filters.mirrors, |mirror| {
        let (numerator, denominator) = mirror.fraction();
        ensure(denominator > 0, "denominator", "must be 1 or more")?;
        ensure(
            numerator <= denominator,
            "numerator",
            "must not exceed the denominator",
        )?;
        within("backend", Some(&mirror.backend), service)
    })
}

fn replacement(field: &str, new: Option<&RoutePath>, rule: &RouteRule) -> Checked {
    let mut paths = rule.matches.iter().map(|of| &of.path);
    match new {
        None => Ok(()),
        Some(RoutePath::Exact(text)) => path(field, text),
        Some(RoutePath::Prefix(text)) => {
            let fits = paths.all(|of| matches!(of, RoutePath::Prefix(_)));
            ensure(
                fits,
                field,
                "can replace a prefix only in a rule that matches prefixes",
            )?;
            path(field, text)
        }
        Some(RoutePath::Regex(text)) => {
            let fits =
                !rule.matches.is_empty() && paths.all(|of| matches!(of, RoutePath::Regex(_)));
            ensure(
                fits,
                field,
                "can use groups only in a rule that matches regular expressions",
            )?;
            // A group may bring the first slash, and a query may follow.
            let slash = if text.starts_with('$') { "/" } else { "" };
            path(field, &format!("{slash}{}", text.replacen('?', "&", 1)))
        }
    }
}

fn cors(cors: &RouteCors) -> Checked {
    each("allowOrigins", &cors.allow_origins, |origin| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
        let is_origin = origin.split_once("://").is_some_and(|(scheme, host)| {
            let rest = host.trim_prefix('*');
            let ends_label =
                !host.starts_with('*') || rest.is_empty() || rest.starts_with(['.', ':']);
            is_token(scheme) && !host.is_empty() && ends_label && rest.bytes().all(is_allowed)
        });
        let text = "must be `*` or an origin without a path, such as https://shop.example or https://*.example";
        ensure(origin == "*" || is_origin, "", text)
    })?;
    for (field, names) in [
        ("allowMethods", &cors.allow_methods),
        ("allowHeaders", &cors.allow_headers),
        ("exposeHeaders", &cors.expose_headers),
    ] {
        each(field, names, |name| {
            ensure(is_token(name), "", "must be one name, or `*`")
        })?;
    }
    Ok(())
}

pub(super) fn service(service: &RouteService) -> Checked {
    reference("service", &service.service)?;
    port("port", Some(service.port))?;
    each("endpoints", &service.endpoints, |of| {
        port("", Some(of.port()))
    })?;
    within("tls", service.tls.as_ref(), tls)
}

fn tls(tls: &BackendTls) -> Checked {
    exact_hostname("serverName", tls.server_name.as_deref())?;
    if tls.insecure_skip_verify {
        let is_alone = tls.ca.is_none() && tls.subject_alt_names.is_empty();
        return ensure(
            is_alone,
            "insecureSkipVerify",
            "excludes `ca` and `subjectAltNames`",
        );
    }
    let has_name = tls.server_name.is_some() || !tls.subject_alt_names.is_empty();
    ensure(
        has_name,
        "serverName",
        "is needed to verify the backend's certificate",
    )?;
    tls.ca.iter().try_for_each(|pem| authorities("ca", pem))?;
    each("subjectAltNames", &tls.subject_alt_names, |name| {
        if name.contains(':') {
            at_most("", name.len(), MAX_ROUTE_PATH_BYTES)
        } else {
            hostname("", name)
        }
    })
}

fn session(session: &RouteSession) -> Checked {
    ensure(
        is_token(&session.name),
        "name",
        "must be the name of a cookie or header",
    )?;
    let has_lifetime = !session.permanent || session.lifetime_seconds.is_some();
    ensure(has_lifetime, "permanent", "needs lifetimeSeconds")?;
    let attributes = session.cookie_attributes.as_deref().unwrap_or_default();
    let is_text = attributes.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    ensure(is_text, "cookieAttributes", "must be printable ASCII")?;
    if session.kind == SessionKind::Cookie {
        return Ok(());
    }
    let header = HeaderChanges {
        remove: vec![session.name.clone()],
        ..HeaderChanges::default()
    };
    changes("name", &header)
}
