//! Repeats the [removals](clustermesh_decisions::removals) that a restored store has lost, when a witness shows their receipts.

use std::sync::Arc;

use clustermesh_decisions::removals::{lost, plan_repeat};
use clustermesh_decisions::{ClusterSettings, Reader};
use tonic::Status;
use tracing::warn;

use super::planner::Planner;
use super::reader::{LiveReader, StateReader};
use crate::store::Store;

/// Returns when nobody whom these receipts name is a member any more.
///
/// # Errors
/// The store has no leader.
pub async fn repeat(
    (store, planner, settings): (&Store, &Planner, &Arc<ClusterSettings>),
    witness: &str,
    receipts: &[u64],
) -> Result<(), Status> {
    let lost = Arc::new(store.read(|state| lost(&StateReader(state), receipts)));
    // Receipts of what came and went after the backup match nothing. They must not keep the planner busy.
    let is_due = || {
        let reader = LiveReader(store);
        !lost.is_empty() && plan_repeat(&reader, settings, &lost).result.is_some()
    };
    for _ in 0..lost.len() {
        if !is_due() {
            break;
        }
        let (lost, settings) = (Arc::clone(&lost), Arc::clone(settings));
        let plan = move |reader: &dyn Reader, _| Ok::<_, !>(plan_repeat(reader, &settings, &lost));
        if let Some(removed) = planner.commit(plan).await?.result {
            warn!(
                witness,
                removed, "the store had lost a removal, and has repeated it"
            );
        }
    }
    Ok(())
}
