//! Signals about the WireGuard devices.

use tokio::sync::watch;

/// Channels between the task and the main loop, which attaches the eBPF programs. Clones share them.
#[derive(Clone, Default)]
pub struct DeviceSignals {
    /// The task has added or removed a device.
    pub changed: watch::Sender<()>,
    /// The main loop has told the programs of the present devices.
    pub attached: watch::Sender<()>,
    /// Reasons why devices that strict mode guards have no program.
    pub unguarded: watch::Sender<Vec<String>>,
    /// The forwarder must choose the path to a node of this cluster. The task writes it.
    pub has_relayed_nodes: watch::Sender<bool>,
}

impl DeviceSignals {
    /// Reports a change of the devices, and waits until the programs know of it.
    pub(super) async fn until_attached(&self) {
        let mut attached = self.attached.subscribe();
        self.changed.send_replace(());
        // `self` holds the sender, so the channel stays open.
        let _ = attached.changed().await;
    }
}
