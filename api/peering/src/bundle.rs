//! The SPIFFE keys that a cluster may publish.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clustermesh_api::limits::{MAX_SPIFFE_ROOT_BYTES, MAX_SPIFFE_ROOTS};
use clustermesh_api::names::trust_domain_id;
use clustermesh_api::records::{JwtKey, SpiffeRoot};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The prime and the coefficient b of the curve P-256 (SEC 2, 2.4.2).
const P256_PRIME: &[u8] = b"ffffffff00000001000000000000000000000000ffffffffffffffffffffffff";
const P256_B: &[u8] = b"5ac635d8aa3a93e7b3ebbd55769886bc651d06b0cc53b0f63bce3c3e27d2604b";
const KEY_ID_BYTES_MAX: usize = 64;

/// Why keys are no bundle.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BundleError {
    /// Too many roots, or one is too large.
    #[error(
        "a bundle has at most {MAX_SPIFFE_ROOTS} roots of {MAX_SPIFFE_ROOT_BYTES} bytes each, and as many JWT keys"
    )]
    TooLarge,
    /// One unreadable root makes clients reject the bundles of all trust domains.
    #[error("a root is no valid X.509 certificate")]
    Malformed,
    /// A leaf or an intermediate CA.
    #[error("a root is no self-issued CA certificate")]
    NoRoot,
    /// The root names another trust domain.
    #[error("a root is for {0:?}, which is not the cluster's trust domain")]
    OtherDomain(String),
    /// As with roots, clients would reject all bundles.
    #[error(
        "a JWT key is no valid P-256 key, and no RSA key with 2048 to 4096 bits and the exponent 65537"
    )]
    JwtKey,
}

/// Checks the keys of a trust domain.
///
/// # Errors
/// The first broken rule.
pub fn check_bundle<'a>(
    domain: &str,
    roots: impl ExactSizeIterator<Item = &'a SpiffeRoot>,
    mut jwt_keys: impl ExactSizeIterator<Item = &'a JwtKey>,
) -> Result<(), BundleError> {
    if roots.len().max(jwt_keys.len()) > MAX_SPIFFE_ROOTS {
        return Err(BundleError::TooLarge);
    }
    for root in roots {
        check_root(domain, &root.der())?;
    }
    let are_valid = jwt_keys.all(|key| is_valid(key) == Some(true));
    are_valid.ok_or(BundleError::JwtKey)
}

fn is_valid(key: &JwtKey) -> Option<bool> {
    let bytes = |text: &str| URL_SAFE_NO_PAD.decode(text).ok();
    let is_usable = match [&*key.kty, &key.alg, &key.crv, &key.e] {
        ["EC", "ES256", "P-256", ""] => {
            key.n.is_empty() && is_on_p256(&bytes(&key.x)?, &bytes(&key.y)?)?
        }
        ["RSA", "RS256", "", "AQAB"] => {
            let n = bytes(&key.n)?;
            let has_size = (256..=512).contains(&n.len()) && *n.first()? != 0;
            has_size && n.last()? % 2 == 1 && key.x.is_empty() && key.y.is_empty()
        }
        _ => false,
    };
    Some(is_usable && (1..=KEY_ID_BYTES_MAX).contains(&key.kid.len()))
}

/// y² = x³ - 3x + b
fn is_on_p256(x: &[u8], y: &[u8]) -> Option<bool> {
    if (x.len(), y.len()) != (32, 32) {
        return Some(false);
    }
    let (prime, b) = (
        BigUint::parse_bytes(P256_PRIME, 16)?,
        BigUint::parse_bytes(P256_B, 16)?,
    );
    let [x, y] = [x, y].map(BigUint::from_bytes_be);
    let is_reduced = x < prime && y < prime;
    Some(is_reduced && (y.pow(2) + &x * 3_u32) % &prime == (x.pow(3) + b) % &prime)
}

fn check_root(domain: &str, der: &[u8]) -> Result<(), BundleError> {
    if der.len() > MAX_SPIFFE_ROOT_BYTES {
        return Err(BundleError::TooLarge);
    }
    let Ok(([], root)) = X509Certificate::from_der(der) else {
        return Err(BundleError::Malformed);
    };
    let mut extensions = root.extensions().iter();
    let is_broken =
        extensions.any(|of| matches!(of.parsed_extension(), ParsedExtension::ParseError { .. }));
    if is_broken || root.extensions_map().is_err() || root.public_key().parsed().is_err() {
        return Err(BundleError::Malformed);
    }
    if !root.is_ca() || root.subject().as_raw() != root.issuer().as_raw() {
        return Err(BundleError::NoRoot);
    }
    let names = root.subject_alternative_name().ok().flatten();
    for name in names.iter().flat_map(|names| &names.value.general_names) {
        if let GeneralName::URI(uri) = name
            && uri.starts_with("spiffe:")
            && *uri != trust_domain_id(domain)
        {
            return Err(BundleError::OtherDomain((*uri).to_owned()));
        }
    }
    Ok(())
}
