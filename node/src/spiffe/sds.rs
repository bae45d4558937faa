//! Envoy's Secret Discovery Service, with the names of resources that SPIRE's agent has.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clustermesh_api::names::trust_domain_id;
use clustermesh_api::spiffe::sds::secret_discovery_service_server::SecretDiscoveryService;
use clustermesh_api::spiffe::sds::{
    DataSource, DiscoveryRequest, DiscoveryResponse, Extension, Secret, SpiffeValidator,
    TlsCertificate, TrustDomain, ValidationContext,
};
use clustermesh_node_core::spiffe::{Cache, Der, Holder, Svid};
use clustermesh_process::permits::Permit;
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use prost_types::Any;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};
use tracing::debug;

use super::api::{Answer, Api, Updates, own_id, status};

const TYPES: &str = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3";
/// A line of PEM has 64 characters.
const LINE_BYTES: usize = 48;

/// Splits concatenated DER after its first value.
fn first_value(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let length = usize::from(*der.get(1)?);
    let Some(digits) = length.checked_sub(0x80) else {
        return der.split_at_checked(2 + length);
    };
    let length = der
        .get(2..2 + digits)?
        .iter()
        .fold(0, |all: usize, byte| all << 8 | usize::from(*byte));
    der.split_at_checked(length.checked_add(2 + digits)?)
}

fn pem(label: &str, der: &Der) -> DataSource {
    let (mut text, mut left) = (String::new(), &der.0[..]);
    while let Some((value, rest)) = first_value(left) {
        let lines =
            Vec::from_iter(value.chunks(LINE_BYTES).map(|line| STANDARD.encode(line))).join("\n");
        text += &format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n");
        left = rest;
    }
    DataSource {
        inline_bytes: text.into(),
    }
}

/// One list of CAs would let each cluster impersonate the others. This validator keeps the trust domains apart.
fn all_bundles(cache: &Cache) -> ValidationContext {
    let domains = cache.bundles().iter().map(|(name, roots)| TrustDomain {
        name: name.clone(),
        trust_bundle: Some(pem("CERTIFICATE", roots)),
    });
    let config = Any {
        type_url: format!("{TYPES}.SPIFFECertValidatorConfig"),
        value: SpiffeValidator {
            trust_domains: domains.collect(),
        }
        .encode_to_vec(),
    };
    ValidationContext {
        trusted_ca: None,
        custom_validator_config: Some(Extension {
            name: "envoy.tls.cert_validator.spiffe".to_owned(),
            typed_config: Some(config),
        }),
    }
}

fn secret(cache: &Cache, svid: &Svid, name: &str) -> Option<Secret> {
    let mut secret = Secret {
        name: name.to_owned(),
        ..Secret::default()
    };
    if name == "default" || name == svid.id {
        secret.tls_certificate = Some(TlsCertificate {
            certificate_chain: Some(pem("CERTIFICATE", &svid.certificate)),
            private_key: Some(pem("PRIVATE KEY", &svid.key)),
        });
    } else if name == "ALL" {
        secret.validation_context = Some(all_bundles(cache));
    } else {
        let domain = if name == "ROOTCA" {
            cache.domain()
        } else {
            name.strip_prefix("spiffe://")?
        };
        secret.validation_context = Some(ValidationContext {
            trusted_ca: Some(pem("CERTIFICATE", cache.bundles().get(domain)?)),
            custom_validator_config: None,
        });
    }
    Some(secret)
}

/// An unknown name beside known ones is left out, so that a disconnected peer stops no renewal.
fn respond(cache: &Cache, holder: &Holder, names: &[String]) -> Result<DiscoveryResponse, Status> {
    let svid = cache.svid(holder).map_err(|missing| status(&missing))?;
    let mut names = BTreeSet::from_iter(names.iter().cloned());
    if names.is_empty() {
        names.extend(cache.bundles().keys().map(|domain| trust_domain_id(domain)));
        names.insert(svid.id.clone());
    }
    let type_url = format!("{TYPES}.Secret");
    let secrets = names.iter().filter_map(|name| secret(cache, svid, name));
    let resources = Vec::from_iter(secrets.map(|secret| Any {
        type_url: type_url.clone(),
        value: secret.encode_to_vec(),
    }));
    if resources.is_empty() {
        return Err(Status::invalid_argument(format!(
            "the caller has no such secret; ask for default, {}, ROOTCA, ALL or the SPIFFE ID of a connected trust domain",
            svid.id
        )));
    }
    let version = cache.version().to_string();
    Ok(DiscoveryResponse {
        version_info: version.clone(),
        nonce: version,
        resources,
        type_url,
    })
}

