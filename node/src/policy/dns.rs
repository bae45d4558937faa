//! `rules.dns` for the resolver: the rules against which it checks the queries that the datapath redirects to it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{ENDPOINT_HOST, IDENTITY_HOST, IDENTITY_WORLD};
use clustermesh_node_core::kernel::tables::{address, host_key};
use clustermesh_node_core::policy::{DnsRules, PolicyRecords, further_address_key};
use nix::ifaddrs::getifaddrs;

use super::PolicyFeature;
use super::state::DNS_RULES_FILE;
use crate::base::state::{StateError, StateFiles};

/// Addresses of this node that rules for the entity `host` allow.
const CACHE_ADDRESSES_MAX: usize = 64;
/// kube-proxy binds all ClusterIPs to this device in IPVS mode. They lead to other hosts.
const IPVS_DEVICE: &str = "kube-ipvs0";

type ByIdentity = Arc<BTreeMap<u32, DnsRules>>;

pub(super) struct Rules(Mutex<State>);

#[derive(Default)]
struct State {
    rules: ByIdentity,
    /// The contents of the file.
    stored: ByIdentity,
    /// Some policy has `rules.dns`. It may select the next pod.
    are_wanted: bool,
    /// Such a rule means the node itself.
    name_host: bool,
    /// This run has had rules. Redirected queries may still be queued when the last rule is gone.
    were_there: bool,
}

impl Rules {
    /// Reads the rules of an earlier run, by which the kernel still redirects.
    pub(super) fn open(files: &StateFiles) -> Result<Self, StateError> {
        let rules: ByIdentity = Arc::new(files.read_rules(DNS_RULES_FILE)?);
        Ok(Self(Mutex::new(State {
            were_there: !rules.is_empty(),
            stored: Arc::clone(&rules),
            rules,
            ..State::default()
        })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes newly compiled rules. Identities whose entries stay in the kernel keep their rules, too.
    pub(super) fn update(&self, mut rules: BTreeMap<u32, DnsRules>, stays: impl Fn(&u32) -> bool) {
        let mut state = self.lock();
        for (identity, held) in state.rules.iter().filter(|(identity, _)| stays(identity)) {
            rules.entry(*identity).or_insert_with(|| held.clone());
        }
        state.were_there |= !rules.is_empty();
        state.rules = Arc::new(rules);
    }

    /// Has the rules stored if they have changed.
    pub(super) fn store(&self, files: &StateFiles) {
        let mut state = self.lock();
        if state.rules != state.stored {
            files.write_behind(DNS_RULES_FILE, BTreeMap::clone(&state.rules));
            state.stored = Arc::clone(&state.rules);
        }
    }
}

impl PolicyFeature {
    /// Notes what the policies need, before they are compiled.
    pub(super) fn note_dns_rules(&self, policies: &PolicyRecords) {
        let are_wanted = !self.is_audit() && policies.has_dns_rules();
        let name_host = are_wanted && policies.has_dns_rules_for_host();
        let mut state = self.dns.lock();
        state.are_wanted = are_wanted;
        let is_new = std::mem::replace(&mut state.name_host, name_host) != name_host;
        drop(state);
        if is_new {
            self.find_dns_caches();
        }
    }

    /// Looks for the addresses of a node-local DNS cache, if a rule needs them. If it returns true, a round must bring them into the kernel.
    pub fn find_dns_caches(&self) -> bool {
        let is_needed = self.dns.lock().name_host;
        is_needed && cache_addresses().is_some_and(|found| self.names.set_host(found))
    }

    /// Returns whether the datapath must be able to redirect queries.
    #[must_use]
    pub fn has_dns_rules(&self) -> bool {
        let state = self.dns.lock();
        state.are_wanted || !state.rules.is_empty()
    }

    /// Returns false if no query can have been redirected.
    #[must_use]
    pub fn may_have_redirected(&self) -> bool {
        self.dns.lock().were_there
    }

    /// Returns the rules by the identity of the pods.
    #[must_use]
    pub fn dns_rules(&self) -> ByIdentity {
        Arc::clone(&self.dns.lock().rules)
    }

    /// Returns the identity that the datapath gives a destination.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn identity_at(&self, ip: IpAddr) -> Result<u32, Error> {
        let (maps, key) = (&self.node.maps, address(ip));
        if let Some(endpoint) = maps.endpoints.get(&key)? {
            let is_pod = endpoint.flags & ENDPOINT_HOST == 0;
            return Ok(if is_pod {
                endpoint.identity
            } else {
                IDENTITY_HOST
            });
        }
        if let Some(value) = maps.ipcache.get(&host_key(ip))? {
            return Ok(value.identity);
        }
        let own = maps.config()?.map(|own| [own.underlay_v4, own.underlay_v6]);
        let is_own = own.is_some_and(|own| own.contains(&key));
        Ok(if is_own {
            IDENTITY_HOST
        } else {
            let node = maps.blocks.get(&further_address_key(ip))?;
            node.map_or(IDENTITY_WORLD, |found| found.other)
        })
    }
}

/// Returns the addresses of this node that pods can reach; `None` if the kernel does not list them.
fn cache_addresses() -> Option<BTreeSet<IpAddr>> {
    let interfaces = getifaddrs()
        .ok()?
        .filter(|of| of.interface_name != IPVS_DEVICE);
    let addresses = interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        let v6 = address
            .as_sockaddr_in6()
            .map(nix::sys::socket::SockaddrIn6::ip);
        let v6 = v6.filter(|ip| !ip.is_unicast_link_local()).map(IpAddr::V6);
        v4.or(v6).filter(|ip| !ip.is_loopback())
    });
    Some(addresses.take(CACHE_ADDRESSES_MAX).collect())
}
