//! Keeps copies of the connections of gateways whose addresses this node may have next.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::Context as _;
use clustermesh_api::names::hubble_server_name;
use clustermesh_node_core::egress::may_have_next;
use clustermesh_process::{ClientTls, Drain};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls::pki_types::ServerName;
use tracing::{info, warn};

use super::{ANSWER_WAIT, News, TOLD_EVERY, receive};
use crate::base::config::Config;
use crate::base::ticks;
use crate::contract::node::Node;
use crate::contract::reconciler::Reconciler;
use crate::egress::EgressFeature;

/// Limit of gateways that are followed.
const GATEWAYS_MAX: usize = 16;

/// A gateway that has addresses which this node may have next.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Gateway {
    underlay: IpAddr,
    addresses: BTreeSet<IpAddr>,
}

/// Follows these gateways until the drain.
pub async fn run(egress: Arc<EgressFeature>, drain: Drain) {
    let Node {
        config, reconciler, ..
    } = &egress.node;
    let has_port = egress.config.copies_port != 0;
    let Some(paths) = config.client().tls.filter(|_| has_port) else {
        return;
    };
    let tls = match ClientTls::load(paths) {
        Ok(tls) => tls,
        Err(error) => {
            warn!(%error, "this node cannot continue the connections of other egress gateways");
            return;
        }
    };
    let mut tasks: BTreeMap<String, (Gateway, JoinHandle<()>)> = BTreeMap::new();
    let mut looks = ticks::every(TOLD_EVERY);
    loop {
        tokio::select! {
            () = looks.tick() => {}
            () = drain.draining() => break,
        }
        let wanted = gateways(config, reconciler);
        tasks.retain(|node, (gateway, task)| {
            let stays = wanted.get(node) == Some(&*gateway);
            if !stays {
                task.abort();
            }
            stays
        });
        for (node, gateway) in wanted {
            if tasks.contains_key(&node) {
                continue;
            }
            let follower = Follower {
                node: node.clone(),
                gateway: gateway.clone(),
                tls: tls.clone(),
                egress: Arc::clone(&egress),
            };
            tasks.insert(node, (gateway, tokio::spawn(follower.run())));
        }
        let count = egress.copies.forget_old();
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        egress.metrics.copies.set(count);
    }
    for (_, task) in tasks.values() {
        task.abort();
    }
}

/// Returns the gateways to follow, by their nodes.
fn gateways(config: &Config, reconciler: &Reconciler) -> BTreeMap<String, Gateway> {
    let model = reconciler.model();
    let Some(model) = model.as_ref() else {
        return BTreeMap::new();
    };
    let cluster = &config.cluster;
    let holders = may_have_next(model.egress_policies(), cluster, &config.node);
    let gateways = holders.into_iter().filter_map(|(node, addresses)| {
        let underlay = model.underlay_of(cluster, node)?;
        let gateway = Gateway {
            underlay,
            addresses,
        };
        Some((node.to_owned(), gateway))
    });
    gateways.take(GATEWAYS_MAX).collect()
}

/// Listens to one gateway.
struct Follower {
    node: String,
    gateway: Gateway,
    tls: ClientTls,
    egress: Arc<EgressFeature>,
}

impl Follower {
    async fn run(self) {
        let mut last = String::new();
        loop {
            if let Err(error) = self.follow().await {
                let text = format!("{error:#}");
                // A failure that repeats is logged only once.
                if text != last {
                    info!(
                        gateway = self.node,
                        error = text,
                        "no news of an egress gateway's connections, which this node would continue; retrying"
                    );
                }
                last = text;
            }
            sleep(TOLD_EVERY).await;
        }
    }

    /// Takes the gateway's news until the connection fails.
    async fn follow(&self) -> anyhow::Result<()> {
        let name = hubble_server_name(&self.egress.node.config.cluster, &self.node);
        let name = ServerName::try_from(name)?;
        let to = SocketAddr::new(self.gateway.underlay, self.egress.config.copies_port);
        let stream = timeout(ANSWER_WAIT, TcpStream::connect(to))
            .await
            .with_context(|| format!("{to} does not answer"))?
            .with_context(|| to.to_string())?;
        let mut stream = timeout(ANSWER_WAIT, self.tls.connect(name, stream))
            .await
            .context("TLS handshake")??;
        let mut is_first = true;
        loop {
            let news: News = timeout(ANSWER_WAIT, receive(&mut stream))
                .await
                .context("it is silent")??;
            let copies = &self.egress.copies;
            let left_out = copies.note(&self.node, &self.gateway.addresses, &news, is_first);
            self.egress.metrics.copies_left_out.inc_by(left_out);
            is_first = false;
        }
    }
}
