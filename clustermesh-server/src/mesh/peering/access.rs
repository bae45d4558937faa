//! Tells VMs how to read from a peer, for the time in which this cluster's servers are down.

use std::sync::Arc;

use anyhow::Context as _;
use clustermesh_ca::Bundle;
use clustermesh_client::trust::{LOOK_INTERVAL, read};
use clustermesh_decisions::peering::access::{PeerAccess, key, settings_for};
use clustermesh_decisions::peering::addresses::PeerAddresses;
use clustermesh_decisions::{Reader, Txn};
use clustermesh_process::Pem;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::tick::tick;
use tokio::sync::watch;

use super::status::config_key;
use super::{Shared, client_config};
use crate::config::{Config, MAX_ENDPOINTS_PER_PEER, PeerConfig};
use crate::mesh::reader::LiveReader;

/// Keeps the peer's record current while this replica leads. Runs until it is dropped, and does nothing in a cluster without VMs.
pub(super) async fn publish(
    shared: Arc<Shared>,
    mut current: watch::Receiver<Arc<Config>>,
    peer: PeerConfig,
) {
    let has_vms = |config: &Arc<Config>| config.enrolment.iter().any(|section| section.machines);
    if current.wait_for(has_vms).await.is_err() {
        return std::future::pending().await;
    }
    let step = Step::new(Purpose::Task, "cannot tell VMs how to read from a peer");
    loop {
        let config = Arc::clone(&current.borrow());
        let written = write(&shared, &config, &peer).await;
        step.set(
            written
                .err()
                .map(|error| format!("{}: {error:#}", peer.name)),
        );
        // The files change without notice.
        tick(LOOK_INTERVAL).await;
    }
}

async fn write(shared: &Shared, config: &Config, peer: &PeerConfig) -> anyhow::Result<()> {
    let stored = |key: &[u8]| LiveReader(&shared.store).get(key).map(|kv| kv.value);
    // The record ends with the copy, so it must not begin without one.
    if shared.store.leading_term().is_none() || stored(&config_key(&peer.name)).is_none() {
        return Ok(());
    }
    let files = config.peer_tls(peer);
    let value = PeerAccess {
        endpoints: endpoints(shared, config, peer),
        server_name: peer.server_name.clone(),
        ca: without_keys(&files.ca)?,
        chain: without_keys(&files.cert)?,
        follow_evacuations: peer.follow_evacuations,
        quota: shared.quota,
        settings: settings_for(&shared.terms().settings, &peer.name),
    }
    .encode();
    if stored(key(&peer.name).as_bytes()).as_deref() != Some(&value[..]) {
        let mut txn = Txn::new();
        txn.put(key(&peer.name), value);
        shared.store.txn_planned(txn.into_request()).await?;
    }
    Ok(())
}

fn endpoints(shared: &Shared, config: &Config, peer: &PeerConfig) -> Vec<String> {
    if peer.endpoints.is_empty() {
        return Vec::new();
    }
    let seeds = client_config(config, peer).endpoints;
    let known = PeerAddresses::read(&LiveReader(&shared.store), &peer.name, &seeds);
    let mut urls = known.endpoints();
    for url in known.fallbacks() {
        if urls.len() < MAX_ENDPOINTS_PER_PEER && !urls.contains(&url) {
            urls.push(url);
        }
    }
    urls
}

/// One file may hold both a certificate and its key.
fn without_keys(pem: &Pem) -> anyhow::Result<String> {
    let bundle = Bundle::parse(&read(pem)?).with_context(|| pem.to_string())?;
    Ok(bundle.pem())
}
