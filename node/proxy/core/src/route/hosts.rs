//! Client certificates and TLS passthrough for single hosts of a listener.
//!
//! The server name selects the handshake, and the header `Host` selects the rule. A client chooses both, so each rule checks
//! that the handshake was its own.

use std::sync::Arc;

use clustermesh_api::manifest::{ClientAuth, ClientValidation, RouteHost};
use clustermesh_api::pattern::Pattern;
use http::header::LOCATION;
use http::{HeaderMap, HeaderValue, Response, StatusCode};

use super::{Decision, Destination};
use crate::head::header_value;

/// The outcome of asking a client for its certificate. Its requests have this, in an `Arc`, among their extensions.
#[derive(Debug)]
pub struct Handshake {
    /// The settings with which the client was asked.
    pub validation: Arc<ClientValidation>,
    /// The number of certificates that it has sent, without a root.
    pub chain_length: usize,
    /// `None` unless the first of them is valid.
    pub client: Option<VerifiedClient>,
}

/// A valid certificate of a client.
#[derive(Debug)]
pub struct VerifiedClient {
    /// As in RFC 4514.
    pub subject: String,
    /// Likewise.
    pub issuer: String,
    /// The certificate in Base64.
    pub base64: String,
}

impl VerifiedClient {
    fn escaped_pem(&self) -> String {
        let lines = self
            .base64
            .as_bytes()
            .chunks(64)
            .map(String::from_utf8_lossy);
        let pem = format!(
            "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
            Vec::from_iter(lines).join("\n")
        );
        let mut escaped = String::new();
        crate::access::escape(&pem, &mut escaped);
        escaped
    }
}

#[derive(Debug)]
pub(super) struct HostTls {
    pub passthrough: Option<Arc<Destination>>,
    /// It admits every client, so that an invalid one gets an HTTP error.
    pub validation: Option<Arc<ClientValidation>>,
    auth: Option<ClientAuth>,
    subject: Option<Pattern>,
}

impl PartialEq for HostTls {
    fn eq(&self, other: &Self) -> bool {
        self.auth == other.auth
    }
}

impl HostTls {
    pub(super) fn new(host: &RouteHost, namespace: &str) -> Self {
        let auth = host.client_auth.as_ref();
        Self {
            passthrough: host
                .passthrough
                .as_ref()
                .map(|to| Arc::new(Destination::new(to, namespace, None))),
            validation: auth.map(|of| {
                Arc::new(ClientValidation {
                    ca: of.ca.clone(),
                    optional: true,
                })
            }),
            subject: auth.and_then(|of| Pattern::new(of.subject.as_ref()?).ok()),
            auth: auth.cloned(),
        }
    }

    /// The answer to a request that may not pass. `has_tls` says that this proxy has ended the client's TLS.
    pub(super) fn refusal(&self, has_tls: bool, handshake: Option<&Handshake>) -> Option<Decision> {
        let Some(auth) = &self.auth else {
            return has_tls.then(Decision::misdirected);
        };
        if has_tls && handshake.is_none_or(|of| of.validation.ca != auth.ca) {
            return Some(Decision::misdirected());
        }
        let sent = handshake.map_or(0, |of| of.chain_length);
        let is_short = auth
            .depth_max
            .is_none_or(|max| sent.saturating_sub(1) <= max as usize);
        let client = handshake
            .and_then(|of| of.client.as_ref())
            .filter(|_| is_short);
        if client.is_none() && (sent > 0 || !auth.optional) {
            let redirect = |page: &String| {
                Response::builder()
                    .status(StatusCode::FOUND)
                    .header(LOCATION, page.as_bytes())
                    .body("")
                    .ok()
            };
            return Some(match auth.error_page.as_ref().and_then(redirect) {
                Some(response) => Decision::Answer(response),
                None => Decision::error(
                    StatusCode::BAD_REQUEST,
                    "this host needs a valid client certificate\n",
                ),
            });
        }
        let fits = self
            .subject
            .as_ref()
            .zip(client)
            .is_some_and(|(pattern, of)| pattern.matches(of.subject.as_bytes()));
        (auth.subject.is_some() && !fits).then(|| {
            Decision::error(
                StatusCode::FORBIDDEN,
                "the client certificate's subject is not allowed\n",
            )
        })
    }

    /// Tells the backend of an admitted client, in ingress-nginx's headers.
    pub(super) fn describe(
        &self,
        handshake: Option<&Handshake>,
        headers: &mut HeaderMap,
    ) -> Option<()> {
        let Some(auth) = &self.auth else {
            return Some(());
        };
        let client = handshake.and_then(|of| of.client.as_ref());
        headers.insert(
            "ssl-client-verify",
            HeaderValue::from_static(client.map_or("NONE", |_| "SUCCESS")),
        );
        if let Some(client) = client {
            headers.insert("ssl-client-subject-dn", header_value(&client.subject)?);
            headers.insert("ssl-client-issuer-dn", header_value(&client.issuer)?);
            if auth.forward_certificate {
                headers.insert("ssl-client-cert", client.escaped_pem().parse().ok()?);
            }
        }
        Some(())
    }
}
