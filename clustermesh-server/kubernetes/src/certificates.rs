//! The cluster's certificate authority, for servers, controllers and other clusters. Nodes get theirs from the server.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, ensure};
use clustermesh_process::Organisation;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use ring::hkdf;

/// A request for one key is far shorter.
const REQUEST_BYTES_MAX: usize = 8 * 1024;
const DAY: Duration = Duration::from_secs(86_400);
/// The authority itself is valid for so long.
const AUTHORITY_DAYS: u32 = 3650;
/// Certificates of servers and operators never leave the chart's pods.
const POD_DAYS: u32 = 30;
/// Machines whose clocks are a little behind take a new certificate too.
const BACKDATE: Duration = Duration::from_secs(3600);
/// Bytes before the secret in an Ed25519 key as PKCS #8 (RFC 8410).
const ED25519_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
const ED25519_SECRET_BYTES: usize = 32;

/// How long a certificate is valid. Certificates for other clusters are never renewed, and allow only reading.
const fn life_days(organisation: Organisation) -> u32 {
    match organisation {
        Organisation::Server | Organisation::Operator => POD_DAYS,
        _ => AUTHORITY_DAYS,
    }
}

/// The age at which a certificate gets a successor.
#[must_use]
pub fn renewed_after(organisation: Organisation) -> Duration {
    DAY * life_days(organisation) / 3
}

/// A certificate and its key, PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Pair {
    /// Certificate.
    pub certificate: String,
    /// Key.
    pub key: String,
}

/// The holder of a certificate.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    /// Role.
    pub organisation: Organisation,
    /// The cluster that the holder belongs to.
    pub cluster: &'a str,
    /// Name.
    pub common_name: &'a str,
}

/// Signs for one cluster.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Makes the authority of a new cluster.
    ///
    /// # Errors
    /// The system gives no randomness.
    pub fn create(cluster: &str, now: SystemTime) -> Result<Pair> {
        let mut params = params(now, AUTHORITY_DAYS)?;
        params
            .distinguished_name
            .push(DnType::CommonName, format!("clustermesh CA of {cluster}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        Ok(Pair {
            certificate: params.self_signed(&key)?.pem(),
            key: key.serialize_pem(),
        })
    }

    /// Takes an authority that was made before.
    ///
    /// # Errors
    /// Certificate or key cannot be read.
    pub fn load(pair: &Pair) -> Result<Self> {
        let key = KeyPair::from_pem(&pair.key).context("the key of the cluster's CA")?;
        let issuer = Issuer::from_ca_cert_pem(&pair.certificate, key)
            .context("the certificate of the cluster's CA")?;
        Ok(Self { issuer })
    }

    /// Makes a key and its certificate. `names` are host names and addresses of a server.
    ///
    /// # Errors
    /// A name cannot stand in a certificate.
    pub fn issue(&self, subject: Subject<'_>, names: &[String], now: SystemTime) -> Result<Pair> {
        let mut params = subject_params(subject, now)?;
        let names = CertificateParams::new(names)
            .with_context(|| format!("names {}", names.join(", ")))?
            .subject_alt_names;
        params.subject_alt_names.extend(names);
        let key = KeyPair::generate()?;
        Ok(Pair {
            certificate: params.signed_by(&key, &self.issuer)?.pem(),
            key: key.serialize_pem(),
        })
    }

    /// Signs the key of a request. Everything else that it asks for is ignored.
    ///
    /// # Errors
    /// It is no request, or its signature is wrong.
    pub fn sign(&self, request_pem: &str, subject: Subject<'_>, now: SystemTime) -> Result<String> {
        ensure!(
            request_pem.len() <= REQUEST_BYTES_MAX,
            "the request has more than {REQUEST_BYTES_MAX} bytes"
        );
        let mut request = CertificateSigningRequestParams::from_pem(request_pem)
            .context("the certificate request")?;
        request.params = subject_params(subject, now)?;
        Ok(request.signed_by(&self.issuer)?.pem())
    }
}

