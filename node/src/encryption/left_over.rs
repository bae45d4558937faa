//! WireGuard devices of an earlier run, if this run does not encrypt. For a while they accept what other nodes still
//! send to them.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_process::Drain;
use nix::net::if_::if_nametoindex;
use rtnetlink::Handle;
use tracing::{info, warn};

use super::EncryptionFeature;
use super::devices::{DEVICE_NAMES, remove_devices};

/// Time after the first listing in which all nodes learn that this one has no key any more.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// Returns the devices that exist.
pub fn find() -> Vec<u32> {
    let names = DEVICE_NAMES.into_iter();
    names.filter_map(|name| if_nametoindex(name).ok()).collect()
}

/// Removes the devices when their time is over.
pub async fn remove(feature: Arc<EncryptionFeature>, netlink: Handle, drain: Drain) {
    let node = &feature.node;
    let until_unused = async {
        // The node owns the senders, so no wait fails.
        let _ = node.reconciler.synced.subscribe().wait_for(|is| *is).await;
        tokio::time::sleep(KEPT_FOR).await;
        // While maps are being filled, programs of this build would know too little.
        let mut is_taking_over = node.signals.is_taking_over.subscribe();
        let _ = is_taking_over.wait_for(|is| !is).await;
        feature.left_over.send_replace(Vec::new());
        feature.signals.until_attached().await;
    };
    tokio::select! {
        () = until_unused => {}
        () = drain.draining() => return,
    }
    match remove_devices(&netlink).await {
        Ok(()) => info!("the WireGuard devices of an earlier run are removed"),
        Err(error) => warn!(
            fault = format!("{error:#}"),
            "cannot remove the WireGuard devices of an earlier run; they stay until the next start"
        ),
    }
}
