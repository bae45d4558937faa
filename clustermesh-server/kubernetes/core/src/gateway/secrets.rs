//! The parts of Secrets that gateways can use. The controller keeps nothing else of them.

use std::collections::BTreeMap;

use clustermesh_api::limits::MAX_MANIFEST_BYTES;
use clustermesh_api::manifest::ProxyCertificateSpec;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;

use super::authorities::{Bundle, checked};
use super::passwords::PasswordSecret;

/// Checks a certificate chain and its private key, both PEM. The caller supplies it, because the proxy's own check is in a crate with I/O.
pub type PairCheck = fn(&str, &str) -> Result<(), String>;

#[derive(Debug, Default, PartialEq)]
pub struct SecretParts {
    /// The keys `tls.crt` and `tls.key`, or why they cannot be used.
    pub certificate: Option<Result<ProxyCertificateSpec, String>>,
    /// The key `ca.crt`.
    pub authorities: Option<Bundle>,
    pub passwords: Option<PasswordSecret>,
}

impl SecretParts {
    /// `None` for a Secret of another purpose.
    pub fn read(secret: Secret, check_pair: PairCheck) -> Option<Self> {
        let data = secret.data?;
        let parts = Self {
            certificate: data
                .contains_key("tls.crt")
                .then(|| certificate(&data, check_pair)),
            authorities: data
                .get("ca.crt")
                .map(|pem| match data.contains_key("ca.crl") {
                    true => Err("its revocation list ca.crl cannot be enforced"),
                    false => checked(String::from_utf8_lossy(&pem.0).into_owned()),
                }),
            passwords: PasswordSecret::read(&data),
        };
        (parts != Self::default()).then_some(parts)
    }
}

fn certificate(
    data: &BTreeMap<String, ByteString>,
    check_pair: PairCheck,
) -> Result<ProxyCertificateSpec, String> {
    let text = |key: &str| {
        let bytes = data.get(key).cloned().unwrap_or_default().0;
        let text = String::from_utf8(bytes)
            .ok()
            .filter(|text| text.len() < MAX_MANIFEST_BYTES / 4);
        text.ok_or_else(|| format!("{key} is too long or no PEM"))
    };
    let (chain, private_key) = (text("tls.crt")?, text("tls.key")?);
    check_pair(&chain, &private_key)?;
    Ok(ProxyCertificateSpec { chain, private_key })
}
