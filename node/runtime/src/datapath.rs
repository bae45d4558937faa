//! Loads and pins the eBPF programs, and writes their maps.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Array, HashMap, MapData, PerCpuArray, RingBuf};
use aya::programs::links::FdLink;
use aya::programs::{BtfTracePoint, CgroupAttachMode, Iter, Program, ProgramError, SockOps};
use aya::{Btf, Ebpf, EbpfLoader, Endianness};
use clustermesh_ebpf_runtime::table::{Hits, KEY_BYTES};
use clustermesh_ebpf_runtime::{
    CGROUP_BYTES, CONTAINER_ID_BYTES, COUNTER_NAMES, LAYOUT_VERSION, LINEAGE_BYTES, PROCESS_BYTES,
    PROCESSES_MAX, UNIFIED,
};
use clustermesh_runtime_core::btf::{COMPAT, KernelLayout};
use clustermesh_runtime_core::record::Process;
use clustermesh_runtime_core::table::Plan;
use nix::libc::{SYS_execve, SYS_execveat};
use nix::time::{ClockId, clock_gettime};
use tracing::warn;

use crate::bpf::{self, StoredTable};
use crate::cgroups::Hierarchy;
use crate::hold::Hold;
use crate::probes::Probes;

/// Compiled by `build.rs`.
static OBJECT: &[u8] = aya::include_bytes_aligned!(env!("CLUSTERMESH_BPF_OBJECT"));

const ERROR_BYTES_MAX: usize = 4_096;
pub const KERNEL_BTF: &str = "/sys/kernel/btf/vmlinux";
const PINNED_MAPS: [&str; 17] = [
    "HOLD",
    "HELD",
    "STRAYS",
    "STRAY_NAMES",
    "CONTAINERS",
    "LINEAGES",
    "CALLERS",
    "PODS",
    "TRACED_SINCE",
    "SANDBOXES",
    "MARKS",
    "SOCKETS",
    "TABLES",
    "PATHS",
    "PROCESSES",
    "RECORDS",
    "COUNTERS",
];
/// Programs and their tracepoints. The one that deletes processes is attached first, so that no entry is left behind.
const HOOKS: [(&str, &str); 5] = [
    ("on_exit", "sched_process_exit"),
    ("on_exec", "sched_process_exec"),
    ("on_fork", "sched_process_fork"),
    ("on_mkdir", "cgroup_mkdir"),
    ("on_rename", "task_rename"),
];
/// The program that holds new containers back.
pub const ON_RETURN: &str = "on_return";

/// In `TRACED_SINCE` until the pod is in `PODS`. No mark counts yet, but a running sandbox or monitor is exempt.
const NOT_YET: u64 = u64::MAX;

pub type Ring = RingBuf<MapData>;

/// The attached programs and their maps. Dropping it detaches nothing.
pub struct Datapath {
    pub probes: Probes,
    pub hold: Hold,
    /// This run has attached [`ON_RETURN`].
    is_holding: bool,
    programs: Ebpf,
    pins: PathBuf,
    pods: HashMap<MapData, u64, u64>,
    traced_since: HashMap<MapData, u64, u64>,
    sandboxes: HashMap<MapData, [u8; CONTAINER_ID_BYTES], u64>,
    stray_names: LpmTrie<MapData, [u8; CGROUP_BYTES], u64>,
    containers: HashMap<MapData, [u64; 2], u64>,
    tables: HashMap<MapData, [u64; 2], StoredTable>,
    paths: LpmTrie<MapData, [u8; KEY_BYTES], Hits>,
    counters: PerCpuArray<MapData, u64>,
}

