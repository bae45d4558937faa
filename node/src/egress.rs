//! Compiles egress policies into the eBPF map, and runs this node's gateway.
//!
//! Every round reconciles the map with the records and the probes of gateways. A dead gateway is replaced in the same round in
//! which services drop the backends of the dead node. The gateway's own side is the crate `clustermesh-egress-gw`.

mod config;
mod duty;
mod feature;
mod gateway;
mod lease;
mod map;
mod metrics;
mod own;
mod probes;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard, PoisonError};

use clustermesh_conditions::catalogue::features::EGRESS_GATEWAY_FENCED;
use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{
    CONFIG_EGRESS, CONNECTION_OF_POD, ConnectionKey, ConnectionValue, EgressKey, EgressValue,
    way_gateway, way_group,
};
use clustermesh_egress_gw::{Agent as _, Duty, Faults, Numbers, TABLE};
use clustermesh_node_core::egress::{KnownAddresses, KnownEgress, KnownEntry, Service, Sight};
use clustermesh_node_core::policy::PolicyNode;
use clustermesh_node_core::records::PROTOCOL_TCP;
use clustermesh_rpc::v1::EgressReport;
use ipnetwork::IpNetwork;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use crate::contract::findings::Findings;
use crate::contract::node::Node;
use crate::flows::hubble::Export;
use crate::health::{HealthFeature, Liveness};
use crate::netlink;

pub use clustermesh_ebpf::abi::CONTROL_MARK;
use config::Egress;
use metrics::EgressMetrics;

/// After a change, connections through gateways no longer in use are checked this many times.
const SWEEPS: u8 = 2;

/// The entries and the duty of an earlier run.
const EGRESS_FILE: &str = "egress.json";
/// Directory of the gateway's log, in the state directory.
const LOG_DIR: &str = "egress-log";
const LOG_FILE: &str = "connections.json";

/// Keeps the egress map in step with the records and the gateways that answer.
pub struct EgressFeature {
    node: Node,
    config: Egress,
    metrics: EgressMetrics,
    findings: Findings,
    gateway_metrics: clustermesh_egress_gw::Metrics,
    /// The file of the gateway's connection log.
    log: Export,
    liveness: Liveness,
    /// True while this node is a gateway whose eBPF programs do SNAT.
    pub is_fast_gateway: watch::Sender<bool>,
    /// Devices by which such connections may leave, because they have the programs. The main loop writes them.
    pub gateway_devices: watch::Sender<Vec<u32>>,
    /// Source ports that no service has; `None` = any. Masquerading chooses them for all SNAT of this node.
    pub source_ports: watch::Sender<Option<RangeInclusive<u16>>>,
    /// This node's report as a gateway; `None` = nothing to report.
    report: watch::Sender<Option<EgressReport>>,
    /// True once a machine has tried to put its last known egress policies into force for its own programs.
    has_own_egress: watch::Sender<bool>,
    inner: Mutex<Inner>,
    /// The node's tasks as a gateway; `None` until the records are known.
    duty: watch::Sender<Option<Duty>>,
}

#[derive(Default)]
struct Inner {
    /// The contents of the map.
    entries: HashMap<EgressKey, EgressValue>,
    /// The gateway service that the machine provides at present.
    service: Service,
    /// Numbers of sets of addresses. They are never reused, because packets may still carry them.
    numbers: Numbers,
    /// Addresses that the machine has only as a gateway.
    taken: BTreeSet<IpAddr>,
    devices: duty::Devices,
    /// Input of the last compilation, with `node`, `inside` and `keeps_all`.
    sights: Vec<Sight>,
    node: Option<PolicyNode>,
    inside: Vec<IpNetwork>,
    keeps_all: bool,
    /// Gateways that do not answer or cannot serve: index and group.
    left: BTreeSet<(u32, u32)>,
    /// Number of checks of their connections that are still to do.
    sweeps: u8,
    /// Identities that have entries.
    selected: HashSet<u32>,
    /// Reasons why this node cannot serve as a gateway.
    faults: Faults,
    /// True if the operator wants to switch this gateway off.
    drains: bool,
    /// Addresses that gateways share by any policy that names this one, whether or not it has them now.
    sharable: BTreeSet<IpAddr>,
    /// True while this gateway may not have such addresses, because another one may have them.
    is_fenced: bool,
    /// True if the node's service has changed, or a map call failed.
    is_due: bool,
    has_missed: bool,
    /// Policies without a living gateway.
    closed: BTreeSet<String>,
    stored: KnownEgress,
}

