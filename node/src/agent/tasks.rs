//! Starts all tasks of the agent but the main loop. Each gets the node, and few of them more.

use std::sync::Arc;

use clustermesh_process::Drain;
use tracing::warn;

use super::handles::Handles;
use crate::agent::local_api::{AgentService, LocalApi};
use crate::control::cni::CniService;
use crate::control::{servers, session};
use crate::encryption::{self, relay, strict_mode};
use crate::endpoints::readiness;
use crate::flows::Flows;
use crate::flows::hubble::{self, Hubble};
use crate::health::{ended_pods, path_mtu, reachability};
use crate::lb::{external, outliers, udp_sockets};
use crate::policy::host;
use crate::policy::tend_connections;
use crate::{dns, egress, masquerade, netlink};

/// Starts the tasks. They end with the drain.
///
/// # Errors
/// Hubble's addresses or certificates are unusable, or the kernel refuses a connection to its network configuration.
pub(super) fn start(handles: Handles, api: LocalApi, drain: &Drain) -> anyhow::Result<()> {
    let node = &handles.node;
    let flows = Flows::new(node.maps.clone(), node.settings.clone());
    let (outside, summary) = start_hubble(&handles, &flows, drain)?;
    serve_local_api(&handles, api, flows, drain);
    follow_pods(&handles, drain);
    follow_nodes(&handles, drain);
    follow_services(&handles, drain);
    start_egress(&handles, drain)?;
    start_encryption(&handles, drain)?;
    tokio::spawn(masquerade::run(node.clone(), drain.clone()));
    tokio::spawn(host::run(node.clone(), drain.clone()));
    tokio::spawn(tend_connections(node.clone(), drain.clone()));
    tokio::spawn(dns::run(node.clone(), outside, drain.clone()));
    start_session(&handles, summary, drain);
    Ok(())
}

/// Records flows if Hubble is enabled. Returns what the resolver and the session share with it.
fn start_hubble(
    handles: &Handles,
    flows: &Flows,
    drain: &Drain,
) -> anyhow::Result<(Option<hubble::Outside>, Option<hubble::Summary>)> {
    let node = &handles.node;
    let is_enabled = node.config.hubble.enabled;
    // Without programs nobody writes flow records.
    let outside = is_enabled && !handles.is_reduced();
    let outside = outside.then(|| hubble::Outside::new(node.metrics.hubble.clone()));
    let summary = is_enabled.then(|| hubble::Summary::new(&node.config.cluster));
    if let (Some(outside), Some(summary)) = (&outside, &summary) {
        let observed = Hubble::open(hubble::Handles {
            node: node.clone(),
            flows: flows.clone(),
            client: handles.client.clone(),
            endpoints: handles.endpoints.watch(),
            outside: outside.clone(),
            summary: summary.clone(),
            drain: drain.clone(),
        })?;
        tokio::spawn(observed.serve());
    }
    Ok((outside, summary))
}

fn serve_local_api(handles: &Handles, api: LocalApi, flows: Flows, drain: &Drain) {
    let cni = CniService {
        node: handles.node.clone(),
        workloads: Arc::clone(&handles.workloads),
        endpoints: Arc::clone(&handles.endpoints),
        queue: Arc::clone(&handles.queue),
        guard: handles.guard.clone(),
    };
    let agent = AgentService {
        node: handles.node.clone(),
        attach_mode: handles.attach_mode,
        endpoints: Arc::clone(&handles.endpoints),
        prober: Arc::clone(&handles.prober),
        paths: Arc::clone(&handles.paths),
        encryption: handles.encryption.clone(),
        flows,
        drain: drain.clone(),
    };
    tokio::spawn(api.serve(cni, agent, drain.clone()));
}

/// Follows the readiness of pods, or of the machine if it is an endpoint itself.
fn follow_pods(handles: &Handles, drain: &Drain) {
    tokio::spawn(readiness::run(
        Arc::clone(&handles.prober),
        Arc::clone(&handles.node.reconciler),
        Arc::clone(&handles.endpoints),
        drain.clone(),
    ));
    let own = handles.node.config.machine.as_ref();
    if let Some(check) = own.and_then(|own| own.check.clone()) {
        tokio::spawn(readiness::run_own_check(
            Arc::clone(&handles.prober),
            check,
            drain.clone(),
        ));
    }
}

