//! `[spiffe]`: the keys of the cluster's trust domain.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use clustermesh_api::names::check_dns_subdomain;
use clustermesh_api::records::TrustDomains;
use clustermesh_decisions::spiffe::dns_name;
use http::Uri;
use serde::{Deserialize, Serialize};

use super::fault;

/// No SVID can be revoked, so none lasts longer than a week.
const SVID_LIFE_SECONDS: RangeInclusive<u32> = 10..=7 * 24 * 3600;
/// Clouds refuse tokens that last longer than a day.
const JWT_LIFE_SECONDS: RangeInclusive<u32> = 10..=24 * 3600;
const PUBLISH_SECONDS: RangeInclusive<u32> = 1..=24 * 3600;
const DNS_NAMES_MAX: usize = 8;
const ISSUER_BYTES_MAX: usize = 256;

/// `[spiffe]`. With it, all agents of the cluster serve the Workload API.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct SpiffeSection {
    /// PEM file: the CA that signs, then its chain and any further roots.
    pub ca_cert: PathBuf,
    /// PEM file with the key of that CA, readable for its owner only.
    pub ca_key: PathBuf,
    /// PEM file that continues `ca_cert`, for tools that write the root into a file of its own.
    pub ca_roots: Option<PathBuf>,
    /// The trust domain; the cluster's name without it.
    pub trust_domain: Option<String>,
    /// The trust domains of the peers that have set one, by cluster.
    #[serde(default)]
    pub peer_trust_domains: BTreeMap<String, String>,
    /// Templates for the DNS names in X.509 SVIDs. The first name is also the subject.
    #[serde(default)]
    pub dns_names: Vec<String>,
    /// Life of an X.509 SVID; agents renew it at half time.
    #[serde(default = "default_svid_life_seconds")]
    pub svid_life_seconds: u32,
    /// PEM file with private keys, readable for its owner only. The first one signs JWT SVIDs.
    pub jwt_key: Option<PathBuf>,
    /// The claim `iss` of JWT SVIDs.
    pub jwt_issuer: Option<String>,
    /// Life of a JWT SVID.
    #[serde(default = "default_jwt_life_seconds")]
    pub jwt_life_seconds: u32,
    /// Time for nodes and workloads to receive a new root or JWT key.
    #[serde(default = "default_publish_seconds")]
    pub publish_seconds: u32,
    /// The server also starts if the files are missing or refused. Their writer may need the network that it provides.
    #[serde(default)]
    pub wait_for_files: bool,
}

fn default_svid_life_seconds() -> u32 {
    24 * 3600
}

/// Agents replace a token after a sixth of its life, so it outlasts a server outage of 75 minutes.
fn default_jwt_life_seconds() -> u32 {
    90 * 60
}

fn default_publish_seconds() -> u32 {
    60
}

/// OpenID Connect Discovery 1.0, section 3. Verifiers append paths to it.
fn is_issuer(text: &str) -> bool {
    let is_https = |uri: Uri| uri.scheme_str() == Some("https");
    let is_plain = !text.contains(['?', '#', '@']) && !text.ends_with('/');
    text.len() <= ISSUER_BYTES_MAX && is_plain && text.parse().is_ok_and(is_https)
}

fn can_collide(one: &str, other: &str) -> bool {
    let fits = |(a, b): (&str, &str)| {
        (a == b || a.starts_with('{') || b.starts_with('{')) && [a, b] != ["{namespace}"; 2]
    };
    one.split('.').count() == other.split('.').count()
        && one.split('.').zip(other.split('.')).all(fits)
}

impl SpiffeSection {
    /// Returns the trust domains of the cluster and its peers.
    #[must_use]
    pub fn domains(&self, cluster: &str) -> TrustDomains {
        let mut all = self.peer_trust_domains.clone();
        all.remove(cluster);
        all.extend(
            self.trust_domain
                .clone()
                .map(|own| (cluster.to_owned(), own)),
        );
        TrustDomains(all)
    }

