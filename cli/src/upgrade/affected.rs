//! Finds the objects whose meaning changes with an upgrade.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result};
use clustermesh_api::changes::Change;
use clustermesh_api::encryption::{EncryptionMode, EncryptionSettings};
use clustermesh_api::etcd::rpc::RangeRequest;
use clustermesh_api::keys::{CACHE_PREFIX, prefix_end};
use clustermesh_api::manifest::{EXPORT_ANNOTATION, ManifestKind, StoredService};
use clustermesh_api::records::{ClusterConfig, EndpointSlice, HOST_BY_NODES, Node};
use clustermesh_api::{IdentitySplit, Kind, RecordKey};
use clustermesh_client::Client;
use clustermesh_kubernetes_admin::access::Installation;
use clustermesh_kubernetes_admin::settings;
use clustermesh_node_core::policy::{PolicyRecords, PolicyRef};
use clustermesh_process::release::is_too_old;
use clustermesh_rpc::v1::{MeshStatusResponse, PolicyReport, machine};

use crate::{explain, policy};

const RECORDS_MAX: usize = 1_000_000;

/// The running cluster.
pub struct Cluster<'a> {
    client: &'a Client,
    /// `None` if the command does not reach the servers through Kubernetes.
    chart: Option<&'a Installation>,
    status: MeshStatusResponse,
    split: IdentitySplit,
    config: ClusterConfig,
    /// Those of this cluster and of its peers.
    nodes: Vec<Node>,
}

impl<'a> Cluster<'a> {
    pub async fn read(client: &'a Client, chart: Option<&'a Installation>) -> Result<Self> {
        let status = client.mesh_status().await?;
        let key = RecordKey::ClusterConfig {
            cluster: status.cluster.clone(),
        };
        let stored = client.get(key.to_bytes()).await?;
        let stored = stored.context("the store has no record of its cluster yet")?;
        let mut nodes = Vec::new();
        for prefix in [
            Kind::Nodes.state_prefix(&status.cluster),
            format!("{CACHE_PREFIX}{}/v1/", Kind::Nodes),
        ] {
            let listed = client.list_prefix(&prefix).collect(RECORDS_MAX).await?;
            nodes.extend(
                listed
                    .kvs
                    .iter()
                    .filter_map(|kv| Node::decode(&kv.value).ok()),
            );
        }
        Ok(Self {
            client,
            nodes,
            chart,
            split: explain::split(client, &status.cluster).await?,
            config: ClusterConfig::decode(&stored.value)?,
            status,
        })
    }

    /// The servers, nodes, VMs and peers with which this release does not work.
    pub fn old_members(&self) -> Vec<String> {
        let (own, mut found) = (&self.status.cluster, BTreeSet::new());
        if is_too_old(&self.status.server_version) {
            found.insert(format!("the servers ({})", self.status.server_version));
        }
        for node in &self.nodes {
            let version = node.extension.as_ref().map_or("", |of| &of.agent_version);
            if is_too_old(version) {
                found.insert(format!("{} ({version})", member(node, own)));
            }
        }
        Vec::from_iter(found)
    }

