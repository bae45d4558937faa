//! Attaches a program to each point while a policy needs it. The links are pinned, so they outlive this process.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use aya::Ebpf;
use aya::maps::{Array, Map, MapData};
use aya_obj::generated::bpf_attach_type;
use aya_obj::{Function, Object};
use clustermesh_ebpf_runtime::point::{
    CONNECT4, CONNECT6, ENTRY, GATE, KIND, NUMBER, PLACEHOLDER, RETURN, SYSCALL_ENTRY, SYSCALL_EXIT,
};
use clustermesh_runtime_core::btf::KernelLayout;
use tracing::info;

use crate::bpf;
use crate::datapath::ON_RETURN;

/// Limit of attached programs.
const PROGRAMS_MAX: usize = 256;

pub struct Probes {
    /// The kernel lets programs attach to functions.
    pub is_full: bool,
    /// The linked programs. They name the maps by descriptors that the datapath keeps open.
    code: [Function; 5],
    btf: OwnedFd,
    syscall_tracepoints: [Option<u32>; 2],
    syscalls: Array<MapData, u32>,
    pins: PathBuf,
    /// Of version 2. All pods lie below it.
    cgroup: PathBuf,
    points: BTreeSet<u32>,
    /// The programs of this run by [`attachment`]. Each has its link until that is pinned.
    programs: BTreeMap<u32, (OwnedFd, Option<OwnedFd>)>,
    skipped_of_detached: u64,
}

/// All system calls share two programs.
const fn attachment(point: u32) -> u32 {
    match point & KIND {
        kind @ (SYSCALL_ENTRY | SYSCALL_EXIT) => kind,
        _ => point,
    }
}

fn descriptor(loaded: &Ebpf, name: &str) -> Result<RawFd> {
    match loaded.map(name) {
        Some(
            Map::Array(map)
            | Map::HashMap(map)
            | Map::LpmTrie(map)
            | Map::LruHashMap(map)
            | Map::PerCpuArray(map)
            | Map::RingBuf(map),
        ) => Ok(map.fd().as_fd().as_raw_fd()),
        _ => bail!("the eBPF map {name} has an unknown type"),
    }
}