fn subject_params(subject: Subject<'_>, now: SystemTime) -> Result<CertificateParams> {
    let mut params = params(now, life_days(subject.organisation))?;
    let name = &mut params.distinguished_name;
    name.push(DnType::OrganizationName, subject.organisation.as_str());
    name.push(DnType::OrganizationalUnitName, subject.cluster);
    name.push(DnType::CommonName, subject.common_name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if subject.organisation == Organisation::Server {
        let usages = &mut params.extended_key_usages;
        usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn params(now: SystemTime, days: u32) -> Result<CertificateParams> {
    let beyond = "this machine's clock shows an impossible date; set it";
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.not_before = now.checked_sub(BACKDATE).context(beyond)?.into();
    params.not_after = now.checked_add(DAY * days).context(beyond)?.into();
    Ok(params)
}

/// Makes a request for a certificate. Returns the key and the request, both PEM. A valid key that is `known` is kept.
///
/// # Errors
/// The system gives no randomness.
pub fn request(known: Option<&str>) -> Result<(String, String)> {
    let known = known.and_then(|pem| KeyPair::from_pem(pem).ok());
    let key = known.map_or_else(KeyPair::generate, Ok)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let request = params.serialize_request(&key)?.pem()?;
    Ok((key.serialize_pem(), request))
}

/// Makes the key, PEM, by which a cluster shows itself to those that its manifests name. It follows from the key of the
/// cluster's CA, so that no manifest has to contain one.
///
/// # Errors
/// The key of the CA cannot be read.
pub fn connection_key(ca: &Pair) -> Result<String> {
    let secret = KeyPair::from_pem(&ca.key).context("the key of the cluster's CA")?;
    let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"clustermesh.io/connection-key/v1");
    let mut key = [0; ED25519_PREFIX.len() + ED25519_SECRET_BYTES];
    key[..ED25519_PREFIX.len()].copy_from_slice(&ED25519_PREFIX);
    salt.extract(secret.serialized_der())
        .expand(&[b"ed25519"], hkdf::HKDF_SHA256)
        .and_then(|made| made.fill(&mut key[ED25519_PREFIX.len()..]))
        .map_err(|_| anyhow!("cannot make a key from that of the cluster's CA"))?;
    Ok(KeyPair::try_from(key.as_slice())?.serialize_pem())
}

#[cfg(test)]
mod tests {
    use clustermesh_process::CertificateSubject;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn a_signed_request_names_the_peer_whatever_it_asked_for() {
        let now = SystemTime::now();
        let pair = Authority::create("east", now).unwrap();
        let authority = Authority::load(&pair).unwrap();
        let key = KeyPair::generate().unwrap();
        let mut wanted = CertificateParams::new(["server".to_owned()]).unwrap();
        wanted
            .distinguished_name
            .push(DnType::OrganizationName, "clustermesh:operator");
        let request = wanted.serialize_request(&key).unwrap().pem().unwrap();
        let subject = Subject {
            organisation: Organisation::Peer,
            cluster: "east",
            common_name: "remote-east",
        };
        let pem = authority.sign(&request, subject, now).unwrap();
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let identity = CertificateSubject::from_certificate(&der).unwrap();
        assert_eq!(identity.organisation, Organisation::Peer);
        assert_eq!(
            (&*identity.cluster, &*identity.common_name),
            ("east", "remote-east")
        );
        assert!(authority.sign("no request", subject, now).is_err());
        let (key, _) = super::request(None).unwrap();
        assert_eq!(super::request(Some(&key)).unwrap().0, key);
    }

    #[test]
    fn a_cluster_has_one_connection_key_and_others_can_certify_it() {
        let now = SystemTime::now();
        let [east, west] = ["east", "west"].map(|name| Authority::create(name, now).unwrap());
        let key = connection_key(&east).unwrap();
        assert_eq!(connection_key(&east).unwrap(), key);
        assert_ne!(connection_key(&west).unwrap(), key);
        let (same, request) = super::request(Some(&key)).unwrap();
        assert_eq!(same, key);
        let subject = Subject {
            organisation: Organisation::Peer,
            cluster: "east",
            common_name: "remote-east",
        };
        let authority = Authority::load(&west).unwrap();
        let pem = authority.sign(&request, subject, now).unwrap();
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let identity = CertificateSubject::from_certificate(&der).unwrap();
        assert_eq!(identity.organisation, Organisation::Peer);
    }
}
