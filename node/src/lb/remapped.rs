//! Resets the TCP connections that a change between real and mapped pod addresses has cut. Otherwise pools would hang on them.

use std::sync::Arc;

use clustermesh_node_core::Snapshot;
use clustermesh_node_core::model::remaps::Remaps;
use clustermesh_process::Drain;
use tracing::warn;

use super::LbFeature;
use crate::contract::inputs::Topic;
use crate::kernel::sockets::Visitor;

/// Follows the nodes' records until the drain.
pub async fn run(lb: Arc<LbFeature>, visitor: Visitor, drain: Drain) {
    let mut changes = lb.node.inputs.subscribe(&[Topic::Maps, Topic::Nodes]);
    let (mut before, mut remaps) = (None::<Snapshot>, Remaps::default());
    loop {
        let model = lb.node.reconciler.read(Snapshot::clone);
        if let Some(model) = model.filter(|model| model.is_listed()) {
            let cidrs = before
                .map(|before| remaps.follow(&before, &model))
                .unwrap_or_default();
            if !cidrs.is_empty() {
                let is_cut = |backend| cidrs.iter().any(|cidr| cidr.contains(backend));
                let scan = lb.list_connections(&visitor, &model, is_cut).await;
                let ended = lb
                    .end_connections(&visitor, &scan.holders, "remapped pods")
                    .await;
                if let Err(error) = scan.outcome.and(ended) {
                    warn!(
                        error = format!("{error:#}"),
                        "cannot reset all connections to remapped pods; the others wait for their own timeouts"
                    );
                }
            }
            before = Some(model);
        }
        tokio::select! {
            () = drain.draining() => return,
            Ok(()) = changes.changed() => {}
        }
    }
}
