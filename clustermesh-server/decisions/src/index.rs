//! Indexes for look-ups that are not by key. The store's changes keep them up to date.
//!
//! Without them each session that begins would read every node and every address of the cluster.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use clustermesh_api::keys::Kind;
use clustermesh_api::records::{AddressType, IpIdentityPair, Node};

use crate::block_index::{BlockIndex, POD_CIDRS};
use crate::identity_usage::{self, IdentityUsage};
use crate::keys::{ALL_NODES_PREFIXES, is_of_node, own_address};
use crate::reader::Reader;

/// Nodes by underlay address and by WireGuard key, and addresses by the node that holds them, as of one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterIndex {
    nodes_prefix: String,
    revision: i64,
    underlay: HashMap<IpAddr, BTreeSet<String>>,
    node_addresses: HashMap<String, Vec<IpAddr>>,
    held: HashMap<String, BTreeSet<IpAddr>>,
    holders: HashMap<IpAddr, String>,
    /// WireGuard keys with the keys of the node records that have them, and the reverse.
    key_holders: BTreeSet<([u8; 32], Bytes)>,
    node_keys: HashMap<Bytes, Vec<[u8; 32]>>,
    identities: Arc<IdentityUsage>,
    blocks: Arc<BlockIndex>,
}

impl ClusterIndex {
    /// An index of cluster `cluster` before its first change.
    #[must_use]
    pub fn new(cluster: &str) -> Self {
        Self {
            nodes_prefix: Kind::Nodes.state_prefix(cluster),
            ..Self::default()
        }
    }

    /// The index of all that a reader finds.
    #[must_use]
    pub fn of(cluster: &str, reader: &dyn Reader) -> Self {
        let mut index = Self::new(cluster);
        for prefix in ALL_NODES_PREFIXES
            .into_iter()
            .chain(identity_usage::PREFIXES)
            .chain([POD_CIDRS])
        {
            reader.scan(prefix.as_bytes(), &mut |kv| {
                index.apply(&kv.key, Some(&kv.value));
                ControlFlow::Continue(())
            });
        }
        index.revision = reader.revision();
        index
    }

    /// Revision up to which all changes were applied; 0 before the first.
    #[must_use]
    pub const fn revision(&self) -> i64 {
        self.revision
    }

    /// Notes that [`ClusterIndex::apply`] has got all changes up to `revision`.
    pub const fn advance(&mut self, revision: i64) {
        self.revision = revision;
    }

    /// Takes one change of the store; `None` means deleted. Other keys are ignored, and a record that cannot be read
    /// counts as absent.
    pub fn apply(&mut self, key: &[u8], value: Option<&[u8]>) {
        Arc::make_mut(&mut self.identities).apply(key, value);
        Arc::make_mut(&mut self.blocks).apply(key, value);
        if let Some(address) = own_address(key) {
            let node = value
                .and_then(|value| IpIdentityPair::decode(value).ok())
                .and_then(|pair| pair.node().map(str::to_owned));
            self.set_holder(address, node);
        } else if is_of_node(key) {
            let node = value.and_then(|value| Node::decode(value).ok());
            let keys = node.iter().flat_map(Node::wireguard_keys).collect();
            self.set_keys(Bytes::copy_from_slice(key), keys);
            if let Some(name) = key.strip_prefix(self.nodes_prefix.as_bytes())
                && let Ok(name) = std::str::from_utf8(name)
            {
                let addresses =
                    node.map(|node| node.addresses_of(&AddressType::InternalIP).collect());
                self.set_node(name, addresses.unwrap_or_default());
            }
        }
    }

    fn set_keys(&mut self, record: Bytes, keys: Vec<[u8; 32]>) {
        for key in self.node_keys.remove(&record).unwrap_or_default() {
            self.key_holders.remove(&(key, record.clone()));
        }
        if !keys.is_empty() {
            self.key_holders
                .extend(keys.iter().map(|key| (*key, record.clone())));
            self.node_keys.insert(record, keys);
        }
    }

    fn set_holder(&mut self, address: IpAddr, node: Option<String>) {
        if let Some(old) = self.holders.remove(&address)
            && let Some(held) = self.held.get_mut(&old)
        {
            held.remove(&address);
            if held.is_empty() {
                self.held.remove(&old);
            }
        }
        if let Some(node) = node {
            self.held.entry(node.clone()).or_default().insert(address);
            self.holders.insert(address, node);
        }
    }

