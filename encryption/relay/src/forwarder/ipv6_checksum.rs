//! The socket option `IPV6_CHECKSUM` (RFC 3542).
#![expect(unsafe_code, reason = "IPV6_CHECKSUM has no safe wrapper")]

use std::io;
use std::os::fd::AsRawFd as _;

use nix::errno::Errno;

/// Makes the kernel fill in the UDP checksum, because only it knows the source address.
pub fn fill_in(socket: &socket2::Socket) -> io::Result<()> {
    let offset: i32 = 6;
    let (level, option) = (libc::IPPROTO_IPV6, libc::IPV6_CHECKSUM);
    let value = (&raw const offset).cast();
    // SAFETY: the descriptor is open, and the kernel only reads the four bytes of `offset`, during the call.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, value, 4) };
    Errno::result(result)?;
    Ok(())
}
