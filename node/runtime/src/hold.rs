//! Continues the processes that wait for their container's plan. [`clustermesh_ebpf_runtime::hold`] has the protocol.

use anyhow::Result;
use aya::maps::{Array, HashMap, MapData};
use clustermesh_ebpf_runtime::PODS_MAX;
use clustermesh_ebpf_runtime::hold::{ANNOUNCED, MARK_TIME, MARK_WORDS, SEEN};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tracing::warn;

const BPF_EXIST: u64 = 2;

pub struct Hold {
    pub state: Array<MapData, u64>,
    pub held: HashMap<MapData, u32, i32>,
    pub marks: HashMap<MapData, u32, [u64; MARK_WORDS]>,
}

/// The kernel's state before a listing of containers. A later process may be in a container that the listing misses.
pub struct Waiting {
    /// Each with its PID in the kernel's maps, and in this process's namespace.
    pub processes: Vec<(u32, i32)>,
    pub has_new_containers: bool,
    announced: u64,
}

impl Hold {
    /// Holds all containers without a plan until the next release, also unannounced ones.
    pub fn begin(&mut self) -> Result<()> {
        Ok(self.state.set(SEEN, &u64::MAX, 0)?)
    }

    pub fn waiting(&self) -> Result<Waiting> {
        let held = self.held.iter().take(PODS_MAX as usize).flatten();
        let processes = held.filter(|(_, pid)| *pid > 0).collect();
        let announced = self.state.get(&ANNOUNCED, 0)?;
        Ok(Waiting {
            processes,
            has_new_containers: announced != self.state.get(&SEEN, 0)?,
            announced,
        })
    }

    /// Call it once the containers have their plans.
    pub fn release(&mut self, waiting: Waiting, now_ns: u64) -> Result<()> {
        self.state.set(SEEN, &waiting.announced, 0)?;
        for (key, pid) in waiting.processes {
            // The wait does not count towards the time limit of the set-up.
            if let Ok(mut mark) = self.marks.get(&key, 0) {
                mark[MARK_TIME] = now_ns;
                let _ = self.marks.insert(&key, &mark, BPF_EXIST);
            }
            if self.held.remove(&key).is_ok()
                && let Err(error) = kill(Pid::from_raw(pid), Signal::SIGCONT)
            {
                warn!(pid, %error, "cannot continue a new container; kubelet will start it again");
            }
        }
        Ok(())
    }
}
