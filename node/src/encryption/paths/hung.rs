//! Ends a hung forwarder. It may be an earlier agent's child, so the kernel names it: as the listener of its inspection socket.

use std::io;
use std::path::Path;

use clustermesh_process::inspect;
use clustermesh_relay::forwarder::feed::SOCKET;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use nix::unistd::Pid;
use socket2::{Domain, SockAddr, Socket, Type};
use tracing::warn;

/// Succeeds if none runs.
pub fn kill_forwarder(run_dir: &Path) -> io::Result<()> {
    for pid in forwarders(run_dir)? {
        warn!(
            pid = pid.as_raw(),
            "the forwarder has not reported for too long; replacing it"
        );
        kill(pid, Signal::SIGKILL)?;
    }
    Ok(())
}

/// The running forwarders.
pub fn forwarders(run_dir: &Path) -> io::Result<Vec<Pid>> {
    let mut found = Vec::new();
    for path in inspect::sockets(&run_dir.join(SOCKET).with_file_name("")) {
        // A full backlog must not block the caller.
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        match socket.connect(&SockAddr::unix(path)?) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => continue,
            connected => connected?,
        }
        let pid = getsockopt(&socket, PeerCredentials)?.pid();
        // 0 means another PID namespace. For kill() it would mean our whole process group.
        if pid > 1 && is_forwarder(pid) {
            found.push(Pid::from_raw(pid));
        }
    }
    Ok(found)
}

fn is_forwarder(pid: i32) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.split(|byte| *byte == 0)
        .any(|word| word == b"forwarder")
}
