//! The other clusters that may read this one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clustermesh_process::step::{Purpose, Step};
use tokio::sync::watch;

use super::{Caller, MemberTls, SharedCa};
use crate::config::Config;

static LOAD: Step = Step::new(
    Purpose::Certificate,
    "cannot use the certificate of the shared CA; its peers are refused until [[peers]] changes",
);

/// A removed member's connection stays so long, so that it can learn why its calls end.
const FAREWELL: Duration = Duration::from_secs(2);

/// The clusters whose certificates count. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ReadingPeers(watch::Sender<Readers>);

#[derive(Debug, Default)]
struct Readers {
    listed: BTreeSet<String>,
    /// Otherwise all others count, too, that the cluster's own CA has certified, and that are in no other group.
    is_only_listed: bool,
    shared_ca: Option<Arc<SharedCa>>,
    members: BTreeMap<String, Arc<MemberTls>>,
    /// The members that may read. The others may only follow the roster and meet.
    reading_members: BTreeSet<String>,
    /// Only a member's own CAs can prove these names.
    cut_off: BTreeSet<String>,
}

impl Readers {
    /// Whether the roster has removed or replaced the cluster that `caller` has proven to be.
    fn has_dropped(&self, peer: &str, caller: &Caller) -> bool {
        match &caller.member_ca {
            Some(ca) => self
                .members
                .get(peer)
                .is_none_or(|tls| tls.paths.ca.place() != **ca),
            None => self.cut_off.contains(peer),
        }
    }
}

fn other_cluster(caller: &Caller) -> Option<&str> {
    caller.peer().filter(|_| !caller.is_replica())
}

impl ReadingPeers {
    /// Takes the list of `config`. Open streams of other clusters end within a second.
    pub fn follow(&self, config: &Config) {
        let names = BTreeSet::from_iter(config.peer_names());
        let shared_ca = SharedCa::load(config);
        LOAD.note(&shared_ca);
        let own = config.cluster.as_ref().map_or("", |own| own.name.as_str());
        let (mut members, mut reading_members) = (BTreeMap::new(), BTreeSet::new());
        for (name, known) in &config.members.known {
            let paths = config.peer_tls(&known.settings);
            let kept = self.member(name).filter(|tls| tls.paths == paths);
            let tls = kept.unwrap_or_else(|| MemberTls::new(own, name, paths));
            members.insert(name.clone(), tls);
            if known.is_peer && names.contains(name) {
                reading_members.insert(name.clone());
            }
        }
        self.0.send_replace(Readers {
            listed: names,
            is_only_listed: config.only_listed_peers,
            shared_ca: shared_ca.ok().flatten().map(Arc::new),
            members,
            reading_members,
            cut_off: config.members.cut_off.clone(),
        });
    }

    /// The shared CA, while a peer has it.
    #[must_use]
    pub fn shared_ca(&self) -> Option<Arc<SharedCa>> {
        self.0.borrow().shared_ca.clone()
    }

    /// The TLS configurations for a member of the roster that may call.
    #[must_use]
    pub fn member(&self, name: &str) -> Option<Arc<MemberTls>> {
        self.0.borrow().members.get(name).cloned()
    }

    /// Checks a caller of any role. With `is_transit`, it wants no more than a founder serves to all members.
    ///
    /// # Errors
    /// It is a cluster that is not listed. The text has the remedy.
    pub fn check(&self, caller: &Caller, is_transit: bool) -> Result<(), String> {
        let Some(peer) = other_cluster(caller) else {
            return Ok(());
        };
        let readers = self.0.borrow();
        if readers.has_dropped(peer, caller) {
            return Err(format!(
                "this certificate of cluster {peer} counts no longer, because the mesh's roster has changed; see `clustermesh mesh members`"
            ));
        }
        if caller.member_ca.is_some() {
            let is_allowed = is_transit || readers.reading_members.contains(peer);
            return is_allowed.ok_or_else(|| {
                format!(
                    "cluster {peer} is in another group; link both with `clustermesh mesh link`"
                )
            });
        }
        let is_listed = if caller.is_of_shared_ca {
            readers.shared_ca.as_ref().is_some_and(|ca| ca.has(peer))
        } else {
            readers.listed.contains(peer)
                || !(readers.is_only_listed || readers.members.contains_key(peer))
        };
        is_listed.ok_or_else(|| {
            format!(
                "cluster {peer} is no peer of this one; connect both clusters, or list it in [[peers]] here"
            )
        })
    }

    /// Returns when the roster has dropped the caller, so that its connection must end.
    pub async fn dropped(&self, caller: &Caller) {
        let Some(peer) = other_cluster(caller) else {
            return std::future::pending().await;
        };
        let mut readers = self.0.subscribe();
        // It cannot fail, because `self` is the sender.
        let is_dropped = |readers: &Readers| readers.has_dropped(peer, caller);
        drop(readers.wait_for(is_dropped).await);
        tokio::time::sleep(FAREWELL).await;
    }
}
