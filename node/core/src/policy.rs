//! Network policies, compiled for one node: policies, identities' labels and the node's own identities in, map entries
//! out.
//!
//! Entries are keyed by identity, so one serves all replicas. Allowed connections have an entry. So have those that are
//! denied although something allows them. Parts of a policy that this build does not understand allow nothing.
//!
//! An address may be in several ranges of a pod's policies. It counts to the smallest one, and a hole is a range, too.
//! So one look-up finds which rules mean it.

mod admitting;
mod api_server;
mod changed;
mod cilium;
mod cluster;
mod compile;
mod denied;
mod exported;
mod gateway;
mod host;
mod judge;
mod machine;
mod meant;
mod names;
mod nodes;
mod preview;
mod quota;
mod remote;
mod requests;
mod retained;
mod revoked;
mod tables;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use clustermesh_api::manifest::{
    CidrGroupManifest, ClusterPolicyAction, ClusterPolicyTier, KIND_CILIUM_CLUSTERWIDE_POLICY,
    KIND_CILIUM_POLICY, KIND_CLUSTER_NETWORK_POLICY, KIND_NETWORK_POLICY, LabelSelector,
    NetworkPolicySpec, PolicyPeer, PolicyProtocol, PolicyType, VISIBILITY_ANNOTATION, named_port,
};
use clustermesh_api::records::{
    CLUSTER_LABEL, Identity, NAMESPACE_LABEL, NAMESPACE_LABELS_PREFIX, SERVICE_ACCOUNT_LABEL,
    SOURCE_K8S,
};
use clustermesh_ebpf_abi::{
    DIRECTION_EGRESS, DIRECTION_INGRESS, IdentitySplit, POLICED_EGRESS, POLICED_HOST,
    POLICED_INGRESS, POLICED_TO_HOST,
};
use serde::{Deserialize, Serialize};

use crate::labels::Labels;
use crate::records::ServiceName;
use crate::shared::{Shared, SharedMap};
use cluster::Asked;

pub use admitting::Admission;
pub use cilium::CiliumRules;
pub use cluster::TierSpec;
pub use clustermesh_proxy_core::policy::{DryRun, Finding, Grant, HttpSample, Sample};
pub use compile::{
    Compiled, Compiler, DnsRules, DnsServer, HOST_ADDRESSES_PER_IDENTITY_MAX, KnownPort, PeerHost,
    PolicyGateway, RANGES_PER_IDENTITY_MAX, Room, TooLarge, further_address_key,
};
pub use denied::DeniedCalls;
pub(crate) use exported::{HostGuard, HostGuards};
pub use gateway::{GatewayRules, Identities, Owners};
pub use host::{HOST_LOG_AUDITED, HOST_LOG_GROUP, Host, HostMode, HostSets, OwnTraffic};
pub use judge::{ALL_PORTS, PolicyEvaluation, Ports};
pub use machine::Machine;
pub use names::{API_SERVER_NAME, Answered, FqdnAddress, FqdnCache, Usage, answered};
pub(crate) use names::{ForwardedPort, KnownService, names_service};
pub use nodes::{IDENTITY_CLAIMED, PolicyNode, PolicyNodes};
pub use preview::{ConnectionSide, ObservedConnection, Outcome, Preview};
pub use quota::Census;
pub use remote::{Awaited, Interest, Numbering, RemoteSet};
pub use requests::L7Rules;
pub use retained::{IDENTITY_ORPHAN, Retained};
pub use revoked::RevokedConnections;
pub use tables::{PolicyStep, PolicyTables};

/// Namespace and name of a policy.
pub type PolicyName = ServiceName;

/// A policy of any kind.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PolicyRef {
    /// Its `kind`.
    pub kind: &'static str,
    /// Its name; without a namespace if it is for all.
    pub name: PolicyName,
}

impl PolicyRef {
    /// One of Kubernetes' kind.
    #[must_use]
    pub fn of_kubernetes(name: &PolicyName) -> Self {
        Self {
            kind: KIND_NETWORK_POLICY,
            name: name.clone(),
        }
    }

    /// One of Cilium's two kinds.
    #[must_use]
    pub fn of_cilium(name: &PolicyName) -> Self {
        Self {
            kind: if name.namespace.is_empty() {
                KIND_CILIUM_CLUSTERWIDE_POLICY
            } else {
                KIND_CILIUM_POLICY
            },
            name: name.clone(),
        }
    }

    /// One in a tier.
    #[must_use]
    pub fn in_tier(name: &PolicyName) -> Self {
        Self {
            kind: KIND_CLUSTER_NETWORK_POLICY,
            name: name.clone(),
        }
    }
}

