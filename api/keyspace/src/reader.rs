//! Read access of planners to one revision of the keyspace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use clustermesh_api::keys::Kind;
use clustermesh_api::records::{AddressType, IpIdentityPair, Node};

use crate::block_index::{BlockIndex, POD_CIDRS};
use crate::identity_usage::{self, IdentityUsage};
use crate::keys::{ALL_NODES_PREFIXES, OWN_ADDRESSES_PREFIX, own_address};

/// One key of the keyspace with the revision of its last change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kv {
    /// Full key.
    pub key: Bytes,
    /// Stored value.
    pub value: Bytes,
    /// Revision of the last put of this key.
    pub mod_revision: i64,
}

/// Read access to the keyspace at one revision.
///
/// All calls on one value must answer from the same revision, because planners use it in their compares.
pub trait Reader {
    /// The revision that is read.
    fn revision(&self) -> i64;

    /// The key, if it exists.
    fn get(&self, key: &[u8]) -> Option<Kv>;

    /// Calls `visit` for each key that starts with `prefix`, in key order, until it breaks.
    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(Kv) -> ControlFlow<()>);

    /// All keys that start with `prefix`, in key order.
    fn list(&self, prefix: &[u8]) -> Vec<Kv> {
        let mut found = Vec::new();
        self.scan(prefix, &mut |kv| {
            found.push(kv);
            ControlFlow::Continue(())
        });
        found
    }

    /// The use of identities, without [`Reader::uncommitted`] writes. An index saves reading all records.
    fn identity_usage(&self) -> Arc<IdentityUsage> {
        let mut usage = IdentityUsage::default();
        for prefix in identity_usage::PREFIXES {
            self.scan(prefix.as_bytes(), &mut |kv| {
                usage.apply(&kv.key, Some(&kv.value));
                ControlFlow::Continue(())
            });
        }
        Arc::new(usage)
    }

    /// The pod CIDRs that are given out, without [`Reader::uncommitted`] writes. An index saves reading all records.
    fn blocks(&self) -> Arc<BlockIndex> {
        let mut index = BlockIndex::default();
        for kv in self.list(POD_CIDRS.as_bytes()) {
            index.apply(&kv.key, Some(&kv.value));
        }
        Arc::new(index)
    }

    /// Calls `visit` with each key and value that plans of the same transaction put below `prefix`.
    fn uncommitted(&self, _prefix: &[u8], _visit: &mut dyn FnMut(&[u8], &[u8])) {}

    /// Addresses whose records name `node` as their machine, in order. There may be some others. An index saves reading
    /// all records.
    fn addresses_of(&self, node: &str) -> BTreeSet<IpAddr> {
        scan_addresses_of(self, node)
    }

    /// Names of the nodes of `cluster` with this underlay address, in order. There may be some others. An index saves
    /// reading all records.
    fn nodes_at(&self, cluster: &str, address: IpAddr) -> BTreeSet<String> {
        scan_nodes_at(self, cluster, address)
    }

    /// Keys of the node records, also of peers, that have this WireGuard key. There may be some others. An index saves reading
    /// all records.
    fn nodes_with_key(&self, key: &[u8; 32]) -> BTreeSet<Bytes> {
        let has_key = |node: Node| node.wireguard_keys().any(|held| held == *key);
        let all = ALL_NODES_PREFIXES
            .iter()
            .flat_map(|prefix| self.list(prefix.as_bytes()));
        all.filter(|kv| Node::decode(&kv.value).is_ok_and(has_key))
            .map(|kv| kv.key)
            .collect()
    }
}

/// [`Reader::addresses_of`] without an index: reads all address records.
fn scan_addresses_of<V: Reader + ?Sized>(reader: &V, node: &str) -> BTreeSet<IpAddr> {
    let mut found = BTreeSet::new();
    reader.scan(OWN_ADDRESSES_PREFIX.as_bytes(), &mut |kv| {
        if let Ok(pair) = IpIdentityPair::decode(&kv.value)
            && pair.node() == Some(node)
            && let Some(address) = own_address(&kv.key)
        {
            found.insert(address);
        }
        ControlFlow::Continue(())
    });
    found
}

