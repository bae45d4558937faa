//! Addresses of the names that policies allow, as DNS answers have given them.
//!
//! An address stays for some time after its answer is no longer valid, and as long as a connection to it lives:
//! programs resolve a name once, and keep what they have opened. Beyond a limit, addresses give way by their [`Rank`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use clustermesh_api::manifest::{CiliumName, CiliumService, cilium_label_key};
use hickory_proto::op::{Message, MessageType, ResponseCode};
use serde::{Deserialize, Serialize};

use super::PeerHost;
use crate::records::ServiceName;

/// The name of Kubernetes' API server. Agents know its address without DNS.
pub const API_SERVER_NAME: &str = "kubernetes.default.svc";
/// Addresses that are kept of one name: as many as a pod can be allowed.
const ADDRESSES_PER_NAME_MAX: usize = super::RANGES_PER_IDENTITY_MAX;
/// A client needs this long to connect, even if the TTL is 0.
const VALID_SECONDS_MIN: u64 = 5;
/// An address counts for so long at least, whatever its answer says: many programs do not ask again in time.
const KEPT_SECONDS_MIN: u64 = 300;

/// An address of a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FqdnAddress {
    /// The name, in lower case, without a dot at its end.
    pub name: Box<str>,
    /// The address.
    pub address: IpAddr,
    /// It counts until then, seconds since 1970.
    pub until_unix_seconds: u64,
    /// The last answer about its name and family had it.
    #[serde(default)]
    pub is_latest: bool,
    /// Identity of the pod that got this answer from a server of its own choice; 0 if it came from the node's upstreams.
    #[serde(default)]
    pub asker: u32,
    /// Time of the last answer that had it.
    #[serde(default)]
    pub heard_unix_seconds: u64,
    /// End of the longest TTL of those answers.
    #[serde(default)]
    pub valid_until_unix_seconds: u64,
    /// It had an open connection when that was last checked.
    #[serde(default)]
    pub is_open: bool,
}

/// See [`FqdnAddress`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Held {
    until: u64,
    is_latest: bool,
    asker: u32,
    heard: u64,
    valid_until: u64,
    is_open: bool,
}

/// The importance of an address. Open connections come first, then TTLs that still run, then the latest answers.
type Rank = (bool, bool, u64);

impl Held {
    fn rank(&self, now: u64) -> Rank {
        let is_permanent = self.until == u64::MAX;
        (
            self.is_open || is_permanent,
            self.valid_until > now || is_permanent,
            self.heard,
        )
    }

    /// Adds what a later answer says. A shorter TTL does not end an earlier one: another pod may rely on it.
    fn renew(&mut self, later: Self) {
        *self = Self {
            until: self.until.max(later.until),
            valid_until: self.valid_until.max(later.valid_until),
            is_open: self.is_open || later.is_open,
            ..later
        };
    }
}

/// The connections of a node's pods to an address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Usage {
    /// There are none.
    #[default]
    Unused,
    /// One has ended not long ago. Its program may connect again without a lookup.
    Recent,
    /// One is open.
    Open,
}

/// A service of this cluster, as rules see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownService {
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its own addresses and those of its backends, without the nodes in `forwarded`.
    pub addresses: Vec<IpAddr>,
    /// The ports of other clusters' nodes that lead to its exported hosts, each with the addresses of those nodes.
    pub forwarded: BTreeMap<ForwardedPort, BTreeSet<IpAddr>>,
}

/// A port of nodes that leads to an exported host. Their other ports lead to other hosts, or to the node itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForwardedPort {
    /// IP protocol number.
    pub protocol: u8,
    /// Its number at the nodes.
    pub port: u16,
    /// The Service's `port` and `targetPort`. Rules name it by these, because the exporting server chooses its number.
    pub declared: [u16; 2],
}

/// All that is known, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FqdnCache {
    by_name: BTreeMap<Box<str>, BTreeMap<IpAddr, Held>>,
    services: BTreeMap<ServiceName, KnownService>,
    /// Addresses of this node at which a DNS cache may listen.
    host: BTreeSet<IpAddr>,
    peer_hosts: BTreeSet<PeerHost>,
}

