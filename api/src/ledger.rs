//! A node's ledger: the identities, addresses and pod CIDRs that its cluster has allocated.
//!
//! A restored, emptied or rolled-back store forgets allocations that are still in use. Every node has seen them in its records,
//! so any one node can tell the store. The store then reserves each number for its owner.
//!
//! Such a store also forgets whom it has removed. Nodes and VMs therefore keep the receipts of removals, too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use prost::Message as _;

use crate::etcd::mvcc::KeyValue;
use crate::facts::LedgerReport;
use crate::keys::{EGRESS_POLICIES_PREFIX, HEARTBEAT_KEY, STORED_SERVICES_PREFIX};
use crate::manifest::{
    ManifestKind, StoredEgressGatewayPolicy, StoredLoadBalancerIp, StoredService,
};
use crate::records::Node;

/// Below it, each reserved number has its [`Owner::id`] in decimal. Nodes get these records, so they outlast a second restore.
pub const RESERVED_PREFIX: &str = "clustermesh.io/reserved/v1/";
/// Below it, each removal has the key `CLASS/RECEIPT`, with a sequence number as the value. A receipt tells nobody but the servers who was removed.
pub const REMOVED_PREFIX: &str = "clustermesh.io/removed/v1/";
/// The receipts that a store keeps of one class, the newest ones.
pub const RECEIPTS_PER_CLASS_MAX: usize = 2_048;
const IDENTITIES: &str = "cilium/state/identities/v1/id/";
const NODES: &str = "cilium/state/nodes/v1/";
const LOAD_BALANCERS: &str = ManifestKind::LoadBalancerIp.prefix();

/// Prefixes of all records that have [`allocations`].
pub const PREFIXES: [&str; 6] = [
    RESERVED_PREFIX,
    IDENTITIES,
    NODES,
    STORED_SERVICES_PREFIX,
    LOAD_BALANCERS,
    EGRESS_POLICIES_PREFIX,
];

/// Freed identities and VIPs that a ledger keeps. The kernel of an absent node may still have them.
const FREED_MAX: usize = 4_096;
/// Size of a report's allocations, which must fit one gRPC message.
const REPORT_BYTES_MAX: usize = 3 << 20;
/// Encoded size of an allocation without the text of its number.
const ALLOCATION_BYTES: usize = 13;

/// The object that has a number.
#[derive(Clone, Copy, Debug)]
pub enum Owner<'a> {
    /// Of an identity: its encoded labels.
    Labels(&'a str),
    /// Of a pod CIDR.
    Node(&'a str),
    /// Of a VIP: `NAMESPACE/NAME`.
    Service(&'a str),
    /// Of a LoadBalancer address: `NAMESPACE/NAME`.
    LoadBalancer(&'a str),
    /// Of an egress address: cluster and node.
    Gateway(&'a str, &'a str),
}

impl Owner<'_> {
    /// A hash that all releases compute alike: FNV-1a, 64 bits.
    #[must_use]
    pub fn id(self) -> u64 {
        let parts = match self {
            Self::Labels(labels) => ["labels", labels, ""],
            Self::Node(name) => ["node", name, ""],
            Self::Service(name) => ["service", name, ""],
            Self::LoadBalancer(name) => ["load-balancer", name, ""],
            Self::Gateway(cluster, node) => ["gateway", cluster, node],
        };
        let bytes = parts.into_iter().flat_map(|part| part.bytes().chain([0]));
        bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        })
    }
}

/// The numbers of a record as text, each with its [`Owner::id`]. `None` for other and unreadable records.
#[must_use]
pub fn allocations(key: &[u8], value: &[u8]) -> Option<Vec<(String, u64)>> {
    fn of(owner: Owner<'_>, numbers: impl IntoIterator<Item: ToString>) -> Vec<(String, u64)> {
        let numbers = numbers.into_iter();
        numbers.map(|one| (one.to_string(), owner.id())).collect()
    }
    let below = |prefix: &str| str::from_utf8(key.strip_prefix(prefix.as_bytes())?).ok();
    if let Some(number) = below(RESERVED_PREFIX) {
        let owner: u64 = str::from_utf8(value).ok()?.parse().ok()?;
        Some(vec![(number.to_owned(), owner)])
    } else if let Some(number) = below(IDENTITIES) {
        Some(of(Owner::Labels(str::from_utf8(value).ok()?), [number]))
    } else if below(NODES).is_some() {
        let node = Node::decode(value).ok()?;
        let cidrs = node.pod_cidrs().map(|cidr| cidr.0);
        Some(of(Owner::Node(&node.name), cidrs))
    } else if let Some(name) = below(STORED_SERVICES_PREFIX) {
        let status = StoredService::decode(value).ok()?.status;
        Some(of(Owner::Service(name), status.cluster_ips))
    } else if let Some(name) = below(LOAD_BALANCERS) {
        let status = StoredLoadBalancerIp::decode(value).ok()?.status;
        Some(of(Owner::LoadBalancer(name), status.addresses.into_keys()))
    } else {
        below(EGRESS_POLICIES_PREFIX)?;
        let status = StoredEgressGatewayPolicy::decode(value).ok()?.status;
        let mut all = Vec::new();
        for one in status.gateways {
            all.extend(of(Owner::Gateway(&one.cluster, &one.node), one.addresses));
        }
        Some(all)
    }
}

