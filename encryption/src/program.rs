//! The program `clustermesh-wireguard`. The agents contain it, too: a VM downloads only one file.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Parser;
use clustermesh_process::logging::{self, LogFormat};
use clustermesh_process::notify::NOTIFY_SOCKET_VARIABLE;
use clustermesh_process::{inspect, said_once};
use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal};

use crate::close_range::close_inherited;
use crate::launcher;
use crate::process::{KEEP_OUTPUT_VARIABLE, OWN_FILE, PROGRAM};
use crate::userspace::control_socket::{ControlSocket, SOCKET_DIR};
use crate::userspace::takeover::Predecessor;
use crate::userspace::{Options, UserspaceDevice, WORKERS_MAX};

/// Longest start of a device in the background.
const READY_SECONDS_MAX: u64 = 30;

/// A WireGuard device in user space, with segmentation offload. Configure it with `wg` (package wireguard-tools).
#[derive(Parser)]
#[command(name = "clustermesh-wireguard", version = clustermesh_process::release::description())]
struct Arguments {
    /// Name of the network device.
    #[arg(required_unless_present = "launcher")]
    name: Option<String>,
    /// Start devices for an agent with the same socket directory, so that they outlive that agent's container.
    #[arg(long, conflicts_with_all = ["name", "workers", "mtu", "follows"])]
    launcher: bool,
    /// Only ask whether that launcher answers: the readiness probe of its pod.
    #[arg(long, hide = true, requires = "launcher")]
    check_ready: bool,
    /// Only ask whether that launcher answers or has a successor: the liveness probe of its pod.
    #[arg(long, hide = true, requires = "launcher")]
    check_live: bool,
    /// Stay in the foreground; otherwise the command returns when the device is ready.
    #[arg(short, long)]
    foreground: bool,
    /// Worker threads (default: one for each processor, 8 at most).
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=WORKERS_MAX as i64))]
    workers: Option<u8>,
    /// MTU of the network device, bytes (default: 1420 for a new one).
    #[arg(long)]
    mtu: Option<u32>,
    /// Directory of the control socket.
    #[arg(long, default_value = SOCKET_DIR)]
    socket_dir: PathBuf,
    /// Older device that this one replaces. To keep packets in order, this one holds its first packets until the older one has
    /// sent what it had, for 0.2 s at most.
    #[arg(long, value_name = "NAME")]
    follows: Option<String>,
    /// Take the running device from its process: the launcher does that.
    #[arg(long, hide = true)]
    take_over: bool,
    /// Leave the terminal's session: this is the process in the background.
    #[arg(long, hide = true)]
    detached: bool,
}

/// Whether this process was started as the device.
#[must_use]
pub fn is_called() -> bool {
    std::env::args_os()
        .next()
        .is_some_and(|name| name == PROGRAM)
}

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match &arguments.name {
        None if arguments.check_ready => {
            launcher::ping(&arguments.socket_dir).context("the launcher does not answer")
        }
        None if arguments.check_live => {
            launcher::check_live(&arguments.socket_dir).context("the launcher does not answer")
        }
        None => run_launcher(&arguments.socket_dir),
        Some(name) if arguments.foreground || arguments.detached => run(name, &arguments),
        Some(_) => start_in_background(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clustermesh-wireguard: {}", said_once(error.as_ref()));
            ExitCode::FAILURE
        }
    }
}

/// Runs the same command again, detached, and waits until it is ready.
fn start_in_background() -> Result<()> {
    let name = format!("clustermesh-wireguard-{}", std::process::id());
    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
    socket.set_read_timeout(Some(Duration::from_millis(50)))?;
    let mut child = Command::new(OWN_FILE)
        .arg0(PROGRAM)
        .args(std::env::args_os().skip(1))
        .arg("--detached")
        .env(NOTIFY_SOCKET_VARIABLE, format!("@{name}"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()?;
    let begun = Instant::now();
    let mut message = [0; 256];
    while begun.elapsed() < Duration::from_secs(READY_SECONDS_MAX) {
        if let Ok(length) = socket.recv(&mut message)
            && message[..length].starts_with(b"READY=1")
        {
            return Ok(());
        }
        if let Some(status) = child.try_wait()? {
            // The process has printed the reason.
            bail!("the device did not start ({status})");
        }
    }
    child.kill()?;
    bail!("the device was not ready after {READY_SECONDS_MAX} s")
}

/// Ends the process when any thread panics. Without a worker, for example, the kernel would go on giving that worker's
/// sockets a share of the datagrams.
fn report_panics(end: SyncSender<io::Result<()>>) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("unnamed");
        let text = format!("thread `{name}` panicked; this is a bug, please report it");
        // If the queue is full, the process ends already.
        let _ = end.try_send(Err(io::Error::other(text)));
    }));
}

