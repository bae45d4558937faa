//! The sidecar's part in the group: it notes who votes, starts a new generation from a survivor, and stops replaced replicas.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use clustermesh_client::probe_servers;
use clustermesh_kubernetes_admin::cluster::{self, CA, Said as _};
use clustermesh_kubernetes_core::group::{Group, State, Upkeep};
use clustermesh_process::LastFault;
use clustermesh_process::clock::since_epoch;
use clustermesh_process::generation::{EMPTIED_FILE, REPLICA_URLS_FILE};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::PostParams;
use kube::{Api, Client};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::seats::{self, Seats};
use super::{ServerArgs, pod_certificates, replace, settings};

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
const LOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// A voter with a quorum lists the Nodes once in so many looks, because that is expensive in a large cluster.
const QUIET_LOOKS: u32 = 60;
const FENCE_INTERVAL: Duration = Duration::from_secs(5);

/// Does not end.
pub(super) async fn keep(client: &Client, args: &ServerArgs) {
    let looks = async {
        let (mut quiet, mut last) = (Quiet::default(), LastFault::default());
        for count in (0..QUIET_LOOKS).cycle() {
            let looked = async {
                if quiet.check(client, args).await? && count != 0 {
                    return Ok(());
                }
                look(client, args).await
            };
            match timeout(LOOK_TIMEOUT, looked)
                .await
                .context("the API server does not answer")
                .flatten()
            {
                Ok(()) => _ = last.clear(),
                Err(error) if last.raise(&error) => warn!(
                    error = last.current(),
                    "cannot check the server's group; trying again"
                ),
                Err(_) => {}
            }
            sleep(LOOK_INTERVAL).await;
        }
    };
    let fences = async {
        loop {
            // The looks report an unreadable record.
            _ = timeout(LOOK_TIMEOUT, fence(client, args)).await;
            sleep(FENCE_INTERVAL).await;
        }
    };
    tokio::join!(looks, fences);
}

/// Shows this server's certificate to the replicas of earlier generations, which then stop. They may no longer reach Kubernetes.
async fn fence(client: &Client, args: &ServerArgs) -> Result<()> {
    let group = seats::stored(&cluster::published(client, &args.namespace).await?)?;
    let former = group
        .unwrap_or_default()
        .to_fence(since_epoch(SystemTime::now()).as_secs());
    if !former.is_empty() {
        probe_servers(
            &seats::client_config(args, "server", Vec::new()),
            &args.cluster,
            &former,
        )
        .await?;
    }
    Ok(())
}

/// Raft learns new addresses only with a quorum, which may in turn need them.
fn write_urls(args: &ServerArgs, group: &Group) -> Result<()> {
    let urls = BTreeMap::from_iter(group.seats.iter().map(|(node, seat)| (node, &seat.url)));
    let (path, text) = (args.out.join(REPLICA_URLS_FILE), serde_json::to_vec(&urls)?);
    if !std::fs::read(&path).is_ok_and(|written| written == text) {
        replace(&path, &text, 0o644)?;
    }
    Ok(())
}

/// The state of the cheap check.
#[derive(Default)]
struct Quiet {
    /// The connection to this pod's server.
    local: Option<clustermesh_client::Client>,
    /// The ConfigMap's data, if the last check found all well. Older data could bring a replaced generation back.
    held: Option<BTreeMap<String, String>>,
}

impl Quiet {
    /// Whether all seats vote, and this server has a quorum in the recorded generation. Also restores a deleted ConfigMap,
    /// without which a later loss could not be counted.
    async fn check(&mut self, client: &Client, args: &ServerArgs) -> Result<bool> {
        let (held, namespace) = (self.held.take(), &args.namespace);
        let data = cluster::published(client, namespace).await?;
        let is_changed = held.as_ref() != Some(&data);
        if data.is_empty() && held.is_some() {
            let mut map = ConfigMap {
                data: held,
                ..ConfigMap::default()
            };
            map.metadata.name = Some(CA.to_owned());
            let created = Api::namespaced(client.clone(), namespace)
                .create(&PostParams::default(), &map)
                .await;
            created
                .said()
                .with_context(|| format!("cannot restore ConfigMap {namespace}/{CA}"))?;
            warn!("ConfigMap {namespace}/{CA} was deleted; restored it");
        }
        let group = seats::stored(&data)?.unwrap_or_default();
        write_urls(args, &group)?;
        let store = match &mut self.local {
            Some(store) => store,
            none => none.insert(seats::store_at(
                args,
                vec![format!("https://127.0.0.1:{}", args.port)],
            )?),
        };
        let is_quiet = pod_certificates::generation(args) == Some(seats::generation(&group))
            && group.seats.values().all(|seat| seat.state == State::Voter)
            && matches!(
                timeout(seats::QUORUM_WAIT, store.members()).await,
                Ok(Ok(_))
            );
        if is_quiet && is_changed {
            info!(
                "generation {} has a quorum; voters: {}",
                group.generation,
                group.seats.len()
            );
        }
        self.held = is_quiet.then_some(data);
        Ok(is_quiet)
    }
}

async fn look(client: &Client, args: &ServerArgs) -> Result<()> {
    let own = pod_certificates::generation(args)
        .context("the server's certificate names no generation")?;
    // Only the set-up gets the Raft port as a flag.
    let config = settings(&args.out.join("server.toml"))?;
    let url = config
        .get("replica")
        .and_then(|replica| replica.get("peer_url")?.as_str());
    let url = url.context("server.toml lacks replica.peer_url")?;
    let args = &ServerArgs {
        peer_port: url.rsplit(':').next().unwrap_or_default().parse()?,
        ..args.clone()
    };
    let Some(mut seats) = Seats::read(client, args).await? else {
        return Ok(());
    };
    if seats.has_lost_address(url) {
        warn!(
            url,
            "this node has another address now; deleting the pod, whose successor uses it"
        );
        return seats::delete_own_pod(client, args).await;
    }
    let (view, _) = seats.view(url).await?;
    let step = if args.out.join(EMPTIED_FILE).exists() {
        Upkeep::Replace
    } else {
        seats.group.keep(&view, own.number)
    };
    match step {
        Upkeep::Stay => Ok(()),
        Upkeep::Save(next) => seats.swap(next).await.map(drop),
        Upkeep::Promote => {
            let generation = seats::generation(&seats.group);
            warn!(
                generation = generation.number,
                "a majority of the replicas has lost its Nodes or disks; starting a new generation from this replica"
            );
            pod_certificates::enter(client, args, generation).await
        }
        Upkeep::Replace => {
            warn!(
                "this replica is no longer a member of the store; deleting its pod, whose successor joins again"
            );
            seats::delete_own_pod(client, args).await
        }
    }
}
