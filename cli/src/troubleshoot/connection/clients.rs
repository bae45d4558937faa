//! Chooses the client for `troubleshoot NAMESPACE/SERVICE`.
//!
//! Most pods of a cluster may rightly be denied. The records show that for this cluster's policies, and only packets for a peer's.

use std::cmp::Reverse;

use clustermesh_explain::Side;
use clustermesh_node_core::diagnosis::{Call, Dial};
use clustermesh_node_core::records::ServiceName;
use clustermesh_rpc::v1::FlowPair;
use tokio::task::JoinSet;

use crate::diagnosis::Agents;

/// Limit of the clients that send after the first one was denied. An agent runs so many checks at once.
pub const SPARES_MAX: usize = 4;
/// Servers keep the sums of flows for this long.
pub const TRAFFIC_MINUTES: u32 = 10;

/// Moves the Service's recent callers to the front, and the pods of their namespaces next.
pub fn prefer_callers(clients: &mut [Side], service: &ServiceName, mut pairs: Vec<FlowPair>) {
    pairs.retain(|pair| {
        pair.flows > pair.dropped
            && pair.destination.as_ref().is_some_and(|end| {
                *end.namespace == *service.namespace && *end.name == *service.name
            })
    });
    clients.sort_by_cached_key(|client| {
        let (namespace, name) = client.name.split_once('/').unwrap_or_default();
        let ranks = pairs.iter().filter_map(|pair| {
            let end = pair.source.as_ref()?;
            // Flows name a pod's Service or workload, with which its own name usually begins.
            (end.cluster == client.cluster && end.namespace == namespace)
                .then(|| (name.starts_with(&end.name), pair.flows))
        });
        Reverse(ranks.max())
    });
}

pub enum Search {
    Passes(Side),
    AllDenied,
    /// Some have not sent, or their outcome proves nothing.
    Incomplete,
}

/// Lets all `spares` dial at once, and returns the first that gets an answer or a refusal.
pub async fn first_to_pass(agents: &Agents, dial: &Dial, spares: Vec<Side>) -> Search {
    // Silence says nothing about UDP.
    let mut is_complete = spares.len() <= SPARES_MAX && !dial.is_udp;
    let mut trying = JoinSet::new();
    for client in spares.into_iter().take(SPARES_MAX) {
        let agents = agents.clone();
        let dial = Dial {
            pod: client.name.clone(),
            backends: Vec::new(),
            ..dial.clone()
        };
        trying.spawn(async move {
            let mut agent = agents.connect(&client.node).await.ok()?;
            let dialled = agent.dial(&dial).await.ok()?;
            let passes = dialled
                .calls
                .iter()
                .any(|call| matches!(call, Call::Answered(_) | Call::Refused));
            (!dialled.has_sidecar).then_some((client, passes))
        });
    }
    while let Some(ended) = trying.join_next().await {
        match ended {
            Ok(Some((client, true))) => return Search::Passes(client),
            Ok(Some((_, false))) => {}
            _ => is_complete = false,
        }
    }
    if is_complete {
        Search::AllDenied
    } else {
        Search::Incomplete
    }
}
