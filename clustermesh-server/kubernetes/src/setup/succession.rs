//! The sidecar's part in the group: it notes who votes, starts a new generation from a survivor, and stops replaced replicas.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use clustermesh_api::Endpoint;
use clustermesh_client::probe_servers;
use clustermesh_kubernetes_admin::cluster::{self, CA, Said as _};
use clustermesh_kubernetes_core::group::{Group, State, Upkeep};
use clustermesh_kubernetes_secrets::reconciler::{RESYNC_INTERVAL, Reconciler, events};
use clustermesh_process::clock::since_epoch;
use clustermesh_process::generation::{EMPTIED_FILE, REPLICA_URLS_FILE};
use futures_util::{FutureExt as _, StreamExt as _};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::PostParams;
use kube::runtime::watcher::Event;
use kube::{Api, Client};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::nodes::Nodes;
use super::seats::{self, Seats};
use super::{ServerArgs, pod_certificates, replace, settings};

/// Only this pod's server is asked this often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const FENCE_INTERVAL: Duration = Duration::from_secs(5);
const FENCE_TIMEOUT: Duration = Duration::from_secs(30);

type Data = BTreeMap<String, String>;

/// The sidecar's knowledge of the CA's ConfigMap between two reads.
#[derive(Default)]
struct Published {
    /// The watch has had an event or a failure since the last read.
    may_have_changed: Cell<bool>,
    /// The data in the watch's last event. After a deletion, that is the data which was lost.
    watched: RefCell<Option<Data>>,
    /// The data of the last read.
    read: RefCell<Data>,
}

impl Published {
    /// Does not end.
    async fn follow(&self, client: &Client, args: &ServerArgs) {
        let maps = Api::<ConfigMap>::namespaced(client.clone(), &args.namespace);
        let mut events = events(maps, Some(CA));
        while let Some(event) = events.next().await {
            match event {
                Some(Event::Apply(map) | Event::InitApply(map) | Event::Delete(map)) => {
                    _ = self.watched.replace(map.data)
                }
                Some(Event::Init) => _ = self.watched.take(),
                Some(Event::InitDone) | None => {}
            }
            self.may_have_changed.set(true);
        }
    }
}

/// Does not end.
pub(super) async fn keep(client: &Client, args: &ServerArgs, nodes: &Nodes) {
    let published = Published::default();
    let checks = async {
        let mut reconciler = Reconciler::new("cannot check the server's group", POLL_INTERVAL, []);
        let mut homes = nodes.changes(|node| node.server.clone());
        let (mut quiet, mut reconciled) = (Quiet::default(), None::<(Instant, Option<Data>)>);
        loop {
            let check = async {
                // A failed round must not count as done.
                let last = reconciled.take();
                let has_moved = homes.next().now_or_never().is_some();
                let is_quiet = quiet.check(client, args, &published).await?;
                reconciled = last.filter(|(at, data)| {
                    is_quiet && !has_moved && *data == quiet.held && at.elapsed() < RESYNC_INTERVAL
                });
                if reconciled.is_none() {
                    reconcile(client, args).await?;
                    reconciled = Some((Instant::now(), quiet.held.clone()));
                }
                Ok(())
            };
            reconciler.round(check).await;
        }
    };
    let fences = async {
        loop {
            // The checks report an unreadable record.
            _ = timeout(FENCE_TIMEOUT, fence(args, &published)).await;
            sleep(FENCE_INTERVAL).await;
        }
    };
    tokio::join!(published.follow(client, args), checks, fences);
}

/// Shows this server's certificate to the replicas of earlier generations, which then stop. They may no longer reach Kubernetes.
async fn fence(args: &ServerArgs, published: &Published) -> Result<()> {
    let group = seats::stored(&published.read.borrow())?;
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
    held: Option<Data>,
}

impl Quiet {
    /// Whether all seats vote, and this server has a quorum in the recorded generation. Also restores a deleted ConfigMap,
    /// without which a later loss could not be counted.
    async fn check(
        &mut self,
        client: &Client,
        args: &ServerArgs,
        published: &Published,
    ) -> Result<bool> {
        let (held, namespace) = (self.held.take(), &args.namespace);
        let data = match (&held, published.may_have_changed.take()) {
            (Some(held), false) => held.clone(),
            _ => cluster::published(client, namespace).await?,
        };
        published.read.replace(data.clone());
        let is_changed = held.as_ref() != Some(&data);
        if data.is_empty() && held.is_some() && held == *published.watched.borrow() {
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
            none => none.insert(seats::own_store(args)?),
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

async fn reconcile(client: &Client, args: &ServerArgs) -> Result<()> {
    let own = pod_certificates::generation(args)
        .context("the server's certificate names no generation")?;
    // Only the set-up gets the Raft port as a flag.
    let config = settings(&args.out.join("server.toml"))?;
    let url = config
        .get("replica")
        .and_then(|replica| replica.get("peer_url")?.as_str());
    let url = url.context("server.toml lacks replica.peer_url")?;
    let args = &ServerArgs {
        peer_port: Endpoint::of_url(url)
            .context("replica.peer_url is malformed")?
            .port,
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
