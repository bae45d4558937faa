//! Revokes the dead members of groups, as [`fate`] decides from the agents' probes.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_mesh::enrolment::{
    Absence, Fate, absent_members, fate, has_nodes, machine, plan_fate,
};
use clustermesh_mesh::{ClusterSettings, Reader};
use tracing::{info, warn};

use crate::mesh::agents::dead::silent_vms;
use crate::mesh::agents::registry::Registry;
use crate::mesh::planner::Planner;
use crate::mesh::reader::LiveReader;
use crate::metrics::ControllerMetrics;
use crate::store::Store;

/// Probes age while a round commits, so the other members wait for the next one.
const STEPS_PER_ROUND_MAX: usize = 256;

/// A new leader waits this long for reports before it concludes that nobody probes.
const REPORTS_WAIT: Duration = Duration::from_secs(30);

/// One round on the leader.
pub(super) async fn tend(
    store: &Store,
    planner: &Planner,
    settings: &Arc<ClusterSettings>,
    sessions: &Registry,
    metrics: &ControllerMetrics,
    leads_for: Duration,
) {
    let members = due(&LiveReader(store), settings, sessions, leads_for);
    for (node, absence) in members {
        let (settings, name) = (Arc::clone(settings), node.clone());
        let plan =
            move |reader: &dyn Reader, now| plan_fate(reader, &settings, &name, absence, now);
        match planner.commit(plan).await.map(|done| done.result) {
            Ok(Some(Fate::Replaced)) => {
                info!(node, "revoked a dead machine for its successor");
            }
            Ok(Some(Fate::Forgotten)) => {
                info!(node, "the machine has been gone for too long: revoked");
            }
            Ok(_) => {}
            Err(error) => {
                metrics.count_failure("machines");
                let error = tonic::Status::from(error);
                warn!(
                    node,
                    error = error.message(),
                    "records of a dead machine stay; trying again"
                );
            }
        }
    }
}

/// The members that need a step. Those with a waiting successor come first.
fn due(
    reader: &dyn Reader,
    settings: &ClusterSettings,
    sessions: &Registry,
    leads_for: Duration,
) -> Vec<(String, Absence)> {
    let now = clustermesh_raft::wall_clock();
    let mut absent = absent_members(reader, now);
    // Judging the reports reads all VMs, and most absent members need no step whatever they say.
    absent.retain(|(node, is_of_whole_group)| {
        let if_silent = Absence {
            is_silent: true,
            is_of_whole_group: *is_of_whole_group,
        };
        !sessions.is_open(node) && fate(reader, settings, node, if_silent, now).is_some()
    });
    if absent.is_empty() {
        return Vec::new();
    }
    let is_vm = |node: &str| machine(reader, node).is_some_and(|record| !record.revoked);
    let told = sessions.reachability();
    let silent = silent_vms(&settings.name, told, is_vm, || has_nodes(reader));
    let mut due = Vec::from_iter(absent.into_iter().filter_map(|(node, is_of_whole_group)| {
        let absence = Absence {
            is_silent: silent
                .as_ref()
                .map_or(leads_for >= REPORTS_WAIT, |names| names.contains(&node)),
            is_of_whole_group,
        };
        let fate = fate(reader, settings, &node, absence, now)?;
        Some((fate != Fate::Replaced, (node, absence)))
    }));
    due.sort_unstable();
    let first = due.into_iter().take(STEPS_PER_ROUND_MAX);
    first.map(|(_, member)| member).collect()
}