/// One stream.
struct Subscription {
    requests: Streaming<DiscoveryRequest>,
    cache: watch::Receiver<Cache>,
    holder: Holder,
    /// `None` before the first request.
    names: Option<Vec<String>>,
    sent: Vec<Any>,
    count: u64,
    _permit: Permit,
}

impl Subscription {
    /// Waits until the secrets differ from those sent last. So neither an ACK nor a NACK gets an answer.
    async fn next(&mut self) -> Result<Option<DiscoveryResponse>, Status> {
        loop {
            tokio::select! {
                request = self.requests.message() => {
                    let Some(request) = request? else {
                        return Ok(None);
                    };
                    if let Some(rejection) = request.error_detail {
                        debug!(pod = self.holder.name, reason = ?rejection.message, "an SDS client has rejected its secrets");
                    }
                    self.names = Some(request.resource_names);
                }
                Ok(()) = self.cache.changed() => {}
            }
            let Some(names) = &self.names else {
                continue;
            };
            let mut response = respond(&self.cache.borrow_and_update(), &self.holder, names)?;
            if response.resources != self.sent {
                self.sent.clone_from(&response.resources);
                self.count += 1;
                response.nonce = self.count.to_string();
                return Ok(Some(response));
            }
        }
    }
}

#[tonic::async_trait]
impl SecretDiscoveryService for Api {
    type StreamSecretsStream = Updates<DiscoveryResponse>;

    async fn stream_secrets(
        &self,
        request: Request<Streaming<DiscoveryRequest>>,
    ) -> Answer<Updates<DiscoveryResponse>> {
        let (holder, permit) = self.identify()?;
        let (_, cache) = self.first(&holder, own_id).await?;
        let subscription = Subscription {
            requests: request.into_inner(),
            cache,
            holder,
            names: None,
            sent: Vec::new(),
            count: 0,
            _permit: permit,
        };
        let updates = stream::try_unfold(subscription, |mut subscription| async move {
            let next = subscription.next().await;
            next.map(|response| response.map(|response| (response, subscription)))
        });
        Ok(Response::new(updates.boxed()))
    }

    async fn fetch_secrets(&self, request: Request<DiscoveryRequest>) -> Answer<DiscoveryResponse> {
        let (holder, _permit) = self.identify()?;
        let (_, cache) = self.first(&holder, own_id).await?;
        let response = respond(&cache.borrow(), &holder, &request.get_ref().resource_names)?;
        Ok(Response::new(response))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_gets_its_own_key_and_each_bundle_apart() {
        let der = |bytes: &[u8]| Der(bytes.into());
        let (mut cache, holder) = (Cache::restore("a", Cache::default()), Holder::default());
        cache.set_bundles(
            [
                ("a".to_owned(), der(&[0x30, 1, 1, 0x30, 0x81, 0])),
                ("b".to_owned(), der(&[0x30, 1, 2])),
            ]
            .into(),
        );
        cache.set_holders([(holder.clone(), 1)]);
        let svid = Svid {
            id: "spiffe://a/web".to_owned(),
            certificate: der(&[0x30, 1, 3]),
            key: der(&[0x30, 1, 4]),
            expires_ms: 9,
        };
        let due = cache.due(0).unwrap();
        cache.answered(&due, Ok(svid), 0);
        for (name, expected) in [
            ("default", "MAED MAEE"),
            ("spiffe://a/web", "MAED MAEE"),
            ("ROOTCA", "MAEB MIEA"),
            ("spiffe://b", "MAEC"),
            ("ALL", "MAEB MIEA MAEC"),
        ] {
            let response = respond(&cache, &holder, &[name.to_owned()]).unwrap();
            let text = String::from_utf8_lossy(&response.resources[0].value);
            let values = text
                .lines()
                .filter(|line| line.len() == 4 && line.starts_with('M'));
            assert_eq!(Vec::from_iter(values).join(" "), expected);
            assert_eq!(text.contains("cert_validator.spiffe"), name == "ALL");
        }
        assert!(respond(&cache, &holder, &["spiffe://a/db".to_owned()]).is_err());
        assert!(
            respond(
                &cache,
                &Holder {
                    ifindex: 2,
                    ..holder
                },
                &[]
            )
            .is_err()
        );
    }
}
