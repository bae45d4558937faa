//! Rotation of roots and JWT keys. An operator only replaces files, on any replica and in any order.
//!
//! The cluster's configuration record has the public keys, each with three times. Every replica applies [`advance`] to
//! that record with the keys that it has, and [`Signers`] reads from it which key may sign. Two rules follow:
//!
//! * A new key signs only after all peers have confirmed it, and their nodes have had time to receive it.
//! * No SVID outlasts its key's place in the bundle. A replica extends that place while it has the key, so an old key
//!   stays until the last replica has given it up and its SVIDs have expired.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use clustermesh_api::keys::{CLUSTER_CONFIG_PREFIX, RecordKey};
use clustermesh_api::limits::MAX_SPIFFE_ROOTS;
use clustermesh_api::records::{ClusterConfig, JwtKey, Published, SpiffeRoot, SpiffeTrust};

use crate::downtime::Downtime;
use crate::draft::Draft;
use crate::keys;
use crate::reader::Reader;

/// A peer that is gone for good must not hold a rotation up for ever.
const PEER_WAIT_MAX_MS: i64 = 24 * 3_600_000;
/// Each extension reaches all nodes of all peers, so it happens only after this part of an SVID's life.
const EXTENSION_PART: i64 = 8;
const EXTENSION_MIN_MS: i64 = 3_000;
/// A CA that expires within this time gives way to its successor, even if a peer has not confirmed that.
const EXPIRY_MARGIN_MS: i64 = 600_000;
/// The times in certificates and tokens are whole seconds.
const LIFE_MIN_MS: i64 = 1_000;
/// After an outage, nodes have at most this long to replace their expired SVIDs.
const CATCH_UP_MAX_MS: i64 = 600_000;
/// More than a quarter of the longest life that any replica may have. A later cutoff comes from a wrong clock.
const CUTOFF_LEAD_MAX_MS: i64 = 48 * 3_600_000;

/// The public keys that one replica has, and its settings.
#[derive(Clone, Debug, Default)]
pub struct Holdings {
    /// The most important comes first, in case the bundle is full.
    pub roots: Vec<SpiffeRoot>,
    /// Likewise.
    pub jwt_keys: Vec<JwtKey>,
    /// The longest life of any SVID.
    pub life_ms: i64,
    /// The life of an X.509 SVID.
    pub x509_life_ms: i64,
    /// Time for nodes and workloads to receive a new key.
    pub publish_ms: i64,
}

fn config_key(cluster: &str) -> Bytes {
    keys::bytes(&RecordKey::ClusterConfig {
        cluster: cluster.to_owned(),
    })
}

fn config(reader: &dyn Reader, cluster: &str) -> Option<ClusterConfig> {
    ClusterConfig::decode(&reader.get(&config_key(cluster))?.value).ok()
}

/// Returns the trust domain of a cluster, as this store has it.
#[must_use]
pub fn trust(reader: &dyn Reader, cluster: &str) -> SpiffeTrust {
    config(reader, cluster).unwrap_or_default().into_spiffe()
}

/// Returns the trust domains of the peers that issue SVIDs.
#[must_use]
pub fn peers(reader: &dyn Reader, own: &str) -> BTreeMap<String, SpiffeTrust> {
    let configs = reader.list(CLUSTER_CONFIG_PREFIX.as_bytes());
    let peers = configs.iter().filter_map(|kv| {
        let Ok(RecordKey::ClusterConfig { cluster }) = RecordKey::parse(&kv.key) else {
            return None;
        };
        let trust = ClusterConfig::decode(&kv.value).ok()?.into_spiffe();
        (cluster != own && !trust.roots.is_empty()).then_some((cluster, trust))
    });
    peers.collect()
}

/// Returns the stored trust domain after [`advance`]. The plan holds only while no other replica changes the record.
pub fn advanced(draft: &mut Draft<'_>, cluster: &str, held: &Holdings, now_ms: i64) -> SpiffeTrust {
    draft.guard(config_key(cluster));
    let mut own = trust(draft, cluster);
    advance(&mut own, cluster, held, &peers(draft, cluster), now_ms);
    if !own.roots.is_empty() {
        let cutoff_ms = expiry_cutoff(draft, own.expiry_cutoff_unix_ms, held.x509_life_ms, now_ms);
        own.expiry_cutoff_unix_ms = Some(cutoff_ms);
    }
    own
}