impl FqdnCache {
    /// Takes the addresses that an earlier run has stored.
    pub fn new(addresses: impl IntoIterator<Item = FqdnAddress>) -> Self {
        let mut names = Self::default();
        for known in addresses {
            let of_name = names.by_name.entry(known.name).or_default();
            let held = Held {
                until: known.until_unix_seconds,
                is_latest: known.is_latest,
                asker: known.asker,
                heard: known.heard_unix_seconds,
                valid_until: known.valid_until_unix_seconds,
                is_open: known.is_open,
            };
            of_name.insert(known.address, held);
        }
        names
    }

    /// Everything, to be stored.
    pub fn addresses(&self) -> impl Iterator<Item = FqdnAddress> {
        self.by_name.iter().flat_map(|(name, addresses)| {
            addresses.iter().map(|(address, held)| FqdnAddress {
                name: name.clone(),
                address: *address,
                until_unix_seconds: held.until,
                is_latest: held.is_latest,
                asker: held.asker,
                heard_unix_seconds: held.heard,
                valid_until_unix_seconds: held.valid_until,
                is_open: held.is_open,
            })
        })
    }

    /// The same, and these addresses of the API server.
    #[must_use]
    pub fn with_api_server(&self, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        let mut names = self.clone();
        let known = names.by_name.entry(API_SERVER_NAME.into()).or_default();
        let held = Held {
            until: u64::MAX,
            ..Held::default()
        };
        known.extend(addresses.into_iter().map(|address| (address, held)));
        names
    }

    /// The same, and the services that policies name.
    #[must_use]
    pub(crate) fn with_services(self, services: BTreeMap<ServiceName, KnownService>) -> Self {
        Self { services, ..self }
    }

    /// The same, and the hosts that peers export.
    #[must_use]
    pub(crate) fn with_peer_hosts(self, peer_hosts: BTreeSet<PeerHost>) -> Self {
        Self { peer_hosts, ..self }
    }

    pub(super) const fn peer_hosts(&self) -> &BTreeSet<PeerHost> {
        &self.peer_hosts
    }

    /// Sets the addresses of this node at which a DNS cache may listen; true if they have changed.
    pub fn set_host(&mut self, addresses: BTreeSet<IpAddr>) -> bool {
        std::mem::replace(&mut self.host, addresses) != self.host
    }

    pub(super) const fn of_host(&self) -> &BTreeSet<IpAddr> {
        &self.host
    }

    /// The services that a rule means.
    pub(super) fn services(&self, wanted: &CiliumService) -> impl Iterator<Item = &KnownService> {
        let services = self.services.iter();
        let meant = services.filter(move |(name, of)| names_service(wanted, name, &of.labels));
        meant.map(|(_, service)| service)
    }

    /// Takes an answer of the node's upstreams; true if it has an address that was not known for the name.
    pub fn learn(&mut self, answer: &Answered, now_unix_seconds: u64) -> bool {
        self.learn_for(0, answer, now_unix_seconds) != 0
    }

    /// As [`Self::learn`], for any [`FqdnAddress::asker`]. Returns the number of new addresses. The caller must [`Self::trim`].
    pub fn learn_for(&mut self, asker: u32, answer: &Answered, now_unix_seconds: u64) -> usize {
        if answer.addresses.is_empty() {
            return 0;
        }
        let end =
            |least: u64| now_unix_seconds.saturating_add(least.max(answer.ttl_seconds.into()));
        let heard = Held {
            until: end(KEPT_SECONDS_MIN),
            is_latest: true,
            asker,
            heard: now_unix_seconds,
            valid_until: end(VALID_SECONDS_MIN),
            is_open: false,
        };
        let of_name = self.by_name.entry(answer.name.clone()).or_default();
        let has = |is_v4| answer.addresses.iter().any(|of| of.is_ipv4() == is_v4);
        let (has_v4, has_v6) = (has(true), has(false));
        for (address, held) in of_name.iter_mut() {
            held.is_latest &= !if address.is_ipv4() { has_v4 } else { has_v6 };
        }
        let before = of_name.len();
        for address in &answer.addresses {
            of_name.entry(*address).or_default().renew(heard);
        }
        of_name.len() - before
    }

