//! `[cluster]`: name, number and address ranges.

use std::collections::{BTreeMap, BTreeSet};

use clustermesh_api::IdentitySplit;
use clustermesh_api::changes::Change;
use clustermesh_api::identity_split::NumberingError;
use clustermesh_api::limits::SESSION_TTL_DEFAULT_SECONDS;
use clustermesh_api::validate::ClusterError;
use clustermesh_decisions::address::overlaps;
use clustermesh_decisions::{ClusterSettings, SettingsError};
use ipnetwork::{IpNetwork, Ipv4Network, Ipv6Network};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};

use super::fault;

/// `[cluster]`.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterConfig {
    /// Name, unique in the mesh.
    pub name: String,
    /// Number, unique in the mesh: 1 to `max_connected_clusters`.
    pub id: u32,
    /// 255 or 511; the same in the whole mesh.
    #[serde(default = "default_max_connected_clusters")]
    pub max_connected_clusters: u32,
    /// Range that nodes' IPv4 pod CIDRs are cut from, or a list of ranges.
    #[serde(default, deserialize_with = "one_or_list")]
    pub pod_cidr_v4: Vec<Ipv4Network>,
    /// Range that nodes' IPv6 pod CIDRs are cut from, or a list of ranges.
    #[serde(default, deserialize_with = "one_or_list")]
    pub pod_cidr_v6: Vec<Ipv6Network>,
    /// Networks from which another CNI plugin gives pods single addresses, such as the subnets of a VPC.
    #[serde(default)]
    pub pod_networks: Vec<Ipv4Network>,
    /// Prefix length of a node's IPv4 pod CIDR.
    #[serde(default = "default_node_mask_size_v4")]
    pub node_mask_size_v4: u8,
    /// Prefix length of a node's IPv6 pod CIDR.
    #[serde(default = "default_node_mask_size_v6")]
    pub node_mask_size_v6: u8,
    /// Range of services' virtual IPv4 addresses.
    pub service_cidr_v4: Option<Ipv4Network>,
    /// Range of services' virtual IPv6 addresses.
    pub service_cidr_v6: Option<Ipv6Network>,
    /// A store made anew tells peers that its records are complete only so long after the server's start, in seconds:
    /// its agents come back first. After each start, new identities and addresses wait at most as long for them.
    /// 0 for a cluster that never ran before.
    #[serde(default = "default_settle_seconds")]
    pub settle_seconds: u32,
    /// Selectors in the rules that allow or pass traffic mean only this cluster, unless they name one.
    #[serde(default = "default_policy_default_local_cluster")]
    pub policy_default_local_cluster: bool,
    /// For each peer, the ranges of its nodes' addresses besides the subnets in which it was first seen.
    #[serde(default)]
    pub accepted_node_cidrs: BTreeMap<String, Vec<IpNetwork>>,
    /// Range from which the overlapping pod CIDRs of peers get their mapped addresses.
    pub mapped_pool: Option<Ipv4Network>,
    /// Ranges of the hosts without an agent that global Services may export.
    #[serde(default)]
    pub exportable_ranges: Vec<IpNetwork>,
    /// It has no effect. The manual of 0.3.0 told operators to keep it.
    #[serde(default)]
    pub defaults: BTreeMap<Change, bool>,
    /// `hubble.port` of the agents. The server connects clients to it that cannot reach the nodes.
    #[serde(default = "default_agent_port")]
    pub agent_port: u16,
}

const fn default_policy_default_local_cluster() -> bool {
    true
}

fn one_or_list<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    let values = match toml::Value::deserialize(from)? {
        toml::Value::Array(list) => list,
        one => vec![one],
    };
    let parse = |value: toml::Value| {
        T::deserialize(value).map_err(|error| D::Error::custom(error.message()))
    };
    values.into_iter().map(parse).collect()
}

fn default_agent_port() -> u16 {
    4_244
}

fn default_max_connected_clusters() -> u32 {
    255
}

