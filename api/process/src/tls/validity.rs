//! Warns before certificates end, early enough to issue new ones.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{TlsError, TlsPaths, chain, file};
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
    pub(super) fn of(path: &Path) -> Result<Self, TlsError> {
        let chain = chain(path)?;
        let leaf = chain.first().map(AsRef::as_ref).unwrap_or_default();
        let (_, leaf) = X509Certificate::from_der(leaf)
            .map_err(|error| file("certificate file", path, error))?;
        let validity = leaf.validity();
        let both = |time: x509_parser::time::ASN1Time| (time.timestamp(), time.to_string());
        Ok(Self {
            not_before: both(validity.not_before),
            not_after: both(validity.not_after),
        })
    }

    /// Whether the certificate is valid at this time.
    pub(super) fn holds(&self, now: SystemTime) -> bool {
        (self.not_before.0..=self.not_after.0).contains(&unix_seconds(now))
    }

    /// Days until its end, if a warning is due.
    pub(super) fn days_left(&self, now: SystemTime) -> Option<i64> {
        let seconds = self.not_after.0.saturating_sub(unix_seconds(now));
        let life = self.not_after.0.saturating_sub(self.not_before.0);
        let warned = i64::try_from(WARNED_BEFORE.as_secs()).unwrap_or(i64::MAX);
        (0..=warned.min(life / WARNED_LAST_PART))
            .contains(&seconds)
            .then_some(seconds / 86_400)
    }
}

fn unix_seconds(time: SystemTime) -> i64 {
    let seconds = time.duration_since(UNIX_EPOCH).map(|since| since.as_secs());
    i64::try_from(seconds.unwrap_or(0)).unwrap_or(i64::MAX)
}

/// Refuses a certificate that is not valid at this time, because the other side would refuse it, too.
///
/// # Errors
/// [`TlsError::NotValidNow`], or the file cannot be read.
pub fn check_valid_now(paths: &TlsPaths) -> Result<(), TlsError> {
    let validity = Validity::of(&paths.cert)?;
    if validity.holds(SystemTime::now()) {
        return Ok(());
    }
    Err(TlsError::NotValidNow {
        path: paths.cert.display().to_string(),
        not_before: validity.not_before.1,
        not_after: validity.not_after.1,
    })
}

metrics! {
    /// Metrics of the certificates that a process uses.
    pub struct CertificateMetrics in "clustermesh_certificate" {
        /// When each certificate expires, in seconds since 1970, by `file`
        end_seconds: Family<Vec<(String, String)>, Gauge>,
    }
}

/// Metric with the end of each certificate file. The files are read at each request for metrics.
#[derive(Debug)]
pub struct CertificateEnds(Vec<PathBuf>);

impl CertificateEnds {
    /// Covers the certificate files of `paths`.
    pub fn new(paths: impl IntoIterator<Item = TlsPaths>) -> Self {
        let mut files: Vec<_> = paths.into_iter().map(|paths| paths.cert).collect();
        files.sort_unstable();
        files.dedup();
        Self(files)
    }
}

impl Collector for CertificateEnds {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let metrics = CertificateMetrics::default();
        for path in &self.0 {
            // An unreadable file is reported where it is used.
            if let Ok(validity) = Validity::of(path) {
                let label = vec![("file".to_owned(), path.display().to_string())];
                metrics
                    .end_seconds
                    .get_or_create(&label)
                    .set(validity.not_after.0);
            }
        }
        metrics.encode(encoder)
    }
}
