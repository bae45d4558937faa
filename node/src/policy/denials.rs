//! Reads the calls that policies have dropped, and names them for the node's report.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::limits::{MAX_DENIALS_PER_REPORT, MAX_SERVICES_PER_DENIAL};
use clustermesh_api::v1::{Denial, FlowEnd};
use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{DIRECTION_EGRESS, DeniedCall};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::model::ServicesOfBackends;
use clustermesh_node_core::policy::{Attempt, DeniedCalls, Subject};
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Drain, Stopwatch};

use super::PolicyFeature;
use crate::base::ticks;
use crate::contract::node::Node;

/// This also limits the reports that denials cause.
const READ_EVERY: Duration = Duration::from_secs(1);

/// Follows the programs' notes until the drain.
pub(super) async fn run(policy: Arc<PolicyFeature>, drain: Drain) {
    let (mut reads, clock) = (ticks::every(READ_EVERY), Stopwatch::start());
    let mut calls = DeniedCalls::default();
    let mut services = ServicesOfBackends::default();
    let step = Step::new(
        Purpose::Task,
        "cannot read the denied calls from the kernel",
    );
    loop {
        tokio::select! {
            () = drain.draining() => return,
            () = reads.tick() => {}
        }
        step.note(&pass(&policy, &mut calls, &mut services, clock.now_ms()));
    }
}

fn pass(
    policy: &PolicyFeature,
    calls: &mut DeniedCalls,
    services: &mut ServicesOfBackends,
    now_ms: u64,
) -> Result<(), Error> {
    let node = &policy.node;
    let untracked = calls.add(&node.maps.denials.take_keys()?, now_ms);
    policy.metrics.denials_untracked.inc_by(untracked);
    let tables = policy.lock().tables.clone();
    calls.forget_allowed(&tables);
    let denials = node
        .reconciler
        .read(|model| named(node, model, services, &calls.newest_first()))
        .unwrap_or_default();
    let before = std::mem::replace(&mut *policy.denials.lock(), denials.clone());
    if before != denials {
        node.inputs.report_again();
    }
    Ok(())
}

fn named(
    node: &Node,
    model: &Snapshot,
    services: &mut ServicesOfBackends,
    calls: &[DeniedCall],
) -> Vec<Denial> {
    let target = |call: &DeniedCall| {
        (
            SocketAddr::new(ip(&call.destination), u16::from_be_bytes(call.port_be)),
            call.protocol,
        )
    };
    let services = services.find(model, calls.iter().map(target).collect());
    let denials = calls.iter().map(|call| {
        let attempt = Attempt::of_denied(call);
        let policies = model.explain_drop(&attempt, false).policies;
        let services = services.get(&target(call)).into_iter().flatten();
        Denial {
            source: end(node, model, ip(&call.source), call.source_identity),
            destination: end(
                node,
                model,
                ip(&call.destination),
                call.destination_identity,
            ),
            protocol: call.protocol.into(),
            port: attempt.port.into(),
            egress: call.direction == DIRECTION_EGRESS,
            services: services.take(MAX_SERVICES_PER_DENIAL).cloned().collect(),
            policies: Vec::from_iter(policies.iter().map(ToString::to_string)).join(", "),
        }
    });
    Denial::bounded(denials, MAX_DENIALS_PER_REPORT)
}

/// `None` once the pod is gone, which ends its denials.
fn end(node: &Node, model: &Snapshot, address: IpAddr, identity: u32) -> Option<FlowEnd> {
    let pods = node.pods.borrow().clone();
    let own = pods.iter().find(|pod| pod.addresses.contains(&address));
    let names: [&str; 3] = match (own, model.pod_at(address)) {
        (Some(pod), _) => [&node.config.cluster, &pod.namespace, &pod.name],
        (None, Some(pod)) => [&pod.cluster, &pod.namespace, &pod.name],
        (None, None) => {
            // The agent keeps the names of other nodes' pods only for flows.
            let namespace = model
                .policies()
                .subjects
                .get(&identity)
                .map_or("", Subject::namespace);
            [model.cluster_of_pod(address)?, namespace, ""]
        }
    };
    let [cluster, namespace, name] = names.map(str::to_owned);
    Some(FlowEnd {
        cluster,
        namespace,
        name,
    })
}
