//! Access to the kernel's network configuration: links, addresses, routes, neighbours, namespaces and nftables.

mod activity;
mod announce;
mod changes;
mod conntrack;
mod floating;
mod ipsec;
mod keeper;
mod learnt;
mod link;
mod list;
mod namespace;
mod nftables;
mod offloads;
mod packets;
mod rate;
mod raw;
mod route;
mod rule;
mod sizes;
pub mod sock_diag;
mod sysctl;
#[cfg(any(test, feature = "test-support"))]
pub mod test_support;
mod transparent;

use std::io;

pub use activity::HostActivity;
pub use changes::{address_changes, changes, changes_by_others};
pub use conntrack::{
    Original, Originals, Tracked, Translation, Translations, UdpFlows, each_flow_end,
    forget_connections, put_translations, translations,
};
pub use floating::{
    HeldAddress, add_floating, add_floating_at, announce_floating, drop_address, drop_floating,
    drop_floating_at, held_addresses, other_holder, other_holders, take_floating,
};
pub use ipsec::has_ipsec_policies;
pub use keeper::{Keeper, Standby, Wanted, lost_tables, take_table_repairs};
pub use learnt::{NextHops, set_learnt_routes};
pub use link::{
    Link, LinkAddress, VethPair, add_address, add_dummy_address, addressed, addresses,
    create_external_vxlan, create_quiet_vxlan, create_veth, create_veth_at, delete_link,
    has_dummy_address, interface_name, interfaces, keep_quiet, link_addresses, link_by_name, links,
    loosen_reverse_path, set_down, set_link,
};
pub use namespace::{id as namespace_id, inside, open as open_namespace};
pub use nftables::content::counted_packets;
pub use nftables::{
    commit, commit_blocking, commit_encoded, delete_table, has_nftables, has_table,
};
pub use offloads::segment_tunnels_before;
pub use packets::{Headers, Logged, PacketLog, PacketQueue, Queued};
pub use rate::{Rate, limit_rate, limited_devices};
pub use route::{
    ChosenRoute, DefaultRoute, ForeignRoute, Route, Table, Tunnel, add_neighbour, default_devices,
    default_route, delete_route, foreign_routes, held_routes, keep_advertised_routes,
    on_link_routes, put_local_route, put_route, refuse_without_route, route_to, routes_of,
};
pub use rule::{SourceRoute, set_source_routes, source_routed};
pub use rule::{
    SourceRules, choose_by_source, has_routing_rules, set_egress_table, set_first_table,
    set_sealed_table, set_silent, set_sizes_table, set_unreachable,
};
pub use sizes::{follow_routes, limit_sizes};
pub use sysctl::{
    accept_other_paths, accepts_other_paths, has_ipv6, read as read_sysctl, write as write_sysctl,
};
pub use transparent::route_transparently;

use netlink_sys::AsyncSocket as _;
use rtnetlink::Handle;

/// A request that the kernel refused.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action}: {source}")]
pub struct NetlinkError {
    /// The action that failed, with the object's name.
    pub action: String,
    /// The kernel's error.
    pub source: io::Error,
}

impl NetlinkError {
    fn new(action: impl Into<String>, error: rtnetlink::Error) -> Self {
        let source = match error {
            rtnetlink::Error::NetlinkError(message) => message.to_io(),
            rtnetlink::Error::IncompleteDump => io::Error::from_raw_os_error(libc::EINTR),
            other => io::Error::other(other.to_string()),
        };
        Self::other(action, source)
    }

    /// Succeeds if the error is `errno`, which means that nothing was left to do.
    fn unless(self, errno: i32) -> Result<(), Self> {
        (self.errno() == Some(errno)).ok_or(self)
    }

    /// Wraps an error that netlink did not report itself.
    #[must_use]
    pub fn other(action: impl Into<String>, source: io::Error) -> Self {
        Self {
            action: action.into(),
            source,
        }
    }

    /// Returns the kernel's error number.
    #[must_use]
    pub fn errno(&self) -> Option<i32> {
        self.source.raw_os_error()
    }
}

/// Opens a connection to the network namespace of the calling thread.
///
/// # Errors
/// No netlink socket.
pub fn connect() -> Result<Handle, NetlinkError> {
    Ok(connect_with_port()?.0)
}

/// The same, with the port number by which events name the connection.
///
/// # Errors
/// No netlink socket.
pub fn connect_with_port() -> Result<(Handle, u32), NetlinkError> {
    let failed = |error| NetlinkError::other("open a netlink socket", error);
    let (connection, handle, _) = rtnetlink::new_connection().map_err(failed)?;
    let address = connection
        .socket_ref()
        .socket_ref()
        .bind_auto()
        .map_err(failed)?;
    tokio::spawn(connection);
    Ok((handle, address.port_number()))
}