    /// Keeps the limits of each name and of the whole cache. Returns how many addresses it has evicted while their TTL still ran, or
    /// a connection was open.
    pub fn trim(&mut self, addresses_max: usize, now_unix_seconds: u64) -> usize {
        let (mut lost, mut total) = (0, 0);
        for addresses in self.by_name.values_mut() {
            if addresses.len() > ADDRESSES_PER_NAME_MAX {
                lost += evict(
                    vec![&mut *addresses],
                    ADDRESSES_PER_NAME_MAX,
                    now_unix_seconds,
                );
            }
            total += addresses.len();
        }
        if total > addresses_max {
            let all = self.by_name.values_mut().collect();
            lost += evict(all, addresses_max, now_unix_seconds);
            self.by_name.retain(|_, addresses| !addresses.is_empty());
        }
        lost
    }

    /// Removes the names that one of the patterns fits, and returns them.
    #[must_use]
    pub fn take_names(&mut self, patterns: &[CiliumName]) -> Self {
        let all = std::mem::take(&mut self.by_name).into_iter();
        let mut taken = Self::default();
        (taken.by_name, self.by_name) =
            all.partition(|(name, _)| patterns.iter().any(|wanted| wanted.matches(name)));
        taken
    }

    /// Adds the addresses of another cache; true if it has any.
    pub fn merge(&mut self, other: Self) -> bool {
        let has_any = !other.by_name.is_empty();
        for (name, addresses) in other.by_name {
            let of_name = self.by_name.entry(name).or_default();
            for (address, held) in addresses {
                of_name.entry(address).or_default().renew(held);
            }
        }
        has_any
    }

    /// Sorts addresses by their [`Rank`], the most important one first. The latest answer tells the time.
    pub(super) fn sort_by_importance(&self, addresses: &mut [IpAddr]) {
        let all = || self.by_name.values().flatten();
        let now = all().map(|(_, held)| held.heard).max().unwrap_or(0);
        let mut ranks: HashMap<IpAddr, Rank> = HashMap::new();
        for (address, held) in all() {
            let rank = ranks.entry(*address).or_default();
            *rank = held.rank(now).max(*rank);
        }
        addresses.sort_by_cached_key(|address| Reverse(ranks.get(address).copied()));
    }

    /// Whether an address no longer counts by time alone.
    #[must_use]
    pub fn has_old(&self, now_unix_seconds: u64) -> bool {
        let mut all = self.by_name.values().flat_map(BTreeMap::values);
        all.any(|held| held.until <= now_unix_seconds)
    }

    /// Notes which addresses have connections, and forgets those that no longer count. Returns true if the kernel may need a change.
    pub fn review(&mut self, now_unix_seconds: u64, usage: impl Fn(IpAddr) -> Usage) -> bool {
        let mut has_changed = false;
        for addresses in self.by_name.values_mut() {
            addresses.retain(|address, held| {
                let usage = usage(*address);
                has_changed |= usage == Usage::Open && !held.is_open;
                held.is_open = usage == Usage::Open;
                if held.until <= now_unix_seconds && usage != Usage::Unused {
                    held.until = now_unix_seconds.saturating_add(KEPT_SECONDS_MIN);
                }
                let stays = held.until > now_unix_seconds;
                has_changed |= !stays;
                stays
            });
        }
        self.by_name.retain(|_, addresses| !addresses.is_empty());
        has_changed
    }

    /// The addresses of one name.
    pub(super) fn of(&self, name: &str) -> impl Iterator<Item = IpAddr> {
        let addresses = self.by_name.get(name);
        addresses.into_iter().flat_map(BTreeMap::keys).copied()
    }

    /// The addresses of one family that the last answer about a name had, unless they no longer count. A pod must not
    /// get what another pod's server has said, so the answer must have been for `asker`.
    #[must_use]
    pub fn latest(
        &self,
        asker: u32,
        name: &str,
        is_v6: bool,
        now_unix_seconds: u64,
    ) -> Vec<IpAddr> {
        let all = self.by_name.get(name).into_iter().flatten();
        let latest = all.filter(|(address, held)| {
            held.is_latest
                && held.asker == asker
                && address.is_ipv6() == is_v6
                && held.until > now_unix_seconds
        });
        latest.map(|(address, _)| *address).collect()
    }

