//! The CA that clusters of a test share.

use anyhow::Result;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};

/// Returns the certificate and the key of a new CA, PEM.
///
/// # Errors
/// The system gives no randomness.
pub fn shared_ca() -> Result<(String, String)> {
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate()?);
    params.distinguished_name.push(DnType::CommonName, "mesh");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}
