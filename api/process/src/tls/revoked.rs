//! Certificates that their authority has taken back. A CA file may hold lists of them, as PEM blocks `X509 CRL` beside the
//! authorities' certificates. Whoever may write that file decides who is trusted, so nobody checks the lists' signatures.

use std::collections::HashSet;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use x509_parser::extensions::{ParsedExtension, X509Extension};
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::revocation_list::CertificateRevocationList;

use super::{Pem, ServerVerifier, TlsError, blocks, file};

/// Most revoked certificates in one file.
const REVOKED_MAX: usize = 100_000;
/// No two CAs choose the same serial number of this length. A renewal keeps the number, also under the next CA, so its revocation
/// counts for every issuer.
const UNIQUE_SERIAL_BYTES: usize = 16;

/// The lists of one file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Revoked(Vec<List>);

#[derive(Debug, PartialEq, Eq)]
struct List {
    /// Identifier of the authority's key. An authority that was made anew may have the name of the old one.
    key_id: Option<Vec<u8>>,
    issuer: Vec<u8>,
    serials: HashSet<Vec<u8>>,
}

impl Revoked {
    pub(super) fn read(path: &Pem) -> Result<Self, TlsError> {
        let mut lists = Vec::new();
        let mut count = 0;
        for der in blocks::<CertificateRevocationListDer<'_>>("CA file", path)? {
            let (_, list) = CertificateRevocationList::from_der(&der)
                .map_err(|error| file("CA file", path, error))?;
            let serials = list.iter_revoked_certificates();
            let serials: HashSet<Vec<u8>> = serials.map(|one| one.raw_serial().to_vec()).collect();
            count += serials.len();
            if count > REVOKED_MAX {
                let reason = format!("more than {REVOKED_MAX} revoked certificates");
                return Err(file("CA file", path, reason));
            }
            lists.push(List {
                key_id: key_id(list.extensions()).map(<[u8]>::to_vec),
                issuer: list.issuer().as_raw().to_vec(),
                serials,
            });
        }
        Ok(Self(lists))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a certificate, which was verified before, is on a list.
    pub(super) fn has(&self, certificate: &CertificateDer<'_>) -> bool {
        if self.is_empty() {
            return false;
        }
        let Ok((_, certificate)) = X509Certificate::from_der(certificate) else {
            // Nobody could find it on a list.
            return true;
        };
        let key_id = key_id(certificate.extensions());
        self.0.iter().any(|list| {
            let is_of_issuer = match (&list.key_id, key_id) {
                (Some(of_list), Some(of_certificate)) => of_list == of_certificate,
                _ => list.issuer == certificate.issuer().as_raw(),
            };
            let serial = certificate.raw_serial();
            (is_of_issuer || serial.len() >= UNIQUE_SERIAL_BYTES) && list.serials.contains(serial)
        })
    }

    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        if self.has(certificate) {
            return Err(Error::InvalidCertificate(CertificateError::Revoked));
        }
        Ok(())
    }
}

/// The identifier of the issuer's key.
pub(super) fn key_id<'a>(extensions: &'a [X509Extension<'_>]) -> Option<&'a [u8]> {
    extensions
        .iter()
        .find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref(),
            _ => None,
        })
        .map(|id| id.0)
}

/// A verifier that also refuses revoked certificates.
#[derive(Debug)]
struct Strict<V: ?Sized> {
    verifier: Arc<V>,
    revoked: Revoked,
}

/// Refuses clients with revoked certificates.
pub(super) fn of_clients(
    verifier: Arc<dyn ClientCertVerifier>,
    revoked: Revoked,
) -> Arc<dyn ClientCertVerifier> {
    if revoked.is_empty() {
        return verifier;
    }
    Arc::new(Strict { verifier, revoked })
}

/// Refuses servers with revoked certificates.
pub(super) fn of_servers(
    verifier: Arc<ServerVerifier>,
    revoked: Revoked,
) -> Arc<dyn ServerCertVerifier> {
    Arc::new(Strict { verifier, revoked })
}

impl ClientCertVerifier for Strict<dyn ClientCertVerifier> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self
            .verifier
            .verify_client_cert(end_entity, intermediates, now)?;
        self.revoked.check(end_entity).map(|()| verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

impl ServerCertVerifier for Strict<ServerVerifier> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.verifier.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        )?;
        self.revoked.check(end_entity).map(|()| verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
