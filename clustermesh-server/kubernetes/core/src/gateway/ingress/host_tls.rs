//! ingress-nginx's `auth-tls-*` and `ssl-passthrough`. They belong to the handshake, so they hold for all Ingresses of a host.

use clustermesh_api::manifest::{ClientAuth, RouteHost};
use clustermesh_api::pattern::Pattern;

use super::annotations::Annotations;
use super::site::Site;
use crate::gateway::state::State;

pub(super) enum HostWish<'a> {
    /// With the Secret that has the authorities.
    ClientAuth(&'a str, ClientAuth),
    Passthrough,
}

impl<'a> HostWish<'a> {
    pub fn read(from: &mut Annotations<'a>) -> Option<Self> {
        if from.flag("ssl-passthrough") == Some(true) {
            return Some(Self::Passthrough);
        }
        let secret = from.text("auth-tls-secret")?;
        let mode = from.one_of("auth-tls-verify-client", &["on", "optional", "off"]);
        let auth = ClientAuth {
            ca: String::new(),
            optional: mode == Some("optional"),
            depth_max: from.number("auth-tls-verify-depth").or(Some(1)),
            subject: from.parsed(
                "auth-tls-match-cn",
                "must be a regular expression without lookaround, and needs verification",
                |text| {
                    Some(format!(".*(?:{text}).*"))
                        .filter(|whole| mode != Some("off") && Pattern::new(whole).is_ok())
                },
            ),
            forward_certificate: from.flag("auth-tls-pass-certificate-to-upstream") == Some(true),
            error_page: from.parsed(
                "auth-tls-error-page",
                "must be a URL without variables",
                |url| {
                    url.chars()
                        .all(|of| of.is_ascii_graphic() && of != '$')
                        .then(|| url.to_owned())
                },
            ),
        };
        if mode == Some("off") {
            from.acquit("auth-tls-secret");
            return None;
        }
        Some(Self::ClientAuth(secret, auth))
    }
}

/// Whether two handshakes admit the same clients.
pub(super) fn agree(one: &RouteHost, other: &RouteHost) -> bool {
    let [own, others] = [one, other].map(|of| {
        of.client_auth
            .as_ref()
            .map(|of| (&of.ca, of.optional, &of.subject))
    });
    own == others && one.passthrough == other.passthrough
}

impl State {
    /// The handshake for a host that this Ingress protects, or why that cannot be enforced.
    pub(super) fn host_tls(
        &self,
        site: &Site<'_>,
        host: Option<&str>,
    ) -> Result<RouteHost, String> {
        let wish = site
            .host_wish
            .as_ref()
            .filter(|_| site.annotations.refused.is_empty())
            .ok_or("it is not supported")?;
        let mut into = RouteHost {
            hostname: host.ok_or("each rule needs a host")?.to_owned(),
            ..RouteHost::default()
        };
        match wish {
            HostWish::ClientAuth(secret, auth) => {
                let ca = match secret.split_once('/').unwrap_or((site.namespace, secret)) {
                    (namespace, name) if namespace == site.namespace => {
                        let found = self
                            .secret_parts(namespace, name)
                            .and_then(|of| of.authorities.clone());
                        found.unwrap_or(Err("it does not exist, or lacks the key ca.crt"))
                    }
                    _ => Err("it is in another namespace; copy it"),
                };
                let ca = ca.map_err(|error| format!("Secret {secret}: {error}"))?;
                into.client_auth = Some(ClientAuth { ca, ..auth.clone() });
            }
            HostWish::Passthrough
                if site.guard.needs_addresses()
                    || site.guard.basic.is_some()
                    || site.guard.external.is_some() =>
            {
                return Err("source ranges, limits and authentication do not apply to TLS that passes through".to_owned());
            }
            HostWish::Passthrough => {
                let root = site
                    .paths
                    .iter()
                    .find(|of| of.host == host && of.text.is_none_or(|text| text == "/"));
                let backend = self.ingress_backend(
                    site.namespace,
                    root.ok_or("the host needs the path /")?.backend,
                );
                into.passthrough = backend.map_err(|problem| problem.message)?.to_service();
            }
        }
        Ok(into)
    }
}
