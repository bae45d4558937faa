//! Paths of other makers' programs, which `make references` builds.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

/// The etcd release that ours is compared with.
pub const ETCD_VERSION: &str = "3.7.3";
/// The release of the CNI project's tool that calls our plugin.
const CNITOOL_VERSION: &str = "1.3.1";
/// The release of Tetragon's API module on which a client is built.
const TETRAGON_VERSION: &str = "1.7.0";
/// The release of go-spiffe on which a workload is built.
const GO_SPIFFE_VERSION: &str = "2.11.0";
/// The versions of the Go modules in `integration/references/http`.
const H2SPEC_VERSION: &str = "2.2.1+incompatible";
const GRPC_VERSION: &str = "1.85.0";
/// Beginning of the name of the folder with Debian's etcd; its version follows.
const DEBIAN_ETCD: &str = "debian-etcd-";

/// Programs that take part in a comparison.
#[derive(Clone, Debug)]
pub struct Programs {
    etcd_server: PathBuf,
    etcd: PathBuf,
    ours: PathBuf,
}

impl Programs {
    /// Finds etcd in the cache folder; ours are in `ours`.
    ///
    /// # Errors
    /// When one is missing; the message says what makes it.
    pub fn find(ours: &Path) -> Result<Self> {
        let programs = Self::without_etcd(ours)?;
        for program in [programs.etcd(), programs.etcdctl(), programs.etcdutl()] {
            if !program.is_file() {
                bail!("{} is missing: run `make references`", program.display());
            }
        }
        Ok(programs)
    }

    /// The same, where etcd's programs may be missing.
    ///
    /// # Errors
    /// When one of ours is missing.
    pub fn without_etcd(ours: &Path) -> Result<Self> {
        let etcd = cache_folder()?.join(format!("etcd-{ETCD_VERSION}"));
        let programs = Self {
            etcd_server: etcd.join("etcd"),
            etcd,
            ours: ours.to_owned(),
        };
        for program in [programs.server(), programs.cli()] {
            if !program.is_file() {
                bail!("{} is missing: run `make build`", program.display());
            }
        }
        Ok(programs)
    }

    /// The same programs with Debian's etcd, and its version, if `integration/references/debian.sh` has installed it.
    ///
    /// # Errors
    /// When the cache folder cannot be found.
    pub fn debian(&self) -> Result<Option<(String, Self)>> {
        let Ok(found) = std::fs::read_dir(cache_folder()?) else {
            return Ok(None);
        };
        for folder in found.filter_map(Result::ok) {
            let name = folder.file_name().to_string_lossy().into_owned();
            if let Some(version) = name.strip_prefix(DEBIAN_ETCD) {
                let programs = Self {
                    etcd_server: folder.path().join("etcd"),
                    ..self.clone()
                };
                return Ok(Some((version.to_owned(), programs)));
            }
        }
        Ok(None)
    }

    /// etcd.
    #[must_use]
    pub fn etcd(&self) -> PathBuf {
        self.etcd_server.clone()
    }

    /// etcd's command-line client.
    #[must_use]
    pub fn etcdctl(&self) -> PathBuf {
        self.etcd.join("etcdctl")
    }

    /// etcd's tool for data files.
    #[must_use]
    pub fn etcdutl(&self) -> PathBuf {
        self.etcd.join("etcdutl")
    }

    /// Our server.
    #[must_use]
    pub fn server(&self) -> PathBuf {
        self.ours.join("clustermesh-server")
    }

    /// Our operator's command.
    #[must_use]
    pub fn cli(&self) -> PathBuf {
        self.ours.join("clustermesh")
    }
}

/// Finds etcd alone.
///
/// # Errors
/// When it is missing.
pub fn etcd() -> Result<PathBuf> {
    let program = cache_folder()?.join(format!("etcd-{ETCD_VERSION}/etcd"));
    if !program.is_file() {
        bail!("{} is missing: run `make references`", program.display());
    }
    Ok(program)
}

/// Finds `cnitool`, which calls CNI plugins as a container runtime does.
///
/// # Errors
/// When it is missing.
pub fn cnitool() -> Result<PathBuf> {
    built(&format!("cnitool-{CNITOOL_VERSION}/cnitool"))
}

/// A client on Tetragon's Go module.
///
/// # Errors
/// When it has not been built.
pub fn tetragon_client() -> Result<PathBuf> {
    built(&format!("tetragon-api-{TETRAGON_VERSION}/tetragon-client"))
}

/// A workload on go-spiffe.
///
/// # Errors
/// When it has not been built.
pub fn go_spiffe() -> Result<PathBuf> {
    built(&format!("go-spiffe-{GO_SPIFFE_VERSION}/spiffe-client"))
}

/// h2spec, which tests servers of HTTP/2.
///
/// # Errors
/// When it has not been built.
pub fn h2spec() -> Result<PathBuf> {
    built(&format!("h2spec-{H2SPEC_VERSION}/h2spec"))
}

/// The `client` or the `server` of gRPC's interoperability tests.
///
/// # Errors
/// When it has not been built.
pub fn grpc_interop(program: &str) -> Result<PathBuf> {
    built(&format!("grpc-interop-{GRPC_VERSION}/{program}"))
}

/// A path below the tools that `deploy/setup.sh` installs for a purpose.
///
/// # Errors
/// When it is missing.
pub fn tool(path: &str, purpose: &str) -> Result<PathBuf> {
    let tool = user_cache()?.join("clustermesh/tools").join(path);
    if !tool.exists() {
        bail!(
            "{} is missing: run deploy/setup.sh {purpose}",
            tool.display()
        );
    }
    Ok(tool)
}

fn built(path: &str) -> Result<PathBuf> {
    let program = cache_folder()?.join(path);
    if !program.is_file() {
        bail!("{} is missing: run `make setup`", program.display());
    }
    Ok(program)
}

/// The folder that `integration/references/build.sh` fills.
///
/// # Errors
/// When there is neither `XDG_CACHE_HOME` nor `HOME`.
pub fn cache_folder() -> Result<PathBuf> {
    if let Some(folder) = std::env::var_os("CLUSTERMESH_PEERS") {
        return Ok(folder.into());
    }
    Ok(user_cache()?.join("clustermesh/peers"))
}

fn user_cache() -> Result<PathBuf> {
    std::env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache")))
        .context("HOME is not set: the folder of built programs cannot be found")
}
