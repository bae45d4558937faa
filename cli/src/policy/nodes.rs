//! The nodes of the mesh, as policies and flows name them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::Result;
use clustermesh_api::keys::CACHE_PREFIX;
use clustermesh_api::{IdentitySplit, Kind};
use clustermesh_client::Client;
use clustermesh_node_core::change::Change;
use clustermesh_node_core::decode::Decoder;
use clustermesh_node_core::policy::{ObservedConnection, PolicyNode};
use clustermesh_rpc::v1::MeshStatusResponse;

use super::RECORDS_MAX;

/// The nodes of the mesh.
#[derive(Debug, Default)]
pub struct Nodes {
    /// All nodes of the mesh with their labels.
    pub labelled: Vec<PolicyNode>,
    /// Addresses of nodes of this cluster that need a permission for their own pods.
    pub judged: BTreeSet<IpAddr>,
    /// Addresses of those for which only their own pods need a permission.
    pub closed: BTreeSet<IpAddr>,
}

impl Nodes {
    /// Reads the records of all nodes.
    pub async fn read(
        client: &Client,
        status: &MeshStatusResponse,
        split: IdentitySplit,
    ) -> Result<Self> {
        let decoder = Decoder::new(status.cluster.as_str().into(), split);
        let told = status.nodes.iter();
        let told: BTreeMap<&str, _> = told
            .filter_map(|node| Some((node.node.as_str(), node.policies.as_ref()?)))
            .collect();
        let mut nodes = Self::default();
        for prefix in [
            Kind::Nodes.state_prefix(&status.cluster),
            format!("{CACHE_PREFIX}{}/v1/", Kind::Nodes),
        ] {
            let listed = client.list_prefix(&prefix).collect(RECORDS_MAX).await?;
            for kv in listed.kvs {
                let Ok(Change::Node {
                    cluster,
                    name,
                    node: Some(record),
                }) = decoder.decode(&kv.key, Some(&*kv.value))
                else {
                    continue;
                };
                let is_of_peer = *cluster != *status.cluster;
                let node = PolicyNode::new(&cluster, &name, &record, is_of_peer, |_| true);
                nodes.labelled.push(node);
                let addresses = record
                    .underlay
                    .iter()
                    .chain(&record.routers)
                    .chain(&record.other_addresses)
                    .chain(&record.virtual_addresses);
                match told.get(&*name).filter(|_| *cluster == *status.cluster) {
                    Some(report) if report.for_node => nodes.judged.extend(addresses),
                    Some(report) if report.to_node => nodes.closed.extend(addresses),
                    _ => {}
                }
            }
        }
        Ok(nodes)
    }

    /// Whether the connection is between a pod and its own node, and needs a permission there.
    pub fn is_judged(&self, talk: &ObservedConnection) -> bool {
        talk.own_node().is_some_and(|ip| {
            self.judged.contains(&ip)
                || (talk.destination.address == ip && self.closed.contains(&ip))
        })
    }
}
