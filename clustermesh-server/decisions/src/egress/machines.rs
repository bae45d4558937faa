//! Machines that an egress policy means by their name.
//!
//! A machine chooses its own name, so the name alone must not make it a gateway. It counts if the machine was there when the
//! policy first named it: the operator then meant this machine. Its key is stored beside the policy, so that neither a successor
//! nor a repeated Apply changes that.
//!
//! Earlier releases let every name count, and stored no keys. The machines that count at an upgrade, ours or a peer's, are adopted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clustermesh_api::keys::{ALLOC_PREFIX, Kind};
use clustermesh_api::manifest::{
    EgressGateway, EgressGatewayPolicySpec, LabelOperator, StoredEgressGatewayPolicy,
};
use clustermesh_api::records::{HOST_NAME_LABEL, Node};

use crate::draft::Draft;
use crate::members::member;
use crate::reader::Reader;
use crate::settings::ClusterSettings;

/// Stands for the key of a peer's node that is not marked as a machine. The peer's upgrade may still show that it is one.
const UNMARKED: &str = "";

/// The machines of one policy: SHA-256 of the public key of each, by `CLUSTER/NAME`.
pub(super) struct NamedMachines(BTreeMap<String, String>);

pub(super) fn key(namespace: &str, name: &str) -> Bytes {
    format!("{ALLOC_PREFIX}egress-machines/{namespace}/{name}").into()
}

fn key_of(stored: &StoredEgressGatewayPolicy) -> Bytes {
    key(stored.object.namespace(), &stored.object.metadata.name)
}

impl NamedMachines {
    /// The stored keys, and those that are adopted now.
    pub(super) fn read(
        reader: &dyn Reader,
        settings: &ClusterSettings,
        stored: &StoredEgressGatewayPolicy,
    ) -> Self {
        let record = reader.get(&key_of(stored));
        let is_earlier = record.is_none();
        // A damaged record names nobody.
        let before: BTreeMap<String, String> = record
            .and_then(|kv| serde_json::from_slice(&kv.value).ok())
            .unwrap_or_default();
        let mut keys = before.clone();
        // Once an unmarked node is gone, its name is vacant.
        keys.retain(|_, key| key != UNMARKED);
        for (cluster, node) in names(settings, &stored.object.spec).chain(gateways(stored)) {
            let id = id(cluster, node);
            let has_counted = is_earlier || before.contains_key(&id);
            if !keys.contains_key(&id)
                && let Some(key) = present_key(reader, settings, cluster, node)
                && (has_counted || key == UNMARKED)
            {
                keys.insert(id, key);
            }
        }
        Self(keys)
    }

    /// The keys for a policy that is being applied over `stored`.
    pub(super) fn plan(
        reader: &dyn Reader,
        settings: &ClusterSettings,
        spec: &EgressGatewayPolicySpec,
        stored: Option<&StoredEgressGatewayPolicy>,
    ) -> Self {
        let before = stored.map(|stored| Self::read(reader, settings, stored));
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
                Some(Self(keys)) => keys.get(&id).cloned(),
                None => present_key(reader, settings, cluster, node),
            };
            Some((id, key?))
        });
        Self(keys.collect())
    }

    /// Stores the keys beside their policy. Returns whether they have changed.
    pub(super) fn store(&self, draft: &mut Draft<'_>, stored: &StoredEgressGatewayPolicy) -> bool {
        // A map of strings, which serde_json always takes.
        let encoded = serde_json::to_vec(&self.0).unwrap_or_default();
        let is_written = draft.put(key_of(stored), encoded);
        if is_written {
            draft.guard(key_of(stored));
        }
        is_written
    }

    pub(super) fn contains(&self, cluster: &str, node: &str, key_sha256: &str) -> bool {
        let key = self.0.get(&id(cluster, node));
        key.is_some_and(|key| key == key_sha256)
    }
}

fn id(cluster: &str, node: &str) -> String {
    format!("{cluster}/{node}")
}

fn names<'a>(
    settings: &'a ClusterSettings,
    spec: &'a EgressGatewayPolicySpec,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    spec.gateways.iter().flat_map(|gateway| {
        let cluster = gateway.cluster.as_deref().unwrap_or(&settings.name);
        names_in(gateway).map(move |name| (cluster, name))
    })
}

/// The `node` of an entry, or the host names that its selector lists.
fn names_in(gateway: &EgressGateway) -> impl Iterator<Item = &str> {
    let selected = gateway.node_selector.iter().flat_map(|selector| {
        let terms = selector.match_expressions.iter();
        let terms =
            terms.filter(|term| term.key == HOST_NAME_LABEL && term.operator == LabelOperator::In);
        let listed = terms.flat_map(|term| &term.values);
        listed.chain(selector.match_labels.get(HOST_NAME_LABEL))
    });
    gateway.node.iter().chain(selected).map(String::as_str)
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
    let copy = Node::decode(&copy.value).ok()?;
    let key = copy.machine().map(|machine| machine.key_sha256.as_str());
    Some(key.unwrap_or(UNMARKED).to_owned())
}
