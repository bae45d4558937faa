//! The conditions of Services with an active cluster.

use std::collections::BTreeMap;

use clustermesh_api::keys::STORED_SERVICES_PREFIX;
use clustermesh_api::manifest::{Decision, StoredService};
use clustermesh_conditions::Condition;
use clustermesh_conditions::catalogue::mesh::{
    ACTIVE_CLUSTER_CONFLICT, ACTIVE_CLUSTER_DIFFERS, ACTIVE_CLUSTER_OUTDATED, SERVICE_STRANDED,
    SERVICE_UNUSABLE,
};
use clustermesh_conditions::mesh::some_of;

use super::{Offer, PART_CHARACTERS_MAX};
use crate::reader::Reader;

const SWITCH: &str = "it never fails over by itself: repair that cluster, or promote a standby and run `clustermesh service activate`";

fn object(service: &StoredService) -> String {
    let metadata = &service.object.metadata;
    format!("service {}/{}", metadata.namespace, metadata.name)
}

/// The condition of a Service whose active cluster has no usable backend.
pub(super) fn outage(
    own: &str,
    service: &StoredService,
    clusters: &[(&str, Offer)],
) -> Option<Condition> {
    let active = service.clusters_in_force().active?;
    let fault = match clusters.iter().find(|(cluster, _)| *cluster == active) {
        Some((_, offer)) if offer.is_usable(service) => return None,
        Some((_, offer)) => offer.fault(active == own, service)?,
        None => "it is not a peer, or does not export the Service".to_owned(),
    };
    let cause =
        format!("calls fail. In its active cluster {active}: {fault:.PART_CHARACTERS_MAX$}");
    Some(Condition {
        remedy: SWITCH.to_owned(),
        ..SERVICE_UNUSABLE.raise(object(service), cause)
    })
}

/// Corrects the nodes' reports that all backends of a Service are on dead nodes, if passive ones may well live.
pub fn name_active_clusters(reader: &dyn Reader, found: &mut [Condition]) {
    for entry in found
        .iter_mut()
        .filter(|entry| SERVICE_STRANDED.matches(entry))
    {
        if let Some(name) = entry.object.strip_prefix("service ")
            && let Some(kv) = reader.get(format!("{STORED_SERVICES_PREFIX}{name}").as_bytes())
            && let Ok(service) = StoredService::decode(&kv.value)
            && let Some(active) = service.clusters_in_force().active
        {
            entry.cause = format!("its backends in the active cluster {active} do not answer");
            SWITCH.clone_into(&mut entry.remedy);
        }
    }
}

fn described(decision: Option<&Decision>) -> String {
    decision.map_or_else(
        || "all clusters get connections".to_owned(),
        |decision| {
            format!(
                "{} is active at generation {}",
                decision.cluster, decision.generation
            )
        },
    )
}

/// Compares the decision in force with its rivals, the manifest and the peers.
pub(super) fn disagreements(
    own: &str,
    service: &StoredService,
    clusters: &[(&str, Offer)],
) -> Vec<Condition> {
    let declared = &service.object.spec.clusters;
    let decision = declared
        .active
        .as_ref()
        .and(service.status.active.as_deref());
    let active = decision.map(|decision| &decision.cluster);
    let mut found = Vec::new();
    if let Some(rival) = decision.and_then(|decision| decision.overruled.as_ref()) {
        let cause = format!(
            "{}; a rival decision for {rival} has lost",
            described(decision)
        );
        found.push(ACTIVE_CLUSTER_CONFLICT.raise(object(service), cause));
    }
    if let Some(named) = declared
        .active
        .as_ref()
        .filter(|named| Some(*named) != active)
    {
        let cause = format!(
            "{}; the manifest's {named} at generation {} has no effect",
            described(decision),
            declared.generation
        );
        found.push(ACTIVE_CLUSTER_OUTDATED.raise(object(service), cause));
    }
    let mut differing = BTreeMap::<String, Vec<&str>>::new();
    for (peer, offer) in clusters.iter().filter(|(cluster, _)| *cluster != own) {
        let theirs = offer.decision.as_ref();
        // With another generation, the next decision of the one that is behind would not be followed.
        let [here, there] =
            [decision, theirs].map(|side| side.map(|side| (&side.cluster, side.generation)));
        if (offer.has_backends || offer.declared.is_some()) && here != there {
            differing.entry(described(theirs)).or_default().push(peer);
        }
    }
    if let Some((theirs, peers)) = differing.pop_first() {
        let cause = format!(
            "here {}, but by the last record of {}, {theirs}",
            described(decision),
            some_of(peers.into_iter())
        );
        found.push(ACTIVE_CLUSTER_DIFFERS.raise(object(service), cause));
    }
    found
}
