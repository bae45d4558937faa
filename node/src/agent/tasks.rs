//! Starts the features, and the tasks that belong to none.

use std::sync::Arc;

use clustermesh_process::{Drain, Listener};
use clustermesh_rpc::v1::agent_server::AgentServer;
use clustermesh_rpc::v1::cni_server::CniServer;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tonic::service::Routes;

use super::changes;
use super::handles::Handles;
use super::local_api::AgentService;
use crate::base::root_socket::serve_grpc;
use crate::control::cni::CniService;
use crate::control::conditions::Collector;
use crate::control::workloads::Workloads;
use crate::control::{chaining, reload, servers, session, stale_addresses};
use crate::endpoints::readiness;

/// Starts the tasks. They end with the drain.
pub(super) fn start(
    handles: &Handles,
    api: Listener<UnixListener>,
    drain: &Drain,
) -> anyhow::Result<()> {
    let node = &handles.node;
    spawn_until_drain(drain, "changes", changes::follow(node)?);
    for feature in node.features.all() {
        feature.start(drain)?;
    }
    let cni = CniService {
        node: node.clone(),
        workloads: Workloads::new(node.clone()),
        endpoints: Arc::clone(&handles.endpoints),
        queue: Arc::clone(&handles.queue),
    };
    if node.config.chaining.enabled {
        drain.spawn("chaining", chaining::run(cni.clone(), drain.clone()));
    }
    let cleaning =
        stale_addresses::run(node.clone(), Arc::clone(&handles.endpoints), drain.clone());
    drain.spawn("stale-addresses", cleaning);
    let (collector, collecting) = Collector::start(
        node.clone(),
        Arc::clone(&handles.endpoints),
        handles.condition_metrics.clone(),
    );
    drain.spawn("conditions", collecting);
    let agent = AgentService {
        collector: collector.clone(),
        node: node.clone(),
        attach_mode: handles.attach_mode,
        prober: Arc::clone(&handles.prober),
        encryption: node.features.get()?,
        health: node.features.get()?,
        flows: node.features.get()?,
        egress: node.features.get()?,
        drain: drain.clone(),
    };
    let routes = Routes::new(CniServer::new(cni)).add_service(AgentServer::new(agent));
    drain.spawn("local-api", serve_grpc(api, routes, drain.clone()));
    let prober = || Arc::clone(&handles.prober);
    drain.spawn("readiness", readiness::run(prober(), drain.clone()));
    if let Some(own) = &node.config.machine
        && let Some(check) = own.check.clone()
    {
        let checks = readiness::run_own_check(prober(), check, drain.clone());
        drain.spawn("machine-check", checks);
    }
    let (edited, seeds) = watch::channel(node.config.server.endpoints.clone());
    drain.spawn("configuration", reload::follow(node.clone(), edited));
    let follower = servers::Follower::new(node.clone(), handles.client.clone());
    spawn_until_drain(drain, "server-endpoints", follower.run(seeds));
    spawn_until_drain(drain, "referrals", servers::referral::serve(node.clone()));
    let (endpoints, client) = (Arc::clone(&handles.endpoints), handles.client.clone());
    let sessions = session::Sessions::new(node.clone(), endpoints, prober(), client, collector);
    drain.spawn("session", session::run(sessions, drain.clone()));
    Ok(())
}

/// Starts a task that can be cancelled at any time.
pub(super) fn spawn_until_drain(
    drain: &Drain,
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let ending = drain.clone();
    drain.spawn(name, async move {
        tokio::select! {
            () = task => {}
            () = ending.draining() => {}
        }
    });
}
