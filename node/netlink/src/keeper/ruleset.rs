//! The generation of the ruleset, which each commit of any program raises by one.
//!
//! Keepers poll it, and read their tables back when it has changed. That takes long with large sets, and in a large mesh some keeper
//! changes elements for each node. So they note those commits for each other.

use std::collections::VecDeque;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, Weak};

use clustermesh_nftables::Batch;
use netlink_sys::Socket;
use tokio::sync::Mutex;

use crate::NetlinkError;
use crate::nftables::{commit_by, content, open};

/// A keeper that has missed more commits reads its table.
const NOTED_MAX: usize = 1_024;

/// The generations that this process has made, oldest first. It is locked from before such a commit until its note.
static NOTED: Mutex<VecDeque<(Weak<Ruleset>, u32)>> = Mutex::const_new(VecDeque::new());

/// The ruleset of one network namespace.
#[derive(Debug)]
pub(super) struct Ruleset {
    socket: Socket,
    /// The kernel does not reuse this number while the socket is open.
    namespace: u64,
}

impl Ruleset {
    /// Opens that of the calling thread.
    pub(super) fn open() -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            socket: open()?,
            namespace: std::fs::metadata("/proc/thread-self/ns/net")?.ino(),
        }))
    }

    pub(super) fn generation(&self) -> io::Result<u32> {
        content::generation_by(&self.socket)
    }

    /// Commits a batch that is sure to change something, and notes its generation unless another commit has come between.
    pub(super) async fn commit(
        self: &Arc<Self>,
        owner: &mut Option<Arc<Socket>>,
        batch: Batch,
    ) -> Result<(), NetlinkError> {
        let mut noted = NOTED.lock().await;
        let before = self.generation();
        commit_by(owner, batch).await?;
        if let (Ok(before), Ok(after)) = (before, self.generation())
            && after.wrapping_sub(before) == 1
        {
            if noted.len() == NOTED_MAX {
                noted.pop_front();
            }
            noted.push_back((Arc::downgrade(self), after));
        }
        Ok(())
    }

    /// Whether all commits after the generation `known`, up to `now`, are noted ones.
    pub(super) async fn has_only_noted(&self, known: u32, now: u32) -> bool {
        let commits = now.wrapping_sub(known);
        if commits == 0 {
            return true;
        }
        let noted = NOTED.lock().await;
        let between = noted.iter().filter(|(ruleset, generation)| {
            (1..=commits).contains(&generation.wrapping_sub(known))
                && ruleset
                    .upgrade()
                    .is_some_and(|of| of.namespace == self.namespace)
        });
        between.count() == commits as usize
    }
}
