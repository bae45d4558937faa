//! Labels the nodes that run WireGuard in user space. The device's DaemonSet selects that label, so other nodes have no such pod.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clustermesh_kubernetes_admin::cluster::{Said as _, USERSPACE_LABEL, endpoint, unless_absent};
use clustermesh_process::LastFault;
use clustermesh_rpc::v1::NodeStatus;
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::ServerArgs;
use super::seats::store_at;

const LOOK_INTERVAL: Duration = Duration::from_secs(3);
/// A look costs more in a large cluster, so the interval grows by this for each node.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(200);
/// The next look goes on with the remaining nodes.
const LOOK_TIMEOUT: Duration = Duration::from_secs(60);

/// Does not end.
pub(super) async fn follow(client: &Client, args: &ServerArgs) {
    let (mut store, mut nodes, mut last) = (None, 0, LastFault::default());
    loop {
        sleep(LOOK_INTERVAL + INTERVAL_PER_NODE * nodes).await;
        let look = async {
            let own = || store_at(args, vec![endpoint(Ipv4Addr::LOCALHOST.into(), args.port)]);
            let server = store.take().map_or_else(own, Ok)?;
            let reports = store.insert(server).known_mesh_status().await?.nodes;
            nodes = reports.len().try_into()?;
            label(client, &reports).await
        };
        match timeout(LOOK_TIMEOUT, look)
            .await
            .context("no answer")
            .flatten()
        {
            Ok(()) => _ = last.clear(),
            Err(error) if last.raise(&error) => warn!(
                error = last.current(),
                "cannot update the nodes' label {USERSPACE_LABEL}; trying again"
            ),
            Err(_) => {}
        }
    }
}

async fn label(client: &Client, reports: &[NodeStatus]) -> Result<()> {
    let api = Api::<Node>::all(client.clone());
    for (is_wanted, selector) in [
        (true, format!("!{USERSPACE_LABEL}")),
        (false, USERSPACE_LABEL.to_owned()),
    ] {
        let names = BTreeSet::from_iter(
            reports
                .iter()
                .filter(|node| needs_pod(node) == Some(is_wanted))
                .map(|node| &node.node),
        );
        if names.is_empty() {
            continue;
        }
        let patch = Patch::Merge(
            json!({"metadata": {"labels": {USERSPACE_LABEL: is_wanted.then_some("true")}}}),
        );
        let params = ListParams::default().labels(&selector).match_any();
        for node in api.list_metadata(&params).await.said()?.items {
            let name = node.name_any();
            if names.contains(&name) {
                unless_absent(api.patch_metadata(&name, &PatchParams::default(), &patch))
                    .await
                    .said()?;
            }
        }
    }
    Ok(())
}

/// `None` while the agent has not reported. Its device must then stay.
fn needs_pod(node: &NodeStatus) -> Option<bool> {
    match node
        .encryption
        .as_ref()
        .map(|report| report.backend.as_str())
    {
        Some("userspace") => Some(true),
        Some("kernel") => Some(false),
        Some(_) => None,
        None => {
            let sending = node.sending.as_ref()?;
            (sending.encryption == "off" && !sending.clusters.values().any(|is_on| *is_on))
                .then_some(false)
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_rpc::v1::{EncryptionReport, SendingReport};

    use super::*;

    #[test]
    fn a_device_keeps_its_pod_while_its_agent_restarts() {
        for (backend, mode, expected) in [
            (Some("userspace"), Some("off"), Some(true)),
            (Some("kernel"), Some("all"), Some(false)),
            (None, Some("off"), Some(false)),
            (None, Some("inter-cluster"), None),
            (None, None, None),
        ] {
            let node = NodeStatus {
                encryption: backend.map(|name| EncryptionReport {
                    backend: name.to_owned(),
                    ..EncryptionReport::default()
                }),
                sending: mode.map(|name| SendingReport {
                    encryption: name.to_owned(),
                    ..SendingReport::default()
                }),
                ..NodeStatus::default()
            };
            assert_eq!(needs_pod(&node), expected, "{backend:?} {mode:?}");
        }
    }
}
