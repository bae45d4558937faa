//! The service manager's file descriptor store, which keeps sockets open across a restart. See `sd_listen_fds(3)`.
#![expect(unsafe_code, reason = "inherited descriptors")]

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::sync::{LazyLock, Mutex, PoisonError};

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use super::{connect, manager, tell};

/// The manager passes descriptors from this one on.
const FIRST: RawFd = 3;

static INHERITED: LazyLock<Mutex<Vec<OwnedFd>>> = LazyLock::new(|| Mutex::new(inherit()));

fn inherit() -> Vec<OwnedFd> {
    let number = |name| std::env::var(name).ok()?.parse::<u32>().ok();
    let is_ours = number("LISTEN_PID") == Some(std::process::id());
    let count = number("LISTEN_FDS").filter(|_| is_ours).unwrap_or(0);
    let own = |(descriptor, _)| {
        // SAFETY: this changes only a flag, and fails unless the descriptor is open.
        let is_open = unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) } == 0;
        // SAFETY: the manager has passed it to this process, and this function runs once.
        is_open.then(|| unsafe { OwnedFd::from_raw_fd(descriptor) })
    };
    let inherited = Vec::from_iter((FIRST..).zip(0..count).map_while(own));
    if !inherited.is_empty() {
        // Otherwise the sockets would stay open, and unanswered, while starts fail. Nothing else can remove them.
        let _ = tell("FDSTOREREMOVE=1\nFDNAME=kept\n");
    }
    inherited
}

/// Makes this process the only owner of what its predecessor has [kept](keep). Call it before any child is started.
pub fn claim() {
    LazyLock::force(&INHERITED);
}

/// Returns those descriptors, once.
#[must_use]
pub fn take() -> Vec<OwnedFd> {
    std::mem::take(&mut INHERITED.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Leaves a descriptor to the next process of a restart. Without a manager it does nothing.
///
/// # Errors
/// When the socket that the environment names cannot be reached.
pub fn keep(descriptor: BorrowedFd<'_>) -> io::Result<()> {
    let Some(manager) = manager() else {
        return Ok(());
    };
    let descriptors = [descriptor];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    let message = [IoSlice::new(b"FDSTORE=1\nFDNAME=kept\n")];
    sendmsg(
        connect(&manager)?,
        &message,
        &mut control,
        SendFlags::empty(),
    )?;
    Ok(())
}
