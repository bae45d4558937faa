//! The nodes' condition NetworkUnavailable. It keeps new pods off a node, and evicts none. Clouds and other CNI plugins set it too.

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Error};
use serde_json::json;

use crate::cluster::unless_absent;

/// The condition's type.
pub const CONDITION: &str = "NetworkUnavailable";
const OUR_REASON: &str = "ClustermeshIsDown";

/// The condition's state on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    /// It is false or absent.
    Available,
    /// The controller has set it.
    AgentDown,
    /// Another program has set it.
    Unavailable,
}

impl Network {
    /// Reads it.
    #[must_use]
    pub fn of(node: &Node) -> Self {
        let mut conditions = node
            .status
            .iter()
            .flat_map(|status| &status.conditions)
            .flatten();
        match conditions
            .find(|condition| condition.type_ == CONDITION && condition.status == "True")
        {
            None => Self::Available,
            Some(condition) if condition.reason.as_deref() == Some(OUR_REASON) => Self::AgentDown,
            Some(_) => Self::Unavailable,
        }
    }
}

/// Sets or clears the condition, unless the Node is deleted.
///
/// # Errors
/// The API server does not answer or forbids it.
pub async fn set(nodes: &Api<Node>, node: &str, is_down: bool) -> Result<(), Error> {
    let (status, reason, message) = match is_down {
        true => (
            "True",
            OUR_REASON,
            "The Clustermesh agent is not running, so no pod should start here",
        ),
        false => (
            "False",
            "ClustermeshIsUp",
            "Clustermesh keeps no pods off this node",
        ),
    };
    let now = format!("{:.0}", Timestamp::now());
    let patch = Patch::Strategic(json!({"status": {"conditions": [{
        "type": CONDITION, "status": status, "reason": reason, "message": message, "lastHeartbeatTime": now, "lastTransitionTime": now,
    }]}}));
    unless_absent(nodes.patch_status(node, &PatchParams::default(), &patch))
        .await
        .map(drop)
}