impl fmt::Display for PolicyRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, name } = self;
        match *kind {
            KIND_NETWORK_POLICY => write!(f, "{name}"),
            KIND_CILIUM_CLUSTERWIDE_POLICY | KIND_CLUSTER_NETWORK_POLICY => {
                write!(f, "{kind} {}", name.name)
            }
            _ => write!(f, "{kind} {name}"),
        }
    }
}

/// The rules of a policy of any kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rules {
    /// One of Kubernetes' kind.
    Kubernetes(Arc<NetworkPolicySpec>),
    /// One of Cilium's kinds.
    Cilium(CiliumRules),
    /// One in a tier.
    InTier(TierSpec),
}

/// The label that every namespace has in Kubernetes, with its name as value.
const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

const DIRECTIONS: [PolicyType; 2] = [PolicyType::Ingress, PolicyType::Egress];

/// The labels of an identity, as selectors see them. Agents store them: fields are only added, with a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    namespace: Box<str>,
    labels: Labels,
    namespace_labels: Labels,
    /// Ports that rules may name.
    named_ports: Box<[(Box<str>, PolicyProtocol, u16)]>,
    /// Value of [`VISIBILITY_ANNOTATION`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    visibility: Option<Box<str>>,
}

impl Subject {
    /// By the identity's record.
    #[must_use]
    pub fn of_identity(identity: &Identity) -> Self {
        let of_kubernetes = identity
            .labels()
            .filter(|label| label.source == SOURCE_K8S)
            .map(|label| (label.key, label.value));
        Self::new(identity.namespace().unwrap_or_default(), of_kubernetes)
    }

    /// By a namespace and a pod's labels.
    #[must_use]
    pub fn new(namespace: &str, all: impl IntoIterator<Item = (String, String)>) -> Self {
        let (mut labels, mut namespace_labels) = (BTreeMap::new(), BTreeMap::new());
        let (mut named_ports, mut visibility) = (Vec::new(), None);
        for (key, value) in all {
            if key == VISIBILITY_ANNOTATION {
                visibility = Some(value.into());
                continue;
            }
            if let Some((name, protocol, port)) = named_port(&key, &value) {
                named_ports.push((name.into(), protocol, port));
                continue;
            }
            match key.strip_prefix(NAMESPACE_LABELS_PREFIX) {
                Some(key) => namespace_labels.insert(key.to_owned(), value),
                None => labels.insert(key, value),
            };
        }
        namespace_labels
            .entry(NAMESPACE_NAME_LABEL.into())
            .or_insert_with(|| namespace.into());
        Self {
            namespace: namespace.into(),
            labels: labels.into_iter().collect(),
            namespace_labels: namespace_labels.into_iter().collect(),
            named_ports: named_ports.into(),
            visibility,
        }
    }

    /// Its namespace.
    #[must_use]
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Its labels, without those of the namespace.
    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.labels.iter()
    }

    fn is_selected(&self, selector: &LabelSelector) -> bool {
        selector.matches(|key| self.labels.get(key))
    }

    pub(crate) fn is_in_selected(&self, selector: &LabelSelector) -> bool {
        selector.matches(|key| self.namespace_labels.get(key))
    }

    /// Whether a rule of a policy in `namespace` means it. For `local`, see [`PolicyRecords::confinement`].
    fn is_peer(&self, namespace: &str, local: Option<&str>, peer: &PolicyPeer) -> bool {
        // That one is for addresses, whoever has them.
        if peer.ip_block.is_some() || !reaches(local, peer.pod_selector.as_ref(), self.cluster()) {
            return false;
        }
        let is_in_namespace = match &peer.namespace_selector {
            Some(selector) => self.is_in_selected(selector),
            None => peer.pod_selector.is_some() && &*self.namespace == namespace,
        };
        let pods = peer.pod_selector.as_ref();
        is_in_namespace && pods.is_none_or(|selector| self.is_selected(selector))
    }

    /// `NAMESPACE/KEY=VALUE,…`, without the labels that the mesh sets.
    fn text(&self) -> String {
        let is_own =
            |key: &str| ![CLUSTER_LABEL, NAMESPACE_LABEL, SERVICE_ACCOUNT_LABEL].contains(&key);
        let labels: Vec<String> = self
            .labels
            .iter()
            .filter(|(key, _)| is_own(key))
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        format!("{}/{}", self.namespace, labels.join(","))
    }
}

/// Whether a selector in a rule can mean pods or nodes of `cluster`. For `local`, see [`PolicyRecords::confinement`].
fn reaches(local: Option<&str>, selector: Option<&LabelSelector>, cluster: Option<&str>) -> bool {
    local.is_none() || local == cluster || selector.is_some_and(|of| of.has_key(CLUSTER_LABEL))
}

/// Groups of address ranges, by name.
pub type CidrGroups = BTreeMap<Box<str>, CidrGroupManifest>;

