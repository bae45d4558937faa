//! Collects the calls that the eBPF programs and the proxy have denied, and names them for the node's report.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::limits::{MAX_DENIALS_PER_REPORT, MAX_SERVICES_PER_DENIAL};
use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{
    DENIALS_MAX, DENIED_MTLS_REQUIRED, DENIED_NO_PROXY, DIRECTION_EGRESS, DIRECTION_INGRESS,
    DeniedCall, RESERVED_IDENTITY_MAX,
};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::kernel::tables::{address, ip};
use clustermesh_node_core::model::ServicesOfBackends;
use clustermesh_node_core::policy::{Attempt, DeniedCalls, Subject};
use clustermesh_node_core::records::PROTOCOL_TCP;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::{Drain, Stopwatch};
use clustermesh_rpc::v1::denial::Reason;
use clustermesh_rpc::v1::{Denial, FlowEnd};

use super::PolicyFeature;
use crate::base::ticks;
use crate::contract::node::Node;

/// This also limits the reports that denials cause.
const READ_EVERY: Duration = Duration::from_secs(1);

impl PolicyFeature {
    /// Notes a request that the proxy has refused. `source_identity` counts only at ingress.
    pub(crate) fn note_refusal(
        &self,
        reason: Reason,
        source: SocketAddr,
        source_identity: u32,
        destination: SocketAddr,
        is_egress: bool,
    ) {
        // Hosts outside the mesh must not fill the set.
        if !is_egress && source_identity <= RESERVED_IDENTITY_MAX {
            return;
        }
        let call = DeniedCall {
            source: address(source.ip()),
            destination: address(destination.ip()),
            source_identity: if is_egress { 0 } else { source_identity },
            destination_identity: 0,
            port_be: destination.port().to_be_bytes(),
            protocol: PROTOCOL_TCP,
            direction: if is_egress {
                DIRECTION_EGRESS
            } else {
                DIRECTION_INGRESS
            },
            reason: reason.into(),
        };
        let mut refusals = self.refusals.lock();
        if refusals.len() < DENIALS_MAX as usize {
            refusals.insert(call);
        } else {
            self.metrics.denials_untracked.inc();
        }
    }

    /// Adds the direction that the programs leave out, and the identities that the proxy does. `None` unless both ends are workloads.
    fn completed(&self, mut call: DeniedCall) -> Option<DeniedCall> {
        let pods = self.node.pods.borrow().clone();
        let local = |end: IpAddr| {
            Some(
                pods.iter()
                    .find(|pod| pod.addresses.contains(&end))?
                    .identity,
            )
        };
        let (source, destination) = (ip(&call.source), ip(&call.destination));
        if call.direction == 0 {
            call.direction = local(destination).map_or(DIRECTION_EGRESS, |_| DIRECTION_INGRESS);
        }
        for (end, identity) in [
            (source, &mut call.source_identity),
            (destination, &mut call.destination_identity),
        ] {
            if *identity == 0 {
                *identity = local(end).or_else(|| self.identity_at(end).ok())?;
            }
        }
        (call.source_identity.min(call.destination_identity) > RESERVED_IDENTITY_MAX)
            .then_some(call)
    }
}

/// Follows the programs' notes until the drain.
pub(super) async fn run(policy: Arc<PolicyFeature>, drain: Drain) {
    let noting = Arc::clone(&policy);
    let has_notes = move || {
        !noting.node.maps.denials.is_empty().unwrap_or_default()
            || !noting.refusals.lock().is_empty()
    };
    let mut reads = ticks::after_changes(READ_EVERY).or_if(READ_EVERY, has_notes);
    let clock = Stopwatch::start();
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
        reads.stay_awake_if(!policy.denials.lock().is_empty());
    }
}

fn pass(
    policy: &PolicyFeature,
    calls: &mut DeniedCalls,
    services: &mut ServicesOfBackends,
    now_ms: u64,
) -> Result<(), Error> {
    let node = &policy.node;
    let mut noted = node.maps.denials.take_keys()?;
    noted.extend(std::mem::take(&mut *policy.refusals.lock()));
    let noted = Vec::from_iter(noted.into_iter().filter_map(|call| policy.completed(call)));
    let untracked = calls.add(&noted, now_ms);
    policy.metrics.denials_untracked.inc_by(untracked);
    let tables = policy.lock().tables.clone();
    let has_proxy = policy.local().has_proxy;
    calls.forget_allowed(&tables, has_proxy);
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
        let policies = match call.reason {
            // A label may be the cause, whatever policies select the pod.
            DENIED_NO_PROXY | DENIED_MTLS_REQUIRED => Vec::new(),
            _ => model.explain_drop(&attempt, false).policies,
        };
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
            reason: call.reason,
            source_identity: if model.numbering().is_anonymous(call.source_identity) {
                0
            } else {
                call.source_identity
            },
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
