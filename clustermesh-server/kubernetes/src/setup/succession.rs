//! A pod on a new node succeeds the replica that has lost its pod, usually to a drain.
//!
//! The old replica leaves the group before its node loses the label, so each step can be repeated after a crash. Raft refuses
//! a removal that would cost the quorum. The pod then finds a free place, and joins as it does after a Node's deletion.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use clustermesh_api::etcd::rpc::Member;
use clustermesh_kubernetes_admin::cluster::{self, endpoint, internal_addresses};
use clustermesh_kubernetes_core::placement::to_retire;
use clustermesh_process::clock::unix_seconds;
use k8s_openapi::api::core::v1::Node;
use kube::{Client, ResourceExt as _};
use tokio::time::timeout;
use tracing::info;

use super::ServerArgs;
use super::replicas::{self, Urls};

/// A replica that only restarts waits no longer for the others, which may need it for their quorum.
const RESTART_WAIT: Duration = Duration::from_secs(3);

/// Frees a place in the group for the node `here`, unless that has one. It changes nothing without a quorum.
pub(super) async fn make_room(client: &Client, args: &ServerArgs, here: &Node) -> Result<()> {
    if args.replicas == 1 {
        return Ok(());
    }
    if let Some(cluster) = here.labels().get(cluster::SERVER_LABEL) {
        if *cluster == args.cluster
            && replicas::has_data(&args.data_dir)
            && !replicas::is_restored(&args.data_dir)
            && let Ok(Ok(members)) = timeout(RESTART_WAIT, members_by_others(client, args)).await
        {
            // A successor may have removed this replica, and failed before it took the label.
            put_aside_if_removed(args, here, &members)?;
        }
        return Ok(());
    }
    let homes = replicas::labelled(client, args).await?;
    let occupied = replicas::occupied(client, args).await?;
    let retiring = to_retire(&homes, &occupied, args.replicas);
    let has_data = replicas::has_data(&args.data_dir);
    let mut running = replicas::urls(&homes, args.port);
    running.retain(|name, _| occupied.contains(name));
    if running.is_empty() || (retiring.is_empty() && !has_data) {
        return Ok(());
    }
    let store = replicas::store_at(args, running.into_values().collect())?;
    let members = match store.members().await {
        Ok(members) => members,
        // The quorum may need the data on this node, whose Node has lost its label by registering again.
        Err(error) => {
            info!(%error, "the other replicas have no quorum, so all replicas keep their places");
            return Ok(());
        }
    };
    let member_on = |node: &Node| {
        members
            .iter()
            .find(|member| is_on(member, node, args.peer_port))
    };
    if has_data {
        put_aside_if_removed(args, here, &members)?;
    }
    // The group has begun. One of its first nodes that returns must join it, and never try to begin it again.
    cluster::record_first_replicas(client, &args.namespace, &Urls::new()).await?;
    for home in retiring {
        let from = home.name_any();
        if let Some(member) = member_on(home) {
            let removed = store.remove_member(member.id).await;
            removed.with_context(|| {
                format!("cannot remove the replica of node {from}; this pod tries again")
            })?;
        }
        replicas::unlabel(client, &from).await?;
        info!(from, "removed a replica whose pod has left its node");
    }
    Ok(())
}

async fn members_by_others(client: &Client, args: &ServerArgs) -> Result<Vec<Member>> {
    let mut others = replicas::urls(&replicas::labelled(client, args).await?, args.port);
    others.remove(&args.node);
    let store = replicas::store_at(args, others.into_values().collect())?;
    Ok(store.members().await?)
}

/// A server refuses to start with the data of a removed replica.
fn put_aside_if_removed(args: &ServerArgs, here: &Node, members: &[Member]) -> Result<()> {
    if !members
        .iter()
        .any(|member| is_on(member, here, args.peer_port))
    {
        let now = unix_seconds(SystemTime::now());
        let folder = replicas::put_aside(&args.data_dir, &format!("return-{now}"))?;
        info!(folder = %folder.display(), "the data on this node is that of a former replica; it is put aside");
    }
    Ok(())
}

/// A member has no name until it first runs, and a node's address can change.
fn is_on(member: &Member, node: &Node, peer_port: u16) -> bool {
    if !member.name.is_empty() {
        return member.name == node.name_any();
    }
    let mut addresses = internal_addresses(node).into_iter();
    addresses.any(|address| member.peer_ur_ls.contains(&endpoint(address, peer_port)))
}
