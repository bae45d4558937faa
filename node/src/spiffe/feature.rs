//! The Workload API as a feature of the agent.

use std::path::PathBuf;
use std::sync::Arc;

use clustermesh_api::limits::MAX_DNS_SUBDOMAIN_BYTES;
use clustermesh_client::Client;
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::features::SVID_MISSING;
use clustermesh_conditions::catalogue::in_force::TRUST_DOMAIN;
use clustermesh_node_core::spiffe::Cache;
use clustermesh_process::Drain;
use clustermesh_process::clock::unix_ms;
use tokio::sync::watch;
use tracing::warn;

use super::config::Spiffe;
use super::metrics::SpiffeMetrics;
use super::{jwt, socket, svids};
use crate::base::config::Config;
use crate::base::config::section::SectionReader;
use crate::contract::feature::Feature;
use crate::contract::findings::Findings;
use crate::contract::inputs::Topic;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;

/// The Workload API, and the SVIDs that it serves.
pub struct SpiffeFeature {
    node: Node,
    client: Client,
    cache: watch::Sender<Cache>,
    metrics: SpiffeMetrics,
    findings: Findings,
}

impl SpiffeFeature {
    /// The SVIDs and bundles, for the node's proxy.
    pub(crate) fn svids(&self) -> watch::Receiver<Cache> {
        self.cache.subscribe()
    }
}

#[tonic::async_trait(?Send)]
impl Lifecycle for SpiffeFeature {
    const SECTION: Option<SectionReader> = Some(SectionReader::of::<Spiffe>());

    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let stored = node
            .files
            .read_or_default(svids::FILE)
            .unwrap_or_else(|error| {
                warn!(%error, "ignoring the stored SVIDs; requesting new ones");
                Cache::default()
            });
        let mut cache = Cache::restore(&node.config.cluster, stored);
        cache.expire(unix_ms());
        Ok(Self {
            findings: Findings::new(&node.inputs),
            node,
            client: setup.client.clone(),
            cache: watch::Sender::new(cache),
            metrics: SpiffeMetrics::register(setup.registry),
        })
    }

    fn paths(config: &Config) -> Vec<PathBuf> {
        vec![config.state_dir.join(svids::FILE), socket::path(config)]
    }
}

#[tonic::async_trait]
impl Feature for SpiffeFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let Self {
            node,
            client,
            cache,
            metrics,
            findings,
        } = &*self;
        let input = node.inputs.track("spiffe", &[Topic::Mesh]);
        drain.spawn("spiffe", svids::follow(node.clone(), cache.clone(), input));
        let renew = svids::renew(node.clone(), cache.clone(), client.clone(), metrics.clone());
        drain.spawn("spiffe-renewal", renew);
        drain.spawn(
            "spiffe-store",
            svids::store(node.clone(), cache.subscribe(), metrics.clone()),
        );
        let input = node.inputs.track("spiffe-jwt", &[Topic::Mesh]);
        drain.spawn(
            "spiffe-jwt",
            jwt::follow(node.clone(), cache.clone(), input),
        );
        let jwts = jwt::Jwts::new(node, client.clone(), metrics.clone());
        drain.spawn(
            "spiffe-api",
            socket::run(
                node.clone(),
                findings.clone(),
                cache.subscribe(),
                jwts,
                metrics.clone(),
            ),
        );
        Ok(())
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
        let snapshot = self.node.reconciler.snapshot();
        for (peer, domain) in snapshot
            .iter()
            .flat_map(|now| now.unexpected_trust_domains())
        {
            let domain = &domain[..domain.floor_char_boundary(MAX_DNS_SUBDOMAIN_BYTES)];
            let detail = format!(
                "its SVIDs are refused, because it signs for {domain:?}; correct spiffe.peer_trust_domains on this cluster's servers"
            );
            found.push(TRUST_DOMAIN.raise(format!("cluster {peer}"), detail));
        }
        let cache = self.cache.borrow();
        let mut missing = cache
            .all()
            .filter_map(|(holder, svid)| Some((holder, svid.err()?)));
        if let Some((holder, reason)) = missing.next() {
            let (namespace, name, count) = (&holder.namespace, &holder.name, missing.count() + 1);
            // In the cause, these would give each node an entry of its own.
            let remedy = format!(
                "{}. Affected workloads: {count}, such as {namespace}/{name}",
                SVID_MISSING.remedy
            );
            let cause = format!("workloads have no SPIFFE SVID: {reason}");
            found.push(SVID_MISSING.raise("", cause).with_remedy(remedy));
        }
    }
}
