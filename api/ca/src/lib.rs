//! The issuer of all certificates of a mesh: for `dev-ca`, the chart's pods and enrolment. Callers choose a [`Profile`] and
//! a lifetime, and store the results.

mod bundle;
mod chain;
mod jwt;
mod key;
mod profile;
mod signer;

use std::fmt;
use std::time::{Duration, SystemTime};

use clustermesh_process::clock::since_epoch;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams,
    CertificateSigningRequestParams, DistinguishedName, DnType, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, PublicKeyData, RevokedCertParams,
};

pub use bundle::{Bundle, Certificate, ROOTS_FILE};
pub use chain::{ChainError, WorkloadAuthority};
pub use jwt::{JwtKeyError, JwtSigner};
pub use profile::{Profile, Subject};

/// The unit of most lifetimes.
pub const DAY: Duration = Duration::from_hours(24);
/// The lifetime of a CA and of its revocation lists.
pub const CA_LIFE: Duration = DAY.saturating_mul(3650);
/// For machines whose clocks are behind, a certificate begins this part of its life early, one hour at most.
const BACKDATED_PART: u32 = 24;
const BACKDATED_MAX: Duration = Duration::from_hours(1);

/// Why there is no certificate.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// The CA's key is unusable.
    #[error("the CA's key: {0}")]
    Key(rcgen::Error),
    /// The CA's certificate is unusable.
    #[error("the CA's certificate: {0}")]
    Certificate(rcgen::Error),
    /// A PEM block is missing or damaged.
    #[error("a PEM certificate or revocation list is missing or damaged")]
    Malformed,
    /// The CA's files do not fit together.
    #[error("no certificate in it belongs to the CA's key")]
    OtherKey,
    /// A subject, and why its certificate cannot be signed again.
    #[error("{0:?} {1}")]
    Unfit(String, &'static str),
    /// The next CA's key cannot be passed on.
    #[error(
        "cannot encrypt or decrypt the next CA's key; all replicas need the same file as enrolment.ca_key"
    )]
    Seal,
    /// It is no signing request, or was not signed with its own key.
    #[error("the signing request: {0}")]
    Request(rcgen::Error),
    /// One of these names cannot stand in a certificate.
    #[error("host names {0}: {1}")]
    Hosts(String, rcgen::Error),
    /// The validity cannot be computed.
    #[error("the clock of the signing machine shows an impossible date; set it")]
    Clock,
    /// Making a key or a signature failed.
    #[error("cannot sign: {0}")]
    Sign(rcgen::Error),
}

/// A certificate and its key, PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Pair {
    /// Certificate.
    pub certificate: String,
    /// Key.
    pub key: String,
}

impl Pair {
    /// Makes a certificate for clients that pin its key. It has no issuer and no role, and does not expire.
    ///
    /// # Errors
    /// `host` is no host name, or the system gives no randomness.
    pub fn self_signed(host: &str) -> Result<Self, CaError> {
        let params = CertificateParams::new([host.to_owned()])
            .map_err(|error| CaError::Hosts(host.to_owned(), error))?;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(CaError::Sign)?;
        Ok(Self {
            certificate: params.self_signed(&key).map_err(CaError::Sign)?.pem(),
            key: key.serialize_pem(),
        })
    }
}

/// A signing request (PKCS #10) whose signature holds. Of its contents only the key counts.
#[derive(Debug)]
pub struct Request(rcgen::PublicKey);

impl Request {
    /// Reads DER.
    ///
    /// # Errors
    /// [`CaError::Request`].
    pub fn from_der(der: &[u8]) -> Result<Self, CaError> {
        let request = CertificateSigningRequestParams::from_der(&der.into());
        Ok(Self(request.map_err(CaError::Request)?.public_key))
    }

    /// The public key without its algorithm.
    #[must_use]
    pub fn public_key(&self) -> &[u8] {
        self.0.der_bytes()
    }
}

/// Returns the public key of a DER certificate, without its algorithm; `None` if it is no certificate.
#[must_use]
pub fn public_key_of(der: &[u8]) -> Option<Vec<u8>> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    Some(chain::public_key(&certificate))
}

/// A CA with its key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: Certificate,
    /// They follow the leaf in each chain.
    cross: Vec<Certificate>,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority")
    }
}

impl Authority {
    /// Makes a CA that can have no intermediate CAs.
    ///
    /// # Errors
    /// The clock is wrong, or the system gives no randomness.
    pub fn create(common_name: &str, now: SystemTime) -> Result<Pair, CaError> {
        let mut params = valid_for(now, CA_LIFE)?;
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(CaError::Sign)?;
        Ok(Pair {
            certificate: params.self_signed(&key).map_err(CaError::Sign)?.pem(),
            key: key.serialize_pem(),
        })
    }

    /// Makes a certificate for `known_key`, PEM, if that is a valid key, and otherwise for a new one.
    ///
    /// # Errors
    /// A host name or the clock is wrong.
    pub fn issue(
        &self,
        known_key: Option<&str>,
        subject: Subject<'_>,
        now: SystemTime,
        life: Duration,
    ) -> Result<Pair, CaError> {
        let known = known_key.and_then(|pem| KeyPair::from_pem(pem).ok());
        let key = known
            .map_or_else(|| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256), Ok)
            .map_err(CaError::Sign)?;
        Ok(Pair {
            certificate: self.chain(self.certify(&key, subject, now, life)?.pem()),
            key: key.serialize_pem(),
        })
    }

    /// Makes a certificate, PEM, for the key of a request.
    ///
    /// # Errors
    /// A host name or the clock is wrong.
    pub fn sign(
        &self,
        request: &Request,
        subject: Subject<'_>,
        now: SystemTime,
        life: Duration,
    ) -> Result<String, CaError> {
        Ok(self.chain(self.certify(&request.0, subject, now, life)?.pem()))
    }

    /// Makes a revocation list, PEM, with one serial number.
    ///
    /// # Errors
    /// The clock is wrong.
    pub fn revoke(&self, serial: &[u8], now: SystemTime) -> Result<String, CaError> {
        let list = CertificateRevocationListParams {
            this_update: now.into(),
            next_update: now.checked_add(CA_LIFE).ok_or(CaError::Clock)?.into(),
            crl_number: since_epoch(now).as_secs().into(),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: serial.to_vec().into(),
                revocation_time: now.into(),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let signed = match (list.signed_by(&self.issuer), self.certificate.name()) {
            // cert-manager leaves this usage out by default. Our programs trust a list for standing in the CA file.
            (Err(rcgen::Error::IssuerNotCrlSigner), Some(name)) => {
                let mut params = CertificateParams::default();
                params.distinguished_name = name;
                list.signed_by(&Issuer::new(params, self.issuer.key()))
            }
            (signed, _) => signed,
        };
        signed.and_then(|list| list.pem()).map_err(CaError::Sign)
    }

    fn certify(
        &self,
        key: &impl PublicKeyData,
        subject: Subject<'_>,
        now: SystemTime,
        life: Duration,
    ) -> Result<rcgen::Certificate, CaError> {
        let mut params = valid_for(now, life)?;
        subject.describe(&mut params)?;
        params.signed_by(key, &self.issuer).map_err(CaError::Sign)
    }
}

fn valid_for(now: SystemTime, life: Duration) -> Result<CertificateParams, CaError> {
    let backdated = (life / BACKDATED_PART).min(BACKDATED_MAX);
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.not_before = now.checked_sub(backdated).ok_or(CaError::Clock)?.into();
    params.not_after = now.checked_add(life).ok_or(CaError::Clock)?.into();
    Ok(params)
}

#[cfg(test)]
mod tests;
