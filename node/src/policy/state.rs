//! Policies in the state directory, for a start without the server.

use std::sync::Arc;

use clustermesh_api::manifest::{CiliumRule, ClusterNetworkPolicySpec, NetworkPolicySpec};
use clustermesh_node_core::policy::{CiliumRules, PolicyName, PolicyRecords};
use serde::{Deserialize, Serialize};

use crate::base::state::{StateError, StateFiles};

const POLICIES_FILE: &str = "policies.json";
pub(super) const CILIUM_POLICIES_FILE: &str = "cilium-policies.json";
const TIER_POLICIES_FILE: &str = "tier-policies.json";
/// Addresses of the FQDNs that policies allow.
pub const POLICY_NAMES_FILE: &str = "policy-names.json";
/// Addresses of all other names, from the last orderly stop.
pub(super) const OTHER_NAMES_FILE: &str = "other-names.json";
/// The rules for redirected queries. They name identities, which the stored policies do not.
pub(super) const DNS_RULES_FILE: &str = "dns-rules.json";
pub(super) const FILES: [&str; 6] = [
    DNS_RULES_FILE,
    POLICIES_FILE,
    CILIUM_POLICIES_FILE,
    TIER_POLICIES_FILE,
    POLICY_NAMES_FILE,
    OTHER_NAMES_FILE,
];

/// A network policy as ADD needs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredPolicy {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Its contents.
    pub spec: NetworkPolicySpec,
}

/// A policy of Cilium's kinds as ADD needs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredCiliumPolicy {
    /// Namespace; empty if the policy applies to all.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Its contents.
    pub rules: Vec<CiliumRule>,
}

/// A policy in a tier as ADD needs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredTierPolicy {
    /// Name.
    pub name: String,
    /// Its contents.
    pub spec: ClusterNetworkPolicySpec,
}

/// Reads the policies of an earlier run.
pub(super) fn load(files: &StateFiles) -> Result<PolicyRecords, StateError> {
    let name = |namespace: String, name: String| PolicyName {
        namespace: namespace.into(),
        name: name.into(),
    };
    let policies: Vec<StoredPolicy> = files.read_rules(POLICIES_FILE)?;
    let policies = policies
        .into_iter()
        .map(|of| (name(of.namespace, of.name), Arc::new(of.spec)));
    let cilium: Vec<StoredCiliumPolicy> = files.read_rules(CILIUM_POLICIES_FILE)?;
    let cilium = cilium
        .into_iter()
        .map(|of| (name(of.namespace, of.name), CiliumRules::from(of.rules)));
    let tiers: Vec<StoredTierPolicy> = files.read_rules(TIER_POLICIES_FILE)?;
    let tiers = tiers
        .into_iter()
        .map(|of| (name(String::new(), of.name), Arc::new(of.spec)));
    Ok(PolicyRecords {
        policies: policies.collect(),
        cilium: cilium.collect(),
        tiers: tiers.collect(),
        ..PolicyRecords::default()
    })
}

/// Writes the kinds of policies that have changed since they were `stored`.
pub(super) fn store(files: &StateFiles, stored: &mut PolicyRecords, records: &PolicyRecords) {
    if stored.policies != records.policies {
        let list = records.policies.iter().map(|(name, spec)| StoredPolicy {
            namespace: name.namespace.to_string(),
            name: name.name.to_string(),
            spec: NetworkPolicySpec::clone(spec),
        });
        files.write_behind(POLICIES_FILE, list.collect::<Vec<_>>());
    }
    if stored.cilium != records.cilium {
        let list = records.cilium.iter();
        let list = list.map(|(name, rules)| StoredCiliumPolicy {
            namespace: name.namespace.to_string(),
            name: name.name.to_string(),
            rules: rules.to_vec(),
        });
        files.write_behind(CILIUM_POLICIES_FILE, list.collect::<Vec<_>>());
    }
    if stored.tiers != records.tiers {
        let list = records.tiers.iter().map(|(name, spec)| StoredTierPolicy {
            name: name.name.to_string(),
            spec: ClusterNetworkPolicySpec::clone(spec),
        });
        files.write_behind(TIER_POLICIES_FILE, list.collect::<Vec<_>>());
    }
    // Also if they are equal: shared ones take no memory, and compare at once.
    stored.policies.clone_from(&records.policies);
    stored.cilium.clone_from(&records.cilium);
    stored.tiers.clone_from(&records.tiers);
}
