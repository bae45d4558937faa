//! The holder of a certificate: subject O, OU and CN as one typed value.

use rustls_pki_types::CertificateDer;
use sha2::{Digest, Sha256};
use x509_parser::oid_registry::OID_X509_TITLE;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// The role that subject O names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Organisation {
    /// `clustermesh:node`: an agent of this cluster.
    Node,
    /// `clustermesh:peer`: another cluster's server.
    Peer,
    /// `clustermesh:operator`: a person or tool that may do everything.
    Operator,
    /// `clustermesh:server`: a server of this cluster.
    Server,
    /// `clustermesh:observer`: a person or tool that may see the flows of this cluster's nodes, and nothing else.
    Observer,
    /// `clustermesh:reader`: a person or tool that may read status, records and flows, and change nothing.
    Reader,
}

const ORGANISATIONS: [Organisation; 6] = [
    Organisation::Node,
    Organisation::Peer,
    Organisation::Operator,
    Organisation::Server,
    Organisation::Observer,
    Organisation::Reader,
];

impl Organisation {
    /// As written in a certificate.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "clustermesh:node",
            Self::Peer => "clustermesh:peer",
            Self::Operator => "clustermesh:operator",
            Self::Server => "clustermesh:server",
            Self::Observer => "clustermesh:observer",
            Self::Reader => "clustermesh:reader",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        ORGANISATIONS
            .into_iter()
            .find(|organisation| organisation.as_str() == text)
    }
}

/// The subject of a verified certificate.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct CertificateSubject {
    /// Subject O.
    pub organisation: Organisation,
    /// Subject OU: the cluster that the holder belongs to; empty for Cilium's `remote`, which does not say it.
    pub cluster: String,
    /// Subject CN: node name, `remote`, `remote-<peer>` or `admin-<cluster>`.
    pub common_name: String,
}

/// Why a certificate's subject cannot be used.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum IdentityError {
    /// Not an X.509 certificate.
    #[error("the certificate cannot be parsed: {0}")]
    Parse(String),
    /// A subject attribute is absent, given twice or not text.
    #[error("the certificate's subject needs exactly one {0}")]
    Attribute(&'static str),
    /// Subject O is not one of this project's roles.
    #[error(
        "the certificate's organisation {0:?} is not known; it must be clustermesh:node, clustermesh:peer, clustermesh:operator, clustermesh:reader, clustermesh:observer or clustermesh:server"
    )]
    Organisation(String),
}

impl CertificateSubject {
    /// Reads the subject. The chain must have been verified before.
    ///
    /// # Errors
    /// When the certificate does not parse or its subject is not one of ours.
    pub fn from_certificate(der: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let (_, certificate) = X509Certificate::from_der(der)
            .map_err(|error| IdentityError::Parse(error.to_string()))?;
        let subject = certificate.subject();
        if let Some(cluster) = ciliums(subject) {
            return Ok(Self {
                organisation: Organisation::Peer,
                common_name: only("common name (CN)", subject.iter_common_name())?.to_owned(),
                cluster,
            });
        }
        let organisation = only("organisation (O)", subject.iter_organization())?;
        Ok(Self {
            organisation: Organisation::parse(organisation)
                .ok_or_else(|| IdentityError::Organisation(organisation.to_owned()))?,
            cluster: only(
                "organisational unit (OU)",
                subject.iter_organizational_unit(),
            )?
            .to_owned(),
            common_name: only("common name (CN)", subject.iter_common_name())?.to_owned(),
        })
    }
}

/// The cluster of a certificate that Cilium made for its own ClusterMesh. Such a subject has only a common name:
/// `remote`, or `remote-<cluster>`.
fn ciliums(subject: &X509Name<'_>) -> Option<String> {
    let is_bare = subject.iter_attributes().count() == 1;
    let name = only("common name (CN)", subject.iter_common_name()).ok()?;
    let cluster = match name.strip_prefix("remote")? {
        "" => "",
        rest => rest.strip_prefix('-').filter(|name| !name.is_empty())?,
    };
    is_bare.then(|| cluster.to_owned())
}

/// The title in the subject of certificates that the server issues to machines. It tells them from other nodes.
pub const MACHINE_TITLE: &str = "machine";

/// Whether the server has issued this certificate to a machine. Releases before this mark did not set it.
#[must_use]
pub fn is_machine(der: &CertificateDer<'_>) -> bool {
    has_title(der, MACHINE_TITLE)
}

