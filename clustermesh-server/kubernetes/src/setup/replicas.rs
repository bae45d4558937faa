//! Gets a pod its place in the server's group. [`Group::set_up`] decides; this module acts.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clustermesh_kubernetes_admin::cluster::{CA, endpoint};
use clustermesh_kubernetes_core::group::{Disk, Group, Source, Step, Wait};
use clustermesh_process::LastFault;
use clustermesh_process::generation::{EMPTIED_FILE, Generation};
use kube::Client;
use tokio::time::{Instant, sleep, timeout};
use toml::{Table, Value};
use tracing::{info, warn};

use super::seats::{self, Seats};
use super::snapshots::{self, Shelf};
use super::{ServerArgs, copy, data_dir, record, relocation, replace};

/// Annotation of the CA's ConfigMap. Its value is the lost generation, so an agreement counts once.
const CONSENT: &str = "clustermesh.io/accept-data-loss";
/// The file with the reason for which the set-up has last exited.
const REPORTED: &str = "waiting";
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
const LOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// Failed calls are reported after this time.
const FAULT_PATIENCE: Duration = Duration::from_secs(30);
/// A waiting set-up starts over after this time, with new certificates. The kubelet has reset its back-off by then.
const WAIT_MAX: Duration = Duration::from_mins(15);
/// If the other node has no room, a deleted pod comes back here. This pause slows such a loop down.
const MOVE_PAUSE: Duration = Duration::from_secs(5);
/// Replicas that join the first generation within this time belong to the installation.
const INSTALLATION_S: u64 = 300;

/// How a replica finds the others.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Start {
    /// There are none.
    Alone,
    /// At these URLs.
    Join(Vec<String>),
}

/// The outcome of [`enter`].
#[derive(Debug)]
pub(super) struct Entered {
    pub start: Start,
    pub generation: Generation,
    /// No node can hold addresses or identities of an earlier store.
    pub is_new: bool,
}

enum Progress {
    /// The server may start, from this snapshot if there is one.
    Done(Entered, Option<std::path::PathBuf>),
    /// The record has changed.
    Again,
    Waiting,
    /// An operator may have to act.
    Blocked(String),
}

/// Waits until this node has a seat, and prepares the data directory for it.
///
/// `clustermesh status` shows why a set-up has last failed, but each failure doubles the kubelet's back-off, up to five minutes.
/// So this fails once for each reason, and then waits.
pub(super) async fn enter(client: &Client, args: &ServerArgs, address: IpAddr) -> Result<Entered> {
    snapshots::clear_unfinished(&args.data_dir)?;
    let is_handed_over = relocation::unpack(client, args).await?;
    let (url, reported) = (endpoint(address, args.peer_port), args.out.join(REPORTED));
    let (begun, mut answered, mut last) = (Instant::now(), Instant::now(), LastFault::default());
    loop {
        let progress = timeout(LOOK_TIMEOUT, step(client, args, &url, is_handed_over)).await;
        let progress = progress
            .context("the API server or the store does not answer")
            .flatten();
        if progress.is_ok() {
            answered = Instant::now();
        }
        let (reason, is_lasting) = match progress {
            Ok(Progress::Done(entered, snapshot)) => {
                if let Some(snapshot) = snapshot {
                    snapshots::restore(args, &snapshot).await?;
                }
                relocation::discard(client, args).await?;
                // They are usually absent.
                _ = [&reported, &args.out.join(EMPTIED_FILE)].map(std::fs::remove_file);
                return Ok(entered);
            }
            Ok(Progress::Again) if begun.elapsed() < WAIT_MAX => continue,
            Ok(Progress::Again | Progress::Waiting) => {
                ("the other replicas have no quorum yet".to_owned(), false)
            }
            Ok(Progress::Blocked(reason)) => (reason, true),
            Err(error) => (format!("{error:#}"), answered.elapsed() >= FAULT_PATIENCE),
        };
        if is_lasting && !std::fs::read_to_string(&reported).is_ok_and(|before| before == reason) {
            replace(&reported, reason.as_bytes(), 0o600)?;
            bail!(reason);
        }
        ensure!(begun.elapsed() < WAIT_MAX, reason);
        if last.raise(&reason) {
            info!("waiting: {reason}");
        }
        sleep(LOOK_INTERVAL).await;
    }
}

