//! Keeps copies of the connections of gateways whose addresses this node may have next.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use clustermesh_api::names::hubble_server_name;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{ClientTls, Tasks};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls::pki_types::ServerName;

use super::{SEND_EVERY, STEP_TIMEOUT, receive};
use crate::metrics::count;
use crate::{Gateway, Holder, every};

/// Limit of gateways that are watched.
const HOLDERS_MAX: usize = 16;

/// Runs one task for each of these gateways. Does not end.
pub async fn run(gateway: Arc<Gateway>, tls: ClientTls, tasks: Tasks) {
    let mut group = tasks.group();
    let mut running: BTreeMap<String, (Holder, AbortHandle)> = BTreeMap::new();
    let mut polls = every(SEND_EVERY);
    loop {
        polls.tick().await;
        let wanted = gateway.agent.holders().into_iter().take(HOLDERS_MAX);
        let wanted: BTreeMap<String, Holder> = wanted.collect();
        let stale = running.extract_if(.., |node, (holder, _)| wanted.get(node) != Some(holder));
        stale.for_each(|(_, (_, task))| task.abort());
        for (node, holder) in wanted {
            running.entry(node.clone()).or_insert_with(|| {
                let task = watch(Arc::clone(&gateway), tls.clone(), node, holder.clone());
                (holder, group.spawn("egress-sync-holder", task))
            });
        }
        let copies = gateway.copies.forget_old();
        gateway.metrics.copies.set(count(copies));
    }
}

/// Stays connected to one gateway.
async fn watch(gateway: Arc<Gateway>, tls: ClientTls, node: String, holder: Holder) {
    let step = Step::new(
        Purpose::EgressSync,
        "no conntrack sync from an egress gateway whose connections this node would continue",
    );
    loop {
        let Err(error) = copy(&gateway, &tls, &node, &holder, &step).await;
        step.fail(format_args!("{node}: {error:#}"));
        sleep(SEND_EVERY).await;
    }
}

/// Takes a gateway's updates until the connection fails.
async fn copy(
    gateway: &Gateway,
    tls: &ClientTls,
    node: &str,
    holder: &Holder,
    step: &Step,
) -> anyhow::Result<!> {
    let name = ServerName::try_from(hubble_server_name(&gateway.config.cluster, node))?;
    let to = SocketAddr::new(holder.underlay, gateway.config.sync_port);
    let stream = timeout(STEP_TIMEOUT, TcpStream::connect(to))
        .await
        .with_context(|| format!("{to} does not answer"))?
        .with_context(|| to.to_string())?;
    let mut stream = timeout(STEP_TIMEOUT, tls.connect(name, stream))
        .await
        .context("TLS handshake")??;
    let mut is_first = true;
    loop {
        let update = timeout(STEP_TIMEOUT, receive(&mut stream))
            .await
            .context("it is silent")??;
        let left_out = gateway
            .copies
            .note(node, &holder.addresses, &update, is_first);
        gateway.metrics.copies_left_out.inc_by(left_out);
        is_first = false;
        step.clear();
    }
}
