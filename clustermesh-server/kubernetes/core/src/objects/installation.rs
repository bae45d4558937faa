//! Keeps a cluster's policies from cutting its running pods off while the chart is installed behind another CNI plugin.
//!
//! A pod gets its identity only when its node's agent adopts it. Until then it counts as `world`, so the nodes whose agents come first
//! would drop its packets. For that time, one more policy admits those addresses of the pod ranges that belong to no known pod.

use std::collections::BTreeMap;

use bytes::Bytes;
use clustermesh_api::manifest::{KIND_CILIUM_CLUSTERWIDE_POLICY, KIND_NODE, Manifest};
use ipnetwork::IpNetwork;
use serde_json::json;

use super::{Key, Objects};
use crate::custom;
use crate::translate::{self, LeftOut};

const POLICY: &str = "clustermesh-installation";

/// An installation that has not ended.
#[derive(Debug)]
pub(super) struct Installation {
    pod_ranges: Vec<IpNetwork>,
    /// The last comparison with the store found an agent on every node that has pods.
    has_all_agents: bool,
}

fn key() -> Key {
    Key::new(
        KIND_CILIUM_CLUSTERWIDE_POLICY,
        &(String::new(), POLICY.to_owned()),
    )
}

/// Puts the policy of the installation before those that would drop the packets that it admits.
pub(super) fn order(manifests: &mut [(Key, Bytes)]) {
    let first = key();
    manifests.sort_by_key(|(key, _)| *key != first);
}

impl Objects {
    /// Pods with addresses in these ranges may be running, and may not be adopted yet.
    pub fn begin_installation(&mut self, pod_ranges: Vec<IpNetwork>) {
        self.installation = Some(Installation {
            pod_ranges,
            has_all_agents: false,
        });
    }

    /// Whether unadopted pods are still admitted.
    #[must_use]
    pub fn is_installing(&self) -> bool {
        self.installation.is_some()
    }

    /// Some nodes never get an agent, so the controller also calls this after a time limit.
    pub fn end_installation(&mut self) {
        if self.installation.take().is_some() {
            self.changed.insert(key());
        }
    }

    /// An agent adopts its pods only after it has registered, so the installation ends one comparison later.
    pub(super) fn review_installation(&mut self, stored: &BTreeMap<Key, Bytes>) {
        let Some(installation) = &mut self.installation else {
            return;
        };
        let has_agent = |node: &String| {
            stored.contains_key(&Key::new(KIND_NODE, &(String::new(), node.clone())))
        };
        let has_all = self
            .pods
            .values()
            .filter_map(|pod| pod.spec.node.as_ref())
            .all(has_agent);
        if std::mem::replace(&mut installation.has_all_agents, has_all) && has_all {
            self.installation = None;
        }
        self.changed.insert(key());
    }

    /// The policy of the installation, if `wanted` is its key and the cluster has a policy that could drop something.
    pub(super) fn installation_policy(&self, wanted: &Key) -> Option<Result<Manifest, LeftOut>> {
        let ranges = &self.installation.as_ref()?.pod_ranges;
        if *wanted != key() || (self.policies.is_empty() && self.custom.is_empty()) {
            return None;
        }
        let object = json!({
            "metadata": {"name": POLICY},
            "spec": {
                "description": "Admits the pods that no agent has adopted yet. It ends with the installation.",
                "endpointSelector": {},
                "enableDefaultDeny": {"ingress": false, "egress": false},
                "ingress": [{"fromCIDR": ranges}],
                "egress": [{"toCIDR": ranges}],
            },
        });
        let kind = custom::sources(wanted.kind).next()?;
        Some(translate::custom(
            kind,
            &serde_json::from_value(object).ok()?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use k8s_openapi::api::networking::v1::NetworkPolicy;
    use serde_json::from_value;

    use super::*;
    use crate::objects::Seen;
    use crate::objects::tests::settled;

    /// Compares with a store in which these nodes have agents. Returns whether the store has the policy afterwards.
    fn has_policy(objects: &mut Objects, agents: &[&str]) -> bool {
        let mut stored = objects.stored.take().unwrap();
        stored.retain(|key, _| key.kind != KIND_NODE);
        let node = |name: &&str| {
            (
                Key::new(KIND_NODE, &(String::new(), (*name).to_owned())),
                Bytes::new(),
            )
        };
        stored.extend(agents.iter().map(node));
        objects.set_stored(stored);
        let written = objects.take_difference().apply;
        assert!(written.iter().skip(1).all(|(written, _)| *written != key()));
        objects.stored.as_ref().unwrap().contains_key(&key())
    }

    #[test]
    fn unadopted_pods_are_admitted_until_their_nodes_have_agents_and_never_again() {
        let installing = || {
            let mut objects = settled();
            objects.begin_installation(vec!["10.1.0.0/16".parse().unwrap()]);
            let pod = json!({"metadata": {"namespace": "shop", "name": "late"}, "spec": {"nodeName": "slow", "containers": []}});
            objects.see(Seen::Changed(from_value::<Pod>(pod).unwrap()));
            assert!(!has_policy(&mut objects, &[]), "nothing could drop packets");
            let policy = json!({"metadata": {"namespace": "shop", "name": "closed"}, "spec": {"podSelector": {}}});
            objects.see(Seen::Changed(from_value::<NetworkPolicy>(policy).unwrap()));
            objects
        };
        let mut objects = installing();
        for (agents, expected) in [
            (&["n1"][..], true),
            (&["n1"], true),
            (&["n1", "slow"], true),
            (&["n1", "slow"], false),
            (&["n1"], false),
        ] {
            assert_eq!(has_policy(&mut objects, agents), expected, "{agents:?}");
        }
        assert!(!objects.is_installing());
        objects.begin_installation(vec!["10.1.0.0/16".parse().unwrap()]);
        assert!(
            has_policy(&mut objects, &["n1", "slow"]),
            "over a kept store"
        );

        let mut objects = installing();
        assert!(has_policy(&mut objects, &[]));
        objects.end_installation();
        assert_eq!(objects.take_difference().delete, [key()]);
    }
}
