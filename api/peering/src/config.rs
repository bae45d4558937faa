//! Checks a peer's cluster configuration before anything else is read from it.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::IdentitySplit;
use clustermesh_api::keys::{Kind, Origin, RecordKey, Tree};
use clustermesh_api::records::{
    ClusterConfig, EndpointSlicesExportMode, Relayed, Rewriting, SpiffeTrust,
};
use clustermesh_api::stand_in::{Aliases, NodeMapping, StandInError, StandIns};
use clustermesh_api::validate::{ClusterError, check_cluster};

use super::aliases::RANGES_MAX;
use super::relay;
use super::stand_in::Rewriter;
use crate::bundle::{BundleError, check_bundle};
use crate::settings::{AgreedRanges, ClusterSettings, MAX_CIDRS_PER_CLUSTER, Tie};

/// A peer whose configuration was accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its name, in our configuration and in all its records.
    pub cluster: String,
    /// Its cluster id here.
    pub cluster_id: u32,
    /// How identities are divided, the same as ours.
    pub split: IdentitySplit,
    /// Its records are under `cilium/cache/` in the store that we read.
    pub cached: bool,
    /// It marks complete initial lists with canaries.
    pub synced_canaries: bool,
    /// It publishes `services/v1`.
    pub services: bool,
    /// It publishes `endpointslices/v1`.
    pub endpoint_slices: bool,
    /// Whether its pod range may be this cluster's, too.
    pub overlap: Overlap,
    /// `None` if its records are copied as they are.
    pub rewriting: Option<Rewriting>,
    /// Why its SPIFFE bundle is not copied.
    pub refused_bundle: Option<BundleError>,
    /// Decides, with the ServiceImportPolicies, which Services it may back.
    pub tie: Option<Tie>,
    /// The addresses that our operator lets it announce.
    pub ranges: AgreedRanges,
}

/// The will of two operators about pods that could have the same addresses. Each can set `allow_overlap` for the other cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overlap {
    /// Neither has set it: pods of the peer that have addresses of our range are refused.
    Refused,
    /// Only we have set it. They are refused all the same.
    OnlyHere,
    /// Only the peer has set it. They are refused all the same.
    OnlyThere,
    /// Both have set it: such pods have mapped addresses here.
    Allowed,
}

/// Why nothing is copied from a peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigRefused {
    /// No record under `cilium/cluster-config/<name>`.
    #[error(
        "peer {0}: its store has no cluster configuration under cilium/cluster-config/{0}: check that the peer's \
         cluster name is really {0}"
    )]
    Missing(String),
    /// The peer's server does not let us read it: it serves its own configuration only.
    #[error(
        "peer {0}: its server does not let us read cilium/cluster-config/{0}: check that the peer's cluster name is \
         really {0}, that our certificate for it has the role of a peer and was issued after any revocation there, \
         and that {0} is connected with this cluster, too"
    )]
    Denied(String),
    /// The record cannot be read.
    #[error("peer {peer}: its cluster configuration cannot be read: {reason}")]
    Malformed {
        /// The peer.
        peer: String,
        /// Why it cannot be read.
        reason: String,
    },
    /// The peer has our name.
    #[error("peer {0} has the name of this cluster: rename one of the two")]
    OwnName(String),
    /// The name or id is not valid in a mesh.
    #[error("peer {peer}: {reason}")]
    Cluster {
        /// The peer.
        peer: String,
        /// The cause.
        reason: ClusterError,
    },
    /// The peer has our id.
    #[error(
        "peer {peer} has cluster id {id}, which is this cluster's: give every cluster its own id, or set `allow_overlap` in both"
    )]
    OwnId {
        /// The peer.
        peer: String,
        /// The id.
        id: u32,
    },
    /// Another peer has the id.
    #[error(
        "peer {peer} has cluster id {id}, which peer {holder} has already: give every cluster its own id, or set `allow_overlap` here and in {peer}"
    )]
    IdTaken {
        /// The peer.
        peer: String,
        /// The id.
        id: u32,
        /// The peer that had it first.
        holder: String,
    },
    /// All ids are in use.
    #[error(
        "peer {peer} would exceed the mesh's {clusters} clusters: remove a peer, or build the mesh with max_connected_clusters = 511"
    )]
    MeshFull {
        /// The peer.
        peer: String,
        /// The limit.
        clusters: u32,
    },
    /// The peer divides identities in another way.
    #[error(
        "peer {peer} has max-connected-clusters {theirs}, this cluster {ours}: it must be the same in the whole mesh"
    )]
    MaxConnectedClusters {
        /// The peer.
        peer: String,
        /// Its value.
        theirs: u32,
        /// Ours.
        ours: u32,
    },
    /// This version does not know the peer's export mode.
    #[error(
        "peer {peer} publishes endpoints in mode {mode:?}, which this version does not know: upgrade this server"
    )]
    ExportMode {
        /// The peer.
        peer: String,
        /// The mode.
        mode: String,
    },
    /// No mapped range is left.
    #[error(
        "peer {peer}: its pod range {range} is in use here, and cannot be mapped. Set a larger cluster.mapped_pool, or name less in the peer's \
         `pod_cidrs`: one peer gets at most a /8"
    )]
    PoolFull {
        /// The peer.
        peer: String,
        /// Its range.
        range: ipnetwork::Ipv4Network,
    },
    /// Its pods cannot have stand-in addresses.
    #[error("peer {peer}: `allow_overlap` is set, but {reason}")]
    StandIn {
        /// The peer.
        peer: String,
        /// The cause.
        reason: StandInError,
    },
}

