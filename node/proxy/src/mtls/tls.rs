//! SVIDs in TLS 1.3. A peer's certificate must come from the trust domain of its own ID, and that ID must be the expected one.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_process::tls::crypto_provider;
use clustermesh_proxy_core::mtls::{Refusal, Svid, trust_domain};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error,
    PeerIncompatible, RootCertStore, ServerConfig, SignatureScheme,
};
use tracing::warn;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

const ALPN: &[u8] = b"h2";

/// By trust domain.
pub(super) type Bundles = HashMap<String, Arc<Bundle>>;

/// The roots of one trust domain.
#[derive(Debug)]
pub(super) struct Bundle {
    pub domain: String,
    pub der: Vec<u8>,
    roots: Arc<RootCertStore>,
    of_clients: Arc<dyn ClientCertVerifier>,
    /// It changes in place, because another bundle would replace all tunnels.
    cutoff_seconds: AtomicU64,
}

impl Bundle {
    pub fn new(domain: &str, der: &[u8]) -> Option<Arc<Self>> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(der));
        let roots = Arc::new(roots);
        let builder =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), crypto_provider().clone());
        let of_clients = builder.build().inspect_err(|error| {
            warn!(domain, %error, "a bundle has no usable root; mTLS with its workloads fails");
        });
        Some(Arc::new(Self {
            domain: domain.to_owned(),
            der: der.to_vec(),
            roots,
            of_clients: of_clients.ok()?,
            cutoff_seconds: u64::MAX.into(),
        }))
    }

    pub fn set_cutoff(&self, seconds: Option<u64>) {
        self.cutoff_seconds
            .store(seconds.unwrap_or(u64::MAX), Relaxed);
    }

    /// Whether an SVID counts past its end, because its issuer was last heard of well before that.
    pub fn spares(&self, expires_seconds: u64) -> bool {
        expires_seconds >= self.cutoff_seconds.load(Relaxed)
    }
}

/// Splits concatenated DER.
fn certificates(mut der: &[u8]) -> Vec<CertificateDer<'static>> {
    let mut all = Vec::new();
    while let Ok((rest, _)) = X509Certificate::from_der(der) {
        all.push(der[..der.len() - rest.len()].to_vec().into());
        der = rest;
    }
    all
}

/// The SPIFFE ID of a leaf certificate, and its end in seconds since 1970. `None` if it is no X.509 SVID. Nothing is verified.
#[must_use]
pub fn read_svid(der: &[u8]) -> Option<(String, u64)> {
    let (_, leaf) = X509Certificate::from_der(der).ok()?;
    let names = leaf.subject_alternative_name().ok()??;
    let mut uris = names
        .value
        .general_names
        .iter()
        .filter_map(|name| match name {
            GeneralName::URI(uri) => Some(*uri),
            _ => None,
        });
    let id = uris.next().filter(|id| trust_domain(id).is_some())?;
    let expires_seconds = leaf.validity().not_after.timestamp().try_into().ok()?;
    (uris.next().is_none() && !leaf.is_ca()).then(|| (id.to_owned(), expires_seconds))
}

pub(super) fn now_seconds() -> u64 {
    UnixTime::now().as_secs()
}

/// The SVID of one of this node's workloads.
pub(super) struct Credential {
    pub id: String,
    pub expires_seconds: u64,
    key: Arc<CertifiedKey>,
}

impl Credential {
    pub fn new(svid: &Svid) -> anyhow::Result<Self> {
        let (id, expires_seconds) = read_svid(&svid.chain).context("it is no X.509 SVID")?;
        let key = PrivatePkcs8KeyDer::from(svid.key.clone()).into();
        let key = CertifiedKey::from_der(certificates(&svid.chain), key, crypto_provider())?;
        Ok(Self {
            id,
            expires_seconds,
            key: Arc::new(key),
        })
    }

    /// Sessions are not resumed, so each tunnel is verified by the present bundles.
    pub fn as_client(&self, verifier: Arc<Verifier>) -> Result<ClientConfig, Error> {
        let mut config = ClientConfig::builder_with_provider(crypto_provider().clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(self.key.clone())));
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![ALPN.to_vec()];
        Ok(config)
    }

    pub fn as_server(&self, verifier: Arc<Verifier>) -> Result<ServerConfig, Error> {
        let mut config = ServerConfig::builder_with_provider(crypto_provider().clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(self.key.clone())));
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols = vec![ALPN.to_vec()];
        Ok(config)
    }
}

/// A verified workload at the other end.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub id: String,
    pub expires_seconds: u64,
    pub bundle: Arc<Bundle>,
}

/// Verifies the peer of one handshake, and keeps the outcome.
#[derive(Debug)]
pub(super) struct Verifier {
    bundles: Arc<Bundles>,
    /// The ID of the identity at the peer's address; `None` if that is no member.
    expected: Option<Arc<str>>,
    outcome: OnceLock<Result<Peer, Refusal>>,
}

impl Verifier {
    pub fn new(bundles: Arc<Bundles>, expected: Option<Arc<str>>) -> Arc<Self> {
        Arc::new(Self {
            bundles,
            expected,
            outcome: OnceLock::new(),
        })
    }

    /// Joins the outcome of the handshake with this one. A refused certificate is the more exact reason.
    pub fn conclude<T>(&self, handshake: Result<T, Refusal>) -> Result<(T, Peer), Refusal> {
        let peer = self.outcome.get().cloned().transpose()?;
        Ok((handshake?, peer.ok_or(Refusal::Tunnel)?))
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        now: UnixTime,
        has_chain: impl FnOnce(&Bundle, UnixTime) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let outcome = self.outcome.get_or_init(|| {
            let (id, expires_seconds) = read_svid(leaf).ok_or(Refusal::Invalid)?;
            let bundle = trust_domain(&id).and_then(|domain| self.bundles.get(domain));
            let bundle = Arc::clone(bundle.ok_or(Refusal::UnknownDomain)?);
            let time = if bundle.spares(expires_seconds) {
                UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs().min(expires_seconds)))
            } else {
                now
            };
            has_chain(&bundle, time).map_err(|error| match error {
                Error::InvalidCertificate(
                    CertificateError::Expired
                    | CertificateError::ExpiredContext { .. }
                    | CertificateError::NotValidYet
                    | CertificateError::NotValidYetContext { .. },
                ) => Refusal::Expired,
                _ => Refusal::Untrusted,
            })?;
            if self.expected.as_deref().ok_or(Refusal::NoMember)? != id {
                return Err(Refusal::Mismatch);
            }
            Ok(Peer {
                id,
                expires_seconds,
                bundle,
            })
        });
        // These choose the alert that the peer gets.
        Err(Error::InvalidCertificate(match outcome {
            Ok(_) => return Ok(()),
            Err(Refusal::Expired) => CertificateError::Expired,
            Err(Refusal::UnknownDomain | Refusal::Untrusted) => CertificateError::UnknownIssuer,
            Err(_) => CertificateError::ApplicationVerificationFailure,
        }))
    }
}

/// The methods that both traits have.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &crypto_provider().signature_verification_algorithms;
            verify_tls13_signature(message, leaf, signed, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            let algorithms = &crypto_provider().signature_verification_algorithms;
            algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, now, |bundle, time| {
            let (leaf, roots) = (ParsedCertificate::try_from(leaf)?, &bundle.roots);
            let algorithms = crypto_provider().signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, time, algorithms)
        })?;
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, now, |bundle, time| {
            let verified = bundle
                .of_clients
                .verify_client_cert(leaf, intermediates, time);
            verified.map(drop)
        })?;
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}
