//! This cluster's certificate from the CA that it shares with the peers of its Helm values.
//!
//! That CA vouches only for peers. Nodes, servers and users have the cluster's own, whose key never leaves the cluster.

use std::collections::BTreeMap;
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use clustermesh_api::peer_secret::{Peer, shared_ca_name};
use clustermesh_ca::{Bundle, Certificate};
use clustermesh_kubernetes_admin::certificates::{Pair, issue_by_shared_ca};
use clustermesh_process::clock::unix_seconds;
use clustermesh_process::{ServerTls, TlsMaterial};
use k8s_openapi::ByteString;

/// After a renewal of the CA, this cluster shows its old certificate so long. The chart has all clusters learn of it within a day.
const OLD_CERTIFICATE_SECONDS: i64 = 3 * 86_400;
/// It gives that certificate up this long before its end.
const MARGIN_SECONDS: i64 = 3_600;
/// It trusts the old CA so long, which outlasts the others' use of their old certificates.
const OLD_CA_SECONDS: i64 = 7 * 86_400;
/// In a peer's CA file, the time of the renewal and the old CA follow this.
const RENEWED_AT: &str = "\n# renewed at ";

/// The CA, and this cluster's certificate from it.
pub(super) struct Credentials {
    ca: String,
    own: Pair,
}

impl Credentials {
    /// Reads a Secret with the CA's key, or with a certificate as cert-manager writes it. `own_ca` is the cluster's own.
    pub fn read(
        secret: &BTreeMap<String, ByteString>,
        cluster: &str,
        own_ca: &str,
        known: &BTreeMap<String, Peer>,
    ) -> Result<Self> {
        let text = |key: &str| {
            let bytes = secret.get(key).with_context(|| {
                format!("it lacks {key}; it needs ca.crt, and either ca.key or tls.crt and tls.key")
            })?;
            String::from_utf8(bytes.0.clone()).with_context(|| format!("{key} is not PEM"))
        };
        let ca = text("ca.crt")?;
        let (own_ca, shared) = (
            Bundle::parse(own_ca)?,
            Bundle::parse(&ca).context("ca.crt")?,
        );
        ensure!(
            !own_ca
                .authorities
                .iter()
                .any(|own| shared.trusts(&own.key_id)),
            "it has this cluster's own CA, with whose key a peer could pose as an operator here; create another CA"
        );
        let checked = |certificate: String, key: String| {
            let (ca, own) = (ca.clone(), Pair { certificate, key });
            Self { ca, own }.checked(cluster)
        };
        if !secret.contains_key("ca.key") {
            let given = checked(text("tls.crt")?, text("tls.key")?)?;
            let held = known.values().find(|peer| peer.shared_ca);
            let bridged =
                held.and_then(|held| given.bridging(held, unix_seconds(SystemTime::now())));
            return Ok(bridged
                .and_then(|bridged| bridged.checked(cluster).ok())
                .unwrap_or(given));
        }
        // A new certificate at each look would rewrite every peer.
        let issued = known.values().find(|peer| peer.shared_ca && peer.ca == ca);
        if let Some(Ok(kept)) = issued.map(|of| checked(of.certificate.clone(), of.key.clone())) {
            return Ok(kept);
        }
        let authority = Pair {
            certificate: ca.clone(),
            key: text("ca.key")?,
        };
        let Pair { certificate, key } = issue_by_shared_ca(&authority, cluster)
            .context("ca.key must be the unencrypted PKCS #8 key of a certificate in ca.crt")?;
        checked(certificate, key).context("ca.key must belong to a valid certificate of ca.crt")
    }

    /// cert-manager replaces a renewed CA at once, and in each cluster at another time. Returns credentials that work with the
    /// clusters on both sides of that change; `None` if there was none lately. No peer has a say in this.
    fn bridging(&self, held: &Peer, now: i64) -> Option<Self> {
        let (last, earlier) = held.ca.split_once(RENEWED_AT).unwrap_or((&held.ca, ""));
        let (before, after) = (Bundle::parse(last).ok()?, Bundle::parse(&self.ca).ok()?);
        let is_renewal = before.authorities.iter().all(|old| {
            !after.trusts(&old.key_id)
                && after
                    .authorities
                    .iter()
                    .any(|new| new.subject == old.subject)
        });
        let (since, old_ca) = if is_renewal {
            (now, last)
        } else {
            // Any other change is the operator's, and ends the old CA at once.
            let (since, old_ca) = earlier.split_once('\n').filter(|_| before == after)?;
            (since.parse::<i64>().ok()?, old_ca)
        };
        let (age, shown) = (
            now.saturating_sub(since),
            Certificate::from_pem(&held.certificate).ok()?,
        );
        let own = if age < OLD_CERTIFICATE_SECONDS && now + MARGIN_SECONDS < shown.not_after {
            Pair {
                certificate: held.certificate.clone(),
                key: held.key.clone(),
            }
        } else {
            self.own.clone()
        };
        let ca = format!("{}{RENEWED_AT}{since}\n{old_ca}", self.ca);
        (age < OLD_CA_SECONDS).then_some(Self { ca, own })
    }

