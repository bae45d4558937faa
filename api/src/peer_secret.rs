//! The entries of the Secret of peers on Kubernetes, and the names in peers' certificates.

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::reach::{Access, Via};

/// Data that a cluster keeps about another one, as JSON in its Secret of peers.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Peer {
    /// Number of the other cluster.
    pub id: u32,
    /// Ranges of its pods.
    pub pod_cidrs: Vec<IpNetwork>,
    /// `https://HOST:PORT` of its servers.
    pub endpoints: Vec<String>,
    /// Certificate of its CA.
    pub ca: String,
    /// Certificate that it gave to this cluster.
    pub certificate: String,
    /// Key of that certificate.
    pub key: String,
    /// The key that follows from this cluster's present CA, once `key` has followed from an earlier one. It becomes `key` when the peer has certified it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_key: Option<String>,
    /// Set once the server has replaced `ca` or `certificate`: a digest of the first ones, which a ClusterConnection still has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewed_from: Option<String>,
    /// A ClusterConnection declares it, so it goes when that object does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declared: bool,
    /// Its pods may have the same IPv4 range.
    #[serde(default)]
    pub allow_overlap: bool,
    /// The ranges in which its pods may keep their real addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted_pod_cidrs: Option<Vec<IpNetwork>>,
    /// The clusters meet at an entry point. `endpoints` has that of the other cluster, if it has one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub relay: bool,
    /// Both clusters only dial out, and meet at these other peers, separated by commas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// The Helm values declare it. `ca` is the shared one, and this cluster also serves with `certificate`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared_ca: bool,
}

impl Peer {
    /// The next key, while the peer has not certified it.
    #[must_use]
    pub fn pending_key(&self) -> Option<&str> {
        self.next_key.as_deref().filter(|next| *next != self.key)
    }

    /// The name in the certificate of the servers of this peer, whose name is `name`. `None`: the dialled host.
    #[must_use]
    pub fn expected_name(&self, name: &str) -> Option<String> {
        if self.shared_ca {
            Some(shared_ca_name(name))
        } else {
            self.relay.then(|| server_name(name))
        }
    }

    /// Its meeting points with this cluster.
    #[must_use]
    pub fn meeting_points(&self) -> Via {
        self.via.as_deref().unwrap_or_default().into()
    }

    /// Whether this cluster dials its entry point, as it must that of a meeting point.
    #[must_use]
    pub fn has_entry_point(&self) -> bool {
        Access::of(&self.endpoints, self.relay, &Via::default()) == Access::EntryPoint
    }
}

/// The DNS name in a cluster's certificate from the shared CA. The chart's Certificate has it too.
#[must_use]
pub fn shared_ca_name(cluster: &str) -> String {
    format!("{cluster}.peer.clustermesh.internal")
}

/// A name in the certificates of all servers of `cluster`. Peers verify it, because the entry point's address can change.
#[must_use]
pub fn server_name(cluster: &str) -> String {
    format!("{cluster}.server.clustermesh.internal")
}
