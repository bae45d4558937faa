//! The ipcache entries of [`NodeRecord::overlay_addresses`].

use clustermesh_ebpf_abi::NODE_INDEX_LOCAL;

use crate::model::Model;
use crate::model::addresses::Origin;
use crate::model::sources::OWN;
use crate::records::NodeRecord;

impl Model {
    /// Makes or drops the claims of another node of this cluster.
    pub(super) fn claim_overlay_addresses(&mut self, record: &NodeRecord, index: u32) {
        // A report counts only if this node has a tunnel, too. In a VPC it could name any host, such as the API server.
        let is_believed = record.pod_networks.is_empty() || self.nodes.has_overlay;
        for ip in record.overlay_addresses() {
            if is_believed {
                self.claim_overlay_address(ip, index);
            } else {
                self.drop_claim(ip.into(), OWN, Origin::Node(index));
            }
        }
    }

    pub(super) fn follow_own_overlay(&mut self, own: Option<&NodeRecord>) {
        let has_overlay = own.is_some_and(|own| own.overlay_addresses().next().is_some());
        if std::mem::replace(&mut self.nodes.has_overlay, has_overlay) != has_overlay {
            self.renew_overlay_addresses();
        }
    }

    /// Makes or drops the claims of all other nodes of this cluster.
    fn renew_overlay_addresses(&mut self) {
        let nodes = Vec::from_iter(self.nodes.of(OWN).map(|(_, node)| node.clone()));
        for node in nodes {
            if let Some(index) = node.index.filter(|index| *index != NODE_INDEX_LOCAL) {
                self.claim_overlay_addresses(&node.record, index);
            }
        }
    }
}
