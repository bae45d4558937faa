//! System calls of the Workload API that `nix` does not offer here.
#![expect(unsafe_code, reason = "an ioctl and resource limits")]

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, FromRawFd as _};

use nix::errno::Errno;

/// Opens the network namespace of a socket. An accepted Unix socket has the namespace of the client's socket.
pub(super) fn namespace_of(socket: &impl AsFd) -> io::Result<File> {
    // SAFETY: this request takes no argument, and the descriptor is open during the call.
    let opened = unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::SIOCGSKNS as _) };
    let opened = Errno::result(opened)?;
    // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
    Ok(unsafe { File::from_raw_fd(opened) })
}

/// Raises the soft limit of open files to the hard one. Some container runtimes allow only 1,024, which the connections
/// of a few pods could use up.
pub(super) fn raise_file_limit() -> io::Result<()> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: the pointer is valid for writes during the call.
    Errno::result(unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) })?;
    limit.rlim_cur = limit.rlim_max;
    // SAFETY: the pointer is valid for reads during the call.
    Errno::result(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) })?;
    Ok(())
}
