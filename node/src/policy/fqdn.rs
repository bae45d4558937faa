//! FQDNs in policies: the addresses that the node's resolver learns for them, and the names that a pod may ask for.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use clustermesh_api::manifest::CiliumName;
use clustermesh_ebpf::abi::ConnectionKey;
use clustermesh_ebpf::{Error, Maps};
use clustermesh_node_core::dns::asked_name;
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::policy::{
    API_SERVER_NAME, Answered, DnsRules, FqdnAddress, FqdnCache, PolicyRecords, answered,
};
use clustermesh_process::clock;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::PolicyFeature;
use super::state::POLICY_NAMES_FILE;
use crate::base::state::{StateError, StateFiles};
use crate::kernel::host::HOST_DEVICE;

/// Interval at which expired addresses are removed.
const EXPIRE_EVERY: Duration = Duration::from_secs(60);
/// Time without a packet after which a connection counts as ended. Linux sends keepalives every two hours.
const QUIET_SECONDS_MAX: u32 = 7_500;

/// Names and addresses that are known.
#[derive(Default)]
pub(super) struct Names(Mutex<State>);

#[derive(Default)]
struct State {
    known: FqdnCache,
    /// Names that some policy allows.
    allowed: Vec<CiliumName>,
    /// Names that pods may ask for, by their identity. Identities without an entry may ask for everything.
    asked: HashMap<u32, Vec<CiliumName>>,
    /// Number that grows with each address that is added or removed.
    version: u64,
    /// Version that the kernel has.
    in_force: u64,
    /// The file lacks an address, or has one too many.
    is_unstored: bool,
    /// Addresses count for longer than the file says.
    has_new_times: bool,
    expired: Option<Instant>,
}

/// This node's pods, and what policies say of names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Askers {
    /// Addresses of pods that may ask for all names.
    pub unlimited: BTreeSet<IpAddr>,
    /// The others, with the names that each one may ask for.
    pub limited: BTreeMap<IpAddr, Vec<CiliumName>>,
    /// Names whose addresses some policy allows.
    pub allowed: Vec<CiliumName>,
    /// Identities of the pods whose queries to other servers are redirected.
    #[serde(default)]
    pub redirected: BTreeMap<IpAddr, u32>,
    /// The rules of these identities.
    #[serde(default)]
    pub rules: BTreeMap<u32, DnsRules>,
}

/// An answer that a resolver has passed on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heard {
    #[serde(flatten)]
    pub answer: Answered,
    /// See [`FqdnAddress::asker`].
    #[serde(default)]
    pub asker: u32,
}

/// Whether one of the patterns fits a name.
pub(crate) fn is_among(patterns: &[CiliumName], name: &str) -> bool {
    patterns.iter().any(|pattern| pattern.matches(name))
}

/// Whether a pod with these limits may send a query. The resolver answers unreadable ones with an error.
pub(crate) fn may_ask(limits: &[CiliumName], query: &[u8]) -> bool {
    asked_name(query).is_none_or(|name| is_among(limits, &name))
}

/// Seconds since 1970.
pub(crate) fn now_unix_seconds() -> u64 {
    clock::unix_ms() / 1_000
}

