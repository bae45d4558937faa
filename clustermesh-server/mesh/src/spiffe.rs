//! Workload identity: the SPIFFE ID that a node may request, and the keys that a cluster may publish.
//!
//! A trust domain has the name of its cluster, or the one that our operator gives it. So no peer can claim another's.

pub mod rotation;

use std::collections::HashMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clustermesh_api::limits::{MAX_SPIFFE_ROOT_BYTES, MAX_SPIFFE_ROOTS, MAX_SVIDS_PER_MINUTE};
use clustermesh_api::names::{POD_UID_ANNOTATION, check_dns_subdomain, trust_domain_id};
use clustermesh_api::records::{JwtKey, SpiffeRoot};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::members::{is_of_pod, member, stored_workload};
use crate::reader::Reader;

/// The account of a Workload that names none, as in Kubernetes.
const DEFAULT_ACCOUNT: &str = "default";
const MINUTE_MS: u64 = 60_000;
/// The prime and the coefficient b of the curve P-256 (SEC 2, 2.4.2).
const P256_PRIME: &[u8] = b"ffffffff00000001000000000000000000000000ffffffffffffffffffffffff";
const P256_B: &[u8] = b"5ac635d8aa3a93e7b3ebbd55769886bc651d06b0cc53b0f63bce3c3e27d2604b";
const KEY_ID_BYTES_MAX: usize = 64;

/// The Workload for which a node requests an SVID.
#[derive(Clone, Copy, Debug)]
pub struct Asked<'a> {
    /// Its namespace.
    pub namespace: &'a str,
    /// Its name.
    pub name: &'a str,
    /// Empty if the container runtime has named none.
    pub pod_uid: &'a str,
}

/// Why a node gets no SVID for a Workload. The text completes "Workload NAMESPACE/NAME".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SvidRefused {
    /// Its record may still come.
    #[error("is not stored; the node retries")]
    Unknown,
    /// The record is that of an earlier or later pod with the same name.
    #[error("is another pod with the same name; the node retries")]
    OtherPod,
    /// Every node could claim it.
    #[error("names no node, so any node could claim it; set its spec.node")]
    Unbound,
    /// It belongs to another node.
    #[error("does not run on the node that asks")]
    OtherNode,
    /// A kubelet creates such pods itself, in any namespace.
    #[error("is a static pod, which has no service account; run it as a regular pod")]
    StaticPod,
}

impl SvidRefused {
    /// A short stable name, for metrics.
    #[must_use]
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Unknown => "unknown-workload",
            Self::OtherPod => "other-pod",
            Self::Unbound => "unbound",
            Self::OtherNode => "other-node",
            Self::StaticPod => "static-pod",
        }
    }
}

/// Returns the SPIFFE ID of a Workload on `node`. The request only selects the record, which no node can write.
///
/// # Errors
/// The node gets no SVID for this Workload.
pub fn identify(
    reader: &dyn Reader,
    domain: &str,
    node: &str,
    asked: Asked<'_>,
) -> Result<String, SvidRefused> {
    let stored = stored_workload(reader, asked.namespace, asked.name);
    let workload = stored.ok_or(SvidRefused::Unknown)?.object;
    let (metadata, spec) = (&workload.metadata, &workload.spec);
    // A VM runs no pods, even if a pod names it as its node.
    let may_run = member(reader, node).is_none_or(|machine| {
        machine.namespace == metadata.namespace && metadata.name == node && !is_of_pod(&workload)
    });
    if spec.node.as_deref().ok_or(SvidRefused::Unbound)? != node || !may_run {
        return Err(SvidRefused::OtherNode);
    }
    let uid = metadata.annotations.get(POD_UID_ANNOTATION);
    let account = match &spec.service_account {
        Some(account) => account,
        None if uid.is_some() => return Err(SvidRefused::StaticPod),
        None => DEFAULT_ACCOUNT,
    };
    if !asked.pod_uid.is_empty() && uid.is_some_and(|uid| uid != asked.pod_uid) {
        return Err(SvidRefused::OtherPod);
    }
    let (domain, namespace) = (trust_domain_id(domain), &metadata.namespace);
    Ok(format!("{domain}/ns/{namespace}/sa/{account}"))
}

/// Returns the DNS name that an operator's template gives to an ID of [`identify`].
///
/// A template needs `{namespace}`, and each placeholder is one whole label. So no tenant gets the name of another.
#[must_use]
pub fn dns_name(template: &str, id: &str) -> Option<String> {
    let (namespace, account) = id
        .rsplit_once("/sa/")
        .and_then(|(start, account)| Some((start.rsplit('/').next()?, account)))?;
    let labels = template.split('.').map(|label| match label {
        "{namespace}" => Some(namespace),
        "{service_account}" => Some(account).filter(|name| !name.contains('.')),
        fixed => Some(fixed),
    });
    let name = labels.collect::<Option<Vec<_>>>()?.join(".");
    // With a placeholder at the end, a namespace `com` would own that domain.
    let is_bounded = template.contains("{namespace}") && !template.ends_with('}');
    (is_bounded && check_dns_subdomain(&name).is_ok()).then_some(name)
}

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

/// Counts the requests of each node in the current minute.
#[derive(Debug, Default)]
pub struct SigningRate {
    minute: u64,
    requests: HashMap<String, u32>,
}

impl SigningRate {
    /// Counts one request. Returns false if the node is beyond [`MAX_SVIDS_PER_MINUTE`].
    pub fn admit(&mut self, node: &str, now_ms: u64) -> bool {
        let minute = now_ms / MINUTE_MS;
        if std::mem::replace(&mut self.minute, minute) != minute {
            self.requests.clear();
        }
        let count = self.requests.entry(node.to_owned()).or_default();
        *count = count.saturating_add(1);
        *count <= MAX_SVIDS_PER_MINUTE
    }
}

#[cfg(test)]
mod tests;
