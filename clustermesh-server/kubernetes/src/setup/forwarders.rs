//! Labels all nodes while the server relays for a peer, or may do so for VMs, or the agents have `relay.servers`.
//! The forwarder's DaemonSet selects that label, so it has no pods otherwise.

use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_admin::cluster::Said as _;
use clustermesh_process::LastFault;
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::time::{sleep, timeout};
use toml::Value;
use tracing::warn;

use super::machines::AGENT_SETTINGS;
use super::pod_certificates::enrolment_has;
use super::{ServerArgs, settings};

const LABEL: &str = "clustermesh.io/forwarder";
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// The next look goes on with the remaining nodes.
const LOOK_TIMEOUT: Duration = Duration::from_secs(60);

/// Does not end.
pub(super) async fn follow(client: &Client, args: &ServerArgs) {
    let (mut may_have_labels, mut last) = (true, LastFault::default());
    loop {
        let looked = timeout(LOOK_TIMEOUT, look(client, args, &mut may_have_labels)).await;
        match looked.context("the API server is slow").flatten() {
            Ok(()) => _ = last.clear(),
            Err(error) if last.raise(&error) => warn!(
                error = last.current(),
                "cannot update the nodes' label {LABEL}, which relayed traffic needs; trying again"
            ),
            Err(_) => {}
        }
        sleep(LOOK_INTERVAL).await;
    }
}

async fn look(client: &Client, args: &ServerArgs, may_have_labels: &mut bool) -> Result<()> {
    let server = settings(&args.out.join("server.toml"))?;
    let relays_vms = enrolment_has(&server, "entry_point") && enrolment_has(&server, "machines");
    let agents = settings(&args.settings.with_file_name(AGENT_SETTINGS))?;
    let relays = agents
        .get("relay")
        .and_then(|relay| relay.get("servers")?.as_table());
    let has_relays = relays.is_some_and(|relays| !relays.is_empty());
    let is_wanted = relays_vms || has_relays || has_relayed_peer(&server);
    *may_have_labels |= is_wanted;
    if !*may_have_labels {
        return Ok(());
    }
    let selector = format!("{}{LABEL}", if is_wanted { "!" } else { "" });
    let (nodes, params) = (
        Api::<Node>::all(client.clone()),
        ListParams::default().labels(&selector).match_any(),
    );
    let patch = Patch::Merge(json!({"metadata": {"labels": {LABEL: is_wanted.then_some("true")}}}));
    for node in nodes.list_metadata(&params).await.said()?.items {
        nodes
            .patch_metadata(&node.name_any(), &PatchParams::default(), &patch)
            .await
            .said()?;
    }
    *may_have_labels = is_wanted;
    Ok(())
}

fn has_relayed_peer(server: &toml::Table) -> bool {
    let mut peers = server
        .get("peers")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    peers.any(|peer| peer.get("relay").and_then(Value::as_bool) == Some(true))
}