    fn set_node(&mut self, name: &str, addresses: Vec<IpAddr>) {
        for address in self.node_addresses.remove(name).unwrap_or_default() {
            if let Some(nodes) = self.underlay.get_mut(&address) {
                nodes.remove(name);
                if nodes.is_empty() {
                    self.underlay.remove(&address);
                }
            }
        }
        if addresses.is_empty() {
            return;
        }
        for address in &addresses {
            self.underlay
                .entry(*address)
                .or_default()
                .insert(name.to_owned());
        }
        self.node_addresses.insert(name.to_owned(), addresses);
    }

    /// The use of identities. Drop it before the next change, which would otherwise copy it.
    #[must_use]
    pub fn identity_usage(&self) -> Arc<IdentityUsage> {
        Arc::clone(&self.identities)
    }

    /// The pod CIDRs that are given out. Drop it before the next change too.
    #[must_use]
    pub fn blocks(&self) -> Arc<BlockIndex> {
        Arc::clone(&self.blocks)
    }

    /// Addresses whose records name `node` as their machine, in order.
    #[must_use]
    pub fn addresses_of(&self, node: &str) -> BTreeSet<IpAddr> {
        self.held.get(node).cloned().unwrap_or_default()
    }

    /// Keys of the node records, also of peers, that have this WireGuard key.
    #[must_use]
    pub fn nodes_with_key(&self, key: &[u8; 32]) -> BTreeSet<Bytes> {
        let from = self.key_holders.range((*key, Bytes::new())..);
        let holders = from.take_while(|(held, _)| held == key);
        holders.map(|(_, record)| record.clone()).collect()
    }

    /// Names of the nodes with this underlay address, in order.
    #[must_use]
    pub fn nodes_at(&self, address: IpAddr) -> BTreeSet<String> {
        self.underlay.get(&address).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::keys::OWN_ADDRESSES_PREFIX;
    use crate::reader::MapReader;
    use crate::test_support::Lab;

    /// A step of the cluster: a node says hello, or an endpoint comes or goes.
    #[derive(Clone, Debug)]
    enum Step {
        Hello(u8, u8),
        Address(u8, Option<u8>),
        Gone(u8),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (0_u8..4, 0_u8..4).prop_map(|(node, ip)| Step::Hello(node, ip)),
            (0_u8..6, prop::option::of(0_u8..4)).prop_map(|(ip, node)| Step::Address(ip, node)),
            (0_u8..4).prop_map(Step::Gone),
        ]
    }

    proptest! {
        #[test]
        fn the_index_says_what_reading_all_records_says(steps in prop::collection::vec(step(), 1..40)) {
            let mut reader = MapReader::new();
            let mut index = ClusterIndex::new("c1");
            for step in steps {
                let (key, value) = match step {
                    Step::Hello(node, ip) => {
                        let mut lab = Lab::new();
                        lab.node(&format!("n{node}"), &format!("192.0.2.{ip}"));
                        let key = format!("cilium/state/nodes/v1/c1/n{node}");
                        let value = lab.reader.get(key.as_bytes()).unwrap().value;
                        let mut record = Node::decode(&value).unwrap();
                        record.wireguard_pub_key = format!("{ip}{}=", "A".repeat(42));
                        (key, Some(record.encode()))
                    }
                    Step::Address(ip, node) => {
                        let address: IpAddr = format!("10.1.0.{ip}").parse().unwrap();
                        let pair = |node: u8| IpIdentityPair {
                            extension: Some(clustermesh_api::records::IpExtension { outside_pod_cidr: false, node: format!("n{node}") }),
                            ..IpIdentityPair::new(address, 70_000, None)
                        };
                        (format!("{OWN_ADDRESSES_PREFIX}{address}"), node.map(|node| pair(node).encode()))
                    }
                    Step::Gone(node) => (format!("cilium/state/nodes/v1/c1/n{node}"), None),
                };
                index.apply(key.as_bytes(), value.as_deref());
                match value {
                    Some(value) => reader.put(key, value),
                    None => reader.delete(key.as_bytes()),
                }
            }
            for number in 0_u8..6 {
                let (node, address) = (format!("n{number}"), format!("192.0.2.{number}").parse().unwrap());
                prop_assert_eq!(index.addresses_of(&node), reader.addresses_of(&node));
                let mut key = [0; 32];
                // Digits are the base64 characters from 52 on.
                key[0] = (52 + number) << 2;
                prop_assert_eq!(index.nodes_with_key(&key), reader.nodes_with_key(&key));
                prop_assert_eq!(index.nodes_at(address), reader.nodes_at("c1", address));
            }
            index.advance(reader.revision());
            prop_assert_eq!(index, ClusterIndex::of("c1", &reader));
        }
    }
}
