//! Labels all nodes while the server relays for a peer, or may do so for members of its roster or for VMs, or the agents have `relay.servers`.
//! The forwarder's DaemonSet selects that label, so it has no pods otherwise.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use clustermesh_api::etcd::rpc::WatchCreateRequest;
use clustermesh_api::peer_secret::Peer;
use clustermesh_api::roster::ROSTER_KEY;
use clustermesh_client::trust::read;
use clustermesh_kubernetes_secrets::reconciler::Reconciler;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_rpc::v1::roster_status::State;
use kube::Client;
use tokio::sync::watch;
use tokio::time::sleep;
use toml::Value;

use super::machines::AGENT_SETTINGS;
use super::nodes::{FORWARDER_LABEL, Nodes};
use super::pod_certificates::enrolment_has;
use super::seats::own_store;
use super::server::PEERS_CACHE;
use super::{ServerArgs, settings};

/// Only local files are read this often.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Does not end.
pub(super) async fn follow(client: &Client, args: &ServerArgs, nodes: &Nodes) {
    let is_member = watch::Sender::new(None);
    let labels = async {
        let mut reconciler = Reconciler::new(
            "cannot label the nodes for the forwarder, which relayed traffic needs",
            POLL_INTERVAL,
            [],
        );
        // Replicas disagree during a rollout. One that kept removing the labels would keep stopping the forwarders.
        let mut may_remove = true;
        loop {
            let label = async {
                let is_member = *is_member.borrow();
                let is_wanted = is_wanted(args, is_member)?;
                let Some(is_wanted) =
                    is_wanted.filter(|is| nodes.is_listed() && (*is || may_remove))
                else {
                    return Ok(());
                };
                may_remove |= is_wanted;
                nodes
                    .label(client, FORWARDER_LABEL, |_| Some(is_wanted))
                    .await?;
                may_remove = is_wanted;
                Ok(())
            };
            reconciler.round(label).await;
        }
    };
    tokio::join!(follow_roster(args, &is_member), labels);
}

/// Says in `is_member` whether the cluster is a member of a mesh. The last answer stays while the server is down.
async fn follow_roster(args: &ServerArgs, is_member: &watch::Sender<Option<bool>>) {
    let step = Step::new(
        Purpose::Task,
        "cannot watch the server's roster, so nodes may lack their forwarder",
    );
    loop {
        let watched = async {
            let server = own_store(args)?;
            let watch = WatchCreateRequest {
                key: ROSTER_KEY.into(),
                ..WatchCreateRequest::default()
            };
            let mut changes = server.watch(vec![watch]).await?;
            // The first response confirms the watch.
            while changes.next().await?.is_some_and(|change| !change.canceled) {
                is_member.send_replace(Some(server.roster().await?.state() == State::Member));
                step.clear();
            }
            anyhow::Ok(())
        };
        step.note(&watched.await);
        sleep(POLL_INTERVAL).await;
    }
}

/// `None` while only the roster could tell, because a restart of this pod must not end the forwarders of a member.
fn is_wanted(args: &ServerArgs, is_member: Option<bool>) -> Result<Option<bool>> {
    let server = settings(&args.out.join("server.toml"))?;
    let relays_vms = enrolment_has(&server, "entry_point") && enrolment_has(&server, "machines");
    let agents = settings(&args.settings.with_file_name(AGENT_SETTINGS))?;
    let relays = agents
        .get("relay")
        .and_then(|relay| relay.get("servers")?.as_table());
    let has_relays = relays.is_some_and(|relays| !relays.is_empty());
    let stored: BTreeMap<String, Peer> = serde_json::from_str(&read(args.out.join(PEERS_CACHE))?)?;
    let relays_peer = has_relayed_peer(&server) || stored.values().any(|peer| peer.relay);
    let is_configured = relays_vms || has_relays || relays_peer;
    Ok(is_configured.then_some(true).or(is_member))
}

fn has_relayed_peer(server: &toml::Table) -> bool {
    let mut peers = server
        .get("peers")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    peers.any(|peer| peer.get("relay").and_then(Value::as_bool) == Some(true))
}
