//! System calls of the Workload API that `nix` does not offer here.
#![expect(unsafe_code, reason = "an ioctl")]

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
