//! Finds the cgroups of pods. kubelet creates a pod's cgroup before the container runtime calls CNI ADD.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use clustermesh_api::runtime::Pod;
use clustermesh_runtime_core::cgroup::{container_id, pod_uid, stray_pod_uid};
use nix::sys::statfs::{CGROUP_SUPER_MAGIC, CGROUP2_SUPER_MAGIC, statfs};

/// Limit of levels below the root. kubelet uses three, and two more with a `cgroupRoot`.
const DEPTH_MAX: usize = 8;
/// Limit of directories in one search.
const DIRECTORIES_MAX: usize = 65_536;

/// The hierarchy in which pods are found.
#[derive(Debug)]
pub struct Hierarchy {
    pub root: PathBuf,
    /// It is the v1 hierarchy of the controller `pids`.
    pub is_v1: bool,
}

/// The cgroup of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroup {
    /// The kernel's ID, which is the directory's inode number.
    pub id: u64,
    pub uid: String,
    path: PathBuf,
}

impl Cgroup {
    pub fn exists(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|found| found.ino() == self.id)
    }

    /// Returns how the names of its containers begin if only kubelet uses the systemd driver.
    pub fn stray_prefix(&self) -> String {
        format!("{}:", self.path.file_name().unwrap_or_default().display())
    }

    pub fn has_children(&self) -> bool {
        children(&self.path).next().is_some()
    }
}

/// The result of a search.
#[derive(Default)]
pub struct Found {
    by_uid: HashMap<String, Cgroup>,
    by_container: HashMap<String, Cgroup>,
    /// Cgroups that may be containers, by their pod's UID or else by their own ID.
    containers: HashMap<String, PathBuf>,
    /// Name, path and ID of each `SLICE:RUNTIME:ID`, by its pod's UID.
    strays: HashMap<String, Vec<(String, PathBuf, u64)>>,
}

impl Found {
    pub fn of(&self, pod: &Pod) -> Option<&Cgroup> {
        let by_uid = self.by_uid.get(&pod.uid);
        by_uid.or_else(|| self.by_container.get(&pod.sandbox))
    }

    /// Returns a container of the pod that lies outside the pod's cgroup, under a name that the eBPF programs do not know.
    pub fn stray(&self, pod: &Pod, cgroup: &Cgroup) -> Option<PathBuf> {
        let names = [&cgroup.uid, &pod.sandbox].into_iter();
        let mut paths = names.filter_map(|name| self.containers.get(name));
        let mut strays = self.strays.get(&cgroup.uid).into_iter().flatten();
        let misnamed = strays.find(|(name, ..)| !name.starts_with(&cgroup.stray_prefix()));
        paths
            .find(|path| !path.starts_with(&cgroup.path))
            .or(misnamed.map(|(_, path, _)| path))
            .cloned()
    }
}

impl Hierarchy {
    /// On a hybrid host this chooses v1, because kubelet does not create a pod's cgroup in the unified hierarchy there.
    pub fn at(directory: &Path) -> Result<Self> {
        for (root, magic) in [
            (directory.to_owned(), CGROUP2_SUPER_MAGIC),
            (directory.join("pids"), CGROUP_SUPER_MAGIC),
        ] {
            if statfs(&root).is_ok_and(|found| found.filesystem_type() == magic) {
                let is_v1 = magic == CGROUP_SUPER_MAGIC;
                return Ok(Self { root, is_v1 });
            }
        }
        bail!(
            "{} has neither cgroup v2 nor the v1 controller pids; --cgroup names another directory",
            directory.display()
        )
    }

    /// Returns the root, which is traced on a VM.
    pub fn whole(&self) -> Option<Cgroup> {
        Some(Cgroup {
            id: fs::metadata(&self.root).ok()?.ino(),
            uid: String::new(),
            path: self.root.clone(),
        })
    }

    /// Returns the IDs of a pod's containers, by those of their cgroups. `found` keeps a search for the next call.
    pub fn containers(&self, pod: &Cgroup, found: &mut Option<Found>) -> BTreeMap<u64, String> {
        let mut all = Vec::from_iter(children(&pod.path));
        if all.is_empty() {
            let found = found.get_or_insert_with(|| self.search());
            all = found.strays.get(&pod.uid).cloned().unwrap_or_default();
        }
        all.retain(|(name, ..)| !name.starts_with("crio-conmon-"));
        all.iter()
            .map(|(name, _, id)| (*id, container_id(name).to_owned()))
            .collect()
    }

