//! The identities that use mTLS, as the last compilation has found them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::{CONFIG_MTLS, IDENTITY_ANY, POLICED_MTLS};
use clustermesh_node_core::policy::{Compiled, PolicyRecords, PolicyTables};

use super::{Inner, PolicyFeature};
use crate::contract::node::Node;

/// Clones share the IDs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Members {
    /// The identities of this node's pods among them.
    pub own: BTreeSet<u32>,
    /// The SPIFFE ID of each. Empty if `own` is.
    pub spiffe_ids: Arc<BTreeMap<u32, String>>,
    /// Some pods have the label, and the agent is in audit mode.
    pub is_ignored: bool,
}

fn members(tables: &PolicyTables) -> impl Iterator<Item = u32> {
    let policed = tables.policed.iter();
    policed.filter_map(|(identity, of)| (of.flags & POLICED_MTLS != 0).then_some(*identity))
}

fn is_used(tables: &PolicyTables) -> bool {
    members(tables).next().is_some()
}

/// Lets the eBPF programs skip mTLS while no pod of the node uses it.
pub(super) fn set_flag(node: &Node, tables: &PolicyTables) -> Result<(), Error> {
    node.settings.set_flag(CONFIG_MTLS, is_used(tables))
}

impl PolicyFeature {
    pub(crate) fn uses_mtls(&self) -> bool {
        is_used(&self.lock().tables)
    }

    /// `None` until they are known.
    pub(crate) fn mtls_members(&self) -> Option<Members> {
        self.lock().members.clone()
    }

    /// Takes the members of a compilation. While an identity keeps its entries in the maps, its peers stay, too.
    pub(super) fn keep_members(
        &self,
        inner: &mut Inner,
        compiled: &mut Compiled,
        records: &PolicyRecords,
    ) {
        let stays =
            |identity: &u32| inner.kept.contains(identity) || compiled.unknown.contains(identity);
        let mut own: BTreeSet<u32> = members(&inner.tables).filter(stays).collect();
        let mut spiffe_ids = BTreeMap::new();
        if !own.is_empty() {
            let is_shared = |identity| identity == IDENTITY_ANY;
            compiled.tables.keep(&inner.tables, is_shared);
            // After a restart only the proxy has them, so it must get no change yet.
            let Some(before) = &inner.members else { return };
            spiffe_ids = BTreeMap::clone(&before.spiffe_ids);
        }
        spiffe_ids.append(&mut compiled.spiffe_ids);
        own.extend(members(&compiled.tables));
        let mut subjects = inner.own.iter().filter_map(|of| records.subjects.get(of));
        let is_ignored = self.is_audit() && subjects.any(|of| of.mtls_flags() != 0);
        inner.members = Some(Members {
            own,
            spiffe_ids: Arc::new(spiffe_ids),
            is_ignored,
        });
    }
}