/// The receipt in a key below [`REMOVED_PREFIX`].
#[must_use]
pub fn receipt(key: &[u8]) -> Option<u64> {
    let path = str::from_utf8(key.strip_prefix(REMOVED_PREFIX.as_bytes())?).ok()?;
    u64::from_str_radix(path.split_once('/')?.1, 16).ok()
}

#[derive(Debug, Default)]
struct Records {
    receipts: BTreeSet<u64>,
    by_key: BTreeMap<Box<[u8]>, Vec<(String, u64)>>,
    heartbeat: Option<KeyValue>,
}

/// The allocations as of one revision, kept up to date from the agents' stream.
#[derive(Debug, Default)]
pub struct Ledger {
    store_id: u64,
    revision: i64,
    records: Records,
    /// Replaces `records` only when it is complete.
    listing: Option<Records>,
    freed: VecDeque<(String, u64)>,
}

impl Ledger {
    /// Reads what [`Self::encode`] wrote; `None` if it is damaged.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let report = LedgerReport::decode(bytes).ok()?;
        let mut records = Records {
            heartbeat: report.heartbeat,
            receipts: report.receipts.into_iter().collect(),
            ..Records::default()
        };
        let all = Vec::from_iter(report.allocations);
        records.by_key.insert(Box::default(), all);
        Some(Self {
            store_id: report.store_id,
            revision: report.revision,
            records,
            ..Self::default()
        })
    }

    /// The bytes for a state file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.report(true).encode_to_vec()
    }

    /// A full listing begins. It ends with the next [`Self::reach`].
    pub fn begin_listing(&mut self) {
        self.listing = Some(Records::default());
    }

    /// Takes a record of a listing or an event. Returns whether that changed an allocation or a receipt.
    pub fn take(&mut self, kv: &KeyValue, is_put: bool) -> bool {
        let records = self.listing.as_mut().unwrap_or(&mut self.records);
        let key = &kv.key[..];
        if key == HEARTBEAT_KEY.as_bytes() {
            // A clone would keep the whole message in memory.
            records.heartbeat = is_put.then(|| KeyValue {
                value: Bytes::copy_from_slice(&kv.value),
                mod_revision: kv.mod_revision,
                ..KeyValue::default()
            });
            return false;
        }
        if let Some(receipt) = receipt(key) {
            return match is_put {
                true => records.receipts.insert(receipt),
                false => records.receipts.remove(&receipt),
            };
        }
        let now = is_put.then(|| allocations(key, &kv.value)).flatten();
        if records.by_key.get(key) == now.as_ref() {
            return false;
        }
        let before = match now {
            Some(now) => records.by_key.insert(key.into(), now),
            None => records.by_key.remove(key),
        };
        let quarantined = [IDENTITIES, STORED_SERVICES_PREFIX];
        if quarantined.iter().any(|of| key.starts_with(of.as_bytes())) {
            self.freed.extend(before.into_iter().flatten());
            let surplus = self.freed.len().saturating_sub(FREED_MAX);
            self.freed.drain(..surplus);
        }
        true
    }

    /// The records are complete up to this revision.
    pub fn reach(&mut self, store_id: u64, revision: i64) {
        if let Some(listed) = self.listing.take() {
            self.records = listed;
        }
        self.store_id = store_id;
        self.revision = revision;
    }

    /// The report for a server, which asks for the allocations only if it has lost this revision.
    #[must_use]
    pub fn report(&self, has_allocations: bool) -> LedgerReport {
        let mut report = LedgerReport {
            store_id: self.store_id,
            revision: self.revision,
            heartbeat: self.records.heartbeat.clone(),
            has_allocations,
            allocations: BTreeMap::new(),
            receipts: self.records.receipts.iter().copied().collect(),
        };
        if !has_allocations {
            return report;
        }
        let mut live: Vec<&(String, u64)> = Vec::new();
        let mut reserved: Vec<&(String, u64)> = Vec::new();
        for (key, all) in &self.records.by_key {
            if key.is_empty() || key.starts_with(RESERVED_PREFIX.as_bytes()) {
                reserved.extend(all.iter());
            } else {
                live.extend(all.iter());
            }
        }
        // A number's present owner comes before its earlier ones.
        let earlier = reserved.into_iter().chain(self.freed.iter().rev());
        let mut bytes = 0;
        for (number, owner) in live.into_iter().chain(earlier) {
            if bytes < REPORT_BYTES_MAX && !report.allocations.contains_key(number) {
                bytes += number.len() + ALLOCATION_BYTES;
                report.allocations.insert(number.clone(), *owner);
            }
        }
        report
    }
}