/// Judges the value of `cilium/cluster-config/<name>` of a peer.
///
/// `taken` maps the ids of all other peers to their names. `aliases` is [our choice](super::aliases::choose) for this one,
/// and `relayed` [our entry](relay::entry).
///
/// # Errors
/// Nothing may be copied from the peer. The text says why and what to do.
pub fn accept_config(
    settings: &ClusterSettings,
    name: &str,
    value: Option<&[u8]>,
    taken: &BTreeMap<u32, String>,
    aliases: Option<&Aliases>,
    relayed: Option<Relayed>,
) -> Result<Peer, ConfigRefused> {
    let peer = || name.to_owned();
    if name == settings.name {
        return Err(ConfigRefused::OwnName(peer()));
    }
    let value = value.ok_or_else(|| ConfigRefused::Missing(peer()))?;
    let config = ClusterConfig::decode(value).map_err(|error| ConfigRefused::Malformed {
        peer: peer(),
        reason: error.to_string(),
    })?;
    let ours = u32::from(settings.split);
    let theirs = match config.capabilities.max_connected_clusters {
        // Writers that support only 255 clusters leave it out.
        0 => u32::from(IdentitySplit::Clusters255),
        value => value,
    };
    if theirs != ours {
        return Err(ConfigRefused::MaxConnectedClusters {
            peer: peer(),
            theirs,
            ours,
        });
    }
    check_cluster(name, config.id, settings.split).map_err(|reason| ConfigRefused::Cluster {
        peer: peer(),
        reason,
    })?;
    let id = aliases.map_or(config.id, |chosen| chosen.id);
    if id == settings.id {
        return Err(ConfigRefused::OwnId {
            peer: peer(),
            id: config.id,
        });
    }
    if let Some(holder) = taken.get(&id).filter(|holder| *holder != name) {
        return Err(ConfigRefused::IdTaken {
            peer: peer(),
            id: config.id,
            holder: holder.clone(),
        });
    }
    let (services, endpoint_slices) = match &config.capabilities.endpoint_slices_export_mode {
        EndpointSlicesExportMode::ServicesOnly => (true, false),
        EndpointSlicesExportMode::ServicesAndEndpointSlices => (true, true),
        EndpointSlicesExportMode::EndpointSlicesOnly => (false, true),
        EndpointSlicesExportMode::Unknown(mode) => {
            return Err(ConfigRefused::ExportMode {
                peer: peer(),
                mode: mode.clone(),
            });
        }
    };
    let is_allowed_here = settings.overlapping_peers.contains(name);
    let overlap = match (is_allowed_here, config.allows_overlap(&settings.name)) {
        (false, false) => Overlap::Refused,
        (true, true) => Overlap::Allowed,
        // `relay` implies the setting, and has a condition of its own.
        _ if relay::is_one_sided(&settings.name, relayed, &config) => Overlap::Refused,
        (true, false) => Overlap::OnlyHere,
        (false, true) => Overlap::OnlyThere,
    };
    let rewriting = rewriting(settings, relayed, &config, overlap, aliases);
    Ok(Peer {
        rewriting: rewriting.map_err(|reason| ConfigRefused::StandIn {
            peer: peer(),
            reason,
        })?,
        cluster: peer(),
        cluster_id: id,
        split: settings.split,
        cached: config.capabilities.cached,
        synced_canaries: config.capabilities.synced_canaries,
        services,
        endpoint_slices,
        overlap,
        refused_bundle: refused_bundle(name, &config),
        tie: settings.tie(name),
        ranges: settings.peer_ranges.get(name).cloned().unwrap_or_default(),
    })
}