/// [`Reader::nodes_at`] without an index: reads all node records.
fn scan_nodes_at<V: Reader + ?Sized>(
    reader: &V,
    cluster: &str,
    address: IpAddr,
) -> BTreeSet<String> {
    let prefix = Kind::Nodes.state_prefix(cluster);
    let mut found = BTreeSet::new();
    reader.scan(prefix.as_bytes(), &mut |kv| {
        if let Ok(node) = Node::decode(&kv.value)
            && node
                .addresses_of(&AddressType::InternalIP)
                .any(|other| other == address)
        {
            let name = String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned();
            found.insert(name);
        }
        ControlFlow::Continue(())
    });
    found
}

impl<V: Reader + ?Sized> Reader for &V {
    fn revision(&self) -> i64 {
        (**self).revision()
    }

    fn get(&self, key: &[u8]) -> Option<Kv> {
        (**self).get(key)
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(Kv) -> ControlFlow<()>) {
        (**self).scan(prefix, visit);
    }

    fn identity_usage(&self) -> Arc<IdentityUsage> {
        (**self).identity_usage()
    }

    fn blocks(&self) -> Arc<BlockIndex> {
        (**self).blocks()
    }

    fn uncommitted(&self, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8])) {
        (**self).uncommitted(prefix, visit);
    }

    fn addresses_of(&self, node: &str) -> BTreeSet<IpAddr> {
        (**self).addresses_of(node)
    }

    fn nodes_at(&self, cluster: &str, address: IpAddr) -> BTreeSet<String> {
        (**self).nodes_at(cluster, address)
    }

    fn nodes_with_key(&self, key: &[u8; 32]) -> BTreeSet<Bytes> {
        (**self).nodes_with_key(key)
    }
}

/// A keyspace in a `BTreeMap`, without history: for tests and for dry runs.
#[derive(Clone, Debug, Default)]
pub struct MapReader {
    revision: i64,
    entries: BTreeMap<Bytes, (Bytes, i64)>,
    identities: Arc<IdentityUsage>,
}

impl MapReader {
    /// An empty keyspace at revision 1, as etcd starts.
    #[must_use]
    pub fn new() -> Self {
        Self {
            revision: 1,
            ..Self::default()
        }
    }

    /// Stores one key at a new revision.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.apply([(key.into(), Some(value.into()))]);
    }

    /// Removes one key at a new revision, if it exists.
    pub fn delete(&mut self, key: &[u8]) {
        self.apply([(Bytes::copy_from_slice(key), None)]);
    }

    /// Applies writes as one revision, as a transaction does.
    pub fn apply(&mut self, writes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) {
        let revision = self.revision + 1;
        for (key, value) in writes {
            Arc::make_mut(&mut self.identities).apply(&key, value.as_deref());
            let changed = match value {
                Some(value) => {
                    self.entries.insert(key, (value, revision));
                    true
                }
                None => self.entries.remove(&key).is_some(),
            };
            if changed {
                self.revision = revision;
            }
        }
    }
}

impl Reader for MapReader {
    fn identity_usage(&self) -> Arc<IdentityUsage> {
        Arc::clone(&self.identities)
    }

    fn revision(&self) -> i64 {
        self.revision
    }

    fn get(&self, key: &[u8]) -> Option<Kv> {
        let (key, (value, mod_revision)) = self.entries.get_key_value(key)?;
        Some(Kv {
            key: key.clone(),
            value: value.clone(),
            mod_revision: *mod_revision,
        })
    }

    fn scan(&self, prefix: &[u8], visit: &mut dyn FnMut(Kv) -> ControlFlow<()>) {
        let from = Bytes::copy_from_slice(prefix);
        for (key, (value, mod_revision)) in self.entries.range(from..) {
            if !key.starts_with(prefix) {
                return;
            }
            let kv = Kv {
                key: key.clone(),
                value: value.clone(),
                mod_revision: *mod_revision,
            };
            if visit(kv).is_break() {
                return;
            }
        }
    }
}