/// The records that policies need.
#[derive(Clone, Debug, Default)]
pub struct PolicyRecords {
    /// Policies of this cluster.
    pub policies: Shared<BTreeMap<PolicyName, Arc<NetworkPolicySpec>>>,
    /// Those of Cilium's kinds. One for all namespaces has none.
    pub cilium: Shared<BTreeMap<PolicyName, CiliumRules>>,
    /// Those in tiers, which have no namespace.
    pub tiers: Shared<BTreeMap<PolicyName, TierSpec>>,
    /// Labels of every identity, of all clusters.
    pub subjects: SharedMap<u32, Subject>,
    /// Addresses of names that policies allow.
    pub names: Arc<FqdnCache>,
    /// Ports of the API server's service, and of the services whose ClusterIPs rules name.
    pub ports: Arc<[KnownPort]>,
    /// Ranges of addresses that Cilium's policies name together.
    pub groups: Arc<CidrGroups>,
    /// The gateways of this cluster.
    pub gateways: Arc<[PolicyGateway]>,
    /// The hosts of the mesh.
    pub nodes: PolicyNodes,
    /// Packets between a node itself and its pods need a policy's permission, too.
    pub is_enforced_for_node: bool,
    /// The same for what pods send to their node, whatever `is_enforced_for_node` says.
    pub is_enforced_to_node: bool,
    /// The cluster that selectors in rules mean if they name none and do not deny; `None` = all clusters.
    pub local_cluster: Option<Box<str>>,
    /// The node has a proxy, which also gets the connections whose HTTP rules allow every request.
    pub has_proxy: bool,
    /// The clusters that issue SVIDs; `None` if that is not known.
    pub issuers: Option<BTreeSet<String>>,
    /// Ports of L7 visibility on which that proxy listens. It would refuse connections to others.
    pub observed_ports: BTreeSet<u16>,
    /// The mesh's division of identities. With it, a rule for a whole cluster also matches its [anonymous](Numbering::anonymous) pods.
    pub split: Option<IdentitySplit>,
}

impl PolicyRecords {
    /// The cluster that a rule's selectors mean if they name none; `None` = all clusters.
    ///
    /// Cilium confines denials too. A deny-all would then stop the local pods, and admit those of every peer.
    fn confinement(&self, is_deny: bool) -> Option<&str> {
        self.local_cluster.as_deref().filter(|_| !is_deny)
    }

    /// Adds a policy, or replaces the one that has its kind and name.
    pub fn insert(&mut self, name: PolicyName, rules: Rules) {
        match rules {
            Rules::Kubernetes(spec) => drop(self.policies.insert(name, spec)),
            Rules::Cilium(rules) => drop(self.cilium.insert(name, rules)),
            Rules::InTier(spec) => drop(self.tiers.insert(name, spec)),
        }
    }

    /// Removes the policy of this kind and name.
    pub fn remove(&mut self, name: &PolicyName, kind: &Rules) {
        match kind {
            Rules::Kubernetes(_) => drop(self.policies.remove(name)),
            Rules::Cilium(_) => drop(self.cilium.remove(name)),
            Rules::InTier(_) => drop(self.tiers.remove(name)),
        }
    }

    /// Whether both have the same policies.
    #[must_use]
    pub fn has_rules_of(&self, other: &Self) -> bool {
        self.policies == other.policies && self.cilium == other.cilium && self.tiers == other.tiers
    }

    /// Whether there are no policies at all.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty() && self.cilium.is_empty() && self.tiers.is_empty()
    }
}

/// Why a packet was dropped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Denial {
    /// The policies that deny it, or else those that select the pod, none of which allows it.
    pub policies: Vec<PolicyRef>,
    /// The connection that one of them would have to allow, or must not deny.
    pub missing: String,
}

/// A connection, seen from one pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// To or from the pod.
    pub direction: PolicyType,
    /// The pod's identity.
    pub own: u32,
    /// The other side's.
    pub other: u32,
    /// IP protocol number.
    pub protocol: u8,
    /// Port to which it is made.
    pub port: u16,
}

