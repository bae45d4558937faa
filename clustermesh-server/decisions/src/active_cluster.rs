//! Decides the active cluster of a Service.
//!
//! Decisions come from the manifest, from commands and from eligible peers. The highest generation wins, and then the cluster whose name
//! sorts first. So neither clocks nor the order of arrival matter. Each cluster stores the winner and publishes it as its own. A decision
//! therefore outlives the cluster that made it, and a restored store learns it again from any eligible peer.
//!
//! A manifest may correct a typo without a higher generation. Its decision counts as one only while no client can have used it.

use std::cmp::Reverse;

use bytes::Bytes;
use clustermesh_api::keys::{Kind, STORED_SERVICES_PREFIX};
use clustermesh_api::manifest::{
    ActiveClusterManifest, ActiveClusterSpec, ClusterPreference, Decision, KIND_ACTIVE_CLUSTER,
    ManifestKind, ServiceManifest, StoredActiveCluster, StoredService,
};
use clustermesh_api::records::ClusterService;
use clustermesh_rpc::v1::ObjectOutcome;
use clustermesh_rpc::v1::object_outcome::Action;

use crate::allocate::Plan;
use crate::draft::{Draft, store};
use crate::keys;
use crate::reader::Reader;

/// The prefix of the recorded decisions.
pub const PREFIX: &str = ManifestKind::ActiveCluster.prefix();
/// A peer's decision that is further ahead is not followed. So no peer can use up the generations, and have the last word for ever.
const GENERATION_STEP_MAX: u64 = 1_000_000;
/// Decisions can outlive their Services, so they have a limit of their own.
const DECISIONS_PER_NAMESPACE_MAX: usize = 256;

/// Why a decision is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecisionError {
    /// The Service has not opted in.
    #[error("this cluster has no such Service with `clusters.active`")]
    NoService,
    /// The Service does not name the new cluster.
    #[error("the Service's `clusters` names {0} neither as active nor as passive")]
    NotEligible(String),
    /// No peer would follow this cluster.
    #[error(
        "only the Service's active and passive clusters decide; run the command in one of them"
    )]
    NotHere,
    /// Another decision came first.
    #[error("cluster {0} is active at generation {1}; a new decision needs the next generation")]
    Generation(String, u64),
    /// The namespace is at its limit.
    #[error(
        "its namespace has {DECISIONS_PER_NAMESPACE_MAX} active clusters on record; `clustermesh delete activecluster` removes those of deleted Services"
    )]
    TooMany,
}

/// The winner of two decisions. They are rivals if they have the same generation, or if the winning command did not know the other.
fn merge(one: Decision, other: Decision) -> Decision {
    let rank = |decision: &Decision| (decision.generation, Reverse(decision.cluster.clone()));
    let (mut winner, loser) = if rank(&one) >= rank(&other) {
        (one, other)
    } else {
        (other, one)
    };
    let is_tie = winner.generation == loser.generation;
    let is_command = winner
        .commands
        .values()
        .any(|generation| *generation == winner.generation);
    // The winner's manifest has replaced the commands up to its generation, unless the loser is that manifest's rival.
    let replaced_generation = match &winner.declared {
        Some(declared)
            if declared.generation != loser.generation || declared.cluster == loser.cluster =>
        {
            declared.generation
        }
        _ => 0,
    };
    let mut was_unaware = false;
    for (cluster, generation) in loser.commands {
        let known = winner.commands.entry(cluster).or_default();
        was_unaware |= replaced_generation.max(*known) < generation;
        *known = generation.max(*known);
    }
    let overruled = if loser.cluster == winner.cluster {
        winner.confirmed |= is_tie && loser.confirmed;
        winner.declared = winner.declared.max(loser.declared.filter(|_| is_tie));
        loser.overruled.filter(|_| is_tie)
    } else {
        (is_tie || (is_command && was_unaware)).then_some(loser.cluster)
    };
    winner.overruled = winner.overruled.max(overruled);
    winner
}

