//! FQDNs in policies: the addresses that the node's resolver learns for them, and the names that a pod may ask for.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use clustermesh_api::manifest::CiliumName;
use clustermesh_conditions::catalogue::features::POLICY_ADDRESSES_LEFT_OUT;
use clustermesh_ebpf::abi::{
    CONNECTION_ASKED, CONNECTION_ENDED, CONNECTION_FROM_POD, ConnectionKey, ConnectionValue,
    connection_idle_seconds,
};
use clustermesh_node_core::dns::{PROBE_NAME, asked_name};
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::policy::{
    API_SERVER_NAME, Answered, DnsRules, FqdnAddress, FqdnCache, PolicyRecords, Usage, answered,
};
use clustermesh_process::clock;
use clustermesh_process::step::{Purpose, Step};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::PolicyFeature;
use super::state::{OTHER_NAMES_FILE, POLICY_NAMES_FILE};
use crate::base::state::{StateError, StateFiles};
use crate::kernel::host::HOST_DEVICE;
use crate::nat64::Nat64;

static LISTING: Step = Step::new(
    Purpose::Task,
    "cannot list open connections, so outdated addresses of DNS names stay allowed",
);

static CAPACITY: Step = Step::new(Purpose::Limit, "the cache of toFQDNs addresses is full");

/// Interval at which expired addresses are removed.
const EXPIRE_EVERY: Duration = Duration::from_secs(60);
/// A connection that has ended keeps its address allowed for so long after its last packet.
const RECENT_SECONDS: u32 = 7_500;
/// Addresses that are kept of the names that policies allow.
const KNOWN_MAX: usize = 16_384;
/// Addresses that are kept of all other names.
const OTHERS_MAX: usize = 4_096;
/// New addresses after which the connections are listed again, so that no address in use gives way to newer ones.
const REVIEW_AFTER: usize = 256;
/// After so many, answers wait for that listing.
const REVIEW_FIRST_AFTER: usize = 1_024;

/// Names and addresses that are known.
#[derive(Default)]
pub(super) struct Names(Mutex<State>);

#[derive(Default)]
struct State {
    known: FqdnCache,
    /// Answers about names that no policy allows. Pods still use them when a policy begins to.
    others: FqdnCache,
    /// When a new policy last took addresses from `others`.
    adopted: Option<Instant>,
    /// Addresses that were added to `known` since the connections were listed.
    unreviewed: usize,
    /// Valid addresses were evicted in this interval.
    has_evicted: bool,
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
    asked_name(query).is_none_or(|name| name == PROBE_NAME || is_among(limits, &name))
}

/// Seconds since 1970.
pub(crate) fn now_unix_seconds() -> u64 {
    clock::unix_ms() / 1_000
}

