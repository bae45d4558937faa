//! A guard for network policies. Agents of an earlier release would ignore a new kind of policy, and let pass what it denies.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::Record;
use clustermesh_api::keys::{RecordKey, SESSIONS_PREFIX};
use clustermesh_api::manifest::{Capabilities, Capability, MTLS_LABEL, Manifest, ManifestKind};

use crate::keys;
use crate::manifests::{ApplyError, object_name};
use crate::reader::{Kv, Reader};
use crate::sessions::is_connected;
use crate::settings::ClusterSettings;

/// Nodes that an error names.
const NODES_NAMED_MAX: usize = 10;

/// Refuses policies that some agents would ignore. `behind` has the capabilities that these agents lack, by node. A policy that is
/// in force already may change, unless it needs more afterwards.
///
/// # Errors
/// One for each such policy.
pub fn check_agents(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    manifests: &[Bytes],
    behind: &BTreeMap<String, Capabilities>,
) -> Result<(), Vec<ApplyError>> {
    if behind.is_empty() {
        return Ok(());
    }
    let mut errors = Vec::new();
    // Most lists have other kinds only, which need not be read twice.
    let kinds = guarded().flat_map(|kind| kind.descriptor().kinds);
    let names: Vec<&[u8]> = kinds.map(|kind| kind.name.as_bytes()).collect();
    let is_guarded = |json: &&Bytes| {
        names
            .iter()
            .any(|name| json.windows(name.len()).any(|part| part == *name))
    };
    let guarded = manifests.iter().filter(is_guarded);
    // The plan refuses those that cannot be read.
    for manifest in guarded.filter_map(|json| Manifest::from_json(json).ok()) {
        let in_force = reader.get(&keys::bytes(&manifest.key()));
        let before = in_force.as_ref().and_then(read);
        let before = before.map(|before| needs_with(settings, &before));
        let needed = &needs_with(settings, &manifest) - &before.unwrap_or_default();
        // One old agent must not stop the new pods of all other nodes.
        let concerns = |node: &String| match &manifest {
            Manifest::Workload(workload) => {
                workload.spec.node.as_ref().is_none_or(|only| only == node)
            }
            Manifest::Drill(drill) => drill.spec.nodes.contains(node),
            _ => true,
        };
        let ignoring = behind
            .iter()
            .filter(|(node, missing)| concerns(node) && !missing.is_disjoint(&needed));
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

/// Refuses a Service that becomes `podsOnly` while a node is on record as connected, and its agent has not reported.
///
/// A server that has just started knows no agents, and the controller applies these Services unasked. On a node with an
/// older agent, pods under policies would lose the API server. `missing` returns what a node's agent lacks, if it has reported.
///
/// # Errors
/// One for each such Service.
pub fn check_reports(
    reader: &dyn Reader,
    manifests: &[Bytes],
    missing: impl Fn(&str) -> Option<Capabilities>,
) -> Result<(), Vec<ApplyError>> {
    const FIELD: &[u8] = b"podsOnly";
    let has_field = |json: &&Bytes| json.windows(FIELD.len()).any(|part| part == FIELD);
    let manifests = manifests.iter().filter(has_field);
    let mut ignoring: BTreeMap<Capabilities, Option<String>> = BTreeMap::new();
    let mut errors = Vec::new();
    for manifest in manifests.filter_map(|json| Manifest::from_json(json).ok()) {
        let in_force = reader.get(&keys::bytes(&manifest.key()));
        let before = in_force.as_ref().and_then(read);
        let needed = &manifest.needs() - &before.map(|of| of.needs()).unwrap_or_default();
        if needed.is_empty() || !matches!(manifest, Manifest::Service(_)) {
            continue;
        }
        let node = ignoring.entry(needed).or_insert_with_key(|needed| {
            let may_ignore = |node: &str| {
                missing(node).is_none_or(|of| !of.is_disjoint(needed)) && is_connected(reader, node)
            };
            let sessions = reader.list(SESSIONS_PREFIX.as_bytes());
            sessions
                .iter()
                .find_map(|kv| match RecordKey::parse(&kv.key) {
                    Ok(RecordKey::Session { node }) if may_ignore(&node) => Some(node),
                    _ => None,
                })
        });
        errors.extend(node.clone().map(|node| ApplyError::Unreported {
            object: object_name(
                manifest.kind(),
                manifest.namespace(),
                &manifest.metadata().name,
            ),
            node,
        }));
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors)
    }
}

/// The capabilities that the stored manifests need.
#[must_use]
pub fn needed(reader: &dyn Reader, settings: &ClusterSettings) -> Capabilities {
    // A drill needs nothing of the nodes that it does not name.
    let kinds = guarded().filter(|kind| **kind != ManifestKind::Drill);
    let stored = kinds.flat_map(|kind| {
        // Workloads are many, and only those with this label need anything.
        let label = MTLS_LABEL.as_bytes();
        let may_need = move |kv: &Kv| {
            *kind != ManifestKind::Workload || kv.value.windows(label.len()).any(|of| of == label)
        };
        let all = reader.list(kind.prefix().as_bytes());
        all.into_iter().filter(may_need)
    });
    let stored = stored.filter_map(|kv| read(&kv));
    stored.flat_map(|of| needs_with(settings, &of)).collect()
}

fn guarded() -> impl Iterator<Item = &'static ManifestKind> {
    ManifestKind::ALL
        .iter()
        .filter(|kind| !kind.descriptor().capabilities.is_empty())
}