fn default_node_mask_size_v4() -> u8 {
    24
}

fn default_node_mask_size_v6() -> u8 {
    64
}

/// Every agent that lives has opened its session again, or its session would be lost twice over.
fn default_settle_seconds() -> u32 {
    2 * SESSION_TTL_DEFAULT_SECONDS
}

impl ClusterConfig {
    /// Warnings about the entries of `[cluster.defaults]` that ask for a behaviour that is gone.
    pub fn declined_defaults(&self) -> impl Iterator<Item = String> {
        let declined = self.defaults.iter().filter(|(_, is_wanted)| !**is_wanted);
        declined.map(|(change, _)| {
            format!(
                "cluster.defaults.{} = false has no effect: {}. To keep what you have, {}",
                change.name(),
                change.effect(),
                change.edit()
            )
        })
    }

    /// The settings that the planners work with.
    ///
    /// # Errors
    /// When they contradict each other.
    pub fn settings(&self) -> Result<ClusterSettings, SettingsError> {
        ClusterSettings {
            name: self.name.clone(),
            id: self.id,
            split: IdentitySplit::try_from(self.max_connected_clusters)
                .map_err(ClusterError::from)?,
            pod_cidrs: self.pod_cidrs().collect(),
            pod_networks: self
                .pod_networks
                .iter()
                .copied()
                .map(IpNetwork::V4)
                .collect(),
            node_mask_v4: self.node_mask_size_v4,
            node_mask_v6: self.node_mask_size_v6,
            service_cidrs: self.service_cidrs().collect(),
            policy_default_local_cluster: self.policy_default_local_cluster,
            mapped_pool: self.mapped_pool,
            exportable_ranges: self.exportable_ranges.clone(),
            // These stand in other sections.
            machine_networks: Vec::new(),
            overlapping_peers: BTreeSet::new(),
            relayed_peers: BTreeSet::new(),
            peer_ranges: Default::default(),
            ties: Default::default(),
        }
        .checked()
    }

    pub(super) fn check(&self) -> Result<(), (String, String)> {
        let Err(error) = self.settings() else {
            return Ok(());
        };
        let key = match &error {
            SettingsError::Cluster(ClusterError::Name(_)) => "cluster.name",
            SettingsError::Cluster(ClusterError::Number(NumberingError::MaxConnectedClusters(
                _,
            ))) => "cluster.max_connected_clusters",
            SettingsError::Cluster(ClusterError::Number(_)) => "cluster.id",
            SettingsError::Overlap(_, IpNetwork::V4(later))
                if self.pod_networks.contains(later) =>
            {
                "cluster.pod_networks"
            }
            SettingsError::Overlap(first, _)
                if self
                    .pod_cidrs()
                    .filter(|own| overlaps(*own, *first))
                    .count()
                    > 1 =>
            {
                "cluster.pod_cidr"
            }
            SettingsError::Overlap(..) | SettingsError::TooMany(_) => "cluster.service_cidr",
            SettingsError::NodeMask { cidr, .. } if cidr.is_ipv4() => "cluster.node_mask_size_v4",
            SettingsError::NodeMask { .. } => "cluster.node_mask_size_v6",
        };
        Err(fault(key, error.to_string()))
    }

    /// The cluster's pod CIDRs, IPv4 first.
    pub fn pod_cidrs(&self) -> impl Iterator<Item = IpNetwork> + use<> {
        let v4 = self.pod_cidr_v4.clone().into_iter().map(IpNetwork::V4);
        v4.chain(self.pod_cidr_v6.clone().into_iter().map(IpNetwork::V6))
    }

    /// The ranges of services' virtual addresses, IPv4 first.
    pub fn service_cidrs(&self) -> impl Iterator<Item = IpNetwork> + use<> {
        let v4 = self.service_cidr_v4.map(IpNetwork::V4);
        v4.into_iter()
            .chain(self.service_cidr_v6.map(IpNetwork::V6))
    }
}
