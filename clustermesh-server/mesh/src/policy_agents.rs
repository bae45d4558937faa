//! A guard for network policies. Agents of an earlier release would ignore a new kind of policy, and let pass what it denies.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::Record;
use clustermesh_api::manifest::{Manifest, ManifestKind};

use crate::keys;
use crate::manifests::{ApplyError, object_name};
use crate::reader::Reader;

/// Part of the name of each kind of network policy.
const KINDS: &[u8] = b"NetworkPolicy";
/// Nodes that an error names.
const NODES_NAMED_MAX: usize = 10;

/// Refuses policies that some agents would ignore. `behind` has the levels of these agents by node, see
/// [`Manifest::policy_level`]. A policy that is in force already may change.
///
/// # Errors
/// One for each such policy.
pub fn check_agents(
    reader: &dyn Reader,
    manifests: &[Bytes],
    behind: &BTreeMap<String, u32>,
) -> Result<(), Vec<ApplyError>> {
    if behind.is_empty() {
        return Ok(());
    }
    let mut errors = Vec::new();
    // Most lists have other kinds only, which need not be read twice.
    let is_policy = |json: &&Bytes| json.windows(KINDS.len()).any(|part| part == KINDS);
    let policies = manifests.iter().filter(is_policy);
    // The plan refuses those that cannot be read.
    for manifest in policies.filter_map(|json| Manifest::from_json(json).ok()) {
        let needed = manifest.policy_level();
        if needed <= level_in_force(reader, &manifest) {
            continue;
        }
        let ignoring = behind.iter().filter(|(_, level)| **level < needed);
        let ignoring: Vec<&str> = ignoring.map(|(node, _)| node.as_str()).collect();
        if !ignoring.is_empty() {
            let name = &manifest.metadata().name;
            errors.push(ApplyError::OldAgents {
                object: object_name(manifest.kind(), manifest.namespace(), name),
                nodes: named(&ignoring),
            });
        }
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors)
    }
}

/// Highest level that the policies in force need.
#[must_use]
pub fn needed_level(reader: &dyn Reader) -> u32 {
    let kinds = [
        ManifestKind::ClusterNetworkPolicy,
        ManifestKind::CiliumPolicy,
    ];
    let stored = kinds
        .iter()
        .flat_map(|kind| reader.list(kind.prefix().as_bytes()));
    let levels = stored.map(|kv| level_of(&kv.key, &kv.value));
    levels.max().unwrap_or(0)
}

/// Level of the stored version of a policy; 0: there is none, or it is on trial.
fn level_in_force(reader: &dyn Reader, manifest: &Manifest) -> u32 {
    let stored = reader.get(&keys::bytes(&manifest.key()));
    stored.map_or(0, |kv| level_of(&kv.key, &kv.value))
}

fn level_of(key: &[u8], value: &[u8]) -> u32 {
    match Record::decode_pair(key, value) {
        Ok((_, Record::Manifest(stored))) => stored.into_manifest().policy_level(),
        _ => 0,
    }
}

fn named(nodes: &[&str]) -> String {
    let first: Vec<&str> = nodes.iter().take(NODES_NAMED_MAX).copied().collect();
    match nodes.len() - first.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more nodes", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_support::{Lab, workload};

    fn policy(name: &str, mode: &str, priority: u32) -> Bytes {
        let annotations = json!({"clustermesh.io/policy-mode": mode});
        json!({
            "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy",
            "metadata": {"name": name, "annotations": annotations},
            "spec": {"tier": "Admin", "priority": priority, "subject": {"namespaces": {}}}
        })
        .to_string()
        .into()
    }

    #[test]
    fn a_policy_waits_for_the_agents_that_would_ignore_it() {
        let mut lab = Lab::new();
        let behind = BTreeMap::from([("w1".to_owned(), 0), ("w2".to_owned(), 1)]);
        let check = |lab: &Lab, list: &[Bytes]| {
            check_agents(&lab.reader, list, &behind).map_err(|all| all[0].to_string())
        };
        let list = [workload("a", &[]), policy("guard", "enforce", 1)];
        let refusal = check(&lab, &list).unwrap_err();
        assert!(
            refusal.starts_with("ClusterNetworkPolicy guard: ") && refusal.contains("w1"),
            "{refusal}"
        );
        assert!(!refusal.contains("w2"), "its agent knows the kind");
        assert!(check_agents(&lab.reader, &list, &BTreeMap::new()).is_ok());
        // On trial it drops nothing anywhere.
        assert_eq!(check(&lab, &[policy("guard", "audit", 1)]), Ok(()));
        lab.apply(&[policy("guard", "audit", 1)]);
        assert_eq!(needed_level(&lab.reader), 0);
        assert!(check(&lab, &list).is_err());
        // If an older agent comes later, what is in force can still be mended.
        lab.apply(&list);
        assert_eq!(needed_level(&lab.reader), 1);
        assert_eq!(check(&lab, &[policy("guard", "enforce", 2)]), Ok(()));
    }
}
