//! Resets the TCP connections that a change between real and mapped pod addresses has cut. Otherwise pools would hang on them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_node_core::Snapshot;
use clustermesh_node_core::model::remaps::{Remaps, WITHDRAWN_MAX};
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use ipnetwork::IpNetwork;
use tokio::time::{Instant, sleep_until};

use super::LbFeature;
use crate::contract::inputs::Topic;
use crate::kernel::sockets::Visitor;

const TARGET: &str = "remapped pods";
/// A failure is a condition until Linux gives such connections up.
const HANGS_FOR: Duration = Duration::from_secs(16 * 60);

/// Follows the nodes' records until the drain.
pub async fn run(lb: Arc<LbFeature>, visitor: Visitor, drain: Drain) {
    let mut changes = lb.node.inputs.subscribe(&[Topic::Maps, Topic::Nodes]);
    let (mut before, mut remaps) = (None::<Snapshot>, Remaps::default());
    let step = Step::new(
        Purpose::Task,
        "cannot reset all connections to a peer's remapped pods, so some clients hang until you restart them",
    );
    let mut hang_until = None;
    loop {
        let model = lb.node.reconciler.read(Snapshot::clone);
        if let Some(model) = model.filter(|model| model.is_listed()) {
            let cidrs = before
                .map(|before| remaps.follow(&before, &model))
                .unwrap_or_default();
            let forgotten = remaps.forget_beyond(WITHDRAWN_MAX);
            lb.metrics.forgotten_peer_nodes.inc_by(forgotten as u64);
            if !cidrs.is_empty()
                && let Err(error) = lb.reset_remapped(&visitor, &model, &cidrs).await
            {
                step.fail(error);
                hang_until = Some(Instant::now() + HANGS_FOR);
            }
            before = Some(model);
        }
        tokio::select! {
            () = drain.draining() => return,
            Ok(()) = changes.changed() => {}
            () = sleep_until(hang_until.unwrap_or_else(Instant::now)), if hang_until.is_some() => {
                step.clear();
                hang_until = None;
            }
        }
    }
}

impl LbFeature {
    async fn reset_remapped(
        &self,
        visitor: &Visitor,
        model: &Snapshot,
        cidrs: &BTreeSet<IpNetwork>,
    ) -> anyhow::Result<()> {
        let is_cut = |backend| cidrs.iter().any(|cidr| cidr.contains(backend));
        // A second scan could not tell a cut connection from its successor to the same address.
        let mut scan = self.list_connections(visitor, model, is_cut).await;
        let mut ended = self.end_connections(visitor, &scan.holders, TARGET).await;
        if ended.is_err() {
            // A pod may have ended since the scan.
            scan.holders.retain(|holder| self.may_exist(holder));
            ended = self.end_connections(visitor, &scan.holders, TARGET).await;
        }
        scan.outcome.and(ended)
    }
}
