//! Finds the workloads of this cluster in the records, as ADD needs them.

mod lookup;

use std::collections::BTreeMap;
use std::time::Duration;

use clustermesh_node_core::records::WorkloadName;
use tracing::info;

use crate::contract::inputs::Topic;
use crate::contract::node::Node;

/// Time that ADD waits for its workload.
pub const WORKLOAD_WAIT: Duration = Duration::from_secs(5);
/// Time after which ADD tries other sources if there is no server.
const BRIEF_WAIT: Duration = Duration::from_millis(500);

/// Properties of a workload that ADD needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownWorkload {
    pub identity: u32,
    pub labels: BTreeMap<String, String>,
    pub has_sidecar: bool,
}

/// The workloads and their identities.
#[derive(Clone)]
pub struct Workloads {
    node: Node,
}

impl Workloads {
    pub const fn new(node: Node) -> Self {
        Self { node }
    }

    /// Returns a workload; `None` also until the records have been listed.
    pub fn get(&self, workload: &WorkloadName) -> Option<KnownWorkload> {
        self.node.reconciler.read(|model| {
            let known = model.workload(workload)?;
            Some(KnownWorkload {
                identity: known.identity?,
                labels: known.labels.clone(),
                has_sidecar: known.has_sidecar,
            })
        })?
    }

    /// Waits for a workload and its identity, at most [`WORKLOAD_WAIT`]. If the records still lack it, the pod starts
    /// with the identity of other workloads with the same labels, if the node knows any. The records correct it later.
    pub async fn find(&self, workload: &WorkloadName, is_connected: bool) -> Option<KnownWorkload> {
        let waits: &[Duration] = if is_connected {
            &[WORKLOAD_WAIT]
        } else {
            &[BRIEF_WAIT, WORKLOAD_WAIT]
        };
        for wait in waits {
            if let Some(known) = self.wait_for(workload, *wait).await {
                return Some(known);
            }
            if let Some(known) = self.by_its_labels(workload).await {
                return Some(known);
            }
        }
        None
    }

    async fn by_its_labels(&self, workload: &WorkloadName) -> Option<KnownWorkload> {
        let manifest = lookup::ask(self.node.files.dir(), workload).await?;
        let identity = self
            .node
            .reconciler
            .read(|now| now.identity_of(&manifest))??;
        info!(
            %workload,
            identity,
            "the server has not announced this pod yet; it starts with the identity of pods with the same labels"
        );
        Some(KnownWorkload {
            identity,
            has_sidecar: manifest.has_sidecar(),
            labels: manifest.metadata.labels,
        })
    }

    async fn wait_for(&self, workload: &WorkloadName, wait: Duration) -> Option<KnownWorkload> {
        let mut changes = self.node.inputs.subscribe(&[Topic::Workloads]);
        let known = async {
            loop {
                if let Some(known) = self.get(workload) {
                    return Some(known);
                }
                changes.changed().await.ok()?;
            }
        };
        tokio::time::timeout(wait, known).await.ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_api::manifest::Manifest;
    use clustermesh_api::names::PODS_SOCKET;
    use clustermesh_api::records::Identity;
    use clustermesh_node_core::change::Change;
    use clustermesh_node_core::policy::Subject;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;
    use crate::fixture::Fixture;

    const CART: &str = r#"{"apiVersion": "clustermesh.io/v1", "kind": "Workload",
        "metadata": {"namespace": "shop", "name": "cart-0", "labels": {"app": "cart"}}}"#;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_pod_without_a_workload_begins_with_the_identity_of_its_labels() {
        const IDENTITY: u32 = 1 << 16 | 301;
        let fixture = Fixture::new("");
        let Ok(Manifest::Workload(manifest)) = Manifest::from_json(CART.as_bytes()) else {
            panic!("no workload");
        };
        let labels = Identity::of_workload("a", "shop", None, &manifest.metadata.labels).unwrap();
        let change = Change::Identity {
            identity: IDENTITY,
            subject: Some(Box::new(Subject::of_identity(&labels))),
        };
        fixture.apply(change);
        let listener = UnixListener::bind(fixture.files.dir().join(PODS_SOCKET)).unwrap();
        tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut lines = BufReader::new(&mut socket);
            lines.read_line(&mut String::new()).await.unwrap();
            socket.write_all(CART.as_bytes()).await.unwrap();
        });
        let name = WorkloadName {
            namespace: "shop".into(),
            name: "cart-0".into(),
        };
        let known = Workloads::new(fixture.node.clone())
            .find(&name, false)
            .await;
        assert_eq!(known.map(|known| known.identity), Some(IDENTITY));
    }
}