    fn check_names(&self) -> Result<(), (String, String)> {
        let own = self
            .trust_domain
            .iter()
            .map(|of| ("spiffe.trust_domain", of));
        let of_peers = self
            .peer_trust_domains
            .values()
            .map(|of| ("spiffe.peer_trust_domains", of));
        let mut seen = BTreeSet::new();
        for (key, domain) in own.chain(of_peers) {
            if !domain.contains('.') || check_dns_subdomain(domain).is_err() {
                return Err(fault(
                    key,
                    format!("{domain:?} must be a DNS name with a dot, such as example.org"),
                ));
            }
            if !seen.insert(domain) {
                return Err(fault(
                    key,
                    format!(
                        "two clusters with {domain} could impersonate each other; give each its own"
                    ),
                ));
            }
        }
        let is_valid = |template: &String| dns_name(template, "spiffe://a/ns/b/sa/c").is_some();
        if self.dns_names.len() > DNS_NAMES_MAX || !self.dns_names.iter().all(is_valid) {
            let reason = "it takes up to 8 names such as {service_account}.{namespace}.svc; each needs the label {namespace} and a fixed last label";
            return Err(fault("spiffe.dns_names", reason));
        }
        for (index, one) in self.dns_names.iter().enumerate() {
            if let Some(other) = self.dns_names[..index]
                .iter()
                .find(|other| can_collide(one, other))
            {
                let reason = format!(
                    "{one} and {other} can give two namespaces the same name; change a fixed label"
                );
                return Err(fault("spiffe.dns_names", reason));
            }
        }
        Ok(())
    }

    pub(super) fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let optional = self.ca_roots.iter_mut().chain(&mut self.jwt_key);
        optional.chain([&mut self.ca_cert, &mut self.ca_key])
    }

    pub(super) fn check(&self, has_cluster: bool) -> Result<(), (String, String)> {
        if !has_cluster {
            let reason = "a server without [cluster] has no workloads; add [cluster]";
            return Err(fault("spiffe", reason));
        }
        self.check_names()?;
        for (key, seconds, range) in [
            (
                "spiffe.svid_life_seconds",
                self.svid_life_seconds,
                SVID_LIFE_SECONDS,
            ),
            (
                "spiffe.jwt_life_seconds",
                self.jwt_life_seconds,
                JWT_LIFE_SECONDS,
            ),
            (
                "spiffe.publish_seconds",
                self.publish_seconds,
                PUBLISH_SECONDS,
            ),
        ] {
            if !range.contains(&seconds) {
                let (low, high) = range.into_inner();
                return Err(fault(key, format!("{seconds} is outside {low} to {high}")));
            }
        }
        let reason = match &self.jwt_issuer {
            Some(_) if self.jwt_key.is_none() => "the cluster issues no JWTs; set spiffe.jwt_key",
            Some(issuer) if !is_issuer(issuer) => {
                "it must be an https URL of at most 256 bytes, without a query or a final slash"
            }
            _ => return Ok(()),
        };
        Err(fault("spiffe.jwt_issuer", reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_is_a_plain_https_url_and_needs_a_key() {
        let check = |more: &str| {
            let text = format!("ca_cert = 'c'\nca_key = 'k'\n{more}");
            toml::from_str::<SpiffeSection>(&text).unwrap().check(true)
        };
        let with = |issuer: &str| check(&format!("jwt_key = 'j'\njwt_issuer = '{issuer}'"));
        assert_eq!(with("https://id.example.net/east"), Ok(()));
        for wrong in [
            "http://a",
            "a.example.net",
            "https://a/",
            "https://a/b?c",
            "https://",
            "",
        ] {
            assert_eq!(with(wrong).unwrap_err().0, "spiffe.jwt_issuer", "{wrong}");
        }
        assert!(
            check("jwt_issuer = 'https://a'")
                .unwrap_err()
                .1
                .contains("jwt_key")
        );
        assert!(check("publish_seconds = 0").is_err());
        assert_eq!(
            check("trust_domain = 'a.org'\npeer_trust_domains.b = 'b.org'"),
            Ok(())
        );
        for wrong in [
            "trust_domain = 'west'",
            "trust_domain = 'a.org'\npeer_trust_domains.b = 'a.org'",
            "dns_names = ['a.org']",
            "dns_names = ['{namespace}.apps.svc', '{service_account}.{namespace}.svc']",
        ] {
            assert!(check(wrong).is_err(), "{wrong}");
        }
    }
}
