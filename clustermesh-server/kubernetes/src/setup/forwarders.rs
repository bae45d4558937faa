//! Labels all nodes while the server relays for a peer, or may do so for members of its roster or for VMs, or the agents have `relay.servers`.
//! The forwarder's DaemonSet selects that label, so it has no pods otherwise.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_api::etcd::rpc::WatchCreateRequest;
use clustermesh_api::roster::ROSTER_KEY;
use clustermesh_kubernetes_admin::cluster::{Said as _, endpoint};
use clustermesh_process::LastFault;
use clustermesh_rpc::v1::roster_status::State;
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use toml::Value;
use tracing::warn;

use super::machines::AGENT_SETTINGS;
use super::pod_certificates::enrolment_has;
use super::seats::store_at;
use super::{ServerArgs, settings};

const LABEL: &str = "clustermesh.io/forwarder";
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// The next look goes on with the remaining nodes.
const LOOK_TIMEOUT: Duration = Duration::from_secs(60);

/// Does not end.
pub(super) async fn follow(client: &Client, args: &ServerArgs) {
    let (membership, known) = watch::channel(None);
    tokio::join!(
        follow_roster(args, &membership),
        label(client, args, &known)
    );
}

/// Says in `is_member` whether the cluster is a member of a mesh. The last answer stays while the server is down.
async fn follow_roster(args: &ServerArgs, is_member: &watch::Sender<Option<bool>>) {
    let mut last = LastFault::default();
    loop {
        let watched = async {
            let server = store_at(args, vec![endpoint(Ipv4Addr::LOCALHOST.into(), args.port)])?;
            let watch = WatchCreateRequest {
                key: ROSTER_KEY.into(),
                ..WatchCreateRequest::default()
            };
            let mut changes = server.watch(vec![watch]).await?;
            // The first response confirms the watch.
            while changes.next().await?.is_some_and(|change| !change.canceled) {
                is_member.send_replace(Some(server.roster().await?.state() == State::Member));
                last.clear();
            }
            anyhow::Ok(())
        };
        let ended = watched.await;
        if let Err(error) = ended
            && last.raise(&error)
        {
            warn!(
                error = last.current(),
                "cannot watch the server's roster, so the nodes' label {LABEL} may be outdated; trying again"
            );
        }
        sleep(LOOK_INTERVAL).await;
    }
}

async fn label(client: &Client, args: &ServerArgs, known: &watch::Receiver<Option<bool>>) {
    let (mut may_have_labels, mut last) = (true, LastFault::default());
    loop {
        let is_member = *known.borrow();
        let look = look(client, args, is_member, &mut may_have_labels);
        let looked = timeout(LOOK_TIMEOUT, look).await;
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

async fn look(
    client: &Client,
    args: &ServerArgs,
    is_member: Option<bool>,
    may_have_labels: &mut bool,
) -> Result<()> {
    let server = settings(&args.out.join("server.toml"))?;
    let relays_vms = enrolment_has(&server, "entry_point") && enrolment_has(&server, "machines");
    let agents = settings(&args.settings.with_file_name(AGENT_SETTINGS))?;
    let relays = agents
        .get("relay")
        .and_then(|relay| relay.get("servers")?.as_table());
    let has_relays = relays.is_some_and(|relays| !relays.is_empty());
    let is_wanted =
        relays_vms || has_relays || has_relayed_peer(&server) || is_member == Some(true);
    *may_have_labels |= is_wanted;
    // A restart of this pod must not end the forwarders of a member.
    if !*may_have_labels || (!is_wanted && is_member.is_none()) {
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