async fn step(
    client: &Client,
    args: &ServerArgs,
    url: &str,
    is_handed_over: bool,
) -> Result<Progress> {
    let Some(mut seats) = Seats::read(client, args).await? else {
        return Ok(Progress::Again);
    };
    if let Some(before) = &seats.renamed_from {
        record::check_replaces(args, before)?;
        let folder = data_dir::put_aside(&args.data_dir, before)?;
        info!(folder = %folder.display(), "the cluster was called {before} and begins with a new store; the old one's data is put aside");
    }
    let (view, store) = seats.view(url).await?;
    let store = store.context("the other replicas have no quorum");
    let disk = if is_handed_over {
        Disk::HandedOver
    } else {
        data_dir::inspect(&args.data_dir)
    };
    let is_new = match seats.group.set_up(&view, disk, args.replicas) {
        Step::Save(next) => return seats.swap(next).await.map(|_| Progress::Again),
        Step::Remove(next, members) => {
            if seats.swap(next).await? {
                remove(&store?, members).await?;
            }
            return Ok(Progress::Again);
        }
        Step::Found(next, Source::Backup) => {
            return found_without_data(client, args, seats, next).await;
        }
        Step::Found(next, Source::Disk) => {
            if !seats
                .swap(Group {
                    has_run: true,
                    is_first: false,
                    ..next
                })
                .await?
            {
                return Ok(Progress::Again);
            }
            let generation = seats.group.generation;
            // Other data may name further members, which the server must drop.
            data_dir::note(&args.data_dir, if is_handed_over { generation } else { 0 })?;
            info!(
                generation,
                "starting a new generation from the data on this node"
            );
            false
        }
        Step::Join(next) => {
            data_dir::clear(&args.data_dir, "return")?;
            if !seats.swap(next).await? {
                return Ok(Progress::Again);
            }
            data_dir::note(&args.data_dir, seats.group.generation)?;
            store?.add_member(url.to_owned(), false).await?;
            seats.group.is_first
                && view.now_unix_s.saturating_sub(seats.group.generation) < INSTALLATION_S
        }
        Step::Resume => {
            if disk == Disk::Replica(None) {
                data_dir::note(&args.data_dir, seats.group.generation)?;
            }
            false
        }
        Step::Move(home) => {
            sleep(MOVE_PAUSE).await;
            // Pods that start together get their nodes one after the other.
            if !seats.occupied().await?.contains(&home) {
                seats::delete_own_pod(client, args).await?;
                return Ok(Progress::Blocked(format!(
                    "{home} has the server's data, and this pod is on {}. If it tolerates that node's taints, it starts there instead",
                    args.node
                )));
            }
            return Ok(Progress::Again);
        }
        Step::Wait(reason) => {
            if let Some(next) = seats.group.after_drain(&view, args.replicas)
                && copy::lacks(client, args).await?.is_none()
            {
                return found_without_data(client, args, seats, next).await;
            }
            return Ok(explain(args, reason));
        }
    };
    Ok(Progress::Done(entered(args, &seats, is_new), None))
}

fn entered(args: &ServerArgs, seats: &Seats<'_>, is_new: bool) -> Entered {
    let others = seats
        .group
        .seats
        .iter()
        .filter(|(node, seat)| **node != args.node && !seat.url.is_empty());
    let others = Vec::from_iter(others.map(|(_, seat)| seat.url.clone()));
    Entered {
        start: if others.is_empty() {
            Start::Alone
        } else {
            Start::Join(others)
        },
        generation: seats::generation(&seats.group),
        is_new,
    }
}

/// Raft refuses a removal that would cost the quorum, so one may succeed only after another.
async fn remove(store: &clustermesh_client::Client, members: Vec<u64>) -> Result<()> {
    let mut outcome = Ok(());
    for id in members {
        match store.remove_member(id).await {
            Ok(()) => info!(
                replica = format!("{id:016x}"),
                "removed a replica that has lost its node, data or pod"
            ),
            failed => outcome = failed,
        }
    }
    outcome.context("cannot remove a former replica")
}

