//! Rewrites other spellings of a rule into the one that nodes compile: `reserved:` labels, SPIFFE IDs, the entity `cluster-mesh`,
//! and the cluster name `default`. Stored policies keep their own spelling.

use super::{CiliumEntity, CiliumRule, cilium_label_key};
use crate::manifest::{LabelOperator, LabelRequirement, LabelSelector};
use crate::records::{CLUSTER_LABEL, NAMESPACE_LABEL};

/// Cilium's name for a cluster that has none. No cluster of a mesh can have it, so it means the policy's own.
pub const UNNAMED_CLUSTER: &str = "default";

/// Cilium overwrites the namespace only under this spelling.
const NAMESPACE_KEY: &str = "k8s:io.kubernetes.pod.namespace";
/// Every gateway has this label, and no pod.
pub const GATEWAY_LABEL: &str = "reserved:ingress";
/// The label with a gateway's name.
pub const GATEWAY_NAME_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
/// A gateway with this label connects from a pod of its namespace that has the same value. So both must agree.
pub const GATEWAY_IDENTITY_LABEL: &str = "clustermesh.io/gateway-identity";
const NODE_LABEL: &str = "reserved:remote-node";
const API_SERVER_LABEL: &str = "reserved:kube-apiserver";

/// The only label of each endpoint that is no pod.
const RESERVED: [(&str, CiliumEntity); 8] = [
    ("reserved:health", CiliumEntity::Health),
    ("reserved:host", CiliumEntity::Host),
    (GATEWAY_LABEL, CiliumEntity::Ingress),
    ("reserved:init", CiliumEntity::Init),
    (API_SERVER_LABEL, CiliumEntity::KubeApiserver),
    (NODE_LABEL, CiliumEntity::RemoteNode),
    ("reserved:unmanaged", CiliumEntity::Unmanaged),
    ("reserved:world", CiliumEntity::World),
];

fn is_reserved(key: &str) -> bool {
    RESERVED.iter().any(|(label, _)| *label == key)
}

impl LabelSelector {
    /// Its terms about these keys.
    #[must_use]
    pub fn about(&self, is_kept: impl Fn(&str) -> bool) -> Self {
        let mut kept = self.clone();
        kept.match_labels.retain(|key, _| is_kept(key));
        kept.match_expressions.retain(|term| is_kept(&term.key));
        kept
    }

    /// Whether it has a term about a label, with or without Cilium's source prefix.
    #[must_use]
    pub fn has_key(&self, wanted: &str) -> bool {
        let terms = self.match_expressions.iter().map(|term| &term.key);
        let mut keys = self.match_labels.keys().chain(terms);
        keys.any(|key| cilium_label_key(key) == wanted)
    }

    /// Whether its terms about the cluster's label, if there are any, hold for `cluster`.
    #[must_use]
    pub fn fits_cluster(&self, cluster: &str) -> bool {
        let terms = self.about(|key| cilium_label_key(key) == CLUSTER_LABEL);
        terms.matches(|_| Some(cluster))
    }

    pub(in crate::manifest) fn without_reserved(&self) -> Self {
        self.about(|key| !is_reserved(key))
    }

    fn selects_reserved(&self, label: &str) -> bool {
        self.matches(|key| (key == label).then_some(""))
    }

    /// Whether it selects an endpoint of that kind by name, and not just by lacking other labels.
    fn names_reserved(&self, label: &str) -> bool {
        self.selects_reserved(label) && !self.matches(|_| None)
    }

    fn name_own_cluster(&mut self, cluster: &str) {
        let is_cluster = |key: &str| cilium_label_key(key) == CLUSTER_LABEL;
        let labels = self.match_labels.iter_mut();
        let labels = labels.filter_map(|(key, value)| is_cluster(key).then_some(value));
        let terms = self.match_expressions.iter_mut();
        let terms = terms.filter(|term| is_cluster(&term.key));
        for value in labels.chain(terms.flat_map(|term| &mut term.values)) {
            if value == UNNAMED_CLUSTER {
                cluster.clone_into(value);
            }
        }
    }
}

