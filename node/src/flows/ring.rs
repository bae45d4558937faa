//! Distributes flow records from the kernel to listeners. The programs write records only while there are any.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clustermesh_ebpf::abi::{CONFIG_FLOWS, CONFIG_FLOWS_BRIEF, FlowRecord, HOOK_SOCKET};
use clustermesh_ebpf::{FlowReader, Maps};
use clustermesh_process::Tasks;
use tokio::io::unix::AsyncFd;
use tokio::sync::broadcast;
use tracing::warn;

use super::epoll;
use super::sockets::{Callers, Pods};
use crate::kernel::settings::SettingsMap;

/// Limit of records that wait for one listener. Beyond it, the oldest are lost and counted.
pub const FLOWS_WAITING_MAX: usize = 8_192;
/// Pause after each reading of the ring, so that further records are read together. Each reading costs two wake-ups, and the
/// CPU that forwards packets pays for one of them.
const RECORDS_GATHER: Duration = Duration::from_millis(10);
// The records of one pause fit into a listener's queue, up to 800,000 a second.
const _: () = assert!(FLOWS_WAITING_MAX as u128 >= 800 * RECORDS_GATHER.as_millis());
/// Pause after an error of the ring.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Distributes flow records. Clones share it.
#[derive(Clone)]
pub struct Flows {
    maps: Maps,
    settings: SettingsMap,
    pods: Pods,
    sender: broadcast::Sender<FlowRecord>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// True while a task reads the ring.
    is_running: bool,
    /// Number of [`EveryPacket`] values.
    exact_listeners: usize,
}

/// While one exists, each packet has a record. Otherwise forwarded packets that look alike share one.
pub struct EveryPacket(Flows);

impl Drop for EveryPacket {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.exact_listeners -= 1;
        let is_brief = state.exact_listeners == 0;
        if let Err(error) = self.0.settings.set_flag(CONFIG_FLOWS_BRIEF, is_brief) {
            warn!(%error, "the eBPF programs go on recording each packet, although nobody needs that");
        }
    }
}

impl Flows {
    /// Creates the distributor without listeners.
    pub fn new(maps: Maps, settings: SettingsMap, pods: Pods) -> Self {
        Self {
            maps,
            settings,
            pods,
            sender: broadcast::Sender::new(FLOWS_WAITING_MAX),
            state: Arc::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the programs record each packet, until the value is dropped.
    pub fn every_packet(&self) -> anyhow::Result<EveryPacket> {
        let mut state = self.state();
        self.settings.set_flag(CONFIG_FLOWS_BRIEF, false)?;
        state.exact_listeners += 1;
        Ok(EveryPacket(self.clone()))
    }

    /// Adds a listener. The first one makes the programs write records.
    pub fn listen(&self, tasks: &Tasks) -> anyhow::Result<broadcast::Receiver<FlowRecord>> {
        let mut state = self.state();
        let receiver = self.sender.subscribe();
        if !state.is_running {
            let ring = epoll::wait_for(self.maps.flows()?)?;
            self.settings
                .set_flag(CONFIG_FLOWS_BRIEF, state.exact_listeners == 0)?;
            self.settings.set_flag(CONFIG_FLOWS, true)?;
            state.is_running = true;
            // It ends with the last listener.
            tasks.spawn_finite("flows-ring", self.clone().pump(ring));
        }
        Ok(receiver)
    }

    async fn pump(self, mut ring: AsyncFd<FlowReader>) {
        let mut callers = Callers::new(self.pods.clone());
        loop {
            tokio::select! {
                ready = ring.readable_mut() => match ready {
                    Ok(mut ready) => {
                        while let Some(mut record) = ready.get_inner_mut().next_record() {
                            if record.hook == HOOK_SOCKET {
                                callers.identify(&mut record).await;
                            }
                            // The last listener may have gone.
                            let _ = self.sender.send(record);
                        }
                        ready.clear_ready();
                    }
                    Err(error) => {
                        warn!(%error, "cannot wait for flow records from the kernel; retrying");
                        tokio::time::sleep(RETRY_AFTER).await;
                    }
                },
                () = self.sender.closed() => {}
            }
            {
                let mut state = self.state();
                if self.sender.receiver_count() == 0 {
                    if let Err(error) = self.settings.set_flag(CONFIG_FLOWS, false) {
                        warn!(
                            %error,
                            "cannot turn off flow records in the eBPF programs, although nobody reads them"
                        );
                    }
                    state.is_running = false;
                    return;
                }
            }
            tokio::time::sleep(RECORDS_GATHER).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_ebpf::abi::{CONFIG_FLOWS, CONFIG_FLOWS_BRIEF, NodeConfig};

    use super::*;
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn records_are_brief_unless_somebody_wants_every_packet() {
        let fixture = Fixture::new("");
        let settings = SettingsMap::new(fixture.maps.clone());
        settings.set_node(NodeConfig::EMPTY).unwrap();
        let flags = || fixture.maps.config().unwrap().unwrap().flags;
        let flows = Flows::new(fixture.maps.clone(), settings, fixture.node.pods.clone());
        let first = flows.every_packet().unwrap();
        let (_trigger, drain) = clustermesh_process::drain();
        let _records = flows.listen(&drain).unwrap();
        let second = flows.every_packet().unwrap();
        drop(first);
        assert_eq!(flags(), CONFIG_FLOWS);
        drop(second);
        assert_eq!(flags(), CONFIG_FLOWS | CONFIG_FLOWS_BRIEF);
    }
}
