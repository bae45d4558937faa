//! Reports of connected nodes about themselves and their kernels.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use clustermesh_api::manifest::{Capabilities, Capability};
use clustermesh_api::v1::{
    BgpSession, Conditions, EncryptionReport, PolicyReport, Problem, ReachabilityReport,
    SendingReport, SourceRevision,
};

/// Layout of the kernel maps since which agents ask each other whether they are there.
const LAYOUT_WITH_PROBES: u32 = 5;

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
    /// The first of them by name.
    pub problems: Vec<Problem>,
    /// `None`: an agent up to 0.2.0.
    pub conditions: Option<Conditions>,
    /// How its packets to others travel; `None`: it does not encrypt.
    pub encryption: Option<EncryptionReport>,
    /// Other nodes that do not answer it; `None`: it knows of none.
    pub reachability: Option<ReachabilityReport>,
    /// How it is configured to send to others; `None`: it does not say.
    pub sending: Option<SendingReport>,
    /// How it enforces network policies; `None`: it does not say.
    pub policies: Option<PolicyReport>,
    /// Features of the agent that hold `applied` back.
    pub lagging_features: Vec<String>,
    /// Its sessions with routers.
    pub bgp_sessions: Vec<BgpSession>,
    /// LoadBalancer addresses that it wants from the cloud.
    pub won_addresses: Vec<String>,
    /// Its agent has missed a heartbeat.
    pub is_overdue: bool,
    /// The result of [`Self::missing`], which each Apply asks of every node.
    pub lacking: OnceLock<Capabilities>,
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

    /// Nodes that do not answer it; `None` until it has said whom it hears. Layout 5 agents that say nothing of `sending` are of an
    /// older release, which reports only what is wrong. Still older ones ask no other nodes.
    #[must_use]
    pub fn observed(&self) -> Option<ReachabilityReport> {
        let is_silent = self.sending.is_none() && self.map_layout_version >= LAYOUT_WITH_PROBES;
        let nothing = || is_silent.then(ReachabilityReport::default);
        let dead = |of: &ReachabilityReport| ReachabilityReport {
            dead: of.dead.clone(),
            ..ReachabilityReport::default()
        };
        self.reachability.as_ref().map(dead).or_else(nothing)
    }

    /// The capabilities that its agent lacks; none until it has reported. Agents that only say how they send are of level 1.
    #[must_use]
    pub fn missing(&self) -> Capabilities {
        let lacking = self
            .lacking
            .get_or_init(|| match (self.reported, &self.policies) {
                (None, _) => Capabilities::new(),
                (Some(_), Some(policies)) => Capability::missing(policies),
                (Some(_), None) => Capability::missing(&PolicyReport {
                    level: self.sending.is_some().into(),
                    ..PolicyReport::default()
                }),
            });
        lacking.clone()
    }

    /// Time since the last report.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        self.reported.map(|reported| reported.elapsed())
    }
}