/// Keeps the cutoff up to a quarter of a life ahead. Nodes renew at half time, so all SVIDs in use end after it.
fn expiry_cutoff(reader: &dyn Reader, stored_ms: Option<i64>, life_ms: i64, now_ms: i64) -> i64 {
    let extension_ms = (life_ms / EXTENSION_PART).max(EXTENSION_MIN_MS);
    let stays = |&cutoff_ms: &i64| {
        if cutoff_ms > now_ms {
            return (extension_ms..CUTOFF_LEAD_MAX_MS).contains(&(cutoff_ms - now_ms));
        }
        Downtime::read(reader, now_ms).uptime_ms_since(cutoff_ms) < CATCH_UP_MAX_MS.min(life_ms / 2)
    };
    stored_ms.filter(stays).unwrap_or(now_ms + 2 * extension_ms)
}

/// Applies [`advance`] to the cluster's record, if that exists yet.
pub fn plan(draft: &mut Draft<'_>, cluster: &str, held: &Holdings, now_ms: i64) {
    if let Some(mut config) = config(draft, cluster) {
        config.set_spiffe(advanced(draft, cluster, held, now_ms));
        draft.put(config_key(cluster), config.encode());
    }
}

/// Returns for each key when it was published, and whether it waits for peers.
fn times(trust: &SpiffeTrust) -> impl Iterator<Item = (i64, bool)> {
    fn of<K>(key: &Published<K>) -> (i64, bool) {
        (key.since_unix_ms, key.signs_from_unix_ms.is_none())
    }
    let roots = trust.roots.iter().map(of);
    roots.chain(trust.jwt_keys.iter().map(of))
}

/// Adds and extends the keys that a replica has, removes expired ones, and confirms the new keys of peers.
pub fn advance(
    own: &mut SpiffeTrust,
    cluster: &str,
    held: &Holdings,
    peers: &BTreeMap<String, SpiffeTrust>,
    now_ms: i64,
) {
    let later = times(own).map(|(since_ms, _)| since_ms.saturating_add(1));
    let step = Step {
        held,
        now_ms,
        since_ms: later.fold(now_ms, i64::max),
        is_confirmed: &|since_ms| {
            peers
                .values()
                .all(|peer| peer.has_confirmed(cluster, since_ms))
        },
    };
    step.apply(&mut own.roots, &held.roots);
    step.apply(&mut own.jwt_keys, &held.jwt_keys);
    let confirmations = peers.iter().filter_map(|(name, peer)| {
        let waiting = times(peer).filter_map(|(since_ms, waits)| waits.then_some(since_ms));
        Some((name.clone(), waiting.max()?))
    });
    own.confirms = confirmations.collect();
}

struct Step<'a> {
    held: &'a Holdings,
    now_ms: i64,
    /// For keys that this step adds.
    since_ms: i64,
    is_confirmed: &'a dyn Fn(i64) -> bool,
}

impl Step<'_> {
    fn apply<K: Clone + PartialEq>(&self, list: &mut Vec<Published<K>>, held: &[K]) {
        let (now_ms, life_ms) = (self.now_ms, self.held.life_ms);
        let extension_ms = (life_ms / EXTENSION_PART).max(EXTENSION_MIN_MS);
        let needed_ms = now_ms + life_ms + extension_ms;
        for entry in list.iter_mut() {
            if held.contains(&entry.key) && entry.until_unix_ms < needed_ms {
                entry.until_unix_ms = needed_ms + extension_ms;
            }
        }
        list.retain(|entry| entry.until_unix_ms > now_ms);
        for key in held {
            if list.len() < MAX_SPIFFE_ROOTS && find(list, key).is_none() {
                list.push(Published {
                    key: key.clone(),
                    since_unix_ms: self.since_ms,
                    signs_from_unix_ms: None,
                    until_unix_ms: needed_ms + extension_ms,
                });
            }
        }
        // If no key may sign, waiting protects no connection.
        let is_first = !list.iter().any(|entry| may_sign(entry, now_ms));
        for entry in list {
            let has_waited = now_ms.saturating_sub(entry.since_unix_ms) >= PEER_WAIT_MAX_MS;
            if is_first {
                entry.signs_from_unix_ms = Some(0);
            } else if has_waited || (self.is_confirmed)(entry.since_unix_ms) {
                entry
                    .signs_from_unix_ms
                    .get_or_insert(now_ms + self.held.publish_ms);
            }
        }
    }
}

fn find<'a, K: PartialEq>(list: &'a [Published<K>], key: &K) -> Option<&'a Published<K>> {
    list.iter().find(|entry| entry.key == *key)
}

fn may_sign<K>(entry: &Published<K>, now_ms: i64) -> bool {
    entry.signs_from_unix_ms.is_some_and(|ms| ms <= now_ms)
}