impl EgressFeature {
    /// Takes over the kernel's entries. After a boot the map is empty. Packets that policies selected before are
    /// dropped then until the records have been read.
    fn take_over(node: Node, registry: &mut Registry) -> anyhow::Result<Self> {
        let stored: KnownEgress = node.files.read_rules(EGRESS_FILE)?;
        let mut entries: HashMap<EgressKey, EgressValue> =
            node.maps.egress.entries()?.into_iter().collect();
        if entries.is_empty() {
            let closed: Vec<(EgressKey, EgressValue)> =
                stored.entries.iter().map(KnownEntry::closed).collect();
            node.maps.egress.upsert(&closed)?;
            entries.extend(closed);
        }
        let numbers: Numbers = stored
            .numbers
            .iter()
            .map(|held| (held.addresses.clone(), held.number))
            .collect();
        let inner = Inner {
            service: Service {
                is_ready: netlink::has_table(TABLE)?,
                numbers: numbers.clone(),
                devices: stored.devices.clone(),
            },
            numbers,
            devices: stored
                .devices
                .iter()
                .map(|(name, found)| (name.clone(), Some(found.clone())))
                .collect(),
            taken: stored.taken.clone(),
            sharable: stored.sharable.clone(),
            drains: stored.drains,
            selected: entries.keys().map(|key| key.identity).collect(),
            stored,
            ..Inner::default()
        };
        node.settings.set_flag(CONFIG_EGRESS, !entries.is_empty())?;
        let config = node.config.section::<Egress>().into_owned();
        let (was_ready, was_fenced) = (inner.service.is_ready, inner.stored.is_fenced);
        let feature = Self {
            log: Export {
                path: node.config.state_dir.join(LOG_DIR).join(LOG_FILE),
                bytes_max: u64::from(config.log_mb) * 1_000_000,
                files_max: config.log_files,
            },
            config,
            liveness: node.features.get::<HealthFeature>()?.liveness.clone(),
            findings: Findings::new(&node.inputs),
            node,
            metrics: EgressMetrics::register(registry),
            gateway_metrics: clustermesh_egress_gw::Metrics::register(registry),
            is_fast_gateway: watch::Sender::default(),
            gateway_devices: watch::Sender::default(),
            source_ports: watch::Sender::default(),
            report: watch::Sender::default(),
            has_own_egress: watch::Sender::default(),
            inner: Mutex::new(Inner { entries, ..inner }),
            duty: watch::Sender::new(None),
        };
        feature.publish_report(&feature.lock());
        feature.set_fenced(was_fenced);
        // The connections of an earlier run go on.
        let was_gateway = was_ready || !feature.node.maps.sources.is_empty()?;
        feature.set_fast(was_gateway && feature.may_be_fast())?;
        Ok(feature)
    }

    /// Returns whether the eBPF programs do SNAT when this node is a gateway.
    fn may_be_fast(&self) -> bool {
        // The programs would send a local pod's packets by the interface that has the pod's address.
        self.config.fast && self.refusal().is_none() && !self.node.config.cloud_addresses
    }

    /// Returns why this node can be no gateway. Without the marks of the eBPF programs, packets would leave under the pods' own
    /// addresses.
    fn refusal(&self) -> Option<&'static str> {
        if self.node.config.chaining.enabled {
            return Some("another CNI plugin routes and masquerades there");
        }
        let is_reduced = self.node.signals.reduced.borrow().is_some();
        is_reduced.then_some("its kernel refuses the agent's eBPF programs")
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether policies select one of these identities.
    fn selects(&self, mut identities: impl Iterator<Item = u32>) -> bool {
        let inner = self.lock();
        identities.any(|identity| inner.selected.contains(&identity))
    }

