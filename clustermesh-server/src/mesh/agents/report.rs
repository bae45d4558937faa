//! Reports of connected nodes about themselves and their kernels.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clustermesh_rpc::v1::{
    BgpSession, Conditions, EncryptionReport, PolicyReport, ReachabilityReport, SendingReport,
    SourceRevision,
};

/// Data about one connected node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Report {
    /// Version of the agent.
    pub agent_version: String,
    /// Layout of its pinned maps.
    pub map_layout_version: u32,
    /// Its addresses on the underlay.
    pub underlay_addresses: Vec<String>,
    /// Revision of each source cluster that its kernel holds.
    pub applied: Vec<SourceRevision>,
    /// Time of its last report.
    pub reported: Option<Instant>,
    /// Records that the agent could not take, by reason.
    pub refused_records: BTreeMap<String, u64>,
    /// `None` until it has reported.
    pub conditions: Option<Conditions>,
    /// How its packets to others travel; `None`: it does not encrypt.
    pub encryption: Option<EncryptionReport>,
    /// Other nodes that do not answer it; `None`: it asks no other node.
    pub reachability: Option<ReachabilityReport>,
    /// How it is configured to send to others; `None` until it has reported.
    pub sending: Option<SendingReport>,
    /// How it enforces network policies; `None` until it has reported.
    pub policies: Option<PolicyReport>,
    /// Features of the agent that hold `applied` back.
    pub lagging_features: Vec<String>,
    /// Its sessions with routers.
    pub bgp_sessions: Vec<BgpSession>,
    /// LoadBalancer addresses that it wants from the cloud.
    pub won_addresses: Vec<String>,
    /// Its agent has missed a heartbeat.
    pub is_overdue: bool,
}

impl Report {
    /// Whether the kernel holds `target` of its cluster. Another store id is no statement about this one.
    #[must_use]
    pub fn has_applied(&self, target: &SourceRevision) -> bool {
        self.applied.iter().any(|source| {
            source.cluster == target.cluster
                && source.store_id == target.store_id
                && source.revision >= target.revision
        })
    }

    /// Nodes that do not answer it; `None` until it has said whom it hears.
    #[must_use]
    pub fn observed(&self) -> Option<ReachabilityReport> {
        self.reachability.as_ref().map(|of| ReachabilityReport {
            dead: of.dead.clone(),
            ..ReachabilityReport::default()
        })
    }

    /// Time since the last report.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        self.reported.map(|reported| reported.elapsed())
    }
}