impl Datapath {
    /// Takes over the pinned maps, or creates them, and replaces the attached programs without a gap.
    pub fn open(pins: &Path, hierarchy: &Hierarchy) -> Result<(Self, Ring)> {
        let pins = pins.join(format!("v{LAYOUT_VERSION}"));
        fs::create_dir_all(&pins).with_context(|| format!("create {}", pins.display()))?;
        let bytes = fs::read(KERNEL_BTF).with_context(|| {
            format!("read {KERNEL_BTF}; runtime security needs a kernel with CONFIG_DEBUG_INFO_BTF")
        })?;
        let layout = KernelLayout::read(&bytes)?;
        let has_ancestor_ids = u32::from(layout.has_ancestor_ids);
        let controller = match hierarchy.is_v1 {
            true => layout.pids_controller,
            false => Some(UNIFIED),
        };
        let controller = controller.context("the kernel's BTF has no cgroup controller pids")?;
        let exec_starts: [u32; 3] = [
            SYS_execve.try_into()?,
            SYS_execveat.try_into()?,
            layout.file_open.unwrap_or(u32::MAX),
        ];
        let mut loader = EbpfLoader::new();
        loader
            .override_global("OFFSETS", layout.offsets.as_slice(), true)
            .override_global("ANCESTOR_IDS", &has_ancestor_ids, true)
            .override_global("EXEC_STARTS", exec_starts.as_slice(), true)
            .override_global("COMPAT", &COMPAT, true)
            .override_global("CONTROLLER", &controller, true);
        for name in PINNED_MAPS {
            loader.map_pin_path(name, pins.join(name));
        }
        let loaded = loader.load(OBJECT);
        let mut programs =
            loaded.with_context(|| format!("create the eBPF maps in {}", pins.display()))?;
        let btf = Btf::parse(&bytes, Endianness::default())?;
        let seed: &mut Iter = program(&mut programs, "seed")?.try_into()?;
        seed.load("task", &btf)
            .map_err(|error| refused("seed", &error))?;
        // Its first run finds the namespaces of the host, which the other programs compare with.
        iterate(seed)?;
        for (name, tracepoint) in HOOKS.into_iter().chain([(ON_RETURN, "sys_exit")]) {
            let hook: &mut BtfTracePoint = program(&mut programs, name)?.try_into()?;
            hook.load(tracepoint, &btf)
                .map_err(|error| refused(name, &error))?;
            if name != ON_RETURN {
                attach(&mut programs, name, &pins)?;
            }
        }
        // Socket programs need cgroup v2, which a hybrid host mounts beside the controllers.
        let root = match hierarchy.is_v1 {
            true => hierarchy.root.with_file_name("unified"),
            false => hierarchy.root.clone(),
        };
        if let Err(error) = watch_connections(&mut programs, &root, &pins) {
            warn!(
                error = format!("{error:#}"),
                "flows will not name their processes"
            );
        }
        let probes = Probes::new(OBJECT, &mut programs, &layout, &pins, root)?;
        let mut take = |name: &'static str| programs.take_map(name).context(name);
        let ring = take("RECORDS")?.try_into()?;
        let datapath = Self {
            pods: take("PODS")?.try_into()?,
            traced_since: take("TRACED_SINCE")?.try_into()?,
            sandboxes: take("SANDBOXES")?.try_into()?,
            stray_names: take("STRAY_NAMES")?.try_into()?,
            containers: take("CONTAINERS")?.try_into()?,
            tables: take("TABLES")?.try_into()?,
            paths: take("PATHS")?.try_into()?,
            counters: take("COUNTERS")?.try_into()?,
            hold: Hold {
                state: take("HOLD")?.try_into()?,
                held: take("HELD")?.try_into()?,
                marks: take("MARKS")?.try_into()?,
            },
            is_holding: false,
            probes,
            programs,
            pins,
        };
        Ok((datapath, ring))
    }

    /// Fails after the agent has removed the pins, which it does while runtime security is off.
    pub fn check_attached(&self) -> Result<()> {
        let is_pinned = |(name, _): &(&str, &str)| self.pins.join(name).exists();
        ensure!(
            HOOKS.iter().all(is_pinned),
            "the eBPF programs in {} were removed; the next start attaches them if runtime.enabled is on",
            self.pins.display()
        );
        Ok(())
    }

    /// Detaches the programs of other layouts. Call it once the maps of this one are filled.
    pub fn remove_other_layouts(&self) -> Result<()> {
        for entry in fs::read_dir(self.pins.parent().unwrap_or(&self.pins))? {
            let path = entry?.path();
            if path != self.pins {
                fs::remove_dir_all(&path).with_context(|| format!("remove {}", path.display()))?;
            }
        }
        Ok(())
    }

    /// Writes a plan's entries, unless they are there. The table comes last, so it marks them as complete.
    pub fn add_table(&mut self, plan: &Plan) -> Result<()> {
        for point in plan.points() {
            let id = [plan.id, point.into()];
            if self.tables.get(&id, 0).is_ok() {
                continue;
            }
            let (table, paths) = plan.entries(point);
            for (prefix, hits) in paths {
                self.paths
                    .insert(&Key::new(prefix.bits.try_into()?, prefix.bytes), &hits, 0)?;
            }
            self.tables.insert(&id, &StoredTable(table), 0)?;
        }
        Ok(())
    }

    /// Keeps programs attached exactly at the points of these plans.
    pub fn keep_points(&mut self, plans: &BTreeSet<u64>) -> Result<()> {
        let mut points = BTreeSet::new();
        for key in self.tables.keys() {
            let [plan, point] = key?;
            if plans.contains(&plan) {
                points.insert(point.try_into()?);
            }
        }
        self.probes.keep(&points)
    }

