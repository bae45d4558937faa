//! Node records that bring only other WireGuard keys. A rotation has two of them for each node of the mesh.

use std::sync::Arc;

use clustermesh_ebpf_abi::{NODE_INDEX_LOCAL, NodeValue};

use crate::kernel::tables;
use crate::model::Model;
use crate::model::sources::SourceId;
use crate::records::NodeRecord;

impl Model {
    /// Takes such a record without claiming the node's addresses again. Returns false if more changes than its keys and its device.
    pub(super) fn rekey_node(
        &mut self,
        source: SourceId,
        name: &str,
        record: &Arc<NodeRecord>,
    ) -> bool {
        let Some((index, value)) = self.rekeyed_value(source, name, record) else {
            return false;
        };
        if self.wanted.nodes.set(index, value) {
            self.dirty.insert(tables::Key::Node(index));
        }
        self.nodes
            .insert((source, name.into()), Arc::clone(record), Some(index));
        self.nodes_changed = true;
        // Routes in reduced mode name the device. Besides, routes and policies keep the old records until they look again.
        self.pod_cidrs_changed = true;
        self.policies.have_nodes_changed = true;
        true
    }

    fn rekeyed_value(
        &self,
        source: SourceId,
        name: &str,
        record: &NodeRecord,
    ) -> Option<(u32, NodeValue)> {
        let held = self.nodes.get(source, name)?;
        let index = held.index.filter(|index| *index != NODE_INDEX_LOCAL)?;
        if held.record.keys == record.keys
            || !held.record.is_same_but_for_keys(record)
            || self.rival_of(source, record, Some(index)).is_some()
        {
            return None;
        }
        let value = self.node_value(source, name, record)?;
        // The flags decide whether a peer's node gets its addresses in a local network.
        let before = NodeValue {
            egress_ifindex: value.egress_ifindex,
            ..*self.wanted.nodes.get(&index)?
        };
        (value == before).then_some((index, value))
    }
}
