//! Starts and ends devices on behalf of an agent in another container. A process ends with its container, but a device must outlive
//! its agent.
//!
//! A request is one line: `start NAME MTU [FOLLOWS]`, `end NAME` or `ping`. The answer is an error's text, or empty.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::geteuid;

use crate::process::{ANSWER_SECONDS_MAX, LAUNCHER_SOCKET, ProcessOptions, end_here, start_here};
use crate::socket_client::{ask, connect_now};

const REQUEST_BYTES_MAX: u64 = 128;
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// Serves requests one after the other.
///
/// # Errors
/// The socket cannot be created, or another launcher serves it.
pub fn serve(socket_dir: &Path) -> Result<Infallible> {
    let path = socket_dir.join(LAUNCHER_SOCKET);
    fs::create_dir_all(socket_dir)?;
    ensure!(connect_now(&path).is_err(), "another launcher is running");
    // If it remains, `bind` says so.
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    tracing::info!(socket = %path.display(), "waiting for the agent's requests");
    loop {
        if let Err(error) = listener
            .accept()
            .and_then(|(stream, _)| talk(&stream, socket_dir))
        {
            tracing::warn!(%error, "cannot answer a request");
            std::thread::park_timeout(ERROR_PAUSE);
        }
        // The first process of a container inherits the devices that have ended.
        while waitpid(None, Some(WaitPidFlag::WNOHANG)).is_ok_and(|of| of != WaitStatus::StillAlive)
        {
        }
    }
}

/// Succeeds if a launcher serves requests there.
///
/// # Errors
/// None listens, or it does not answer in time.
pub fn ping(socket_dir: &Path) -> io::Result<()> {
    let deadline = Instant::now() + Duration::from_secs(ANSWER_SECONDS_MAX);
    ask(&socket_dir.join(LAUNCHER_SOCKET), b"ping\n", deadline).map(drop)
}

fn talk(mut stream: &UnixStream, socket_dir: &Path) -> io::Result<()> {
    if getsockopt(stream, PeerCredentials)?.uid() != geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    stream.set_read_timeout(Some(Duration::from_secs(ANSWER_SECONDS_MAX)))?;
    let mut request = String::new();
    BufReader::new(stream.take(REQUEST_BYTES_MAX)).read_line(&mut request)?;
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
