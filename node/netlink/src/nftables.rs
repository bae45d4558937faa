//! Reads and changes nftables tables over nfnetlink. [`clustermesh_nftables`] builds the messages.
//!
//! Nothing here reads the rules or sets of other programs, so their size and their content do not matter.

pub mod content;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_nftables::{Batch, TableId, table_query};
use libc::NETLINK_NETFILTER;
use netlink_sys::Socket;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::sync::Mutex;

use super::{NetlinkError, raw};

/// The kernel commits one batch at a time, and other programs may write many rules.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The kernel keeps some bytes of the send buffer for itself.
const SEND_BUFFER_SPARE_BYTES: usize = 4_096;
/// Enough for the start of an answer. The rest is not needed.
const ANSWER_BYTES: usize = 64;

/// Held until the kernel returns, even after a timeout. So a late batch never overwrites a newer one, and at most one thread
/// is blocked.
static COMMITTING: Mutex<()> = Mutex::const_new(());

/// Commits a batch in the network namespace of the calling thread.
///
/// # Errors
/// The kernel refused it, and nothing has changed. After a timeout the kernel may still commit it.
pub async fn commit(batch: Batch) -> Result<(), NetlinkError> {
    commit_by(&mut None, batch).await
}

/// Like [`commit`], for a thread outside the runtime.
///
/// # Errors
/// The kernel refused it, and nothing has changed.
pub fn commit_blocking(batch: &Batch) -> Result<(), NetlinkError> {
    let sent = open().and_then(|socket| send(&socket, batch));
    sent.map_err(|error| {
        NetlinkError::other(format!("write nftables table {}", batch.table()), error)
    })
}

/// Like [`commit_blocking`], for the stored result of [`Batch::encode`].
///
/// # Errors
/// The kernel refused it, and nothing has changed.
pub fn commit_encoded(table: TableId, bytes: &[u8]) -> Result<(), NetlinkError> {
    let sent = open().and_then(|socket| send_encoded(&socket, bytes, &Batch::new(table)));
    sent.map_err(|error| NetlinkError::other(format!("write nftables table {table}"), error))
}

/// Like [`commit`]. The socket of an [owned](TableId::owned) table stays in `owner`. An error closes it, which deletes the table.
pub async fn commit_by(owner: &mut Option<Arc<Socket>>, batch: Batch) -> Result<(), NetlinkError> {
    if batch.is_empty() {
        return Ok(());
    }
    let action = format!("write nftables table {}", batch.table());
    let commit = async {
        let socket = match owner.take() {
            Some(socket) => socket,
            None => Arc::new(open().map_err(|error| explain(error, None))?),
        };
        let kept = batch.table().is_owned().then(|| Arc::clone(&socket));
        let turn = COMMITTING.lock().await;
        let send = move || {
            let _turn = turn;
            send(&socket, &batch)
        };
        tokio::task::spawn_blocking(send).await??;
        *owner = kept;
        io::Result::Ok(())
    };
    let outcome = tokio::time::timeout(COMMIT_TIMEOUT, commit).await;
    let outcome = outcome.unwrap_or_else(|_| {
        let seconds = COMMIT_TIMEOUT.as_secs();
        let cause = format!("the kernel has not answered within {seconds} s");
        Err(io::Error::new(io::ErrorKind::TimedOut, cause))
    });
    outcome.map_err(|error| NetlinkError::other(action, error))
}

/// Deletes a table, if it exists.
///
/// # Errors
/// The kernel refused it.
pub async fn delete_table(table: TableId) -> Result<(), NetlinkError> {
    if has_table(table)? {
        commit(Batch::delete(table)).await?;
    }
    Ok(())
}

/// Returns whether a table exists. A kernel without nftables has none.
///
/// # Errors
/// The kernel refused the question.
pub fn has_table(table: TableId) -> Result<bool, NetlinkError> {
    let found = look_up(table).map(|found| found == Some(true));
    found.map_err(|error| NetlinkError::other(format!("look for nftables table {table}"), error))
}

