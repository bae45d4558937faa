//! The main loop's work where the kernel takes no programs: routes carry the packets to other nodes, and rules guard the
//! tunnel.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_ebpf::abi::IDENTITY_REMOTE_NODE;
use clustermesh_node_core::endpoints::ipam::Ipam;
use clustermesh_node_core::kernel::tables::ip;

use super::MainLoop;
use crate::kernel::host::{self, Mapping, TunnelGuard, Tunnels};

impl MainLoop {
    /// Leads tunnel packets for encrypted nodes into the WireGuard devices. Until the records are `complete`, earlier ways
    /// stay.
    pub(super) async fn seal(&self, tunnels: &Tunnels, complete: bool) -> anyhow::Result<()> {
        let is_on = self.node.config.encryption.is_on();
        let devices = is_on.then(|| self.handles.encryption.ifindexes());
        let (netlink, port) = (&self.handles.netlink, self.node.config.tunnel_port);
        host::seal(netlink, port, devices.as_deref(), tunnels, complete).await?;
        Ok(())
    }

    /// Lets packets of other nodes in, unless network policies select this machine.
    pub(super) async fn guard_tunnel(&mut self) -> anyhow::Result<()> {
        let port = self.node.config.tunnel_port;
        let is_complete = self.remote_cidrs.complete;
        let selects = self.handles.policy.selects_any();
        let wanted = match selects.filter(|_| is_complete) {
            Some(is_closed) => {
                let nodes = self.node.maps.node_addresses.entries()?;
                Some(TunnelGuard {
                    port,
                    senders: nodes.iter().map(|(address, _)| ip(address)).collect(),
                    encrypted: self.encrypted_senders(),
                    own: self.own_addresses(),
                    mapping: self.mapping(),
                    is_closed,
                })
            }
            None => None,
        };
        self.tunnel_tables.keep(wanted, port).await
    }

    fn encrypted_senders(&self) -> BTreeSet<IpAddr> {
        let model = self.node.reconciler.snapshot();
        model.map_or_else(BTreeSet::new, |model| model.encrypted_senders())
    }

    /// Returns the addresses under which other nodes know this machine: those in the mesh, and those of the underlay.
    fn own_addresses(&self) -> BTreeSet<IpAddr> {
        let mut ipam = Ipam::default();
        if let Some(facts) = &self.facts {
            ipam.set_ranges(facts.pod_cidr_v4, facts.pod_cidr_v6);
        }
        let in_mesh = ipam.routers().into_iter().chain(ipam.health());
        let underlay = self.underlay.addresses.iter().copied();
        in_mesh
            .chain(underlay)
            .chain(self.underlay.device_address)
            .collect()
    }

    /// Returns this machine's mapped addresses.
    fn mapping(&self) -> Mapping {
        let known = self.node.reconciler.snapshot().zip(self.facts.as_ref());
        known.map_or_else(Mapping::default, |(model, facts)| {
            let nodes = model.nodes_of_pod_cidrs();
            let mapping = Mapping::new(&nodes, facts);
            let Some(IpAddr::V4(own)) = self.underlay.of_family(true) else {
                return mapping;
            };
            let cluster = &self.node.config.cluster;
            mapping.with_tunnel_addresses(&nodes, cluster, own, &model.own_spares(own))
        })
    }

    /// Returns whether the kernel takes no programs, so that routes carry the packets.
    pub(super) fn is_reduced(&self) -> bool {
        self.handles.is_reduced()
    }

    /// Returns the paths to other nodes, for routes.
    pub(super) fn tunnels(&self) -> Tunnels {
        let endpoints = self.handles.endpoints.watch().borrow().clone();
        // A machine has one endpoint: itself.
        let identity = endpoints
            .first()
            .map_or(IDENTITY_REMOTE_NODE, |own| own.identity);
        let nodes = match self.node.reconciler.snapshot().as_ref() {
            Some(model) => model.nodes_of_pod_cidrs(),
            None => Vec::new(),
        };
        let port = self.node.config.tunnel_port;
        Tunnels::new(&nodes, &self.underlay, identity, port)
    }
}
