//! TLS for clients that have no certificate yet. The server shows its own. The client knows the authority, its hash, or
//! the hash of the server's key.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use sha2::{Digest, Sha256};

use super::{
    Pem, Reloading, ServerTls, ServerVerifier, TlsError, TlsMaterial, certificates, chain,
    crypto_provider, is_issued_by, key, material, roots,
};

/// The server's authority, as far as a client without a certificate knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KnownAuthority {
    /// SHA-256 of the authority's certificate in DER. The server sends the certificate itself.
    Sha256([u8; 32]),
    /// The authority's certificate.
    Pem(Pem),
    /// SHA-256 of the server's own public key, as [`key_sha256`] computes it. Names and dates then do not matter.
    Key([u8; 32]),
}

impl ServerTls {
    /// Loads the files for a port that asks for no client certificate. Authorities in `ca` are only sent to clients.
    ///
    /// # Errors
    /// As [`ServerTls::load`], and when no authority in `ca` has issued the certificate.
    pub fn load_for_strangers(paths: impl Into<TlsMaterial>) -> Result<Self, TlsError> {
        let loaded = Reloading::load(
            paths.into(),
            server_config,
            Box::new(|_: &TlsMaterial| Ok(())),
        )?;
        Ok(Self(Arc::new(loaded)))
    }
}

/// The authority in `paths.ca` that has issued `paths.cert`.
///
/// # Errors
/// A file cannot be read, or no authority in `paths.ca` has issued the certificate.
pub fn issuing_authority(
    paths: impl Into<TlsMaterial>,
) -> Result<CertificateDer<'static>, TlsError> {
    let paths = &paths.into();
    let chain = chain(&paths.cert)?;
    let issuer = certificates("CA file", &paths.ca)?.into_iter().find(|ca| {
        let mut only = RootCertStore::empty();
        only.add(ca.clone()).is_ok() && is_issued_by(&only, &chain)
    });
    issuer.ok_or_else(|| {
        TlsError::NotFit(format!(
            "certificate {} was issued by no CA in {}, so that new machines could not trust it; add its CA there",
            paths.cert,
            paths.ca
        ))
    })
}

/// SHA-256 of a certificate in DER.
#[must_use]
pub fn certificate_sha256(certificate: &CertificateDer<'_>) -> [u8; 32] {
    Sha256::digest(certificate.as_ref()).into()
}

/// SHA-256 of a certificate's `SubjectPublicKeyInfo`, which curl's `--pinnedpubkey` takes too. `None` if it is damaged.
#[must_use]
pub fn key_sha256(certificate: &CertificateDer<'_>) -> Option<[u8; 32]> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    Some(Sha256::digest(parsed.subject_public_key_info().as_ref()).into())
}

/// Server side for clients that know [`KnownAuthority::Key`], from two PEM texts.
///
/// # Errors
/// They are damaged, or do not belong together.
pub fn pinned_config(certificate: &str, key: &str) -> Result<ServerConfig, TlsError> {
    let unfit = || TlsError::NotFit("the pinned key or its certificate is damaged".to_owned());
    let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(|_| unfit())?];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| unfit())?;
    ServerConfig::builder_with_provider(crypto_provider().clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|_| unfit())
}

fn server_config(paths: &TlsMaterial) -> Result<ServerConfig, TlsError> {
    // Clients that know only the authority's hash need its certificate.
    let authority = issuing_authority(paths)?;
    let mut shown = chain(&paths.cert)?;
    if !shown.contains(&authority) {
        shown.push(authority);
    }
    let mut config = ServerConfig::builder_with_provider(crypto_provider().clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|source| material(paths, source))?
        .with_no_client_auth()
        .with_single_cert(shown, key(&paths.key)?)
        .map_err(|source| material(paths, source))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// Client side of such a connection, without a certificate of its own.
///
/// # Errors
/// When the authority's file cannot be used.
pub fn stranger_config(known: &KnownAuthority) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(crypto_provider().clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| TlsError::NotFit(error.to_string()))?;
    let is_of_key = matches!(known, KnownAuthority::Key(_));
    let builder = match known {
        KnownAuthority::Pem(path) => builder
            .dangerous()
            .with_custom_certificate_verifier(ServerVerifier::new(roots(path)?)),
        KnownAuthority::Sha256(sha256) | KnownAuthority::Key(sha256) => builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(PinnedAuthority {
                sha256: *sha256,
                is_of_key,
                provider: crypto_provider().clone(),
            })),
    };
    // The server shows the pinned key only to clients without ALPN.
    if is_of_key {
        return Ok(builder.with_no_client_auth());
    }
    // The server takes h2. By the second offer, an entry port tells this client from those that have a certificate.
    let mut config = builder.with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// Client side of a connection to a server outside the mesh, such as one that publishes keys. It speaks HTTP/1.1, and may know TLS 1.2
