//! Warns before the data's disk is full: a replica whose log finds no room must stop.

use std::path::PathBuf;
use std::time::Duration;

use clustermesh_process::Drain;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::store::Store;

/// The disk is looked at this often.
const LOOKED_AT_EVERY: Duration = Duration::from_secs(10);
/// A warning that still holds is repeated after so long.
const WARNED_EVERY: Duration = Duration::from_secs(3_600);

/// Follows the free space of `folder`, where the store's data is, until the drain.
pub async fn watch(store: Store, folder: PathBuf, drain: Drain) {
    let mut warned: Option<Instant> = None;
    let mut looks = tokio::time::interval(LOOKED_AT_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = looks.tick() => {}
            () = drain.draining() => return,
        }
        let Some(room) = store.replica().disk_room() else {
            continue;
        };
        let folder = folder.display();
        if !room.is_short() {
            if warned.take().is_some() {
                info!(%folder, "the data's disk has enough space again");
            }
        } else if warned.is_none_or(|warned| warned.elapsed() >= WARNED_EVERY) {
            warned = Some(Instant::now());
            warn!(
                %folder,
                free_mib = room.free_bytes >> 20,
                needed_mib = room.needed_bytes >> 20,
                "the data's disk is nearly full: free space there. Log and snapshots may need `needed_mib`; \
                 this replica stops when the disk is full"
            );
        }
    }
}
