//! Routes between Services: gives them to the node's proxy, and tells the eBPF programs which connections to redirect.

mod follow;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_conditions::Condition;
use clustermesh_ebpf::abi::CONFIG_ROUTES;
use clustermesh_node_core::lb::routed::frontend_of;
use clustermesh_process::Drain;
use clustermesh_proxy_core::service_routes::SOURCE;
use tokio::sync::watch;
use tracing::warn;

use crate::base::state::StoredEndpoint;
use crate::contract::feature::Feature;
use crate::contract::findings::Findings;
use crate::contract::inputs::Topic;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;
use crate::encryption::EncryptionFeature;
use crate::endpoints::Endpoints;
use crate::proxy::{ProxyFeature, Source};
use follow::Follower;

/// Time that CNI ADD waits for the consumer routes of a pod.
const CONSUMER_WAIT: Duration = Duration::from_secs(5);

/// The agent's side of routes between Services.
pub struct ServiceRoutesFeature {
    node: Node,
    endpoints: Arc<Endpoints>,
    encryption: Arc<EncryptionFeature>,
    source: Source,
    findings: Findings,
    /// `None` before the first pass.
    applied: watch::Sender<Option<Applied>>,
}

/// The outcome of a pass.
#[derive(Default)]
struct Applied {
    /// The namespaces with consumer routes.
    consumers: BTreeSet<String>,
    /// The interfaces of the pods that the pass has seen.
    pods: BTreeSet<u32>,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for ServiceRoutesFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        // The routes of an earlier run stay in force until the records have been read.
        let has_routes = !node.maps.routed.is_empty()?;
        node.settings.set_flag(CONFIG_ROUTES, has_routes)?;
        Ok(Self {
            endpoints: Arc::clone(setup.endpoints),
            encryption: node.features.get()?,
            source: node.features.get::<ProxyFeature>()?.source(SOURCE),
            findings: Findings::new(&node.inputs),
            applied: watch::Sender::default(),
            node,
        })
    }
}

#[tonic::async_trait]
impl Feature for ServiceRoutesFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let topics = &[Topic::Routes, Topic::Services, Topic::Maps];
        let input = self.node.inputs.track("service-routes", topics);
        let held = self.node.maps.routed.entries()?;
        let earlier = held.iter().map(|(key, _)| frontend_of(key)).collect();
        let ending = drain.clone();
        drain.spawn("service-routes", async move {
            tokio::select! {
                () = Follower::new(earlier).run(&self, input) => {}
                () = ending.draining() => {}
            }
        });
        Ok(())
    }

    async fn wait_filled(&self) {
        let _ = self.applied.subscribe().wait_for(Option::is_some).await;
    }

    /// Consumer routes need entries for each pod. Without them, its first requests would miss the routes.
    async fn attached(&self, pod: &StoredEndpoint) {
        let mut applied = self.applied.subscribe();
        let is_ready = |applied: &Option<Applied>| {
            applied.as_ref().is_none_or(|of| {
                !of.consumers.contains(&pod.namespace) || of.pods.contains(&pod.ifindex)
            })
        };
        let ready = async { applied.wait_for(is_ready).await.is_ok() };
        if tokio::time::timeout(CONSUMER_WAIT, ready).await.is_err() {
            let pod = pod.workload();
            warn!(%pod, "the proxy has not confirmed a new pod; it starts, and gets its consumer routes later");
        }
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
    }
}
