//! The agent's knowledge of paths, and which connections it outdates.
//!
//! A node that was dead before a connect began is tried all the same. The agent has then listed its backend for want of others, and its
//! probes may be wrong.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

/// The agent's findings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// The addresses of dead nodes and of their pods.
    pub dead: BTreeSet<IpNetwork>,
    /// The backends there whose Services keep their connections beyond the default time. Requests wait for them, too.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub spared: BTreeSet<IpAddr>,
    /// Changes when new connections of pods take other egress gateways.
    pub egress_digest: u64,
}

/// The changes of [`Health`], numbered by *epochs*. Connections and requests remember the epoch in which they began.
#[derive(Clone, Debug, Default)]
pub struct Losses {
    epoch: u64,
    died: BTreeMap<IpNetwork, u64>,
    /// The prefix lengths in `died`.
    lengths: BTreeSet<u8>,
    spared: BTreeSet<IpAddr>,
    egress_digest: u64,
    rerouted: u64,
}

fn range_of(address: IpAddr, length: u8) -> Option<IpNetwork> {
    IpNetwork::new(IpNetwork::new(address, length).ok()?.network(), length).ok()
}

impl Losses {
    /// The present epoch.
    #[must_use]
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The next epoch.
    #[must_use]
    pub fn after(&self, health: &Health) -> Self {
        let epoch = self.epoch + 1;
        let dead = health
            .dead
            .iter()
            .filter_map(|of| range_of(of.ip(), of.prefix()));
        let died = |range: IpNetwork| (range, self.died.get(&range).copied().unwrap_or(epoch));
        let is_rerouted = health.egress_digest != self.egress_digest;
        Self {
            epoch,
            died: dead.map(died).collect(),
            lengths: health.dead.iter().map(IpNetwork::prefix).collect(),
            spared: health.spared.clone(),
            egress_digest: health.egress_digest,
            rerouted: if is_rerouted { epoch } else { self.rerouted },
        }
    }

    /// Whether the node of an address has died after that epoch.
    #[must_use]
    pub fn is_lost(&self, address: IpAddr, since: u64) -> bool {
        let died = |length: &u8| self.died.get(&range_of(address, *length)?);
        self.epoch > since && self.lengths.iter().filter_map(died).any(|at| *at > since)
    }

    /// Whether the node of an address is dead now.
    #[must_use]
    pub fn is_dead(&self, address: IpAddr) -> bool {
        self.is_lost(address, 0)
    }

    /// See [`Health::spared`].
    #[must_use]
    pub fn is_spared(&self, backend: IpAddr) -> bool {
        self.spared.contains(&backend)
    }

    /// Whether egress gateways have changed after that epoch.
    #[must_use]
    pub const fn is_rerouted(&self, since: u64) -> bool {
        self.rerouted > since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_outdates_only_what_began_before_it() {
        let health = |dead: &[&str], egress_digest| Health {
            dead: dead.iter().map(|range| range.parse().unwrap()).collect(),
            egress_digest,
            ..Health::default()
        };
        let [a, b] = [1, 2].map(|node| IpAddr::from([10, 0, node, 7]));
        let first = Losses::default().after(&health(&["10.0.1.0/24"], 0));
        assert!(first.is_lost(a, 0) && !first.is_lost(b, 0) && !first.is_rerouted(0));
        let second = first.after(&health(&["10.0.1.0/24", "10.0.2.0/24"], 9));
        assert!(second.is_lost(a, 0) && !second.is_lost(a, 1) && second.is_lost(b, 1));
        let third = second.after(&health(&[], 9));
        assert!(!third.is_lost(b, 1) && third.is_rerouted(1) && !third.is_rerouted(2));
    }
}
