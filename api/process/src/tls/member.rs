//! TLS between the servers of a roster's members. Each shows its own server certificate, so a pair needs no certificates.
//!
//! The SNI names both clusters. By it, the server picks the one bundle that may verify the client. A certificate names its
//! cluster in the subject, which is also what makes it a server there. So the client checks the subject instead of a DNS name.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::{CertificateSubject, Organisation};

const SUFFIX: &str = ".member.clustermesh.internal";

/// The server name by which the member `caller` dials the member `target`.
#[must_use]
pub fn member_name(caller: &str, target: &str) -> String {
    format!("{caller}.{target}{SUFFIX}")
}

/// Returns the caller and the target of a [`member_name`].
#[must_use]
pub fn members_named(server_name: &str) -> Option<(&str, &str)> {
    server_name.strip_suffix(SUFFIX)?.split_once('.')
}

/// Whether a verified certificate is that of a server of `cluster`.
#[must_use]
pub fn is_server_of(leaf: &CertificateDer<'_>, cluster: &str) -> bool {
    CertificateSubject::from_certificate(leaf).is_ok_and(|subject| {
        subject.organisation == Organisation::Server && subject.cluster == cluster
    })
}

/// Verifies servers as rustls does, and also knows a [`member_name`].
#[derive(Debug)]
pub(super) struct ServerVerifier {
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    pub(super) fn new(roots: RootCertStore) -> Arc<Self> {
        let algorithms = super::crypto_provider().signature_verification_algorithms;
        Arc::new(Self { roots, algorithms })
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let (leaf, all) = (
            ParsedCertificate::try_from(end_entity)?,
            self.algorithms.all,
        );
        verify_server_cert_signed_by_trust_anchor(&leaf, &self.roots, intermediates, now, all)?;
        match members_named(&server_name.to_str()) {
            None => verify_server_name(&leaf, server_name)?,
            Some((_, target)) if is_server_of(end_entity, target) => {}
            Some(_) => return Err(CertificateError::NotValidForName.into()),
        }
        Ok(ServerCertVerified::assertion())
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

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    fn authority() -> (Arc<ServerVerifier>, Issuer<'static, KeyPair>) {
        let (mut params, key) = (
            CertificateParams::default(),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let (mut roots, ca) = (RootCertStore::empty(), params.self_signed(&key).unwrap());
        roots.add(ca.der().clone()).unwrap();
        (ServerVerifier::new(roots), Issuer::new(params, key))
    }

    #[test]
    fn only_a_server_of_the_target_by_its_own_ca_has_a_members_name() {
        let [(verifier, own), (_, other)] = [authority(), authority()];
        let name = member_name("east", "west");
        for (issuer, role, cluster, dialled, expected) in [
            (&own, Organisation::Server, "west", name.as_str(), true),
            (&other, Organisation::Server, "west", name.as_str(), false),
            (&own, Organisation::Server, "east", name.as_str(), false),
            (&own, Organisation::Node, "west", name.as_str(), false),
            (&own, Organisation::Server, "west", "west.example", false),
        ] {
            // A holder may choose its DNS names, so they must not count.
            let mut params = CertificateParams::new([name.clone()]).unwrap();
            let subject = &mut params.distinguished_name;
            subject.push(DnType::OrganizationName, role.as_str());
            subject.push(DnType::OrganizationalUnitName, cluster);
            let leaf = params.signed_by(
                &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
                issuer,
            );
            let (leaf, now) = (leaf.unwrap(), UnixTime::now());
            let dialled = ServerName::try_from(dialled).unwrap();
            let verified = verifier.verify_server_cert(leaf.der(), &[], &dialled, &[], now);
            assert_eq!(verified.is_ok(), expected, "{role:?} of {cluster}");
        }
    }
}
