//! Transparent mTLS: gives the node's proxy the SVIDs of the pods that use it, the bundles, and the SPIFFE IDs of their peers.
//!
//! The compiler of policies decides who uses it, and writes the entries by which the eBPF programs redirect.

mod follow;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::in_force::MTLS_FAILS;
use clustermesh_process::Drain;
use clustermesh_proxy_core::feed::Event;
use clustermesh_proxy_core::mtls::SOURCE;
use tokio::sync::watch;
use tracing::warn;

use crate::base::metrics::{Counters, labels, metrics};
use crate::base::state::StoredEndpoint;
use crate::contract::feature::Feature;
use crate::contract::inputs::Topic;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;
use crate::encryption::EncryptionFeature;
use crate::endpoints::Endpoints;
use crate::policy::PolicyFeature;
use crate::proxy::{ProxyFeature, Source};
use crate::spiffe::SpiffeFeature;

/// Time that CNI ADD waits for the proxy to learn of a pod.
const PROXY_WAIT: Duration = Duration::from_secs(5);

metrics! {
    /// Metrics of transparent mTLS.
    pub struct MtlsMetrics in "clustermesh_node_mtls" {
        /// Connections, by this node's side and the result: verified, or the reason for their refusal
        connections: Counters,
    }
}

/// The agent's side of transparent mTLS.
pub struct MtlsFeature {
    node: Node,
    endpoints: Arc<Endpoints>,
    encryption: Arc<EncryptionFeature>,
    policy: Arc<PolicyFeature>,
    spiffe: Arc<SpiffeFeature>,
    source: Source,
    applied: watch::Sender<Applied>,
}

/// The outcome of a pass.
#[derive(Default)]
struct Applied {
    /// The interfaces of the pods that it has published.
    pods: BTreeSet<u32>,
    /// Why connections that need mTLS fail, apart from a missing proxy.
    fault: Option<String>,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for MtlsFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        let proxy = node.features.get::<ProxyFeature>()?;
        let metrics = MtlsMetrics::register(setup.registry);
        proxy.on_event(move |event| {
            if let Event::Mtls(report) = event {
                let side = if report.is_egress { "client" } else { "server" };
                let refusal = report.outcome.as_ref().err();
                let result = refusal.map_or("verified", String::as_str);
                let kind = labels(&[("side", side), ("result", result)]);
                metrics.connections.get_or_create(&kind).inc();
            }
        });
        Ok(Self {
            endpoints: Arc::clone(setup.endpoints),
            encryption: node.features.get()?,
            policy: node.features.get()?,
            spiffe: node.features.get()?,
            source: proxy.source(SOURCE),
            applied: watch::Sender::default(),
            node,
        })
    }
}

#[tonic::async_trait]
impl Feature for MtlsFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let input = self.node.inputs.track("mtls", &[Topic::Policies]);
        let ending = drain.clone();
        drain.spawn("mtls", async move {
            tokio::select! {
                () = follow::run(&self, input) => {}
                () = ending.draining() => {}
            }
        });
        Ok(())
    }

    /// A client must know the identity of its server.
    fn needs_remote_pods(&self) -> bool {
        self.policy.uses_mtls()
    }

    /// Until then the proxy may take the pod for an earlier one with its address, whose tunnels the eBPF programs drop.
    async fn attached(&self, pod: &StoredEndpoint) {
        let members = self.policy.mtls_members();
        if members.is_none_or(|of| !of.own.contains(&pod.identity)) {
            return;
        }
        let mut applied = self.applied.subscribe();
        let known = async {
            applied
                .wait_for(|of| of.pods.contains(&pod.ifindex))
                .await
                .is_ok()
        };
        if tokio::time::timeout(PROXY_WAIT, known).await.is_err() {
            let pod = pod.workload();
            warn!(%pod, "the proxy has not confirmed a new pod; it starts, and its connections with mTLS fail until then");
        }
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        let cause = self.applied.borrow().fault.clone();
        found.extend(cause.map(|cause| MTLS_FAILS.raise("", cause)));
    }
}
