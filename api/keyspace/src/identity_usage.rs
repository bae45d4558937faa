//! Reference counts of this cluster's identities, kept up to date change by change.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash, Hasher};

use clustermesh_api::keys::WORKLOADS_PREFIX;
use clustermesh_api::manifest::WorkloadStatus;
use clustermesh_api::records::{Identity, IpIdentityPair, SERVICE_ACCOUNT_LABEL};
use serde::{Deserialize, Serialize};

use crate::keys::{OWN_ADDRESSES_PREFIX, OWN_IDENTITIES_PREFIX};

/// Below it, each freed number has a [`Quarantine`].
pub const QUARANTINE_PREFIX: &str = "clustermesh.io/alloc/identities/";
/// A label with so many values in one series differs from run to run. As many of the youngest numbers are never reused early.
const RUNS_MIN: usize = 256;
/// The records that count.
pub const PREFIXES: [&str; 4] = [
    WORKLOADS_PREFIX,
    OWN_ADDRESSES_PREFIX,
    OWN_IDENTITIES_PREFIX,
    QUARANTINE_PREFIX,
];

/// A freed number. Its label set may have it back until the quarantine ends.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Quarantine {
    /// When its quarantine began.
    pub freed_at_unix_ms: i64,
    /// The label set that had it.
    pub labels: String,
}

/// Label sets with one namespace, one service account and the same keys, such as those of the runs of a Job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Series {
    namespace: String,
    shape: u64,
}

impl Series {
    fn of(labels: &Identity) -> Self {
        let mut shape = DefaultHasher::new();
        labels.k8s_label(SERVICE_ACCOUNT_LABEL).hash(&mut shape);
        for label in labels.labels() {
            label.key.hash(&mut shape);
        }
        Self {
            namespace: labels.namespace().unwrap_or_default().to_owned(),
            shape: shape.finish(),
        }
    }

    fn decode(labels: &[u8]) -> Self {
        Identity::decode(labels).map_or_else(|_| Self::default(), |labels| Self::of(&labels))
    }
}

/// Hashes of the values of a label set, in the order of its keys.
fn values(labels: &Identity) -> Vec<u64> {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    labels
        .labels()
        .map(|label| hasher.hash_one(label.value))
        .collect()
}

/// The quarantined label sets of one series.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Runs {
    /// Their [`values`], by time of release and number.
    freed: BTreeMap<(i64, u32), Vec<u64>>,
    /// For each key, how often each value occurs.
    counts: Vec<HashMap<u64, usize>>,
}

/// Quarantined numbers after the time of their release, oldest first.
type Queue = BTreeSet<(i64, u32)>;

/// The identities that are used, unused and in quarantine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdentityUsage {
    /// The identity of each Workload and address, by its key.
    users: HashMap<Box<[u8]>, u32>,
    references: HashMap<u32, usize>,
    /// The namespace of each identity that has a record.
    stored: HashMap<u32, String>,
    unused: BTreeSet<u32>,
    quarantined: HashMap<u32, (i64, Series)>,
    by_age: Queue,
    by_series: HashMap<Series, Runs>,
    /// Stored and quarantined numbers of each namespace.
    held: HashMap<String, usize>,
}

/// The identity that a Workload or an address record names.
pub fn used_by(key: &[u8], value: &[u8]) -> Option<u32> {
    #[derive(Deserialize)]
    struct Workload {
        status: WorkloadStatus,
    }
    if key.starts_with(WORKLOADS_PREFIX.as_bytes()) {
        let workload: Workload = serde_json::from_slice(value).ok()?;
        Some(workload.status.identity)
    } else {
        Some(IpIdentityPair::decode(value).ok()?.id)
    }
}

fn count_down<K: Hash + Eq>(counts: &mut HashMap<K, usize>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => {
            counts.remove(key);
        }
    }
}

impl IdentityUsage {
    /// Takes one change of the store; `None` means deleted. Other keys are ignored.
    pub fn apply(&mut self, key: &[u8], value: Option<&[u8]>) {
        let below = |prefix: &str| str::from_utf8(key.strip_prefix(prefix.as_bytes())?).ok();
        let number = |prefix: &str| below(prefix)?.parse::<u32>().ok();
        if below(WORKLOADS_PREFIX).is_some() || below(OWN_ADDRESSES_PREFIX).is_some() {
            self.set_user(key, value.and_then(|value| used_by(key, value)));
        } else if let Some(id) = number(OWN_IDENTITIES_PREFIX) {
            self.set_stored(id, value.map(|labels| Series::decode(labels).namespace));
        } else if let Some(id) = number(QUARANTINE_PREFIX) {
            self.set_quarantined(id, value.and_then(|json| serde_json::from_slice(json).ok()));
        }
    }