impl Names {
    /// Reads the names of an earlier run, and the address of the API server, which the kubelet passes to every pod.
    pub(super) fn open(files: &StateFiles) -> Result<Self, StateError> {
        let mut known: Vec<FqdnAddress> = files.read_rules(POLICY_NAMES_FILE)?;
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
            heard_unix_seconds: 0,
            valid_until_unix_seconds: 0,
            is_open: false,
        }));
        // No policy in force depends on this file.
        let others: Vec<FqdnAddress> = files.read_or_default(OTHER_NAMES_FILE).unwrap_or_default();
        Ok(Self(Mutex::new(State {
            known: FqdnCache::new(known),
            others: FqdnCache::new(others),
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

    pub(super) fn version(&self) -> u64 {
        self.lock().version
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

    /// Takes over the names that pods of the identities `own` may ask for.
    pub(super) fn update(&self, policies: &PolicyRecords, own: impl Iterator<Item = u32>) {
        let asked = own.filter_map(|identity| {
            let subject = policies.subjects.get(&identity)?;
            Some((identity, policies.asked_names(subject)?))
        });
        let asked = asked.collect();
        self.lock().asked = asked;
    }
}

impl PolicyFeature {
    /// Limits the names of pods by the DNS rules of the last run, until the policies are compiled.
    pub(super) fn limit_names_by_dns_rules(&self) {
        let (rules, pods) = (self.dns_rules(), self.node.pods.borrow().clone());
        // A machine that is itself a workload must reach its server first.
        let pods = pods.iter().filter(|pod| pod.host_interface != HOST_DEVICE);
        let asked =
            pods.filter_map(|pod| Some((pod.identity, rules.get(&pod.identity)?.asked_names()?)));
        self.names.lock().asked = asked.collect();
    }

    /// Takes over the names that policies allow, with the addresses that pods already have for them. Policies in audit mode need
    /// addresses, too.
    pub(super) fn allow_names(&self, policies: &PolicyRecords, audited: &PolicyRecords) {
        let allowed = policies.allowed_names().into_iter();
        let allowed: HashSet<CiliumName> = allowed.chain(audited.allowed_names()).collect();
        let mut state = self.names.lock();
        if allowed.len() == state.allowed.len()
            && state.allowed.iter().all(|of| allowed.contains(of))
        {
            return;
        }
        let allowed = Vec::from_iter(allowed);
        let mut taken = state.others.take_names(&allowed);
        state.allowed = allowed;
        if taken.addresses().next().is_some() {
            state.adopted = Some(Instant::now());
        }
        drop(state);
        if taken.has_old(now_unix_seconds()) {
            let usage = self.usage().unwrap_or_default();
            taken.review(now_unix_seconds(), |ip| {
                usage.get(&ip).copied().unwrap_or_default()
            });
        }
        let mut state = self.names.lock();
        if state.known.merge(taken) {
            state.unreviewed += REVIEW_AFTER;
            self.note_new_addresses(&mut state);
        }
    }

    /// Learns addresses from an answer before the resolver passes it on. If it returns a version, the resolver must first call
    /// [`Self::put_in_force`], because the pod connects at once.
    pub fn hear(&self, asker: u32, answer: &[u8]) -> Option<u64> {
        self.hear_of(answered(answer).map(|answer| Heard { answer, asker }))
    }

    /// As [`Self::hear`], for several answers.
    pub fn hear_of(&self, answers: impl IntoIterator<Item = Heard>) -> Option<u64> {
        let (mut state, now) = (self.names.lock(), now_unix_seconds());
        let mut is_any_allowed = false;
        let prefix = Nat64::prefix(&self.node.config);
        for Heard { mut answer, asker } in answers {
            if let Some(prefix) = prefix {
                // Policies see the IPv4 address behind an answer of DNS64.
                for address in &mut answer.addresses {
                    *address = prefix.real(*address);
                }
            }
            // No DNS server decides who the entity `kube-apiserver` is.
            if *answer.name == *API_SERVER_NAME {
                continue;
            }
            if !is_among(&state.allowed, &answer.name) {
                if state.others.learn_for(asker, &answer, now) != 0 {
                    state.others.trim(OTHERS_MAX, now);
                }
                continue;
            }
            is_any_allowed = true;
            state.has_new_times = true;
            let added = state.known.learn_for(asker, &answer, now);
            if added != 0 {
                state.unreviewed += added;
                self.note_new_addresses(&mut state);
            }
        }
        (is_any_allowed && state.version != state.in_force).then_some(state.version)
    }

    fn note_new_addresses(&self, state: &mut State) {
        state.version += 1;
        state.is_unstored = true;
        let evicted = state.known.trim(KNOWN_MAX, now_unix_seconds());
        self.metrics.fqdn_addresses_evicted.inc_by(evicted as u64);
        if evicted != 0 {
            state.has_evicted = true;
            CAPACITY.fail("the oldest are blocked until pods look their names up again; allow such destinations by toCIDR");
        }
    }

    /// Waits until the kernel has that version of the addresses.
    pub async fn put_in_force(&self, version: u64) {
        let (is_due, is_unreviewed) = {
            let state = self.names.lock();
            (
                state.in_force < version,
                state.unreviewed >= REVIEW_FIRST_AFTER,
            )
        };
        if is_due {
            if is_unreviewed {
                tokio::task::block_in_place(|| self.review_names());
            }
            self.catch_up().await;
        }
    }

    pub(super) fn report_left_out(&self, count: usize) {
        let gauge = &self.metrics.fqdn_addresses_left_out;
        gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        let cause = "toFQDNs has more addresses than fit into the eBPF maps; the oldest without a connection are blocked \
                     until pods look their names up again";
        self.findings.set(
            &POLICY_ADDRESSES_LEFT_OUT,
            (count != 0).then(|| cause.to_owned()),
        );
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
    pub fn expire_names(&self) -> bool {
        let mut state = self.names.lock();
        let is_due = state.expired.is_none_or(|at| at.elapsed() >= EXPIRE_EVERY);
        if is_due {
            state.expired = Some(Instant::now());
            if !std::mem::take(&mut state.has_evicted) {
                CAPACITY.clear();
            }
        }
        let needs_review =
            state.unreviewed >= REVIEW_AFTER || is_due && state.known.has_old(now_unix_seconds());
        drop(state);
        self.store_names(is_due);
        needs_review && self.review_names()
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
        self.node.files.write_behind(POLICY_NAMES_FILE, known);
    }

    /// Stores the addresses of names that no policy allows, for the next run.
    pub fn store_other_names(&self) {
        let others: Vec<FqdnAddress> = self.names.lock().others.addresses().collect();
        if !others.is_empty()
            && let Err(error) = self.node.files.write(OTHER_NAMES_FILE, &others)
        {
            warn!(%error, "cannot store recent DNS answers; a new toFQDNs rule allows only addresses of later lookups");
        }
    }

    /// See [`FqdnCache::review`].
    fn review_names(&self) -> bool {
        self.names.lock().unreviewed = 0;
        // There may be many connections, so this holds no lock.
        let Some(usage) = self.usage() else {
            return false;
        };
        let mut state = self.names.lock();
        let of = |address| usage.get(&address).copied().unwrap_or_default();
        let has_changed = state.known.review(now_unix_seconds(), of);
        state.has_new_times = true;
        if has_changed {
            state.version += 1;
            state.is_unstored = true;
        }
        has_changed
    }

    /// Returns the addresses to which pods have connections; `None` if that is not known.
    fn usage(&self) -> Option<HashMap<IpAddr, Usage>> {
        // Until the switch to a new layout, the connections are in maps that nobody reads here.
        if *self.node.signals.is_taking_over.borrow() {
            return None;
        }
        let adopted = self.names.lock().adopted;
        let list = || -> Result<_, clustermesh_ebpf::Error> {
            let maps = &self.node.maps;
            let mut all = usage_of(&maps.connections_where(ConnectionKey::is_pods)?);
            // A connection from before a pod's first policy is tracked only from its next packet on.
            if adopted.is_some_and(|at| at.elapsed().as_secs() <= u64::from(RECENT_SECONDS)) {
                for (key, value) in maps.begun.entries()? {
                    if value.flags & CONNECTION_FROM_POD != 0 {
                        all.entry(ip(&key.destination)).or_insert(Usage::Recent);
                    }
                }
            }
            Ok(all)
        };
        let listed = list();
        LISTING.note(&listed);
        listed.ok()
    }
}

fn usage_of(connections: &HashMap<ConnectionKey, ConnectionValue>) -> HashMap<IpAddr, Usage> {
    let seen = connections.values().map(|value| value.seen_seconds);
    let latest = seen.max().unwrap_or(0);
    let mut all: HashMap<IpAddr, Usage> = HashMap::new();
    for (key, value) in connections {
        let idle = latest.saturating_sub(value.seen_seconds);
        let is_open = value.flags & (CONNECTION_ASKED | CONNECTION_ENDED) == 0
            && idle <= connection_idle_seconds(key.protocol, key.kind, value.flags);
        if is_open || idle <= RECENT_SECONDS {
            let usage = all.entry(ip(&key.destination)).or_default();
            *usage = (*usage).max(if is_open { Usage::Open } else { Usage::Recent });
        }
    }
    all
}