/// Both clusters come to the same result on whether packets are translated, because only translated ones leave native routing.
fn rewriting(
    settings: &ClusterSettings,
    relayed: Option<Relayed>,
    config: &ClusterConfig,
    overlap: Overlap,
    ours: Option<&Aliases>,
) -> Result<Option<Rewriting>, StandInError> {
    let fixed = |reader, owner| StandIns::fixed(settings.pod_cidrs.iter().copied(), reader, owner);
    let is_allowed = overlap == Overlap::Allowed;
    let mut how = Rewriting {
        real_id: config.id,
        ..Rewriting::default()
    };
    let tunnel_addresses = relay::has_tunnel_addresses(&settings.name, relayed, config);
    if is_allowed && !tunnel_addresses && config.addressing().is_none() {
        how.pods = fixed(settings.id, config.id)?;
        return Ok(Some(how));
    }
    let facts = config.addressing().cloned().unwrap_or_default();
    let theirs = facts.aliases.get(&settings.name).filter(|_| is_allowed);
    if let Some(chosen) = ours {
        how.pods = chosen.ranges.changed();
        how.in_blocks.clone_from(&chosen.in_blocks);
        how.spares.clone_from(&chosen.spares);
    }
    let reader = match theirs {
        Some(chosen) => chosen.ranges.changed(),
        // A peer that has just been upgraded uses the fixed range until it has chosen.
        None if !how.pods.0.is_empty() => fixed(config.id, settings.id).unwrap_or_default(),
        None => StandIns::default(),
    };
    let nodes = NodeMapping {
        reader: StandIns(reader.0.into_iter().take(RANGES_MAX).collect()),
        tunnel_addresses,
        renumbered: ours.is_some_and(|of| of.id != of.real_id),
    };
    if nodes.tunnel_addresses {
        let ranges = facts.pod_cidrs.iter().chain(&facts.pod_networks);
        how.pod_ranges = ranges.take(MAX_CIDRS_PER_CLUSTER).copied().collect();
    }
    let is_plain = how.pods.0.is_empty()
        && nodes == NodeMapping::default()
        && theirs.is_none_or(|of| of.id == of.real_id);
    how.nodes = Some(nodes);
    Ok((!is_plain).then_some(how))
}

fn refused_bundle(peer: &str, config: &ClusterConfig) -> Option<BundleError> {
    let trust = &config.extension.as_ref()?.spiffe;
    let roots = trust.roots.iter().map(|root| &root.key);
    check_bundle(
        trust.domains.of(peer),
        roots,
        trust.jwt_keys.iter().map(|jwt| &jwt.key),
    )
    .err()
}

