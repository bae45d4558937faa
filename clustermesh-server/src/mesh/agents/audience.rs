//! Decides once for each record which agents it concerns. Pure.

use std::collections::{BTreeSet, HashMap};

use clustermesh_api::keys::{
    CLUSTER_CONFIG_PREFIX, COPIED_ADDRESSES_PREFIX, EVACUATIONS_PREFIX, SECRETS_PREFIX,
    STORED_SERVICES_PREFIX, WORKLOADS_PREFIX,
};
use clustermesh_api::manifest::{CiliumPolicyManifest, ManifestKind, StoredEvacuation};
use clustermesh_api::records::Extent;
use clustermesh_api::records::{ClusterConfig, EndpointSlicesExportMode};
use clustermesh_core::{EventKind, StoredEvent, Version};
use serde::Deserialize;

use super::private_keys::{KeyAccess, named_nodes};
use super::redaction;

/// Prefix of the copies of other clusters' service records.
const COPIED_SERVICES_PREFIX: &str = "cilium/cache/services/v1/";

/// The kinds that select workloads of their own namespace, if they have one.
const POLICIES: [ManifestKind; 3] = [
    ManifestKind::NetworkPolicy,
    ManifestKind::CiliumPolicy,
    ManifestKind::TracingPolicy,
];

/// The agents that need a record. Listings have this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Audience {
    /// Also for a record that cannot be read: the agent judges it.
    Everyone,
    /// All agents, but VMs only after a [redaction].
    Redacted {
        /// The redaction depends on a VM's labels.
        by_labels: bool,
        /// As in [`Self::Namespace`].
        namespace: Option<Box<str>>,
    },
    Node(Box<str>),
    /// All agents, unless this cluster publishes endpoint slices.
    WithoutSlices(Box<str>),
    /// Agents that hold the addresses of this identity. The others reach the pod by its node's pod CIDR.
    RemotePod(u32),
    /// Agents that may read this prefix.
    Secret(&'static str),
    /// Agents that may serve routes. The filters of a route can hold credentials.
    Routes,
    /// All agents, but VMs only if they have a workload in this namespace.
    Namespace(Box<str>),
}

#[derive(Deserialize)]
struct Workload {
    spec: Placement,
}

#[derive(Deserialize)]
struct Placement {
    node: Box<str>,
}

#[derive(Deserialize)]
struct Address<'a> {
    #[serde(rename = "ID", default)]
    identity: u32,
    #[serde(rename = "K8sPodName", default)]
    pod: &'a str,
    /// Cilium's records lack it.
    #[serde(rename = "clustermesh.io", borrow)]
    holder: Holder<'a>,
}

#[derive(Deserialize)]
struct Holder<'a> {
    node: &'a str,
    #[serde(rename = "outsidePodCidr", default)]
    is_outside_pod_cidr: bool,
}

impl Audience {
    pub(super) fn of(version: &Version) -> Self {
        Self::narrowed(version.key(), version.value_bytes()).unwrap_or(Self::Everyone)
    }

    fn narrowed(key: &[u8], value: &[u8]) -> Option<Self> {
        let secrets = [ManifestKind::BgpPassword.prefix(), SECRETS_PREFIX];
        if let Some(prefix) = secrets
            .into_iter()
            .find(|of| key.starts_with(of.as_bytes()))
        {
            Some(Self::Secret(prefix))
        } else if key.starts_with(ManifestKind::ProxyRoute.prefix().as_bytes()) {
            Some(Self::Routes)
        } else if let Some(policy) = POLICIES.iter().find_map(|kind| below(key, kind.prefix())) {
            let mut namespace = policy.split_once('/').map(|(name, _)| name.into());
            if key.starts_with(ManifestKind::CiliumPolicy.prefix().as_bytes()) {
                // The other end of such a rule must know that it needs mTLS.
                let policy: CiliumPolicyManifest = serde_json::from_slice(value).ok()?;
                namespace.take_if(|_| {
                    policy
                        .rules()
                        .any(|(_, rule)| rule.authenticated().is_some())
                });
            }
            match redaction::of_policy(value) {
                Some(by_labels) => Some(Self::Redacted {
                    by_labels,
                    namespace,
                }),
                None => namespace.map(Self::Namespace),
            }
        } else if key.starts_with(ManifestKind::ClusterNetworkPolicy.prefix().as_bytes()) {
            let by_labels = redaction::of_policy(value)?;
            Some(Self::Redacted {
                by_labels,
                namespace: None,
            })
        } else if key.starts_with(STORED_SERVICES_PREFIX.as_bytes()) {
            redaction::audience(value)
        } else if below(key, COPIED_ADDRESSES_PREFIX).is_some() {
            let Address {
                identity,
                pod,
                holder,
            } = serde_json::from_slice(value).ok()?;
            // A VM has its workload's name, and its address is in no pod CIDR.
            let is_pod = !holder.node.is_empty() && holder.node != pod;
            (is_pod && !holder.is_outside_pod_cidr).then_some(Self::RemotePod(identity))
        } else if below(key, WORKLOADS_PREFIX).is_some() {
            let workload: Workload = serde_json::from_slice(value).ok()?;
            Some(Self::Node(workload.spec.node))
        } else if below(key, EVACUATIONS_PREFIX).is_some() {
            // An agent of 0.3.0 would move all connections. No node has the empty name.
            let order = StoredEvacuation::decode(value).ok()?.object.spec;
            (order.extent() != Extent::WHOLE).then(|| Self::Node("".into()))
        } else if let Some(service) = below(key, COPIED_SERVICES_PREFIX) {
            Some(Self::WithoutSlices(service.split('/').next()?.into()))
        } else {
            Some(Self::Node(
                below(key, ManifestKind::CloudNode.prefix())?.into(),
            ))
        }
    }
}

