//! Addresses of the names that policies allow, as DNS answers have given them.
//!
//! An address stays for some time after its answer is no longer valid, and as long as a connection to it lives:
//! programs resolve a name once, and keep what they have opened.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::manifest::{CiliumName, CiliumService, cilium_label_key};
use hickory_proto::op::{Message, MessageType, ResponseCode};
use serde::{Deserialize, Serialize};

use crate::records::ServiceName;

/// The name of Kubernetes' API server. Agents know its address without DNS.
pub const API_SERVER_NAME: &str = "kubernetes.default.svc";
/// Names whose addresses are kept. Of more, those whose addresses are the oldest make room.
pub const NAMES_MAX: usize = 4_096;
/// Addresses that are kept of one name; the oldest make room.
pub const ADDRESSES_PER_NAME_MAX: usize = 256;
/// Addresses that one rule allows by names; the oldest do not count. So names leave room for a pod's other ranges.
const ADDRESSES_PER_RULE_MAX: usize = 1_024;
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
}

/// See [`FqdnAddress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Held {
    until: u64,
    is_latest: bool,
    asker: u32,
}

/// A service of this cluster, as rules see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownService {
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its own addresses and those of its backends.
    pub addresses: Vec<IpAddr>,
}

/// All that is known, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FqdnCache {
    by_name: BTreeMap<Box<str>, BTreeMap<IpAddr, Held>>,
    services: BTreeMap<ServiceName, KnownService>,
    /// Addresses of this node at which a DNS cache may listen.
    host: BTreeSet<IpAddr>,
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
            is_latest: false,
            asker: 0,
        };
        known.extend(addresses.into_iter().map(|address| (address, held)));
        names
    }

    /// The same, and the services that policies name.
    #[must_use]
    pub(crate) fn with_services(self, services: BTreeMap<ServiceName, KnownService>) -> Self {
        Self { services, ..self }
    }

    /// Sets the addresses of this node at which a DNS cache may listen; true if they have changed.
    pub fn set_host(&mut self, addresses: BTreeSet<IpAddr>) -> bool {
        std::mem::replace(&mut self.host, addresses) != self.host
    }

    pub(super) const fn of_host(&self) -> &BTreeSet<IpAddr> {
        &self.host
    }

    /// The addresses of the services that a rule means.
    pub(super) fn of_service(&self, wanted: &CiliumService) -> impl Iterator<Item = IpAddr> {
        let services = self.services.iter();
        let meant = services.filter(move |(name, of)| names_service(wanted, name, &of.labels));
        meant.flat_map(|(_, of)| &of.addresses).copied()
    }

    /// Takes an answer of the node's upstreams; true if it has an address that was not known for the name.
    pub fn learn(&mut self, answer: &Answered, now_unix_seconds: u64) -> bool {
        self.learn_for(0, answer, now_unix_seconds)
    }

    /// As [`Self::learn`], for any [`FqdnAddress::asker`].
    pub fn learn_for(&mut self, asker: u32, answer: &Answered, now_unix_seconds: u64) -> bool {
        let kept_seconds = u64::from(answer.ttl_seconds).max(KEPT_SECONDS_MIN);
        let until = now_unix_seconds.saturating_add(kept_seconds);
        if answer.addresses.is_empty() {
            return false;
        }
        if self.by_name.len() >= NAMES_MAX && !self.by_name.contains_key(&*answer.name) {
            let oldest = self
                .by_name
                .iter()
                .min_by_key(|(_, addresses)| addresses.values().map(|held| held.until).max());
            if let Some(name) = oldest.map(|(name, _)| name.clone()) {
                self.by_name.remove(&name);
            }
        }
        let of_name = self.by_name.entry(answer.name.clone()).or_default();
        for (address, held) in of_name.iter_mut() {
            let of_family = |other: &IpAddr| other.is_ipv4() == address.is_ipv4();
            held.is_latest &= !answer.addresses.iter().any(of_family);
        }
        let mut has_news = false;
        for address in &answer.addresses {
            let held = Held {
                until,
                is_latest: true,
                asker,
            };
            has_news |= of_name.insert(*address, held).is_none();
        }
        while of_name.len() > ADDRESSES_PER_NAME_MAX {
            let oldest = of_name.iter().min_by_key(|(_, held)| held.until);
            let Some(address) = oldest.map(|(address, _)| *address) else {
                break;
            };
            of_name.remove(&address);
        }
        has_news
    }

    /// Whether an address no longer counts by time alone.
    #[must_use]
    pub fn has_old(&self, now_unix_seconds: u64) -> bool {
        let mut all = self.by_name.values().flat_map(BTreeMap::values);
        all.any(|held| held.until <= now_unix_seconds)
    }

    /// Forgets what no longer counts and is not in use; true if that is anything.
    pub fn forget(&mut self, now_unix_seconds: u64, is_used: impl Fn(IpAddr) -> bool) -> bool {
        let mut has_forgotten = false;
        for addresses in self.by_name.values_mut() {
            addresses.retain(|address, Held { until, .. }| {
                if *until <= now_unix_seconds && is_used(*address) {
                    *until = now_unix_seconds.saturating_add(KEPT_SECONDS_MIN);
                }
                let stays = *until > now_unix_seconds;
                has_forgotten |= !stays;
                stays
            });
        }
        self.by_name.retain(|_, addresses| !addresses.is_empty());
        has_forgotten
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

    /// The latest addresses of all names that a rule means.
    pub(super) fn meant_by(&self, names: &[CiliumName]) -> Vec<IpAddr> {
        if names.is_empty() {
            return Vec::new();
        }
        let is_meant = |name: &str| names.iter().any(|wanted| wanted.matches(name));
        let meant = self.by_name.iter().filter(|(name, _)| is_meant(name));
        let all = meant.flat_map(|(_, addresses)| addresses);
        let mut addresses: Vec<_> = all.map(|(ip, held)| (held.until, *ip)).collect();
        addresses.sort_unstable_by(|a, b| b.cmp(a));
        addresses.truncate(ADDRESSES_PER_RULE_MAX);
        addresses.into_iter().map(|(_, address)| address).collect()
    }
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
        assert!(!known.learn(&answer("a.example.org", 1, 3_600), 1_000));
        assert!(known.learn(&answer("a.example.org", 2, 5), 1_000));
        assert!(known.learn(&answer("b.example.net", 3, 5), 1_000));
        let meant = |known: &FqdnCache| known.meant_by(&names("*.example.org")).len();
        assert_eq!(meant(&known), 2);
        assert!(!known.has_old(1_200) && known.has_old(1_300));
        // The second one has a connection.
        assert!(known.forget(1_300, |address| address == IpAddr::from([192, 0, 2, 2])));
        assert_eq!(meant(&known), 2);
        assert!(known.forget(1_600, |_| false));
        assert_eq!(meant(&known), 1);
        assert_eq!(FqdnCache::new(known.addresses()), known);
    }

    #[test]
    fn names_with_many_addresses_and_many_names_have_limits() {
        let mut known = FqdnCache::default();
        for number in 0..2_000_u32 {
            let answer = Answered {
                name: "many.example.org".into(),
                addresses: vec![std::net::Ipv4Addr::from(number).into()],
                ttl_seconds: 600,
            };
            known.learn(&answer, u64::from(number));
        }
        assert_eq!(known.addresses().count(), ADDRESSES_PER_NAME_MAX);
        for number in 0..NAMES_MAX + 10 {
            known.learn(&answer(&format!("n{number}.example.org"), 1, 5), 10_000);
        }
        assert_eq!(known.by_name.len(), NAMES_MAX);
        assert!(!known.by_name.contains_key("many.example.org"));
        assert!(known.meant_by(&names("*.example.org")).len() <= ADDRESSES_PER_RULE_MAX);
    }
}