    /// The addresses of all names that a rule means.
    pub(super) fn meant_by(&self, names: &[CiliumName]) -> Vec<IpAddr> {
        if names.is_empty() {
            return Vec::new();
        }
        let is_meant = |name: &str| names.iter().any(|wanted| wanted.matches(name));
        let meant = self.by_name.iter().filter(|(name, _)| is_meant(name));
        let all = meant.flat_map(|(_, addresses)| addresses.keys());
        all.copied().collect()
    }
}

/// Removes the addresses of least [`Rank`] until 7/8 of the limit are left, so that not every answer has to sort them.
/// Returns how many of them were open or valid.
fn evict(mut names: Vec<&mut BTreeMap<IpAddr, Held>>, limit: usize, now: u64) -> usize {
    let mut ranked: Vec<(Rank, usize, IpAddr)> = Vec::new();
    for (place, addresses) in names.iter().enumerate() {
        ranked.extend(
            addresses
                .iter()
                .map(|(ip, held)| (held.rank(now), place, *ip)),
        );
    }
    ranked.sort_unstable();
    let excess = ranked.len().saturating_sub(limit - limit / 8);
    let mut lost = 0;
    for ((is_open, is_valid, _), place, address) in ranked.into_iter().take(excess) {
        if let Some(addresses) = names.get_mut(place) {
            addresses.remove(&address);
        }
        lost += usize::from(is_open || is_valid);
    }
    lost
}

/// Whether a rule means a service with these labels.
#[must_use]
pub fn names_service(
    wanted: &CiliumService,
    service: &ServiceName,
    labels: &BTreeMap<String, String>,
) -> bool {
    let is_within = |namespace: &str| namespace.is_empty() || *namespace == *service.namespace;
    if let Some(named) = &wanted.k8s_service {
        return *named.service_name == *service.name && is_within(&named.namespace);
    }
    wanted.k8s_service_selector.as_ref().is_some_and(|wanted| {
        let label = |key: &str| labels.get(cilium_label_key(key)).map(String::as_str);
        is_within(&wanted.namespace) && wanted.selector.matches(label)
    })
}

/// The addresses in a DNS answer, for the name that was asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answered {
    /// The name, in lower case, without a dot at its end.
    pub name: Box<str>,
    /// Its addresses, also by way of other names.
    pub addresses: Vec<IpAddr>,
    /// The least of all records on the way.
    pub ttl_seconds: u32,
}

/// Reads an answer; `None` if it has no addresses.
#[must_use]
pub fn answered(answer: &[u8]) -> Option<Answered> {
    let message = Message::from_vec(answer).ok()?;
    let is_answer = message.metadata.message_type == MessageType::Response
        && message.metadata.response_code == ResponseCode::NoError;
    let question = message.queries.first().filter(|_| is_answer)?;
    let addresses: Vec<IpAddr> = crate::dns::addresses_in(&message).collect();
    if addresses.is_empty() {
        return None;
    }
    Some(Answered {
        name: crate::dns::text_of(&question.name).into(),
        addresses,
        ttl_seconds: message.answers.iter().map(|record| record.ttl).min()?,
    })
}

#[cfg(test)]
mod tests {
    use std::str::FromStr as _;

    use hickory_proto::op::{OpCode, Query};
    use hickory_proto::rr::rdata::{A, CNAME};
    use hickory_proto::rr::{Name, RData, Record, RecordType};

    use super::*;

    fn names(pattern: &str) -> Vec<CiliumName> {
        vec![CiliumName {
            match_pattern: pattern.to_owned(),
            ..CiliumName::default()
        }]
    }

    fn answer(name: &str, last: u8, ttl_seconds: u32) -> Answered {
        Answered {
            name: name.into(),
            addresses: vec![[192, 0, 2, last].into()],
            ttl_seconds,
        }
    }

    fn only(used: [u8; 4], usage: Usage) -> impl Fn(IpAddr) -> Usage {
        move |address| match address == IpAddr::from(used) {
            true => usage,
            false => Usage::Unused,
        }
    }