/// The decision that follows from the recorded one, the manifest and those of eligible peers.
fn resolve(
    recorded: Option<Decision>,
    declared: &ClusterPreference,
    published: impl Iterator<Item = Decision>,
) -> Decision {
    let bounded = |mut decision: Decision| {
        decision
            .commands
            .retain(|cluster, _| declared.is_eligible(cluster));
        decision.overruled = decision
            .overruled
            .filter(|rival| declared.is_eligible(rival));
        decision
    };
    // Peers cannot bring a corrected typo back, because only decisions for eligible clusters are followed.
    let stands = |recorded: &Decision| {
        recorded.generation > declared.generation
            || (recorded.generation == declared.generation
                && (recorded.confirmed || declared.is_eligible(&recorded.cluster)))
    };
    let own = match recorded.map(bounded) {
        Some(recorded) if stands(&recorded) => recorded,
        earlier => Decision {
            cluster: declared.active.clone().unwrap_or_default(),
            generation: declared.generation,
            commands: earlier.unwrap_or_default().commands,
            ..Decision::default()
        },
    };
    let highest = own.generation.saturating_add(GENERATION_STEP_MAX);
    published
        .filter(|theirs| theirs.generation <= highest && declared.is_eligible(&theirs.cluster))
        .map(bounded)
        .fold(own, merge)
}

fn key(namespace: &str, name: &str) -> Bytes {
    keys::bytes(&ManifestKind::ActiveCluster.key(namespace, name))
}

fn recorded(reader: &dyn Reader, namespace: &str, name: &str) -> Option<Decision> {
    let kv = reader.get(&key(namespace, name))?;
    Some(StoredActiveCluster::decode(&kv.value).ok()?.status)
}

fn record(draft: &mut Draft<'_>, namespace: &str, name: &str, status: Decision) -> Action {
    let spec = ActiveClusterSpec {
        cluster: status.cluster.clone(),
        generation: status.generation,
    };
    let stored = StoredActiveCluster {
        object: spec.for_service(namespace, name),
        status,
    };
    store(draft, key(namespace, name), stored.encode())
}

/// Whether a stored or published Service may have to do with an active cluster. It parses nothing.
#[must_use]
pub fn is_mentioned(value: &[u8]) -> bool {
    str::from_utf8(value).is_ok_and(|text| text.contains("active"))
}

/// The Service of this name, and the one that serves its ServiceImport.
fn services(reader: &dyn Reader, namespace: &str, name: &str) -> Vec<(Bytes, StoredService)> {
    let all = reader.list(format!("{STORED_SERVICES_PREFIX}{namespace}/").as_bytes());
    all.into_iter()
        .filter(|kv| kv.key.ends_with(name.as_bytes()) || is_mentioned(&kv.value))
        .filter_map(|kv| Some((kv.key, StoredService::decode(&kv.value).ok()?)))
        .filter(|(_, service)| service.object.shared_name() == name)
        .collect()
}

fn declared(services: &[(Bytes, StoredService)]) -> Option<&ClusterPreference> {
    let mut all = services
        .iter()
        .map(|(_, service)| &service.object.spec.clusters);
    all.find(|clusters| clusters.active.is_some())
}

/// Records the winning decision, and copies it into the Services' status. Agents and peers get it from there.
fn settle(draft: &mut Draft<'_>, namespace: &str, name: &str) {
    let services = services(draft, namespace, name);
    let decision = declared(&services).map(|declared| {
        let reader: &dyn Reader = &*draft;
        let shared = |prefix: String| {
            let kv = reader.get(format!("{prefix}{namespace}/{name}").as_bytes())?;
            ClusterService::decode(&kv.value).ok()
        };
        // A record lists only ready backends.
        let confirm = |mut decision: Decision| {
            let cluster = decision.cluster.as_str();
            let prefixes = [
                Kind::Services.state_prefix(cluster),
                Kind::Services.cache_prefix(cluster),
            ];
            let mut records = prefixes.into_iter().filter_map(shared);
            decision.confirmed =
                decision.confirmed || records.any(|record| !record.backends.is_empty());
            decision
        };
        let published = declared
            .eligible()
            .filter_map(|peer| Decision::published(&shared(Kind::Services.cache_prefix(peer))?));
        let before = recorded(reader, namespace, name).map(confirm);
        confirm(resolve(before, declared, published))
    });
    for (key, mut service) in services {
        service.status.active = decision.clone().map(Box::new);
        store(draft, key, service.encode());
    }
    if let Some(decision) = decision {
        record(draft, namespace, name, decision);
    }
}