    /// The objects that a change may affect; none if the cluster has the new behaviour already.
    pub async fn affected_by(&self, change: Change) -> Result<Vec<String>> {
        // A server of 0.3.0 follows the stored names up to this one. A rollback takes any later behaviour back, but leaves its name there.
        let is_in_force = if change <= Change::LeanChainedFlows {
            self.config.has(change)
        } else {
            self.status.changes.iter().any(|name| name == change.name())
        };
        if is_in_force {
            return Ok(Vec::new());
        }
        let (client, own) = (self.client, self.status.cluster.as_str());
        let named =
            |policies: Vec<PolicyRef>| Vec::from_iter(policies.iter().map(ToString::to_string));
        let if_any = |applies: bool, text: &str| Vec::from_iter(applies.then(|| text.to_owned()));
        Ok(match change {
            Change::StrictPolicyPeers => {
                let chained = policy::chained_nodes(client, own, self.split).await?;
                named(self.policies().await?.with_loose_peers(!chained.is_empty()))
            }
            Change::HostPolicyExemptions => named(self.policies().await?.closing_hosts()),
            Change::DenyAllClusters if self.status.peers.is_empty() => Vec::new(),
            Change::DenyAllClusters => named(self.policies().await?.with_confined_denials()),
            Change::StrictMtlsClients => policy::strict_namespaces(client, own, self.split).await?,
            Change::ChainedProxy | Change::LeanChainedFlows => {
                policy::chained_nodes(client, own, self.split).await?
            }
            Change::ConnectionResets => {
                self.services(|of| !of.object.spec.failover.has_reset_setting())
                    .await?
            }
            Change::LocalExports => {
                self.services(|of| {
                    of.object
                        .metadata
                        .annotations
                        .contains_key(EXPORT_ANNOTATION)
                })
                .await?
            }
            Change::NginxRouting => self.routes().await?,
            Change::UnlimitedVmReturn => {
                self.machines(|state| state == machine::State::Stale)
                    .await?
            }
            Change::VmEncryption | Change::VmsAsWorkloads => {
                self.machines(|state| state != machine::State::Revoked)
                    .await?
            }
            Change::InterClusterEncryption => match self.chart {
                Some(chart) if !has_encryption_mode(chart)? => self.nodes_in_clear(),
                _ => Vec::new(),
            },
            Change::EncryptionByDefault if self.chart.is_some() => Vec::new(),
            Change::EncryptionByDefault => self.nodes_in_clear(),
            Change::ClearTextRefused => {
                let has_mode = self.chart.map(has_encryption_mode).transpose()?;
                sending_clear_text(&self.nodes, own, has_mode == Some(true))
            }
            Change::MetricsPorts if self.chart.is_none() => Vec::new(),
            Change::MetricsPorts => named(self.policies().await?.closing_hosts()),
            Change::AllowOwnCluster if self.status.peers.is_empty() => Vec::new(),
            Change::AllowOwnCluster => named(self.policies().await?.with_unconfined_permissions()),
            Change::EgressToOwnNode if self.all_nodes(|of| of.to_node || of.for_node) => Vec::new(),
            Change::EgressToOwnNode => named(self.policies().await?.closing_egress()),
            Change::HostPoliciesEnforced if self.all_nodes(|of| of.host_firewall) => Vec::new(),
            Change::HostPoliciesEnforced => named(self.policies().await?.restricting_hosts()),
            Change::NodesClosedToGuests => {
                let guests = self
                    .nodes
                    .iter()
                    .filter(|of| of.cluster != own || of.machine().is_some());
                let guest = |node: &Node| match node.cluster == own {
                    true => "the VMs of this cluster".to_owned(),
                    false => member(node, own),
                };
                Vec::from_iter(BTreeSet::from_iter(guests.map(guest)))
            }
            Change::GuardedHosts => {
                let mut found = self
                    .services(|of| !of.status.exported_hosts.is_empty())
                    .await?;
                found.extend(self.hosts_of_peers().await?);
                found
            }
            Change::LocalPodsHidden => match self.chart.filter(|_| !self.status.peers.is_empty()) {
                Some(chart) => chart.local_namespaces().await?,
                None => Vec::new(),
            },
            Change::ChainedGateways
                if policy::chained_nodes(client, own, self.split)
                    .await?
                    .is_empty() =>
            {
                Vec::new()
            }
            Change::ChainedGateways => self.routes().await?,
            Change::GuardedPodNetworks => {
                let with_networks =
                    |of: &&Node| of.cluster != own && of.pod_networks().next().is_some();
                let peers = self
                    .nodes
                    .iter()
                    .filter(with_networks)
                    .map(|node| member(node, own));
                Vec::from_iter(BTreeSet::from_iter(peers))
            }
            // The store has no trace of these three.
            Change::StrictWait => vec!["scripts that call it".to_owned()],
            Change::ServiceFields => if_any(
                self.chart.is_some(),
                "the objects whose events name it: kubectl get events -A --field-selector reason=Ignored",
            ),
            Change::OnlyListedPeers => if_any(
                self.chart.is_none(),
                "any cluster that reads this one without an entry in its [[peers]]; the servers cannot tell whether there is one",
            ),
        })
    }