/// The title in the subject of a reader who may also evacuate, drill and send test packets. Older members take it for a reader.
pub const RESPONDER_TITLE: &str = "responder";

/// Whether the subject has that title.
#[must_use]
pub fn is_responder(der: &CertificateDer<'_>) -> bool {
    has_title(der, RESPONDER_TITLE)
}

fn has_title(der: &CertificateDer<'_>, wanted: &str) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(der) else {
        return false;
    };
    certificate
        .subject()
        .iter_by_oid(&OID_X509_TITLE)
        .any(|title| title.as_str().is_ok_and(|title| title == wanted))
}

/// The object identifier of `UID` in a subject. Operators share one common name, and this tells them apart.
pub const USER_ID: [u64; 7] = [0, 9, 2342, 19_200_300, 100, 1, 1];

/// The subject's [`USER_ID`].
#[must_use]
pub fn user_id(der: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let mut attributes = certificate.subject().iter_attributes();
    let found = attributes.find(|of| of.attr_type().iter().is_some_and(|arcs| arcs.eq(USER_ID)))?;
    found.as_str().ok().map(str::to_owned)
}

/// SHA-256 of a certificate's public key, which stays the same when the certificate is renewed.
///
/// # Errors
/// When the certificate does not parse.
pub fn public_key_sha256(der: &CertificateDer<'_>) -> Result<[u8; 32], IdentityError> {
    let (_, certificate) =
        X509Certificate::from_der(der).map_err(|error| IdentityError::Parse(error.to_string()))?;
    let key = &certificate.public_key().subject_public_key;
    Ok(Sha256::digest(&key.data).into())
}

/// Refuses two values of one attribute, because the holder could choose which one counts.
fn only<'a>(
    what: &'static str,
    mut values: impl Iterator<Item = &'a AttributeTypeAndValue<'a>>,
) -> Result<&'a str, IdentityError> {
    match (values.next(), values.next()) {
        (Some(value), None) => value.as_str().map_err(|_| IdentityError::Attribute(what)),
        _ => Err(IdentityError::Attribute(what)),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    fn certificate(attributes: &[(DnType, &str)]) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        for (kind, value) in attributes {
            params.distinguished_name.push(kind.clone(), *value);
        }
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        params.self_signed(&key).unwrap().der().clone()
    }

    #[test]
    fn the_subject_becomes_a_typed_identity() {
        let der = certificate(&[
            (DnType::OrganizationName, "clustermesh:node"),
            (DnType::OrganizationalUnitName, "c1"),
            (DnType::CommonName, "w1"),
        ]);
        assert_eq!(
            CertificateSubject::from_certificate(&der).unwrap(),
            CertificateSubject {
                organisation: Organisation::Node,
                cluster: "c1".into(),
                common_name: "w1".into()
            }
        );
    }

    #[test]
    fn ciliums_certificates_for_its_mesh_are_those_of_peers() {
        let cluster_of = |name: &str| {
            let der = certificate(&[(DnType::CommonName, name)]);
            let subject = CertificateSubject::from_certificate(&der).ok()?;
            assert_eq!(subject.organisation, Organisation::Peer);
            Some(subject.cluster)
        };
        assert_eq!(cluster_of("remote").as_deref(), Some(""));
        assert_eq!(cluster_of("remote-west").as_deref(), Some("west"));
        for name in ["remote-", "remotes", "local", "admin-west"] {
            assert_eq!(cluster_of(name), None, "{name}");
        }
    }

    #[test]
    fn an_unknown_organisation_and_a_missing_unit_are_refused() {
        let der = certificate(&[
            (DnType::OrganizationName, "system:masters"),
            (DnType::OrganizationalUnitName, "c1"),
            (DnType::CommonName, "w1"),
        ]);
        assert_eq!(
            CertificateSubject::from_certificate(&der),
            Err(IdentityError::Organisation("system:masters".into()))
        );
        let der = certificate(&[
            (DnType::OrganizationName, "clustermesh:node"),
            (DnType::CommonName, "w1"),
        ]);
        assert!(matches!(
            CertificateSubject::from_certificate(&der),
            Err(IdentityError::Attribute(_))
        ));
        assert!(matches!(
            CertificateSubject::from_certificate(&CertificateDer::from(vec![1, 2, 3])),
            Err(IdentityError::Parse(_))
        ));
    }
}
