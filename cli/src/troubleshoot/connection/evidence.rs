//! All that is known about one connection.

use std::net::SocketAddr;

use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::kind_of;
use clustermesh_explain::{Explanation, Name, Side, Step, Way};
use clustermesh_node_core::diagnosis::{Call, Dialled, Probed, Resolved, Response};
use clustermesh_node_core::records::{PROTOCOL_TCP, PROTOCOL_UDP};
use clustermesh_rpc::v1::{ClusterDenials, MeshStatusResponse};

use super::destination::Request;
use super::report::Finding;
use crate::service::excluded::Excluded;

/// The name of the drop reason of network policies.
pub const POLICY_DENIED: &str = "policy-denied";

/// A part is `None` or empty if the command did not get that far.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    pub from: String,
    pub to: String,
    /// The operator has named none.
    pub is_source_chosen: bool,
    /// Policies may allow one of them.
    pub has_untried_clients: bool,
    /// The command's first choice, if a policy has denied it.
    pub denied_client: Option<String>,
    pub is_udp: bool,
    pub request: Option<Request>,
    /// The step at which this cluster's L7 rules refuse that request.
    pub refusal: Option<Step>,
    /// Why the command got no further.
    pub obstacles: Vec<Finding>,
    pub status: MeshStatusResponse,
    /// Of the whole cluster.
    pub conditions: Vec<Condition>,
    pub source: Option<Side>,
    /// `NAMESPACE/NAME` of the Service that the destination is, or may mean.
    pub service: Option<String>,
    /// The peers that may not back it.
    pub excluded: Excluded,
    /// The name of such a Service resolves even without backends.
    pub has_vip: bool,
    pub resolved: Option<Resolved>,
    pub explanation: Option<Explanation>,
    pub dialled: Option<Dialled>,
    pub denials: Vec<ClusterDenials>,
}

pub fn answered(calls: &[Call]) -> usize {
    calls
        .iter()
        .filter(|call| matches!(call, Call::Answered(_)))
        .count()
}

impl Evidence {
    pub const fn protocol(&self) -> u8 {
        if self.is_udp {
            PROTOCOL_UDP
        } else {
            PROTOCOL_TCP
        }
    }

    /// Those to the address that the application names.
    pub fn calls(&self) -> &[Call] {
        self.dialled.as_ref().map_or(&[], |dialled| &dialled.calls)
    }

    pub fn responses(&self) -> &[(SocketAddr, Response)] {
        self.dialled
            .as_ref()
            .map_or(&[], |dialled| &dialled.responses)
    }

    /// A sidecar accepts every connection itself, so its handshakes alone prove nothing.
    pub fn proves(&self, calls: &[Call]) -> bool {
        let is_served = matches!(self.responses(), [(_, Response::Status(200..400)), ..]);
        answered(calls) > 0
            && self
                .dialled
                .as_ref()
                .is_some_and(|dialled| self.is_udp || is_served || !dialled.has_sidecar)
    }

    pub fn passes(&self) -> bool {
        self.proves(self.calls()) && answered(self.calls()) == self.calls().len()
    }

    pub fn ways(&self) -> &[Way] {
        self.explanation
            .as_ref()
            .map_or(&[], |explanation| &explanation.ways)
    }

    pub fn probed(&self, way: &Way) -> Option<&Probed> {
        let mut backends = self.dialled.as_ref()?.backends.iter();
        backends.find(|backend| backend.address.ip() == way.to.address)
    }

    pub fn service_name(&self) -> Option<Name> {
        self.service.as_ref()?.parse().ok()
    }

    fn is_of_service(&self, condition: &Condition) -> bool {
        self.service.is_some()
            && condition.object.strip_prefix("service ") == self.service.as_deref()
    }

    /// The Service's worst condition about its declarations and backends.
    pub fn service_condition(&self) -> Option<&Condition> {
        self.conditions
            .iter()
            .filter(|condition| {
                self.is_of_service(condition) && kind_of(condition).check == "services"
            })
            // Those of nodes describe recent calls, and those of the server the cause.
            .min_by_key(|condition| (!condition.nodes.is_empty(), !condition.is_fault()))
    }

    /// Whether a condition is about the source's node, or the node or cluster of `to`.
    pub fn lies_between(&self, condition: &Condition, to: Option<&Side>) -> bool {
        let sides = || self.source.iter().chain(to);
        let is_here = sides().any(|side| {
            side.cluster == self.status.cluster && condition.nodes.contains(&side.node)
        });
        // The list names only the first nodes.
        let may_be_here = is_here || condition.nodes_total > condition.nodes.len() as u64;
        match condition.object.split_once(' ') {
            Some(("peer" | "cluster", name)) => {
                to.is_some_and(|side| side.cluster == name)
                    && (may_be_here || condition.nodes.is_empty())
            }
            Some(("node", name)) if name.contains('/') => {
                may_be_here && sides().any(|side| name == format!("{}/{}", side.cluster, side.node))
            }
            Some(("pod", name)) => sides().any(|side| side.name == name),
            Some(("service" | "backend", _)) => false,
            _ => may_be_here,
        }
    }

    /// The conditions that may bear on this connection.
    pub fn related(&self) -> Vec<Condition> {
        let is_related = |condition: &&Condition| {
            self.is_of_service(condition)
                || self.lies_between(condition, None)
                || self
                    .ways()
                    .iter()
                    .any(|way| self.lies_between(condition, Some(&way.to)))
        };
        self.conditions.iter().filter(is_related).cloned().collect()
    }
}