    /// Makes connections through gateways no longer in use choose another one: UDP at once, TCP only when the gateway
    /// is `gone`. The receiver then refuses the TCP connection, so the pod notices.
    fn sweep(&self, gone: &HashSet<u32>) -> Result<(), Error> {
        let left = {
            let mut inner = self.lock();
            if inner.sweeps == 0 {
                return Ok(());
            }
            inner.sweeps -= 1;
            inner.left.clone()
        };
        let is_over = |key: &ConnectionKey, value: &ConnectionValue| {
            let is_tcp = key.protocol == PROTOCOL_TCP && key.kind == CONNECTION_OF_POD;
            let gateway = way_gateway(value.egress_path());
            key.is_pods()
                && value.egress_path() != 0
                && (gone.contains(&gateway)
                    || (!is_tcp && left.contains(&(gateway, way_group(value.egress_path())))))
        };
        let maps = &self.node.maps;
        for connections in [&maps.kept_connections, &maps.connections, &maps.overflow] {
            let mut over = connections.entries()?;
            over.retain(|(key, value)| is_over(key, value));
            for (_, value) in &mut over {
                // The entry itself stays: by it, answers pass the pod's network policies.
                value.set_egress_path(0);
            }
            connections.upsert(&over)?;
        }
        Ok(())
    }

    /// Asks for a check of connections after gateways have gone or come back.
    fn ask_for_sweep(&self) {
        self.lock().sweeps = SWEEPS;
    }

    /// Makes new connections use other gateways, or this one again. Established connections continue. The
    /// setting outlives the process.
    pub fn set_draining(&self, drains: bool) {
        let mut inner = self.lock();
        inner.drains = drains;
        self.store(&mut inner);
        self.publish_report(&inner);
        drop(inner);
        self.node.files.flush();
    }

    /// Returns whether new connections are to use other gateways.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.lock().drains
    }

    /// Forbids this gateway the addresses that it shares with others, or allows them again. Returns false if nothing has changed.
    fn set_fenced(&self, is_fenced: bool) -> bool {
        let mut inner = self.lock();
        if inner.is_fenced == is_fenced {
            return false;
        }
        inner.is_fenced = is_fenced;
        inner.is_due = true;
        self.metrics.fenced.set(is_fenced.into());
        // After a restart, there is no duty yet.
        let has_duty = self.duty.borrow().is_some();
        let addresses = if has_duty {
            self.shared()
        } else {
            inner.sharable.clone()
        };
        let cause = format!(
            "neither a server nor most other nodes answer this egress gateway, so it gives up {addresses:?}"
        );
        self.findings.set(
            &EGRESS_GATEWAY_FENCED,
            (is_fenced && !addresses.is_empty()).then_some(cause),
        );
        true
    }

    /// Returns the addresses that this gateway has for now, and shares with others.
    fn shared(&self) -> BTreeSet<IpAddr> {
        let duty = self.duty.borrow();
        duty.iter().flat_map(|duty| &duty.shared).copied().collect()
    }

    /// Runs a round after a change that does not come from the records. The reconciler retries what fails.
    fn run_round(&self) {
        self.node.reconciler.round();
    }

    /// Reports to all nodes through the session.
    fn publish_report(&self, inner: &Inner) {
        let faults = &inner.faults;
        let is_plain = faults.is_empty() && faults.past.is_empty() && !inner.drains;
        let policies = faults.policies.clone().into_iter();
        let report = (!is_plain).then(|| EgressReport {
            drains: inner.drains,
            fault: faults.all.clone(),
            policies: policies.chain(faults.past.clone()).collect(),
        });
        if self.report.send_replace(report.clone()) != report {
            self.node.signals.hello_changes.send_replace(());
        }
    }

    fn store(&self, inner: &mut Inner) {
        let mut entries: Vec<KnownEntry> = inner.entries.iter().map(KnownEntry::of).collect();
        entries.sort_unstable();
        let numbers = inner
            .numbers
            .iter()
            .map(|(addresses, number)| KnownAddresses {
                addresses: addresses.clone(),
                number: *number,
            });
        let stored = KnownEgress {
            entries,
            numbers: numbers.collect(),
            devices: inner.known_devices(),
            taken: inner.taken.clone(),
            sharable: inner.sharable.clone(),
            drains: inner.drains,
            is_fenced: inner.is_fenced,
        };
        if stored == inner.stored {
            return;
        }
        self.node.files.write_behind(EGRESS_FILE, stored.clone());
        inner.stored = stored;
    }
}

#[cfg(test)]
mod tests;
