//! The eBPF programs with one pod, which is a new cgroup. No other process of the machine is subject to their policies.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Command;

use clustermesh_api::manifest::TracingPolicyManifest;
use clustermesh_api::runtime::Pod;
use clustermesh_api::tetragon::get_events_response::Event;
use clustermesh_api::tetragon::kprobe_argument::Arg;
use clustermesh_runtime_core::events::Names;
use clustermesh_runtime_core::record::Record;
use clustermesh_runtime_core::table::Plan;
use nix::mount::{MsFlags, mount, umount};
use nix::sched::{CloneFlags, unshare};
use tempfile::TempDir;

use crate::cgroups::Hierarchy;
use crate::datapath::{Datapath, Ring};
use crate::policies::{Fitted, Loaded, states};

pub struct Sandbox {
    running: Option<(Datapath, Ring)>,
    hierarchy: Hierarchy,
    pub names: Names,
    files: TempDir,
    pub is_full: bool,
    /// Those of the last command.
    pub records: Vec<Record>,
    /// Those of its matches.
    pub arguments: Vec<Arg>,
}

impl Sandbox {
    pub fn new() -> Self {
        // The pins vanish with this thread's mounts, even if the test is killed.
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none).unwrap();
        let files = tempfile::tempdir().unwrap();
        let pins = files.path().join("pins");
        fs::create_dir(&pins).unwrap();
        mount(none, &pins, Some("bpf"), MsFlags::empty(), none).unwrap();
        let mut roots = ["/sys/fs/cgroup/unified", "/sys/fs/cgroup"].into_iter();
        let mut hierarchy = roots
            .find_map(|root| Hierarchy::at(root.as_ref()).ok())
            .unwrap();
        hierarchy.root.push(files.path().file_name().unwrap());
        fs::create_dir_all(hierarchy.root.join("container")).unwrap();
        let mut sandbox = Self {
            running: None,
            hierarchy,
            names: Names::default(),
            files,
            is_full: false,
            records: Vec::new(),
            arguments: Vec::new(),
        };
        sandbox.start();
        sandbox
    }

    pub fn start(&mut self) {
        let running = Datapath::open(&self.files.path().join("pins"), &self.hierarchy).unwrap();
        self.is_full = running.0.probes.is_full;
        self.names.host_namespaces = running.0.host_namespaces().unwrap();
        println!("full level: {}", self.is_full);
        self.running = Some(running);
    }

    /// Closes every descriptor, as the end of the process does.
    pub fn stop(&mut self) {
        self.running = None;
    }

    /// Makes this `spec` the only policy, and returns its state. `DIR` stands for the working directory of commands.
    pub fn apply(&mut self, spec: &str) -> String {
        let spec = spec.replace("DIR", self.files.path().to_str().unwrap());
        let head = "apiVersion: cilium.io/v1alpha1\nkind: TracingPolicy\nmetadata: {name: test}";
        self.apply_all(&[format!("{head}\nspec:\n            {spec}")])
            .remove(0)
    }

    pub fn datapath(&mut self) -> &mut Datapath {
        &mut self.running.as_mut().unwrap().0
    }

    pub fn cgroup(&self) -> &Path {
        &self.hierarchy.root
    }

    /// Returns the cgroup that contains the pod's.
    pub fn outer_cgroup(&self) -> &Path {
        self.hierarchy.root.parent().unwrap()
    }

    /// Fits the policies, and attaches the programs of those that select one of these pods.
    pub fn attach<'a>(
        &mut self,
        manifests: &[&'a TracingPolicyManifest],
        pods: &[Pod],
    ) -> Vec<Loaded<'a>> {
        let key = String::new();
        let pods = Vec::from_iter(pods.iter().map(|pod| (&key, pod)));
        let probes = &mut self.datapath().probes;
        Fitted::default().load(manifests, &pods, probes).unwrap()
    }

    pub fn apply_all(&mut self, texts: &[String]) -> Vec<String> {
        let manifests: Vec<TracingPolicyManifest> = texts
            .iter()
            .map(|text| serde_saphyr::from_str(text).unwrap())
            .collect();
        let loaded = self.attach(&Vec::from_iter(&manifests), &[Pod::default()]);
        let (datapath, _) = self.running.as_mut().unwrap();
        let plan = Plan::new(loaded.iter().filter_map(|of| of.policy.clone()).collect());
        assert!(plan.left_out.is_empty());
        datapath.add_table(&plan).unwrap();
        datapath
            .set_pod(
                fs::metadata(&self.hierarchy.root).unwrap().ino(),
                Some(plan.id),
            )
            .unwrap();
        datapath.keep_points(&[plan.id].into()).unwrap();
        self.names.plans.insert(plan.id, plan);
        println!("{:#?}", states(&loaded));
        states(&loaded).into_values().collect()
    }

    /// Makes the pod one of a container runtime. Until then policies skip no process, as on a VM.
    pub fn name_sandbox(&mut self, id: &str) {
        let cgroup = fs::metadata(&self.hierarchy.root).unwrap().ino();
        self.datapath().add_sandbox(cgroup, id).unwrap();
        self.datapath().keep_sandboxes(&[id].into()).unwrap();
    }

    /// Returns a cgroup outside the pod's that belongs to it by its name.
    pub fn stray(&mut self, id: &str) -> String {
        let root = self.hierarchy.root.clone();
        let prefix = format!("{}{}:", root.file_name().unwrap().display(), "-".repeat(60));
        self.datapath()
            .add_stray_name(fs::metadata(root).unwrap().ino(), &prefix)
            .unwrap();
        format!("../{prefix}cri-containerd:{id}")
    }

    pub fn directory(&self) -> &Path {
        self.files.path()
    }

    /// `$POD` is the pod's cgroup.
    pub fn command(&self, line: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", line]).current_dir(&self.files);
        shell.env("POD", &self.hierarchy.root);
        shell
    }

    /// Runs a line of `sh` outside the pod. Returns its status, which is 137 after SIGKILL.
    pub fn outside(&self, line: &str) -> i32 {
        let status = self.command(line).status().unwrap();
        status
            .code()
            .unwrap_or_else(|| 128 + status.signal().unwrap())
    }

    /// The same within the pod. Also returns each match as `ACTION HOOK ARGUMENTS`.
    pub fn run(&mut self, line: &str) -> (i32, Vec<String>) {
        self.observe(&format!(
            "echo $$ >$POD/container/cgroup.procs && {{ {line}\n}}"
        ))
    }

    /// The same for a line that begins outside the pod.
    pub fn observe(&mut self, line: &str) -> (i32, Vec<String>) {
        let status = self.outside(line);
        self.records.clear();
        self.arguments.clear();
        while let Some(bytes) = self.running.as_mut().and_then(|(_, ring)| ring.next()) {
            self.records.push(Record::decode(&bytes).unwrap());
        }
        let events = self
            .records
            .iter()
            .flat_map(|record| self.names.events(record));
        let matches = events.filter_map(|response| {
            let mode = if response.parts()?.matched?.is_monitored {
                "Monitored "
            } else {
                ""
            };
            let (action, name, arguments, returned) = match response.event? {
                Event::ProcessKprobe(of) => (
                    of.action(),
                    of.function_name,
                    [of.args, of.data].concat(),
                    of.r#return,
                ),
                Event::ProcessLsm(of) => (of.action(), of.function_name, of.args, None),
                Event::ProcessTracepoint(of) => (of.action(), of.event, of.args, None),
                _ => return None,
            };
            let name = name.replace("__x64_", "").replace("__arm64_", "");
            let all = arguments.iter().chain(&returned);
            self.arguments
                .extend(all.clone().filter_map(|of| of.arg.clone()));
            let line = all.fold(format!("{mode}{action:?} {name}"), |line, one| {
                format!("{line} {one}")
            });
            Some(line.replace(self.files.path().to_str()?, "DIR"))
        });
        (status, matches.collect())
    }

    #[track_caller]
    pub fn expect(&mut self, line: &str, status: i32, matches: &[&str]) {
        let seen = self.run(line);
        assert!(seen.0 == status && seen.1 == matches, "{line}: {seen:?}");
    }
}

/// Fails if an open program has cost the verifier too many steps. Kernels before 5.16 do not say.
pub fn check_verifier_steps() {
    let infos = fs::read_dir("/proc/self/fdinfo").unwrap().flatten();
    let steps = infos.filter_map(|entry| {
        let info = fs::read_to_string(entry.path()).ok()?;
        let count = info
            .lines()
            .find_map(|line| line.strip_prefix("verified_insns:"))?;
        count.trim().parse::<u32>().ok()
    });
    let most = steps.max();
    println!("verifier steps: {most:?}");
    assert!(most <= Some(60_000));
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        let _ = umount(&self.files.path().join("pins"));
        // A failed test may leave a container behind.
        let _ = fs::write(self.hierarchy.root.join("cgroup.kill"), "1");
        let _ = self
            .command(r#"find "$POD" "$POD"-* -type d -delete"#)
            .output();
    }
}
