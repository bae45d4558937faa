//! `[[peers]]`: the clusters that this one copies from.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clustermesh_api::Endpoint;
use clustermesh_api::limits::MAX_PEERS;
use clustermesh_api::names::check_cluster_name;
use clustermesh_api::reach::{Access, Reach, Via, reach};
use clustermesh_api::stand_in::check_accepted;
use clustermesh_decisions::AgreedRanges;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::{Config, fault};

/// Endpoints given for one peer.
pub const MAX_ENDPOINTS_PER_PEER: usize = 16;

/// `[[peers]]`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct PeerConfig {
    /// The peer's cluster name.
    pub name: String,
    /// `host:port` or `https://host:port`, tried in turn. Empty: the peer dials in, which needs `relay` and `server_name`.
    pub endpoints: Vec<String>,
    /// The peer's server moves between its Kubernetes nodes. If no endpoint answers, it is looked for on those.
    #[serde(default)]
    pub search_nodes: bool,
    /// CA of the peer's server; default: `tls.ca`.
    pub ca: Option<PathBuf>,
    /// Client certificate shown to the peer; default: `tls.cert`.
    pub cert: Option<PathBuf>,
    /// Its key; default: `tls.key`.
    pub key: Option<PathBuf>,
    /// The key that replaces `key`. Its certificate is written beside it, as `.crt`. Once `key` is the same, the peer revokes the earlier ones.
    pub next_key: Option<PathBuf>,
    /// Name expected in the peer's certificate; default: the endpoint's host.
    pub server_name: Option<String>,
    /// `ca` has certified both clusters. This server then also shows `cert` to the peer when that one calls, and admits it by `ca`.
    #[serde(default)]
    pub shared_ca: bool,
    /// Clusters that the peer's operator evacuates get no new connections from this one either. The peer's word about
    /// itself always counts.
    #[serde(default)]
    pub follow_evacuations: bool,
    /// The peer may have the id or the IPv4 pod range of this cluster or of another peer. It then gets others
    /// here. The peer must say the same of this cluster. Default: as `relay`, because any host of ours may have an address of another network's pods.
    pub allow_overlap: Option<bool>,
    /// The servers relay WireGuard between nodes of the two clusters that have no direct path, once the peer says the same.
    #[serde(default)]
    pub relay: bool,
    /// Both clusters only dial out, and meet at each of these other peers.
    #[serde(default, skip_serializing_if = "Via::is_empty")]
    pub via: Via,
    /// The settings of those. As a part of these, their change also renews the connections through them.
    #[serde(skip)]
    pub meeting_points: Vec<PeerConfig>,
    /// The peer's pod CIDRs must lie in these ranges; empty: in those that it had at the first connection.
    #[serde(default)]
    pub pod_cidrs: Vec<IpNetwork>,
    /// The addresses of its nodes must lie in these ranges; empty: those outside its first subnets attract no traffic.
    #[serde(default)]
    pub node_cidrs: Vec<IpNetwork>,
    /// The peer's IPv4 pod ranges within these keep their real addresses, unless they are in use here. All others are mapped.
    pub accepted_pod_cidrs: Option<Vec<IpNetwork>>,
    /// The roster has made this entry.
    #[serde(skip)]
    pub is_of_roster: bool,
}

/// The DNS name in a cluster's certificate from a shared CA.
#[must_use]
pub fn shared_ca_name(cluster: &str) -> String {
    format!("{cluster}.peer.clustermesh.internal")
}

impl PeerConfig {
    fn access(&self) -> Access {
        Access::of(&self.endpoints, self.relay, &self.via)
    }

    /// The peers whose entry points are dialled for this one: itself, or their meeting points.
    pub fn entry_points(&self) -> impl Iterator<Item = &Self> {
        let all = std::iter::once(self).chain(&self.meeting_points);
        all.filter(|dialled| dialled.access() == Access::EntryPoint)
    }

    /// The settings of the connections through `entry`. They stay equal while other meeting points or the terms of the copy change.
    #[must_use]
    pub fn only_through(&self, entry: &Self) -> Self {
        let mut own = Self {
            follow_evacuations: false,
            accepted_pod_cidrs: None,
            ..self.clone()
        };
        if !self.via.is_empty() {
            own.via = entry.name.as_str().into();
            own.meeting_points = vec![entry.clone()];
        }
        own
    }

    /// The addresses that the peer may announce.
    #[must_use]
    pub fn agreed_ranges(&self, config: &Config) -> AgreedRanges {
        let accepted = config
            .cluster
            .as_ref()
            .and_then(|own| own.accepted_node_cidrs.get(&self.name));
        AgreedRanges {
            accepted_node_cidrs: accepted.cloned().unwrap_or_default(),
            pod_cidrs: self.pod_cidrs.clone(),
            node_cidrs: self.node_cidrs.clone(),
            accepted_pod_cidrs: self.accepted_pod_cidrs.clone(),
        }
    }
}

impl Config {
    /// Decides where each peer is met.
    pub(super) fn find_meeting_points(&mut self) {
        let own = self.cluster.as_ref().map_or("", |own| own.name.as_str());
        let all = self.peers.clone();
        for peer in &mut self.peers {
            let reached = reach(own, None, &peer.access());
            peer.via = reached.map(Reach::via).unwrap_or_default();
            let named = all
                .iter()
                .filter(|other| peer.via.names().any(|name| name == other.name));
            peer.meeting_points = named.cloned().collect();
        }
    }

