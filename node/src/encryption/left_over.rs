//! WireGuard devices of an earlier run, if this run does not encrypt. They stay while other nodes still send to them,
//! as those do that have lost their server.

use std::sync::Arc;
use std::time::Duration;

use clustermesh_encryption::kernel::KernelDevice;
use clustermesh_encryption::process::ProcessDevice;
use clustermesh_encryption::{Device, DeviceError};
use clustermesh_encryption_core::config::Change;
use clustermesh_process::Drain;
use clustermesh_process::step::{Purpose, Step};
use nix::net::if_::if_nametoindex;
use rtnetlink::Handle;
use tracing::{info, warn};

use super::EncryptionFeature;
use super::devices::{DEVICE_NAMES, remove_devices};
use crate::contract::inputs::Topic;
use crate::contract::node::Node;

/// Longer than the default interval of path probes, which also a node without traffic sends.
const IDLE_FOR: Duration = Duration::from_secs(20);
const READ_EVERY: Duration = Duration::from_secs(1);

/// Returns the devices that exist.
pub fn find() -> Vec<u32> {
    let names = DEVICE_NAMES.into_iter();
    names.filter_map(|name| if_nametoindex(name).ok()).collect()
}

/// Returns the bytes that each device has received. Unlike sysfs, this file is always that of the agent's network namespace.
fn received_bytes() -> Vec<u64> {
    let table = std::fs::read_to_string("/proc/net/dev").unwrap_or_default();
    let rows = table.lines().filter_map(|line| line.split_once(':'));
    rows.filter(|(name, _)| DEVICE_NAMES.contains(&name.trim()))
        .filter_map(|(_, counters)| counters.split_whitespace().next()?.parse().ok())
        .collect()
}

/// It counts readings, because a host that was paused has received nothing for that reason.
async fn until_idle() {
    let (mut last, mut idle) = (received_bytes(), Duration::ZERO);
    while idle < IDLE_FOR {
        tokio::time::sleep(READ_EVERY).await;
        let now = received_bytes();
        idle = if now == last {
            idle + READ_EVERY
        } else {
            Duration::ZERO
        };
        last = now;
    }
}

/// Removes the WireGuard peers that no record names. A revoked VM would keep its session, and keep the device in use.
fn remove_strangers(node: &Node) -> Result<(), DeviceError> {
    let Some(now) = node.reconciler.snapshot().filter(|now| now.is_trusted()) else {
        return Ok(());
    };
    let prune = |device: &dyn Device| {
        let keys = device.status()?.peers.into_iter().map(|(key, _)| key);
        let strangers = keys.filter(|key| now.holders_of(&key.0).next().is_none());
        let removals = Vec::from_iter(strangers.map(Change::RemovePeer));
        if removals.is_empty() {
            Ok(())
        } else {
            device.apply(&removals)
        }
    };
    for name in DEVICE_NAMES {
        if let Some(device) = ProcessDevice::find(name, &node.config.encryption.socket_dir) {
            prune(&device)?;
        } else if let Some(device) = KernelDevice::find(name) {
            prune(&device)?;
        }
    }
    Ok(())
}

async fn follow_records(node: &Node) {
    let mut changes = node.inputs.subscribe(&[Topic::Nodes]);
    let step = Step::new(
        Purpose::Task,
        "cannot remove former nodes from the WireGuard devices of an earlier run",
    );
    loop {
        // A node that turns encryption off sends under its key a little longer than its record has it.
        tokio::time::sleep(2 * READ_EVERY).await;
        step.note(&tokio::task::block_in_place(|| remove_strangers(node)));
        let _ = tokio::time::timeout(IDLE_FOR, changes.changed()).await;
    }
}

/// Removes the devices when no node uses them any more.
pub async fn remove(feature: Arc<EncryptionFeature>, netlink: Handle, drain: Drain) {
    let node = &feature.node;
    let until_unused = async {
        // The node owns the senders, so no wait fails.
        let _ = node.reconciler.synced.subscribe().wait_for(|is| *is).await;
        until_idle().await;
        // While maps are being filled, programs of this build would know too little.
        let mut is_taking_over = node.signals.is_taking_over.subscribe();
        let _ = is_taking_over.wait_for(|is| !is).await;
        feature.left_over.send_replace(Vec::new());
        feature.signals.until_attached().await;
    };
    tokio::select! {
        () = until_unused => {}
        () = follow_records(node) => return,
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