    /// Whether each agent reports that it enforces policies in this way.
    fn all_nodes(&self, enforces: impl Fn(&PolicyReport) -> bool) -> bool {
        let mut nodes = self.status.nodes.iter();
        nodes.all(|node| node.policies.as_ref().is_some_and(&enforces))
    }

    async fn policies(&self) -> Result<PolicyRecords> {
        policy::records(
            self.client,
            &self.status.cluster,
            self.split,
            &BTreeSet::new(),
        )
        .await
    }

    async fn services(&self, is_affected: impl Fn(&StoredService) -> bool) -> Result<Vec<String>> {
        let listed = self.client.list_prefix(ManifestKind::Service.prefix());
        let kvs = listed.collect(RECORDS_MAX).await?.kvs.into_iter();
        let services = kvs.filter_map(|kv| StoredService::decode(&kv.value).ok());
        let names = services.filter(is_affected).map(|of| of.object.metadata);
        Ok(names
            .map(|of| format!("Service {}/{}", of.namespace, of.name))
            .collect())
    }

    async fn hosts_of_peers(&self) -> Result<BTreeSet<String>> {
        let listed = self
            .client
            .list_prefix(&format!("{CACHE_PREFIX}{}/v1/", Kind::EndpointSlices));
        let kvs = listed.collect(RECORDS_MAX).await?.kvs.into_iter();
        let slices = kvs.filter_map(|kv| EndpointSlice::decode(&kv.value).ok());
        let name = |of: EndpointSlice| {
            Some(format!(
                "the clients of {}/{} in {}",
                of.namespace,
                of.service_name()?,
                of.cluster
            ))
        };
        Ok(slices
            .filter(|of| of.is_of_host(HOST_BY_NODES))
            .filter_map(name)
            .collect())
    }

    /// Routes have credentials, so this reads only their keys.
    async fn routes(&self) -> Result<Vec<String>> {
        let prefix = ManifestKind::ProxyRoute.prefix();
        let request = RangeRequest {
            key: prefix.as_bytes().to_vec().into(),
            range_end: prefix_end(prefix.as_bytes()).into(),
            keys_only: true,
            ..RangeRequest::default()
        };
        let listed = self.client.list(request).collect(RECORDS_MAX).await?;
        let keys = listed.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key));
        Ok(keys
            .map(|key| key.replacen(prefix, "ProxyRoute ", 1))
            .collect())
    }

    async fn machines(&self, is_affected: impl Fn(machine::State) -> bool) -> Result<Vec<String>> {
        let listed = match self.client.machines().await {
            // The cluster admits no VMs.
            Err(error) if error.is_unimplemented() => Vec::new(),
            listed => listed?,
        };
        let affected = listed.iter().filter(|vm| is_affected(vm.state()));
        Ok(affected.map(|vm| format!("VM {}", vm.name)).collect())
    }

    fn nodes_in_clear(&self) -> Vec<String> {
        let nodes = self.status.nodes.iter();
        let nodes = nodes.filter(|node| {
            node.sending
                .as_ref()
                .is_some_and(|of| of.encryption == "off")
        });
        nodes.map(|node| format!("node {}", node.node)).collect()
    }
}

/// A node of the cluster `own`, or the peer that has it.
fn member(node: &Node, own: &str) -> String {
    match node.cluster == own {
        true => format!("node {}", node.name),
        false => format!("peer {}", node.cluster),
    }
}

