//! Finds the pod CIDRs to which no open connection can go on, because either cluster has mapped the other's pods anew.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;

use super::Model;
use super::sources::OWN;
use crate::health::reachability::NodeName;
use crate::records::NodeRecord;

/// Most withdrawn nodes never return. At this number all are forgotten.
const WITHDRAWN_MAX: usize = 16_384;

/// The IPv4 addresses by which this node's pods and those of a peer's node know each other.
#[derive(Debug)]
struct Addressing {
    cidrs: Vec<IpNetwork>,
    /// This node's pod CIDR there; `None` if the record has no mapping.
    own_alias: Option<IpNetwork>,
}

/// The peers' withdrawn nodes. A server withdraws them all before it lists them with other addresses.
#[derive(Debug, Default)]
pub struct Remaps(BTreeMap<NodeName, Addressing>);

impl Remaps {
    /// Takes the next snapshot, and returns the CIDRs as the cut connections know them.
    pub fn follow(&mut self, before: &Model, model: &Model) -> BTreeSet<IpNetwork> {
        let mut cut = BTreeSet::new();
        // A connector's own network may have the same addresses.
        if model.is_connector() {
            return cut;
        }
        if self.0.len() >= WITHDRAWN_MAX {
            self.0.clear();
        }
        let changed = model.nodes.by_name.changed_since(&before.nodes.by_name);
        for key in changed.into_iter().filter(|key| key.0 != OWN) {
            let [old, new] = [before, model].map(|snapshot| {
                let record = &snapshot.nodes.by_name.get(key)?.record;
                Some((
                    NodeName::new(snapshot.sources.name(key.0), &key.1),
                    snapshot.addressing(record),
                ))
            });
            self.0.extend(old);
            if let Some((name, new)) = new
                && let Some(old) = self.0.remove(&name)
                && old.own_alias.or(new.own_alias).is_some()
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
        let mapped = record.mapping.as_ref().zip(self.nodes.own_pod_cidr);
        Addressing {
            cidrs: record
                .pod_cidrs
                .iter()
                .copied()
                .filter(IpNetwork::is_ipv4)
                .collect(),
            own_alias: mapped.map(|(mapping, own)| mapping.reader.network(own)),
        }
    }
}
