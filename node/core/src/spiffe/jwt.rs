//! JWT SVIDs: the validation of other workloads' tokens, and the tokens that this node's workloads have fetched.
//!
//! A token names its audiences, so none can be requested in advance. The agent keeps the last ones of each workload. They
//! save signatures, and they answer while the server is down.

use std::collections::BTreeMap;

use clustermesh_api::names::check_dns_subdomain;
use clustermesh_jwt::{JwtError, KeySet, Token, time};
use serde_json::Value;

use super::{Bundles, Cache, Holder};

/// Tokens that are kept for one workload.
const TOKENS_MAX: usize = 16;
/// Requests to the server that one workload may cause in a minute.
pub const REQUESTS_PER_MINUTE_MAX: u32 = 256;
/// The same for all workloads of a namespace. The server limits the node, and one tenant must not use that up.
pub const NAMESPACE_REQUESTS_PER_MINUTE_MAX: u32 = 1_024;
const MINUTE_MS: u64 = 60_000;
/// A token is replaced after this part of its life. The rest is the outage that it outlasts.
const FRESH_PART: u64 = 6;
/// Difference between the clocks of a signer and this node that `nbf` may show.
const SKEW_SECONDS: i64 = 60;

impl Cache {
    /// Returns the JWKS documents by trust domain.
    #[must_use]
    pub fn jwt_bundles(&self) -> &Bundles {
        &self.jwt_bundles
    }

    /// Takes the published JWKS documents. Returns whether anything changed.
    pub fn set_jwt_bundles(&mut self, bundles: Bundles) -> bool {
        let is_new = std::mem::replace(&mut self.jwt_bundles, bundles) != self.jwt_bundles;
        self.note(is_new)
    }
}

/// Why a token is no valid JWT SVID.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// It is no JWT.
    #[error(transparent)]
    Malformed(JwtError),
    /// It names no workload.
    #[error("the claim sub of the token is no SPIFFE ID of a cluster")]
    Subject,
    /// There is no bundle to verify it with.
    #[error("trust domain {0} is unknown: that cluster is not connected, or issues no JWT SVIDs")]
    UnknownDomain(String),
    /// It is forged, or another trust domain has signed it.
    #[error("no key of trust domain {0} has signed the token")]
    Signature(String),
    /// Its time has passed.
    #[error("the token expired {0} s ago")]
    Expired(i64),
    /// Its time has not come, or it states none.
    #[error("the token has no valid expiry (exp), or is not valid yet (nbf)")]
    Time,
    /// It was made for somebody else.
    #[error("the token is not for the given audience")]
    Audience,
}

impl Invalid {
    /// A short stable name, for metrics.
    #[must_use]
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Malformed(_) | Self::Subject => "jwt-malformed",
            Self::UnknownDomain(_) => "jwt-unknown-domain",
            Self::Signature(_) => "jwt-signature",
            Self::Expired(_) | Self::Time => "jwt-time",
            Self::Audience => "jwt-audience",
        }
    }
}

/// Returns the trust domain of a workload's SPIFFE ID.
fn domain_of(id: &str) -> Option<&str> {
    let (domain, path) = id.strip_prefix("spiffe://")?.split_once('/')?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_segment = |text: &str| !["", ".", ".."].contains(&text) && text.bytes().all(is_allowed);
    (check_dns_subdomain(domain).is_ok() && path.split('/').all(is_segment)).then_some(domain)
}

/// Returns the SPIFFE ID and the claims of a token. Only the keys of that ID's own trust domain can vouch for it.
///
/// # Errors
/// The first reason why it is not valid for `audience` now.
pub fn validate(
    bundles: &Bundles,
    text: &str,
    audience: &str,
    now_ms: u64,
) -> Result<(String, Value), Invalid> {
    let token = Token::read(text).map_err(Invalid::Malformed)?;
    let domain = domain_of(token.subject()).ok_or(Invalid::Subject)?;
    let keys = bundles
        .get(domain)
        .and_then(|document| KeySet::parse(&document.0).ok());
    let keys = keys.ok_or_else(|| Invalid::UnknownDomain(domain.to_owned()))?;
    let claims = token
        .verify(&keys)
        .map_err(|_| Invalid::Signature(domain.to_owned()))?;
    let now = (now_ms / 1_000).cast_signed();
    let expires = time(claims, "exp").ok().flatten().ok_or(Invalid::Time)?;
    if expires <= now {
        return Err(Invalid::Expired(now.saturating_sub(expires)));
    }
    if time(claims, "nbf").map_err(|_| Invalid::Time)? > Some(now + SKEW_SECONDS) {
        return Err(Invalid::Time);
    }
    let is_named = match &claims["aud"] {
        Value::Array(all) => all.iter().any(|one| one == audience),
        one => one == audience,
    };
    if !is_named {
        return Err(Invalid::Audience);
    }
    Ok((token.subject().to_owned(), claims.clone()))
}

