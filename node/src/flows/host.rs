//! Flows of the packets that host policies deny. nftables logs them.

use std::io;
use std::sync::Arc;

use clustermesh_ebpf::abi::{
    DIRECTION_EGRESS, DIRECTION_INGRESS, HOOK_FROM_NETWORK, HOOK_TO_NETWORK, IDENTITY_HOST,
    IDENTITY_REMOTE_NODE, TrafficPath, VERDICT_AUDITED,
};
use clustermesh_node_core::policy::{HOST_LOG_AUDITED, HOST_LOG_GROUP};
use clustermesh_observer::denied_flow;
use clustermesh_proxy_core::feed::DeniedConnection;

use super::FlowsFeature;
use super::hubble::now_unix_ns;
use crate::netlink::{Logged, PacketLog};
use crate::policy::host::FORWARD_TABLE;

pub(super) async fn run(flows: Arc<FlowsFeature>) {
    let Err(error) = follow(&flows).await;
    // Most nodes have no host policy, so this is no fault of theirs.
    tracing::info!(%error, "packets that this node denies for itself have no flows, which need the kernel module nfnetlink_log");
}

async fn follow(flows: &FlowsFeature) -> io::Result<!> {
    let log = PacketLog::bind(HOST_LOG_GROUP)?;
    loop {
        let Logged {
            prefix,
            is_output,
            headers,
        } = log.receive().await?;
        let (source, destination) = (headers.source, headers.destination);
        let (identities, direction, hook) = if is_output {
            (
                [IDENTITY_HOST, flows.identity_at(destination.ip())],
                DIRECTION_EGRESS,
                HOOK_TO_NETWORK,
            )
        } else if prefix.starts_with(FORWARD_TABLE.name()) {
            (
                [flows.identity_at(source.ip()), IDENTITY_REMOTE_NODE],
                DIRECTION_INGRESS,
                HOOK_TO_NETWORK,
            )
        } else {
            (
                [flows.identity_at(source.ip()), IDENTITY_HOST],
                DIRECTION_INGRESS,
                HOOK_FROM_NETWORK,
            )
        };
        let ends = DeniedConnection {
            source,
            destination,
            is_udp: false,
        };
        let mut flow = denied_flow(ends, identities, now_unix_ns());
        let record = &mut flow.record;
        (record.protocol, record.flags_or_type) = (headers.protocol, headers.flags_or_type);
        (record.hook, record.policy_direction) = (hook, direction);
        record.length_bytes = headers.length_bytes;
        if prefix.ends_with(HOST_LOG_AUDITED) {
            (record.verdict, record.path_or_reason) = (VERDICT_AUDITED, TrafficPath::ToHost as u16);
        }
        flows.queue([flow]);
    }
}
