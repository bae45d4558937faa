//! The CA of workloads: a root, or an intermediate CA of somebody else's PKI.
//!
//! A running server switches to a new CA by itself. So loading refuses each CA whose SVIDs verifiers would refuse.

use std::time::{Duration, SystemTime};

use clustermesh_api::names::trust_domain_id;
use rcgen::{Issuer, KeyPair, PublicKeyData};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use crate::{Authority, CaError, Certificate, DAY, Profile, Request, Subject, key};

/// CAs from the signing one to its root, both included.
const PATH_MAX: usize = 5;

/// Why files are no CA for workloads.
#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    /// No certificate, or a damaged one.
    #[error("this is no list of PEM certificates")]
    Malformed,
    /// The key is unusable.
    #[error(
        "the CA needs an unencrypted PEM key: ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits"
    )]
    Key,
    /// The key belongs to another certificate.
    #[error("the first certificate is not that of the key; put the signing CA first")]
    OtherKey,
    /// The path to a root is incomplete.
    #[error("no certificate is the issuer of {0:?}; add the chain up to its self-signed root")]
    NoIssuer(String),
    /// A CA of the path, and what is wrong with it.
    #[error("{0:?} {1}")]
    Unfit(String, &'static str),
    /// A trial signature has failed.
    #[error(transparent)]
    Sign(#[from] CaError),
}

/// A CA with its path to a root.
#[derive(Debug)]
pub struct WorkloadAuthority {
    authority: Authority,
    cluster: String,
    /// Concatenated DER. It follows the leaf in each SVID.
    intermediates: Vec<u8>,
    /// All roots of the files, DER. The first one ends the path.
    pub roots: Vec<Vec<u8>>,
    /// The public keys of all certificates of the files.
    pub public_keys: Vec<Vec<u8>>,
    /// When the whole path is valid.
    pub valid: std::ops::Range<SystemTime>,
}

fn is_root(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject().as_raw() == certificate.issuer().as_raw()
}

pub(crate) fn public_key(certificate: &X509Certificate<'_>) -> Vec<u8> {
    certificate.public_key().subject_public_key.data.to_vec()
}

/// Returns the path from `signing` to a root.
fn path<'a, 'b>(
    signing: &'a X509Certificate<'b>,
    all: &'a [X509Certificate<'b>],
) -> Result<Vec<&'a X509Certificate<'b>>, ChainError> {
    let (mut path, mut last) = (vec![signing], signing);
    while !is_root(last) {
        let issuers = all.iter().filter(|issuer| {
            issuer.subject().as_raw() == last.issuer().as_raw()
                && last.verify_signature(Some(issuer.public_key())).is_ok()
        });
        // A root may also be there in a cross-signed form.
        let issuer = issuers.max_by_key(|issuer| (is_root(issuer), issuer.validity().not_after));
        last = issuer.ok_or_else(|| ChainError::NoIssuer(last.subject().to_string()))?;
        path.push(last);
        if path.len() > PATH_MAX {
            let fault = "has more than four CAs above it";
            return Err(ChainError::Unfit(signing.subject().to_string(), fault));
        }
    }
    Ok(path)
}