impl Probes {
    /// Links the object's programs against the maps that aya has created for it, and finds the kernel's level.
    pub fn new(
        object: &[u8],
        loaded: &mut Ebpf,
        layout: &KernelLayout,
        pins: &Path,
        cgroup: PathBuf,
    ) -> Result<Self> {
        let mut object = Object::parse(object)?;
        let is_supported = |feature| aya::sys::is_btf_feature_supported(feature).unwrap_or(false);
        let btf = object
            .fixup_and_sanitize_btf(|| Some(is_supported))?
            .context("the eBPF object has no BTF")?;
        let btf = bpf::load_btf(&btf.to_bytes())?;
        let maps = std::mem::take(&mut object.maps);
        let maps = maps
            .iter()
            .map(|(name, map)| Ok((name.as_str(), descriptor(loaded, name)?, map)));
        let sections = object
            .functions
            .keys()
            .map(|(section, _)| *section)
            .collect();
        object.relocate_maps(maps.collect::<Result<Vec<_>>>()?.into_iter(), &sections)?;
        object.relocate_calls(&sections)?;
        let mut code = |name: &'static str| {
            let key = object.programs.get(name).context(name)?.function_key();
            object.functions.remove(&key).context(name)
        };
        let mut probes = Self {
            is_full: false,
            code: [
                code("on_syscall")?,
                code("on_call")?,
                code("on_gate")?,
                code("on_connect4")?,
                code("on_connect6")?,
            ],
            btf,
            syscall_tracepoints: layout.syscall_tracepoints,
            syscalls: loaded
                .take_map("SYSCALLS")
                .context("SYSCALLS")?
                .try_into()?,
            pins: pins.join("points"),
            cgroup,
            points: BTreeSet::new(),
            programs: BTreeMap::new(),
            skipped_of_detached: 0,
        };
        fs::create_dir_all(&probes.pins)?;
        let trial = layout.file_open.context("it has no security hooks");
        match trial.and_then(|function| probes.load(GATE | function)) {
            Ok(_) => probes.is_full = true,
            Err(error) => {
                info!(%error, "the kernel refuses eBPF programs on functions, so TracingPolicies use only tracepoints")
            }
        }
        Ok(probes)
    }

    /// Returns an attached program and its link.
    fn load(&self, attachment: u32) -> Result<(OwnedFd, OwnedFd)> {
        use bpf_attach_type::{
            BPF_CGROUP_INET4_CONNECT, BPF_CGROUP_INET6_CONNECT, BPF_MODIFY_RETURN,
            BPF_TRACE_FENTRY, BPF_TRACE_FEXIT, BPF_TRACE_RAW_TP,
        };
        let ([on_syscall, on_call, on_gate, on_connect4, on_connect6], own) =
            (&self.code, Some(attachment & NUMBER));
        let (code, kind, target) = match attachment & KIND {
            SYSCALL_ENTRY => (on_syscall, BPF_TRACE_RAW_TP, self.syscall_tracepoints[0]),
            SYSCALL_EXIT => (on_syscall, BPF_TRACE_RAW_TP, self.syscall_tracepoints[1]),
            ENTRY => (on_call, BPF_TRACE_FENTRY, own),
            RETURN => (on_call, BPF_TRACE_FEXIT, own),
            GATE => (on_gate, BPF_MODIFY_RETURN, own),
            _ if attachment == CONNECT4 => (on_connect4, BPF_CGROUP_INET4_CONNECT, Some(0)),
            _ if attachment == CONNECT6 => (on_connect6, BPF_CGROUP_INET6_CONNECT, Some(0)),
            _ => (on_call, BPF_TRACE_RAW_TP, own),
        };
        let mut code = code.clone();
        let marked = code
            .instructions
            .iter_mut()
            .find(|of| of.imm == PLACEHOLDER.cast_signed());
        marked.context("the program has no placeholder")?.imm = attachment.cast_signed();
        let target = target.context("it has no tracepoints on system calls")?;
        let program = bpf::load(&code, &self.btf, kind, target)?;
        let link = match target {
            0 => bpf::attach_to(&self.cgroup, &program, kind)?,
            _ => bpf::attach(&program)?,
        };
        Ok((program, link))
    }

    /// Makes a program run at this point. It is pinned by the next [`Self::keep`].
    pub fn attach(&mut self, point: u32) -> Result<()> {
        // The program on exec is always attached.
        if point & KIND == 0 || self.points.contains(&point) {
            return Ok(());
        }
        let attachment = attachment(point);
        if !self.programs.contains_key(&attachment) {
            ensure!(
                self.programs.len() < PROGRAMS_MAX,
                "a node can attach to {PROGRAMS_MAX} functions"
            );
            let (program, link) = self.load(attachment)?;
            self.programs.insert(attachment, (program, Some(link)));
        }
        self.points.insert(point);
        self.filter(point)
    }

    /// Updates the entry of `SYSCALLS` for a point, if it has one.
    fn filter(&mut self, point: u32) -> Result<()> {
        let (kinds, number) = ([SYSCALL_ENTRY, SYSCALL_EXIT], point & !KIND);
        if kinds.contains(&(point & KIND)) {
            let wanted = kinds
                .iter()
                .filter(|kind| self.points.contains(&(**kind | number)));
            self.syscalls.set(number, &wanted.sum::<u32>(), 0)?;
        }
        Ok(())
    }

    /// Pins the programs of these points, and detaches all others. Those of an earlier run are replaced only now, when
    /// the new ones watch all of their system calls.
    pub fn keep(&mut self, points: &BTreeSet<u32>) -> Result<()> {
        for point in points {
            self.attach(*point)?;
        }
        for point in &self.points - points {
            self.points.remove(&point);
            self.filter(point)?;
        }
        let needed = BTreeSet::from_iter(points.iter().copied().map(attachment));
        for (_, (program, _)) in self.programs.extract_if(.., |of, _| !needed.contains(of)) {
            self.skipped_of_detached += bpf::misses(program.as_raw_fd()).unwrap_or(0);
        }
        for entry in fs::read_dir(&self.pins)? {
            let entry = entry?;
            if entry.file_name() != ON_RETURN
                && !entry
                    .file_name()
                    .to_string_lossy()
                    .parse()
                    .is_ok_and(|of: u32| needed.contains(&of))
            {
                fs::remove_file(entry.path())?;
            }
        }
        let begun = self.pins.join("next");
        for (attachment, (_, link)) in &mut self.programs {
            if let Some(link) = link.take() {
                bpf::pin(&link, &begun)?;
                fs::rename(&begun, self.pins.join(attachment.to_string()))?;
            }
        }
        Ok(())
    }

    /// Returns how often the kernel has skipped a program of this run.
    pub fn skipped(&self) -> u64 {
        let attached = self
            .programs
            .values()
            .filter_map(|(program, _)| bpf::misses(program.as_raw_fd()));
        self.skipped_of_detached + attached.sum::<u64>()
    }
}