    /// Warnings for accepted ranges that lie within this cluster's own. They are no errors, because the server maps such pods.
    #[must_use]
    pub fn taken_ranges(&self) -> Vec<String> {
        let own = self.cluster.iter().flat_map(|cluster| {
            let pods = cluster.pod_cidr_v4.iter().chain(&cluster.pod_networks);
            pods.chain(&cluster.service_cidr_v4)
        });
        let mut warnings = Vec::new();
        for (index, peer) in self.peers.iter().enumerate() {
            for range in peer.accepted_pod_cidrs.iter().flatten() {
                if let IpNetwork::V4(range) = *range
                    && let Some(taken) = own.clone().find(|own| range.is_subnet_of(**own))
                {
                    warnings.push(format!(
                        "peers[{index}].accepted_pod_cidrs: this cluster uses {taken}, so the pods of {} cannot keep addresses in {range}: remove that entry",
                        peer.name
                    ));
                }
            }
        }
        warnings
    }

    /// A warning for each meeting point without an entry. It is no error, because a roster may have that cluster.
    pub fn unknown_meeting_points(&self) -> impl Iterator<Item = String> {
        self.peers.iter().enumerate().flat_map(|(index, peer)| {
            let is_unknown = |name: &&str| self.peers.iter().all(|other| other.name != *name);
            peer.via.names().filter(is_unknown).map(move |name| {
                format!("peers[{index}].via: [[peers]] has no entry for {name}, so it works only if that is a member of this cluster's roster")
            })
        })
    }

    pub(super) fn check_peers(&self) -> Result<(), (String, String)> {
        if self.peers.len() > MAX_PEERS {
            return Err(fault(
                "peers",
                format!("{} peers; the limit is {MAX_PEERS}", self.peers.len()),
            ));
        }
        if self.advertise.endpoints.len() > MAX_ENDPOINTS_PER_PEER {
            return Err(fault(
                "advertise.endpoints",
                format!("give at most {MAX_ENDPOINTS_PER_PEER} host:port"),
            ));
        }
        for endpoint in &self.advertise.endpoints {
            check_endpoint(endpoint).map_err(|reason| fault("advertise.endpoints", reason))?;
        }
        let mut names = BTreeSet::new();
        for (index, peer) in self.peers.iter().enumerate() {
            let key = |field: &str| format!("peers[{index}].{field}");
            check_cluster_name(&peer.name).map_err(|error| (key("name"), error.to_string()))?;
            if self
                .cluster
                .as_ref()
                .is_some_and(|cluster| cluster.name == peer.name)
            {
                return Err((
                    key("name"),
                    format!("{:?} is this cluster's own name", peer.name),
                ));
            }
            if !names.insert(peer.name.as_str()) {
                return Err((key("name"), format!("{:?} is listed twice", peer.name)));
            }
            let dials_in = peer.relay && peer.server_name.is_some() && !peer.search_nodes;
            if peer.endpoints.is_empty() && !dials_in {
                return Err(fault(
                    &key("endpoints"),
                    "give a host:port. A peer that dials in needs `relay = true` and `server_name`, and no `search_nodes`",
                ));
            }
            if !peer.via.is_empty() && !peer.endpoints.is_empty() {
                return Err(fault(&key("via"), "it needs `endpoints = []`"));
            }
            // An unknown name is an error of the peer's status. Disconnecting a meeting point must not stop this server.
            peer.via
                .check(|_| true)
                .map_err(|error| (key("via"), error.to_string()))?;
            if peer.endpoints.len() > MAX_ENDPOINTS_PER_PEER {
                return Err((
                    key("endpoints"),
                    format!("give 1 to {MAX_ENDPOINTS_PER_PEER} host:port"),
                ));
            }
            for endpoint in &peer.endpoints {
                check_endpoint(endpoint).map_err(|reason| (key("endpoints"), reason))?;
            }
            if peer.cert.is_some() != peer.key.is_some() {
                return Err((key("cert"), "cert and key come together".to_owned()));
            }
            check_accepted(
                peer.accepted_pod_cidrs.as_deref().unwrap_or_default(),
                &peer.pod_cidrs,
            )
            .map_err(|error| (key("accepted_pod_cidrs"), error.to_string()))?;
            if peer.shared_ca {
                self.check_shared_ca(peer)
                    .map_err(|(field, reason)| (key(field), reason))?;
            }
        }
        Ok(())
    }

    /// The server must choose its certificate before it knows which peer calls.
    fn check_shared_ca(&self, peer: &PeerConfig) -> Result<(), (&'static str, String)> {
        let first = self.peers.iter().find(|of| of.shared_ca).unwrap_or(peer);
        let is_same = self.peer_tls_paths(first) == self.peer_tls_paths(peer);
        if peer.ca.is_none() || peer.cert.is_none() || !is_same {
            let reason = "it needs `ca`, `cert` and `key`, the same for all such peers";
            return Err(("shared_ca", reason.to_owned()));
        }
        let name = shared_ca_name(&peer.name);
        if peer.server_name.as_ref() != Some(&name) {
            return Err((
                "server_name",
                format!("with `shared_ca` it must be {name:?}"),
            ));
        }
        Ok(())
    }
}

fn check_endpoint(endpoint: &str) -> Result<(), String> {
    let malformed = || format!("{endpoint:?} is not host:port, as in \"c2.example.net:2379\"");
    Endpoint::parse(endpoint).map(drop).ok_or_else(malformed)
}
