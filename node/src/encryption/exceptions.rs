//! Guards the pod CIDRs that lie in a VM's `routes.except`, or in its own routes within the cluster's range, before their pods become backends.
//!
//! The route for the cluster's range catches the packets for a new node until that has its own route. An exception lacks it, and the
//! main loop writes routes and kill switch only after the round.

use std::collections::BTreeSet;

use clustermesh_conditions::catalogue::wireguard::KILL_SWITCH_MISSING;
use clustermesh_nftables::{Batch, Ip, TableId};
use clustermesh_node_core::Snapshot;
use clustermesh_node_core::encryption::kill_switch::{Carrier, PodRanges, Rules};
use clustermesh_node_core::host_routes::overlap;
use clustermesh_node_core::masquerade::Members;
use ipnetwork::IpNetwork;
use parking_lot::Mutex;

use crate::contract::findings::Findings;
use crate::contract::node::Node;
use crate::kernel::host::HOST_DEVICE;
use crate::netlink;

pub(super) const TABLE: TableId = TableId::inet("clustermesh_exceptions");

#[derive(Default)]
pub(crate) struct ExceptionGuard {
    /// The parts of the cluster's ranges that the host routes.
    of_host: Mutex<Vec<IpNetwork>>,
    /// The pod CIDRs in the table; `None` while the kernel may hold those of an earlier run.
    written: Mutex<Option<BTreeSet<IpNetwork>>>,
}

impl ExceptionGuard {
    /// Takes the parts of the cluster's ranges that the host routes, for the following rounds.
    pub fn set(&self, of_host: Vec<IpNetwork>) {
        *self.of_host.lock() = of_host;
    }

    /// Writes the table if its pod CIDRs have changed. After a failure, the next round tries again.
    pub fn follow(&self, node: &Node, findings: &Findings, now: &Snapshot) {
        if node.config.machine.is_none() {
            return;
        }
        let (of_host, mut wanted) = (self.of_host.lock().clone(), BTreeSet::new());
        if !of_host.is_empty() {
            wanted = now.encrypted_pod_cidrs();
            wanted.retain(|cidr| of_host.iter().any(|part| overlap(*part, *cidr)));
        }
        let mut written = self.written.lock();
        if written.as_ref() == Some(&wanted) {
            return;
        }
        let rules = Rules {
            only_from: None,
            versions: Ip::BOTH.into(),
            services: Vec::new(),
            confined: Vec::new(),
            ranges: PodRanges::default(),
            has_stale_addresses: false,
            carrier: Carrier::Programs(HOST_DEVICE),
        };
        let batch = match wanted.is_empty() {
            true => Batch::delete(TABLE),
            false => Batch::replace(&rules.table(TABLE, &Members::from_iter(wanted.clone()))),
        };
        // A kernel without nftables has no table to delete.
        let outcome = netlink::commit_blocking(&batch).or_else(|error| match wanted.is_empty() {
            true => Ok(()),
            false => Err(error),
        });
        let failure = "cannot guard the pods within routes.except";
        findings.note(&KILL_SWITCH_MISSING, &outcome, failure);
        *written = outcome.is_ok().then_some(wanted);
    }
}