fn run_launcher(socket_dir: &Path) -> Result<()> {
    logging::init(LogFormat::Text)?;
    // The first process of a container ignores signals that it does not wait for.
    let signals = block_signals()?;
    std::thread::spawn(move || {
        let _ = signals.wait();
        std::process::exit(0);
    });
    let Err(error) = launcher::serve(socket_dir);
    Err(error.context(format!("launcher in {}", socket_dir.display())))
}

/// Call this before threads start, because they inherit it.
fn block_signals() -> Result<SigSet> {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    signals.thread_block()?;
    Ok(signals)
}

fn open(
    name: &str,
    options: &Options,
    socket_dir: &Path,
    takes_over: bool,
) -> Result<(UserspaceDevice, ControlSocket)> {
    let mut inherited = None;
    let device = if takes_over {
        let predecessor = Predecessor::ask(&ControlSocket::path_of(socket_dir, name));
        let predecessor = predecessor
            .with_context(|| format!("the process of device {name} cannot hand it over"))?;
        UserspaceDevice::open_with(name, options, || {
            let (listener, configuration) = predecessor.end()?;
            inherited = Some(listener);
            Ok(configuration)
        })?
    } else {
        UserspaceDevice::open(name, options)?
    };
    let (events, shared) = (device.events(), device.shared());
    let socket = match inherited {
        Some(listener) => ControlSocket::serve_on(listener, socket_dir, name, events, shared),
        None => ControlSocket::serve(socket_dir, name, events, shared),
    };
    Ok((device, socket.context("control socket")?))
}

fn run(name: &str, arguments: &Arguments) -> Result<()> {
    // The kernel names a process after its file, and the agent ends a hung device only if it has this name.
    nix::sys::prctl::set_name(&CString::new(PROGRAM)?).context("name of the process")?;
    // A description of all peers takes megabytes, which would stay in the control thread's heap. Workers hardly allocate.
    clustermesh_process::memory::keep_little();
    let socket_dir =
        std::path::absolute(&arguments.socket_dir).context("directory of the socket")?;
    if arguments.detached {
        close_inherited().context("files of the caller")?;
        nix::unistd::setsid().context("setsid")?;
        // Otherwise nobody could unmount the caller's folder.
        std::env::set_current_dir("/")?;
    }
    logging::init(LogFormat::Text)?;
    let signals = block_signals()?;
    let (sender, ended) = std::sync::mpsc::sync_channel(2);
    report_panics(sender.clone());
    let options = Options {
        workers: arguments.workers.map(usize::from),
        mtu: arguments.mtu,
        follows: arguments
            .follows
            .as_ref()
            .map(|name| ControlSocket::path_of(&socket_dir, name)),
    };
    let (device, socket) = open(name, &options, &socket_dir, arguments.take_over)?;
    tracing::info!(device = %name, socket = %socket.path().display(), "WireGuard device is ready");
    let process = format!("wireguard-{name}");
    let _inspection = inspect::serve(&socket_dir, &process, inspect::flags::<Arguments>());
    if arguments.detached && std::env::var_os(KEEP_OUTPUT_VARIABLE).is_none() {
        // A program that reads this command's output waits until all writers have closed it.
        let null = File::options().write(true).open("/dev/null")?;
        nix::unistd::dup2_stderr(&null)?;
    }
    clustermesh_process::notify_ready()?;
    let signalled = sender.clone();
    std::thread::spawn(move || {
        let _ = signals.wait();
        let _ = signalled.send(Ok(()));
    });
    std::thread::spawn(move || {
        let _ = sender.send(device.wait());
    });
    let result = ended.recv().context("the device's threads are gone")?;
    drop(socket);
    match result {
        // The ordinary end: somebody has removed the network device.
        Err(error) if error.raw_os_error() == Some(Errno::EBADFD as i32) => {
            tracing::info!("somebody has removed device {name}: its process ends");
            Ok(())
        }
        result => result.with_context(|| format!("device {name}")),
    }
}
