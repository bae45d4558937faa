//! The other clusters that may read this one.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock};

use clustermesh_process::step::{Purpose, Step};

use super::{Caller, SharedCa};
use crate::config::Config;

static LOAD: Step = Step::new(
    Purpose::Certificate,
    "cannot use the certificate of the shared CA; its peers are refused until [[peers]] changes",
);

/// The clusters whose certificates count. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ReadingPeers(Arc<RwLock<Readers>>);

#[derive(Debug, Default)]
struct Readers {
    /// Without a list, all count that the cluster's own CA has certified.
    listed: Option<BTreeSet<String>>,
    shared_ca: Option<Arc<SharedCa>>,
}

impl ReadingPeers {
    /// Takes the list of `config`. Open streams of other clusters end within a second.
    pub fn follow(&self, config: &Config) {
        let names = config.peers.iter().map(|peer| peer.name.clone());
        let shared_ca = SharedCa::load(config);
        LOAD.note(&shared_ca);
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Readers {
            listed: config.only_listed_peers.then(|| names.collect()),
            shared_ca: shared_ca.ok().flatten().map(Arc::new),
        };
    }

    /// The shared CA, while a peer has it.
    #[must_use]
    pub fn shared_ca(&self) -> Option<Arc<SharedCa>> {
        let readers = self.0.read().unwrap_or_else(PoisonError::into_inner);
        readers.shared_ca.clone()
    }

    /// Checks a caller of any role.
    ///
    /// # Errors
    /// It is a cluster that is not listed. The text has the remedy.
    pub fn check(&self, caller: &Caller) -> Result<(), String> {
        let Some(peer) = caller.peer().filter(|_| !caller.is_replica()) else {
            return Ok(());
        };
        let readers = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let is_listed = if caller.is_of_shared_ca {
            readers.shared_ca.as_ref().is_some_and(|ca| ca.has(peer))
        } else {
            readers.listed.as_ref().is_none_or(|all| all.contains(peer))
        };
        is_listed.then_some(()).ok_or_else(|| {
            format!(
                "cluster {peer} is no peer of this one; connect both clusters, or list it in [[peers]] here"
            )
        })
    }
}
