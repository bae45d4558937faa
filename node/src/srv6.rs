//! SRv6 as the routing mode: tells the eBPF programs this node's locator, and the routes and addresses of foreign routers.
//!
//! The SIDs of other nodes are in the node map.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::features::SRV6_INCOMPLETE;
use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{Srv6Key, Srv6Value};
use clustermesh_node_core::srv6::{Inputs, Learnt, Locator, Table};
use clustermesh_process::Drain;
use clustermesh_rpc::v1::{AgentStatusResponse, Hello, Srv6Status};
use ipnetwork::IpNetwork;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::announce::AnnounceFeature;
use crate::base::metrics::{label, metrics};
use crate::contract::feature::Feature;
use crate::contract::findings::Findings;
use crate::contract::inputs::Input;
use crate::contract::lifecycle::{Lifecycle, Setup};
use crate::contract::node::Node;

const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Names in a warning.
const NAMED_MAX: usize = 5;
const NOT_RECORDED: &str = "the server has not recorded this node's SRv6 locator, so other nodes send to it through the tunnel. \
     Without IPv4, the cluster's pod ranges must fit into 2^32 pod CIDRs";

metrics! {
    /// Metrics of SRv6.
    pub struct Srv6Metrics in "clustermesh_node" {
        /// Routes of pods to the SIDs of foreign SRv6 routers, configured or learnt
        srv6_routes: Gauge,
    }
}

/// SRv6 between nodes, and with foreign routers.
pub struct Srv6Feature {
    node: Node,
    learnt: watch::Receiver<Learnt>,
    findings: Findings,
    metrics: Srv6Metrics,
}

#[tonic::async_trait(?Send)]
impl Lifecycle for Srv6Feature {
    async fn open(setup: &mut Setup<'_>) -> anyhow::Result<Self> {
        let node = setup.node.clone();
        Ok(Self {
            learnt: node.features.get::<AnnounceFeature>()?.sids.subscribe(),
            findings: Findings::new(&node.inputs),
            metrics: Srv6Metrics::register(setup.registry),
            node,
        })
    }
}

impl Feature for Srv6Feature {
    fn start(self: Arc<Self>, drain: &Drain) -> anyhow::Result<()> {
        let map = &self.node.maps.srv6;
        if self.node.config.srv6_block().is_none() {
            // Old routers must not return with the mode.
            map.replace_all(&BTreeMap::new())?;
        } else {
            let inherited = map.entries()?;
            // No record changes the map, but the first revision must wait for the locator.
            let (input, ending) = (self.node.inputs.track("srv6", &[]), drain.clone());
            drain.spawn("srv6", async move {
                tokio::select! {
                    () = self.follow(input, inherited) => {}
                    () = ending.draining() => {}
                }
            });
        }
        Ok(())
    }

    fn hello(&self, hello: &mut Hello) {
        if let Some(block) = self.node.config.srv6_block() {
            hello.srv6_block = block.to_string();
        }
    }

    fn status(&self, status: &mut AgentStatusResponse) {
        let Some(locator) = self.locator() else {
            return;
        };
        let mut own = Srv6Status {
            locator: locator.prefix().to_string(),
            end_dt4: locator.sid(true).address.to_string(),
            end_dt6: locator.sid(false).address.to_string(),
            routes: self.metrics.srv6_routes.get().unsigned_abs(),
            ..Srv6Status::default()
        };
        self.node.reconciler.read(|model| {
            own.nodes = model.nodes_by_srv6(true);
            own.tunnel_nodes = model.nodes_by_srv6(false);
        });
        status.srv6 = Some(own);
    }

    fn conditions(&self, found: &mut Vec<Condition>) {
        self.findings.add_to(found);
        if self.locator().is_some()
            && self
                .node
                .reconciler
                .read(|model| model.recorded_locator().is_none())
                == Some(true)
        {
            found.push(SRV6_INCOMPLETE.raise("", NOT_RECORDED));
        }
    }
}

impl Srv6Feature {
    fn locator(&self) -> Option<Locator> {
        let block = self.node.config.srv6_block()?;
        let facts = self.node.signals.facts.borrow().clone()?;
        let pods = Vec::from_iter(facts.pod_cidr_v4.into_iter().chain(facts.pod_cidr_v6));
        Locator::of(block, facts.cluster_id, &pods)
    }

    async fn follow(&self, mut input: Input, mut inherited: Vec<(Srv6Key, Srv6Value)>) {
        let signals = &self.node.signals;
        let (mut facts, mut underlay) = (signals.facts.subscribe(), signals.underlay.subscribe());
        let mut learnt = self.learnt.clone();
        loop {
            tokio::select! {
                () = input.changed() => {}
                Ok(()) = facts.changed() => {}
                Ok(()) = underlay.changed() => {}
                Ok(()) = learnt.changed() => {}
            }
            let pass = input.begin();
            let Some(locator) = self.locator() else {
                continue;
            };
            let fault = match self.write(locator, &mut inherited) {
                Ok(table) => {
                    input.finish(pass);
                    let count = i64::try_from(table.route_count()).unwrap_or(i64::MAX);
                    self.metrics.srv6_routes.set(count);
                    let named = table.ignored.iter().take(NAMED_MAX);
                    let named = Vec::from_iter(named.map(ToString::to_string)).join(", ");
                    (!named.is_empty()).then(|| {
                        format!("the SRv6 routes to {named} are ignored: their prefix or SID belongs to the mesh or to srv6.except, or the SID is not routable")
                    })
                }
                Err(error) => {
                    let failures = &self.node.metrics.map_failures;
                    failures.get_or_create(&label("map", "srv6")).inc();
                    sleep(RETRY_AFTER).await;
                    input.retry();
                    Some(format!("cannot write the SRv6 routes; retrying: {error}"))
                }
            };
            self.findings.set(&SRV6_INCOMPLETE, fault);
        }
    }

    fn write(
        &self,
        locator: Locator,
        inherited: &mut Vec<(Srv6Key, Srv6Value)>,
    ) -> Result<Table, Error> {
        let (signals, settings) = (&self.node.signals, &self.node.config.srv6);
        let underlay = signals.underlay.borrow().clone();
        let mut own = Vec::from_iter(underlay.addresses.iter().copied().map(IpNetwork::from));
        if let Some(facts) = &*signals.facts.borrow() {
            own.extend(facts.cluster_pod_cidrs.iter().chain(&facts.service_cidrs));
            own.extend(facts.pod_cidr_v4.into_iter().chain(facts.pod_cidr_v6));
        }
        own.extend(&settings.except);
        let learnt = self.learnt.borrow().clone();
        let inputs = Inputs {
            block: settings.block,
            locator,
            path: underlay.path_v6.unwrap_or_default(),
            own: &own,
            routes: &settings.routes,
            routers: &settings.routers,
            learnt: &learnt,
        };
        let table = Table::of(&inputs, inherited);
        self.node.maps.srv6.replace_all(&table.entries)?;
        Ok(table)
    }
}