fn read(stored: &Kv) -> Option<Manifest> {
    match Record::decode_pair(&stored.key, &stored.value) {
        Ok((_, Record::Manifest(stored))) => Some(stored.into_manifest()),
        _ => None,
    }
}

/// The capabilities that a manifest needs in a cluster with these settings.
fn needs_with(settings: &ClusterSettings, manifest: &Manifest) -> Capabilities {
    let is_policy = matches!(
        manifest,
        Manifest::NetworkPolicy(_) | Manifest::CiliumPolicy(_) | Manifest::ClusterNetworkPolicy(_)
    );
    let mut needs = manifest.needs();
    if is_policy && settings.policy_default_local_cluster && !manifest.metadata().is_audited() {
        needs.insert(Capability::LOCAL_CLUSTER);
    }
    needs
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
    use clustermesh_api::records::SessionState;
    use serde_json::json;

    use super::*;
    use crate::claims::plan_session;
    use crate::settings::example;
    use crate::test_support::{Lab, commit, service, with, workload};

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
    fn a_service_for_pods_only_waits_for_the_reports_of_connected_nodes() {
        let mut lab = Lab::new();
        let plain = service("cart", &[("app", "cart")], &[]);
        let for_pods = with(&plain, "/spec/podsOnly", true.into());
        let set = |lab: &mut Lab, state| {
            let plan = plan_session(&lab.reader, "w1", state, "run", 15, 0);
            commit(&mut lab.reader, plan);
        };
        let passes = |lab: &Lab, json: &Bytes, missing: Option<Capabilities>| {
            check_reports(&lab.reader, std::slice::from_ref(json), |_| missing.clone()).is_ok()
        };
        set(&mut lab, SessionState::Connected);
        assert!(passes(&lab, &plain, None) && !passes(&lab, &for_pods, None));
        assert!(!passes(&lab, &for_pods, Some(Capability::all())));
        assert!(passes(&lab, &for_pods, Some(Capabilities::new())));
        // A node that is down holds nothing up, and backends of a stored Service can always change.
        set(&mut lab, SessionState::Stale);
        assert!(passes(&lab, &for_pods, None));
        lab.apply(std::slice::from_ref(&for_pods));
        set(&mut lab, SessionState::Connected);
        assert!(passes(&lab, &for_pods, None));
    }

    #[test]
    fn a_workload_with_mtls_waits_only_for_the_agent_of_its_node() {
        let mut lab = Lab::new();
        let behind = BTreeMap::from([("w1".to_owned(), Capability::all())]);
        let strict = workload("a", &[(MTLS_LABEL, "strict")]);
        let on = |node: &str| with(&strict, "/spec/node", node.into());
        let passes = |json: Bytes| check_agents(&lab.reader, &example(), &[json], &behind).is_ok();
        assert!(passes(on("w2")) && !passes(on("w1")) && !passes(strict.clone()));
        lab.apply(std::slice::from_ref(&strict));
        assert_eq!(needed(&lab.reader, &example()).len(), 1);
    }

    #[test]
    fn a_policy_waits_for_the_agents_that_would_ignore_it() {
        let mut lab = Lab::new();
        let tiers = Capabilities::from([Capability::POLICY_TIERS]);
        let behind = BTreeMap::from([
            ("w1".to_owned(), Capability::all()),
            ("w2".to_owned(), &Capability::all() - &tiers),
        ]);
        let check = |lab: &Lab, list: &[Bytes]| {
            check_agents(&lab.reader, &example(), list, &behind).map_err(|all| all[0].to_string())
        };
        let list = [workload("a", &[]), policy("guard", "enforce", 1)];
        let refusal = check(&lab, &list).unwrap_err();
        assert!(
            refusal.starts_with("ClusterNetworkPolicy guard: ") && refusal.contains("w1"),
            "{refusal}"
        );
        assert!(!refusal.contains("w2"), "its agent knows the kind");
        assert!(check_agents(&lab.reader, &example(), &list, &BTreeMap::new()).is_ok());
        // On trial it drops nothing anywhere.
        assert_eq!(check(&lab, &[policy("guard", "audit", 1)]), Ok(()));
        lab.apply(&[policy("guard", "audit", 1)]);
        assert_eq!(needed(&lab.reader, &example()), Capabilities::new());
        assert!(check(&lab, &list).is_err());
        // If an older agent comes later, what is in force can still be mended.
        lab.apply(&list);
        assert_eq!(needed(&lab.reader, &example()), tiers);
        assert_eq!(check(&lab, &[policy("guard", "enforce", 2)]), Ok(()));
        // The agent of w2 would let the pods of all clusters in.
        let local = ClusterSettings {
            policy_default_local_cluster: true,
            ..example()
        };
        assert!(needed(&lab.reader, &local).contains(&Capability::LOCAL_CLUSTER));
        let new = [policy("other", "enforce", 1)];
        let errors = check_agents(&lab.reader, &local, &new, &behind).unwrap_err();
        assert!(errors[0].to_string().contains("w2"));
    }
}
