//! Keeps the network policies of this node's gateways, in the form that the proxy enforces.

use std::collections::BTreeMap;

use clustermesh_api::manifest::{Protocol, StoredManifest};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::features::GATEWAY_CLOSED;
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::nat64::Translation;
use clustermesh_node_core::policy::{GatewayRules, Identities, Owners};
use clustermesh_proxy_core::route::{GatewayPolicy, POLICY_PREFIX, udp_key};
use tokio::sync::watch;

use super::entries::Backends;
use crate::base::config::PolicyMode;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;

pub(super) struct Policies {
    node: Node,
    changes: watch::Receiver<()>,
    /// By the keys of the feed.
    rules: BTreeMap<String, GatewayRules>,
    owners: Owners,
    translation: Option<Translation>,
}

impl Policies {
    pub(super) fn new(node: &Node) -> Self {
        Self {
            node: node.clone(),
            changes: node.inputs.subscribe(&[Topic::Policies]),
            rules: BTreeMap::new(),
            owners: Owners::new(),
            translation: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    pub(super) fn too_large(&self) -> impl Iterator<Item = Condition> {
        let closed = self.rules.iter().filter(|(_, rules)| rules.is_too_large);
        let names = closed.filter_map(|(key, _)| key.strip_prefix(POLICY_PREFIX));
        names.map(|name| {
            GATEWAY_CLOSED.raise(
                format!("gateway {name}"),
                "its network policies are too large, so it is closed",
            )
        })
    }

    /// Takes from a snapshot what [`Self::evaluate`] needs.
    pub(super) fn read(&mut self, model: &Snapshot, are_gateways_new: bool) {
        let is_due = are_gateways_new || self.changes.has_changed().unwrap_or(false);
        self.changes.mark_unchanged();
        if is_due && self.node.config.policy_mode != PolicyMode::Audit {
            self.compile(model);
        }
        if !self.is_empty() {
            let pods = self.node.pods.borrow().clone();
            let pods = pods.iter();
            let pods = pods.flat_map(|pod| pod.addresses.iter().map(|ip| (*ip, pod.identity)));
            self.owners = model.owners(pods);
            self.translation = model.translated().cloned();
        }
    }

    fn compile(&mut self, model: &Snapshot) {
        // A new store that lacks policies was not told to delete them.
        if !model.is_distrusted() && !model.awaits_own_records() {
            self.rules.clear();
        }
        let config = &self.node.config;
        for record in model.routing_records() {
            let StoredManifest::ProxyGateway(gateway) = &**record else {
                break;
            };
            let (metadata, spec) = (&gateway.metadata, &gateway.spec);
            if spec.nodes.contains(&config.node)
                && let Some(rules) = model
                    .policies()
                    .for_gateway(&config.cluster, metadata, spec)
            {
                let gateway = format!("{}/{}", metadata.namespace, metadata.name);
                self.rules
                    .insert(format!("{POLICY_PREFIX}{gateway}"), rules);
            }
        }
    }

    /// Returns the policies by the keys of the feed.
    pub(super) fn evaluate(&mut self, backends: &Backends) -> Vec<(String, GatewayPolicy)> {
        let identities = Identities::new(std::mem::take(&mut self.owners));
        let udp = udp_key("");
        let backends = backends.iter().flat_map(|(key, groups)| {
            let transport = match key.ends_with(&udp) {
                true => Protocol::Udp,
                false => Protocol::Tcp,
            };
            groups.iter().flatten().map(move |of| (*of, transport))
        });
        let translation = self.translation.take();
        let evaluate =
            |of: &GatewayRules| of.evaluate(&identities, translation.as_ref(), backends.clone());
        let rules = self.rules.iter();
        rules.map(|(key, of)| (key.clone(), evaluate(of))).collect()
    }
}
