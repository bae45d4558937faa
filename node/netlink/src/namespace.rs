//! Network namespaces. A separate thread enters one, does its work and ends.

use std::fs::File;
use std::future::Future;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;

use futures_util::TryStreamExt as _;
use nix::sched::{CloneFlags, setns};
use nix::sys::statfs::{FsType, fstatfs};
use rtnetlink::Handle;
use rtnetlink::packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::nsid::{NsIdAttribute, NsIdMessage};

use super::NetlinkError;

/// `NSFS_MAGIC` (linux/magic.h).
const NSFS_MAGIC: FsType = FsType(0x6e73_6673);

/// Opens a network namespace by its path.
///
/// # Errors
/// There is no such file, or it is no namespace.
pub fn open(path: &Path) -> Result<OwnedFd, NetlinkError> {
    let action = || format!("open the network namespace {}", path.display());
    let file = File::open(path).map_err(|error| NetlinkError::other(action(), error))?;
    let kind = fstatfs(&file).map_err(|error| NetlinkError::other(action(), error.into()))?;
    if kind.filesystem_type() != NSFS_MAGIC {
        return Err(NetlinkError::other(
            action(),
            io::Error::new(io::ErrorKind::InvalidInput, "it is not a namespace"),
        ));
    }
    Ok(file.into())
}

/// Returns the ID by which links of the handle's namespace refer to `namespace`; `None` if none ever did.
///
/// # Errors
/// The kernel refused the question.
pub async fn id(handle: &Handle, namespace: BorrowedFd<'_>) -> Result<Option<i32>, NetlinkError> {
    let failed = |error| NetlinkError::new("look up the ID of a network namespace", error);
    let mut asked = NsIdMessage::default();
    let descriptor = namespace.as_raw_fd().cast_unsigned();
    asked.attributes.push(NsIdAttribute::Fd(descriptor));
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::GetNsId(asked));
    request.header.flags = NLM_F_REQUEST;
    let mut answers = handle.request(request).map_err(failed)?;
    let answer = answers.try_next().await.map_err(failed)?;
    match answer.map(|answer| answer.payload) {
        Some(NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNsId(answer))) => {
            Ok(answer.attributes.iter().find_map(|found| match found {
                NsIdAttribute::Id(id @ 0..) => Some(*id),
                _ => None,
            }))
        }
        Some(NetlinkPayload::Error(error)) => Err(failed(rtnetlink::Error::NetlinkError(error))),
        _ => Err(failed(rtnetlink::Error::RequestFailed)),
    }
}

/// Runs `work` on a thread that has entered the namespace. The thread ends with it, so nothing of ours stays there.
///
/// # Errors
/// The namespace cannot be entered, or `work` fails.
pub async fn inside<T, F>(
    namespace: OwnedFd,
    work: impl FnOnce() -> F + Send + 'static,
) -> Result<T, NetlinkError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, NetlinkError>>,
{
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let failed = |error| NetlinkError::other("enter a network namespace", error);
    std::thread::Builder::new()
        .name("netns".to_owned())
        .spawn(move || {
            let outcome = enter(&namespace)
                .map_err(failed)
                .and_then(|runtime| runtime.block_on(work()));
            // The caller may no longer be waiting.
            let _ = sender.send(outcome);
        })
        .map_err(failed)?;
    receiver
        .await
        .map_err(|_| failed(io::Error::other("the thread inside it ended early")))?
}

fn enter(namespace: &OwnedFd) -> io::Result<tokio::runtime::Runtime> {
    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
}
