//! The settings in which a VM or connector follows its cluster.
//!
//! It is a three-way merge for each key. The base is what `join` wrote into the configuration file. A key that still has that
//! value follows the server, and an edited one wins. The file itself never changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The keys that follow the server. None names a program, a file or a user, so a server gains no control of the host by them.
pub const KEYS: [&str; 22] = [
    "dns.cluster_domain",
    "encryption.clusters",
    "encryption.control_ports",
    "encryption.keepalive_seconds",
    "encryption.mode",
    "encryption.nodes",
    "encryption.port",
    "encryption.rotate_hours",
    "encryption.strict",
    "encryption.strict_cidrs",
    "identity_check",
    "map_scale",
    "mtu",
    "node_probe_interval_ms",
    "path_probe_seconds",
    "policy_mode",
    "probe_interval_ms",
    "relay.servers",
    "remote_pods_max",
    "routing",
    "session_ttl_seconds",
    "tunnel_port",
];

/// Groups of keys that can stay behind while the others change, the most dispensable first.
const GROUPS: [&[&str]; 4] = [
    &["routing"],
    &["encryption.nodes"],
    &["encryption.strict", "encryption.strict_cidrs"],
    &["encryption.mode", "encryption.clusters", "relay.servers"],
];

const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);

/// The values of some of the [`KEYS`], each as TOML. A missing one has its default.
pub type Values = BTreeMap<String, String>;

/// The [`KEYS`] in a configuration file.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// Their values.
    pub values: Values,
    /// Those with a comment after their value. They count as edited, which pins a value that `join` wrote.
    pub commented: BTreeSet<&'static str>,
}

/// The state that a machine keeps on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Followed {
    /// As `join` wrote them.
    pub joined: Values,
    /// The server's, as far as the machine has taken them.
    pub taken: Values,
    /// The values before those, until an agent has started with the new ones.
    pub previous: Option<Values>,
    /// The last values with which the agent did not start, and its error.
    pub failed: Option<(Values, String)>,
    /// Failed starts in a row.
    pub failures: u32,
}

impl Followed {
    /// The state after `join`.
    #[must_use]
    pub fn joined(values: Values) -> Self {
        Self {
            taken: values.clone(),
            joined: values,
            ..Self::default()
        }
    }

    /// The state of a VM whose `join` left none, as up to release 0.2.0. In an edited file, only the values that the server still
    /// offers are known to be from `join`.
    #[must_use]
    pub fn inferred(file: &Written, is_edited: bool, offered: &Values) -> Self {
        let mut values = file.values.clone();
        values.retain(|key, value| !is_edited || offered.get(key) == Some(value));
        Self::joined(values)
    }

    /// The values in force.
    #[must_use]
    pub fn merge(&self, file: &Written) -> Values {
        mix(&self.taken, &file.values, |key| {
            file.commented.contains(key) || file.values.get(key) != self.joined.get(key)
        })
    }

    /// The states that the machine might take next. The first has all `offered` values, and later ones leave groups behind.
    pub fn steps_to(&self, offered: &Values) -> impl Iterator<Item = Self> {
        (0..1_u32 << GROUPS.len()).map(move |behind| {
            let stays = |key: &str| {
                let mut groups = GROUPS.iter().enumerate();
                groups.any(|(bit, keys)| behind & (1 << bit) != 0 && keys.contains(&key))
            };
            Self {
                joined: self.joined.clone(),
                taken: mix(offered, &self.taken, stays),
                ..Self::default()
            }
        })
    }

    /// The time for which an agent runs before it tries the failed values again. The cause may have been a passing one.
    #[must_use]
    pub fn retry_after(&self) -> Duration {
        RETRY_AFTER_MAX.min(Duration::from_secs(4_u64.saturating_pow(self.failures)))
    }

    /// The state after a failed start; `None` unless that was the first one with new values.
    #[must_use]
    pub fn reverted(self, error: String) -> Option<Self> {
        Some(Self {
            joined: self.joined,
            taken: self.previous?,
            previous: None,
            failures: self.failures.saturating_add(1),
            failed: Some((self.taken, error)),
        })
    }
}

fn mix(usual: &Values, other: &Values, takes_other: impl Fn(&str) -> bool) -> Values {
    let chosen = KEYS.into_iter().filter_map(|key| {
        let values = if takes_other(key) { other } else { usual };
        Some((key.to_owned(), values.get(key)?.clone()))
    });
    chosen.collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn values() -> impl Strategy<Value = Values> {
        let key = prop::sample::select(&KEYS[..]).prop_map(str::to_owned);
        prop::collection::btree_map(key, "[12]", 0..16)
    }

    fn written(values: Values) -> Written {
        Written {
            values,
            ..Written::default()
        }
    }

    proptest! {
        #[test]
        fn only_an_edited_key_stays_behind_the_server(
            joined in values(),
            offers in prop::collection::vec(values(), 1..4),
            edited in prop::sample::select(&KEYS[..]),
        ) {
            let (mut state, mut file) = (Followed::joined(joined.clone()), written(joined));
            file.values.insert(edited.to_owned(), "3".to_owned());
            for mut offered in offers {
                let next = state.steps_to(&offered).next().unwrap();
                state = next;
                offered.insert(edited.to_owned(), "3".to_owned());
                prop_assert_eq!(state.merge(&file), offered);
            }
        }

        #[test]
        fn an_upgraded_vm_keeps_what_may_be_an_edit(file in values().prop_map(written), offered in values()) {
            let merged = |is_edited| {
                let state = Followed::inferred(&file, is_edited, &offered);
                let next = state.steps_to(&offered).next().unwrap();
                next.merge(&file)
            };
            prop_assert_eq!(&merged(false), &offered);
            let mut both = offered.clone();
            both.extend(file.values.clone());
            prop_assert_eq!(merged(true), both);
        }
    }
}