/// Returns why a CA with `below` further CAs under it cannot vouch for SVIDs.
fn fault(ca: &X509Certificate<'_>, below: usize) -> Option<&'static str> {
    let usage = ca.key_usage().ok().flatten();
    if !ca.is_ca() || !usage.map_or(is_root(ca), |usage| usage.value.key_cert_sign()) {
        return Some("is no CA: it needs CA:TRUE and the key usage keyCertSign");
    }
    let constraints = ca.basic_constraints().ok().flatten();
    let length = constraints.and_then(|found| found.value.path_len_constraint);
    if length.is_some_and(|length| (length as usize) < below) {
        return Some("has a path length that forbids the CAs below it");
    }
    if let Ok(Some(usage)) = ca.extended_key_usage()
        && !(usage.value.server_auth && usage.value.client_auth)
    {
        return Some("has an extended key usage without both serverAuth and clientAuth");
    }
    let names = ca.name_constraints().ok().flatten()?.value;
    let trees = names
        .permitted_subtrees
        .iter()
        .chain(&names.excluded_subtrees);
    let mut bases = trees.flatten().map(|tree| &tree.base);
    bases
        .any(|base| matches!(base, GeneralName::URI(_) | GeneralName::DirectoryName(_)))
        .then_some(
            "has name constraints on URIs or directory names, which verifiers on rustls refuse",
        )
}

impl WorkloadAuthority {
    /// Reads PEM. The first of `certificates` signs. The others, in any order, are its chain and further roots.
    ///
    /// # Errors
    /// The first reason why its SVIDs would not verify, apart from the time.
    pub fn load(cluster: &str, certificates: &[u8], key: &[u8]) -> Result<Self, ChainError> {
        let ders: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificates).collect();
        let ders = ders.map_err(|_| ChainError::Malformed)?;
        let all = ders
            .iter()
            .map(|der| Some(parse_x509_certificate(der).ok()?.1));
        let all: Vec<_> = all.collect::<Option<_>>().ok_or(ChainError::Malformed)?;
        let signing = all.first().ok_or(ChainError::Malformed)?;
        let key = PrivateKeyDer::from_pem_slice(key).ok();
        let key = key.as_ref().and_then(key::read).ok_or(ChainError::Key)?;
        if key.der_bytes() != public_key(signing) {
            return Err(ChainError::OtherKey);
        }
        let path = path(signing, &all)?;
        for (below, ca) in path.iter().enumerate() {
            if let Some(fault) = fault(ca, below) {
                return Err(ChainError::Unfit(ca.subject().to_string(), fault));
            }
        }
        let mut roots: Vec<Vec<u8>> = Vec::new();
        for root in path.iter().copied().chain(&all).filter(|ca| is_root(ca)) {
            if !roots.iter().any(|known| known == root.as_raw()) {
                roots.push(root.as_raw().to_vec());
            }
        }
        let (mut from, mut until) = (signing.validity().not_before, signing.validity().not_after);
        for ca in &path {
            from = from.max(ca.validity().not_before);
            until = until.min(ca.validity().not_after);
        }
        let intermediates = path.iter().filter(|ca| !is_root(ca));
        let issuer = Issuer::from_ca_cert_der(&signing.as_raw().into(), key);
        let loaded = Self {
            authority: Authority {
                issuer: issuer.map_err(CaError::Certificate)?,
                certificate: Certificate::from_der(signing.as_raw())?,
                cross: Vec::new(),
            },
            cluster: cluster.to_owned(),
            intermediates: intermediates.flat_map(|ca| ca.as_raw()).copied().collect(),
            roots,
            public_keys: all.iter().map(public_key).collect(),
            valid: from.to_datetime().into()..until.to_datetime().into(),
        };
        loaded.check_name(signing)?;
        Ok(loaded)
    }

    /// rcgen writes the issuer's name anew, and keeps only one attribute of each type.
    fn check_name(&self, signing: &X509Certificate<'_>) -> Result<(), ChainError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(CaError::Sign)?;
        let id = trust_domain_id(&self.cluster);
        let trial = self.certify(&key, &id, &[], SystemTime::UNIX_EPOCH + DAY, DAY)?;
        let is_same = parse_x509_certificate(&trial)
            .is_ok_and(|(_, trial)| trial.issuer().as_raw() == signing.subject().as_raw());
        let fault = "has a subject that repeats an attribute, such as OU or DC. Use an intermediate CA below it whose subject has each attribute once, such as only a CN";
        is_same.ok_or_else(|| ChainError::Unfit(signing.subject().to_string(), fault))
    }

    /// Makes an X.509 SVID: the leaf and the intermediate CAs, as concatenated DER.
    ///
    /// # Errors
    /// The ID or the clock is wrong.
    pub fn sign(
        &self,
        request: &Request,
        id: &str,
        hosts: &[String],
        now: SystemTime,
        life: Duration,
    ) -> Result<Vec<u8>, CaError> {
        self.certify(&request.0, id, hosts, now, life)
    }

    fn certify(
        &self,
        key: &impl PublicKeyData,
        id: &str,
        hosts: &[String],
        now: SystemTime,
        life: Duration,
    ) -> Result<Vec<u8>, CaError> {
        let subject = Subject {
            hosts,
            ..Subject::new(Profile::Workload, &self.cluster, id)
        };
        let leaf = self.authority.certify(key, subject, now, life)?;
        Ok([&leaf.der()[..], &self.intermediates].concat())
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose,
    };

    use super::*;

    struct Ca {
        pem: String,
        key: String,
        issuer: Issuer<'static, KeyPair>,
    }

    fn ca(name: &str, parent: Option<&Ca>, adjust: fn(&mut CertificateParams)) -> Ca {
        let (mut params, key) = (
            CertificateParams::default(),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        adjust(&mut params);
        let signed = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        Ca {
            pem: signed.unwrap().pem(),
            key: key.serialize_pem(),
            issuer: Issuer::new(params, key),
        }
    }

    fn der(ca: &Ca) -> Vec<u8> {
        CertificateDer::from_pem_slice(ca.pem.as_bytes())
            .unwrap()
            .to_vec()
    }

    fn load(all: &[&Ca], key: &Ca) -> Result<WorkloadAuthority, ChainError> {
        let pem: String = all.iter().map(|ca| ca.pem.as_str()).collect();
        WorkloadAuthority::load("c1", pem.as_bytes(), key.key.as_bytes())
    }

    #[test]
    fn an_svid_has_the_intermediates_in_order_and_the_bundle_only_roots() {
        let (root, next) = (ca("root", None, |_| {}), ca("root", None, |_| {}));
        let middle = ca("middle", Some(&root), |params| {
            params.not_after = rcgen::date_time_ymd(2100, 1, 1)
        });
        let own = ca("own", Some(&middle), |_| {});
        let loaded = load(&[&own, &next, &root, &middle, &root], &own).unwrap();
        assert_eq!(loaded.roots, [der(&root), der(&next)]);
        assert_eq!(
            loaded.valid.end,
            SystemTime::from(rcgen::date_time_ymd(2100, 1, 1))
        );
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let chain = loaded
            .certify(&key, "spiffe://c1/web", &[], loaded.valid.start, DAY)
            .unwrap();
        let (rest, leaf) = parse_x509_certificate(&chain).unwrap();
        assert_eq!(rest, [der(&own), der(&middle)].concat());
        let signer = parse_x509_certificate(rest).unwrap().1;
        leaf.verify_signature(Some(signer.public_key())).unwrap();
    }

    #[test]
    fn a_ca_whose_svids_would_not_verify_is_refused() {
        let (root, namesake) = (ca("root", None, |_| {}), ca("root", None, |_| {}));
        let last = ca("last", None, |params| {
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0))
        });
        let own = ca("own", Some(&root), |_| {});
        let too_deep = ca("own", Some(&last), |_| {});
        let leaf = ca("own", Some(&root), |params| {
            params.is_ca = IsCa::ExplicitNoCa
        });
        let of_servers = ca("own", Some(&root), |params| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        });
        for (loaded, wanted) in [
            (load(&[], &own), "no list of PEM"),
            (load(&[&own], &own), "add the chain"),
            (load(&[&own, &namesake], &own), "add the chain"),
            (load(&[&root, &own], &own), "put the signing CA first"),
            (load(&[&too_deep, &last], &too_deep), "path length"),
            (load(&[&leaf, &root], &leaf), "is no CA"),
            (load(&[&of_servers, &root], &of_servers), "clientAuth"),
            (
                WorkloadAuthority::load("c1", root.pem.as_bytes(), b""),
                "unencrypted PEM key",
            ),
        ] {
            let error = loaded.unwrap_err().to_string();
            assert!(error.contains(wanted), "{error}");
        }
    }
}
