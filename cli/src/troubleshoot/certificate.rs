//! Reads certificates and describes them for people.

use std::net::IpAddr;
use std::path::Path;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// Operators are warned at most this long before a certificate expires.
const WARNED_BEFORE_SECONDS: i64 = 30 * DAY_SECONDS;
/// Short-lived certificates cause a warning only in the last quarter of their life: programs renew them earlier.
const WARNED_LAST_PART: i64 = 4;
const DAY_SECONDS: i64 = 86_400;

/// The fields that decide whether others accept a certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Certificate {
    pub subject: String,
    /// The authority that has signed it.
    pub issuer: String,
    /// Host names and addresses that it is for.
    pub names: Vec<String>,
    /// Seconds since 1970, and for people.
    pub not_before: (i64, String),
    pub not_after: (i64, String),
}

impl Certificate {
    pub fn read(der: &[u8]) -> Result<Self, String> {
        let (_, found) = X509Certificate::from_der(der).map_err(|error| error.to_string())?;
        let names = match found.subject_alternative_name() {
            Ok(Some(names)) => names.value.general_names.iter().filter_map(name).collect(),
            _ => Vec::new(),
        };
        let validity = found.validity();
        Ok(Self {
            subject: found.subject().to_string(),
            issuer: found.issuer().to_string(),
            names,
            not_before: (
                validity.not_before.timestamp(),
                validity.not_before.to_string(),
            ),
            not_after: (
                validity.not_after.timestamp(),
                validity.not_after.to_string(),
            ),
        })
    }

    /// The first one of a PEM file: its holder's own.
    pub fn from_file(path: &Path) -> Result<Self, String> {
        let der = CertificateDer::from_pem_file(path).map_err(|error| error.to_string())?;
        Self::read(&der)
    }

    /// Whole days until it ends, if that is soon.
    pub fn days_left(&self, now_unix_s: i64) -> Option<i64> {
        let left = self.not_after.0.saturating_sub(now_unix_s);
        let life = self.not_after.0.saturating_sub(self.not_before.0);
        (0..=WARNED_BEFORE_SECONDS.min(life / WARNED_LAST_PART))
            .contains(&left)
            .then_some(left / DAY_SECONDS)
    }

    /// The holder, the names, the end of validity and the issuer.
    pub fn text(&self) -> String {
        let names = match self.names.is_empty() {
            true => String::new(),
            false => format!(" for {}", self.names.join(", ")),
        };
        format!(
            "certificate of {}{names}, until {}, signed by {}",
            self.subject, self.not_after.1, self.issuer
        )
    }
}

fn name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(*bytes).map(IpAddr::from);
            v4.or(v6).ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

/// The subjects of a CA file, so that operators see which authority is missing in it.
pub fn authorities(path: &Path) -> String {
    let found: Result<Vec<CertificateDer<'static>>, _> =
        CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let subjects: Vec<String> = found
        .unwrap_or_default()
        .iter()
        .filter_map(|der| Certificate::read(der).ok())
        .map(|certificate| certificate.subject)
        .collect();
    match subjects.is_empty() {
        true => "no CA".to_owned(),
        false => subjects.join(" and "),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    #[test]
    fn a_certificate_is_one_line_with_names_end_and_authority() {
        let names = ["s1.example", "127.0.0.1", "fd00::1"].map(str::to_owned);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let made = CertificateParams::new(names).unwrap().self_signed(&key);
        let read = Certificate::read(made.unwrap().der()).unwrap();
        assert_eq!(read.names, ["s1.example", "127.0.0.1", "fd00::1"]);
        let text = read.text();
        for part in [&read.subject, &read.issuer, &read.not_after.1] {
            assert!(!part.is_empty() && text.contains(part.as_str()), "{text}");
        }
        assert!(Certificate::read(b"none").is_err());
    }

    #[test]
    fn an_end_is_near_in_the_last_quarter_of_a_life_or_thirty_days() {
        let day = |count: i64| count * DAY_SECONDS;
        let of_life = |days: i64| Certificate {
            not_after: (day(days), String::new()),
            ..Certificate::default()
        };
        assert_eq!(of_life(365).days_left(day(334)), None);
        assert_eq!(of_life(365).days_left(day(335)), Some(30));
        assert_eq!(of_life(4).days_left(day(2)), None);
        assert_eq!(of_life(4).days_left(day(3)), Some(1));
        assert_eq!(of_life(4).days_left(day(5)), None);
    }
}
