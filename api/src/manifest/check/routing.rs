//! The rules of gateways, routes and certificates. The proxy puts their texts into URLs and headers unchanged.

mod access;
mod edge;
mod rules;
mod service_parent;

use std::collections::{BTreeMap, BTreeSet};

use super::{Checked, Fault, at, at_most};
use crate::limits::{
    MAX_EXTERNAL_IPS_PER_SERVICE, MAX_GATEWAY_NODES, MAX_ROUTE_PATH_BYTES, MAX_ROUTE_TERMS,
};
use crate::manifest::{
    HeaderChanges, ListenerProtocol, ProxyCertificateSpec, ProxyGatewaySpec, ProxyRouteSpec,
    Reference, RouteRule,
};
use crate::names::{check_dns_label, check_dns_subdomain};

/// Headers that frame a message or belong to one connection. A change could split or smuggle requests.
const FRAMING_HEADERS: [&str; 6] = [
    "connection",
    "content-length",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

fn ensure(holds: bool, field: &str, text: &'static str) -> Checked {
    let fault = || (field.to_owned(), Fault::Check(text));
    holds.ok_or_else(fault)
}

/// Checks the length of a list and its items. The fields in their faults get the item's path in front.
fn each<T>(field: &str, list: &[T], mut check: impl FnMut(&T) -> Checked) -> Checked {
    at_most(field, list.len(), MAX_ROUTE_TERMS)?;
    list.iter().enumerate().try_for_each(|(index, item)| {
        check(item).map_err(|(inner, fault)| {
            let dot = if inner.is_empty() { "" } else { "." };
            (format!("{field}[{index}]{dot}{inner}"), fault)
        })
    })
}

fn port(field: &str, port: Option<u16>) -> Checked {
    match port {
        Some(0) => Err((field.to_owned(), Fault::PortZero)),
        _ => Ok(()),
    }
}

fn hostname(field: &str, name: &str) -> Checked {
    check_dns_subdomain(name.trim_prefix("*.")).map_err(at(field))
}

fn exact_hostname(field: &str, name: Option<&str>) -> Checked {
    name.map_or(Ok(()), check_dns_subdomain).map_err(at(field))
}

fn reference(field: &str, reference: &Reference) -> Checked {
    let namespace = reference.namespace.as_deref();
    namespace
        .map_or(Ok(()), check_dns_label)
        .map_err(at(field))?;
    check_dns_subdomain(&reference.name).map_err(at(field))
}

pub(in crate::manifest) fn gateway(spec: &ProxyGatewaySpec) -> Checked {
    at_most("spec.nodes", spec.nodes.len(), MAX_GATEWAY_NODES)?;
    let addresses = spec.load_balancer_ips.len();
    at_most(
        "spec.loadBalancerIPs",
        addresses,
        MAX_EXTERNAL_IPS_PER_SERVICE,
    )?;
    rules::within("spec.settings", Some(&*spec.settings), edge::settings)?;
    let (mut names, mut places, mut ports) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
    each("spec.listeners", &spec.listeners, |listener| {
        check_dns_subdomain(&listener.name).map_err(at("name"))?;
        let is_new = names.insert(listener.name.clone());
        ensure(is_new, "name", "must differ from the other listeners'")?;
        port("port", Some(listener.port))?;
        port("hostPort", listener.host_port)?;
        if let Some(name) = &listener.hostname {
            hostname("hostname", name)?;
        }
        let (protocol, has_certificates) = (listener.protocol, !listener.certificates.is_empty());
        let is_used = protocol.has_hostnames() || listener.hostname.is_none();
        ensure(is_used, "hostname", "needs the protocol HTTP, HTTPS or TLS")?;
        let bound = (listener.bound_port(), protocol.transport());
        let first = *ports.entry(bound).or_insert((protocol, listener.port));
        let fits = protocol.shares_port_with(first.0) && listener.port == first.1;
        let text = "listeners on one port of the nodes must have the same port and protocol, or HTTPS and TLS";
        ensure(fits, "protocol", text)?;
        let is_new = places.insert((bound, listener.hostname.clone()));
        ensure(is_new, "hostname", "another listener of this port has it")?;
        let is_used = protocol.has_tls() || !has_certificates;
        ensure(is_used, "certificates", "need the protocol HTTPS or TLS")?;
        if let Some(validation) = &listener.client_validation {
            let terminates = protocol == ListenerProtocol::Https || has_certificates;
            ensure(
                terminates,
                "clientValidation",
                "needs a listener that terminates TLS",
            )?;
            authorities("clientValidation.ca", &validation.ca)?;
        }
        each("certificates", &listener.certificates, |name| {
            reference("", name)
        })
    })
}

fn authorities(field: &str, pem: &str) -> Checked {
    let is_pem = pem.contains("-----BEGIN CERTIFICATE-----") && !pem.contains("PRIVATE KEY-----");
    ensure(
        is_pem,
        field,
        "must be certificates in PEM, without a private key",
    )
}

/// The proxy reads the PEM. This only catches fields that are mixed up, and never quotes them.
pub(in crate::manifest) fn certificate(spec: &ProxyCertificateSpec) -> Checked {
    let is_chain = spec.chain.contains("-----BEGIN CERTIFICATE-----");
    ensure(is_chain, "spec.chain", "must be certificates in PEM")?;
    let is_key = spec.private_key.contains("PRIVATE KEY-----");
    ensure(is_key, "spec.privateKey", "must be a private key in PEM")
}

pub(in crate::manifest) fn route(spec: &ProxyRouteSpec) -> Checked {
    each("spec.parents", &spec.parents, |parent| {
        if let Some(service) = &parent.service {
            return service_parent::check(parent, service);
        }
        reference("gateway", &parent.gateway)?;
        let mut certificate = parent.client_certificate.iter();
        certificate.try_for_each(|name| reference("clientCertificate", name))?;
        each("listeners", &parent.listeners, |name| {
            check_dns_subdomain(name).map_err(at(""))
        })
    })?;
    each("spec.tls", &spec.tls, |tls| {
        each("hostnames", &tls.hostnames, |name| hostname("", name))?;
        reference("certificate", &tls.certificate)
    })?;
    edge::hosts(spec)?;
    rules::count_regexes("spec.rules", &spec.rules)?;
    each("spec.rules", &spec.rules, rule)
}

pub(in crate::manifest) fn rule(rule: &RouteRule) -> Checked {
    each("hostnames", &rule.hostnames, |name| hostname("", name))?;
    rules::count_regexes("matches", std::slice::from_ref(rule))?;
    each("matches", &rule.matches, rules::conditions)?;
    let is_error = rule.status.is_none_or(|code| (400..600).contains(&code));
    ensure(is_error, "status", "must be 400 to 599")?;
    rules::within("access", rule.access.as_deref(), access::access)?;
    edge::rule(rule)?;
    rules::actions(rule)
}

fn path(field: &str, text: &str) -> Checked {
    at_most(field, text.len(), MAX_ROUTE_PATH_BYTES)?;
    // RFC 3986, 3.3.
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"/%-._~!$&'()*+,;=:@".contains(&byte);
    let is_path = text.starts_with('/') && text.bytes().all(is_allowed);
    let fault = "must begin with '/' and have only the characters of a URL's path";
    ensure(is_path, field, fault)
}

/// RFC 9110, 5.6.2.
fn is_token(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    !text.is_empty() && text.bytes().all(is_allowed)
}

fn headers(field: &str, headers: &BTreeMap<String, String>) -> Checked {
    at_most(field, headers.len(), MAX_ROUTE_TERMS)?;
    headers.iter().try_for_each(|(name, value)| {
        ensure(is_token(name), field, "has a name that no header can have")?;
        let is_text = !value.contains(|of: char| of.is_ascii_control() && of != '\t');
        let text = "has a value with a line break or another control character";
        ensure(is_text, field, text)
    })
}

fn changes(field: &str, changes: &HeaderChanges) -> Checked {
    headers(field, &changes.set)?;
    headers(field, &changes.add)?;
    at_most(field, changes.remove.len(), MAX_ROUTE_TERMS)?;
    let names = changes.set.keys().chain(changes.add.keys());
    names.chain(&changes.remove).try_for_each(|name| {
        ensure(is_token(name), field, "has a name that no header can have")?;
        let is_framing = FRAMING_HEADERS.contains(&name.to_ascii_lowercase().as_str());
        let text =
            "must not change Connection, Content-Length, TE, Trailer, Transfer-Encoding or Upgrade";
        ensure(!is_framing, field, text)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::manifest::{API_VERSION, Manifest};

    fn read(kind: &str, spec: Value) -> Result<Manifest, String> {
        let json = json!({"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": "a"}, "spec": spec});
        Manifest::from_json(json.to_string().as_bytes()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_route_that_could_break_a_message_is_refused_with_its_field() {
        let route = |rule: Value| {
            let parents = json!([{"gateway": {"name": "edge"}}]);
            read(
                "ProxyRoute",
                json!({"parents": parents, "rules": [{}, rule]}),
            )
        };
        let good = json!({"hostnames": ["*.shop.example"], "matches": [{"path": {"prefix": "/a"}}],
            "rewrite": {"path": {"prefix": "/"}}, "backends": [{"service": {"name": "web"}, "port": 80}]});
        route(good).unwrap();
        for (field, rule) in [
            ("hostnames[0]", json!({"hostnames": ["a.*.example"]})),
            (
                "matches[0].path",
                json!({"matches": [{"path": {"exact": "/a b"}}]}),
            ),
            (
                "requestHeaders",
                json!({"requestHeaders": {"set": {"a": "b\r\nc: d"}}}),
            ),
            (
                "responseHeaders",
                json!({"responseHeaders": {"remove": ["Content-Length"]}}),
            ),
            ("redirect.status", json!({"redirect": {"status": 200}})),
            (
                "matches[0].path",
                json!({"matches": [{"path": {"regex": "/a("}}]}),
            ),
            (
                "matches[0].queryRegexes",
                json!({"matches": [{"queryRegexes": {"a": "(a{999}){999}"}}]}),
            ),
            (
                "rewrite.path",
                json!({"rewrite": {"path": {"regex": "/$1"}}}),
            ),
            (
                "cors.allowOrigins[0]",
                json!({"cors": {"allowOrigins": ["https://*shop.example"]}}),
            ),
            ("retry.attempts", json!({"retry": {"attempts": 17}})),
            (
                "session.name",
                json!({"session": {"type": "Header", "name": "Content-Length"}}),
            ),
            (
                "session.cookieAttributes",
                json!({"session": {"name": "a", "cookieAttributes": "\r\n"}}),
            ),
            (
                "mirrors[0].numerator",
                json!({"mirrors": [{"backend": {"service": {"name": "a"}, "port": 1}, "numerator": 101}]}),
            ),
            (
                "backends[0].tls.serverName",
                json!({"backends": [{"service": {"name": "a"}, "port": 1, "tls": {}}]}),
            ),
            (
                "backends[0].filters.requestHeaders",
                json!({"backends": [{"port": 1, "filters": {"requestHeaders": {"remove": ["TE"]}}}]}),
            ),
            (
                "rewrite.path",
                json!({"matches": [{"path": {"exact": "/a"}}], "rewrite": {"path": {"prefix": "/"}}}),
            ),
        ] {
            let error = route(rule).unwrap_err();
            assert!(
                error.contains(&format!("spec.rules[1].{field}: ")),
                "{error}"
            );
        }
    }

    #[test]
    fn listeners_share_a_port_only_with_one_protocol_and_different_hostnames() {
        let with = |protocol: &str, hostname: &str| {
            let listeners = json!([{"name": "a", "protocol": "HTTP", "port": 80, "hostname": "a.example"},
                {"name": "b", "protocol": protocol, "port": 80, "hostname": hostname}]);
            read(
                "ProxyGateway",
                json!({"nodes": ["n1"], "listeners": listeners}),
            )
        };
        with("HTTP", "b.example").unwrap();
        let error = with("UDP", "b.example").unwrap_err();
        assert!(error.contains("[1].hostname"), "{error}");
        assert!(
            with("HTTPS", "b.example")
                .unwrap_err()
                .contains("[1].protocol")
        );
        assert!(
            with("HTTP", "a.example")
                .unwrap_err()
                .contains("[1].hostname")
        );
    }

    #[test]
    fn neither_an_error_nor_a_log_line_shows_a_private_key() {
        let (chain, key) = ("-----BEGIN CERTIFICATE-----", "PRIVATE KEY-----hidden");
        let good = read(
            "ProxyCertificate",
            json!({"chain": chain, "privateKey": key}),
        )
        .unwrap();
        let error = read(
            "ProxyCertificate",
            json!({"chain": key, "privateKey": chain}),
        )
        .unwrap_err();
        assert!(!format!("{good:?} {error}").contains("hidden"));
    }
}
