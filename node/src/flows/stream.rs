//! The local API's stream of flow records.

use std::sync::Arc;

use clustermesh_ebpf::abi::{
    DropReason, FlowRecord, HOOK_FROM_HOST, HOOK_FROM_NETWORK, HOOK_FROM_POD, HOOK_FROM_WIREGUARD,
    HOOK_PROXY, HOOK_TO_NETWORK, HOOK_TO_PODS, TrafficPath, VERDICT_AUDITED, VERDICT_DROPPED,
};
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_observer::{Connections, policy_attempt};
use clustermesh_process::Drain;
use clustermesh_rpc::v1::Flow;
use tokio::sync::broadcast::error::RecvError;

use super::FlowsFeature;
use super::ring::EveryPacket;
use crate::base::channels::{ClientStream, client_stream};
use crate::policy::PolicyFeature;

impl FlowsFeature {
    /// Streams a record of every packet to one client.
    pub fn stream(&self, drain: &Drain) -> anyhow::Result<ClientStream<Flow>> {
        self.follow(drain, Some(self.flows.every_packet()?), |_| true)
    }

    /// Streams the records of dropped packets. Forwarded packets still share theirs, so this costs them little.
    pub fn drops(&self, drain: &Drain) -> anyhow::Result<ClientStream<Flow>> {
        self.follow(drain, None, |record| record.verdict == VERDICT_DROPPED)
    }

    fn follow(
        &self,
        drain: &Drain,
        every_packet: Option<EveryPacket>,
        is_wanted: fn(&FlowRecord) -> bool,
    ) -> anyhow::Result<ClientStream<Flow>> {
        let mut records = self.flows.listen(drain)?;
        let policy = self.node.features.get::<PolicyFeature>()?;
        let reconciler = Arc::clone(&self.node.reconciler);
        Ok(client_stream(drain, |client| async move {
            let _every_packet = every_packet;
            let mut lost = 0;
            let mut connections = Connections::default();
            loop {
                let mut record = match records.recv().await {
                    Ok(record) if is_wanted(&record) => record,
                    Ok(_) => continue,
                    Err(RecvError::Lagged(count)) => {
                        lost += count;
                        continue;
                    }
                    Err(RecvError::Closed) => return,
                };
                connections.note_probe(&mut record);
                let is_reply = connections.is_reply(&record);
                policy.audit(&mut record, is_reply);
                let mut flow = flow(&record, std::mem::take(&mut lost));
                if let Some(attempt) = policy_attempt(&record)
                    && let Some(model) = reconciler.snapshot()
                {
                    let denial = model.explain_drop(&attempt, record.verdict == VERDICT_AUDITED);
                    flow.policies = denial.policies.iter().map(ToString::to_string).collect();
                    flow.missing = denial.missing;
                }
                if client.send(Ok(flow)).await.is_err() {
                    return;
                }
            }
        }))
    }
}

/// Converts a record to its wire form.
fn flow(record: &FlowRecord, lost: u64) -> Flow {
    let hook = match record.hook {
        HOOK_FROM_POD => "from-pod",
        HOOK_FROM_HOST => "from-host",
        HOOK_FROM_NETWORK => "from-network",
        HOOK_FROM_WIREGUARD => "from-wireguard",
        HOOK_TO_NETWORK => "to-network",
        HOOK_TO_PODS => "to-pods",
        HOOK_PROXY => "from-proxy",
        _ => "unknown",
    };
    let number = usize::from(record.path_or_reason);
    let verdict = match record.verdict {
        VERDICT_DROPPED => {
            let reason = DropReason::ALL.get(number).map_or("unknown", |r| r.name());
            format!("dropped:{reason}")
        }
        VERDICT_AUDITED if record.policy_direction == 0 => {
            format!("audited:{}", DropReason::MtlsRequired.name())
        }
        VERDICT_AUDITED => format!("audited:{}", DropReason::PolicyDenied.name()),
        _ => {
            let path = TrafficPath::ALL.get(number).map_or("unknown", |p| p.name());
            format!("forwarded:{path}")
        }
    };
    Flow {
        time_ns: record.time_ns,
        hook: hook.to_owned(),
        source: ip(&record.source).to_string(),
        destination: ip(&record.destination).to_string(),
        source_port: u32::from(u16::from_be_bytes(record.source_port_be)),
        destination_port: u32::from(u16::from_be_bytes(record.destination_port_be)),
        protocol: u32::from(record.protocol),
        source_identity: record.source_identity,
        verdict,
        length: record.length_bytes,
        lost: lost + u64::from(record.lost_before),
        destination_identity: record.destination_identity,
        policies: Vec::new(),
        missing: String::new(),
    }
}
