//! Encryption's part in the work of the main loop, which attaches the eBPF programs and writes the routes.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use clustermesh_ebpf::abi::{CONFIG_ENCRYPT_NODES, CONFIG_STRICT, NodeConfig, WIREGUARD_MARK};
use clustermesh_encryption::link::set_segments_max;
use clustermesh_encryption::userspace::udp::segments_per_call;
use clustermesh_node_core::WireguardState;
use rtnetlink::Handle;
use tracing::warn;

use super::EncryptionFeature;
use crate::base::state::NodeFacts;
use crate::kernel::host::HOST_DEVICE;
use crate::netlink::{self, NetlinkError};

impl EncryptionFeature {
    /// Returns the WireGuard devices that need an eBPF program.
    pub fn ifindexes(&self) -> Vec<u32> {
        match &self.devices {
            Some(devices) => devices.ifindexes(),
            None => self.left_over.borrow().clone(),
        }
    }

    /// Returns whether every uplink needs the program that stops unencrypted packets.
    pub fn guards_uplinks(&self) -> bool {
        let settings = &self.node.config.encryption;
        settings.strict || settings.nodes
    }

    /// Adds flags, devices and ports to the settings of the eBPF programs.
    pub fn add_settings(&self, config: &mut NodeConfig) {
        let Some(devices) = &self.devices else { return };
        let settings = &self.node.config.encryption;
        if settings.strict {
            config.flags |= CONFIG_STRICT;
        }
        if settings.nodes {
            config.flags |= CONFIG_ENCRYPT_NODES;
        }
        config.wireguard_mark = WIREGUARD_MARK;
        fill(&mut config.wireguard_ifindexes, devices.ifindexes());
        let big_endian = |ports: Vec<u16>| ports.into_iter().map(u16::to_be_bytes);
        fill(&mut config.wireguard_ports_be, big_endian(devices.ports()));
        let control_ports = big_endian(settings.control_ports.clone());
        fill(&mut config.control_ports_be, control_ports);
    }

    /// Returns the state of the devices. A new model needs it before the first listing, so that encrypted traffic stays encrypted.
    pub fn wireguard_state(&self) -> WireguardState {
        self.devices
            .as_ref()
            .map(|devices| devices.state())
            .unwrap_or_default()
    }

    /// Writes the prefixes of strict mode, which depend on the server's facts and on the underlay.
    pub fn write_prefixes(&self, facts: &NodeFacts) -> Result<(), clustermesh_ebpf::Error> {
        self.guard.iter().try_for_each(|guard| guard.fill(facts))
    }

    /// Notes that eBPF programs enforce strict mode, so that pods may start.
    pub fn set_enforced(&self) {
        if let Some(guard) = &self.guard {
            guard.set_attached();
        }
    }

    /// Returns the limit of segments in a GSO packet, so that the device in user space takes it in one call.
    pub fn segments_max(&self) -> Option<u32> {
        let mtu = self.node.signals.underlay.borrow().wireguard_mtu;
        let mtu = usize::try_from(mtu).unwrap_or(usize::MAX);
        self.devices.as_ref().map(|_| segments_per_call(mtu))
    }

    /// Applies that limit to the host's packets into the mesh, as CNI ADD does to those of pods.
    pub fn limit_segments(&self) {
        let segments = self.segments_max().unwrap_or(u16::MAX.into());
        if let Err(error) = set_segments_max(HOST_DEVICE, segments) {
            warn!(%error, "cannot limit the segments of the host's packets; its encrypted connections may be slower");
        }
    }

    /// Limits the host's own packets to encrypted nodes to WireGuard's MTU. Longer ones would be fragmented once they
    /// are encrypted, and not every network passes fragments. WireGuard's own datagrams carry a mark and may be as long
    /// as the underlay allows.
    pub async fn limit_sizes(&self, netlink: &Handle) -> Result<(), NetlinkError> {
        let is_wanted = self.node.config.encryption.nodes;
        if !is_wanted && !self.has_size_limits.load(Ordering::Relaxed) {
            return Ok(());
        }
        // The earlier limits hold until the nodes are known. One of these nodes may be the server, now reached by
        // another route.
        let Some(sizes) = self.node.reconciler.read(|model| model.encrypted_mtus()) else {
            return netlink::follow_routes(netlink).await;
        };
        let sizes = if is_wanted { sizes } else { BTreeMap::new() };
        netlink::set_sizes_table(netlink, is_wanted.then_some(WIREGUARD_MARK)).await?;
        netlink::limit_sizes(netlink, &sizes).await?;
        self.has_size_limits.store(is_wanted, Ordering::Relaxed);
        Ok(())
    }
}

fn fill<T>(places: &mut [T], values: impl IntoIterator<Item = T>) {
    for (place, value) in places.iter_mut().zip(values) {
        *place = value;
    }
}
