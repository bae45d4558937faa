//! Decides by which addresses two clusters with `relay` know each other's nodes.
//!
//! The relay itself works with any addresses. Tunnel addresses only keep two networks apart, and a pair that was routed before
//! needs none. It keeps its records as they are, so each cluster can add or remove `relay` at any time.

use std::collections::BTreeSet;

use clustermesh_api::keys::{Kind, RecordKey};
use clustermesh_api::records::{AddressType, ClusterConfig, Node, NodeExtension, Relayed};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::settings::RELAY_ONE_SIDED;
use clustermesh_keyspace::Reader;
use ipnetwork::IpNetwork;

use crate::settings::ClusterSettings;

pub(super) fn config_of(reader: &dyn Reader, cluster: &str) -> Option<ClusterConfig> {
    ClusterConfig::decode(&reader.get(&config_key(cluster))?.value).ok()
}

pub(super) fn config_key(cluster: &str) -> Vec<u8> {
    let cluster = cluster.to_owned();
    RecordKey::ClusterConfig { cluster }.to_bytes()
}

/// The networks to which our nodes are attached.
pub(super) fn local_networks(reader: &dyn Reader, settings: &ClusterSettings) -> Vec<IpNetwork> {
    networks_of(reader, settings, |_| true)
}

fn networks_of(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    is_meant: impl Fn(&NodeExtension) -> bool,
) -> Vec<IpNetwork> {
    let nodes = reader.list(Kind::Nodes.state_prefix(&settings.name).as_bytes());
    let extensions = nodes
        .into_iter()
        .filter_map(|kv| Node::decode(&kv.value).ok()?.extension);
    extensions
        .filter(is_meant)
        .flat_map(|extension| extension.node_networks)
        .map(|cidr| cidr.0)
        .collect()
}

/// The entry that a cluster publishes for `peer`.
pub(super) fn published(config: &ClusterConfig, peer: &str) -> Option<Relayed> {
    config.addressing()?.relays.get(peer).copied()
}

/// This cluster's entry for a peer; `None` without `relay`. The copy decides it once, and it stays as long as the setting.
#[must_use]
pub fn entry(reader: &dyn Reader, settings: &ClusterSettings, peer: &str) -> Option<Relayed> {
    settings.relayed_peers.contains(peer).then(|| {
        let stored = config_of(reader, &settings.name).and_then(|own| published(&own, peer));
        stored.unwrap_or_else(|| by_copy(reader, settings, peer))
    })
}

pub(super) fn copy_has_tunnel_addresses(reader: &dyn Reader, peer: &str) -> bool {
    let mapping = config_of(reader, peer).and_then(|copy| copy.extension?.rewritten?.nodes);
    mapping.is_some_and(|mapping| mapping.tunnel_addresses)
}

pub(super) fn by_copy(reader: &dyn Reader, settings: &ClusterSettings, peer: &str) -> Relayed {
    let copies = reader.list(Kind::Nodes.cache_prefix(peer).as_bytes());
    let mut addresses = Vec::new();
    for node in copies
        .into_iter()
        .filter_map(|kv| Node::decode(&kv.value).ok())
    {
        // A VM or connector with an address of its own says nothing about the nodes' network.
        if node.machine().is_none() {
            addresses.extend(node.addresses_of(&AddressType::InternalIP));
        }
    }
    if addresses.is_empty() || copy_has_tunnel_addresses(reader, peer) {
        return Relayed::Separate;
    }
    // Equal numbers may be one network or two. Only our own nodes' probes can tell.
    let shared = networks_of(reader, settings, |node| {
        node.adjacent_peers.iter().any(|name| name == peer)
    });
    let [local, shared] = [local_networks(reader, settings), shared].map(BTreeSet::from_iter);
    let has = |networks: &BTreeSet<IpNetwork>, address| {
        networks.iter().any(|network| network.contains(address))
    };
    if addresses
        .into_iter()
        .any(|address| has(&local, address) && !has(&shared, address))
    {
        Relayed::Overlapping
    } else {
        Relayed::Routed
    }
}

