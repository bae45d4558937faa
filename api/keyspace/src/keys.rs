//! Short forms of the keys that planners write; the schema itself is `clustermesh_api::keys`.

use std::net::IpAddr;

use bytes::Bytes;
use clustermesh_api::keys::{Origin, RecordKey, Tree};
use clustermesh_api::manifest::ManifestKind;

/// Prefix of this cluster's address records.
pub const OWN_ADDRESSES_PREFIX: &str = "cilium/state/ip/v1/default/";
/// Prefix of this cluster's identities.
pub const OWN_IDENTITIES_PREFIX: &str = "cilium/state/identities/v1/id/";

/// Any key.
pub fn bytes(key: &RecordKey) -> Bytes {
    key.to_bytes().into()
}

/// One of this cluster's identities.
pub fn identity(id: u32) -> Bytes {
    bytes(&RecordKey::Identity {
        origin: Origin::Own,
        id,
    })
}

/// One of this cluster's address records.
pub fn address(address: IpAddr) -> Bytes {
    bytes(&RecordKey::Ip {
        origin: Origin::Own,
        address: address.into(),
    })
}

/// The address of one of this cluster's address records; `None` for other keys.
pub fn own_address(key: &[u8]) -> Option<IpAddr> {
    let text = key.strip_prefix(OWN_ADDRESSES_PREFIX.as_bytes())?;
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Prefix of this cluster's node records.
pub const OWN_NODES_PREFIX: &str = "cilium/state/nodes/v1/";
/// The node records of this cluster, and the copies of those of all peers.
pub const ALL_NODES_PREFIXES: [&str; 2] = [OWN_NODES_PREFIX, "cilium/cache/nodes/v1/"];

/// Whether a key is that of a node, here or in a peer.
pub fn is_of_node(key: &[u8]) -> bool {
    ALL_NODES_PREFIXES
        .iter()
        .any(|prefix| key.starts_with(prefix.as_bytes()))
}

/// A node, as its own cluster stores it.
pub fn node(cluster: &str, name: &str) -> Bytes {
    bytes(&RecordKey::Node {
        tree: Tree::State,
        cluster: cluster.to_owned(),
        name: name.to_owned(),
    })
}

/// A Workload.
pub fn workload(namespace: &str, name: &str) -> Bytes {
    bytes(&ManifestKind::Workload.key(namespace, name))
}

/// An EgressGatewayPolicy.
pub fn egress_policy(namespace: &str, name: &str) -> Bytes {
    bytes(&ManifestKind::EgressGatewayPolicy.key(namespace, name))
}

/// An EgressIPPool.
pub fn egress_pool(name: &str) -> Bytes {
    bytes(&ManifestKind::EgressIpPool.key("", name))
}

/// The Evacuation of a cluster.
pub fn evacuation(cluster: &str) -> Bytes {
    bytes(&ManifestKind::Evacuation.key("", cluster))
}

/// A node's report on the readiness of an address.
pub fn readiness(node: &str, address: IpAddr) -> Bytes {
    bytes(&RecordKey::Readiness {
        node: node.to_owned(),
        address,
    })
}

/// The session of a node.
pub fn session(node: &str) -> Bytes {
    bytes(&RecordKey::Session {
        node: node.to_owned(),
    })
}