    /// Lists the pods. It takes nothing within a pod for a pod, because a container may create cgroups with any name.
    pub fn search(&self) -> Found {
        let mut found = Found::default();
        let mut open = VecDeque::from([(self.root.clone(), 1)]);
        for _ in 0..DIRECTORIES_MAX {
            let Some((directory, depth)) = open.pop_front() else {
                break;
            };
            for (name, path, id) in children(&directory) {
                if let Some(uid) = stray_pod_uid(&name) {
                    found.strays.entry(uid).or_default().push((name, path, id));
                    continue;
                }
                let Some(uid) = pod_uid(&name) else {
                    // CRI-O's monitor has its container's ID, and may lie anywhere.
                    if !name.starts_with("crio-conmon-") {
                        found
                            .containers
                            .insert(container_id(&name).to_owned(), path.clone());
                    }
                    open.extend((depth < DEPTH_MAX).then_some((path, depth + 1)));
                    continue;
                };
                let cgroup = Cgroup { id, uid, path };
                for (name, path, _) in children(&cgroup.path) {
                    found.containers.insert(cgroup.uid.clone(), path);
                    let container = found.by_container.entry(container_id(&name).to_owned());
                    container.or_insert_with(|| cgroup.clone());
                }
                found.by_uid.entry(cgroup.uid.clone()).or_insert(cgroup);
            }
        }
        found
    }
}

/// Returns name, path and ID of each child. Cgroups come and go meanwhile, so errors are ignored.
fn children(directory: &Path) -> impl Iterator<Item = (String, PathBuf, u64)> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        entry.file_type().ok().filter(fs::FileType::is_dir)?;
        let name = entry.file_name().into_string().ok()?;
        Some((name, entry.path(), entry.metadata().ok()?.ino()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_outside_its_pod_is_found() {
        let (uid, other) = ("a".repeat(32), "b".repeat(32));
        let slice = format!("kubepods-pod{uid}.slice");
        let pod = Pod {
            uid: uid.clone(),
            sandbox: "c0de".to_owned(),
            ..Pod::default()
        };
        for (path, is_stray) in [
            (format!("system.slice/{slice}:cri-containerd:f00d"), false),
            (
                format!("system.slice/other-{slice}:cri-containerd:f00d"),
                true,
            ),
            (format!("kubepods/pod{uid}/f00d"), true),
            ("system.slice/docker-c0de.scope".to_owned(), true),
            ("system.slice/crio-conmon-c0de.scope".to_owned(), false),
            (format!("{slice}/crio-c0de.scope"), false),
            (format!("pod{other}/f00d/{slice}:crio:c0de"), false),
            (format!("kubepods-pod{other}.slice:crio:f00d/c0de"), false),
        ] {
            let root = tempfile::tempdir().unwrap();
            let path = root.path().join(path);
            fs::create_dir_all(root.path().join(&slice)).unwrap();
            fs::create_dir_all(&path).unwrap();
            let hierarchy = Hierarchy {
                root: root.path().to_owned(),
                is_v1: false,
            };
            let found = hierarchy.search();
            assert_eq!(
                found.stray(&pod, found.of(&pod).unwrap()),
                is_stray.then_some(path)
            );
        }
    }

    #[test]
    fn a_pod_is_found_by_its_uid_or_its_sandbox_but_not_within_another_pod() {
        let root = tempfile::tempdir().unwrap();
        let [own, forged] = ["a", "b"].map(|digit| digit.repeat(32));
        let slice = format!("kubepods.slice/kubepods-pod{own}.slice");
        let nested = format!("{slice}/cri-containerd-c0de.scope/pod{forged}");
        fs::create_dir_all(root.path().join(nested)).unwrap();
        let hierarchy = Hierarchy {
            root: root.path().to_owned(),
            is_v1: false,
        };
        let found = hierarchy.search();
        let path_of = |uid: &str, sandbox: &str| {
            let pod = Pod {
                uid: uid.to_owned(),
                sandbox: sandbox.to_owned(),
                ..Pod::default()
            };
            found.of(&pod).map(|cgroup| cgroup.path.clone())
        };
        assert_eq!(path_of(&own, "new"), Some(root.path().join(&slice)));
        assert_eq!(path_of("", "c0de"), Some(root.path().join(&slice)));
        assert_eq!(path_of(&forged, "new"), None);
    }
}
