//! The rules of a gateway's settings, of a route's hosts, and of `requires`.

use std::collections::BTreeSet;

use super::rules::{service, within};
use super::{authorities, changes, each, ensure, hostname, is_token, reference};
use crate::limits::MAX_ROUTE_TERMS;
use crate::manifest::check::{Checked, at_most};
use crate::manifest::{
    ClientAuth, GatewaySettings, HeaderChanges, ProxyFeature, ProxyRouteSpec, RequestVariable,
    RouteRule,
};
use crate::pattern::Pattern;

fn header_value(field: &str, text: Option<&str>) -> Checked {
    ensure(
        text.is_none_or(|text| !text.contains(char::is_control)),
        field,
        "must have no control character",
    )
}

pub(super) fn settings(of: &GatewaySettings) -> Checked {
    at_most("trustedProxies", of.trusted_proxies.len(), MAX_ROUTE_TERMS)?;
    let needs_trust = of.proxy_protocol || of.forwarded_headers || of.client_header.is_some();
    let text = "is needed for proxyProtocol, clientHeader and forwardedHeaders";
    ensure(
        !needs_trust || !of.trusted_proxies.is_empty(),
        "trustedProxies",
        text,
    )?;
    ensure(
        of.client_header.as_deref().is_none_or(is_token),
        "clientHeader",
        "must be a header's name",
    )?;
    of.default_certificate
        .iter()
        .try_for_each(|name| reference("defaultCertificate", name))?;
    header_value("hsts", of.hsts.as_deref())?;
    within("compression", of.compression.as_ref(), |gzip| {
        at_most("types", gzip.types.len(), MAX_ROUTE_TERMS)?;
        ensure(
            gzip.level.is_none_or(|level| (1..=9).contains(&level)),
            "level",
            "must be 1 to 9",
        )
    })
}

pub(super) fn hosts(spec: &ProxyRouteSpec) -> Checked {
    let mut names = BTreeSet::new();
    each("spec.hosts", &spec.hosts, |host| {
        hostname("hostname", &host.hostname)?;
        ensure(
            names.insert(host.hostname.clone()),
            "hostname",
            "must differ from the other hosts'",
        )?;
        ensure(
            host.client_auth.is_some() != host.passthrough.is_some(),
            "",
            "needs either clientAuth or passthrough",
        )?;
        within("clientAuth", host.client_auth.as_ref(), client_auth)?;
        within("passthrough", host.passthrough.as_ref(), service)
    })?;
    each("spec.rules", &spec.rules, |rule| {
        let is_named = rule.hostnames.iter().any(|name| names.contains(name));
        if rule.requires.contains(&ProxyFeature::HostTls) {
            return ensure(
                is_named && rule.hostnames.len() == 1,
                "hostnames",
                "must be exactly one of spec.hosts",
            );
        }
        let text =
            "must have HostTLS, or the proxy would serve the rule without the checks of spec.hosts";
        ensure(
            !is_named || rule.refusal().is_some() || rule.is_acme_challenge(),
            "requires",
            text,
        )
    })
}

fn client_auth(of: &ClientAuth) -> Checked {
    authorities("ca", &of.ca)?;
    ensure(
        of.subject
            .as_ref()
            .is_none_or(|text| Pattern::new(text).is_ok()),
        "subject",
        "must be a regular expression in RE2's syntax",
    )?;
    header_value("errorPage", of.error_page.as_deref())
}

pub(super) fn rule(rule: &RouteRule) -> Checked {
    ensure(
        !rule.requires.contains(&ProxyFeature::Unknown),
        "requires",
        "may have HostTLS, HeaderVariables and TrustedProxies",
    )?;
    ensure(
        rule.requires.is_empty() || rule.status.is_some(),
        "status",
        "is needed with `requires`, for a proxy that lacks one of those features; use 503",
    )?;
    if rule.requires.contains(&ProxyFeature::HeaderVariables) {
        for (field, of) in [
            ("requestHeaders", &rule.request_headers),
            ("responseHeaders", &rule.response_headers),
        ] {
            let mut values = of.set.values().chain(of.add.values());
            ensure(
                values.all(|text| RequestVariable::expand(text, |_, _| {}).is_some()),
                field,
                "has an unknown variable",
            )?;
        }
    }
    let added = HeaderChanges {
        add: rule.success_headers.clone(),
        ..HeaderChanges::default()
    };
    changes("successHeaders", &added)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::super::route;
    use super::*;

    #[test]
    fn a_rule_with_client_certificates_is_valid_only_if_it_requires_host_tls() {
        let host =
            json!({"hostname": "a.example", "clientAuth": {"ca": "-----BEGIN CERTIFICATE-----"}});
        let spec = json!({"parents": [], "hosts": [host], "rules": [{"hostnames": ["a.example"]}]});
        let mut spec: ProxyRouteSpec = from_value(spec).unwrap();
        assert_eq!(route(&spec).unwrap_err().0, "spec.rules[0].requires");
        spec.rules[0].require(ProxyFeature::HostTls);
        route(&spec).unwrap();
        assert_eq!(spec.rules[0].refusal(), None);
        assert_eq!(spec.rules[0].status.take(), Some(503));
        assert_eq!(route(&spec).unwrap_err().0, "spec.rules[0].status");
        let later: RouteRule =
            from_value(json!({"status": 503, "requires": ["HostTLS", "Later"]})).unwrap();
        assert_eq!(later.refusal(), Some(503));
    }
}
