//! TLS towards backends.

use std::hash::{Hash, Hasher};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use clustermesh_api::manifest::BackendTls;
use clustermesh_process::tls::crypto_provider;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tracing::warn;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{ForwardError, Protocol, Upstream};

const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);

static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> =
    LazyLock::new(|| roots(rustls_native_certs::load_native_certs().certs));

/// The TLS of an [`Upstream`]. It is part of the pool's key, so a request never gets a connection that was verified by other rules.
#[derive(Clone, Debug)]
pub struct Tls {
    /// How to verify the backend.
    pub settings: Arc<BackendTls>,
    /// The proxy's own certificate.
    pub client: Option<Arc<CertifiedKey>>,
}

impl PartialEq for Tls {
    fn eq(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|of| of.client.as_ref().map(Arc::as_ptr));
        self.settings == other.settings && own == others
    }
}

impl Eq for Tls {}

/// Leaves out the CA's text, which is long.
impl Hash for Tls {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.settings.server_name.hash(state);
    }
}

impl Tls {
    /// `protocol` is offered by ALPN.
    pub(crate) async fn connect<T: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: T,
        upstream: &Upstream,
        protocol: Option<Protocol>,
    ) -> Result<TlsStream<T>, ForwardError> {
        let config = self.config(protocol).map_err(ForwardError::Tls)?;
        // An address sends no SNI.
        let name = self.settings.server_name.clone();
        let name = name.and_then(|name| ServerName::try_from(name).ok());
        let name = name.unwrap_or_else(|| upstream.address.ip().into());
        let handshake = TlsConnector::from(Arc::new(config)).connect(name, io);
        let ended = tokio::time::timeout(HANDSHAKE_WITHIN, handshake).await;
        let ended = ended.map_err(io::Error::from).flatten();
        ended.map_err(|error| match error.downcast::<Error>() {
            Ok(refusal) => {
                report(upstream, &refusal);
                ForwardError::Tls(refusal)
            }
            Err(error) => ForwardError::Connect(error),
        })
    }

    /// Made for each connection. That costs little beside the handshake, and no cache can go stale.
    fn config(&self, protocol: Option<Protocol>) -> Result<ClientConfig, Error> {
        let roots = (!self.settings.insecure_skip_verify).then(|| match &self.settings.ca {
            Some(pem) => roots(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten()),
            None => SYSTEM_ROOTS.clone(),
        });
        let settings = self.settings.clone();
        let builder = ClientConfig::builder_with_provider(crypto_provider().clone())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier { settings, roots }));
        let mut config = match self.client.clone() {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        config.alpn_protocols = Vec::from_iter(protocol.map(|protocol| match protocol {
            Protocol::Http1 | Protocol::Http1Cased => b"http/1.1".to_vec(),
            Protocol::H2c => b"h2".to_vec(),
        }));
        Ok(config)
    }
}

/// Each request would repeat the warning.
fn report(upstream: &Upstream, error: &Error) {
    static LAST_SECOND: AtomicU64 = AtomicU64::new(0);
    let second = UnixTime::now().as_secs();
    if LAST_SECOND.swap(second, Ordering::Relaxed) != second {
        let backend = upstream.address;
        warn!(%backend, %error, "TLS with a backend has failed; compare its certificate with the route's CA and names");
    }
}

fn roots(certificates: impl IntoIterator<Item = CertificateDer<'static>>) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    Arc::new(roots)
}

/// rustls' own verifier knows neither URIs nor names other than the one that was sent.
#[derive(Debug)]
struct Verifier {
    settings: Arc<BackendTls>,
    /// `None` accepts everything, also the X.509 version 1 certificates that rustls cannot parse.
    roots: Option<Arc<RootCertStore>>,
}

/// For URIs and wildcards, which must be in the certificate as they are written.
fn has_literally(certificate: &CertificateDer<'_>, wanted: &str) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else {
        return false;
    };
    let Ok(Some(names)) = parsed.subject_alternative_name() else {
        return false;
    };
    names.value.general_names.iter().any(|name| match name {
        GeneralName::URI(uri) => wanted.contains(':') && *uri == wanted,
        GeneralName::DNSName(name) => wanted.starts_with("*.") && name.eq_ignore_ascii_case(wanted),
        _ => false,
    })
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else {
            return Ok(ServerCertVerified::assertion());
        };
        let parsed = ParsedCertificate::try_from(leaf)?;
        let algorithms = crypto_provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms)?;
        let has = |wanted: &String| match ServerName::try_from(wanted.as_str()) {
            Ok(name) => verify_server_name(&parsed, &name).is_ok(),
            Err(_) => has_literally(leaf, wanted),
        };
        let wanted = &self.settings.subject_alt_names;
        if wanted.is_empty() {
            verify_server_name(&parsed, server_name)?;
        } else if !wanted.iter().any(has) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.roots {
            Some(_) => verify_tls12_signature(
                message,
                leaf,
                signed,
                &crypto_provider().signature_verification_algorithms,
            ),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.roots {
            Some(_) => verify_tls13_signature(
                message,
                leaf,
                signed,
                &crypto_provider().signature_verification_algorithms,
            ),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
