//! Looks at established connections while no node has died, for two purposes. It finds those that remain on a cluster which a
//! service's order no longer prefers. In a large mesh it also keeps their nodes probed: a client that only waits sends no packet.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_api::limits::MAX_SERVICES_NAMED;
use clustermesh_conditions::catalogue::features::CONNECTIONS_DISPLACED;
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::health::focus::IN_USE_MS;
use clustermesh_node_core::kernel::tables::address;
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use tokio::time::sleep;

use super::LbFeature;
use super::connections::Holder;
use crate::contract::inputs::Topic;
use crate::kernel::sockets::Visitor;

/// Time from a change of backends to the scan. Short connections end meanwhile, and cause no warning.
const SETTLE: Duration = Duration::from_secs(10);
const LARGE_MESH_PAUSE: Duration = Duration::from_millis(IN_USE_MS / 2);

/// Scans until the drain. A small mesh is scanned only after a change, and while connections are displaced.
pub async fn run(lb: Arc<LbFeature>, visitor: Visitor, drain: Drain) {
    let mut changes = lb.node.inputs.subscribe(&[Topic::Maps, Topic::Services]);
    let mut dead = lb.liveness.dead_nodes.subscribe();
    let step = Step::new(
        Purpose::Task,
        "cannot list all established connections; some may stay on a standby or a dead node unnoticed",
    );
    let follow = async {
        loop {
            sleep(SETTLE).await;
            let Some(model) = lb.node.reconciler.read(Snapshot::clone) else {
                continue;
            };
            let is_large = model.is_large_mesh();
            let has_order = model.declared_services().any(|(_, service)| {
                !service.clusters.order.is_empty() || service.clusters.active.is_some()
            });
            if is_large || has_order || lb.findings.has(&CONNECTIONS_DISPLACED) {
                step.note(&lb.survey(&visitor, &model).await);
            } else {
                step.clear();
            }
            drop(model);
            if !lb.findings.has(&CONNECTIONS_DISPLACED) {
                tokio::select! {
                    _ = changes.changed(), if has_order || !is_large => {}
                    Ok(()) = dead.changed(), if has_order => {}
                    () = sleep(LARGE_MESH_PAUSE), if is_large => {}
                }
            }
        }
    };
    tokio::select! {
        () = drain.draining() => {}
        () = follow => {}
    }
}

impl LbFeature {
    async fn survey(&self, visitor: &Visitor, model: &Snapshot) -> anyhow::Result<()> {
        let scan = self.list_connections(visitor, model, |_| true).await;
        let uses = model.backend_uses(&scan.connections, &HashSet::new());
        let open = uses
            .into_iter()
            .filter(|(index, _)| scan.holders.get(*index).is_some_and(Holder::is_open));
        let uses: HashSet<_> = open.map(|(_, used)| used).collect();
        let found = model.displaced(&uses).into_iter().take(MAX_SERVICES_NAMED);
        let found = found.map(|(service, cluster)| {
            let cause = format!(
                "it still has connections to cluster {cluster}, which is no longer its first choice"
            );
            CONNECTIONS_DISPLACED.raise(format!("service {service}"), cause)
        });
        self.findings.replace("survey", found);
        if model.is_large_mesh() {
            let backends = Vec::from_iter(uses.iter().map(|used| (address(used.backend), 1)));
            self.node.maps.destinations.upsert(&backends)?;
        }
        scan.outcome
    }
}
