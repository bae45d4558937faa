//! Gives the node's proxy the gateways that name this node, with their routes, certificates and backends.

mod entries;
mod policies;
mod senders;
mod traffic;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::in_force::{GATEWAY_WITHOUT_IDENTITY, NOT_SERVED};
use clustermesh_process::Drain;
use clustermesh_process::feed::Entries;
use clustermesh_proxy_core::feed::{self, Event};
use clustermesh_proxy_core::route::Item;
use tokio::sync::watch;

use crate::contract::feature::{Feature, Round};
use crate::contract::findings::Findings;
use crate::contract::inputs::{Input, Topic};
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;
use crate::proxy::{ProxyFeature, Source};
pub(crate) use entries::{Backends, Served};

/// The agent's side of gateways.
pub struct GatewayFeature {
    node: Node,
    source: Source,
    /// The model's routing version at the last round.
    version: AtomicU64,
    /// Network policies select a gateway of this node.
    is_policed: AtomicBool,
    findings: Findings,
    /// As the proxy has last reported them.
    unserved: Findings,
    is_proxy_serving: watch::Receiver<bool>,
    traffic: Arc<Mutex<traffic::Traffic>>,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for GatewayFeature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let proxy = setup.node.features.get::<ProxyFeature>()?;
        let unserved = Findings::new(&setup.node.inputs);
        let reported = unserved.clone();
        let traffic = Arc::new(Mutex::new(traffic::Traffic::new(setup.registry)));
        let counted = traffic.clone();
        proxy.on_request(move |of| {
            if let Some(routing) = &of.details.routing
                && !routing.gateway.is_empty()
            {
                counted
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .count(&routing.route, &of.url, of.status, of.latency_ns);
            }
        });
        proxy.on_event(move |event| {
            if let Event::GatewayWarnings(new) = event {
                reported.replace(
                    "listeners",
                    new.iter().map(|cause| NOT_SERVED.raise("a gateway", cause)),
                );
            }
        });
        Ok(Self {
            node: setup.node.clone(),
            source: proxy.source("gateway"),
            is_proxy_serving: proxy.serving(),
            version: AtomicU64::new(0),
            is_policed: AtomicBool::new(false),
            findings: Findings::new(&setup.node.inputs),
            unserved,
            traffic,
        })
    }
}

impl Feature for GatewayFeature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let input = self.node.inputs.track(
            "gateway",
            &[Topic::Routes, Topic::Maps, Topic::Policies, Topic::Services],
        );
        let ending = drain.clone();
        drain.spawn("gateway", async move {
            tokio::select! {
                () = self.follow(input) => {}
                () = ending.draining() => {}
            }
        });
        Ok(())
    }

    fn reconcile(&self, round: &mut Round<'_>) -> bool {
        // The end of the wait for a new store is a change, too.
        let version =
            round.snapshot.routing_version() * 2 + u64::from(round.snapshot.awaits_own_records());
        if self.version.swap(version, Ordering::Relaxed) != version {
            round.changed.push(Topic::Routes);
        }
        true
    }

    fn needs_remote_pods(&self) -> bool {
        self.is_policed.load(Ordering::Relaxed)
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
        // A proxy that was removed cannot take its warnings back.
        if *self.is_proxy_serving.borrow() {
            self.unserved.add_to(found);
        }
    }
}

impl GatewayFeature {
    async fn follow(&self, mut input: Input) {
        let (reconciler, name) = (&self.node.reconciler, &self.node.config.node);
        let (mut served, mut last) = (Served::default(), None);
        let mut senders = senders::Senders::default();
        let mut published = Entries::new();
        let (mut policies, mut pods) =
            (policies::Policies::new(&self.node), self.node.pods.clone());
        loop {
            tokio::select! {
                () = input.changed() => {}
                Ok(()) = pods.changed(), if !policies.is_empty() || !senders.is_empty() => {}
            }
            let pass = input.begin();
            let read = reconciler.read(|model| {
                let state = (model.routing_version(), model.awaits_own_records());
                let is_new = last.as_ref().is_none_or(|(known, _, _)| *known != state);
                if is_new {
                    served = Served::new(name, model.routing_records());
                    self.traffic
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .set_routes(served.routes());
                }
                policies.read(model, is_new);
                senders.read(&self.node, model);
                // The proxy may have what the cache lacks. It gets no entries of any source before this one has published.
                let is_partial = served.lacks_secrets || model.awaits_own_records();
                (!is_partial || !model.is_provisional()).then(|| (state, served.backends(model)))
            });
            // The end of a listing wakes this task again.
            let Some((state, backends)) = read.flatten() else {
                continue;
            };
            self.is_policed
                .store(!policies.is_empty(), Ordering::Relaxed);
            let allowed = senders.add_to(policies.evaluate(&backends));
            self.findings
                .set(&GATEWAY_WITHOUT_IDENTITY, senders.fault());
            self.findings.replace("policies", policies.too_large());
            let read = (state, backends, allowed);
            if last.as_ref() != Some(&read) {
                let ((_, is_incomplete), backends, allowed) = &read;
                // Gateways keep serving while a new store is being filled.
                if !is_incomplete {
                    published.clear();
                }
                published.extend(served.entries(backends));
                published.extend(allowed.iter().map(|(key, policy)| {
                    let item = feed::Item::Gateway(Item::Policy(policy.clone()));
                    (key.clone(), item.into())
                }));
                let (entries, run_dir) = (published.clone(), &self.node.config.run_dir);
                self.source.publish_to_running(entries, run_dir).await;
                last = Some(read);
            }
            input.finish(pass);
        }
    }
}
