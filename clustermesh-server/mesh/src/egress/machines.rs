//! Machines that an egress policy means by their name.
//!
//! A machine chooses its own name, so the name alone must not make it a gateway. It counts if the machine was there when the
//! policy first named it: the operator then meant this machine. Its key is stored beside the policy, so that neither a successor
//! nor a repeated Apply changes that.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::keys::{ALLOC_PREFIX, Kind};
use clustermesh_api::manifest::{EgressGatewayPolicySpec, StoredEgressGatewayPolicy};
use clustermesh_api::records::Node;

use crate::enrolment::member;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// The machines of one policy, by `CLUSTER/NAME`.
pub(super) enum NamedMachines {
    /// SHA-256 of the public key of each.
    Keys(BTreeMap<String, String>),
    /// An earlier release has stored the policy. These are its present gateways, which it keeps.
    Earlier(BTreeSet<String>),
}

pub(super) fn key(namespace: &str, name: &str) -> Bytes {
    format!("{ALLOC_PREFIX}egress-machines/{namespace}/{name}").into()
}

impl NamedMachines {
    pub(super) fn read(reader: &dyn Reader, stored: &StoredEgressGatewayPolicy) -> Self {
        match reader.get(&key(
            stored.object.namespace(),
            &stored.object.metadata.name,
        )) {
            // A damaged record names nobody.
            Some(kv) => Self::Keys(serde_json::from_slice(&kv.value).unwrap_or_default()),
            None => Self::Earlier(
                gateways(stored)
                    .map(|(cluster, node)| id(cluster, node))
                    .collect(),
            ),
        }
    }

    /// The keys for a policy that is being applied over `stored`.
    pub(super) fn plan(
        reader: &dyn Reader,
        settings: &ClusterSettings,
        spec: &EgressGatewayPolicySpec,
        stored: Option<&StoredEgressGatewayPolicy>,
    ) -> BTreeMap<String, String> {
        let before = stored.map(|stored| Self::read(reader, stored));
        let mut new: BTreeSet<(&str, &str)> = names(settings, spec).collect();
        for known in stored
            .iter()
            .flat_map(|of| names(settings, &of.object.spec))
        {
            new.remove(&known);
        }
        let candidates = names(settings, spec).chain(stored.into_iter().flat_map(gateways));
        let keys = candidates.filter_map(|(cluster, node)| {
            let id = id(cluster, node);
            let key = match before.as_ref().filter(|_| !new.contains(&(cluster, node))) {
                Some(Self::Keys(keys)) => keys.get(&id).cloned(),
                Some(Self::Earlier(held)) if !held.contains(&id) => None,
                _ => present_key(reader, settings, cluster, node),
            };
            Some((id, key?))
        });
        keys.collect()
    }

    pub(super) fn contains(&self, cluster: &str, node: &str, key_sha256: &str) -> bool {
        match self {
            Self::Keys(keys) => keys
                .get(&id(cluster, node))
                .is_some_and(|key| key == key_sha256),
            Self::Earlier(held) => held.contains(&id(cluster, node)),
        }
    }
}

fn id(cluster: &str, node: &str) -> String {
    format!("{cluster}/{node}")
}

fn names<'a>(
    settings: &'a ClusterSettings,
    spec: &'a EgressGatewayPolicySpec,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    spec.gateways.iter().filter_map(|gateway| {
        let cluster = gateway.cluster.as_deref().unwrap_or(&settings.name);
        Some((cluster, gateway.node.as_deref()?))
    })
}

fn gateways(stored: &StoredEgressGatewayPolicy) -> impl Iterator<Item = (&str, &str)> {
    let gateways = stored.status.gateways.iter();
    gateways.map(|gateway| (gateway.cluster.as_str(), gateway.node.as_str()))
}

fn present_key(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    cluster: &str,
    node: &str,
) -> Option<String> {
    if cluster == settings.name {
        // It has no node record before its first session.
        return member(reader, node).map(|machine| machine.key_sha256);
    }
    let copy = reader.get((Kind::Nodes.cache_prefix(cluster) + node).as_bytes())?;
    Some(
        Node::decode(&copy.value)
            .ok()?
            .machine()?
            .key_sha256
            .clone(),
    )
}