impl PolicyRecords {
    /// The policies of Kubernetes' kind that select pods with these labels.
    pub fn selecting<'a>(
        &'a self,
        subject: &'a Subject,
    ) -> impl Iterator<Item = (&'a PolicyName, &'a NetworkPolicySpec)> {
        let first = PolicyName {
            namespace: subject.namespace.clone(),
            name: "".into(),
        };
        self.policies
            .range(first..)
            .take_while(|(name, _)| name.namespace == subject.namespace)
            .filter(|(_, spec)| subject.is_selected(&spec.pod_selector))
            .map(|(name, spec)| (name, &**spec))
    }

    /// The policies outside tiers by which pods with these labels drop whatever no rule allows.
    fn closing<'a>(
        &'a self,
        subject: &'a Subject,
        direction: PolicyType,
    ) -> impl Iterator<Item = PolicyRef> {
        let kubernetes = self
            .selecting(subject)
            .filter(move |(_, spec)| spec.is_for(direction));
        let cilium = self.selecting_of_cilium(subject);
        let cilium = cilium.filter(move |(_, _, rule)| rule.is_default_deny(direction));
        let kubernetes = kubernetes.map(|(name, _)| PolicyRef::of_kubernetes(name));
        kubernetes.chain(cilium.map(|(name, _, _)| PolicyRef::of_cilium(name)))
    }

    /// `POLICED_*` bits of pods with these labels.
    #[must_use]
    pub fn policed(&self, subject: &Subject) -> u32 {
        let in_tiers = self.selecting_in_tiers(subject);
        let is_for = |direction: PolicyType| {
            self.selecting(subject)
                .any(|(_, spec)| spec.is_for(direction))
                || self
                    .selecting_of_cilium(subject)
                    .any(|(_, _, rule)| rule.is_for(direction))
                || in_tiers.iter().any(|(_, spec)| spec.is_for(direction))
        };
        let directions = DIRECTIONS
            .into_iter()
            .filter(|direction| is_for(*direction));
        let flags = directions.fold(0, |flags, direction| flags | policed_bit(direction));
        let from_node = self.is_enforced_for_node && flags & POLICED_INGRESS != 0;
        let to_node = self.closes_own_node() && flags & POLICED_EGRESS != 0;
        flags | (POLICED_HOST * u32::from(from_node)) | (POLICED_TO_HOST * u32::from(to_node))
    }

    /// Whether a default denial of egress includes the pod's own node.
    #[must_use]
    pub const fn closes_own_node(&self) -> bool {
        self.is_enforced_for_node || self.is_enforced_to_node
    }

    /// Says which policies dropped a connection and what is missing in them.
    #[must_use]
    pub fn explain(&self, attempt: &Attempt) -> Denial {
        let own = self.subjects.get(&attempt.own);
        let asked = Asked {
            attempt,
            address: None,
            has_port: true,
        };
        let denied_in = |tier: ClusterPolicyTier| {
            let (policy, action) = self.decision(tier, own?, asked)?;
            (action == ClusterPolicyAction::Deny).then_some(policy)
        };
        let first = denied_in(ClusterPolicyTier::Admin);
        let mut policies: Vec<PolicyRef> = first.into_iter().collect();
        if policies.is_empty() {
            let denying = own
                .into_iter()
                .flat_map(|subject| self.denying(subject, attempt));
            policies.extend(denying.map(PolicyRef::of_cilium));
        }
        let mut is_denied = !policies.is_empty();
        if let Some(subject) = own.filter(|_| !is_denied) {
            policies.extend(self.closing(subject, attempt.direction));
        }
        if policies.is_empty() {
            policies.extend(denied_in(ClusterPolicyTier::Baseline));
            is_denied = !policies.is_empty();
        }
        if let Some(subject) = own.filter(|_| policies.is_empty()) {
            // The other side's address decides, which is not known here.
            let selecting = self.selecting_in_tiers(subject).into_iter();
            let selecting = selecting.filter(|(_, spec)| spec.is_for(attempt.direction));
            policies.extend(selecting.map(|(name, _)| PolicyRef::in_tier(name)));
        }
        // One object may have several rules.
        policies.dedup();
        let mut missing = self.describe(attempt);
        if is_denied {
            missing += ", which a rule denies";
        } else if let Some(peer) = self.unnamed_cluster(attempt.other) {
            missing += &format!(
                "; the other side is in cluster {peer}, which selectors mean only with the label {CLUSTER_LABEL}, or with the \
                 annotation clustermesh.io/policy-scope=group on the policy's Namespace"
            );
        }
        Denial { policies, missing }
    }

    /// The cluster of an identity, if selectors that name no cluster do not mean it.
    fn unnamed_cluster(&self, identity: u32) -> Option<&str> {
        let cluster = self.subjects.get(&identity)?.cluster()?;
        (cluster != self.local_cluster.as_deref()?).then_some(cluster)
    }
}

const fn policed_bit(direction: PolicyType) -> u32 {
    match direction {
        PolicyType::Ingress => POLICED_INGRESS,
        PolicyType::Egress => POLICED_EGRESS,
    }
}

const fn direction_number(direction: PolicyType) -> u8 {
    match direction {
        PolicyType::Ingress => DIRECTION_INGRESS,
        PolicyType::Egress => DIRECTION_EGRESS,
    }
}

#[cfg(test)]
mod tests;
