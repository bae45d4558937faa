//! Finds the identity pods of this node's gateways.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{GATEWAY_IDENTITY_LABEL, StoredManifest};
use clustermesh_node_core::Snapshot;
use clustermesh_proxy_core::route::{GatewayPolicy, POLICY_PREFIX, Sender};

use crate::contract::node::Node;
use crate::endpoints::is_machine;

/// By `NAMESPACE/NAME` of the gateways that ask for one.
#[derive(Default)]
pub(super) struct Senders(BTreeMap<String, Sender>);

impl Senders {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn read(&mut self, node: &Node, snapshot: &Snapshot) {
        let (before, pods) = (self.0.clone(), node.pods.borrow().clone());
        // Gateways keep serving while a new store is being filled.
        if !snapshot.awaits_own_records() {
            self.0.clear();
        }
        for record in snapshot.routing_records() {
            let StoredManifest::ProxyGateway(gateway) = &**record else {
                break;
            };
            let metadata = &gateway.metadata;
            if !metadata.labels.contains_key(GATEWAY_IDENTITY_LABEL)
                || !gateway.spec.nodes.contains(&node.config.node)
            {
                continue;
            }
            let name = format!("{}/{}", metadata.namespace, metadata.name);
            let lending = pods
                .iter()
                .filter(|pod| !is_machine(pod))
                .filter_map(|pod| {
                    let sender = Sender::Pod {
                        ifindex: pod.ifindex,
                        netns: pod.netns.clone(),
                        address: *pod.addresses.first()?,
                    };
                    let lends = match snapshot.policies().subjects.get(&pod.identity) {
                        Some(subject) => subject.is_identity_of(metadata),
                        None => before.get(&name) == Some(&sender),
                    };
                    lends.then_some((pod.ifindex, sender))
                });
            // During a rollout the older pod is about to end.
            let newest = lending.max_by_key(|of| of.0);
            self.0
                .insert(name, newest.map_or(Sender::Missing, |of| of.1));
        }
    }

    /// Adds them to the gateways' policies.
    pub fn add_to(
        &self,
        policies: Vec<(String, GatewayPolicy)>,
    ) -> BTreeMap<String, GatewayPolicy> {
        let mut policies = BTreeMap::from_iter(policies);
        for (gateway, sender) in &self.0 {
            policies
                .entry(format!("{POLICY_PREFIX}{gateway}"))
                .or_default()
                .sender = sender.clone();
        }
        policies
    }

    pub fn fault(&self) -> Option<String> {
        let (gateway, _) = self.0.iter().find(|(_, of)| **of == Sender::Missing)?;
        Some(format!(
            "gateway {gateway} has no identity pod on this node, so it reaches no backend. Run a pod in its namespace with the \
             gateway's value of the label {GATEWAY_IDENTITY_LABEL}"
        ))
    }
}