    fn set_user(&mut self, key: &[u8], id: Option<u32>) {
        if let Some(old) = self.users.remove(key) {
            count_down(&mut self.references, &old);
            self.check_unused(old);
        }
        if let Some(id) = id {
            self.users.insert(key.into(), id);
            *self.references.entry(id).or_default() += 1;
            self.check_unused(id);
        }
    }

    fn set_stored(&mut self, id: u32, namespace: Option<String>) {
        if let Some(old) = self.stored.remove(&id) {
            count_down(&mut self.held, &old);
        }
        if let Some(namespace) = namespace {
            *self.held.entry(namespace.clone()).or_default() += 1;
            self.stored.insert(id, namespace);
        }
        self.check_unused(id);
    }

    fn check_unused(&mut self, id: u32) {
        if self.stored.contains_key(&id) && !self.references.contains_key(&id) {
            self.unused.insert(id);
        } else {
            self.unused.remove(&id);
        }
    }

    fn set_quarantined(&mut self, id: u32, record: Option<Quarantine>) {
        if let Some((freed, series)) = self.quarantined.remove(&id) {
            count_down(&mut self.held, &series.namespace);
            self.by_age.remove(&(freed, id));
            if let Some(runs) = self.by_series.get_mut(&series) {
                let old = runs.freed.remove(&(freed, id)).unwrap_or_default();
                for (counts, value) in runs.counts.iter_mut().zip(&old) {
                    count_down(counts, value);
                }
                if runs.freed.is_empty() {
                    self.by_series.remove(&series);
                }
            }
        }
        if let Some(record) = record {
            let (freed, labels) = (
                record.freed_at_unix_ms,
                Identity::decode(record.labels.as_bytes()),
            );
            let (series, new) = labels
                .map(|of| (Series::of(&of), values(&of)))
                .unwrap_or_default();
            *self.held.entry(series.namespace.clone()).or_default() += 1;
            self.by_age.insert((freed, id));
            let runs = self.by_series.entry(series.clone()).or_default();
            runs.counts.resize_with(new.len(), HashMap::new);
            for (counts, value) in runs.counts.iter_mut().zip(&new) {
                *counts.entry(*value).or_default() += 1;
            }
            runs.freed.insert((freed, id), new);
            self.quarantined.insert(id, (freed, series));
        }
    }

    /// Numbers that have a record.
    #[must_use]
    pub fn allocated(&self) -> usize {
        self.stored.len()
    }

    /// Numbers in quarantine.
    #[must_use]
    pub fn quarantined(&self) -> usize {
        self.quarantined.len()
    }

    /// The namespace with the most allocated and quarantined numbers, and their count.
    #[must_use]
    pub fn largest_namespace(&self) -> Option<(String, usize)> {
        let (count, name) = self.held.iter().map(|(name, count)| (*count, name)).max()?;
        Some((name.clone(), count))
    }

    /// Whether more than half of the cluster's `capacity` is taken.
    #[must_use]
    pub fn is_scarce(&self, capacity: u32) -> bool {
        self.allocated() + self.quarantined() > capacity as usize / 2
    }

    /// The keys of the Workloads with this identity.
    pub fn workloads_of(&self, id: u32) -> BTreeSet<&[u8]> {
        let users = self.users.iter().filter(|(_, used)| **used == id);
        let keys = users.map(|(key, _)| &**key);
        keys.filter(|key| key.starts_with(WORKLOADS_PREFIX.as_bytes()))
            .collect()
    }

    /// The number of identities in a namespace.
    pub fn held_by(&self, namespace: &str) -> usize {
        self.held.get(namespace).copied().unwrap_or(0)
    }

    /// The identities that nothing names.
    pub const fn unused(&self) -> &BTreeSet<u32> {
        &self.unused
    }

    /// The quarantined numbers, oldest first.
    pub const fn by_age(&self) -> &Queue {
        &self.by_age
    }

    /// The oldest quarantined number that `is_usable` and was an earlier run of these labels: it differed only in labels that
    /// differ from run to run. The first `taken` numbers of the series are passed over.
    pub fn earlier_run(
        &self,
        labels: &Identity,
        taken: usize,
        is_usable: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        let (runs, new) = (self.by_series.get(&Series::of(labels))?, values(labels));
        let is_alike = |old: &[u64]| {
            let mut all = old.iter().zip(&new).zip(&runs.counts);
            all.all(|((old, new), counts)| old == new || counts.len() >= RUNS_MIN)
        };
        let old = runs
            .freed
            .iter()
            .take(runs.freed.len().saturating_sub(RUNS_MIN));
        let alike = old.skip(taken).filter(|(_, old)| is_alike(old));
        alike.map(|((_, id), _)| *id).find(|id| is_usable(*id))
    }
}
