//! The SVIDs of this node's workloads: when each is requested, and what the Workload API answers.
//!
//! Every workload gets an SVID before it asks. So a server outage affects no running workload until its SVID expires,
//! and no caller can cause a certificate. Times are wall-clock milliseconds, because the cache outlives the process.

pub mod authority;
pub mod jwt;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clustermesh_api::records::{SpiffeTrust, TrustDomains};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Pause after a first failure. It doubles with each further one.
const RETRY_FIRST_MS: u64 = 250;
/// Longest pause after a failure that may end by itself.
const RETRY_MAX_MS: u64 = 5_000;
/// Longest pause after a denial, which only an operator can end.
const RETRY_DENIED_MAX_MS: u64 = 30_000;

/// Certificates or a key. Files hold it as base64, and logs never show it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Der(pub Arc<[u8]>);

impl fmt::Debug for Der {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Serialize for Der {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Der {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?);
        Ok(Self(bytes.map_err(de::Error::custom)?.into()))
    }
}

/// Concatenated roots by cluster in the model, and by trust domain in the [`Cache`].
pub type Bundles = BTreeMap<String, Der>;

/// Likewise [`SpiffeTrust::expiry_cutoff_unix_ms`], in seconds.
pub type Cutoffs = BTreeMap<String, u64>;

/// Files each cluster's entry under its trust domain.
#[must_use]
pub fn by_domain<T: Clone>(
    entries: &BTreeMap<String, T>,
    domains: &TrustDomains,
) -> BTreeMap<String, T> {
    entries
        .iter()
        .map(|(cluster, entry)| (domains.of(cluster).to_owned(), entry.clone()))
        .collect()
}

/// The public keys of one trust domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roots {
    /// Concatenated roots.
    pub x509: Der,
    /// A JWKS document, if the domain issues JWT SVIDs.
    pub jwt: Option<Der>,
    /// As that cluster has configured them.
    pub domains: TrustDomains,
    /// See [`Cutoffs`].
    pub cutoff_seconds: Option<u64>,
}

impl Roots {
    /// Takes the keys of a cluster's record.
    #[must_use]
    pub fn of(trust: &SpiffeTrust) -> Self {
        let keys: Vec<_> = trust.jwt_keys.iter().map(|jwt| &jwt.key).collect();
        let document = || serde_json::json!({ "keys": keys }).to_string().into_bytes();
        Self {
            domains: trust.domains.clone(),
            cutoff_seconds: trust
                .expiry_cutoff_unix_ms
                .and_then(|ms| u64::try_from(ms / 1_000).ok()),
            x509: Der(trust.roots.iter().flat_map(|root| root.key.der()).collect()),
            jwt: (!keys.is_empty()).then(|| Der(document().into())),
        }
    }
}

/// One pod, or the VM itself. A later pod with the same name, address or namespace path is another holder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The host's end of its veth pair; 0 for the VM.
    pub ifindex: u32,
    /// The runtime's name for its sandbox.
    pub container_id: String,
    /// Namespace of its Workload.
    pub namespace: String,
    /// Name of its Workload.
    pub name: String,
    /// Empty if the runtime has named none.
    pub pod_uid: String,
}

/// An X.509 SVID with its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Svid {
    /// The SPIFFE ID.
    pub id: String,
    /// The leaf certificate, then any intermediate CAs.
    pub certificate: Der,
    /// PKCS #8.
    pub key: Der,
    /// When it expires, by this node's clock.
    pub expires_ms: u64,
}

/// Why a holder has no SVID.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Missing {
    /// The holder is no endpoint of this node.
    #[error("the caller is no longer a pod of this node")]
    Gone,
    /// No request has ended yet, or the last SVID has expired.
    #[error("there is no valid SVID, and the agent is waiting for the server")]
    Waiting,
    /// The last request failed, and the next may succeed.
    #[error("{0}")]
    Failed(String),
    /// The server refuses to sign for this holder.
    #[error("{0}")]
    Denied(String),
}

/// A request that is due.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Due {
    /// The workload that needs an SVID.
    pub holder: Holder,
    generation: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Entry {
    holder: Holder,
    /// The security identity includes the service account, so its change may mean another SPIFFE ID.
    identity: u32,
    svid: Option<Svid>,
    /// The last SVID, from its expiry until the server answers. No application gets it.
    expired: Option<Svid>,
    /// No request is due from the first time until the second. A clock that is set back ends the wait.
    rests_ms: (u64, u64),
    /// Counts invalidations, so that an answer in flight does not hide one.
    #[serde(skip)]
    generation: u64,
    #[serde(skip)]
    failures: u32,
    #[serde(skip)]
    fault: Option<Missing>,
}

