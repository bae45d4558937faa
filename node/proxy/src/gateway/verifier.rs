//! Verifies the certificates of clients.
//!
//! webpki refuses X.509 version 1, which `openssl x509 -req` makes before OpenSSL 3.2. Such a certificate has no extensions. So it
//! needs only its period of validity, and the signature of a trusted authority that has no name constraints.

use std::io;
use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

#[derive(Clone, Debug)]
pub(super) struct Verifier {
    webpki: Arc<dyn ClientCertVerifier>,
    authorities: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
    is_lenient: bool,
}

fn parsed(der: &[u8]) -> Option<X509Certificate<'_>> {
    let (rest, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    rest.is_empty().then_some(certificate)
}

fn version_1(der: &[u8]) -> Option<X509Certificate<'_>> {
    parsed(der).filter(|of| of.version() == X509Version::V1 && of.extensions().is_empty())
}

fn has_signed(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = signer.public_key();
    algorithms.iter().any(|algorithm| {
        let id = algorithm.public_key_alg_id();
        key.raw.windows(id.len()).any(|of| *of == *id)
            && algorithm
                .verify_signature(&key.subject_public_key.data, message, signature)
                .is_ok()
    })
}

impl Verifier {
    /// `pem` has the trusted authorities.
    pub(super) fn new(pem: &str, provider: Arc<CryptoProvider>) -> io::Result<Self> {
        let authorities = Vec::from_iter(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.iter().cloned());
        let algorithms = provider.signature_verification_algorithms;
        let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider);
        Ok(Self {
            webpki: builder.build().map_err(io::Error::other)?,
            authorities,
            algorithms,
            is_lenient: false,
        })
    }

    /// Admits clients with any certificate, or with none. They must still prove that they have its key.
    pub(super) fn lenient(self) -> Self {
        Self {
            is_lenient: true,
            ..self
        }
    }
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.is_lenient
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.is_lenient {
            return Ok(ClientCertVerified::assertion());
        }
        let Some(old) = version_1(leaf) else {
            return self.webpki.verify_client_cert(leaf, rest, now);
        };
        let period = old.validity().not_before.timestamp()..=old.validity().not_after.timestamp();
        if !i64::try_from(now.as_secs()).is_ok_and(|now| period.contains(&now)) {
            return Err(CertificateError::Expired.into());
        }
        let is_issued = self
            .authorities
            .iter()
            .filter_map(|of| parsed(of))
            .any(|issuer| {
                issuer.subject().as_raw() == old.issuer().as_raw()
                    && matches!(issuer.name_constraints(), Ok(None))
                    && has_signed(
                        &issuer,
                        self.algorithms.all,
                        old.tbs_certificate.as_ref(),
                        &old.signature_value.data,
                    )
            });
        is_issued
            .then(ClientCertVerified::assertion)
            .ok_or(CertificateError::UnknownIssuer.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(old) = version_1(leaf) else {
            return self.webpki.verify_tls12_signature(message, leaf, signed);
        };
        let is_valid = self.algorithms.mapping.iter().any(|(scheme, all)| {
            *scheme == signed.scheme && has_signed(&old, all, message, signed.signature())
        });
        is_valid
            .then(HandshakeSignatureValid::assertion)
            .ok_or(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(old) = version_1(leaf) else {
            return self.webpki.verify_tls13_signature(message, leaf, signed);
        };
        let key = SubjectPublicKeyInfoDer::from(old.public_key().raw);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use rustls::{ClientConfig, ServerConfig};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    /// OpenSSL has made both, because rcgen writes only version 3.
    const AUTHORITY: &str = "-----BEGIN CERTIFICATE-----
MIIBLjCB4aADAgECAhQofQrVmIaWJOjGS27MVEyzGzqjeDAFBgMrZXAwDTELMAkG
A1UEAwwCY2EwHhcNMjYxMjMwMTAxNDAzWhcNMjcwMTI5MTAxNDAzWjANMQswCQYD
VQQDDAJjYTAqMAUGAytlcAMhABo5WVjQW9iHO0HAS+M66t9VvPgK0RWFIK4Veag9
CWsSo1MwUTAdBgNVHQ4EFgQU3jgkjtkVtVYdgPeHj6R6BBV0R9swHwYDVR0jBBgw
FoAU3jgkjtkVtVYdgPeHj6R6BBV0R9swDwYDVR0TAQH/BAUwAwEB/zAFBgMrZXAD
QQAFnzWC+tUMTP9DL+Te4UzBkzks70PLTcVGwbAmzE3Z7HhVSF1Qj9dEIQZcUkeg
IaRctBeNJzdAjhuonBYOEI8C
-----END CERTIFICATE-----";
    const CLIENT: &str = "-----BEGIN CERTIFICATE-----
MIHBMHUCAQEwBQYDK2VwMA0xCzAJBgNVBAMMAmNhMB4XDTI2MTIzMDEwMTQwNFoX
DTI3MDEyOTEwMTQwNFowDjEMMAoGA1UEAwwDYW5uMCowBQYDK2VwAyEARNvCLbuv
xl21bMLfu4SO8iv/3uJbFzFLHjJXRkBA0AEwBQYDK2VwA0EAFLz998B8MmcvY/IQ
Mx/Cm7KbwvMyv0o1QpHs9sH7sLEdnXgIzdGIYYrhGiRIIm1WlGl3NZ+vbP1+zjfM
hgAqCw==
-----END CERTIFICATE-----";

    #[tokio::test]
    async fn a_client_must_have_the_key_of_its_version_1_certificate() {
        let provider = clustermesh_process::tls::crypto_provider().clone();
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let made = rcgen::CertificateParams::new(["a.example".to_owned()])
            .unwrap()
            .self_signed(&key)
            .unwrap();
        let pair =
            clustermesh_process::tls::certified_key(&made.pem(), &key.serialize_pem()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(made.der().clone()).unwrap();
        let stolen = CertificateDer::from_pem_slice(CLIENT.as_bytes())
            .unwrap()
            .to_vec();
        let its_key = parsed(&stolen)
            .unwrap()
            .public_key()
            .subject_public_key
            .data
            .to_vec();
        let at = stolen.windows(32).position(|of| of == its_key).unwrap();
        let own = [&stolen[..at], key.public_key_raw(), &stolen[at + 32..]].concat();
        let verifier = Verifier::new(AUTHORITY, provider.clone())
            .unwrap()
            .lenient();
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(pair.clone())));
        let acceptor = TlsAcceptor::from(Arc::new(server));
        for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
            for (der, is_admitted) in [(&own, true), (&stolen, false)] {
                let shown =
                    CertifiedKey::new(vec![CertificateDer::from(der.clone())], pair.key.clone());
                let client = ClientConfig::builder_with_provider(provider.clone())
                    .with_protocol_versions(&[version])
                    .unwrap()
                    .with_root_certificates(roots.clone())
                    .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(shown)));
                let (near, far) = tokio::io::duplex(1 << 16);
                let connect = TlsConnector::from(Arc::new(client))
                    .connect("a.example".try_into().unwrap(), near);
                let (accepted, _) = tokio::join!(acceptor.accept(far), connect);
                assert_eq!(accepted.is_ok(), is_admitted, "{version:?}");
            }
        }
    }

    #[test]
    fn a_version_1_certificate_needs_its_authoritys_signature_and_its_period() {
        let provider = clustermesh_process::tls::crypto_provider().clone();
        let verifier = Verifier::new(AUTHORITY, provider).unwrap();
        let client = CertificateDer::from_pem_slice(CLIENT.as_bytes()).unwrap();
        let period = version_1(&client).unwrap().validity().clone();
        let [first, last] =
            [period.not_before, period.not_after].map(|of| of.timestamp().unsigned_abs());
        let admits = |der: &[u8], seconds: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            verifier
                .verify_client_cert(&CertificateDer::from(der), &[], now)
                .is_ok()
        };
        assert_eq!(
            [first - 1, first, last, last + 1].map(|at| admits(&client, at)),
            [false, true, true, false]
        );
        let mut renamed = client.to_vec();
        renamed[client.windows(3).position(|of| of == b"ann").unwrap()] = b'i';
        assert!(!admits(&renamed, first));
    }
}
