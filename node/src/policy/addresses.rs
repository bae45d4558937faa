//! Policies for the addresses of this host that the mesh does not route to.
//!
//! A node reports them, so that rules count them as the node. A VM's word counts for nothing, so it filters at those
//! addresses itself. Its table stays while no agent runs.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use clustermesh_api::limits::MAX_OTHER_ADDRESSES_PER_NODE;
use clustermesh_conditions::catalogue::agent::KERNEL_WRITE_FAILS;
use clustermesh_ebpf::abi::REFERRAL_PORT;
use clustermesh_nftables::{Table, TableId};
use clustermesh_node_core::encryption::mesh_prefixes::PrefixKind;
use clustermesh_node_core::policy::Machine;
use clustermesh_process::Drain;
use clustermesh_rpc::v1::Hello;
use ipnetwork::IpNetwork;
use tracing::info;

use super::{PolicyFeature, host_boot};
use crate::base::state::MACHINE_RULES_FILE;
use crate::base::ticks;
use crate::contract::feature::Ports;
use crate::contract::inputs::{Input, Topic};
use crate::endpoints::is_machine;
use crate::kernel::host::{HOST_DEVICE, HostAddresses, host_addresses};
use crate::netlink::{self, Keeper, Wanted};

pub const TABLE: TableId = TableId::inet("clustermesh_machine");
/// Interval at which a node lists its addresses while they change. The kernel then describes every pod's interface, too.
const LIST_EVERY: Duration = Duration::from_secs(2);
/// The same interval while the kernel reports no change.
const IDLE_LIST_EVERY: Duration = Duration::from_secs(30);

/// Tells the server about changes of a node's addresses, until the drain.
pub async fn report(policy: Arc<PolicyFeature>, drain: Drain) {
    let mut listings = ticks::after_changes(LIST_EVERY);
    let mut idle_listings = ticks::every(IDLE_LIST_EVERY);
    let mut changes = netlink::address_changes().ok();
    loop {
        tokio::select! {
            () = listings.tick() => {
                if changes.as_ref().is_some_and(|of| matches!(of.has_changed(), Ok(false))) {
                    continue;
                }
            }
            () = idle_listings.tick() => {}
            () = drain.draining() => return,
        }
        if let Some(changes) = &mut changes {
            changes.mark_unchanged();
        }
        if policy.list_addresses().await {
            policy.node.signals.hello_changes.send_replace(());
        }
    }
}

/// Reconciles a VM's table until the drain.
pub async fn filter(policy: Arc<PolicyFeature>, mut input: Input, ports: Ports, drain: Drain) {
    let mut keeper = Keeper::new(TABLE);
    let mut checks = ticks::after_changes(keeper.next_check());
    let mut policies = policy.node.inputs.subscribe(&[Topic::Policies]);
    let (mut latest, mut compiled_for) = (None, None);
    let mut maps = policy.node.inputs.subscribe(&[Topic::Maps]);
    let (mut backends, mut stored) = (BTreeSet::new(), host_boot::Stored::new(MACHINE_RULES_FILE));
    let mut has_told = false;
    loop {
        tokio::select! {
            () = checks.tick() => {}
            () = input.changed(), if !keeper.has_fault() => {}
            () = drain.draining() => return,
        }
        let pass = input.begin();
        let pods = policy.node.pods.borrow().clone();
        let identity = pods.iter().find(|of| is_machine(of)).map(|of| of.identity);
        let mut is_due =
            policies.has_changed().unwrap_or(false) || latest.is_none() || compiled_for != identity;
        policies.mark_unchanged();
        if is_due || maps.has_changed().unwrap_or(false) {
            maps.mark_unchanged();
            let now = identity.map_or_default(|identity| policy.external_backends(identity));
            is_due |= std::mem::replace(&mut backends, now) != backends;
        }
        if is_due {
            latest =
                identity.and_then(|identity| policy.machine_table(identity, &ports, &backends));
            compiled_for = identity;
        }
        if !has_told && matches!(latest, Some(Some(_))) {
            has_told = true;
            info!(
                "ingress policies restrict only senders that the mesh knows by their address; use this machine's firewall for all others"
            );
        }
        let wanted = latest.as_ref().map(|table| table.as_ref().into());
        let outcome = keeper.keep(wanted.unwrap_or(Wanted::Unknown)).await;
        if let (true, Some(table)) = (is_due, &latest) {
            stored.follow(&policy.node.files, (table.as_ref(), false), Table::clone);
        }
        keeper.note(&outcome);
        let failure = "cannot write the rules of network policies for this machine's other addresses; those of before stay";
        policy.findings.note(&KERNEL_WRITE_FAILS, &outcome, failure);
        checks.next_as_every(keeper.next_check());
        if outcome.is_ok() {
            input.finish(pass);
        }
    }
}

