//! TLS for a client whose certificate has lapsed: it has expired, or its CA was retired, while the client was away.
//!
//! The handshake proves only that the client has the key of the certificate that it shows. Nothing else in that certificate is
//! verified. Such a server has its own session cache, so no session is resumed where certificates count.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::{ClientTls, Reloading, ServerTls, TlsError, TlsPaths, chain, key, material};

/// Such a client offers this ALPN protocol beside `h2`. It is never selected, so earlier servers ignore it.
pub const LAPSED_ALPN: &[u8] = b"clustermesh-lapsed";

impl ServerTls {
    /// Loads the files for a server that accepts **any** certificate. The caller must look the client's key up.
    ///
    /// # Errors
    /// As [`ServerTls::load`].
    pub fn load_for_lapsed(paths: TlsPaths) -> Result<Self, TlsError> {
        let loaded = Reloading::load(paths, server_config, Box::new(|_: &TlsPaths| Ok(())))?;
        Ok(Self(Arc::new(loaded)))
    }
}

impl ClientTls {
    /// Loads the files for a client that offers [`LAPSED_ALPN`]. It verifies the server as usual.
    ///
    /// # Errors
    /// As [`ClientTls::load`].
    pub fn load_lapsed(paths: TlsPaths) -> Result<Self, TlsError> {
        let loaded = Reloading::load(paths, client_config, Box::new(|_: &TlsPaths| Ok(())))?;
        Ok(Self(Arc::new(loaded)))
    }
}

fn client_config(paths: &TlsPaths) -> Result<ClientConfig, TlsError> {
    let mut config = super::client_config(paths)?;
    config.alpn_protocols.push(LAPSED_ALPN.to_vec());
    Ok(config)
}

fn server_config(paths: &TlsPaths) -> Result<ServerConfig, TlsError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = Arc::new(KeyOnly(provider.signature_verification_algorithms));
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|source| material(paths, source))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain(&paths.cert)?, key(&paths.key)?)
        .map_err(|source| material(paths, source))?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    // Strangers must leave no state.
    config.send_tls13_tickets = 0;
    Ok(config)
}

#[derive(Debug)]
struct KeyOnly(WebPkiSupportedAlgorithms);

impl ClientCertVerifier for KeyOnly {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
