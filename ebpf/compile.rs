//! For build scripts: compiles a package of eBPF programs, and hands the object's path to the crate in `CLUSTERMESH_BPF_OBJECT`.
//!
//! The programs need `core` built from source, so the script looks for a compiler with its sources: Debian's
//! `rustc-web` with `rust-web-src`, or a toolchain of rustup with `rust-src`. It prefers the version in the file `compiler`.
//! Cargo is called directly, in a target folder of its own: the outer cargo holds the lock of the shared one.

use std::env;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const TARGET: &str = "bpfel-unknown-none";
const PROFILE: &str = "ebpf";
/// `--btf` and full debug info give the object its BTF; CPU v3 has 32-bit jumps and ALU (kernel 5.1).
/// Without the second linker option every copy and every zeroing becomes a call that goes byte by byte.
const RUSTFLAGS: [&str; 4] = [
    "-Clink-arg=--btf",
    "-Clink-arg=--disable-expand-memcpy-in-order",
    "-Cdebuginfo=2",
    "-Ctarget-cpu=v3",
];
const DEBIAN_RUSTC: &str = "/usr/bin/rustc";
/// Lines of the form `TOOL VERSION`.
const TESTED: &str = include_str!("compiler");
/// `make release` sets this variable.
const RELEASE: &str = "CLUSTERMESH_RELEASE";

/// An eBPF object.
pub struct Object {
    pub package: &'static str,
    pub binary: &'static str,
    pub feature: Option<&'static str>,
    /// Its files and directories, relative to the crate that embeds it.
    pub sources: &'static [&'static str],
}

/// Compiles the object, or ends the build script.
pub fn run(object: &Object) {
    if let Err(error) = build(object) {
        eprintln!("cannot build the eBPF programs: {error}");
        std::process::exit(1);
    }
}

/// A failed step, for people.
struct BuildError(String);

impl fmt::Display for BuildError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A compiler that can build `core`. Its programs are in `bin` below the sysroot.
struct Toolchain {
    /// The output of `rustc --version`.
    name: String,
    sysroot: PathBuf,
}

fn build(wanted: &Object) -> Result<(), BuildError> {
    let manifest_dir = PathBuf::from(variable("CARGO_MANIFEST_DIR")?);
    let out_dir = PathBuf::from(variable("OUT_DIR")?);

    for watched in wanted.sources {
        println!(
            "cargo::rerun-if-changed={}",
            manifest_dir.join(watched).display()
        );
    }

    let toolchain = find_toolchain()?;
    let linker = find_linker()?;
    println!("cargo::rerun-if-changed={}", linker.display());
    check_tested(&toolchain.name)?;
    check_tested(&first_line(Command::new(&linker).arg("--version")))?;
    // All objects share `core` and libraries. The outer cargo's lock keeps another build from writing an object of the
    // same name before this one is copied.
    let target_dir = target_root(&out_dir).join("ebpf").join("layout");

    let mut command = Command::new(toolchain.sysroot.join("bin/cargo"));
    command.current_dir(&manifest_dir);
    command.args([
        "build",
        "--locked",
        "--package",
        wanted.package,
        "--bin",
        wanted.binary,
        "--target",
        TARGET,
        "--profile",
        PROFILE,
    ]);
    command
        .args(["-Z", "build-std=core", "--target-dir"])
        .arg(&target_dir);
    if let Some(feature) = wanted.feature {
        command.args(["--features", feature]);
    }
    // Variables that the outer cargo set for its own compiler must not reach the inner one.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        let kept =
            text == "CARGO_HOME" || text.starts_with("CARGO_NET") || text.starts_with("CARGO_HTTP");
        if (text.starts_with("CARGO") || text.starts_with("RUST")) && text != "RUSTUP_HOME" && !kept
        {
            command.env_remove(&name);
        }
    }
    command.env("CARGO_ENCODED_RUSTFLAGS", RUSTFLAGS.join("\x1f"));
    command.env("CARGO_TARGET_BPFEL_UNKNOWN_NONE_LINKER", &linker);
    command.env("RUSTC", toolchain.sysroot.join("bin/rustc"));
    command.env("RUSTC_BOOTSTRAP", "1");

    println!(
        "cargo::warning=eBPF programs: compiled by {}",
        toolchain.name
    );
    let status = command
        .stdout(Stdio::null())
        .status()
        .map_err(|error| BuildError(format!("{} does not start: {error}", toolchain.name)))?;
    if !status.success() {
        return Err(BuildError(format!(
            "{} failed ({status}). If the message above is the linker's: {} must be built for the LLVM of that compiler (`rustc -vV`); `make setup` does it",
            toolchain.name,
            linker.display()
        )));
    }

    let built = target_dir.join(TARGET).join(PROFILE).join(wanted.binary);
    let object = out_dir.join("clustermesh-bpf.o");
    std::fs::copy(&built, &object)
        .map_err(|error| BuildError(format!("cannot copy {}: {error}", built.display())))?;
    strip(&object, &toolchain);
    println!(
        "cargo::rustc-env=CLUSTERMESH_BPF_OBJECT={}",
        object.display()
    );
    Ok(())
}

