//! Resolves ingress-nginx's `auth-url` to a Service.
//!
//! The proxy runs in the nodes' network, and network policies admit it to many namespaces. A tenant must not borrow that reach. So
//! the URL names a Service, or a path that an Ingress leads to one. A Service of another namespace must consent, or be public there.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{ExternalAuth, ListenerProtocol, RouteBackend};

use super::annotations::items;
use super::auth_url::AuthUrl;
use super::class::{Class, Served};
use super::options::unverified_tls;
use super::site::Site;
use crate::gateway::names::annotation;
use crate::gateway::state::State;

/// On a Service: the namespaces whose `auth-url` may name it, or `*`.
const CONSENT_ANNOTATION: &str = "clustermesh.io/auth-url-from";
/// Services take these for the proxy's word. An empty value removes the client's.
const HEADERS: [(&str, &str); 7] = [
    ("x-original-url", "$scheme://$http_host$request_uri"),
    ("x-original-uri", "$request_uri"),
    ("x-original-method", "$request_method"),
    ("x-auth-request-redirect", "$request_uri"),
    ("x-scheme", "$scheme"),
    ("x-forwarded-uri", ""),
    ("x-forwarded-method", ""),
];

/// The path of a target, if no variable, escape or dot segment can make another one of it.
fn literal_path(target: &str) -> Option<&str> {
    let path = target.split('?').next()?;
    let is_plain = |of: char| of.is_ascii_alphanumeric() || "/-._~".contains(of);
    let is_literal = path.chars().all(is_plain) && !path.contains("/.") && !path.contains("//");
    is_literal.then_some(path)
}

impl State {
    /// The external authentication for one host of an Ingress.
    pub(super) fn external_auth(
        &self,
        class: &Class<'_, '_>,
        site: &Site<'_>,
        host: Option<&str>,
        wish: &AuthUrl<'_>,
    ) -> Result<ExternalAuth, String> {
        let (url, target) = (&wish.url, wish.target());
        let (named, path) = (url.host.to_ascii_lowercase(), literal_path(&target));
        let backend = match Vec::from_iter(named.split('.'))[..] {
            [name, namespace, "svc", ..] => {
                let protocol = url.protocol.unwrap_or_default();
                let port = i32::from(url.port.unwrap_or(protocol.default_port()));
                let found = self.backend(namespace, name, (Some(port), None));
                let mut backend = found.map_err(|problem| problem.message)?;
                if protocol == ListenerProtocol::Https {
                    backend.tls.get_or_insert_with(unverified_tls);
                }
                backend
            }
            _ => {
                let asked = if url.has_own_host() {
                    host
                } else {
                    Some(named.as_str())
                };
                let (owner, found) = path.and_then(|path| class.route(asked, path)).ok_or(
                    "no Ingress of this class serves this URL; name a Service, as in http://NAME.NAMESPACE.svc.cluster.local/PATH",
                )?;
                // The application itself would answer there, and often with status 200 for any path.
                let is_application = found.is_root_of(host);
                if is_application || !class.is_public(&owner, &found) {
                    return Err("this URL needs an Ingress path of its own, without access control, rewrite or redirect".to_owned());
                }
                let backend = self.ingress_backend(owner.namespace, found.backend);
                owner
                    .options
                    .backend(backend.map_err(|problem| problem.message)?)
            }
        };
        self.check_consent(class, site.namespace, &backend, path)?;
        let own = [(
            "host",
            if url.has_own_host() {
                "$host"
            } else {
                named.as_str()
            },
        )];
        let redirect = wish.redirect.map(|url| ("x-auth-request-redirect", url));
        let changes = &wish.snippet.request;
        let removed = changes.remove.iter().map(|name| (name.as_str(), ""));
        let set = changes
            .set
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        let headers = HEADERS
            .into_iter()
            .chain(own)
            .chain(redirect)
            .chain(removed)
            .chain(set);
        Ok(ExternalAuth {
            backend: backend.to_service().ok_or("its Service is invalid")?,
            method: Some(wish.method.to_ascii_uppercase()),
            request_headers: vec!["*".to_owned()],
            set_headers: BTreeMap::from_iter(
                headers.map(|(name, value)| (name.to_owned(), value.to_owned())),
            ),
            response_headers: items(wish.response_headers).map(str::to_owned).collect(),
            sign_in: wish.sign_in.clone(),
            relay_denials: false,
            target,
        })
    }

    fn check_consent(
        &self,
        class: &Class<'_, '_>,
        from: &str,
        backend: &RouteBackend,
        path: Option<&str>,
    ) -> Result<(), String> {
        let service = backend.service.clone().unwrap_or_default();
        let (namespace, name) = (
            service.namespace.as_deref().unwrap_or(from),
            service.name.as_str(),
        );
        let object = self.services.get(namespace, name);
        let consent = object.and_then(|of| annotation(&of.metadata, CONSENT_ANNOTATION));
        let is_open = |(site, found): Served<'_>| {
            let served = self.ingress_backend(namespace, found.backend);
            class.is_public(&site, &found) && served.is_ok_and(|served| served.port == backend.port)
        };
        let is_permitted = namespace == from
            || items(consent.unwrap_or_default()).any(|of| of == from || of == "*")
            || path
                .and_then(|path| class.route_to(namespace, name, path))
                .is_some_and(is_open);
        is_permitted.ok_or_else(|| {
            format!("no Ingress makes this path of Service {namespace}/{name} public; give that Service the annotation {CONSENT_ANNOTATION}: {from}")
        })
    }
}
