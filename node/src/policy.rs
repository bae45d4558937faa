//! Enforces network policies in the datapath. They are compiled for the identities of this node's pods, and apply before
//! a pod's first packet.

mod addresses;
mod conntrack;
mod denials;
mod dns;
mod feature;
mod fqdn;
pub(crate) mod host;
mod host_boot;
mod moved_ports;
mod mtls;
mod quota;
mod reconcile;
mod revoked;
mod state;
mod worker;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use clustermesh_ebpf::abi::{CONFIG_POLICY, FlowRecord, VERDICT_AUDITED};
use clustermesh_ebpf::{Error, Maps};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::policy::{
    Awaited, Compiler, HOST_ADDRESSES_PER_IDENTITY_MAX, PolicyRecords, PolicyTables,
    RANGES_PER_IDENTITY_MAX, Room, TooLarge,
};
use clustermesh_node_core::shared::Shared;
use clustermesh_proxy_core::feed::DEVICE;
use clustermesh_proxy_core::policy::Grant;
use nix::net::if_::if_nametoindex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use crate::base::config::PolicyMode;
use crate::base::metrics::{Gauges, metrics};
use crate::contract::findings::Findings;
use crate::contract::node::Node;
use crate::kernel::host::HostAddresses;

use fqdn::Names;
pub(crate) use fqdn::{Askers, Heard, is_among, may_ask, now_unix_seconds};
pub(crate) use mtls::Members;
pub(crate) use state::POLICY_NAMES_FILE;

metrics! {
    /// Metrics of network policies.
    pub struct PolicyMetrics in "clustermesh_node" {
        /// Established TCP connections of pods under network policies, by namespace; counted every minute
        conntrack_established: Gauges,
        /// Conntrack quota of each namespace on this node; see docs/reference/limits.md#quotas-of-namespaces
        conntrack_quota: Gauges,
        /// Conntrack entries that were beyond the rate of their namespace in the last minute, and may be evicted early
        conntrack_overflowed: Gauges,
        /// Denied calls that the agent did not track, because it tracks 256, or 32 of that source
        denials_untracked: Counter,
        /// Open TCP connections that the agent has reset, because network policies no longer allow them
        revoked_connections: Counter,
        /// Identities whose policies do not fit into the eBPF maps: their pods get and send nothing; see the log
        policies_too_large: Gauge,
        /// Addresses of DNS names that policies allow but that do not fit into the eBPF maps, counted for each identity
        fqdn_addresses_left_out: Gauge,
        /// Addresses of DNS names that were evicted from the full cache before their TTL had ended
        fqdn_addresses_evicted: Counter,
        /// Identities of this node whose policies were compiled, because a change has affected them
        policy_compilations: Counter,
        /// Time of one pass of the policy compiler, with its map calls
        policy_seconds: Histogram = Histogram::new(exponential_buckets(0.000_05, 4.0, 10)),
    }
}

/// Keeps the policy maps in step with the records and the node's pods.
pub struct PolicyFeature {
    node: Node,
    metrics: PolicyMetrics,
    findings: Findings,
    /// The result of the last pass. The compiler works on a copy, so readers never wait for it.
    inner: Mutex<Inner>,
    /// Held while the maps and `inner` change.
    compiler: Mutex<Compiler>,
    local: Mutex<worker::Local>,
    worker: worker::Worker,
    names: Names,
    dns: dns::Rules,
    /// Rules that would apply if the policies in audit mode were in force, too. Empty if there are none.
    audited: RwLock<PolicyTables>,
    /// The addresses that a node reports.
    addresses: Mutex<HostAddresses>,
    /// The denied calls that it reports.
    denials: parking_lot::Mutex<Vec<clustermesh_rpc::v1::Denial>>,
    /// The proxy's refusals since those were last collected.
    refusals: parking_lot::Mutex<BTreeSet<clustermesh_ebpf::abi::DeniedCall>>,
}

#[derive(Clone, Default)]
struct Inner {
    /// The contents of the maps.
    tables: Shared<PolicyTables>,
    /// Identities whose entries in the maps match the records.
    known: BTreeSet<u32>,
    /// Identities of the last compilation.
    own: BTreeSet<u32>,

    /// Ports that L7 visibility and audit mode need of the proxy.
    wanted_ports: BTreeSet<u16>,

    /// True if a map call has failed.
    has_missed: bool,
    /// True if policies need pods of other clusters that the records leave out.
    lacks_pods: bool,
    awaited: Awaited,

    /// Identities that have kept their old entries, because the store may lack records.
    kept: BTreeSet<u32>,
    /// Policies that are in force although the store lacks them.
    retained: Vec<String>,

    too_large: Vec<TooLarge>,
    /// Identities whose rules lack some further addresses of hosts.
    lacking_hosts: BTreeSet<u32>,
    /// The HTTP rules by identity; `None` until those behind the entries in the maps are known.
    grants: Option<BTreeMap<u32, Vec<Grant>>>,
    /// The HTTP rules that would hold if the policies in audit mode were enforced, too.
    audited_grants: BTreeMap<u32, Vec<Grant>>,
    /// The identities that use mTLS; `None` until those behind the entries in the maps are known.
    members: Option<Members>,
    /// The policies of the last pass; `None` before the first one.
    policies: Option<PolicyRecords>,
}

/// Keeps the policies of an identity in the kernel while its first pod is being added.
struct Held<'a> {
    keeper: &'a PolicyFeature,
    identity: u32,
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        let mut local = self.keeper.local();
        if let Entry::Occupied(mut held) = local.held.entry(self.identity) {
            *held.get_mut() -= 1;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }
}

