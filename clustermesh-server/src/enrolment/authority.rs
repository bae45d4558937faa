//! The authority that signs the certificates of machines and nodes. Its key is read from a file and goes nowhere else.

use std::fmt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use clustermesh_api::names::hubble_names;
use clustermesh_process::Organisation;
use clustermesh_process::identity::MACHINE_TITLE;
use rcgen::{
    CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use sha2::{Digest, Sha256};

/// Machines whose clocks are behind take a new certificate, too: it begins this part of its life early, one hour at
/// most.
const BACKDATED_PART: u32 = 24;
const BACKDATED_MAX: Duration = Duration::from_secs(3600);
/// A key for all but its owner.
const OTHERS_MODE: u32 = 0o077;
/// The object identifier of `title` in a subject.
const TITLE: [u64; 4] = [2, 5, 4, 12];

/// The kind of holder that a certificate is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// A machine that has joined by itself. The server trusts less of what it says of itself.
    Machine,
    /// A node of Kubernetes.
    Node,
    /// A pod that may do what the cluster's operator may.
    Operator,
}

/// The signing authority.
pub struct Authority(Issuer<'static, KeyPair>);

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority")
    }
}

/// A signing request whose signature holds. Of its contents only the key counts.
#[derive(Debug)]
pub struct Request(CertificateSigningRequestParams);

impl Request {
    /// Reads PKCS #10 in DER.
    ///
    /// # Errors
    /// It is none, or was not signed with its own key.
    pub fn read(der: &[u8]) -> Result<Self, String> {
        let request = CertificateSigningRequestParams::from_der(&der.into());
        request
            .map(Self)
            .map_err(|error| format!("the signing request: {error}"))
    }

    /// SHA-256 of the public key, in hex.
    #[must_use]
    pub fn key_sha256(&self) -> String {
        hex(&Sha256::digest(self.0.public_key.der_bytes()))
    }
}

/// Lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Authority {
    /// Reads certificate and key, and sees that certificates by it are taken on the client port, whose CA file is
    /// `trusted`.
    ///
    /// # Errors
    /// The file at fault, and why.
    pub fn load(certificate: &Path, key: &Path, trusted: &Path) -> Result<Self, String> {
        let at = |path: &Path| {
            let path = path.display().to_string();
            move |error: &dyn fmt::Display| format!("{path}: {error}")
        };
        let mode = std::fs::metadata(key)
            .map_err(|error| at(key)(&error))?
            .permissions()
            .mode();
        if mode & OTHERS_MODE != 0 {
            return Err(at(key)(&format!(
                "others than its owner may use the signing key (mode {:03o}); chmod 600 it",
                mode & 0o777
            )));
        }
        let key_pem = std::fs::read_to_string(key).map_err(|error| at(key)(&error))?;
        let pair = KeyPair::from_pem(&key_pem).map_err(|error| at(key)(&error))?;
        let pem = std::fs::read_to_string(certificate).map_err(|error| at(certificate)(&error))?;
        let own = CertificateDer::from_pem_slice(pem.as_bytes())
            .map_err(|error| at(certificate)(&error))?;
        let is_trusted = CertificateDer::pem_file_iter(trusted)
            .map_err(|error| at(trusted)(&error))?
            .any(|known| known.is_ok_and(|known| known == own));
        if !is_trusted {
            return Err(at(certificate)(&format!(
                "this authority is not in {}, so nobody would accept its certificates; add it there",
                trusted.display()
            )));
        }
        Issuer::from_ca_cert_pem(&pem, pair)
            .map(Self)
            .map_err(|error| at(certificate)(&error))
    }

    /// Signs a certificate that names `node` of `cluster` and nothing else, valid from `now` for `life`. That of an operator names
    /// no node.
    ///
    /// # Errors
    /// When the clock shows an impossible date or signing fails.
    pub fn sign(
        &self,
        request: &Request,
        holder: Holder,
        (cluster, node): (&str, &str),
        now: SystemTime,
        life: Duration,
    ) -> Result<String, String> {
        let mut usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let (organisation, name, hosts) = if holder == Holder::Operator {
            (
                Organisation::Operator,
                format!("admin-{cluster}"),
                Vec::new(),
            )
        } else {
            // Agents serve Hubble's clients, under names that are good for nothing else.
            usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            (
                Organisation::Node,
                node.to_owned(),
                hubble_names(cluster, node).into(),
            )
        };
        let mut params = CertificateParams::new(hosts)
            .map_err(|error| format!("cannot name node {node:?}: {error}"))?;
        let mut subject = DistinguishedName::new();
        subject.push(DnType::OrganizationName, organisation.as_str());
        subject.push(DnType::OrganizationalUnitName, cluster);
        subject.push(DnType::CommonName, name);
        if holder == Holder::Machine {
            subject.push(DnType::from_oid(&TITLE), MACHINE_TITLE);
        }
        params.distinguished_name = subject;
        let clock = || "the server's clock shows an impossible date; set it".to_owned();
        let backdated = (life / BACKDATED_PART).min(BACKDATED_MAX);
        params.not_before = now.checked_sub(backdated).ok_or_else(clock)?.into();
        params.not_after = now.checked_add(life).ok_or_else(clock)?.into();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        params
            .signed_by(&request.0.public_key, &self.0)
            .map(|certificate| certificate.pem())
            .map_err(|error| format!("cannot sign: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_process::CertificateSubject;
    use clustermesh_process::identity::is_machine;
    use rcgen::{BasicConstraints, IsCa};

    use super::*;

    /// An authority's certificate and key as files.
    fn files(folder: &Path) -> (std::path::PathBuf, std::path::PathBuf) {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let key = KeyPair::generate().unwrap();
        let paths = (folder.join("ca.crt"), folder.join("ca.key"));
        std::fs::write(&paths.0, params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(&paths.1, key.serialize_pem()).unwrap();
        std::fs::set_permissions(&paths.1, std::fs::Permissions::from_mode(0o600)).unwrap();
        paths
    }

    #[test]
    fn a_request_that_asks_for_an_operators_name_gets_the_nodes_name_only() {
        let folder = tempfile::tempdir().unwrap();
        let (certificate, key) = files(folder.path());
        let authority = Authority::load(&certificate, &key, &certificate).unwrap();
        let mut asked = CertificateParams::new(vec!["c1.example.net".to_owned()]).unwrap();
        asked
            .distinguished_name
            .push(DnType::OrganizationName, "clustermesh:operator");
        let own = KeyPair::generate().unwrap();
        let request = asked.serialize_request(&own).unwrap();
        let request = Request::read(request.der()).unwrap();
        let pem = authority
            .sign(
                &request,
                Holder::Machine,
                ("c1", "db-1"),
                SystemTime::now(),
                Duration::from_secs(3600),
            )
            .unwrap();
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        assert_eq!(
            CertificateSubject::from_certificate(&der).unwrap(),
            CertificateSubject {
                organisation: Organisation::Node,
                cluster: "c1".to_owned(),
                common_name: "db-1".to_owned()
            }
        );
        assert!(is_machine(&der));
        let of_authority = CertificateDer::from_pem_file(&certificate).unwrap();
        assert!(!is_machine(&of_authority));
        assert!(!der.windows(14).any(|part| part == b"c1.example.net"));
        assert_eq!(request.key_sha256().len(), 64);
        assert!(Request::read(b"nothing").is_err());
    }

    #[test]
    fn a_key_that_others_may_read_and_an_authority_nobody_trusts_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let (certificate, key) = files(folder.path());
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o640)).unwrap();
        let reason = Authority::load(&certificate, &key, &certificate).unwrap_err();
        assert!(reason.contains("chmod 600"), "{reason}");
        let other = tempfile::tempdir().unwrap();
        let (trusted, _) = files(other.path());
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
        let reason = Authority::load(&certificate, &key, &trusted).unwrap_err();
        assert!(reason.contains("add it there"), "{reason}");
    }
}