/// Removes DWARF, which is three quarters of the object. Only the linker needs it, to make BTF. Without LLVM's tool it stays.
fn strip(object: &Path, toolchain: &Toolchain) {
    let rustc = toolchain.sysroot.join("bin/rustc");
    let said = Command::new(rustc).arg("-vV").output().ok();
    let of_debian = said.and_then(|said| {
        let said = String::from_utf8(said.stdout).ok()?;
        let (major, _) = said.split_once("LLVM version: ")?.1.split_once('.')?;
        Some(PathBuf::from(format!("llvm-strip-{major}")))
    });
    let host = env::var("HOST").unwrap_or_default();
    let of_rustup = format!("lib/rustlib/{host}/bin/rust-objcopy");
    let others = [toolchain.sysroot.join(of_rustup), "llvm-strip".into()];
    let mut tools = of_debian.into_iter().chain(others);
    let strips = |tool: PathBuf| {
        let mut tool = Command::new(tool);
        // rustup's tool does not find its LLVM by itself.
        tool.env("LD_LIBRARY_PATH", toolchain.sysroot.join("lib"));
        let status = tool.arg("--strip-debug").arg(object).status();
        status.is_ok_and(|status| status.success())
    };
    if !tools.any(strips) {
        println!(
            "cargo::warning=eBPF programs: without llvm-strip they take 3 MB more in every agent"
        );
    }
}

fn variable(name: &str) -> Result<OsString, BuildError> {
    env::var_os(name)
        .ok_or_else(|| BuildError(format!("{name} is not set; run this through cargo")))
}

/// The outer target folder: `OUT_DIR` is `<target>/<profile>/build/<package>/<hash>/out`.
fn target_root(out_dir: &Path) -> &Path {
    out_dir.ancestors().nth(5).unwrap_or(out_dir)
}

fn tested_version(tool: &str) -> &'static str {
    let mut versions = TESTED.lines();
    let found = versions.find_map(|line| line.strip_prefix(tool)?.strip_prefix(' '));
    found.unwrap_or_default()
}

/// `said` is a tool's answer to `--version`.
fn is_tested(said: &str) -> bool {
    let mut words = said.split(' ');
    words.next().map(tested_version) == words.next()
}

/// Ordinary builds only warn, because Debian replaces its compiler from time to time.
fn check_tested(said: &str) -> Result<(), BuildError> {
    if is_tested(said) {
        return Ok(());
    }
    // A release must not take this object from an earlier build. It may take that of tested tools.
    println!("cargo::rerun-if-env-changed={RELEASE}");
    let fault = format!("`{said}` is not the tested version, which ebpf/compiler names");
    if env::var_os(RELEASE).is_some() {
        return Err(BuildError(format!("{fault}. A release needs that one")));
    }
    println!("cargo::warning=eBPF programs: {fault}. Older kernels may refuse them");
    Ok(())
}

fn find_toolchain() -> Result<Toolchain, BuildError> {
    let version = tested_version("rustc");
    let of_rustup = |name| {
        let mut rustc = Command::new("rustup");
        rustc.args(["run", name, "rustc"]);
        rustc
    };
    let candidates = [
        Command::new(DEBIAN_RUSTC),
        of_rustup(version),
        of_rustup("nightly"),
    ];
    let usable = candidates.into_iter().filter_map(with_core_source);
    let best = usable.min_by_key(|toolchain| !is_tested(&toolchain.name));
    best.ok_or_else(|| {
        BuildError(format!(
            "no Rust compiler with the sources of `core` was found. Run `make setup`, or install one by hand: \
             `apt-get install rustc-web cargo-web rust-web-src` (Debian), \
             `rustup toolchain install {version} --component rust-src` (elsewhere)"
        ))
    })
}

fn with_core_source(mut rustc: Command) -> Option<Toolchain> {
    let sysroot = PathBuf::from(first_line(rustc.args(["--print", "sysroot"])));
    let needed = ["bin/cargo", "lib/rustlib/src/rust/library/core/Cargo.toml"];
    let is_usable = sysroot.is_absolute() && needed.iter().all(|file| sysroot.join(file).is_file());
    is_usable.then(|| Toolchain {
        name: first_line(Command::new(sysroot.join("bin/rustc")).arg("--version")),
        sysroot,
    })
}

/// First line of what a command prints; empty when it fails.
fn first_line(command: &mut Command) -> String {
    // The outer cargo's choice of toolchain would otherwise answer for the one asked.
    let output = command
        .env_remove("RUSTUP_TOOLCHAIN")
        .stderr(Stdio::null())
        .output();
    output
        .ok()
        .filter(|output| output.status.success())
        .and_then(|output| String::from_utf8(output.stdout).ok())
        .and_then(|text| text.lines().next().map(str::to_owned))
        .unwrap_or_default()
}

fn find_linker() -> Result<PathBuf, BuildError> {
    let cargo_home = env::var_os("CARGO_HOME")
        .map(PathBuf::from)
        .or_else(|| env::var_os("HOME").map(|home| Path::new(&home).join(".cargo")));
    env::var_os("PATH")
        .iter()
        .flat_map(|path| env::split_paths(path).collect::<Vec<_>>())
        .chain(cargo_home.map(|home| home.join("bin")))
        .map(|folder| folder.join("bpf-linker"))
        .find(|candidate| candidate.is_file())
        .ok_or_else(|| {
            BuildError(format!(
                "bpf-linker is not installed. Run `make setup`, or `cargo install bpf-linker --version {} --locked` \
                 with the LLVM feature that matches the compiler",
                tested_version("bpf-linker")
            ))
        })
}
