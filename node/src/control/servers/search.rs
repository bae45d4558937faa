//! Searches the servers at their known addresses, and then on the cluster's nodes, where Kubernetes moves them.

use std::net::IpAddr;
use std::path::Path;

use clustermesh_api::keys::Kind;
use clustermesh_api::records::Node;
use clustermesh_client::locator::{Leads, Locator};
use clustermesh_client::probe_servers;
use clustermesh_node_core::membership::Learnt;
use clustermesh_rpc::v1::agent_watch_response::Message;
use tracing::debug;

use crate::base::config::Config;
use crate::control::record_cache;

/// Rounds for which a command waits.
const ROUNDS_MAX: usize = 8;

/// The progress of one search.
#[derive(Default)]
pub(super) struct Search {
    /// The nodes' addresses; `None` until the record cache is read.
    nodes: Option<Vec<IpAddr>>,
    locator: Locator,
}

impl Search {
    /// Without `nodes`, as after a restart, the search takes those of the record cache.
    pub(super) fn among(nodes: Vec<IpAddr>) -> Self {
        Self {
            nodes: (!nodes.is_empty()).then_some(nodes),
            locator: Locator::default(),
        }
    }

    /// Repeats rounds until a server answers, all nodes were probed, or [`ROUNDS_MAX`] is reached.
    pub(super) async fn all_rounds(mut self, config: &Config, learnt: &Learnt) -> Vec<String> {
        for _ in 0..ROUNDS_MAX {
            let answering = self.round(config, learnt).await;
            if !answering.is_empty() || self.locator.has_tried_all() {
                return answering;
            }
        }
        Vec::new()
    }

    /// Returns the URLs at which a server answers.
    pub(super) async fn round(&mut self, config: &Config, learnt: &Learnt) -> Vec<String> {
        let known = learnt.candidates();
        let answering = probe(config, &known).await;
        // A proxy leads to no node, and its owner would see a scan.
        if !answering.is_empty() || config.server.proxy().is_some() {
            return answering;
        }
        if self.nodes.is_none() {
            let (folder, cluster) = (config.state_dir.clone(), config.cluster.clone());
            let read = tokio::task::spawn_blocking(move || cached_nodes(&folder, &cluster));
            self.nodes = read.await.ok();
        }
        let leads = Leads {
            nodes: self.nodes.clone().unwrap_or_default(),
            ..Leads::default()
        };
        self.follow(config, learnt, leads).await
    }

    /// Returns the URLs, apart from the known ones, at which `leads` find a server.
    pub(super) async fn follow(
        &mut self,
        config: &Config,
        learnt: &Learnt,
        mut leads: Leads,
    ) -> Vec<String> {
        leads.ports = learnt.ports();
        // A member trusts the nodes of its own cluster with the choice of addresses.
        let urls = self.locator.candidates(leads, <[String]>::to_vec).await;
        let known = learnt.candidates();
        let urls = Vec::from_iter(urls.into_iter().filter(|url| !known.contains(url)));
        probe(config, &urls).await
    }
}

/// Returns those of `urls` at which a server of this cluster answers.
pub(super) async fn probe(config: &Config, urls: &[String]) -> Vec<String> {
    let probed = probe_servers(&config.client(), &config.cluster, urls).await;
    // The caller's own connection reports unreadable certificates.
    probed
        .inspect_err(|error| debug!(%error, "cannot probe the servers"))
        .unwrap_or_default()
}

/// The cache may have any age, because its addresses only say where to probe.
fn cached_nodes(state_dir: &Path, cluster: &str) -> Vec<IpAddr> {
    let prefix = Kind::Nodes.state_prefix(cluster);
    let messages = record_cache::listing(state_dir).into_iter().flatten();
    messages
        .flat_map(|message| match message {
            Message::Listing(listing) => listing.kvs,
            _ => Vec::new(),
        })
        .filter(|record| record.key.starts_with(prefix.as_bytes()))
        .filter_map(|record| Node::decode(&record.value).ok())
        .filter(|node| node.machine().is_none())
        .flat_map(|node| [true, false].map(|is_v4| node.tunnel_endpoint(is_v4)))
        .flatten()
        .collect()
}
