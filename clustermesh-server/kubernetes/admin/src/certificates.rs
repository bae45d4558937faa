//! The cluster's certificate authority, for servers, controllers and other clusters. Nodes get theirs from the server.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow};
use clustermesh_api::peer_secret::shared_ca_name;
use clustermesh_ca::{Authority, Bundle, CA_LIFE, Certificate, DAY, Profile, Subject};
use clustermesh_process::tls::certified_key;
use rcgen::KeyPair;
use ring::hkdf;

pub use clustermesh_ca::Pair;

/// Certificates of servers and operators never leave the chart's pods.
const POD_LIFE: Duration = DAY.saturating_mul(30);
/// The age at which such a certificate gets a successor.
pub const POD_RENEWED_AFTER: Duration = DAY.saturating_mul(10);
/// Bytes before the secret in an Ed25519 key as PKCS #8 (RFC 8410).
const ED25519_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
const ED25519_SECRET_BYTES: usize = 32;
/// Connection keys that follow from one CA. Each revocation uses one up.
const CONNECTION_KEYS_MAX: usize = 32;

/// Makes the CA of a new cluster.
///
/// # Errors
/// The system gives no randomness.
pub fn create_ca(cluster: &str) -> Result<Pair> {
    let name = format!("clustermesh CA of {cluster}");
    Ok(Authority::create(&name, SystemTime::now())?)
}

/// Makes a certificate for a pod of the chart, for `key` or a new one.
///
/// # Errors
/// The CA cannot be read, or a name cannot stand in a certificate.
pub fn issue_for_pod(ca: &Pair, key: Option<&str>, subject: Subject<'_>) -> Result<Pair> {
    Ok(Authority::load(ca)?.issue(key, subject, SystemTime::now(), POD_LIFE)?)
}

/// Makes the certificate of the cluster `peer`, for `key` or a new one. It allows only reading. It lives
/// long, because a ClusterConnection may be applied much later. The peer exchanges it for a short-lived one.
///
/// # Errors
/// The CA cannot be read.
pub fn issue_for_peer(ca: &Pair, key: Option<&str>, peer: &str) -> Result<Pair> {
    let name = format!("remote-{peer}");
    let subject = Subject::new(Profile::Peer, peer, &name);
    Ok(Authority::load(ca)?.issue(key, subject, SystemTime::now(), CA_LIFE)?)
}

/// Makes the certificate with which `cluster` calls and serves the other clusters that share `ca`.
///
/// # Errors
/// The CA cannot be read.
pub fn issue_by_shared_ca(ca: &Pair, cluster: &str) -> Result<Pair> {
    let hosts = [shared_ca_name(cluster)];
    let subject = Subject {
        hosts: &hosts,
        ..Subject::new(Profile::Server, cluster, &hosts[0])
    };
    Ok(Authority::load(ca)?.issue(None, subject, SystemTime::now(), CA_LIFE)?)
}

/// Makes the key, PEM, by which a cluster shows itself to those that its manifests name. It follows from the key of the
/// cluster's CA, so that no manifest has to contain one. A sequence of keys does, and this returns the first wanted one.
///
/// # Errors
/// The key of the CA cannot be read.
pub fn connection_key(ca: &Pair, is_wanted: impl Fn(&str) -> bool) -> Result<Option<String>> {
    let mut keys = (0..CONNECTION_KEYS_MAX).map(|generation| derive_key(ca, generation));
    keys.find(|key| key.as_deref().map_or(true, &is_wanted))
        .transpose()
}

/// Whether the CA file `ca` revokes `certificate`.
#[must_use]
pub fn is_revoked(ca: &str, certificate: &str) -> bool {
    matches!((Bundle::parse(ca), Certificate::from_pem(certificate)),
        (Ok(bundle), Ok(certificate)) if bundle.revoked().contains(&certificate.serial))
}

/// Whether the CA file `present` has a CA of `known`, or has followed from one by rotation.
#[must_use]
pub fn continues(known: &str, present: &str) -> bool {
    let (Ok(known), Ok(present)) = (Bundle::parse(known), Bundle::parse(present)) else {
        return false;
    };
    known.authorities.iter().any(|ca| {
        present.trusts(&ca.key_id) || present.cross.iter().any(|next| next.is_signed_by(ca))
    })
}

fn derive_key(ca: &Pair, generation: usize) -> Result<String> {
    let secret = KeyPair::from_pem(&ca.key).context("the key of the cluster's CA")?;
    let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"clustermesh.io/connection-key/v1");
    let mut key = [0; ED25519_PREFIX.len() + ED25519_SECRET_BYTES];
    key[..ED25519_PREFIX.len()].copy_from_slice(&ED25519_PREFIX);
    salt.extract(secret.serialized_der())
        .expand(&[b"ed25519", &vec![0; generation]], hkdf::HKDF_SHA256)
        .and_then(|made| made.fill(&mut key[ED25519_PREFIX.len()..]))
        .map_err(|_| anyhow!("cannot make a key from that of the cluster's CA"))?;
    Ok(KeyPair::try_from(key.as_slice())?.serialize_pem())
}

/// Checks a gateway's certificate chain and private key as the proxy will.
///
/// # Errors
/// A server could not complete a handshake with them.
pub fn check_pair(chain: &str, key: &str) -> Result<(), String> {
    certified_key(chain, key)
        .map(drop)
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use clustermesh_process::{CertificateSubject, Organisation};
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn a_ca_with_the_same_name_is_another_one() {
        let [blue, green] = ["east"; 2].map(|name| create_ca(name).unwrap().certificate);
        assert!(continues(&blue, &blue) && continues(&blue, &format!("{green}{blue}")));
        assert!(!continues(&blue, &green) && !continues("", &green));
    }

    #[test]
    fn a_cluster_has_one_connection_key_and_others_can_certify_it() {
        let [east, west] = ["east", "west"].map(|name| create_ca(name).unwrap());
        let connection_key = |ca| connection_key(ca, |_| true).unwrap();
        let key = connection_key(&east).unwrap();
        assert!(
            super::connection_key(&east, |next| next != key)
                .unwrap()
                .is_some()
        );
        assert_eq!(connection_key(&east).unwrap(), key);
        assert_ne!(connection_key(&west).unwrap(), key);
        let issued = issue_for_peer(&west, Some(&key), "east").unwrap();
        assert_eq!(issued.key, key);
        let der = CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap();
        let identity = CertificateSubject::from_certificate(&der).unwrap();
        assert_eq!(identity.organisation, Organisation::Peer);
        assert_eq!(
            (&*identity.cluster, &*identity.common_name),
            ("east", "remote-east")
        );
    }
}