/// Follows the addresses of servers, and the paths to other nodes.
fn follow_nodes(handles: &Handles, drain: &Drain) {
    let node = &handles.node;
    tokio::spawn({
        let (config, client) = (Arc::clone(&node.config), handles.client.clone());
        async move { servers::follow(&config, &client).await }
    });
    let findings = Arc::clone(&handles.paths);
    tokio::spawn(path_mtu::run(node.clone(), findings, drain.clone()));
    tokio::spawn(reachability::run(node.clone(), drain.clone()));
}

/// Follows the backends of services, and connections to them.
fn follow_services(handles: &Handles, drain: &Drain) {
    let node = &handles.node;
    tokio::spawn(ended_pods::run(node.clone(), drain.clone()));
    tokio::spawn(outliers::run(node.clone(), drain.clone()));
    let endpoints = Arc::clone(&handles.endpoints);
    let pods = endpoints.watch();
    tokio::spawn(udp_sockets::run(node.clone(), endpoints, drain.clone()));
    let is_wanted = node.config.kube_proxy_replacement;
    tokio::spawn(external::run(node.clone(), pods, is_wanted, drain.clone()));
}

/// Does this node's part as an egress gateway, and watches the gateways that its pods use.
fn start_egress(handles: &Handles, drain: &Drain) -> anyhow::Result<()> {
    let node = &handles.node;
    tokio::spawn(egress::log::run(node.clone(), drain.clone()));
    let endpoints = handles.endpoints.watch();
    tokio::spawn(egress::run_probes(node.clone(), endpoints, drain.clone()));
    tokio::spawn(egress::run_lease(node.clone(), drain.clone()));
    tokio::spawn(egress::run_sources(node.clone(), drain.clone()));
    tokio::spawn(egress::run_copies(node.clone(), drain.clone()));
    if node.config.machine.is_some() {
        let (own, netlink) = (handles.endpoints.watch(), netlink::connect()?);
        tokio::spawn(egress::own::run(node.clone(), own, netlink, drain.clone()));
    }
    let netlink = netlink::connect()?;
    tokio::spawn(egress::run(node.clone(), netlink, drain.clone()));
    Ok(())
}

/// Keeps WireGuard's keys and devices, the relays that they need, and strict mode.
fn start_encryption(handles: &Handles, drain: &Drain) -> anyhow::Result<()> {
    let node = &handles.node;
    if let Some(encryption) = &handles.encryption {
        let devices = encryption::Handles {
            node: node.clone(),
            encryption: Arc::clone(encryption),
            netlink: netlink::connect()?,
        };
        tokio::spawn(encryption::run(devices, drain.clone()));
    }
    let encryption = handles.encryption.clone();
    tokio::spawn(relay::run(node.clone(), encryption, drain.clone()));
    if let Some(guard) = &handles.guard {
        tokio::spawn(strict_mode::run(Arc::clone(guard), drain.clone()));
    }
    Ok(())
}

fn start_session(handles: &Handles, flows: Option<hubble::Summary>, drain: &Drain) {
    let identity = session::Identity {
        boot_id: boot_id(),
        instance_id: format!("{:016x}", rand::random::<u64>()),
    };
    let config = &handles.node.config;
    if config.machine.is_some()
        && let Err(error) = std::fs::write(config.instance_file(), &identity.instance_id)
    {
        warn!(%error, "a `leave` will not know this machine from a copy that is connected");
    }
    let subjects = session::Handles {
        node: handles.node.clone(),
        endpoints: Arc::clone(&handles.endpoints),
        prober: Arc::clone(&handles.prober),
        encryption: handles.encryption.clone(),
        flows,
    };
    let client = handles.client.clone();
    tokio::spawn(session::run(subjects, client, identity, drain.clone()));
}

/// Returns an id of the machine's current boot; empty if the kernel does not say.
fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .map(|text| text.trim().to_owned())
        .unwrap_or_default()
}