/// Both clusters come to the same result. A peer can ask for tunnel addresses, but cannot talk us out of them.
pub(super) fn has_tunnel_addresses(
    cluster: &str,
    ours: Option<Relayed>,
    theirs: &ClusterConfig,
) -> bool {
    match (ours, published(theirs, cluster)) {
        (Some(Relayed::Separate), _) | (_, Some(Relayed::Separate)) => true,
        (Some(Relayed::Routed), Some(Relayed::Routed)) | (None, _) | (_, None) => false,
        (Some(_), Some(_)) => true,
    }
}

/// Whether only one of the two clusters has `relay` for the other.
pub(super) fn is_one_sided(cluster: &str, ours: Option<Relayed>, theirs: &ClusterConfig) -> bool {
    ours.is_some() != published(theirs, cluster).is_some()
}

/// Names the clusters for which a change of `relay` waits.
pub fn conditions<'a>(
    reader: &dyn Reader,
    cluster: &str,
    peers: impl Iterator<Item = &'a str>,
) -> Vec<Condition> {
    let own = config_of(reader, cluster).unwrap_or_default();
    let found = peers.filter_map(|peer| {
        let ours = published(&own, peer);
        let (with, without) = if ours.is_some() {
            (cluster, peer)
        } else {
            (peer, cluster)
        };
        is_one_sided(cluster, ours, &config_of(reader, peer)?).then(|| {
            let cause = format!(
                "cluster {with} has `relay` and cluster {without} does not, so nothing is relayed"
            );
            RELAY_ONE_SIDED.raise(format!("peer {peer}"), cause)
        })
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use clustermesh_api::address::Cidr;
    use std::collections::BTreeMap;

    use clustermesh_api::records::Addressing;

    use super::Relayed::{Overlapping, Routed, Separate};
    use super::*;
    use crate::settings::example;
    use clustermesh_keyspace::reader::MapReader;

    fn publishing(peer: &str, entry: Option<Relayed>) -> ClusterConfig {
        let mut config = ClusterConfig::default();
        config.set_addressing(Some(Addressing {
            relays: BTreeMap::from_iter(entry.map(|entry| (peer.to_owned(), entry))),
            ..Addressing::default()
        }));
        config
    }

    #[test]
    fn both_clusters_agree_and_a_routed_pair_keeps_its_addresses() {
        let entries = [None, Some(Routed), Some(Overlapping), Some(Separate)];
        let decide = |ours, theirs| has_tunnel_addresses("c1", ours, &publishing("c1", theirs));
        for theirs in entries {
            for ours in entries {
                assert_eq!(decide(ours, theirs), decide(theirs, ours));
            }
            assert!(decide(Some(Separate), theirs));
            assert_eq!(decide(None, theirs), theirs == Some(Separate));
        }
        assert!(!decide(Some(Routed), Some(Routed)));

        let foreign = ClusterConfig::default();
        assert!(!has_tunnel_addresses("c1", Some(Routed), &foreign));
    }

    #[test]
    fn the_copy_decides_until_the_entry_is_published() {
        let (mut store, mut settings, mut own) = (MapReader::new(), example(), Node::default());
        own.extension.get_or_insert_default().node_networks =
            vec![Cidr("192.0.2.0/24".parse().unwrap())];
        store.put("cilium/state/nodes/v1/c1/n1", own.encode());
        assert_eq!(entry(&store, &settings, "c2"), None);
        settings.relayed_peers.insert("c2".to_owned());
        assert_eq!(entry(&store, &settings, "c2"), Some(Separate));
        for (address, adjacent, expected) in [
            ("192.0.2.9", "c3", Overlapping),
            ("192.0.2.9", "c2", Routed),
            ("198.51.100.9", "c3", Routed),
        ] {
            own.extension.get_or_insert_default().adjacent_peers = vec![adjacent.to_owned()];
            store.put("cilium/state/nodes/v1/c1/n2", own.encode());
            let node = format!(r#"{{"IPAddresses":[{{"Type":"InternalIP","IP":"{address}"}}]}}"#);
            store.put(format!("{}n1", Kind::Nodes.cache_prefix("c2")), node);
            assert_eq!(entry(&store, &settings, "c2"), Some(expected));
        }
        store.put(config_key("c1"), publishing("c2", Some(Separate)).encode());
        assert_eq!(entry(&store, &settings, "c2"), Some(Separate));
    }
}