/// The peer's configuration as our agents read it: the data is in the cache, with canaries. Evacuation orders of the
/// peer's operator about other clusters stay only for those that it `may_evacuate`.
///
/// # Errors
/// The record cannot be read.
pub fn copied_config(
    accepted: &Peer,
    value: &[u8],
    may_evacuate: impl Fn(&str) -> bool,
) -> Result<Bytes, ConfigRefused> {
    let peer = accepted.cluster.as_str();
    let mut config = ClusterConfig::decode(value).map_err(|error| ConfigRefused::Malformed {
        peer: peer.to_owned(),
        reason: error.to_string(),
    })?;
    config.capabilities.synced_canaries = true;
    config.capabilities.cached = true;
    config.id = accepted.cluster_id;
    config.set_stand_ins(accepted.overlap == Overlap::Allowed);
    config.set_rewritten(accepted.rewriting.clone());
    if refused_bundle(peer, &config).is_some() {
        config.set_spiffe(SpiffeTrust::default());
    }
    let orders = config.orders(peer);
    let orders = orders.filter(|order| order.cluster == peer || may_evacuate(&order.cluster));
    let orders = orders.collect();
    config.set_orders(peer, orders);
    Ok(config.encode())
}

impl Peer {
    /// Whether its nodes have tunnel addresses here.
    pub(super) fn has_tunnel_addresses(&self) -> bool {
        let nodes = self.rewriting.as_ref().and_then(|how| how.nodes.as_ref());
        nodes.is_some_and(|nodes| nodes.tunnel_addresses)
    }