impl Entry {
    fn invalidate(&mut self) {
        self.generation += 1;
        self.rests_ms = (0, 0);
    }

    fn svid(&self) -> Result<&Svid, Missing> {
        let missing = || self.fault.clone().unwrap_or(Missing::Waiting);
        self.svid.as_ref().ok_or_else(missing)
    }

    fn due_ms(&self, now_ms: u64) -> u64 {
        let (from, until) = self.rests_ms;
        if now_ms < from { 0 } else { until }
    }
}

/// The bundles, and an entry for each holder.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Cache {
    #[serde(rename = "domain")]
    cluster: String,
    #[serde(default)]
    domains: TrustDomains,
    bundles: Bundles,
    #[serde(default)]
    jwt_bundles: Bundles,
    #[serde(default)]
    cutoffs: Cutoffs,
    entries: BTreeMap<u32, Entry>,
    #[serde(skip)]
    version: u64,
}

impl Cache {
    /// Continues with the cache of an earlier run, unless the cluster had another name then.
    #[must_use]
    pub fn restore(cluster: &str, stored: Self) -> Self {
        if stored.cluster == cluster {
            return stored;
        }
        Self {
            cluster: cluster.to_owned(),
            ..Self::default()
        }
    }

    /// Returns the own trust domain.
    #[must_use]
    pub fn domain(&self) -> &str {
        self.domains.of(&self.cluster)
    }

    /// Takes the trust domains, before the bundles that are filed under them. Returns whether anything changed.
    pub fn set_domains(&mut self, domains: TrustDomains) -> bool {
        let is_new = std::mem::replace(&mut self.domains, domains) != self.domains;
        self.note(is_new)
    }

    /// Takes the published cutoffs. Returns whether anything changed.
    pub fn set_cutoffs(&mut self, cutoffs: Cutoffs) -> bool {
        let is_new = std::mem::replace(&mut self.cutoffs, cutoffs) != self.cutoffs;
        self.note(is_new)
    }

    /// Returns the cutoff of a trust domain.
    #[must_use]
    pub fn cutoff_seconds(&self, domain: &str) -> Option<u64> {
        self.cutoffs.get(domain).copied()
    }

    /// Returns the ID in the SVIDs of a workload that policies know as `spiffe://CLUSTER/PATH`.
    #[must_use]
    pub fn issued_id(&self, id: &str) -> String {
        match id
            .strip_prefix("spiffe://")
            .and_then(|rest| rest.split_once('/'))
        {
            Some((cluster, path)) => format!("spiffe://{}/{path}", self.domains.of(cluster)),
            None => id.to_owned(),
        }
    }

    /// Returns the bundles. There are none while the own cluster publishes none.
    #[must_use]
    pub fn bundles(&self) -> &Bundles {
        &self.bundles
    }

    /// Returns whether the cluster issues SVIDs.
    #[must_use]
    pub fn is_on(&self) -> bool {
        !self.bundles.is_empty()
    }

    /// Returns a number that grows with each change that is worth storing.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Takes the published bundles. The loss of an own root renews all SVIDs. Returns whether anything changed.
    pub fn set_bundles(&mut self, mut bundles: Bundles) -> bool {
        let own = bundles.get(self.domain());
        // A new root is appended. It does not sign yet, and peers may lack it.
        let both = own.zip(self.bundles.get(self.domain()));
        if !both.is_some_and(|(own, before)| own.0.starts_with(&before.0)) {
            self.entries.values_mut().for_each(Entry::invalidate);
        }
        if own.is_none() {
            bundles.clear();
            self.entries.clear();
        }
        let is_new = std::mem::replace(&mut self.bundles, bundles) != self.bundles;
        self.note(is_new)
    }

    /// Takes the node's holders with their security identities, and forgets the keys of all others. Returns whether
    /// anything changed.
    pub fn set_holders(&mut self, holders: impl IntoIterator<Item = (Holder, u32)>) -> bool {
        if !self.is_on() {
            return false;
        }
        let mut before = std::mem::take(&mut self.entries);
        let mut is_new = false;
        for (holder, identity) in holders {
            let known = before.remove(&holder.ifindex);
            let known = known.filter(|entry| entry.holder == holder);
            is_new |= known
                .as_ref()
                .is_none_or(|entry| entry.identity != identity);
            let mut entry = known.unwrap_or_else(|| Entry {
                holder,
                identity,
                ..Entry::default()
            });
            if std::mem::replace(&mut entry.identity, identity) != identity {
                entry.invalidate();
            }
            self.entries.insert(entry.holder.ifindex, entry);
        }
        self.note(is_new || !before.is_empty())
    }

