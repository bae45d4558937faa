//! Names and folders of everything pinned: `<bpffs>/clustermesh/{<map>_v<N>, links/, filters/}`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use clustermesh_ebpf_abi::LAYOUT_VERSION;
use nix::sys::statfs::{BPF_FS_MAGIC, statfs};

use crate::Error;
use crate::layout::Spec;

/// The folder with our pins.
#[derive(Clone, Debug)]
pub(crate) struct Pins {
    root: PathBuf,
}

impl Pins {
    /// The folder below `bpffs`, which must be a BPF file system.
    pub(crate) fn below(bpffs: &Path) -> Result<Self, Error> {
        match statfs(bpffs) {
            Ok(fs) if fs.filesystem_type() == BPF_FS_MAGIC => Ok(Self {
                root: bpffs.join("clustermesh"),
            }),
            _ => Err(Error::BpffsNotMounted {
                path: bpffs.to_owned(),
            }),
        }
    }

    /// No folder, for a kernel that takes no programs: nothing is pinned.
    pub(crate) fn nowhere() -> Self {
        Self {
            root: PathBuf::new(),
        }
    }

    /// Makes the folders.
    pub(crate) fn create(&self) -> Result<(), Error> {
        for dir in [self.links(), self.filters()] {
            fs::create_dir_all(&dir).map_err(|e| failed("create the directory", &dir, e))?;
        }
        Ok(())
    }

    /// Path of a pinned map of this layout.
    pub(crate) fn map(&self, spec: &Spec) -> PathBuf {
        self.map_of(spec, LAYOUT_VERSION)
    }

    /// Path of a pinned map of any layout.
    pub(crate) fn map_of(&self, spec: &Spec, version: u32) -> PathBuf {
        let [full, small] = self.names(spec, version);
        if !full.exists() && small.exists() {
            small
        } else {
            full
        }
    }

    /// Path at which a map of that capacity belongs.
    ///
    /// A VM's small maps have names of their own. If both names have a pin, the map of full size counts.
    pub(crate) fn place(&self, spec: &Spec, entries: u32) -> PathBuf {
        let [full, small] = self.names(spec, LAYOUT_VERSION);
        if entries < spec.entries_max && spec.may_be_small() {
            small
        } else {
            full
        }
    }

    fn names(&self, spec: &Spec, version: u32) -> [PathBuf; 2] {
        ["", "_small"].map(|size| self.root.join(format!("{}{size}_v{version}", spec.name)))
    }

    /// Path of a map whose entries are being copied to one of another capacity.
    pub(crate) fn resized(&self, spec: &Spec) -> PathBuf {
        self.root
            .join(format!("{}_resized_v{LAYOUT_VERSION}", spec.name))
    }

    /// Links (tcx, cgroup).
    pub(crate) fn links(&self) -> PathBuf {
        self.root.join("links")
    }

    /// Programs that filters on clsact run: filters cannot be pinned themselves.
    pub(crate) fn filters(&self) -> PathBuf {
        self.root.join("filters")
    }

    /// Versions that have pinned maps, ascending, this one among them.
    pub(crate) fn versions(&self) -> Result<Vec<u32>, Error> {
        let mut versions: Vec<u32> = names(&self.root)?
            .iter()
            .filter_map(|name| version_of(name))
            .collect();
        versions.sort_unstable();
        versions.dedup();
        Ok(versions)
    }

    /// Removes the pins of all maps of other layouts.
    pub(crate) fn remove_other_versions(&self) -> Result<(), Error> {
        for name in names(&self.root)? {
            if version_of(&name).is_some_and(|version| version != LAYOUT_VERSION) {
                remove(&self.root.join(name))?;
            }
        }
        Ok(())
    }

    /// Removes every map and the folders, whose links must be gone already.
    pub(crate) fn remove_all(&self) -> Result<(), Error> {
        for name in names(&self.root)? {
            if version_of(&name).is_some() {
                remove(&self.root.join(name))?;
            }
        }
        for dir in [self.links(), self.filters(), self.root.clone()] {
            match fs::remove_dir(&dir) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => {
                    return Err(failed("remove the directory", &dir, e));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Names in `dir`, sorted; none if it does not exist.
pub(crate) fn names(dir: &Path) -> Result<Vec<String>, Error> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(failed("list", dir, e)),
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(|e| failed("list", dir, e))?;
        names.extend(entry.file_name().into_string());
    }
    names.sort_unstable();
    Ok(names)
}

/// Removes a pin; one that is gone already is fine.
pub(crate) fn remove(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(failed("remove the pin", path, e)),
        _ => Ok(()),
    }
}

pub(crate) fn failed(action: &'static str, path: &Path, source: io::Error) -> Error {
    Error::Pin {
        action,
        path: path.to_owned(),
        source,
    }
}

/// The layout version in a map pin's name; maps of other builds are known by the form of their names.
fn version_of(name: &str) -> Option<u32> {
    name.rsplit_once("_v")?.1.parse().ok()
}
