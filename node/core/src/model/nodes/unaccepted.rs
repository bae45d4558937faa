//! The addresses of peers' nodes that our server has not accepted. They can end a tunnel, but get no ipcache entry, so pods
//! go on reaching the hosts that really have them.

use std::net::IpAddr;

use super::Nodes;
use crate::kernel::tables::host_key;
use crate::model::Model;

impl Nodes {
    pub(in crate::model) fn is_unaccepted(&self, index: u32, address: IpAddr) -> bool {
        let all = self.unaccepted.get(&index);
        all.is_some_and(|all| all.contains(&address))
    }
}

impl Model {
    /// Whether a peer's node or VM names this address, and it counts as an external host all the same.
    #[must_use]
    pub fn is_unaccepted(&self, address: IpAddr) -> bool {
        self.nodes
            .unaccepted
            .values()
            .any(|all| all.contains(&address))
    }

    /// Call this before a node claims its addresses, and without any once it has dropped its claims.
    pub(super) fn note_unaccepted(&mut self, index: u32, addresses: &[IpAddr]) {
        let before = self.nodes.unaccepted.get(&index);
        if before.map_or(&[][..], Vec::as_slice) == addresses {
            return;
        }
        let before = self.nodes.unaccepted.remove(&index).unwrap_or_default();
        if !addresses.is_empty() {
            self.nodes.unaccepted.insert(index, addresses.to_vec());
        }
        for address in before.iter().chain(addresses) {
            self.resolve_address(host_key(*address));
        }
    }
}