/// A CA or a JWT key, as one reading of the files has it.
#[derive(Debug)]
pub struct Signer<K, S> {
    /// Signs.
    pub secret: S,
    /// The first verifies its signatures. The others are only published.
    pub keys: Vec<K>,
    /// When its certificates expire.
    pub expires_ms: i64,
}

impl<K: PartialEq, S> Signer<K, S> {
    fn entry<'a>(&self, list: &'a [Published<K>]) -> Option<&'a Published<K>> {
        find(list, self.keys.first()?)
    }
}

/// Why a replica cannot sign.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoSigner {
    /// It has not read any usable files.
    #[error("the server has no usable key for SVIDs yet; see its log")]
    NoKey,
    /// Its key is not in the bundle.
    #[error("the bundle lacks this replica's key; see the server's log")]
    Unpublished,
    /// It has restarted with only the new key.
    #[error("the server's new key is still being published; it signs after spiffe.publish_seconds")]
    TooNew,
    /// Its CA has expired.
    #[error("the CA in spiffe.ca_cert has expired; replace it")]
    Expired,
}

impl NoSigner {
    /// A short stable name, for metrics.
    #[must_use]
    pub const fn reason(self) -> &'static str {
        match self {
            Self::NoKey => "no-key",
            Self::Unpublished | Self::TooNew => "unpublished-root",
            Self::Expired => "expired-root",
        }
    }
}

/// The signer of a replica's files, and the one that they had before.
#[derive(Debug)]
pub struct Signers<K, S> {
    newest: Option<Arc<Signer<K, S>>>,
    /// The last one that verifiers were known to trust. Only memory has it once the files are replaced.
    trusted: Option<Arc<Signer<K, S>>>,
}

impl<K, S> Default for Signers<K, S> {
    fn default() -> Self {
        Self {
            newest: None,
            trusted: None,
        }
    }
}

impl<K: Clone + PartialEq, S> Signers<K, S> {
    /// Takes a new reading of the files.
    pub fn replace(&mut self, signer: Signer<K, S>) {
        self.newest = Some(Arc::new(signer));
    }

    /// Returns the public keys that must stay in the bundle.
    #[must_use]
    pub fn keys(&self) -> Vec<K> {
        let newest = self.newest.iter().flat_map(|signer| &signer.keys);
        let trusted = self.trusted.iter().filter_map(|signer| signer.keys.first());
        newest.chain(trusted).cloned().collect()
    }

    /// Gives the former signer up once the newest may sign. Returns whether the newest still waits.
    pub fn settle(&mut self, list: &[Published<K>], now_ms: i64) -> bool {
        let entry = self.newest.as_ref().map(|newest| newest.entry(list));
        let waits = entry.is_some_and(|entry| !entry.is_some_and(|entry| may_sign(entry, now_ms)));
        if !waits {
            self.trusted.clone_from(&self.newest);
        }
        waits
    }

    /// Returns the signer for an SVID, and the longest life that the SVID may have.
    ///
    /// # Errors
    /// No SVID can be signed now.
    pub fn choose(
        &self,
        list: &[Published<K>],
        publish_ms: i64,
        now_ms: i64,
    ) -> Result<(Arc<Signer<K, S>>, i64), NoSigner> {
        let newest = self.newest.as_ref().ok_or(NoSigner::NoKey)?;
        let offer = |signer: &Arc<Signer<K, S>>| {
            let entry = signer.entry(list).ok_or(NoSigner::Unpublished)?;
            let life_ms = entry.until_unix_ms.min(signer.expires_ms) - now_ms;
            match life_ms {
                LIFE_MIN_MS.. => Ok((Arc::clone(signer), life_ms)),
                _ if signer.expires_ms < entry.until_unix_ms => Err(NoSigner::Expired),
                _ => Err(NoSigner::Unpublished),
            }
        };
        let entry = newest.entry(list);
        if entry.is_some_and(|entry| may_sign(entry, now_ms)) {
            return offer(newest);
        }
        let is_published = entry.map(|entry| now_ms - entry.since_unix_ms >= publish_ms);
        let former = self.trusted.as_ref().and_then(|signer| offer(signer).ok());
        let is_ending = |signer: &Signer<K, S>| signer.expires_ms - now_ms < EXPIRY_MARGIN_MS;
        match (former, is_published) {
            (Some((former, _)), Some(true)) if is_ending(&former) => offer(newest),
            (Some(former), _) => Ok(former),
            // Waiting for a peer would leave all new pods without an SVID.
            (None, Some(true)) => offer(newest),
            (None, Some(false)) => Err(NoSigner::TooNew),
            (None, None) => Err(NoSigner::Unpublished),
        }
    }
}

#[cfg(test)]
mod tests;