impl Names {
    /// Reads the names of an earlier run, and the address of the API server, which the kubelet passes to every pod.
    pub(super) fn open(files: &StateFiles) -> Result<Self, StateError> {
        let mut known: Vec<FqdnAddress> = files.read_or_default(POLICY_NAMES_FILE)?;
        known.retain(|known| *known.name != *API_SERVER_NAME);
        let variable = |name: &str| std::env::var(name).unwrap_or_default();
        let service = variable("KUBERNETES_PORT");
        let service = service.strip_prefix("tcp://").unwrap_or_default();
        let service = service.parse().map(|at: SocketAddr| at.ip());
        // The chart may have replaced the service's address with another one.
        let direct = variable("KUBERNETES_SERVICE_HOST").parse::<IpAddr>();
        let addresses = service.into_iter().chain(direct);
        known.extend(addresses.map(|address| FqdnAddress {
            name: API_SERVER_NAME.into(),
            address,
            until_unix_seconds: u64::MAX,
            is_latest: false,
            asker: 0,
        }));
        Ok(Self(Mutex::new(State {
            known: FqdnCache::new(known),
            ..State::default()
        })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`FqdnCache::set_host`].
    pub(super) fn set_host(&self, addresses: BTreeSet<IpAddr>) -> bool {
        let mut state = self.lock();
        let has_changed = state.known.set_host(addresses);
        state.version += u64::from(has_changed);
        has_changed
    }

    /// Returns whether the kernel's addresses are out of date.
    pub(super) fn are_due(&self) -> bool {
        let state = self.lock();
        state.version != state.in_force
    }

    /// Returns the names with which policies must be compiled, and their version.
    pub(super) fn known(&self) -> (Arc<FqdnCache>, u64) {
        let state = self.lock();
        (Arc::new(state.known.clone()), state.version)
    }

    /// Notes that the kernel has the addresses of this version.
    pub(super) fn are_in_force(&self, version: u64) {
        self.lock().in_force = version;
    }

    /// Takes over what policies say of names, for pods of the identities `own`. Those in audit mode (`audited`) need addresses, too.
    pub(super) fn update(
        &self,
        policies: &PolicyRecords,
        audited: &PolicyRecords,
        own: impl Iterator<Item = u32>,
    ) {
        let asked = own.filter_map(|identity| {
            let subject = policies.subjects.get(&identity)?;
            Some((identity, policies.asked_names(subject)?))
        });
        let asked = asked.collect();
        let mut allowed = policies.allowed_names();
        allowed.extend(audited.allowed_names());
        let mut state = self.lock();
        state.allowed = allowed;
        state.asked = asked;
    }
}

impl PolicyFeature {
    /// Learns addresses from an answer before the resolver passes it on. If it returns true, a round must first bring
    /// them into the kernel, because the pod connects at once.
    pub fn hear(&self, asker: u32, answer: &[u8]) -> bool {
        self.hear_of(|| answered(answer).map(|answer| Heard { answer, asker }))
    }

    /// As [`Self::hear`], for answers that are read only if some policy allows a name.
    pub fn hear_of<A: IntoIterator<Item = Heard>>(&self, answers: impl FnOnce() -> A) -> bool {
        let mut state = self.names.lock();
        if state.allowed.is_empty() {
            return false;
        }
        let mut is_any_allowed = false;
        for Heard { answer, asker } in answers() {
            // No DNS server decides who the entity `kube-apiserver` is.
            if !is_among(&state.allowed, &answer.name) || *answer.name == *API_SERVER_NAME {
                continue;
            }
            is_any_allowed = true;
            if state.known.learn_for(asker, &answer, now_unix_seconds()) {
                state.version += 1;
                state.is_unstored = true;
            }
            state.has_new_times = true;
        }
        is_any_allowed && state.version != state.in_force
    }

    /// Returns whether policies let a client of the resolver ask for a name.
    #[must_use]
    pub fn may_ask(&self, client: IpAddr, query: &[u8]) -> bool {
        let state = self.names.lock();
        if state.asked.is_empty() {
            return true;
        }
        let endpoints = self.node.pods.borrow();
        let pod = endpoints.iter().find(|pod| pod.addresses.contains(&client));
        let limits = pod.and_then(|pod| state.asked.get(&pod.identity));
        limits.is_none_or(|limits| may_ask(limits, query))
    }

    /// Returns this node's pods with the names that they may ask for.
    #[must_use]
    pub fn askers(&self) -> Askers {
        let rules = BTreeMap::clone(&self.dns_rules());
        let state = self.names.lock();
        let mut askers = Askers {
            rules,
            allowed: state.allowed.clone(),
            ..Askers::default()
        };
        let endpoints = self.node.pods.borrow();
        for pod in endpoints
            .iter()
            .filter(|pod| pod.host_interface != HOST_DEVICE)
        {
            let addresses = pod.addresses.iter().copied();
            if askers.rules.contains_key(&pod.identity) {
                let identities = addresses.clone().map(|at| (at, pod.identity));
                askers.redirected.extend(identities);
            }
            match state.asked.get(&pod.identity) {
                Some(names) => askers
                    .limited
                    .extend(addresses.map(|at| (at, names.clone()))),
                None => askers.unlimited.extend(addresses),
            }
        }
        askers
    }

    /// Stores new addresses, and removes those that no longer count. If it returns true, a round must remove them from
    /// the kernel.
    pub fn expire_names(&self, may_forget: bool) -> bool {
        let mut state = self.names.lock();
        let is_due = state.expired.is_none_or(|at| at.elapsed() >= EXPIRE_EVERY);
        if is_due {
            state.expired = Some(Instant::now());
        }
        drop(state);
        self.store_names(is_due);
        is_due && may_forget && self.forget_names()
    }

    /// Stores new addresses at once, and new times only if `is_due`. Disks may be slow: no query waits for this one.
    fn store_names(&self, is_due: bool) {
        let known: Vec<FqdnAddress> = {
            let mut state = self.names.lock();
            let is_needed = state.is_unstored || is_due && state.has_new_times;
            if !is_needed {
                return;
            }
            state.is_unstored = false;
            state.has_new_times = false;
            state.known.addresses().collect()
        };
        if let Err(error) = self.node.files.write(POLICY_NAMES_FILE, &known) {
            warn!(
                %error,
                "cannot store the addresses of DNS names in policies; after a restart, new ones are blocked until \
                 pods look the names up again; retrying"
            );
            // It is tried again when it is due.
            self.names.lock().has_new_times = true;
        }
    }

    /// True if an address no longer counts.
    fn forget_names(&self) -> bool {
        if !self.names.lock().known.has_old(now_unix_seconds()) {
            return false;
        }
        // There may be many connections: no query waits for them.
        let used = match used(&self.node.maps) {
            Ok(used) => used,
            Err(error) => {
                warn!(%error, "cannot list open connections; outdated addresses of DNS names stay allowed");
                return false;
            }
        };
        let mut state = self.names.lock();
        let has_forgotten = state
            .known
            .forget(now_unix_seconds(), |address| used.contains(&address));
        state.has_new_times = true;
        if has_forgotten {
            state.version += 1;
            state.is_unstored = true;
        }
        has_forgotten
    }
}

/// Returns the addresses to which pods have connections.
fn used(maps: &Maps) -> Result<HashSet<IpAddr>, Error> {
    let connections = maps.connections_where(ConnectionKey::is_pods)?;
    let seen = connections.values().map(|value| value.seen_seconds);
    let latest = seen.max().unwrap_or(0);
    let live = connections
        .iter()
        .filter(|(_, value)| latest.saturating_sub(value.seen_seconds) <= QUIET_SECONDS_MAX);
    Ok(live.map(|(key, _)| ip(&key.destination)).collect())
}
