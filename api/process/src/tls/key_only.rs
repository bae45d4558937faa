//! A server whose handshake proves only that the client has the key of its first certificate.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::{TlsError, TlsMaterial, server_config_with};

/// With `rest`, a chain that passes this verifier must follow the first certificate.
pub(super) fn server_config(
    paths: &TlsMaterial,
    rest: Option<Arc<dyn ClientCertVerifier>>,
) -> Result<ServerConfig, TlsError> {
    let algorithms = super::crypto_provider().signature_verification_algorithms;
    let mut config = server_config_with(paths, Arc::new(KeyOnly { algorithms, rest }))?;
    // Unauthenticated clients must leave no state.
    config.send_tls13_tickets = 0;
    Ok(config)
}

#[derive(Debug)]
struct KeyOnly {
    algorithms: WebPkiSupportedAlgorithms,
    rest: Option<Arc<dyn ClientCertVerifier>>,
}

impl ClientCertVerifier for KeyOnly {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let Some(verifier) = &self.rest else {
            return Ok(ClientCertVerified::assertion());
        };
        let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        verifier.verify_client_cert(leaf, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
