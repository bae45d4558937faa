//! Warns before certificates end, early enough to issue new ones.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{Pem, TlsError, TlsMaterial, certificates, chain, file, revoked};
use crate::metrics;

/// Warnings begin at most this long before a certificate ends.
pub(super) const WARNED_BEFORE: Duration = Duration::from_secs(30 * 24 * 3_600);
/// Short-lived certificates are warned of only in the last quarter of their life, because programs renew them earlier.
const WARNED_LAST_PART: i64 = 4;

/// Begin and end of the first certificate in a file, each as seconds since 1970 and as text for people.
pub(super) struct Validity {
    pub(super) not_before: (i64, String),
    pub(super) not_after: (i64, String),
}

impl Validity {
    pub(super) fn of(path: &Pem) -> Result<Self, TlsError> {
        let chain = chain(path)?;
        let leaf = chain.first().map(AsRef::as_ref).unwrap_or_default();
        let (_, leaf) = X509Certificate::from_der(leaf)
            .map_err(|error| file("certificate file", path, error))?;
        Ok(Self::of_certificate(&leaf))
    }

    fn of_certificate(certificate: &X509Certificate<'_>) -> Self {
        let validity = certificate.validity();
        let both = |time: x509_parser::time::ASN1Time| (time.timestamp(), time.to_string());
        Self {
            not_before: both(validity.not_before),
            not_after: both(validity.not_after),
        }
    }

    /// Whether the certificate is valid at this time.
    pub(super) fn holds(&self, now: SystemTime) -> bool {
        (self.not_before.0..=self.not_after.0).contains(&unix_seconds(now))
    }

    /// Days until its end, if a warning is due.
    pub(super) fn days_left(&self, now: SystemTime) -> Option<i64> {
        let seconds = self.not_after.0.saturating_sub(unix_seconds(now));
        (seconds >= 0 && is_near_end(self.not_before.0, self.not_after.0, unix_seconds(now)))
            .then_some(seconds / 86_400)
    }
}

/// Whether a certificate has expired, or should have been renewed by now. Times are seconds since 1970.
#[must_use]
pub fn is_near_end(not_before: i64, not_after: i64, now: i64) -> bool {
    let warned = i64::try_from(WARNED_BEFORE.as_secs()).unwrap_or(i64::MAX);
    not_after.saturating_sub(now)
        <= warned.min(not_after.saturating_sub(not_before) / WARNED_LAST_PART)
}

/// The certificate that expires first between a party's own and its trusted CA, both included.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The subject, if it is a CA.
    pub authority: Option<String>,
    /// Seconds since 1970.
    pub unix_seconds: i64,
    /// The same for people.
    pub date: String,
    /// It has expired, or should have been renewed by now.
    pub is_near: bool,
}

impl Expiry {
    /// Reads the files.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn of(paths: impl Into<TlsMaterial>, now: SystemTime) -> Result<Self, TlsError> {
        let paths = &paths.into();
        let files = [chain(&paths.cert)?, certificates("CA file", &paths.ca)?];
        let [shown, trusted] = files.each_ref().map(|list| {
            let parsed = list.iter().map(|der| X509Certificate::from_der(der));
            Vec::from_iter(parsed.flatten().map(|(_, certificate)| certificate))
        });
        let mut path = Vec::new();
        for certificate in &shown {
            path.push(certificate);
            let issuers = trusted.iter().filter(|ca| names_issuer(certificate, ca));
            if let Some(issuer) = issuers.max_by_key(|ca| ca.validity().not_after) {
                path.push(issuer);
                break;
            }
        }
        let expiries = path.iter().enumerate().map(|(depth, certificate)| {
            let validity = Validity::of_certificate(certificate);
            Self {
                authority: (depth > 0).then(|| certificate.subject().to_string()),
                is_near: is_near_end(
                    validity.not_before.0,
                    validity.not_after.0,
                    unix_seconds(now),
                ),
                unix_seconds: validity.not_after.0,
                date: validity.not_after.1,
            }
        });
        // A short-lived certificate that is renewed in time must not hide its CA's end.
        let first = expiries.min_by_key(|expiry| (!expiry.is_near, expiry.unix_seconds));
        first.ok_or_else(|| file("certificate file", &paths.cert, "it cannot be parsed"))
    }
}

/// Compares names and key identifiers. This only selects a date, so it checks no signature.
fn names_issuer(certificate: &X509Certificate<'_>, ca: &X509Certificate<'_>) -> bool {
    let wanted = revoked::key_id(certificate.extensions());
    let has_other_key = ca.extensions().iter().any(|extension| {
        matches!((extension.parsed_extension(), wanted),
            (ParsedExtension::SubjectKeyIdentifier(id), Some(wanted)) if id.0 != wanted)
    });
    certificate.issuer().as_raw() == ca.subject().as_raw() && !has_other_key
}

fn unix_seconds(time: SystemTime) -> i64 {
    let seconds = time.duration_since(UNIX_EPOCH).map(|since| since.as_secs());
    i64::try_from(seconds.unwrap_or(0)).unwrap_or(i64::MAX)
}

/// Refuses a certificate that is not valid at this time, because the other side would refuse it, too.
///
/// # Errors
/// [`TlsError::NotValidNow`], or the file cannot be read.
pub fn check_valid_now(paths: impl Into<TlsMaterial>) -> Result<(), TlsError> {
    let paths = &paths.into();
    let validity = Validity::of(&paths.cert)?;
    if validity.holds(SystemTime::now()) {
        return Ok(());
    }
    Err(TlsError::NotValidNow {
        path: paths.cert.to_string(),
        not_before: validity.not_before.1,
        not_after: validity.not_after.1,
    })
}

metrics! {
    /// Metrics of the certificates that a process uses.
    pub struct CertificateMetrics in "clustermesh_certificate" {
        /// When each certificate, or a CA above it, expires, in seconds since 1970, by `file`
        end_seconds: Family<Vec<(String, String)>, Gauge>,
    }
}

/// Metric with the end of each certificate file. The files are read at each request for metrics.
#[derive(Debug)]
pub struct CertificateEnds(Vec<TlsMaterial>);

impl CertificateEnds {
    /// Covers the certificate files of `paths`.
    pub fn new(paths: impl IntoIterator<Item: Into<TlsMaterial>>) -> Self {
        Self(paths.into_iter().map(Into::into).collect())
    }
}

impl Collector for CertificateEnds {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let metrics = CertificateMetrics::default();
        for paths in &self.0 {
            // An unreadable file is reported where it is used.
            if let Ok(validity) = Validity::of(&paths.cert) {
                let chain = Expiry::of(paths, SystemTime::now());
                let chain_end = chain.map_or(i64::MAX, |expiry| expiry.unix_seconds);
                let label = vec![("file".to_owned(), paths.cert.to_string())];
                metrics
                    .end_seconds
                    .get_or_create(&label)
                    .set(validity.not_after.0.min(chain_end));
            }
        }
        metrics.encode(encoder)
    }
}
