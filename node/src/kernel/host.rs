//! The machine's own network: its underlay, the pair `cm_host` and `cm_net` between host and pods, and routes to pods.

mod conditions;
mod kill_switch;
mod last_session;
mod own_addresses;
mod pair;
mod routes;
mod tunnel_address;
mod tunnel_guard;
mod tunnel_mapping;
mod tunnel_sender;
mod tunnels;
mod underlay;
mod uplinks;

pub(crate) use conditions::{
    nodes_over_ipv6, programs_before_ours, queue_without_packets, silent_nodes, tunnel_port,
};
pub use kill_switch::arm_at_boot;
pub(crate) use kill_switch::{KillSwitch, remove_kill_switch};
pub use last_session::{last_session, remember_session};
pub use own_addresses::{HostAddresses, device_with, host_addresses, is_behind_nat, own_addresses};
pub(crate) use pair::{
    HostPair, NET_DEVICE, ensure_forwarding, ensure_pair, forward_from, keep_receive_offload,
    recreate_pair, remove,
};
pub(crate) use routes::{
    RemoteCidrs, change_routes, drop_earlier_addresses, ensure_addresses_and_routes,
    health_addresses, hide_router, ipam_of, pair_addresses, put_back,
};
pub(crate) use tunnel_address::ensure_tunnel_address;
pub use tunnel_address::remove_tunnel_address;
pub(crate) use tunnel_guard::{TunnelGuard, TunnelTables, remove_tunnel_guard};
pub(crate) use tunnel_mapping::Mapping;
pub(crate) use tunnels::{Tunnels, ensure_tunnel_device, seal};
pub use underlay::Underlay;
pub(crate) use underlay::device_to_server;
pub(crate) use uplinks::ways_out;

/// The host's end of the pair. It has the router and health addresses, and the routes to pods.
pub const HOST_DEVICE: &str = "cm_host";