/// A token from the server. No `Debug`, because anybody who reads it can use it.
#[derive(Clone, PartialEq, Eq)]
pub struct Jwt {
    /// The SPIFFE ID.
    pub id: String,
    /// The token.
    pub token: String,
    /// When it was requested, by this node's clock.
    pub asked_ms: u64,
    /// When it expires, by this node's clock.
    pub expires_ms: u64,
}

impl Jwt {
    /// Returns whether it is too young to be replaced. A clock that is set back ends that time.
    #[must_use]
    pub fn is_fresh(&self, now_ms: u64) -> bool {
        let fresh_ms = self.expires_ms.saturating_sub(self.asked_ms) / FRESH_PART;
        now_ms
            .checked_sub(self.asked_ms)
            .is_some_and(|age_ms| age_ms < fresh_ms)
    }
}

#[derive(Default)]
struct OfHolder {
    holder: Holder,
    minute: u64,
    requests: u32,
    by_audiences: BTreeMap<Vec<String>, Jwt>,
}

/// The tokens of this node's workloads.
#[derive(Default)]
pub struct Tokens {
    by_ifindex: BTreeMap<u32, OfHolder>,
    /// The own JWKS document when the tokens were last checked against it.
    keys: Option<super::Der>,
}

impl Tokens {
    /// Forgets the tokens of workloads without an X.509 SVID, those of a former account, and those of a withdrawn key.
    pub fn prune(&mut self, cache: &Cache) {
        let document = cache.jwt_bundles.get(cache.domain());
        let is_same = std::mem::replace(&mut self.keys, document.cloned()) == self.keys;
        let keys = document
            .filter(|_| !is_same)
            .and_then(|document| KeySet::parse(&document.0).ok());
        let is_signed = |jwt: &Jwt| {
            let verifies =
                |keys| Token::read(&jwt.token).is_ok_and(|token| token.verify(keys).is_ok());
            is_same || keys.as_ref().is_some_and(verifies)
        };
        self.by_ifindex.retain(|_, of| {
            let Ok(svid) = cache.svid(&of.holder) else {
                return false;
            };
            of.by_audiences
                .retain(|_, jwt| jwt.id == svid.id && is_signed(jwt));
            true
        });
    }

    /// Returns the holder's token for exactly these audiences, unless it has expired.
    #[must_use]
    pub fn get(&self, holder: &Holder, audiences: &[String], now_ms: u64) -> Option<&Jwt> {
        let of = self
            .by_ifindex
            .get(&holder.ifindex)
            .filter(|of| of.holder == *holder)?;
        of.by_audiences
            .get(audiences)
            .filter(|jwt| jwt.expires_ms > now_ms)
    }

    /// Counts a request to the server. Returns false if the holder or its namespace has reached its limit.
    pub fn admit(&mut self, holder: &Holder, now_ms: u64) -> bool {
        let minute = now_ms / MINUTE_MS;
        let is_beside =
            |of: &&OfHolder| of.minute == minute && of.holder.namespace == holder.namespace;
        let of_namespace: u32 = self
            .by_ifindex
            .values()
            .filter(is_beside)
            .map(|of| of.requests)
            .sum();
        let of = self.of(holder);
        if std::mem::replace(&mut of.minute, minute) != minute {
            of.requests = 0;
        }
        let is_admitted = of.requests < REQUESTS_PER_MINUTE_MAX
            && of_namespace < NAMESPACE_REQUESTS_PER_MINUTE_MAX;
        of.requests += u32::from(is_admitted);
        is_admitted
    }

    /// Keeps a token, if need be in the place of the holder's oldest.
    pub fn insert(&mut self, holder: &Holder, audiences: Vec<String>, jwt: Jwt) {
        let tokens = &mut self.of(holder).by_audiences;
        tokens.insert(audiences, jwt);
        let oldest = tokens.iter().min_by_key(|(_, jwt)| jwt.asked_ms);
        if let Some(oldest) = oldest
            .filter(|_| tokens.len() > TOKENS_MAX)
            .map(|(key, _)| key.clone())
        {
            tokens.remove(&oldest);
        }
    }

    /// Forgets the tokens of a holder that the server has denied.
    pub fn withdraw(&mut self, holder: &Holder) {
        self.of(holder).by_audiences.clear();
    }

    fn of(&mut self, holder: &Holder) -> &mut OfHolder {
        let of = self.by_ifindex.entry(holder.ifindex).or_default();
        if of.holder != *holder {
            *of = OfHolder {
                holder: holder.clone(),
                ..OfHolder::default()
            };
        }
        of
    }
}

#[cfg(test)]
mod tests;
