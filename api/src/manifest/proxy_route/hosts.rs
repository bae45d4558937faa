//! The TLS of single hosts, and the features that a rule needs.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{RoutePath, RouteRule, RouteService, is_default};

/// The TLS handshake for one hostname, on HTTPS listeners without client validation of their own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RouteHost {
    /// The route's rules with this hostname must have no other, and need `requires: [HostTLS]`.
    pub hostname: String,
    /// Those rules check the client's certificate.
    #[serde(default, skip_serializing_if = "is_default")]
    pub client_auth: Option<ClientAuth>,
    /// This Service ends the TLS. Those rules then get only requests in clear text.
    #[serde(default, skip_serializing_if = "is_default")]
    pub passthrough: Option<RouteService>,
}

/// Client certificates. Backends get the headers `ssl-client-verify`, `ssl-client-subject-dn` and `ssl-client-issuer-dn`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClientAuth {
    /// The trusted certificate authorities, in PEM.
    pub ca: String,
    /// Clients without a certificate are admitted. Those with an invalid one still get status 400.
    #[serde(default, skip_serializing_if = "is_default")]
    pub optional: bool,
    /// Limit of the intermediate certificates that a client sends. Left out: none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub depth_max: Option<u32>,
    /// A regular expression for the whole subject, as in RFC 4514. Other clients get status 403.
    #[serde(default, skip_serializing_if = "is_default")]
    pub subject: Option<String>,
    /// Backends also get the certificate, as percent-encoded PEM in `ssl-client-cert`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forward_certificate: bool,
    /// A URL to which clients are redirected in place of status 400.
    #[serde(default, skip_serializing_if = "is_default")]
    pub error_page: Option<String>,
}

/// A feature that a rule turns on. A proxy that lacks it must not serve the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ProxyFeature {
    /// The route's `hosts`.
    #[serde(rename = "HostTLS")]
    HostTls,
    /// Variables such as `$host` in the values of `requestHeaders` and `responseHeaders`.
    HeaderVariables,
    /// Client addresses from the gateway's trusted proxies. It changes nothing, but stored routes and agents of 0.3.0 name it.
    TrustedProxies,
    /// One of a later release. The rule stays closed.
    #[serde(other)]
    Unknown,
}

impl RouteRule {
    /// The status with which this release answers all requests of the rule.
    #[must_use]
    pub fn refusal(&self) -> Option<u16> {
        self.status
            .filter(|_| self.requires.is_empty() || self.requires.contains(&ProxyFeature::Unknown))
    }

    /// Turns a feature on. A server of 0.3.0 refuses such a rule without a `status`, which only a proxy without the feature uses.
    pub fn require(&mut self, feature: ProxyFeature) {
        if self.refusal().is_none() && !self.requires.contains(&feature) {
            self.status = Some(503);
            self.requires.push(feature);
        }
    }

    /// Whether it matches only one HTTP-01 challenge (RFC 8555, 8.3), which comes without any certificate.
    #[must_use]
    pub fn is_acme_challenge(&self) -> bool {
        matches!(&self.matches[..], [only] if matches!(&only.path, RoutePath::Exact(path) if path.starts_with("/.well-known/acme-challenge/")))
    }
}
