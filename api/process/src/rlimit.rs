//! The limit of open files.
#![expect(
    unsafe_code,
    reason = "getrlimit and setrlimit have no safe wrapper here"
)]

use std::io;

/// Raises the soft limit of open files to the hard one. Some container runtimes allow only 1,024, which the connections
/// of a few pods could use up.
///
/// # Errors
/// The kernel refused it.
pub fn raise_file_limit() -> io::Result<()> {
    let checked = |result| match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    };
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: the pointer is valid for writes during the call.
    checked(unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) })?;
    limit.rlim_cur = limit.rlim_max;
    // SAFETY: the pointer is valid for reads during the call.
    checked(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) })
}
