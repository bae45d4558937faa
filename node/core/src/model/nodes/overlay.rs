//! The ipcache entries of [`NodeRecord::overlay_addresses`]. Released versions count these as `world`, so they need strict peers.

use clustermesh_ebpf_abi::NODE_INDEX_LOCAL;

use crate::model::Model;
use crate::model::addresses::Origin;
use crate::model::sources::OWN;
use crate::records::NodeRecord;

impl Model {
    /// Makes or drops the claims of another node of this cluster.
    pub(super) fn claim_overlay_addresses(&mut self, record: &NodeRecord, index: u32) {
        for ip in record.overlay_addresses() {
            if self.policies().has_strict_peers {
                self.claim_overlay_address(ip, index);
            } else {
                self.drop_claim(ip.into(), OWN, Origin::Node(index));
            }
        }
    }

    /// The same for all of them, after the cluster has adopted or ended strict peers.
    pub(in crate::model) fn renew_overlay_addresses(&mut self) {
        let nodes = Vec::from_iter(self.nodes.of(OWN).map(|(_, node)| node.clone()));
        for node in nodes {
            if let Some(index) = node.index.filter(|index| *index != NODE_INDEX_LOCAL) {
                self.claim_overlay_addresses(&node.record, index);
            }
        }
    }
}