    /// Withdraws expired SVIDs from applications. Returns whether there were any.
    pub fn expire(&mut self, now_ms: u64) -> bool {
        let mut any = false;
        for entry in self.entries.values_mut() {
            if let Some(svid) = entry.svid.take_if(|svid| svid.expires_ms <= now_ms) {
                (entry.expired, any) = (Some(svid), true);
            }
        }
        self.note(any)
    }

    fn note(&mut self, is_new: bool) -> bool {
        self.version += u64::from(is_new);
        is_new
    }

    /// Returns the most urgent request that is due. Holders without an SVID come first.
    #[must_use]
    pub fn due(&self, now_ms: u64) -> Option<Due> {
        let due = self
            .entries
            .values()
            .filter(|entry| entry.due_ms(now_ms) <= now_ms);
        let first = due.min_by_key(|entry| (entry.svid.is_some(), entry.due_ms(now_ms)))?;
        Some(Due {
            holder: first.holder.clone(),
            generation: first.generation,
        })
    }

    /// Returns the next time after `now_ms` at which a request is due or an SVID expires.
    #[must_use]
    pub fn next_ms(&self, now_ms: u64) -> Option<u64> {
        let times = self.entries.values().flat_map(|entry| {
            let expiry = entry.svid.as_ref().map(|svid| svid.expires_ms);
            expiry.into_iter().chain([entry.due_ms(now_ms)])
        });
        times.filter(|time| *time > now_ms).min()
    }

    /// Takes the outcome of a request. Only a denial removes an SVID before it expires.
    pub fn answered(&mut self, due: &Due, outcome: Result<Svid, Missing>, now_ms: u64) {
        let entry = self.entries.get_mut(&due.holder.ifindex);
        let Some(entry) = entry.filter(|entry| entry.holder == due.holder) else {
            return;
        };
        let (pause_ms, is_new) = match outcome {
            Ok(svid) => {
                let half_ms = svid.expires_ms.saturating_sub(now_ms) / 2;
                (entry.svid, entry.fault, entry.failures) = (Some(svid), None, 0);
                entry.expired = None;
                (half_ms.max(RETRY_FIRST_MS), true)
            }
            Err(fault) => {
                let is_denied = matches!(fault, Missing::Denied(_));
                let max_ms = if is_denied {
                    RETRY_DENIED_MAX_MS
                } else {
                    RETRY_MAX_MS
                };
                let pause_ms = (RETRY_FIRST_MS << entry.failures.min(16)).min(max_ms);
                (entry.fault, entry.failures) = (Some(fault), entry.failures.saturating_add(1));
                let withdrawn = [&mut entry.svid, &mut entry.expired]
                    .map(|svid| svid.take_if(|_| is_denied).is_some());
                (pause_ms, withdrawn.contains(&true))
            }
        };
        if entry.generation == due.generation {
            entry.rests_ms = (now_ms, now_ms.saturating_add(pause_ms));
        }
        self.note(is_new);
    }

    /// Returns the SVID of a holder.
    ///
    /// # Errors
    /// It has none.
    pub fn svid(&self, holder: &Holder) -> Result<&Svid, Missing> {
        let entry = self.entries.get(&holder.ifindex);
        let entry = entry.filter(|entry| entry.holder == *holder);
        entry.ok_or(Missing::Gone)?.svid()
    }

    /// Returns the SVID for a holder's mTLS tunnels. It may have expired, which the other proxy judges by its cutoff.
    #[must_use]
    pub fn svid_for_tunnels(&self, holder: &Holder) -> Option<&Svid> {
        let entry = self.entries.get(&holder.ifindex);
        let entry = entry.filter(|entry| entry.holder == *holder)?;
        entry.svid.as_ref().or(entry.expired.as_ref())
    }

    /// Returns whether the last request for this holder failed in the same way.
    #[must_use]
    pub fn has_fault(&self, holder: &Holder, fault: &Missing) -> bool {
        let entry = self.entries.get(&holder.ifindex);
        entry.is_some_and(|entry| entry.fault.as_ref() == Some(fault))
    }

    /// Returns all holders with their SVIDs.
    pub fn all(&self) -> impl Iterator<Item = (&Holder, Result<&Svid, Missing>)> {
        self.entries
            .values()
            .map(|entry| (&entry.holder, entry.svid()))
    }
}

#[cfg(test)]
mod tests;