    /// Deletes the entries of all other plans.
    pub fn keep_tables(&mut self, kept: &BTreeSet<u64>) -> Result<()> {
        for id in self.tables.keys().collect::<Result<Vec<_>, _>>()? {
            if !kept.contains(&id[0]) {
                self.tables.remove(&id)?;
            }
        }
        let is_kept = |key: &Key<[u8; KEY_BYTES]>| {
            let id = key.data().first_chunk().copied().map(u64::from_ne_bytes);
            id.is_some_and(|id| kept.contains(&id))
        };
        let keys = self.paths.keys();
        let unused = keys.filter(|key| !key.as_ref().is_ok_and(is_kept));
        for key in unused.collect::<Result<Vec<_>, _>>()? {
            self.paths.remove(&key)?;
        }
        Ok(())
    }

    /// Returns the table of each traced cgroup.
    pub fn pods(&self) -> Result<BTreeMap<u64, u64>> {
        Ok(self.pods.iter().collect::<Result<_, _>>()?)
    }

    /// Switches a pod's policies with one write. `None` ends its tracing.
    pub fn set_pod(&mut self, cgroup: u64, table: Option<u64>) -> Result<()> {
        match table {
            Some(table) => self.pods.insert(&cgroup, &table, 0)?,
            None => self.pods.remove(&cgroup)?,
        }
        if self.traced_since.get(&cgroup, 0).ok() == Some(NOT_YET) {
            self.traced_since.insert(&cgroup, &monotonic_ns()?, 0)?;
        }
        Ok(())
    }

    /// Attaches or detaches the program that holds new containers back. It adds a check to each system call.
    pub fn set_holding(&mut self, is_wanted: bool) -> Result<()> {
        // The pin outlives this process, so an upgrade and a rollback must find it in the same directory.
        let pins = self.pins.join("points");
        let pin = pins.join(ON_RETURN);
        if is_wanted && !self.is_holding {
            attach(&mut self.programs, ON_RETURN, &pins)?;
        } else if !is_wanted && pin.exists() {
            fs::remove_file(pin)?;
        }
        self.is_holding = is_wanted;
        Ok(())
    }

    /// Returns the plans of containers, by their cgroup and their pod's plan.
    pub fn containers(&self) -> Result<BTreeMap<[u64; 2], u64>> {
        Ok(self.containers.iter().collect::<Result<_, _>>()?)
    }

    /// With `None`, the container has its pod's plan again.
    pub fn set_container(&mut self, key: [u64; 2], plan: Option<u64>) -> Result<()> {
        match plan {
            Some(plan) => self.containers.insert(&key, &plan, 0)?,
            None => self.containers.remove(&key)?,
        }
        Ok(())
    }

    /// Makes cgroups outside all pods containers of this one, if their names begin with `prefix`.
    pub fn add_stray_name(&mut self, cgroup: u64, prefix: &str) -> Result<()> {
        let mut bytes = [0; CGROUP_BYTES];
        let used = bytes
            .get_mut(..prefix.len())
            .context("the name of its cgroup is too long")?;
        used.copy_from_slice(prefix.as_bytes());
        Ok(self
            .stray_names
            .insert(&Key::new((8 * prefix.len()).try_into()?, bytes), &cgroup, 0)?)
    }

    /// Exempts the sandbox and the container runtime from a pod's policies. Call it before [`Self::set_pod`], and
    /// [`Self::keep_sandboxes`] afterwards.
    pub fn add_sandbox(&mut self, cgroup: u64, id: &str) -> Result<()> {
        if self.pods.get(&cgroup, 0).is_err() || self.traced_since.get(&cgroup, 0).is_err() {
            self.traced_since.insert(&cgroup, &NOT_YET, 0)?;
        }
        if let Ok(id) = <[u8; CONTAINER_ID_BYTES]>::try_from(id.as_bytes())
            && self.sandboxes.get(&id, 0).ok() != Some(cgroup)
        {
            self.sandboxes.insert(&id, &cgroup, 0)?;
        }
        Ok(())
    }

    /// Records the time from which new pods are traced. Deletes all other sandboxes, and the entries of untraced pods.
    pub fn keep_sandboxes(&mut self, ids: &BTreeSet<&str>) -> Result<()> {
        for (cgroup, since) in self.traced_since.iter().collect::<Result<Vec<_>, _>>()? {
            if self.pods.get(&cgroup, 0).is_err() {
                self.traced_since.remove(&cgroup)?;
            } else if since == NOT_YET {
                self.traced_since.insert(&cgroup, &monotonic_ns()?, 0)?;
            }
        }
        for (name, cgroup) in self.stray_names.iter().collect::<Result<Vec<_>, _>>()? {
            if self.pods.get(&cgroup, 0).is_err() {
                self.stray_names.remove(&name)?;
            }
        }
        for id in self.sandboxes.keys().collect::<Result<Vec<_>, _>>()? {
            if !std::str::from_utf8(&id).is_ok_and(|id| ids.contains(id)) {
                self.sandboxes.remove(&id)?;
            }
        }
        Ok(())
    }

