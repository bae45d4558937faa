//! Finds the pod CIDRs to which no open connection can go on, because either cluster has mapped the other's pods anew.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;

use super::Model;
use super::sources::OWN;
use crate::health::reachability::NodeName;
use crate::records::NodeRecord;

/// Most withdrawn nodes never return. Beyond this number, those that left first are forgotten.
pub const WITHDRAWN_MAX: usize = 16_384;

/// The IPv4 addresses by which this node's pods and those of a peer's node know each other.
#[derive(Debug)]
struct Addressing {
    cidrs: Vec<IpNetwork>,
    /// This node's pod CIDR there; `None` if this node has none, or a mapped record does not say it.
    own_alias: Option<IpNetwork>,
    has_mapping: bool,
}

/// The peers' withdrawn nodes. A server withdraws them all before it lists them with other addresses.
#[derive(Debug, Default)]
pub struct Remaps {
    /// Each with the value of `changes` at its withdrawal.
    withdrawn: BTreeMap<NodeName, (u64, Addressing)>,
    changes: u64,
}

impl Remaps {
    /// Keeps the withdrawn nodes within `limit`, and returns how many it has forgotten. No connection is reset when those return.
    pub fn forget_beyond(&mut self, limit: usize) -> usize {
        let count = self.withdrawn.len();
        if count <= limit {
            return 0;
        }
        let mut ages = Vec::from_iter(self.withdrawn.values().map(|(change, _)| *change));
        ages.sort_unstable();
        // A quarter more goes, so that not each further withdrawal costs this pass.
        let last_forgotten = ages.get(count - limit + limit / 4 - 1).copied();
        self.withdrawn
            .retain(|_, (change, _)| Some(*change) > last_forgotten);
        count - self.withdrawn.len()
    }

    /// Takes the next snapshot, and returns the CIDRs as the cut connections know them.
    pub fn follow(&mut self, before: &Model, model: &Model) -> BTreeSet<IpNetwork> {
        let mut cut = BTreeSet::new();
        let changed = model.nodes.by_name.changed_since(&before.nodes.by_name);
        for key in changed.into_iter().filter(|key| key.0 != OWN) {
            let [old, new] = [before, model].map(|snapshot| {
                let record = &snapshot.nodes.by_name.get(key)?.record;
                Some((
                    NodeName::new(snapshot.sources.name(key.0), &key.1),
                    snapshot.addressing(record),
                ))
            });
            self.changes += 1;
            if let Some((name, old)) = old {
                self.withdrawn.insert(name, (self.changes, old));
            }
            if let Some((name, new)) = new
                && let Some((_, old)) = self.withdrawn.remove(&name)
                && (old.has_mapping || new.has_mapping)
            {
                let aliases = old.own_alias.zip(new.own_alias);
                cut.extend(old.cidrs.into_iter().filter(|cidr| {
                    if new.cidrs.contains(cidr) {
                        aliases.is_some_and(|(then, now)| then != now)
                    } else {
                        // Another node may have got it meanwhile.
                        model.has_no_node(cidr.ip())
                    }
                }));
            }
        }
        cut
    }
}

impl Model {
    fn addressing(&self, record: &NodeRecord) -> Addressing {
        let own_alias = self
            .nodes
            .own_pod_cidr
            .and_then(|own| match &record.mapping {
                Some(mapping) => Some(mapping.reader.network(own)),
                None => (!record.has_stand_ins).then_some(own),
            });
        Addressing {
            cidrs: record
                .pod_cidrs
                .iter()
                .copied()
                .filter(IpNetwork::is_ipv4)
                .collect(),
            own_alias,
            has_mapping: record.mapping.is_some(),
        }
    }
}
