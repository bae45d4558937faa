//! The expiry of certificates that others renew: those of gateways, and the CA of workloads.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{ManifestKind, ProxyCertificateManifest};
use clustermesh_api::records::Timestamp;
use clustermesh_ca::{Bundle, Certificate};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::certificates::{EXPIRED, EXPIRING, GATEWAY_EXPIRING};
use clustermesh_decisions::Reader;
use clustermesh_process::tls::is_near_end;

/// Such as `expires on DATE`, once that is near.
fn ending((not_before, not_after): (i64, i64), now_seconds: i64) -> Option<String> {
    is_near_end(not_before, not_after, now_seconds).then(|| {
        let verb = if not_after < now_seconds {
            "expired"
        } else {
            "expires"
        };
        format!(
            "{verb} on {}",
            Timestamp::from_unix_ms(not_after.saturating_mul(1_000)).0
        )
    })
}

/// Judges the contents of `spiffe.ca_cert`.
pub(super) fn of_workload_ca(pem: &str, now_seconds: i64) -> Option<Condition> {
    Bundle::parse(pem).ok()?.authorities.iter().find_map(|ca| {
        let cause = format!(
            "the CA {:?} {}",
            ca.subject,
            ending((ca.not_before, ca.not_after), now_seconds)?
        );
        let kind = if ca.not_after < now_seconds {
            EXPIRED
        } else {
            EXPIRING
        };
        Some(
            kind.raise("SPIFFE", cause)
                .with_remedy("replace `spiffe.ca_cert` as docs/guides/spiffe.md says"),
        )
    })
}

/// The validity of each stored certificate, by name and revision, so that each is parsed once.
#[derive(Debug, Default)]
pub(crate) struct GatewayCertificates(BTreeMap<(String, i64), Option<(i64, i64)>>);

impl GatewayCertificates {
    pub(crate) fn conditions(&mut self, reader: &dyn Reader, now_seconds: i64) -> Vec<Condition> {
        let prefix = ManifestKind::ProxyCertificate.prefix();
        let (mut before, mut found) = (std::mem::take(&mut self.0), Vec::new());
        for stored in reader.list(prefix.as_bytes()) {
            let name =
                String::from_utf8_lossy(&stored.key).replacen(prefix, "ProxyCertificate ", 1);
            let key = (name, stored.mod_revision);
            let validity = before.remove(&key).unwrap_or_else(|| {
                let manifest = ProxyCertificateManifest::decode(&stored.value).ok()?;
                let leaf = Certificate::from_pem(&manifest.spec.chain).ok()?;
                Some((leaf.not_before, leaf.not_after))
            });
            let end = validity.and_then(|validity| ending(validity, now_seconds));
            found.extend(end.map(|end| GATEWAY_EXPIRING.raise(&key.0, format!("it {end}"))));
            self.0.insert(key, validity);
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateways_certificate_is_named_until_it_is_renewed() {
        let (mut reader, mut gateways) = (
            clustermesh_decisions::MapReader::default(),
            GatewayCertificates::default(),
        );
        let now_seconds = rcgen::date_time_ymd(2030, 1, 1).unix_timestamp();
        for (month, expected) in [
            (
                1,
                "ProxyCertificate shop/tls: it expires on 2030-01-09T00:00:00Z",
            ),
            (4, ""),
        ] {
            let mut params = rcgen::CertificateParams::default();
            params.not_after = rcgen::date_time_ymd(2030, month, 9);
            let chain = params
                .self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                .unwrap()
                .pem();
            let manifest = serde_json::json!({"apiVersion": "clustermesh.io/v1", "kind": "ProxyCertificate",
                "metadata": {"namespace": "shop", "name": "tls"}, "spec": {"chain": chain, "privateKey": ""}});
            reader.put(
                ManifestKind::ProxyCertificate.key("shop", "tls").to_bytes(),
                bytes::Bytes::from(manifest.to_string()),
            );
            let found = gateways.conditions(&reader, now_seconds);
            assert_eq!(
                String::from_iter(found.iter().map(ToString::to_string)),
                expected
            );
        }
    }

    #[test]
    fn the_ca_of_workloads_is_named_in_its_last_month_and_afterwards() {
        let pem = rcgen::generate_simple_self_signed(Vec::new())
            .unwrap()
            .cert
            .pem();
        let end = Certificate::from_pem(&pem).unwrap().not_after;
        for (days_left, code) in [
            (31, None),
            (29, Some(EXPIRING.code)),
            (-1, Some(EXPIRED.code)),
        ] {
            let found = of_workload_ca(&pem, end - days_left * 86_400);
            assert_eq!(found.map(|entry| entry.code).as_deref(), code);
        }
    }
}
