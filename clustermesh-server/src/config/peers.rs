//! A cluster that this one copies from. An entry of `[[peers]]` has this form, and all other declarations are brought into it.

use std::collections::BTreeSet;

use clustermesh_api::Endpoint;
use clustermesh_api::limits::MAX_PEERS;
use clustermesh_api::names::check_cluster_name;
use clustermesh_api::peer_secret::shared_ca_name;
use clustermesh_api::reach::{Access, Reach, Via, reach};
use clustermesh_api::stand_in::check_accepted;
use clustermesh_decisions::AgreedRanges;
use clustermesh_process::Pem;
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
    #[serde(default)]
    pub endpoints: Vec<String>,
    /// The peer's server moves between its Kubernetes nodes. If no endpoint answers, it is looked for on those.
    #[serde(default)]
    pub search_nodes: bool,
    /// CA of the peer's server; default: `tls.ca`.
    pub ca: Option<Pem>,
    /// Client certificate shown to the peer; default: `tls.cert`.
    pub cert: Option<Pem>,
    /// Its key; default: `tls.key`.
    pub key: Option<Pem>,
    /// The key that replaces `key`. Its certificate is written beside it, as `.crt`. Once `key` is the same, the peer revokes the earlier ones.
    pub next_key: Option<Pem>,
    /// Takes that certificate instead, if the key is in no file.
    #[serde(skip)]
    pub next_cert: Option<Pem>,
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
    /// The source of its declaration.
    #[serde(skip)]
    pub origin: Origin,
}

/// The owner of a peer's declaration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Origin {
    /// `[[peers]]`.
    #[default]
    File,
    /// The Secret of peers, which `connect`, ClusterConnections and Helm values fill. The text identifies one connection of the two
    /// clusters through all renewals.
    Secret(String),
    /// The roster.
    Roster,
}

impl PeerConfig {
    fn dials_in(&self) -> bool {
        self.relay && self.server_name.is_some() && !self.search_nodes
    }

    /// Whether it says how the two clusters reach each other. Otherwise it can only add settings to an entry of the Secret.
    pub(super) fn is_complete(&self) -> bool {
        !self.endpoints.is_empty() || self.dials_in()
    }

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
    /// Fills in the defaults that depend on other settings, and decides where each peer is met.
    pub(super) fn complete_peers(&mut self) {
        let own = self.cluster.as_ref().map_or("", |own| own.name.as_str());
        for peer in &mut self.peers {
            peer.allow_overlap.get_or_insert(peer.relay);
        }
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
            self.check_peer(peer)
                .map_err(|(field, reason)| (key(field), reason))?;
            if !names.insert(peer.name.as_str()) {
                return Err((key("name"), format!("{:?} is listed twice", peer.name)));
            }
        }
        Ok(())
    }

    /// Returns the field at fault, and the reason.
    pub(crate) fn check_peer(&self, peer: &PeerConfig) -> Result<(), (&'static str, String)> {
        check_cluster_name(&peer.name).map_err(|error| ("name", error.to_string()))?;
        if self.cluster.iter().any(|own| own.name == peer.name) {
            return Err((
                "name",
                format!("{:?} is this cluster's own name", peer.name),
            ));
        }
        let is_addition = self.secrets.is_some() && peer.origin == Origin::File;
        if !peer.is_complete() && !is_addition {
            let reason = "give a host:port. A peer that dials in needs `relay = true` and `server_name`, and no `search_nodes`";
            return Err(("endpoints", reason.to_owned()));
        }
        if !peer.via.is_empty() && !peer.endpoints.is_empty() {
            return Err(("via", "it needs `endpoints = []`".to_owned()));
        }
        // An unknown name is an error of the peer's status. Disconnecting a meeting point must not stop this server.
        peer.via
            .check(|_| true)
            .map_err(|error| ("via", error.to_string()))?;
        if peer.endpoints.len() > MAX_ENDPOINTS_PER_PEER {
            return Err((
                "endpoints",
                format!("give 1 to {MAX_ENDPOINTS_PER_PEER} host:port"),
            ));
        }
        for endpoint in &peer.endpoints {
            check_endpoint(endpoint).map_err(|reason| ("endpoints", reason))?;
        }
        if peer.cert.is_some() != peer.key.is_some() {
            return Err(("cert", "cert and key come together".to_owned()));
        }
        let accepted = peer.accepted_pod_cidrs.as_deref().unwrap_or_default();
        check_accepted(accepted, &peer.pod_cidrs)
            .map_err(|error| ("accepted_pod_cidrs", error.to_string()))?;
        if peer.shared_ca {
            self.check_shared_ca(peer)?;
        }
        Ok(())
    }

    /// The server must choose its certificate before it knows which peer calls.
    fn check_shared_ca(&self, peer: &PeerConfig) -> Result<(), (&'static str, String)> {
        let first = self.peers.iter().find(|of| of.shared_ca).unwrap_or(peer);
        let is_same = self.peer_tls(first) == self.peer_tls(peer);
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