impl PolicyFeature {
    /// Takes over the kernel's policies. They stay until the records have been read.
    fn take_over(node: Node, metrics: PolicyMetrics) -> anyhow::Result<Self> {
        let inner = Inner {
            tables: Shared::new(read(&node.maps)?),
            ..Inner::default()
        };
        node.settings
            .set_flag(CONFIG_POLICY, !inner.tables.policed.is_empty())?;
        mtls::set_flag(&node, &inner.tables)?;
        let keeper = Self {
            names: Names::open(&node.files)?,
            dns: dns::Rules::open(&node.files)?,
            findings: Findings::new(&node.inputs),
            node,
            metrics,
            inner: Mutex::new(inner),
            compiler: Mutex::default(),
            worker: worker::Worker::default(),
            local: Mutex::new(worker::Local {
                // The proxy keeps its connections while the agent restarts.
                has_proxy: if_nametoindex(DEVICE).is_ok(),
                ..worker::Local::default()
            }),
            audited: RwLock::default(),
            addresses: Mutex::default(),
            denials: parking_lot::Mutex::default(),
            refusals: parking_lot::Mutex::default(),
        };
        if !keeper.is_audit() {
            keeper.limit_names_by_dns_rules();
        }
        Ok(keeper)
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// From the next round on, keeps the policies of this identity in the kernel.
    fn hold(&self, identity: u32) -> Held<'_> {
        *self.local().held.entry(identity).or_default() += 1;
        Held {
            keeper: self,
            identity,
        }
    }

    fn is_audit(&self) -> bool {
        self.node.config.policy_mode == PolicyMode::Audit
    }

    fn audited(&self) -> RwLockReadGuard<'_, PolicyTables> {
        self.audited.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks the record of a packet that policies in audit mode would have dropped. `is_reply` tells whether the packet goes
    /// to the side that opened the connection.
    pub fn audit(&self, record: &mut FlowRecord, is_reply: Option<bool>) {
        let audited = self.audited();
        if audited.policed.is_empty() {
            return;
        }
        let seen = (record.source_identity, record.destination_identity);
        let in_entries = |model: &Snapshot| {
            let nodes = &model.policies().nodes;
            let source = nodes.in_entries(seen.0, ip(&record.source));
            (source, nodes.in_entries(seen.1, ip(&record.destination)))
        };
        let judged = self.node.reconciler.read(in_entries).unwrap_or(seen);
        (record.source_identity, record.destination_identity) = judged;
        audited.audit(record, is_reply);
        (record.source_identity, record.destination_identity) = seen;
    }

    /// Checks the proxy's verdict on a request against the plain rules of those policies, which the proxy does not know.
    pub fn confirm_audit(&self, record: &mut FlowRecord, is_egress: bool) {
        if record.verdict == VERDICT_AUDITED {
            self.audited().confirm_audit(record, is_egress);
        }
    }

    /// Returns the HTTP rules that would hold if the policies in audit mode were enforced, too.
    #[must_use]
    pub fn audited_grants(&self) -> BTreeMap<u32, Vec<Grant>> {
        self.lock().audited_grants.clone()
    }

    /// Returns whether policies select any pod of this node; `None` until the records about all of them are known.
    #[must_use]
    pub fn selects_any(&self) -> Option<bool> {
        let inner = self.lock();
        let is_known = !inner.own.is_empty() && inner.known.is_superset(&inner.own);
        is_known.then(|| !inner.tables.policed.is_empty())
    }

    /// Returns the HTTP rules of this node's identities; `None` until they are known.
    #[must_use]
    pub fn http_grants(&self) -> Option<BTreeMap<u32, Vec<Grant>>> {
        self.lock().grants.clone()
    }

    /// Says whether the node has a proxy, and waits until the maps follow.
    pub async fn set_has_proxy(&self, has_proxy: bool) {
        let before = std::mem::replace(&mut self.local().has_proxy, has_proxy);
        if before != has_proxy {
            self.catch_up().await;
        }
    }

    /// Returns the ports on which the proxy should listen for L7 visibility.
    #[must_use]
    pub fn wanted_ports(&self) -> BTreeSet<u16> {
        self.lock().wanted_ports.clone()
    }

    /// Says on which of those it listens, and waits until the maps follow.
    pub async fn set_observed_ports(&self, ports: &BTreeSet<u16>) {
        let before = std::mem::replace(&mut self.local().observed_ports, ports.clone());
        if before != *ports {
            self.catch_up().await;
        }
    }
}

/// Reads the kernel's policies.
fn read(maps: &Maps) -> Result<PolicyTables, Error> {
    Ok(PolicyTables {
        policed: maps.policed.entries()?.into_iter().collect(),
        entries: maps.policies.entries()?.into_iter().collect(),
        blocks: maps.blocks.entries()?.into_iter().collect(),
    })
}

fn lack_of_hosts(identities: &BTreeSet<u32>) -> Option<String> {
    (!identities.is_empty()).then(|| {
        format!(
            "the network policies of identities {identities:?} mean more hosts than fit: at most \
             {HOST_ADDRESSES_PER_IDENTITY_MAX} further addresses each. Some hosts count only at the addresses that rules name. Name \
             the pod CIDRs beside the nodes' networks, or use the entity remote-node"
        )
    })
}

fn text(too_large: &TooLarge) -> String {
    let names: Vec<String> = too_large.policies.iter().map(ToString::to_string).collect();
    format!(
        "{}: exceeds the {} entries and {} address ranges for all policies of a node, or the \
         {RANGES_PER_IDENTITY_MAX} ranges for one pod. Pods of identity {} get and send nothing. Select fewer peers, \
         ports or ranges",
        names.join(", "),
        Room::OF_KERNEL.entries_max,
        Room::OF_KERNEL.blocks_max,
        too_large.identity
    )
}

#[cfg(test)]
mod tests;