    /// Checks them as the peers will.
    fn checked(self, cluster: &str) -> Result<Self> {
        let tls = TlsMaterial::of_texts(&self.ca, &self.own.certificate, &self.own.key);
        ServerTls::load(tls)?.check_name(&shared_ca_name(cluster))?;
        Ok(self)
    }

    /// `peer` with these credentials.
    pub fn given_to(&self, peer: Peer) -> Peer {
        Peer {
            ca: self.ca.clone(),
            certificate: self.own.certificate.clone(),
            key: self.own.key.clone(),
            ..peer
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_kubernetes_admin::certificates::create_ca;

    use super::*;

    fn read(entries: &[(&str, &String)], own: &Pair, known: Option<&Peer>) -> Result<Peer> {
        let entry = |(key, text): &(&str, &String)| {
            ((*key).to_owned(), ByteString(text.as_bytes().to_vec()))
        };
        let secret = entries.iter().map(entry).collect();
        let known = BTreeMap::from_iter(known.map(|peer| ("west".to_owned(), peer.clone())));
        let read = Credentials::read(&secret, "east", &own.certificate, &known)?;
        Ok(read.given_to(Peer {
            shared_ca: true,
            ..Peer::default()
        }))
    }

    #[test]
    fn the_certificate_stays_until_the_ca_changes() {
        let [own, old, new] = ["east", "old", "new"].map(|name| create_ca(name).unwrap());
        let secret = [("ca.crt", &old.certificate), ("ca.key", &old.key)];
        let first = read(&secret, &own, None).unwrap();
        assert!(read(&secret, &own, Some(&first)).unwrap() == first);
        let both = [new.certificate, old.certificate].concat();
        let secret = [("ca.crt", &both), ("ca.key", &new.key)];
        let second = read(&secret, &own, Some(&first)).unwrap();
        assert!(second.ca == both && second.certificate != first.certificate);
    }

    #[test]
    fn clusters_accept_each_other_while_a_renewed_ca_reaches_them_on_different_days() {
        let [old, new, other] = ["mesh", "mesh", "other"].map(|name| {
            let ca = create_ca(name).unwrap();
            Credentials {
                own: issue_by_shared_ca(&ca, "east").unwrap(),
                ca: ca.certificate,
            }
        });
        let (mut clusters, start) = (
            [(); 2].map(|()| old.given_to(Peer::default())),
            unix_seconds(SystemTime::now()),
        );
        assert!(other.bridging(&clusters[0], start).is_none());
        for day in 0..11 {
            for (held, renewed_on) in clusters.iter_mut().zip([1, 3]) {
                let secret = if day < renewed_on { &old } else { &new };
                let bridged = secret.bridging(held, start + day * 86_400);
                *held = bridged.as_ref().unwrap_or(secret).given_to(Peer::default());
            }
            for (verifier, holder) in clusters.iter().zip(clusters.iter().rev()) {
                let shown = Certificate::from_pem(&holder.certificate).unwrap();
                assert!(
                    Bundle::parse(&verifier.ca)
                        .unwrap()
                        .issuer_of(&shown)
                        .is_some(),
                    "day {day}"
                );
            }
        }
        assert!(
            clusters
                .iter()
                .all(|held| *held == new.given_to(Peer::default()))
        );
    }

    #[test]
    fn a_secret_that_peers_would_refuse_is_refused() {
        let [own, shared, other] = ["east", "shared", "other"].map(|name| create_ca(name).unwrap());
        let [east, west] = ["east", "west"].map(|name| issue_by_shared_ca(&shared, name).unwrap());
        let said = |entries: &[(&str, &String)]| match read(entries, &own, None) {
            Ok(peer) => peer.certificate,
            Err(error) => format!("{error:#}"),
        };
        for (ca, pair, expected) in [
            (&shared, &east, east.certificate.as_str()),
            (&shared, &west, "east.peer.clustermesh.internal"),
            (&other, &east, "east.peer.clustermesh.internal"),
        ] {
            let said = said(&[
                ("ca.crt", &ca.certificate),
                ("tls.crt", &pair.certificate),
                ("tls.key", &pair.key),
            ]);
            assert!(said.contains(expected), "{said}");
        }
        for (ca, key, expected) in [
            (&own, &own, "own CA"),
            (&shared, &other, "no certificate in it belongs"),
        ] {
            let said = said(&[("ca.crt", &ca.certificate), ("ca.key", &key.key)]);
            assert!(said.contains(expected), "{said}");
        }
        assert!(said(&[("tls.crt", &shared.certificate)]).contains("lacks ca.crt"));
    }
}