    /// Makes the programs learn the processes that already run in traced pods.
    pub fn seed(&mut self) -> Result<()> {
        iterate(program(&mut self.programs, "seed")?.try_into()?)
    }

    /// Returns the processes of the traced pods.
    pub fn processes(&self) -> Vec<Process> {
        let map = self
            .programs
            .map("PROCESSES")
            .map(HashMap::<_, u32, [u8; PROCESS_BYTES]>::try_from);
        let Some(Ok(map)) = map else {
            return Vec::new();
        };
        // The kernel begins the list again when its current process has exited.
        let pids = BTreeSet::from_iter(map.keys().take(2 * PROCESSES_MAX as usize).flatten());
        let lineages = self
            .programs
            .map("LINEAGES")
            .and_then(|map| HashMap::<_, u32, [u8; LINEAGE_BYTES]>::try_from(map).ok());
        pids.iter()
            .filter_map(|pid| {
                let lineage = lineages.as_ref().and_then(|map| map.get(pid, 0).ok());
                Process::decode(&map.get(pid, 0).ok()?, lineage.as_slice().as_flattened())
            })
            .collect()
    }

    /// Returns the inodes of the host's namespaces.
    pub fn host_namespaces(&self) -> Result<Vec<u64>> {
        let name = "HOST_NAMESPACES";
        let inodes = Array::<_, u64>::try_from(self.programs.map(name).context(name)?)?;
        Ok(inodes.iter().collect::<Result<_, _>>()?)
    }

    /// Returns the programs' counters, by index.
    pub fn counters(&self) -> Result<[u64; COUNTER_NAMES.len()]> {
        let mut sums = [0; COUNTER_NAMES.len()];
        for (sum, values) in sums.iter_mut().zip(self.counters.iter()) {
            *sum = values?.iter().sum();
        }
        Ok(sums)
    }

    /// Returns how often the kernel has skipped a program, because that one was preempted on the same CPU.
    pub fn skipped(&self) -> u64 {
        let fixed = self
            .programs
            .programs()
            // That one loses no event, and runs again at the next system call.
            .filter(|(name, _)| *name != ON_RETURN)
            .filter_map(|(_, program)| Some(program.fd().ok()?.as_fd().as_raw_fd()));
        fixed.filter_map(bpf::misses).sum::<u64>() + self.probes.skipped()
    }
}

/// Reads the clock of the eBPF programs.
pub fn monotonic_ns() -> Result<u64> {
    let now = std::time::Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC)?);
    Ok(now.as_nanos().try_into()?)
}

fn attach(programs: &mut Ebpf, name: &'static str, pins: &Path) -> Result<()> {
    let hook: &mut BtfTracePoint = program(programs, name)?.try_into()?;
    let link = hook.attach().with_context(|| format!("attach {name}"))?;
    replace(hook.take_link(link)?.into(), &pins.join(name))
}

fn iterate(seed: &mut Iter) -> Result<()> {
    let link = seed.attach()?;
    let mut tasks = seed.take_link(link)?.into_file()?;
    std::io::copy(&mut tasks, &mut std::io::sink()).context("list the tasks")?;
    Ok(())
}

fn program<'a>(programs: &'a mut Ebpf, name: &'static str) -> Result<&'a mut Program> {
    programs.program_mut(name).context(name)
}

/// A verifier's log can have megabytes, and its end has the reason.
fn refused(name: &str, error: &ProgramError) -> anyhow::Error {
    let text = error.to_string();
    let start = text.ceil_char_boundary(text.len().saturating_sub(ERROR_BYTES_MAX));
    anyhow!(
        "the kernel refuses the eBPF program {name}: {}",
        &text[start..]
    )
}

fn watch_connections(programs: &mut Ebpf, root: &Path, pins: &Path) -> Result<()> {
    let cgroup = fs::File::open(root).with_context(|| format!("open {}", root.display()))?;
    let name = "on_connect";
    let hook: &mut SockOps = program(programs, name)?.try_into()?;
    hook.load().map_err(|error| refused(name, &error))?;
    // A link takes no flags, and always allows other programs.
    let link = hook.attach(cgroup, CgroupAttachMode::Single)?;
    replace(hook.take_link(link)?.try_into()?, &pins.join(name))
}

/// A tracepoint's link cannot be updated. So the new link is attached first, and its pin then replaces the old one.
fn replace(link: FdLink, pin: &Path) -> Result<()> {
    // The BPF file system allows no dot in a name.
    let begun = pin.with_file_name("next");
    let _ = fs::remove_file(&begun);
    link.pin(&begun)?;
    Ok(fs::rename(begun, pin)?)
}
