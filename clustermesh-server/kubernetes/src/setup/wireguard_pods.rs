//! Labels the nodes that run WireGuard in user space. The device's DaemonSet selects that label, so other nodes have no such pod.

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_kubernetes_admin::cluster::USERSPACE_LABEL;
use clustermesh_kubernetes_secrets::reconciler::Reconciler;
use clustermesh_rpc::v1::NodeStatus;
use kube::Client;
use tokio::time::sleep;

use super::ServerArgs;
use super::nodes::Nodes;
use super::seats::own_store;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The server's status costs more in a large cluster, so the interval grows by this for each node.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(200);

/// Does not end.
pub(super) async fn follow(client: &Client, args: &ServerArgs, nodes: &Nodes) {
    let mut reconciler = Reconciler::new(
        "cannot label the nodes that need WireGuard in user space",
        POLL_INTERVAL,
        [],
    );
    let mut store = None;
    loop {
        let mut count = 0;
        let label = async {
            let server = store.take().map_or_else(|| own_store(args), Ok)?;
            let reports = store.insert(server).known_mesh_status().await?.nodes;
            let needs = BTreeMap::from_iter(
                reports
                    .iter()
                    .map(|node| (node.node.as_str(), needs_pod(node))),
            );
            nodes
                .label(client, USERSPACE_LABEL, |name| *needs.get(name)?)
                .await?;
            count = reports.len().try_into()?;
            Ok(())
        };
        reconciler.round(label).await;
        sleep(INTERVAL_PER_NODE * count).await;
    }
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