/// Moves the endpoints that `selector` means and that are no pods to `entities`. Returns the selector for its pods.
fn split(selector: LabelSelector, entities: &mut Vec<CiliumEntity>) -> Option<LabelSelector> {
    let reserved = selector.about(is_reserved);
    // An API server is a node, too, and entities cannot leave it out. The check refuses a selector that stays as it is.
    let excludes_server = !selector
        .about(|key| key == API_SERVER_LABEL)
        .selects_reserved(API_SERVER_LABEL);
    if reserved == LabelSelector::default() || excludes_server {
        return Some(selector);
    }
    let selected = RESERVED.iter().filter(|(label, _)| {
        let excludes_nodes = *label == API_SERVER_LABEL
            && !selector.names_reserved(label)
            && !selector.selects_reserved(NODE_LABEL);
        selector.selects_reserved(label) && !excludes_nodes
    });
    entities.extend(selected.map(|(_, entity)| *entity));
    if !reserved.matches(|_| None) {
        return None;
    }
    // Cilium confines a selector with a reserved label to no namespace and no cluster.
    let mut pods = selector.without_reserved();
    pods.match_expressions.extend(
        [NAMESPACE_LABEL, CLUSTER_LABEL].map(|key| LabelRequirement {
            key: key.to_owned(),
            operator: LabelOperator::Exists,
            values: Vec::new(),
        }),
    );
    Some(pods)
}

fn lower_peers(
    cluster: &str,
    endpoints: &mut Option<Vec<LabelSelector>>,
    nodes: &mut Option<Vec<LabelSelector>>,
    entities: &mut Option<Vec<CiliumEntity>>,
) {
    for selector in endpoints.iter_mut().chain(nodes).flatten() {
        selector.name_own_cluster(cluster);
    }
    let mut more = Vec::new();
    if let Some(selectors) = endpoints {
        let all = std::mem::take(selectors).into_iter();
        selectors.extend(all.filter_map(|selector| split(selector, &mut more)));
    }
    let mut named = entities.iter().flatten();
    if named.any(|entity| *entity == CiliumEntity::ClusterMesh) {
        more.push(CiliumEntity::Cluster);
    }
    for entity in more {
        let entities = entities.get_or_insert_default();
        if !entities.contains(&entity) {
            entities.push(entity);
        }
    }
}

impl CiliumRule {
    /// The rule as the nodes of `cluster` compile it. Its rules and ports keep their places.
    #[must_use]
    pub fn lowered(&self, cluster: &str) -> Self {
        let mut rule = self.clone();
        rule.lower_spiffe_ids();
        let subjects = rule.endpoint_selector.iter_mut();
        for selector in subjects.chain(&mut rule.node_selector) {
            selector.name_own_cluster(cluster);
        }
        for of in rule.ingress.iter_mut().chain(&mut rule.ingress_deny) {
            let (pods, nodes) = (&mut of.from_endpoints, &mut of.from_nodes);
            lower_peers(cluster, pods, nodes, &mut of.from_entities);
            of.icmps.take_if(|all| all.is_empty());
        }
        for of in rule.egress.iter_mut().chain(&mut rule.egress_deny) {
            let (pods, nodes) = (&mut of.to_endpoints, &mut of.to_nodes);
            lower_peers(cluster, pods, nodes, &mut of.to_entities);
            of.icmps.take_if(|all| all.is_empty());
        }
        rule
    }

    /// The rule as part of a policy in `namespace`, which is empty for the whole cluster. As in Cilium, that namespace replaces
    /// another one in `endpointSelector`.
    #[must_use]
    pub fn in_namespace(mut self, namespace: &str) -> Self {
        if let Some(pods) = &mut self.endpoint_selector
            && let Some(named) = pods.match_labels.get_mut(NAMESPACE_KEY)
            && !namespace.is_empty()
        {
            namespace.clone_into(named);
        }
        self
    }

    /// Whether it selects the gateways by their reserved label.
    pub(in crate::manifest) fn selects_gateways(&self) -> bool {
        let own = self.endpoint_selector.as_ref();
        own.is_some_and(|of| of.about(is_reserved).names_reserved(GATEWAY_LABEL))
    }
}
