//! This cluster's certificate from the CA that it shares with the peers of its Helm values.
//!
//! That CA vouches only for peers. Nodes, servers and users have the cluster's own, whose key never leaves the cluster.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clustermesh_kubernetes_admin::certificates::{Pair, issue_by_shared_ca};
use clustermesh_kubernetes_core::peers::{Peer, shared_ca_name};
use clustermesh_process::files::install;
use clustermesh_process::{ServerTls, TlsPaths};
use k8s_openapi::ByteString;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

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
        folder: &Path,
    ) -> Result<Self> {
        let text = |key: &str| {
            let bytes = secret.get(key).with_context(|| {
                format!("it lacks {key}; it needs ca.crt, and either ca.key or tls.crt and tls.key")
            })?;
            String::from_utf8(bytes.0.clone()).with_context(|| format!("{key} is not PEM"))
        };
        let ca = text("ca.crt")?;
        let own_ca = CertificateDer::from_pem_slice(own_ca.as_bytes())?;
        ensure!(
            CertificateDer::pem_slice_iter(ca.as_bytes())
                .flatten()
                .all(|one| one != own_ca),
            "it has this cluster's own CA, with whose key a peer could pose as an operator here; create another CA"
        );
        let checked = |certificate: String, key: String| {
            let (ca, own) = (ca.clone(), Pair { certificate, key });
            Self { ca, own }.checked(cluster, folder)
        };
        if !secret.contains_key("ca.key") {
            return checked(text("tls.crt")?, text("tls.key")?);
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
            .context("ca.key must be an unencrypted PKCS #8 key")?;
        checked(certificate, key).context("ca.key must belong to the first certificate of ca.crt")
    }

    /// Checks them as the peers will.
    fn checked(self, cluster: &str, folder: &Path) -> Result<Self> {
        let file = |name: &str, text: &str| {
            let path = folder.join("shared").join(name);
            install(&path, text.as_bytes(), 0o600).map(|()| path)
        };
        let paths = TlsPaths {
            ca: file("ca.crt", &self.ca)?,
            cert: file("tls.crt", &self.own.certificate)?,
            key: file("tls.key", &self.own.key)?,
        };
        ServerTls::load(paths)?.check_name(&shared_ca_name(cluster))?;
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
        let folder = tempfile::tempdir().unwrap();
        let read = Credentials::read(&secret, "east", &own.certificate, &known, folder.path())?;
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
            (&shared, &other, "first certificate"),
        ] {
            let said = said(&[("ca.crt", &ca.certificate), ("ca.key", &key.key)]);
            assert!(said.contains(expected), "{said}");
        }
        assert!(said(&[("tls.crt", &shared.certificate)]).contains("lacks ca.crt"));
    }
}
