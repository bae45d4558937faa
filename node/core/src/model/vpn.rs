//! Nodes of peers to which the host routes through a VPN device.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::Model;
use super::sources::OWN;
use crate::settings::VpnDevice;

impl Model {
    /// The addresses to which this node sends unencrypted tunnel packets for other clusters.
    #[must_use]
    pub fn plain_peer_endpoints(&self) -> BTreeSet<IpAddr> {
        let nodes = self.remote_nodes().filter(|node| {
            node.source != OWN
                && self.protection(node.source, node.name, node.record)
                    == super::encryption::Protection::Clear
        });
        nodes
            .filter_map(|node| Some(self.path_to(node.record)?.0))
            .collect()
    }

    /// Sets the device for each of them that the underlay does not lead to.
    pub fn set_vpn_routes(&mut self, routes: BTreeMap<IpAddr, VpnDevice>) {
        self.nodes.vpn_routes = routes.into();
        self.renew_nodes(|(source, _)| *source != OWN);
    }
}
