//! Workloads of this cluster, as ADD needs them. They come from the records, or from the last run until those are
//! listed.

mod lookup;

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use clustermesh_api::manifest::WorkloadManifest;
use clustermesh_node_core::records::WorkloadName;
use tracing::{info, warn};

use crate::base::state::{StateError, StoredIdentity, StoredWorkload};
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
pub struct Workloads {
    node: Node,
    /// Workloads that an earlier run knew.
    cached: HashMap<WorkloadName, KnownWorkload>,
}

impl Workloads {
    /// Reads the workloads that an earlier run has stored.
    pub fn open(node: &Node) -> Result<Self, StateError> {
        let cached = node.files.workloads()?.into_iter().map(|workload| {
            let name = WorkloadName {
                namespace: workload.namespace.into(),
                name: workload.name.into(),
            };
            let known = KnownWorkload {
                identity: workload.identity,
                labels: workload.labels,
                has_sidecar: workload.has_sidecar,
            };
            (name, known)
        });
        Ok(Self {
            node: node.clone(),
            cached: cached.collect(),
        })
    }

    /// Returns the identity of a workload. Until the records have been listed, it is that of the last run.
    pub fn identity_of(&self, workload: &WorkloadName) -> Option<u32> {
        Some(self.state_of(workload)?.0)
    }

    /// As [`Self::identity_of`], and whether the workload has a sidecar.
    pub fn state_of(&self, workload: &WorkloadName) -> Option<(u32, bool)> {
        let listed = self.node.reconciler.read(|model| {
            let known = model.workload(workload)?;
            Some((known.identity?, known.has_sidecar))
        });
        let cached = || self.cached.get(workload);
        listed.unwrap_or_else(|| cached().map(|known| (known.identity, known.has_sidecar)))
    }

    /// Returns the labels of a workload, as far as they are known.
    fn labels_of(&self, workload: &WorkloadName) -> BTreeMap<String, String> {
        let model = self.node.reconciler.snapshot();
        let known = model.as_ref().and_then(|model| model.workload(workload));
        let cached = || self.cached.get(workload).map(|known| &known.labels);
        let labels = known.map(|workload| &workload.labels).or_else(cached);
        labels.cloned().unwrap_or_default()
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
            if let Some((identity, has_sidecar)) = self.wait_for(workload, *wait).await {
                let labels = self.labels_of(workload);
                return Some(KnownWorkload {
                    identity,
                    labels,
                    has_sidecar,
                });
            }
            if let Some(known) = self.by_its_labels(workload).await {
                return Some(known);
            }
        }
        None
    }

    async fn by_its_labels(&self, workload: &WorkloadName) -> Option<KnownWorkload> {
        let manifest = lookup::ask(self.node.files.dir(), workload).await?;
        let identity = self.identity_of_labels(&manifest)?;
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

    /// The identity of pods with the same labels, by the records or, until those are listed, by an earlier run's knowledge.
    fn identity_of_labels(&self, manifest: &WorkloadManifest) -> Option<u32> {
        let subject = {
            let model = self.node.reconciler.snapshot();
            let model = model.as_ref()?;
            if model.is_listed() {
                return model.identity_of(manifest);
            }
            model.subject_of(manifest)?
        };
        // Seldom needed: it would only take memory.
        let stored = tokio::task::block_in_place(|| self.node.files.identities());
        let stored = stored.unwrap_or_else(|error| {
            warn!(%error, "new pods cannot begin until the server is back");
            Vec::new()
        });
        let equal = stored.iter().filter(|known| known.subject == subject);
        equal.map(|known| known.identity).min()
    }

    async fn wait_for(&self, workload: &WorkloadName, wait: Duration) -> Option<(u32, bool)> {
        let mut changes = self.node.inputs.subscribe(&[Topic::Workloads]);
        let known = async {
            loop {
                if let Some(state) = self.state_of(workload) {
                    return Some(state);
                }
                changes.changed().await.ok()?;
            }
        };
        tokio::time::timeout(wait, known).await.ok().flatten()
    }

    /// Stores the known workloads and identities for the next start.
    pub fn store(&self) -> Result<(), StateError> {
        let (mut workloads, mut identities) = {
            let model = self.node.reconciler.snapshot();
            let Some(model) = model.as_ref().filter(|model| model.is_listed()) else {
                return Ok(());
            };
            let workloads = model.workloads().filter_map(|(name, declaration)| {
                Some(StoredWorkload {
                    namespace: name.namespace.to_string(),
                    name: name.name.to_string(),
                    labels: declaration.labels.clone(),
                    identity: declaration.identity?,
                    has_sidecar: declaration.has_sidecar,
                })
            });
            let identities = model
                .own_identities()
                .map(|(identity, subject)| StoredIdentity {
                    identity,
                    subject: subject.clone(),
                });
            let workloads: Vec<StoredWorkload> = workloads.collect();
            let identities: Vec<StoredIdentity> = identities.collect();
            (workloads, identities)
        };
        workloads.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
        identities.sort_by_key(|known| known.identity);
        self.node.files.store_workloads(&workloads)?;
        self.node.files.store_identities(&identities)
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
    async fn after_a_start_without_the_server_new_pods_begin_with_identities_of_before() {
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
        let open = || Workloads::open(&fixture).unwrap();
        open().store().unwrap();

        // Another run, to which no server speaks.
        fixture
            .reconciler
            .observe(clustermesh_node_core::Observation::ListingBegins);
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
        let known = open().find(&name, false).await;
        assert_eq!(known.map(|known| known.identity), Some(IDENTITY));
    }
}
