//! The other clusters that may read this one.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock};

use super::Caller;
use crate::config::Config;

/// Names of the clusters whose certificates count; without a list, all do. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct ReadingPeers(Arc<RwLock<Option<BTreeSet<String>>>>);

impl ReadingPeers {
    /// Takes the list of `config`. Open streams of other clusters end within a second.
    pub fn follow(&self, config: &Config) {
        let names = config.peers.iter().map(|peer| peer.name.clone());
        *self.0.write().unwrap_or_else(PoisonError::into_inner) =
            config.only_listed_peers.then(|| names.collect());
    }

    /// Checks a caller of any role.
    ///
    /// # Errors
    /// It is a cluster that is not listed. The text has the remedy.
    pub fn check(&self, caller: &Caller) -> Result<(), String> {
        let Some(peer) = caller.peer().filter(|_| !caller.is_replica()) else {
            return Ok(());
        };
        match &*self.0.read().unwrap_or_else(PoisonError::into_inner) {
            Some(listed) if !listed.contains(peer) => Err(format!(
                "cluster {peer} is no peer of this one; connect both clusters, or list it in [[peers]] here"
            )),
            _ => Ok(()),
        }
    }
}
