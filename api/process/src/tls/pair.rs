//! A certificate and its key from PEM texts, as users put them into Secrets.

use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

/// Why the texts cannot be used. No variant quotes them, because errors reach statuses and logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PairError {
    /// The first text.
    #[error("the chain must be X.509 certificates in PEM")]
    Chain,
    /// The second text.
    #[error(
        "the key must be unencrypted PEM: RSA of 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519"
    )]
    Key,
    /// Both together.
    #[error("the key does not belong to the first certificate")]
    Mismatch,
}

/// Reads a chain and its private key.
///
/// # Errors
/// A server could not complete a handshake with them.
pub fn certified_key(chain: &str, key: &str) -> Result<CertifiedKey, PairError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    let chain = chain.map_err(|_| PairError::Chain)?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| PairError::Key)?;
    let key = rustls::crypto::ring::sign::any_supported_type(&key).map_err(|_| PairError::Key)?;
    let pair = CertifiedKey::new(chain, key);
    // rustls' own comparison cannot parse the version 1 certificates that `openssl x509 -req` makes.
    let leaf = pair.cert.first().ok_or(PairError::Chain)?;
    let (_, leaf) = x509_parser::parse_x509_certificate(leaf).map_err(|_| PairError::Chain)?;
    let fits = pair
        .key
        .public_key()
        .is_some_and(|own| own[..] == *leaf.public_key().raw);
    drop(leaf);
    fits.then_some(pair).ok_or(PairError::Mismatch)
}