/// only. `authorities` is a PEM file; those in it that cannot be used are left out.
///
/// # Errors
/// The file cannot be read, or has no usable authority.
pub fn outside_config(authorities: &Path) -> Result<ClientConfig, TlsError> {
    let mut known = RootCertStore::empty();
    let (usable, _) =
        known.add_parsable_certificates(certificates("CA file", &authorities.into())?);
    if usable == 0 {
        return Err(TlsError::NotFit(format!(
            "{}: no certificate in it is a CA's",
            authorities.display()
        )));
    }
    let mut config = ClientConfig::builder_with_provider(crypto_provider().clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| TlsError::NotFit(error.to_string()))?
        .with_root_certificates(known)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// Takes the authority from the server's chain if its hash is the known one; everything else is verified as usual.
#[derive(Debug)]
struct PinnedAuthority {
    sha256: [u8; 32],
    /// The hash is that of the server's own key. The handshake's signature then proves all that matters.
    is_of_key: bool,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedAuthority {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.is_of_key && key_sha256(end_entity) == Some(self.sha256) {
            return Ok(ServerCertVerified::assertion());
        }
        let authority = intermediates
            .iter()
            .find(|certificate| !self.is_of_key && certificate_sha256(certificate) == self.sha256)
            .ok_or(Error::InvalidCertificate(CertificateError::UnknownIssuer))?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        ServerVerifier::new(roots).verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        )
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;
    use crate::TlsPaths;

    /// An authority and a server's certificate by it, as files; the authority's hash.
    fn issue(folder: &Path, name: &str) -> (TlsPaths, [u8; 32]) {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let ca_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let ca = params.self_signed(&ca_key).unwrap();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let leaf = CertificateParams::new(vec!["server.test".to_owned()])
            .unwrap()
            .signed_by(&key, &Issuer::from_params(&params, &ca_key))
            .unwrap();
        let path = |kind: &str| folder.join(format!("{name}.{kind}"));
        std::fs::write(path("ca"), ca.pem()).unwrap();
        std::fs::write(path("crt"), leaf.pem()).unwrap();
        std::fs::write(path("key"), key.serialize_pem()).unwrap();
        let paths = TlsPaths {
            ca: path("ca"),
            cert: path("crt"),
            key: path("key"),
        };
        (paths, certificate_sha256(ca.der()))
    }

    async fn shakes_hands(tls: &ServerTls, known: &KnownAuthority, name: &'static str) -> bool {
        let (near, far) = tokio::io::duplex(64 << 10);
        let server = TlsAcceptor::from(tls.config()).accept(far);
        let config = Arc::new(stranger_config(known).unwrap());
        let name = ServerName::try_from(name).unwrap();
        let client = TlsConnector::from(config).connect(name, near);
        let (server, client) = tokio::join!(server, client);
        server.is_ok() && client.is_ok()
    }

    #[tokio::test]
    async fn a_client_that_knows_the_authoritys_hash_trusts_its_server_and_no_other() {
        let folder = tempfile::tempdir().unwrap();
        let (paths, sha256) = issue(folder.path(), "ours");
        let (_, other) = issue(folder.path(), "other");
        let tls = ServerTls::load_for_strangers(paths.clone()).unwrap();
        let own = key_sha256(&chain(&(&paths.cert).into()).unwrap()[0]).unwrap();
        for (known, name, trusted) in [
            (KnownAuthority::Key(own), "another.test", true),
            (KnownAuthority::Key(sha256), "server.test", false),
            (KnownAuthority::Sha256(own), "server.test", false),
            (KnownAuthority::Sha256(sha256), "server.test", true),
            (KnownAuthority::Sha256(sha256), "another.test", false),
            (KnownAuthority::Sha256(other), "server.test", false),
            (KnownAuthority::Pem(paths.ca.into()), "server.test", true),
            (
                KnownAuthority::Pem(folder.path().join("other.ca").into()),
                "server.test",
                false,
            ),
        ] {
            assert_eq!(
                shakes_hands(&tls, &known, name).await,
                trusted,
                "{known:?} {name}"
            );
        }
    }
}