/// Plans to follow the peers' decisions about one Service, and the first ready backend of its active cluster.
#[must_use]
pub fn plan_following(reader: &dyn Reader, namespace: &str, name: &str) -> Plan<()> {
    let mut draft = Draft::new(reader);
    if recorded(reader, namespace, name).is_some() {
        settle(&mut draft, namespace, name);
    }
    Plan {
        txn: draft.into_txn(),
        result: (),
    }
}

/// Follows a Service that the draft has just stored.
pub(crate) fn service_applied(
    draft: &mut Draft<'_>,
    service: &ServiceManifest,
) -> Result<(), DecisionError> {
    let (namespace, name) = (&service.metadata.namespace, service.shared_name());
    if recorded(draft, namespace, &name).is_none() {
        if service.spec.clusters.active.is_none() {
            return Ok(());
        }
        if draft.list(format!("{PREFIX}{namespace}/").as_bytes()).len()
            >= DECISIONS_PER_NAMESPACE_MAX
        {
            return Err(DecisionError::TooMany);
        }
    }
    settle(draft, namespace, &name);
    Ok(())
}

/// Follows a Service that the draft has just deleted. The record of a switchover stays, or an old manifest could undo it.
pub(crate) fn service_deleted(draft: &mut Draft<'_>, service: &ServiceManifest) {
    let (namespace, name) = (&service.metadata.namespace, service.shared_name());
    if let Some(decision) = recorded(draft, namespace, &name) {
        if decision.generation == 0 && declared(&services(draft, namespace, &name)).is_none() {
            draft.guard(key(namespace, &name));
            draft.delete(key(namespace, &name));
        }
        settle(draft, namespace, &name);
    }
}

/// Takes a command in the cluster `own`. Repeating it changes nothing.
pub(crate) fn apply(
    draft: &mut Draft<'_>,
    own: &str,
    command: ActiveClusterManifest,
) -> Result<ObjectOutcome, DecisionError> {
    let (namespace, name) = (command.metadata.namespace, command.metadata.name);
    let ActiveClusterSpec {
        cluster,
        generation,
    } = command.spec;
    let services = services(draft, &namespace, &name);
    let declared = declared(&services).ok_or(DecisionError::NoService)?;
    if !declared.is_eligible(&cluster) {
        return Err(DecisionError::NotEligible(cluster));
    }
    if !declared.is_eligible(own) {
        return Err(DecisionError::NotHere);
    }
    settle(draft, &namespace, &name);
    let mut decision = recorded(draft, &namespace, &name).ok_or(DecisionError::NoService)?;
    if decision.generation.checked_add(1) == Some(generation) {
        decision.commands.insert(own.to_owned(), generation);
        decision.confirmed = true;
        decision.declared = declared.active.clone().map(|cluster| ActiveClusterSpec {
            cluster,
            generation: declared.generation,
        });
        (decision.cluster, decision.generation, decision.overruled) = (cluster, generation, None);
    } else if decision.generation != generation || decision.cluster != cluster {
        return Err(DecisionError::Generation(
            decision.cluster,
            decision.generation,
        ));
    }
    let action = record(draft, &namespace, &name, decision);
    settle(draft, &namespace, &name);
    Ok(ObjectOutcome {
        kind: KIND_ACTIVE_CLUSTER.to_owned(),
        namespace,
        name,
        action: action.into(),
        ..ObjectOutcome::default()
    })
}

/// Forgets a decision. Returns false if there was none.
pub(crate) fn delete(draft: &mut Draft<'_>, namespace: &str, name: &str) -> bool {
    draft.guard(key(namespace, name));
    let existed = draft.delete(key(namespace, name));
    settle(draft, namespace, name);
    existed
}

#[cfg(test)]
mod tests;
