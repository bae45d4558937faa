//! Reads the kernel's lists: addresses, links, routes, rules and queues.

use std::time::Duration;

use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use rtnetlink::Error;
use rtnetlink::proto::NetlinkProtoError;
use tracing::debug;

use super::NetlinkError;

/// Pause while the kernel writes another list to the connection, or changes this one.
const BUSY_PAUSE: Duration = Duration::from_millis(2);
/// Limit of such pauses for one list. They add up to ten seconds at least.
const BUSY_PAUSES_MAX: u32 = 5_000;

/// Returns the whole answer to `request`. `what` names the list in errors.
///
/// The kernel writes one list at a time to a connection, and refuses a second one. So this waits for the lists of other tasks,
/// and for those that their reader has abandoned. A list that has changed while it was read may lack entries, and is read again.
pub async fn list<T, S>(what: &str, request: impl Fn() -> S) -> Result<Vec<T>, NetlinkError>
where
    S: Stream<Item = Result<T, Error>>,
{
    let mut pauses = 0;
    loop {
        let readable = request().filter(|entry| std::future::ready(!is_unreadable(what, entry)));
        let error = match readable.try_collect().await {
            Ok(messages) => return Ok(messages),
            Err(error) => NetlinkError::new(format!("list {what}"), error),
        };
        if !matches!(error.errno(), Some(libc::EBUSY | libc::EINTR)) || pauses == BUSY_PAUSES_MAX {
            return Err(error);
        }
        pauses += 1;
        tokio::time::sleep(BUSY_PAUSE).await;
    }
}

/// The library cannot parse every entry, such as an interface whose alias is not UTF-8. Another program's entry must not hide ours.
fn is_unreadable<T>(what: &str, entry: &Result<T, Error>) -> bool {
    let Err(Error::NetlinkProtoError(error @ NetlinkProtoError::MalformedMessage { .. })) = entry
    else {
        return false;
    };
    debug!(%error, "skipping an entry in the list of {what}");
    true
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::net::IpAddr;
    use std::os::unix::ffi::OsStrExt as _;
    use std::process::Command;

    use crate::test_support::{ENDS, in_own_namespace};
    use crate::{add_address, connect, create_veth, held_addresses, link_by_name, links};

    #[test]
    fn an_interface_with_an_alias_in_latin_1_hides_no_other() {
        in_own_namespace(async {
            let handle = connect().unwrap();
            create_veth(&handle, ENDS).await.unwrap();
            // The kernel lists this end first.
            let mut ip = Command::new("ip");
            ip.args(["link", "set", "end1", "alias"]);
            let status = ip.arg(OsStr::from_bytes(b"B\xfcro")).status().unwrap();
            assert!(status.success());
            let other = link_by_name(&handle, "end0").await.unwrap().unwrap();
            let listed = links(&handle).await.unwrap();
            assert!(listed.iter().any(|link| link.index == other.index));
        });
    }

    #[test]
    fn a_list_that_changes_while_it_is_read_loses_no_entry() {
        const KEPT: u16 = 500;
        const DELETED: u16 = 500;
        in_own_namespace(async {
            let (reader, writer) = (connect().unwrap(), connect().unwrap());
            create_veth(&writer, ENDS).await.unwrap();
            let index = link_by_name(&writer, "end0").await.unwrap().unwrap().index;
            for [high, low] in (0..DELETED + KEPT).map(u16::to_be_bytes) {
                let ip = IpAddr::from([10, 9, high, low]);
                add_address(&writer, index, ip).await.unwrap();
            }
            // The kernel goes on at a position, so deleting an earlier entry makes it skip a later one.
            let mut all = crate::link::all_addresses(&writer).await.unwrap();
            let kept = all.split_off(usize::from(DELETED));
            let deleting = tokio::spawn(async move {
                for address in all {
                    writer.address().del(address).execute().await.unwrap();
                }
            });
            while !deleting.is_finished() {
                let listed = crate::link::all_addresses(&reader).await.unwrap();
                assert!(listed.ends_with(&kept));
            }
            deleting.await.unwrap();
        });
    }

    #[test]
    fn tasks_that_share_a_connection_all_get_their_list() {
        /// So many that the kernel needs several reads for them.
        const ADDRESSES: u16 = 1_000;
        in_own_namespace(async {
            let handle = connect().unwrap();
            create_veth(&handle, ENDS).await.unwrap();
            let index = link_by_name(&handle, "end0").await.unwrap().unwrap().index;
            for [high, low] in (0..ADDRESSES).map(u16::to_be_bytes) {
                let ip = IpAddr::from([10, 9, high, low]);
                add_address(&handle, index, ip).await.unwrap();
            }
            let ask = |handle| async move { held_addresses(&handle).await.unwrap().len() };
            let first = tokio::spawn(ask(handle.clone()));
            // One turn later: the first request is sent by then, and its answer is not read yet.
            let second = tokio::spawn(async move { tokio::spawn(ask(handle)).await.unwrap() });
            for task in [first, second] {
                assert_eq!(task.await.unwrap(), usize::from(ADDRESSES));
            }
        });
    }
}
