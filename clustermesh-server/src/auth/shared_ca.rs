//! A CA that several clusters share, so that they can be connected without an exchange of certificates.
//!
//! Each of those clusters may hold its key, so it must never vouch for a member. It therefore has a TLS configuration of its own, with its
//! own session cache, which a client selects by SNI. Such a connection gets the role of a peer or none, whatever the subject says.

use std::collections::BTreeSet;

use clustermesh_api::peer_secret::shared_ca_name;
use clustermesh_process::tls::DelegateTls;
use clustermesh_process::{CertificateSubject, Organisation, ServerTls, TlsError};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::server::ParsedCertificate;

use super::Caller;
use crate::config::Config;

/// This cluster's certificate from that CA, and the peers that may use it.
#[derive(Debug)]
pub struct SharedCa {
    tls: ServerTls,
    delegate_tls: DelegateTls,
    own: String,
    peers: BTreeSet<String>,
}

impl SharedCa {
    /// `None` if no peer has `shared_ca`.
    pub(super) fn load(config: &Config) -> Result<Option<Self>, TlsError> {
        let peers = config.peers.iter().filter(|peer| peer.shared_ca);
        let (Some(cluster), Some(first)) = (&config.cluster, peers.clone().next()) else {
            return Ok(None);
        };
        let tls = ServerTls::load(config.peer_tls(first))?;
        Ok(Some(Self {
            delegate_tls: tls.for_delegates()?,
            tls,
            own: cluster.name.clone(),
            peers: peers.map(|peer| peer.name.clone()).collect(),
        }))
    }

    /// The TLS configuration for clients that ask for it.
    #[must_use]
    pub const fn tls(&self) -> &ServerTls {
        &self.tls
    }

    /// The same for their VMs.
    #[must_use]
    pub const fn delegate_tls(&self) -> &DelegateTls {
        &self.delegate_tls
    }

    pub(super) fn has(&self, peer: &str) -> bool {
        self.peers.contains(peer)
    }

    /// Whether the client's SNI is this cluster's name at the shared CA.
    #[must_use]
    pub fn is_asked_for(&self, server_name: Option<&str>) -> bool {
        server_name == Some(&shared_ca_name(&self.own))
    }

    /// The holder of a certificate that [`Self::tls`] has verified. Only its DNS name counts, which is what issuers restrict.
    #[must_use]
    pub fn caller(&self, leaf: Option<&CertificateDer<'_>>) -> Caller {
        let leaf = leaf.and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
        let is_named = |cluster: &&String| {
            let name = ServerName::try_from(shared_ca_name(cluster));
            matches!((&leaf, name), (Some(leaf), Ok(name)) if verify_server_name(leaf, &name).is_ok())
        };
        // With our own name among them, a wildcard is always ambiguous.
        let named: Vec<&String> = self
            .peers
            .iter()
            .chain([&self.own])
            .filter(is_named)
            .collect();
        match named[..] {
            [cluster] if *cluster != self.own => {
                let subject = CertificateSubject {
                    organisation: Organisation::Peer,
                    cluster: cluster.clone(),
                    common_name: format!("remote-{cluster}"),
                };
                Caller {
                    is_of_shared_ca: true,
                    ..Caller::new(&subject, Some(&self.own))
                }
            }
            _ => Caller::nobody(format!(
                "a certificate of the shared CA must name exactly one peer of {}, as {}; list each cluster in the other's peers",
                self.own,
                shared_ca_name("PEER")
            )),
        }
    }
}