/// The members that send clear text to a node of `own` that encrypts to them, and the VMs that encrypt to nodes without a key.
///
/// Without `has_mode`, a node whose mode is off may only lack the setting, and then encrypts after the upgrade.
fn sending_clear_text(nodes: &[Node], own: &str, has_mode: bool) -> Vec<String> {
    fn settings(node: &Node) -> Option<&EncryptionSettings> {
        Some(&node.extension.as_ref()?.sending.as_ref()?.encryption)
    }
    let mut ours = Vec::new();
    // A VM's settings say nothing about what nodes demand of each other.
    for node in nodes
        .iter()
        .filter(|of| of.cluster == own && of.machine().is_none())
    {
        let mut next = settings(node).cloned().unwrap_or_default();
        if next.mode == EncryptionMode::Off && !has_mode {
            next.mode = EncryptionMode::InterCluster;
        }
        if !ours.contains(&next) {
            ours.push(next);
        }
    }
    let is_cut_off = |node: &&Node| {
        let is_own = node.cluster == own;
        let exempts_us = !is_own && settings(node).is_some_and(|of| !of.covers(own, false));
        (node.wireguard_keys().next().is_none() || exempts_us)
            && ours.iter().any(|of| of.covers(&node.cluster, is_own))
    };
    let at_home = |is_vm: bool| {
        nodes
            .iter()
            .filter(move |of| of.cluster == own && of.machine().is_some() == is_vm)
    };
    let has_keyless_node = at_home(false).any(|node| node.wireguard_keys().next().is_none());
    let loses_nodes =
        |vm: &&Node| has_keyless_node && settings(vm).is_some_and(|of| of.covers(own, true));
    let vms = at_home(true)
        .filter(loses_nodes)
        .map(|vm| format!("VM {}", vm.name));
    let found = nodes
        .iter()
        .filter(is_cut_off)
        .map(|node| member(node, own))
        .chain(vms);
    Vec::from_iter(BTreeSet::from_iter(found))
}

/// Whether the operator has chosen the agents' mode, by `encryption.interCluster` or in `node.config`.
fn has_encryption_mode(chart: &Installation) -> Result<bool> {
    const FILE: &str = "node.toml";
    let (table, _) = settings::parse(chart.setting(FILE).unwrap_or_default(), Path::new(FILE))?;
    Ok(table
        .get("encryption")
        .is_some_and(|of| of.get("mode").is_some()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";

    fn node(cluster: &str, encryption: &Value) -> Node {
        let key = if encryption["mode"] == "off" { "" } else { KEY };
        let record = json!({"Name": "n1", "Cluster": cluster, "WireguardPubKey": key,
            "clustermesh.io": {"sending": {"encryption": encryption}}});
        Node::decode(record.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn a_peer_that_would_be_cut_off_for_its_clear_text_is_listed() {
        let (on, off) = (json!({"mode": "inter-cluster"}), json!({"mode": "off"}));
        let exempting =
            |cluster: &str| json!({"mode": "inter-cluster", "clusters": {cluster: false}});
        for (ours, has_mode, theirs, is_listed) in [
            (&on, true, &on, false),
            (&on, true, &off, true),
            (&on, true, &exempting("east"), true),
            (&exempting("west"), true, &off, false),
            (&off, true, &off, false),
            (&off, false, &off, true),
        ] {
            let found = sending_clear_text(
                &[node("east", ours), node("west", theirs)],
                "east",
                has_mode,
            );
            assert_eq!(
                found,
                Vec::from_iter(is_listed.then_some("peer west")),
                "{ours} {has_mode} {theirs}"
            );
        }
    }

    #[test]
    fn a_vm_that_encrypts_to_nodes_without_a_key_is_listed() {
        let mut vm = node(
            "east",
            &json!({"mode": "inter-cluster", "clusters": {"east": true}}),
        );
        vm.extension.as_mut().unwrap().machine = Some(Box::default());
        for (mode, expected) in [("off", &["VM n1"][..]), ("inter-cluster", &[])] {
            let nodes = [node("east", &json!({"mode": mode})), vm.clone()];
            assert_eq!(sending_clear_text(&nodes, "east", true), expected);
        }
    }
}
