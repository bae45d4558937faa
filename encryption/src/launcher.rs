//! Starts and ends devices on behalf of an agent in another container. A process ends with its container, but a device must outlive
//! its agent.
//!
//! A new launcher takes over the socket and all running devices, so its pod starts before the old one ends.
//!
//! A request is one line: `start NAME MTU [FOLLOWS]`, `end NAME` or `ping`. The answer is an error's text, or empty.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::geteuid;

use crate::link;
use crate::process::{
    ANSWER_SECONDS_MAX, LAUNCHER_SOCKET, ProcessOptions, end_here, is_unserved, run_program,
    start_here,
};
use crate::socket_client::{ask_on, connect_now, replace_socket};

const REQUEST_BYTES_MAX: u64 = 128;
/// A launcher looks this often whether it has a successor, and then whether that still runs.
const LOOK_EVERY_MS: u16 = 1_000;
/// As long as the chart's liveness probe waits.
const LIVE_WITHIN: Duration = Duration::from_secs(30);
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// Serves requests one after the other.
///
/// # Errors
/// The socket cannot be created.
pub fn serve(socket_dir: &Path) -> Result<!> {
    let path = socket_dir.join(LAUNCHER_SOCKET);
    fs::create_dir_all(socket_dir)?;
    loop {
        let listener = replace_socket(&path)?;
        let inode = fs::metadata(&path)?.ino();
        take_over_devices(socket_dir)?;
        tracing::info!(socket = %path.display(), "waiting for the agent's requests");
        while fs::metadata(&path).is_ok_and(|found| found.ino() == inode) {
            if let Err(error) = serve_one(&listener, socket_dir) {
                tracing::warn!(%error, "cannot answer a request");
                std::thread::park_timeout(ERROR_PAUSE);
            }
            // The first process of a container inherits the devices that have ended.
            while waitpid(None, Some(WaitPidFlag::WNOHANG))
                .is_ok_and(|of| of != WaitStatus::StillAlive)
            {}
        }
        drop(listener);
        tracing::info!("another launcher has taken over; standing by");
        while !connect_now(&path).is_err_and(|error| is_unserved(&error)) {
            std::thread::park_timeout(Duration::from_millis(LOOK_EVERY_MS.into()));
        }
    }
}

fn serve_one(listener: &UnixListener, socket_dir: &Path) -> io::Result<()> {
    if poll(
        &mut [PollFd::new(listener.as_fd(), PollFlags::POLLIN)],
        LOOK_EVERY_MS,
    )? == 0
    {
        return Ok(());
    }
    talk(&listener.accept()?.0, socket_dir)
}

/// They run in the container of an earlier launcher, or in the agent's.
fn take_over_devices(socket_dir: &Path) -> io::Result<()> {
    let (program, flags) = (std::env::current_exe()?, ["--take-over".to_owned()]);
    // Each takeover renames a file, which a running listing could then show again.
    let files = Vec::from_iter(
        fs::read_dir(socket_dir)?
            .flatten()
            .map(|entry| entry.file_name()),
    );
    let names = files
        .iter()
        .filter_map(|file| file.to_str()?.strip_suffix(".sock"));
    for device in names.filter(|name| link::exists(name)) {
        match run_program(&program, device, socket_dir, &flags) {
            Ok(()) => tracing::info!(device, "took over a running device"),
            Err(error) => {
                tracing::warn!(%error, "cannot take over a device; the agent starts it again once its process has ended")
            }
        }
    }
    Ok(())
}

/// Succeeds if a launcher of this container serves requests there.
///
/// # Errors
/// None listens, or it does not answer in time.
pub fn ping(socket_dir: &Path) -> io::Result<()> {
    match ping_own(socket_dir, Duration::from_secs(ANSWER_SECONDS_MAX))? {
        true => Ok(()),
        false => Err(io::Error::other(
            "another container's launcher has the devices",
        )),
    }
}

/// As [`ping`], but a launcher that stands by passes too. After a restart, it would take the devices back from its successor.
///
/// # Errors
/// None listens, or this container's does not answer in time.
pub fn check_live(socket_dir: &Path) -> io::Result<()> {
    ping_own(socket_dir, LIVE_WITHIN).map(drop)
}

/// Returns false, without asking, if the launcher is another container's.
fn ping_own(socket_dir: &Path, limit: Duration) -> io::Result<bool> {
    let stream = connect_now(&socket_dir.join(LAUNCHER_SOCKET))?;
    // 0 means another PID namespace.
    if getsockopt(&stream, PeerCredentials)?.pid() == 0 {
        return Ok(false);
    }
    ask_on(&stream, b"ping\n", Instant::now() + limit).map(|_| true)
}

fn talk(mut stream: &UnixStream, socket_dir: &Path) -> io::Result<()> {
    if getsockopt(stream, PeerCredentials)?.uid() != geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    stream.set_read_timeout(Some(Duration::from_secs(ANSWER_SECONDS_MAX)))?;
    let mut request = String::new();
    BufReader::new(stream.take(REQUEST_BYTES_MAX)).read_line(&mut request)?;
    // A launcher that stands by only connects.
    if request.is_empty() {
        return Ok(());
    }
    let fault = execute(&request, socket_dir)
        .err()
        .map(|error| error.to_string());
    stream.write_all((fault.unwrap_or_default() + "\n\n").as_bytes())
}

fn execute(request: &str, socket_dir: &Path) -> Result<()> {
    match request.split_whitespace().collect::<Vec<_>>()[..] {
        ["start", name, mtu, ref follows @ ..] if !name.starts_with('-') => {
            let options = ProcessOptions {
                program: std::env::current_exe()?,
                socket_dir: socket_dir.to_owned(),
                mtu: mtu.parse()?,
                follows: follows.first().map(ToString::to_string),
            };
            Ok(start_here(name, &options)?)
        }
        ["end", name] => Ok(end_here(name, socket_dir)?),
        ["ping"] => Ok(()),
        _ => bail!("unknown request; the launcher needs the agent's version"),
    }
}