/// Returns whether the kernel supports nftables.
///
/// # Errors
/// The kernel refused the question, which needs `CAP_NET_ADMIN`.
pub fn has_nftables() -> Result<bool, NetlinkError> {
    let found = look_up(TableId::inet("clustermesh")).map(|found| found.is_some());
    found.map_err(|error| NetlinkError::other("look for nftables", error))
}

/// `None`: the kernel has no nftables.
fn look_up(table: TableId) -> io::Result<Option<bool>> {
    let ask = || {
        let socket = open()?;
        socket.send(&table_query(table), 0)?;
        receive(&socket)?.outcome
    };
    match ask() {
        Ok(()) => Ok(Some(true)),
        Err(error) => match error.raw_os_error() {
            Some(libc::ENOENT) => Ok(Some(false)),
            Some(libc::EINVAL | libc::EPROTONOSUPPORT) => Ok(None),
            _ => Err(error),
        },
    }
}

pub fn open() -> io::Result<Socket> {
    let socket = raw::open(NETLINK_NETFILTER)?;
    // Errors would otherwise quote the whole request.
    socket.set_cap_ack(true)?;
    Ok(socket)
}

fn send(socket: &Socket, batch: &Batch) -> io::Result<()> {
    send_encoded(socket, &batch.encode(), batch)
}

/// `batch` names the object that the kernel refuses.
fn send_encoded(socket: &Socket, bytes: &[u8], batch: &Batch) -> io::Result<()> {
    // A batch must be one datagram. In a user namespace only the second call works, up to `net.core.wmem_max`.
    let buffer_bytes = bytes.len() + SEND_BUFFER_SPARE_BYTES;
    setsockopt(socket, sockopt::SndBufForce, &buffer_bytes)
        .or_else(|_| setsockopt(socket, sockopt::SndBuf, &buffer_bytes))?;
    socket
        .send(bytes, 0)
        .map_err(|error| explain(error, Some(&format!("{} bytes", bytes.len()))))?;
    // The kernel has handled the whole batch when `send` returns. It reports a failed commit first, then each refused
    // message, and last the acknowledgement. So the first answer decides.
    let answer = match receive(socket) {
        // Later errors did not fit into the socket.
        Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => receive(socket),
        first => first,
    }?;
    let subject = batch.subject(answer.sequence);
    answer.outcome.map_err(|error| explain(error, subject))
}

/// Adds the refused object and the likely remedy to the kernel's error.
fn explain(error: io::Error, subject: Option<&str>) -> io::Error {
    let remedy = match error.raw_os_error() {
        Some(libc::ENOENT | libc::EOPNOTSUPP | libc::EPROTONOSUPPORT) => {
            "; the kernel may lack a module for it (nf_tables, nft_*), or another program has removed the table"
        }
        Some(libc::EEXIST) => "; the table has another object of that name; delete the table",
        Some(libc::EPERM) => "; this needs CAP_NET_ADMIN, and no other program may own the table",
        Some(libc::EMSGSIZE) => "; raise the sysctl net.core.wmem_max",
        _ => "",
    };
    let subject = subject.map(|it| format!("{it}: ")).unwrap_or_default();
    io::Error::new(error.kind(), format!("{subject}{error}{remedy}"))
}

struct Answer {
    /// The sequence number of the request.
    sequence: u32,
    outcome: io::Result<()>,
}

/// Never waits: the kernel queues its answers while it handles the request.
fn receive(socket: &Socket) -> io::Result<Answer> {
    let mut bytes = vec![0; ANSWER_BYTES];
    let length = socket.recv(&mut bytes, libc::MSG_DONTWAIT)?;
    bytes.truncate(length);
    // Length, type and flags, sequence number, port, and the code of an error (netlink(7)).
    let ([_, [low, high, ..], sequence, _, code, ..], _) = bytes.as_chunks::<4>() else {
        return Err(io::Error::from_raw_os_error(libc::EBADMSG));
    };
    let outcome = match (u16::from_ne_bytes([*low, *high]), i32::from_ne_bytes(*code)) {
        (raw::ERROR, code @ ..0) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
        _ => Ok(()),
    };
    let sequence = u32::from_ne_bytes(*sequence);
    Ok(Answer { sequence, outcome })
}

#[cfg(test)]
mod tests;