async fn found_without_data(
    client: &Client,
    args: &ServerArgs,
    mut seats: Seats<'_>,
    next: Group,
) -> Result<Progress> {
    // The server writes its copy before the sidecar notes that it has run. The copy also outlasts a deleted record.
    let has_run =
        next.has_run || (seats.renamed_from.is_none() && copy::exists(client, args).await?);
    let snapshot = match Shelf::of(args)? {
        Some(shelf) if has_run => shelf.newest()?,
        _ => None,
    };
    let lost = seats.group.generation.to_string();
    if has_run
        && snapshot.is_none()
        && seats.annotation(CONSENT) != Some(&lost)
        && let Some(lack) = copy::lacks(client, args).await?
    {
        return Ok(Progress::Blocked(format!(
            "all replicas have lost their data, and {lack}. Restore a snapshot on this node with `clustermesh snapshot restore FILE \
             --data-dir {} --name {} --cluster {}`. To start without that data, run \
             `kubectl -n {} annotate --overwrite configmap {CA} {CONSENT}={lost}`",
            args.data_dir.display(),
            args.node,
            args.cluster,
            args.namespace,
        )));
    }
    data_dir::clear(
        &args.data_dir,
        if snapshot.is_some() {
            "snapshot"
        } else {
            "return"
        },
    )?;
    if !seats
        .swap(Group {
            has_run,
            is_first: !has_run,
            ..next
        })
        .await?
    {
        return Ok(Progress::Again);
    }
    let generation = seats.group.generation;
    data_dir::note(&args.data_dir, generation)?;
    if has_run {
        let source = snapshot.as_ref().map_or_else(
            || "the copy in Kubernetes".to_owned(),
            |path| path.display().to_string(),
        );
        warn!(
            generation,
            "no replica can bring its data; starting a new generation from {source}"
        );
    }
    Ok(Progress::Done(entered(args, &seats, !has_run), snapshot))
}

fn explain(args: &ServerArgs, reason: Wait) -> Progress {
    Progress::Blocked(match reason {
        Wait::Quorum => return Progress::Waiting,
        Wait::Full => format!(
            "all {} replicas run on other nodes. Scale the StatefulSet only by the Helm value server.replicas",
            args.replicas
        ),
        Wait::Nodes(nodes) => {
            let (here, others) = (&args.node, nodes.join(" and "));
            format!(
                "the server's data is on {others}, and no quorum of other replicas can copy it to {here}. Uncordon {others} or bring it \
                 back. If its machine is gone for good, delete it with `kubectl delete node`"
            )
        }
    })
}

/// `[replica]` of this node's server.
pub(super) fn section(args: &ServerArgs, listen: &str, address: IpAddr, start: Start) -> Table {
    let text = |text: String| Value::String(text);
    let list = |texts: Vec<String>| Value::Array(texts.into_iter().map(Value::String).collect());
    let (key, replicas) = match start {
        Start::Alone => (
            "initial_cluster",
            vec![format!(
                "{}={}",
                args.node,
                endpoint(address, args.peer_port)
            )],
        ),
        Start::Join(urls) => ("join", urls),
    };
    let url = |port: u16| endpoint(address, port);
    let entries = [
        ("name", text(args.node.clone())),
        ("listen_peer", text(format!("{listen}:{}", args.peer_port))),
        ("peer_url", text(url(args.peer_port))),
        ("client_urls", list(vec![url(args.port)])),
        (key, list(replicas)),
    ];
    let entries = entries.map(|(key, value)| (key.to_owned(), value));
    entries.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use clustermesh_kubernetes_admin::cluster::{SERVER_CLUSTER_ID, SERVER_LABEL, earlier_cluster};
    use k8s_openapi::api::core::v1::Node;
    use serde_json::json;

    #[test]
    fn a_cluster_with_another_name_or_number_is_another_one() {
        let node = |annotations| {
            let node =
                json!({"metadata": {"labels": {SERVER_LABEL: "east"}, "annotations": annotations}});
            serde_json::from_value::<Node>(node).unwrap()
        };
        let known = node(json!({SERVER_CLUSTER_ID: "1"}));
        assert_eq!(earlier_cluster(&known, "east", 1), None);
        for (name, id) in [("west", 1), ("east", 2)] {
            assert_eq!(earlier_cluster(&known, name, id).unwrap(), "east-1");
        }
        let unnumbered = node(json!({}));
        assert_eq!(earlier_cluster(&unnumbered, "east", 2), None);
        assert_eq!(
            earlier_cluster(&unnumbered, "west", 2).unwrap(),
            "east-unknown"
        );
        assert_eq!(earlier_cluster(&Node::default(), "east", 1), None);
    }
}
