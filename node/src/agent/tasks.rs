//! Starts the features, and the tasks that belong to none.

use std::sync::Arc;

use clustermesh_process::Drain;
use tracing::warn;

use super::handles::Handles;
use super::local_api::{AgentService, LocalApi};
use crate::control::cni::CniService;
use crate::control::{servers, session};
use crate::endpoints::readiness;

/// Starts the tasks. They end with the drain.
///
/// # Errors
/// A feature cannot start.
pub(super) fn start(handles: &Handles, api: LocalApi, drain: &Drain) -> anyhow::Result<()> {
    let node = &handles.node;
    for feature in node.features.all() {
        feature.start(drain)?;
    }
    let cni = CniService {
        node: node.clone(),
        workloads: Arc::clone(&handles.workloads),
        endpoints: Arc::clone(&handles.endpoints),
        queue: Arc::clone(&handles.queue),
    };
    let agent = AgentService {
        node: node.clone(),
        attach_mode: handles.attach_mode,
        prober: Arc::clone(&handles.prober),
        encryption: node.features.get()?,
        health: node.features.get()?,
        policy: node.features.get()?,
        flows: node.features.get()?,
        egress: node.features.get()?,
        drain: drain.clone(),
    };
    drain.spawn("local-api", api.serve(cni, agent, drain.clone()));
    let prober = || Arc::clone(&handles.prober);
    drain.spawn("readiness", readiness::run(prober(), drain.clone()));
    if let Some(check) = node
        .config
        .machine
        .as_ref()
        .and_then(|own| own.check.clone())
    {
        drain.spawn(
            "machine-check",
            readiness::run_own_check(prober(), check, drain.clone()),
        );
    }
    let (config, client) = (Arc::clone(&node.config), handles.client.clone());
    drain.spawn("server-endpoints", async move {
        servers::follow(&config, &client).await
    });
    start_session(handles, drain);
    Ok(())
}

fn start_session(handles: &Handles, drain: &Drain) {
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
    };
    let client = handles.client.clone();
    drain.spawn(
        "session",
        session::run(subjects, client, identity, drain.clone()),
    );
}

/// Returns an id of the machine's current boot; empty if the kernel does not say.
fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .map(|text| text.trim().to_owned())
        .unwrap_or_default()
}
