//! The clouds and CI systems whose signed tokens let machines in.

use clustermesh_decisions::enrolment::EnrolmentError;
use clustermesh_https::Proxy;
use clustermesh_jwt::{JwtError, Token};
use http::Uri;
use sha2::{Digest, Sha256};
use tonic::Status;

use super::jwks::{KeySource, Published};
use super::jwt;
use crate::config::IssuerSection;
use crate::mesh::planner::CommitError;

/// The configured issuers.
#[derive(Debug)]
pub struct Issuers(Vec<Issuer>);

#[derive(Debug)]
struct Issuer {
    section: IssuerSection,
    keys: KeySource,
}

/// A token that lets a machine in.
#[derive(Debug)]
pub struct Accepted<'i> {
    /// Its issuer, which says what the machine gets.
    pub issuer: &'i IssuerSection,
    /// SHA-256 of the signed text, in hex.
    pub sha256: String,
    /// Time from which the token no longer counts, ms since 1970.
    pub ends_unix_ms: i64,
}

fn untrusted(error: &JwtError) -> CommitError<EnrolmentError> {
    CommitError::Refused(EnrolmentError::Untrusted(error.to_string()))
}

impl Issuers {
    /// Nothing is read or fetched before the first token comes.
    ///
    /// # Errors
    /// An issuer has no place for its keys.
    pub fn new(sections: &[IssuerSection], proxy: Option<&Proxy>) -> Result<Self, String> {
        let issuers = sections.iter().map(|section| Issuer::new(section, proxy));
        issuers.collect::<Result<_, _>>().map(Self)
    }

    /// Checks a token that the machine `node` brings.
    ///
    /// # Errors
    /// The token does not fit, or the issuer's keys cannot be had.
    pub async fn check(
        &self,
        text: &str,
        node: &str,
        now_unix_ms: i64,
    ) -> Result<Accepted<'_>, CommitError<EnrolmentError>> {
        let token = Token::read(text).map_err(|error| untrusted(&error))?;
        let mut refusal = None;
        // One issuer may stand there several times, with other conditions and labels.
        for issuer in &self.0 {
            if issuer.section.issuer != token.issuer() {
                continue;
            }
            match issuer.check(&token, node, now_unix_ms).await {
                Ok(ends_unix_ms) => {
                    return Ok(Accepted {
                        issuer: &issuer.section,
                        sha256: hex::encode(Sha256::digest(token.signed().as_bytes())),
                        ends_unix_ms,
                    });
                }
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        Err(refusal.unwrap_or_else(|| {
            CommitError::Refused(EnrolmentError::Untrusted(
                "the cluster takes no signed tokens of this issuer: the operator names issuers in the server's configuration"
                    .to_owned(),
            ))
        }))
    }
}

impl Issuer {
    fn new(section: &IssuerSection, proxy: Option<&Proxy>) -> Result<Self, String> {
        let keys = match (&section.jwks_file, &section.jwks_url) {
            (Some(path), _) => KeySource::File(path.clone()),
            (None, Some(url)) => {
                let parsed = url.parse::<Uri>();
                let url = parsed.map_err(|error| format!("jwks_url {url:?}: {error}"))?;
                let published = Published::new(url, section.jwks_ca.clone(), proxy);
                KeySource::Published(Box::new(published))
            }
            (None, None) => return Err(format!("issuer {} has no keys", section.name)),
        };
        Ok(Self {
            section: section.clone(),
            keys,
        })
    }

    async fn check(
        &self,
        token: &Token<'_>,
        node: &str,
        now_unix_ms: i64,
    ) -> Result<i64, CommitError<EnrolmentError>> {
        let unavailable = |reason: String| {
            CommitError::Store(Status::unavailable(format!(
                "the server has no keys of issuer {}: {reason}",
                self.section.name
            )))
        };
        let mut keys = self.keys.keys(false).await.map_err(unavailable)?;
        // The issuer may have changed its keys.
        if matches!(token.verify(&keys), Err(JwtError::UnknownKey(_))) {
            keys = self.keys.keys(true).await.map_err(unavailable)?;
        }
        let claims = token.verify(&keys).map_err(|error| untrusted(&error))?;
        jwt::check(claims, &self.section, node, now_unix_ms)
            .map_err(|reason| CommitError::Refused(EnrolmentError::Untrusted(reason)))
    }
}