    /// Mistakes of the operators that keep a part of the peer's records from being known here.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let peer = &self.cluster;
        let bundle = self.refused_bundle.as_ref().map(|error| {
            format!("the SPIFFE bundle of {peer} is refused, so its SVIDs are not trusted here: {error}; fix the files of [spiffe] there")
        });
        let all = self.overlap_warning().into_iter().chain(bundle);
        all.reduce(|first, second| format!("{first}. Also, {second}"))
    }

    fn overlap_warning(&self) -> Option<String> {
        let peer = &self.cluster;
        let said = match self.overlap {
            Overlap::Refused | Overlap::Allowed => return None,
            Overlap::OnlyHere => {
                format!(
                    "`allow_overlap` is set here for {peer}, but not in {peer} for this cluster"
                )
            }
            Overlap::OnlyThere => {
                format!(
                    "`allow_overlap` is set in {peer} for this cluster, but not here for {peer}"
                )
            }
        };
        Some(format!(
            "{said}: pods with addresses of both clusters' ranges are not connected; set it in both clusters, or in none"
        ))
    }

    /// The key of a record with the address by which this cluster knows the pod. The record's copy has that one.
    #[must_use]
    pub fn known_key(&self, key: &RecordKey) -> RecordKey {
        Rewriter::of(self).map_or_else(|| key.clone(), |all| all.key(key))
    }

    /// The tree of the peer's store that we read.
    #[must_use]
    pub fn source_tree(&self) -> Tree {
        if self.cached {
            Tree::Cache
        } else {
            Tree::State
        }
    }

    /// Prefix of one kind in the peer's store.
    #[must_use]
    pub fn source_prefix(&self, kind: Kind) -> String {
        kind.prefix(self.source_tree(), &self.cluster)
    }

    /// Whether the peer publishes this kind at all.
    #[must_use]
    pub fn exports(&self, kind: Kind) -> bool {
        match kind {
            Kind::Services => self.services,
            Kind::EndpointSlices => self.endpoint_slices,
            Kind::Nodes | Kind::Ip | Kind::Identities => true,
        }
    }

    /// The key in our cache for one of the peer's records; `None` for keys that are not copied.
    #[must_use]
    pub fn cache_key(&self, key: &RecordKey) -> Option<RecordKey> {
        key.kind()?;
        match self.source_tree() {
            Tree::State => key.to_cache(&self.cluster),
            Tree::Cache => {
                let own = key.tree() == Some(Tree::Cache) && key.cluster() == Some(&self.cluster);
                own.then(|| key.clone())
            }
        }
    }

    /// The key in the peer's store of the record whose copy in our cache is `copy`.
    #[must_use]
    pub fn source_key(&self, copy: &RecordKey) -> Option<RecordKey> {
        if copy.tree() != Some(Tree::Cache) || copy.cluster() != Some(&self.cluster) {
            return None;
        }
        let mut key = copy.clone();
        if !self.cached {
            match &mut key {
                RecordKey::Node { tree, .. }
                | RecordKey::Service { tree, .. }
                | RecordKey::EndpointSlice { tree, .. } => {
                    *tree = Tree::State;
                }
                RecordKey::Ip { origin, .. } | RecordKey::Identity { origin, .. } => {
                    *origin = Origin::Own
                }
                _ => return None,
            }
        }
        Some(key)
    }

    /// The canary in our store that says that the copy of this kind is complete.
    #[must_use]
    pub fn own_canary(&self, kind: Kind) -> RecordKey {
        RecordKey::Synced {
            cluster: self.cluster.clone(),
            tree: Tree::Cache,
            kind,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::settings::example;

    fn judge(name: &str, json: &str) -> Result<Peer, ConfigRefused> {
        let taken = BTreeMap::from([(7, "c7".to_owned()), (2, "c2".to_owned())]);
        accept_config(&example(), name, Some(json.as_bytes()), &taken, None, None)
    }

    #[test]
    fn refusals_name_the_peer_and_the_remedy() {
        let cases = [
            (
                "c2",
                r#"{"capabilities":{}}"#,
                "cluster id 0 is not within 1..=255",
            ),
            (
                "c2",
                r#"{"id":256,"capabilities":{}}"#,
                "cluster id 256 is not within",
            ),
            (
                "c2",
                r#"{"id":1,"capabilities":{}}"#,
                "which is this cluster's",
            ),
            (
                "c2",
                r#"{"id":7,"capabilities":{}}"#,
                "which peer c7 has already",
            ),
            (
                "c2",
                r#"{"id":2,"capabilities":{"maxConnectedClusters":511}}"#,
                "max-connected-clusters 511",
            ),
            (
                "c2",
                r#"{"id":2,"capabilities":{"endpointSlicesExportMode":"later"}}"#,
                "mode \"later\"",
            ),
            ("c2", "{", "cannot be read"),
            (
                "c1",
                r#"{"id":2,"capabilities":{}}"#,
                "has the name of this cluster",
            ),
        ];
        for (name, json, expected) in cases {
            let text = judge(name, json).unwrap_err().to_string();
            assert!(
                text.contains(expected) && text.contains(name),
                "{json}: {text}"
            );
        }
        let missing = accept_config(&example(), "c2", None, &BTreeMap::new(), None, None)
            .unwrap_err()
            .to_string();
        assert!(missing.contains("cilium/cluster-config/c2"), "{missing}");
    }

    #[test]
    fn export_modes_say_what_to_read() {
        for (mode, services, slices) in [
            ("", true, false),
            ("services-and-endpointslices", true, true),
            ("endpointslices-only", false, true),
        ] {
            let peer = judge(
                "c2",
                &format!(r#"{{"id":2,"capabilities":{{"endpointSlicesExportMode":"{mode}"}}}}"#),
            )
            .unwrap();
            assert_eq!(
                (peer.services, peer.endpoint_slices),
                (services, slices),
                "{mode}"
            );
        }
    }

    #[test]
    fn pods_get_stand_ins_only_if_both_operators_allow_the_same_range() {
        let mut settings = example();
        for (here, there, expected) in [
            (false, false, ""),
            (true, false, "is set here for c2, but not in c2"),
            (false, true, "is set in c2 for this cluster, but not here"),
            (true, true, ""),
        ] {
            settings.overlapping_peers = here.then(|| "c2".to_owned()).into_iter().collect();
            let mut config = ClusterConfig {
                id: 2,
                ..ClusterConfig::default()
            };
            // One that allows it for another cluster only does not count.
            let named = if there { "c1" } else { "c3" };
            config.set_overlaps([named.to_owned()].into());
            let found = accept_config(
                &settings,
                "c2",
                Some(&config.encode()),
                &BTreeMap::new(),
                None,
                None,
            );
            let peer = found.unwrap();
            assert_eq!(peer.rewriting.is_some(), here && there);
            let warning = peer.warning().unwrap_or_default();
            assert_eq!(warning.is_empty(), expected.is_empty(), "{warning}");
            assert!(warning.contains(expected), "{warning}");
        }
        let far = br#"{"id":64,"capabilities":{},"clustermesh.io":{"overlaps":["c1"]}}"#;
        let refused =
            accept_config(&settings, "c2", Some(far), &BTreeMap::new(), None, None).unwrap_err();
        assert!(refused.to_string().contains("ids up to 63"), "{refused}");
    }

    #[test]
    fn the_copied_config_says_cached_with_canaries() {
        let value = br#"{"id":2,"capabilities":{"maxConnectedClusters":255},
            "clustermesh.io":{"evacuatedSinceUnixMs":5,"evacuates":{"c3":7},"partlyEvacuates":{"c4":[8,{"percent":10}]}}}"#;
        let [config, unheeded] = [true, false].map(|follows| {
            let mut peer = judge("c2", r#"{"id":2}"#).unwrap();
            if !follows {
                peer.overlap = Overlap::Allowed;
            }
            let copy = copied_config(&peer, value, |_| follows).unwrap();
            ClusterConfig::decode(&copy).unwrap()
        });
        let evacuated =
            |config: &ClusterConfig| Vec::from_iter(config.orders("c2").map(|order| order.cluster));
        assert_eq!(evacuated(&config), ["c2", "c3", "c4"]);
        assert_eq!(evacuated(&unheeded), ["c2"]);
        assert!(unheeded.has_stand_ins() && !config.has_stand_ins());
        assert!(config.capabilities.cached && config.capabilities.synced_canaries);
        assert_eq!(config.capabilities.max_connected_clusters, 255);
    }

    #[test]
    fn keys_of_other_clusters_and_kinds_are_not_copied() {
        let mut peer = judge("c2", r#"{"id":2,"capabilities":{}}"#).unwrap();
        let map = |peer: &Peer, key: &str| {
            peer.cache_key(&RecordKey::parse(key.as_bytes()).unwrap())
                .map(|key| key.to_string())
        };
        assert_eq!(
            map(&peer, "cilium/state/nodes/v1/c2/n1").as_deref(),
            Some("cilium/cache/nodes/v1/c2/n1")
        );
        assert_eq!(
            map(&peer, "cilium/state/ip/v1/default/10.2.0.1").as_deref(),
            Some("cilium/cache/ip/v1/c2/10.2.0.1")
        );
        assert_eq!(map(&peer, "cilium/state/nodes/v1/c3/n1"), None);
        assert_eq!(map(&peer, "cilium/cache/nodes/v1/c2/n1"), None);
        assert_eq!(map(&peer, "cilium/.heartbeat"), None);
        peer.cached = true;
        assert_eq!(
            map(&peer, "cilium/cache/nodes/v1/c2/n1").as_deref(),
            Some("cilium/cache/nodes/v1/c2/n1")
        );
        assert_eq!(map(&peer, "cilium/cache/nodes/v1/c3/n1"), None);
        assert_eq!(map(&peer, "cilium/state/nodes/v1/c2/n1"), None);
    }

    proptest! {
        #[test]
        fn source_key_is_the_inverse_of_cache_key(cached: bool, low: u8, id: u32) {
            let mut peer = judge("c2", r#"{"id":2,"capabilities":{}}"#).unwrap();
            peer.cached = cached;
            for key in [
                RecordKey::Ip { origin: Origin::Copy("c2".into()), address: std::net::IpAddr::from([10, 2, 0, low]).into() },
                RecordKey::Identity { origin: Origin::Copy("c2".into()), id },
                RecordKey::Node { tree: Tree::Cache, cluster: "c2".into(), name: format!("n{low}") },
            ] {
                let source = peer.source_key(&key).unwrap();
                prop_assert_eq!(peer.cache_key(&source), Some(key));
            }
        }
    }
}