    #[test]
    fn an_answer_counts_for_the_name_that_was_asked_for() {
        let name = |text: &str| Name::from_str(text).unwrap();
        let mut message = Message::new(7, MessageType::Response, OpCode::Query);
        message.add_query(Query::query(name("API.Example.org."), RecordType::A));
        let other = name("lb.example.net.");
        message.answers = vec![
            Record::from_rdata(
                name("api.example.org."),
                300,
                RData::CNAME(CNAME(other.clone())),
            ),
            Record::from_rdata(other, 20, RData::A(A([192, 0, 2, 1].into()))),
        ];
        assert_eq!(
            answered(&message.to_vec().unwrap()),
            Some(answer("api.example.org", 1, 20))
        );
        message.answers.truncate(1);
        assert_eq!(answered(&message.to_vec().unwrap()), None);
        assert_eq!(answered(b"nonsense"), None);
    }

    #[test]
    fn addresses_stay_while_they_count_or_are_in_use() {
        let mut known = FqdnCache::default();
        assert!(known.learn(&answer("a.example.org", 1, 3_600), 1_000));
        // A cache upstream counts the TTL down; the first answer still counts for its own.
        assert!(!known.learn(&answer("a.example.org", 1, 2), 1_000));
        assert!(known.learn(&answer("a.example.org", 2, 5), 1_000));
        assert!(known.learn(&answer("b.example.net", 3, 5), 1_000));
        let meant = |known: &FqdnCache| known.meant_by(&names("*.example.org")).len();
        assert_eq!(meant(&known), 2);
        assert!(!known.has_old(1_200) && known.has_old(1_300));
        // The second one has a connection.
        assert!(known.review(1_300, only([192, 0, 2, 2], Usage::Open)));
        assert_eq!(meant(&known), 2);
        assert!(known.review(1_600, |_| Usage::Unused));
        assert_eq!(meant(&known), 1);
        assert_eq!(FqdnCache::new(known.addresses()), known);
    }

    #[test]
    fn busy_names_evict_neither_open_connections_nor_running_ttls() {
        for (names_count, limit) in [(1, 10_000), (50, 500)] {
            let mut known = FqdnCache::default().with_api_server([[192, 0, 2, 3].into()]);
            known.learn(&answer("n0.example.org", 1, 5), 0);
            known.learn(&answer("n0.example.org", 2, 3_600), 0);
            known.review(0, only([192, 0, 2, 1], Usage::Open));
            for now in 0..200_u32 {
                let numbers = now * 40..(now + 1) * 40;
                let answer = Answered {
                    name: format!("n{}.example.org", now % names_count).into(),
                    addresses: numbers.map(|of| IpAddr::from(of.to_be_bytes())).collect(),
                    ttl_seconds: 5,
                };
                known.learn(&answer, now.into());
                assert_eq!(known.trim(limit, now.into()), 0);
                assert!(known.of(&answer.name).any(|of| of == answer.addresses[0]));
            }
            let left = known.meant_by(&names("*"));
            assert!(left.len() <= limit.min(ADDRESSES_PER_NAME_MAX + 1));
            for last in 1..=3 {
                assert!(left.contains(&[192, 0, 2, last].into()), "{last}");
            }
            assert_ne!(known.trim(8, 200), 0);
        }
    }

    #[test]
    fn names_move_to_another_cache_with_their_times() {
        let (mut others, mut known) = (FqdnCache::default(), FqdnCache::default());
        others.learn(&answer("a.example.org", 1, 3_600), 0);
        others.learn(&answer("b.example.org", 2, 5), 0);
        others.learn(&answer("c.example.org", 3, 5), 0);
        others.learn(&answer("a.example.net", 4, 3_600), 0);
        let mut taken = others.take_names(&names("*.example.org"));
        taken.review(1_000, only([192, 0, 2, 2], Usage::Recent));
        assert!(known.merge(taken));
        let addresses = |last: &[u8]| -> Vec<IpAddr> {
            last.iter().map(|last| [192, 0, 2, *last].into()).collect()
        };
        assert_eq!(known.meant_by(&names("*")), addresses(&[1, 2]));
        assert_eq!(others.meant_by(&names("*")), addresses(&[4]));
    }
}
