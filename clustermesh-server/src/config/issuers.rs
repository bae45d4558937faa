//! `[[issuers]]`: clouds and CI systems whose signed tokens let machines in.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clustermesh_api::manifest::DEFAULT_NAMESPACE;
use clustermesh_api::names::check_dns_label;
use clustermesh_decisions::enrolment::{Grant, check_grant};
use serde::{Deserialize, Serialize};

/// Issuers of one cluster.
const ISSUERS_MAX: usize = 32;
/// Conditions of one issuer.
const CLAIMS_MAX: usize = 32;
/// `issuers.clock_skew_seconds`: tokens of CI systems live for minutes.
const CLOCK_SKEW_SECONDS_MAX: u32 = 600;
/// `issuers.machines_max`.
const MACHINES_MAX: std::ops::RangeInclusive<u32> = 1..=10_000;

/// `[[issuers]]`.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerSection {
    /// Short name. Its machines have names that begin with it, unless `name_claim` is set.
    pub name: String,
    /// The claim `iss` of its tokens.
    pub issuer: String,
    /// The claim `aud` must be this, or contain it.
    pub audience: String,
    /// File with its public keys (JWKS). It is read for each token.
    pub jwks_file: Option<PathBuf>,
    /// Address of its public keys, `https://…`. They are fetched with the first token.
    pub jwks_url: Option<String>,
    /// PEM file with the authorities that may vouch for the host of `jwks_url`.
    #[serde(default = "default_jwks_ca")]
    pub jwks_ca: PathBuf,
    /// Claims that a token must have, with their values. A name that begins with `/` is a JSON pointer.
    pub claims: BTreeMap<String, String>,
    /// Claim with the machine's name.
    pub name_claim: Option<String>,
    /// Namespace of its machines.
    #[serde(default = "default_namespace")]
    pub namespace: String,
    /// Labels of its machines.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Its clock may differ so much from the server's.
    #[serde(default = "default_clock_skew_seconds")]
    pub clock_skew_seconds: u32,
    /// Most machines that are members by its tokens at once.
    #[serde(default = "default_machines_max")]
    pub machines_max: u32,
    /// Its machines are revoked after this time without a session; 0: never.
    #[serde(default)]
    pub forget_after_seconds: u32,
}

fn default_jwks_ca() -> PathBuf {
    PathBuf::from("/etc/ssl/certs/ca-certificates.crt")
}

fn default_namespace() -> String {
    DEFAULT_NAMESPACE.to_owned()
}

fn default_clock_skew_seconds() -> u32 {
    60
}

fn default_machines_max() -> u32 {
    1_000
}

impl IssuerSection {
    /// Namespace and labels of its machines.
    #[must_use]
    pub fn grant(&self) -> Grant {
        Grant {
            namespace: self.namespace.clone(),
            labels: self.labels.clone(),
            forget_after_seconds: self.forget_after_seconds,
        }
    }

    pub(super) fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.jwks_file.iter_mut().chain([&mut self.jwks_ca])
    }

    /// The wrong key of the section, and the mistake.
    fn check(&self) -> Result<(), (&'static str, String)> {
        check_dns_label(&self.name).map_err(|error| ("name", error.to_string()))?;
        for (key, value) in [("issuer", &self.issuer), ("audience", &self.audience)] {
            if value.is_empty() {
                return Err((key, "this is empty".to_owned()));
            }
        }
        match (&self.jwks_file, &self.jwks_url) {
            (Some(_), None) => {}
            (None, Some(url)) => {
                let uri = url.parse::<http::Uri>().ok();
                let is_https = uri.is_some_and(|uri| {
                    uri.scheme_str() == Some("https")
                        && uri.host().is_some_and(|host| !host.is_empty())
                });
                if !is_https {
                    return Err(("jwks_url", format!("{url:?} is not https://HOST/PATH")));
                }
            }
            _ => {
                return Err((
                    "jwks_url",
                    "say where the issuer's keys are: either jwks_url or jwks_file".to_owned(),
                ));
            }
        }
        if !(1..=CLAIMS_MAX).contains(&self.claims.len()) {
            return Err((
                "claims",
                format!(
                    "give 1 to {CLAIMS_MAX} claims, such as a repository or an account: without any, all customers of the \
                     issuer could join"
                ),
            ));
        }
        if self.clock_skew_seconds > CLOCK_SKEW_SECONDS_MAX {
            return Err((
                "clock_skew_seconds",
                format!(
                    "{} is more than {CLOCK_SKEW_SECONDS_MAX}",
                    self.clock_skew_seconds
                ),
            ));
        }
        if !MACHINES_MAX.contains(&self.machines_max) {
            let (low, high) = (MACHINES_MAX.start(), MACHINES_MAX.end());
            return Err((
                "machines_max",
                format!("{} is outside {low} to {high}", self.machines_max),
            ));
        }
        check_grant(&self.grant()).map_err(|error| ("labels", error.to_string()))
    }
}

/// Checks all sections. An error has the key and the mistake.
pub(super) fn check(
    issuers: &[IssuerSection],
    has_enrolment: bool,
) -> Result<(), (String, String)> {
    if !issuers.is_empty() && !has_enrolment {
        return Err((
            "issuers".to_owned(),
            "add [enrolment] and listen_enrolment, where machines bring their tokens".to_owned(),
        ));
    }
    if issuers.len() > ISSUERS_MAX {
        return Err((
            "issuers".to_owned(),
            format!("{} issuers; the limit is {ISSUERS_MAX}", issuers.len()),
        ));
    }
    let mut names = BTreeSet::new();
    for (index, section) in issuers.iter().enumerate() {
        let at = |key: &str| format!("issuers[{index}].{key}");
        section.check().map_err(|(key, reason)| (at(key), reason))?;
        if !names.insert(section.name.as_str()) {
            return Err((at("name"), format!("{:?} is listed twice", section.name)));
        }
    }
    Ok(())
}