/// The floating addresses of load balancers and egress gateways are not the node's. Reporting them would also reopen its session in
/// each failover.
async fn without_floating() -> Option<HostAddresses> {
    let mut found = host_addresses()?;
    if !found.virtual_ones.is_empty() {
        let handle = netlink::connect().ok()?;
        let held = netlink::held_addresses(&handle).await.ok()?;
        let fixed = held.iter().filter(|of| !of.is_floating);
        let fixed: BTreeSet<IpAddr> = fixed.map(|of| of.ip).collect();
        found.virtual_ones.retain(|ip| fixed.contains(ip));
        // In IPVS mode, kube-proxy has a fixed copy of each Service's address.
        for of in held.iter().filter(|of| of.is_floating) {
            found.virtual_ones.remove(&of.ip);
        }
    }
    Some(found)
}

impl PolicyFeature {
    fn addresses(&self) -> MutexGuard<'_, HostAddresses> {
        self.addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Lists a node's addresses anew; true if they have changed.
    pub(super) async fn list_addresses(&self) -> bool {
        let Some(found) = without_floating().await else {
            return false;
        };
        let mut held = self.addresses();
        let has_changed = *held != found;
        *held = found;
        has_changed
    }

    /// Adds the addresses that were listed last.
    pub(super) fn report_addresses(&self, hello: &mut Hello) {
        let texts = |all: &BTreeSet<IpAddr>| -> Vec<String> {
            let first = all.iter().take(MAX_OTHER_ADDRESSES_PER_NODE);
            first.map(IpAddr::to_string).collect()
        };
        let held = self.addresses();
        hello.other_addresses = texts(&held.lasting);
        hello.virtual_addresses = texts(&held.virtual_ones);
        let listed = &self.node.config.node_networks;
        let networks = if listed.is_empty() {
            &held.networks
        } else {
            listed
        };
        hello.node_networks = networks
            .iter()
            .take(MAX_OTHER_ADDRESSES_PER_NODE)
            .map(ToString::to_string)
            .collect();
    }

    /// Says that the node has more addresses than it can report.
    pub(super) fn address_fault(&self) -> Option<String> {
        let held = self.addresses();
        let mut lists = [&held.lasting, &held.virtual_ones].into_iter();
        let first = lists.find_map(|all| all.iter().nth(MAX_OTHER_ADDRESSES_PER_NODE))?;
        Some(format!(
            "this node has more than {MAX_OTHER_ADDRESSES_PER_NODE} addresses of one kind. Policies treat {first} and higher ones as \
             external; deny them by CIDR"
        ))
    }

    /// Returns `None` until the policies of the identity are known. The present rules then stay.
    #[expect(clippy::option_option, reason = "unknown, or no table, or a table")]
    fn machine_table(
        &self,
        identity: u32,
        ports: &Ports,
        external_backends: &BTreeSet<SocketAddr>,
    ) -> Option<Option<Table>> {
        let model = self.node.reconciler.snapshot();
        let model = model.as_ref().filter(|model| model.is_listed())?;
        let inner = self.lock();
        if !inner.known.contains(&identity) || inner.kept.contains(&identity) {
            return None;
        }
        let prefixes = model.mesh_prefixes().into_iter();
        let pods = prefixes.filter(|of| of.kind == PrefixKind::Pods);
        let pods: Vec<IpNetwork> = pods.map(|of| of.prefix).collect();
        // Servers call a VM that has lost them, and relay the requests for its flows.
        let tcp_ports = [&ports.tcp[..], ports.flows.as_slice(), &[REFERRAL_PORT]].concat();
        Some(inner.tables.machine_rules(&Machine {
            table: TABLE,
            identity,
            device: HOST_DEVICE,
            nodes: &model.policies().nodes,
            pods: &pods,
            udp_ports: &ports.udp,
            tcp_ports: &tcp_ports,
            external_backends,
        }))
    }

    /// Empty unless policies restrict this identity.
    fn external_backends(&self, identity: u32) -> BTreeSet<SocketAddr> {
        let is_restricted = self.lock().tables.restricts(identity);
        let model = self.node.reconciler.snapshot().filter(|_| is_restricted);
        model.map_or_default(|model| model.external_backends())
    }
}
