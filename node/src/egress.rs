//! Brings egress policies into the kernel, and does this node's part as a gateway.
//!
//! Every round follows the records and the probes of gateways. A dead gateway is replaced in the same round in which
//! services drop the backends of the dead node. The library `clustermesh-egress-gw` does the machine's part of a
//! gateway.

mod config;
mod copies;
mod devices;
mod duty;
mod feature;
mod lease;
pub mod log;
mod machine;
mod metrics;
mod outwards;
mod own;
mod probes;
mod shares;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard, PoisonError};

use clustermesh_api::v1::EgressReport;
use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{
    CONFIG_EGRESS, CONFIG_EGRESS_FAST, CONNECTION_OF_POD, ConnectionKey, ConnectionValue,
    EgressKey, EgressValue, way_gateway, way_group,
};
use clustermesh_egress_gw::{Duty, Faults, TABLE};
use clustermesh_node_core::Model;
use clustermesh_node_core::egress::{
    Compiled, EGRESS_ENTRIES_WANTED_MAX, KnownAddresses, KnownEgress, KnownEntry, Place, Rank,
    Records, Service, Sight, compile, group,
};
use clustermesh_node_core::kernel::plan::changes;
use clustermesh_node_core::policy::PolicyNode;
use clustermesh_node_core::records::PROTOCOL_TCP;
use ipnetwork::IpNetwork;
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::base::metrics::label;
use crate::contract::node::Node;
use crate::health::{HealthFeature, Liveness};
use crate::kernel::maps::write;
use crate::netlink;

pub use clustermesh_ebpf::abi::CONTROL_MARK;
use config::Egress;
use copies::Copies;
use metrics::EgressMetrics;

/// After a change, connections through gateways no longer in use are checked this many times.
const SWEEPS: u8 = 2;

/// The entries and the duty of an earlier run.
const EGRESS_FILE: &str = "egress.json";
/// Directory of the gateway's log, in the state directory.
const LOG_DIR: &str = "egress-log";

/// Keeps the egress map in step with the records and the gateways that answer.
pub struct EgressFeature {
    node: Node,
    config: Egress,
    metrics: EgressMetrics,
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
    /// Connections of other gateways whose addresses this one may have next.
    copies: Copies,
    /// Notifies tasks after the entries have changed.
    written: watch::Sender<()>,
}

#[derive(Default)]
struct Inner {
    /// The contents of the map.
    entries: HashMap<EgressKey, EgressValue>,
    /// The gateway service that the machine provides at present.
    service: Service,
    /// Numbers of sets of addresses. They are never reused, because packets may still carry them.
    numbers: BTreeMap<Vec<IpAddr>, u8>,
    /// Addresses that the machine has only as a gateway.
    taken: BTreeSet<IpAddr>,
    /// Those of them that it has given up, and that a cloud still assigns to it.
    assigned: BTreeSet<IpAddr>,
    /// Those that it has given up, and whose connections the kernel still translates.
    left_over: BTreeSet<IpAddr>,
    /// True if the last attempt to end those connections failed.
    cannot_forget: bool,
    devices: duty::Devices,
    /// The last request to the hook, by address.
    asked: BTreeMap<IpAddr, machine::Asked>,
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
    /// Addresses that this gateway has for now, and shares with others.
    shared: BTreeSet<IpAddr>,
    /// Addresses that gateways share by any policy that names this one, whether or not it has them now.
    sharable: BTreeSet<IpAddr>,
    /// True while this gateway may not have such addresses, because another one may have them.
    is_fenced: bool,
    /// True if the node's service has changed, or a map call failed.
    is_due: bool,
    has_missed: bool,
    /// Identities whose entries do not fit into the map.
    too_large: BTreeSet<u32>,
    /// Identities whose packets this gateway refuses, because it cannot tell which address they should get.
    unclear: BTreeSet<u32>,
    /// Policies without a living gateway.
    closed: BTreeSet<String>,
    stored: KnownEgress,
}

impl EgressFeature {
    /// Takes over the kernel's entries. After a boot the map is empty. Packets that policies selected before are
    /// dropped then until the records have been read.
    ///
    /// # Errors
    /// The map or the state folder cannot be read or written.
    fn take_over(node: Node, metrics: EgressMetrics) -> anyhow::Result<Self> {
        let stored: KnownEgress = node.files.read_or_default(EGRESS_FILE)?;
        let mut entries: HashMap<EgressKey, EgressValue> =
            node.maps.egress.entries()?.into_iter().collect();
        if entries.is_empty() {
            let closed: Vec<(EgressKey, EgressValue)> =
                stored.entries.iter().map(KnownEntry::closed).collect();
            node.maps.egress.upsert(&closed)?;
            entries.extend(closed);
        }
        let numbers: BTreeMap<Vec<IpAddr>, u8> = stored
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
        let keeper = Self {
            config: node.config.section::<Egress>().into_owned(),
            liveness: node.features.get::<HealthFeature>()?.liveness.clone(),
            node,
            metrics,
            is_fast_gateway: watch::Sender::default(),
            gateway_devices: watch::Sender::default(),
            source_ports: watch::Sender::default(),
            report: watch::Sender::default(),
            has_own_egress: watch::Sender::default(),
            inner: Mutex::new(Inner { entries, ..inner }),
            duty: watch::Sender::new(None),
            copies: Copies::default(),
            written: watch::Sender::new(()),
        };
        keeper.tell(&keeper.lock());
        // The connections of an earlier run go on.
        let was_gateway = keeper.lock().service.is_ready || !keeper.node.maps.sources.is_empty()?;
        keeper.set_fast(was_gateway && keeper.may_be_fast())?;
        Ok(keeper)
    }

