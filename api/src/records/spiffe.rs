//! A cluster's SPIFFE trust domain, as its configuration record describes it: public keys, and the state of their rotation.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::json::is_default;
use crate::limits::{MAX_JWT_AUDIENCE_BYTES, MAX_JWT_AUDIENCES};

/// The bundle of a trust domain. Times are ms since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SpiffeTrust {
    /// Verify X.509 SVIDs. The oldest comes first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub roots: Vec<Published<SpiffeRoot>>,
    /// Verify JWT SVIDs. The oldest comes first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub jwt_keys: Vec<Published<JwtKey>>,
    /// The claim `iss` of JWT SVIDs, if they have one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwt_issuer: Option<String>,
    /// For each peer that waits to use a new key: this cluster has all keys that the peer has published until then.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub confirms: BTreeMap<String, i64>,
    /// As this cluster's operator has named them. Nodes follow only their own cluster's, so no peer chooses its domain here.
    #[serde(skip_serializing_if = "is_default")]
    pub domains: TrustDomains,
    /// Our proxies refuse an expired SVID only if it has ended before this time, or if there is none. Running servers keep it in
    /// the future. So it stands still exactly while a verifier hears of no renewal and no revocation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry_cutoff_unix_ms: Option<i64>,
}

/// The trust domains that differ from their clusters' names, by cluster. Each has a dot, which no cluster's name has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustDomains(pub BTreeMap<String, String>);

impl TrustDomains {
    /// Returns the trust domain of a cluster.
    #[must_use]
    pub fn of<'a>(&'a self, cluster: &'a str) -> &'a str {
        self.0.get(cluster).map_or(cluster, String::as_str)
    }
}

impl SpiffeTrust {
    /// Returns whether this cluster has the key that `peer` has published at that time.
    #[must_use]
    pub fn has_confirmed(&self, peer: &str, since_unix_ms: i64) -> bool {
        self.confirms
            .get(peer)
            .is_some_and(|ms| *ms >= since_unix_ms)
    }
}

/// A key in a bundle. Verifiers trust it whatever its times say: those only bind the cluster's own servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Published<K> {
    /// A root, or a JWT key.
    pub key: K,
    /// When it was added. A later key has a greater time, whatever the clocks say.
    pub since_unix_ms: i64,
    /// When all verifiers are taken to have it. `None`: a peer has not confirmed it yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signs_from_unix_ms: Option<i64>,
    /// When it leaves the bundle. None of its SVIDs lasts longer. Replicas postpone this while they have the key.
    pub until_unix_ms: i64,
}

/// A root certificate, DER in base64.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpiffeRoot(String);

impl SpiffeRoot {
    /// Wraps DER.
    #[must_use]
    pub fn new(der: &[u8]) -> Self {
        Self(STANDARD.encode(der))
    }

    /// Returns the DER. A root that is no base64 has no bytes.
    #[must_use]
    pub fn der(&self) -> Vec<u8> {
        STANDARD.decode(&self.0).unwrap_or_default()
    }
}

/// A public key as a JWK (RFC 7517). Members of the other key type are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JwtKey {
    /// The key's thumbprint (RFC 7638), by which tokens name it.
    pub kid: String,
    /// `EC` or `RSA`.
    pub kty: String,
    /// `ES256` or `RS256`.
    pub alg: String,
    /// `P-256`.
    #[serde(skip_serializing_if = "is_default")]
    pub crv: String,
    /// The point's first coordinate.
    #[serde(skip_serializing_if = "is_default")]
    pub x: String,
    /// The point's second coordinate.
    #[serde(skip_serializing_if = "is_default")]
    pub y: String,
    /// RSA's modulus.
    #[serde(skip_serializing_if = "is_default")]
    pub n: String,
    /// RSA's exponent.
    #[serde(skip_serializing_if = "is_default")]
    pub e: String,
}

/// Checks the audiences that a workload wants in a JWT SVID.
///
/// # Errors
/// The rule that they break.
pub fn check_audiences(audiences: &[String]) -> Result<(), String> {
    let fits = |audience: &String| (1..=MAX_JWT_AUDIENCE_BYTES).contains(&audience.len());
    if (1..=MAX_JWT_AUDIENCES).contains(&audiences.len()) && audiences.iter().all(fits) {
        return Ok(());
    }
    Err(format!(
        "a JWT SVID needs 1 to {MAX_JWT_AUDIENCES} audiences of 1 to {MAX_JWT_AUDIENCE_BYTES} bytes each"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::ClusterConfig;

    #[test]
    fn the_stored_form_stays() {
        let text = concat!(
            r#"{"id":1,"capabilities":{},"clustermesh.io":{"spiffe":{"#,
            r#""roots":[{"key":"AQI=","sinceUnixMs":1,"signsFromUnixMs":2,"untilUnixMs":3}],"#,
            r#""jwtKeys":[{"key":{"kid":"k","kty":"RSA","alg":"RS256","n":"n","e":"AQAB"},"sinceUnixMs":4,"untilUnixMs":5}],"#,
            r#""jwtIssuer":"https://id.example.net","confirms":{"c2":6}}}}"#
        );
        let config = ClusterConfig::decode(text.as_bytes()).unwrap();
        assert_eq!(config.spiffe().unwrap().roots[0].key.der(), [1, 2]);
        assert_eq!(config.encode(), text);
    }

    #[test]
    fn audiences_have_limits() {
        let check = |count, bytes| check_audiences(&vec!["a".repeat(bytes); count]).is_ok();
        assert!(check(1, 1) && check(8, 512));
        assert!(!check(0, 1) && !check(9, 1) && !check(1, 0) && !check(1, 513));
    }
}
