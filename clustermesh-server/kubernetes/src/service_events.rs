//! Follows the server's conditions, so that those of a Service become its events.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tracing::debug;

use crate::store::Store;
use crate::writer::Change;

const ASK_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the writer has ended.
pub(crate) async fn follow(mut store: Store, changes: mpsc::Sender<Change>) {
    let started = Instant::now();
    loop {
        sleep(ASK_INTERVAL).await;
        let answer = store.client().conditions().await;
        let entries = match answer {
            Ok(list) => list.entries,
            Err(error) => {
                // The writer warns of a server that does not answer.
                debug!(%error, "cannot read the conditions; trying again");
                store.look_again().await;
                Vec::new()
            }
        };
        let now = started.elapsed();
        let change: Change = Box::new(move |objects| objects.see_conditions(&entries, now));
        if changes.send(change).await.is_err() {
            return;
        }
    }
}