pub(super) fn below<'a>(key: &'a [u8], prefix: &str) -> Option<&'a str> {
    str::from_utf8(key.strip_prefix(prefix.as_bytes())?).ok()
}

/// The way in which an event changes what else agents get.
#[derive(Debug)]
pub(super) enum Effect {
    /// Whether a cluster publishes endpoint slices.
    Slices(Box<str>, bool),
    /// The nodes that a gateway has begun or ceased to name.
    Gateway(BTreeSet<String>),
}

/// An event with all that streams ask about it.
#[derive(Debug)]
pub(super) struct Classified {
    pub event: StoredEvent,
    pub revision: i64,
    /// `None` for a deletion.
    pub now: Option<Audience>,
    /// `None` for a new record.
    pub before: Option<Audience>,
    /// A compaction has removed the version before. `before` is then the widest audience of the key.
    pub is_uncertain: bool,
    pub effect: Option<Box<Effect>>,
}

/// Classifies the events of one revision.
pub(super) fn classify<'a>(
    events: impl Iterator<Item = &'a StoredEvent>,
) -> impl Iterator<Item = Classified> {
    // An event's own `prev` is from before the revision.
    let mut latest = HashMap::new();
    events.map(move |event| {
        let (key, version) = (event.key(), event.kv());
        let now = (event.kind() == EventKind::Put).then_some(version);
        let earlier = latest.insert(key, now);
        let before = earlier.unwrap_or_else(|| event.prev());
        let is_uncertain = earlier.is_none() && before.is_none() && version.version() != 1;
        let widest = || Audience::narrowed(key, &[]).unwrap_or(Audience::Everyone);
        let effect = if KeyAccess::depends_on(key) {
            let nodes = |of: Option<&Version>| {
                BTreeSet::from_iter(named_nodes(
                    of.map(Version::value_bytes).unwrap_or_default(),
                ))
            };
            Some(Effect::Gateway(&nodes(before) ^ &nodes(now)))
        } else {
            // A deleted cluster keeps its mark. If it comes back without slices, some of its records may have stayed.
            let config = below(key, CLUSTER_CONFIG_PREFIX).zip(now);
            config.map(|(name, of)| Effect::Slices(name.into(), has_slices(of.value_bytes())))
        };
        Classified {
            event: event.clone(),
            revision: version.mod_revision(),
            now: now.map(Audience::of),
            before: before
                .map(Audience::of)
                .or_else(|| is_uncertain.then(widest)),
            is_uncertain,
            effect: effect.map(Box::new),
        }
    })
}

/// Agents decide by the same field.
pub(super) fn has_slices(config: &[u8]) -> bool {
    ClusterConfig::decode(config).is_ok_and(|config| {
        matches!(
            config.capabilities.endpoint_slices_export_mode,
            EndpointSlicesExportMode::ServicesAndEndpointSlices
                | EndpointSlicesExportMode::EndpointSlicesOnly
        )
    })
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use clustermesh_api::records::{IpExtension, IpIdentityPair};

    use super::*;

    #[test]
    fn no_agent_gets_a_partial_evacuation() {
        for (spec, expected) in [
            ("{}", None),
            (r#"{"percent":10}"#, Some(Audience::Node("".into()))),
        ] {
            let order = format!(
                r#"{{"apiVersion":"clustermesh.io/v1","kind":"Evacuation","metadata":{{"name":"b"}},"spec":{spec},"status":{{}}}}"#
            );
            assert_eq!(
                Audience::narrowed(
                    format!("{EVACUATIONS_PREFIX}b").as_bytes(),
                    order.as_bytes()
                ),
                expected
            );
        }
    }

    #[test]
    fn only_pods_in_the_pod_cidrs_of_our_nodes_can_be_left_out() {
        let copy = "cilium/cache/ip/v1/c2/10.2.0.4";
        let of = |key: &str, pod: &str, node: Option<&str>, outside_pod_cidr| {
            let mut pair = IpIdentityPair::new(IpAddr::from([10, 2, 0, 4]), 131_500, None);
            pod.clone_into(&mut pair.k8s_pod_name);
            pair.extension = node.map(|node| IpExtension {
                outside_pod_cidr,
                node: node.to_owned(),
            });
            Audience::narrowed(key.as_bytes(), &pair.encode())
        };
        assert_eq!(
            of(copy, "cart-0", Some("w1"), false),
            Some(Audience::RemotePod(131_500))
        );
        assert_eq!(of(copy, "w1", Some("w1"), false), None, "a VM");
        assert_eq!(of(copy, "cart-0", None, false), None, "Cilium's");
        assert_eq!(of(copy, "cart-0", Some(""), false), None);
        assert_eq!(of(copy, "cart-0", Some("w1"), true), None);
        assert_eq!(
            of(
                "cilium/state/ip/v1/default/10.1.0.4",
                "cart-0",
                Some("w1"),
                false
            ),
            None
        );
        assert_eq!(Audience::narrowed(copy.as_bytes(), b"{"), None);
    }
}