    /// Returns whether the kernel programs are to translate connections when this node is a gateway.
    fn may_be_fast(&self) -> bool {
        self.config.fast && self.node.signals.reduced.borrow().is_none()
    }

    /// Makes the programs look for a gateway's connections, or stop.
    fn set_fast(&self, is_fast: bool) -> Result<(), Error> {
        let signal = &self.is_fast_gateway;
        if *signal.borrow() != is_fast {
            self.node.settings.set_flag(CONFIG_EGRESS_FAST, is_fast)?;
            signal.send_replace(is_fast);
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Brings the kernel in step with the records and the living gateways; false if something must be tried again.
    fn follow(&self, model: &mut Model) -> bool {
        let mut inner = self.lock();
        let has_news = model.take_egress_changed();
        let mut sights = Vec::new();
        let mut left = BTreeSet::new();
        for (name, policy) in model.egress_policies() {
            let group = group(&policy.status.gateways);
            for gateway in &policy.status.gateways {
                let sight = model.see_gateway(name, gateway);
                if let Place::Node(index) = sight.place
                    && sight.rank >= Rank::Unable
                {
                    left.insert((index, group));
                }
                sights.push(sight);
            }
        }
        let (node, inside) = (model.own_node(), self.inside());
        // A new store that lacks policies was not told to delete them.
        let keeps_all = model.is_distrusted();
        let is_due = has_news || inner.is_due || inner.keeps_all != keeps_all;
        if !is_due && inner.sights == sights && inner.node == node && inner.inside == inside {
            return true;
        }
        self.assign(&mut inner, model, keeps_all);
        inner.service.devices = inner.known_devices();
        let records = Records {
            policies: model.egress_policies(),
            subjects: &model.policies().subjects,
            node: node.as_ref(),
            inside: &inside,
            service: &inner.service,
        };
        let see = |name: &_, gateway: &_| model.see_gateway(name, gateway);
        let mut compiled = compile(&records, see, EGRESS_ENTRIES_WANTED_MAX);
        if keeps_all {
            for (key, value) in &inner.entries {
                compiled.entries.entry(*key).or_insert(*value);
            }
        }
        self.report(&mut inner, model, &compiled);
        let written = self.write(&mut inner, compiled);
        inner.has_missed = written.is_err();
        inner.is_due = written.is_err();
        (inner.sights, inner.node) = (sights, node);
        (inner.inside, inner.keeps_all) = (inside, keeps_all);
        if inner.left != left {
            (inner.left, inner.sweeps) = (left, SWEEPS);
        }
        match written {
            Ok(()) => {
                self.store(&mut inner);
                true
            }
            Err(cause) => {
                error!(
                    error = %cause,
                    "cannot write all egress policies to the kernel; some are missing or outdated; retrying"
                );
                let failures = &self.node.metrics.map_failures;
                failures.get_or_create(&label("map", "egress")).inc();
                // It is unknown which entries the kernel accepted.
                match self.node.maps.egress.entries() {
                    Ok(entries) => inner.entries = entries.into_iter().collect(),
                    Err(cause) => {
                        error!(error = %cause, "cannot read the egress map after a failed write; retrying")
                    }
                }
                false
            }
        }
    }

    /// Returns the networks that belong to the mesh according to the server, and this machine's addresses.
    fn inside(&self) -> Vec<IpNetwork> {
        let signals = &self.node.signals;
        let own = signals.underlay.borrow().addresses.clone();
        let mut inside: Vec<IpNetwork> = own.into_iter().map(IpNetwork::from).collect();
        if let Some(facts) = &*signals.facts.borrow() {
            inside.extend(&facts.service_cidrs);
            inside.extend(&facts.cluster_pod_cidrs);
        }
        inside
    }

    /// Adds new entries before it deletes old ones, because a longer prefix may replace a shorter one.
    fn write(&self, inner: &mut Inner, compiled: Compiled) -> Result<(), Error> {
        let Node { maps, settings, .. } = &self.node;
        let wanted = compiled.entries;
        let [new, old] = changes(&wanted, &inner.entries);
        write(&maps.egress, &new)?;
        settings.set_flag(CONFIG_EGRESS, !wanted.is_empty())?;
        write(&maps.egress, &old)?;
        inner.selected = wanted.keys().map(|key| key.identity).collect();
        inner.entries = wanted;
        self.written.send_replace(());
        Ok(())
    }

    fn report(&self, inner: &mut Inner, model: &Model, compiled: &Compiled) {
        let metrics = &self.metrics;
        if inner.too_large != compiled.too_large {
            inner.too_large.clone_from(&compiled.too_large);
            let count = inner.too_large.len();
            metrics
                .too_large
                .set(i64::try_from(count).unwrap_or(i64::MAX));
            if count == 0 {
                info!("all egress policies fit into the kernel map again");
            } else {
                error!(
                    identities = ?inner.too_large,
                    "egress policies need more than {EGRESS_ENTRIES_WANTED_MAX} entries: pods of these identities reach no \
                     outside network; name fewer destinations"
                );
            }
        }
        if inner.unclear != compiled.unclear {
            inner.unclear.clone_from(&compiled.unclear);
            if !inner.unclear.is_empty() {
                error!(
                    identities = ?inner.unclear,
                    "egress policies for pods of different nodes give them different addresses on this gateway, which \
                     cannot tell them apart: it takes no packets of these identities from other nodes; name another \
                     gateway in one of the policies"
                );
            }
        }
        let policies = model.egress_policies().iter();
        let closed: BTreeSet<String> = policies
            .filter(|(name, policy)| {
                let mut gateways = policy.status.gateways.iter();
                !gateways.any(|gateway| model.see_gateway(name, gateway).is_open())
            })
            .map(|(name, _)| name.to_string())
            .collect();
        if inner.closed != closed {
            if closed.is_empty() {
                info!("all egress policies have a gateway again");
            } else {
                warn!(
                    policies = ?closed,
                    "no gateway of these egress policies answers; their pods do not reach the destinations; check the gateways"
                );
            }
            metrics
                .policies_without_gateway
                .set(i64::try_from(closed.len()).unwrap_or(i64::MAX));
            inner.closed = closed;
        }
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
        for connections in [&maps.kept_connections, &maps.connections] {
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

    /// Sets the reasons why this node cannot serve as a gateway.
    fn set_faults(&self, faults: Faults) {
        let mut inner = self.lock();
        inner.faults = faults;
        self.tell(&inner);
    }

    /// Makes new connections use other gateways, or this one again. Connections that are translated here continue. The
    /// setting outlives the process.
    pub fn set_draining(&self, drains: bool) {
        let mut inner = self.lock();
        inner.drains = drains;
        self.store(&mut inner);
        self.tell(&inner);
    }

    /// Returns whether new connections are to use other gateways.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.lock().drains
    }

    /// Forbids this gateway the addresses that it shares with others, or allows them again. Returns false if that is no news.
    fn set_fenced(&self, is_fenced: bool) -> bool {
        let mut inner = self.lock();
        if inner.is_fenced == is_fenced {
            return false;
        }
        inner.is_fenced = is_fenced;
        inner.is_due = true;
        self.metrics.fenced.set(is_fenced.into());
        if is_fenced && !inner.shared.is_empty() {
            warn!(
                addresses = ?inner.shared,
                "neither a server nor most other nodes answer this egress gateway; it gives up the addresses that it shares, \
                 because the next gateway will take them"
            );
        }
        true
    }

    /// Returns the ports that translated connections may have; `None` = any.
    fn source_ports(&self) -> Option<RangeInclusive<u16>> {
        self.source_ports.borrow().clone()
    }

    /// Keeps a copy of the connections under addresses that this gateway is about to give up. If nobody else takes these, it has
    /// them again soon.
    fn keep_own_connections(&self) {
        // The next round empties the list.
        let addresses = self.shared();
        match outwards::entries::all_translations(&self.node.maps) {
            Ok(found) => self.copies.note_own(&addresses, &found),
            Err(error) => {
                let error = format!("{error:#}");
                warn!(
                    error,
                    ?addresses,
                    "connections under shared addresses break, because this gateway is cut off"
                );
            }
        }
    }

    /// Returns the addresses that this gateway has for now, and shares with others.
    fn shared(&self) -> BTreeSet<IpAddr> {
        self.lock().shared.clone()
    }

    /// Tells all nodes through the session.
    fn tell(&self, inner: &Inner) {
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

    /// Remembers whether the machine has an address only as a gateway.
    fn note_taken(&self, ip: IpAddr, is_taken: bool) {
        let mut inner = self.lock();
        inner.assigned.remove(&ip);
        if is_taken {
            inner.left_over.remove(&ip);
            inner.taken.insert(ip);
        } else {
            inner.taken.remove(&ip);
        }
        self.store(&mut inner);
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
        };
        if stored == inner.stored {
            return;
        }
        match self.node.files.write(EGRESS_FILE, &stored) {
            Ok(()) => inner.stored = stored,
            Err(error) => {
                warn!(%error, "cannot store the egress policies; a start without the server would use older ones");
            }
        }
    }
}

#[cfg(test)]
mod tests;
