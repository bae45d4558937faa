//! One pod's link: the veth pair, and the settings inside the container's namespace.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use ipnetwork::{IpNetwork, Ipv4Network, Ipv6Network};
use rtnetlink::Handle;
use tracing::warn;

use crate::netlink::{self, NetlinkError, Rate, Route, Table, VethPair};

/// Stands for the router at further interfaces of a pod; only its MAC address matters. It is from the discard-only
/// range (RFC 6666).
const GATEWAY_V6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1);

/// The cookie by which eBPF programs know a network namespace; 0 before Linux 5.14.
pub async fn network_cookie(netns: &str) -> Result<u64, NetlinkError> {
    let namespace = netlink::open_namespace(Path::new(netns))?;
    netlink::inside(namespace, || async {
        Ok(clustermesh_ebpf::network_cookie())
    })
    .await
}

/// Parameters of a pod's link.
#[derive(Clone, Debug)]
pub struct PodPlan {
    /// Host end.
    pub host_interface: String,
    /// Name inside the container.
    pub ifname: String,
    pub addresses: Vec<IpAddr>,
    /// Router addresses of the node.
    pub routers: Vec<IpAddr>,
    /// Largest packet, bytes.
    pub mtu: u32,
    /// Largest number of segments in one packet; `None` = the kernel's own limit.
    pub segments_max: Option<u32>,
    pub limits: Limits,
}

/// Limits of the rates at which a pod sends and receives; `None` = no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Rate of the queue at the container's end.
    pub sends: Option<Rate>,
    /// Rate of the queue at the host's end. Without a limit, packets to the pod bypass all queues there.
    pub receives: Option<Rate>,
}

/// The link of a pod that was attached.
#[derive(Clone, Copy, Debug)]
pub struct PodLink {
    /// Index of the host end.
    pub ifindex: u32,
    /// MAC of the host end.
    pub host_mac: [u8; 6],
    /// MAC of the container's end.
    pub pod_mac: [u8; 6],
}

/// Makes the pair and sets the container's end up. No packet passes before the host's end is [set up](set_up), too. An
/// error leaves nothing behind.
pub async fn create(
    handle: &Handle,
    namespace: OwnedFd,
    plan: PodPlan,
) -> Result<PodLink, NetlinkError> {
    let name = plan.host_interface.clone();
    // An ADD that was cut off may have left this interface.
    netlink::delete_link(handle, &name).await?;
    let pair = VethPair {
        name: &name,
        peer: &plan.ifname,
        peer_namespace: Some(namespace.as_fd()),
        mtu: plan.mtu,
        peer_segments_max: plan.segments_max,
    };
    netlink::create_veth(handle, pair).await?;
    match finish(handle, namespace, plan).await {
        Ok(link) => Ok(link),
        Err(error) => {
            if let Err(left) = netlink::delete_link(handle, &name).await {
                warn!(interface = name, error = %left, "cannot remove the interface of a failed CNI ADD");
            }
            Err(error)
        }
    }
}

async fn finish(
    handle: &Handle,
    namespace: OwnedFd,
    plan: PodPlan,
) -> Result<PodLink, NetlinkError> {
    let name = &plan.host_interface;
    let host = netlink::link_by_name(handle, name)
        .await?
        .ok_or_else(|| vanished(name))?;
    // The host's end has no addresses, because the eBPF programs take every packet.
    if netlink::has_ipv6() {
        netlink::write_sysctl(&format!("net/ipv6/conf/{name}/disable_ipv6"), "1")?;
    }
    if let Some(rate) = plan.limits.receives {
        netlink::limit_rate(handle, host.index, rate).await?;
    }
    let host_mac = host.mac;
    let pod_mac = netlink::inside(namespace, move || configure(plan, host_mac)).await?;
    Ok(PodLink {
        ifindex: host.index,
        host_mac,
        pod_mac,
    })
}

/// Sets the host's end up, so that packets pass. The eBPF program must be attached before. Without it, the host would
/// route the packets.
pub async fn set_up(handle: &Handle, ifindex: u32, mtu: u32) -> Result<(), NetlinkError> {
    netlink::set_link(handle, ifindex, mtu, true).await
}

/// Configures the container's end; runs inside its namespace.
async fn configure(plan: PodPlan, host_mac: [u8; 6]) -> Result<[u8; 6], NetlinkError> {
    let handle = netlink::connect()?;
    if let Some(lo) = netlink::link_by_name(&handle, "lo").await?
        && !lo.up
    {
        netlink::set_link(&handle, lo.index, lo.mtu, true).await?;
    }
    let link = netlink::link_by_name(&handle, &plan.ifname)
        .await?
        .ok_or_else(|| vanished(&plan.ifname))?;
    // The kernel segments only one layer of tunnels, and ours is added around the pod's own.
    if let Err(error) = netlink::segment_tunnels_before(link.index) {
        let interface = &plan.host_interface;
        warn!(%error, interface, "TCP through a tunnel device inside this pod does not reach other nodes");
    }
    if let Some(rate) = plan.limits.sends {
        netlink::limit_rate(&handle, link.index, rate).await?;
    }
    netlink::set_link(&handle, link.index, plan.mtu, true).await?;
    for ip in &plan.addresses {
        netlink::add_address(&handle, link.index, *ip).await?;
    }
    for router in &plan.routers {
        let Some(own) = plan
            .addresses
            .iter()
            .find(|ip| ip.is_ipv4() == router.is_ipv4())
        else {
            continue;
        };
        let table = table_of(&handle, link.index, *own).await?;
        let gateway = match (table, router) {
            // The kernel refuses a gateway that the main table reaches through another interface.
            (Table::Interface(_), IpAddr::V6(_)) => IpAddr::V6(GATEWAY_V6),
            _ => *router,
        };
        // No prefix contains the router, so a fixed neighbour entry and an on-link route make it reachable.
        netlink::add_neighbour(&handle, link.index, gateway, host_mac).await?;
        let to_router = Route {
            destination: IpNetwork::from(gateway),
            gateway: None,
            source: Some(*own),
            mtu: 0,
            table,
            tunnel: None,
        };
        netlink::put_route(&handle, link.index, &to_router).await?;
        let default = Route {
            destination: default_of(*router),
            gateway: Some(gateway),
            ..to_router
        };
        netlink::put_route(&handle, link.index, &default).await?;
    }
    Ok(link.mac)
}

/// Returns the table for the routes of an interface. The first interface of a pod gets the default route of the main
/// table. Further ones answer only from their own address, because the programs at their end allow no other.
async fn table_of(handle: &Handle, index: u32, own: IpAddr) -> Result<Table, NetlinkError> {
    let main = Table::Main.number();
    let defaults = netlink::default_devices(handle, own.is_ipv4()).await?;
    let is_taken = |(device, table): &(u32, u8)| *device != index && *table == main;
    if !defaults.iter().any(is_taken) {
        return Ok(Table::Main);
    }
    let table = Table::of_interface(index);
    netlink::choose_by_source(handle, own, table).await?;
    Ok(table)
}

/// Returns what has changed at a pod's end since ADD; empty = nothing.
pub async fn check(
    namespace: OwnedFd,
    ifname: String,
    addresses: Vec<IpAddr>,
    mac: [u8; 6],
) -> Result<Vec<String>, NetlinkError> {
    netlink::inside(namespace, move || async move {
        let handle = netlink::connect()?;
        let Some(link) = netlink::link_by_name(&handle, &ifname).await? else {
            return Ok(vec![format!("interface {ifname} is missing")]);
        };
        let mut faults = Vec::new();
        if link.mac != mac {
            faults.push(format!("interface {ifname} has another MAC address"));
        }
        if !link.up {
            faults.push(format!("interface {ifname} is down"));
        }
        let held = netlink::addresses(&handle, link.index).await?;
        for missing in addresses.iter().filter(|ip| !held.contains(ip)) {
            faults.push(format!("interface {ifname} lacks {missing}"));
        }
        for v4 in [true, false] {
            if !addresses.iter().any(|ip| ip.is_ipv4() == v4) {
                continue;
            }
            let defaults = netlink::default_devices(&handle, v4).await?;
            if !defaults.iter().any(|(device, _)| *device == link.index) {
                let missing = if v4 { "0.0.0.0/0" } else { "::/0" };
                faults.push(format!("interface {ifname} lacks the route to {missing}"));
            }
        }
        Ok(faults)
    })
    .await
}

/// Returns `0.0.0.0/0` or `::/0`.
fn default_of(router: IpAddr) -> IpNetwork {
    match router {
        IpAddr::V4(_) => IpNetwork::V4(
            Ipv4Network::new_checked(Ipv4Addr::UNSPECIFIED, 0)
                .unwrap_or(Ipv4Network::from(Ipv4Addr::UNSPECIFIED)),
        ),
        IpAddr::V6(_) => IpNetwork::V6(
            Ipv6Network::new_checked(Ipv6Addr::UNSPECIFIED, 0)
                .unwrap_or(Ipv6Network::from(Ipv6Addr::UNSPECIFIED)),
        ),
    }
}

fn vanished(name: &str) -> NetlinkError {
    NetlinkError::other(
        format!("find interface {name}"),
        std::io::Error::new(
            std::io::ErrorKind::NotFound,
            "it vanished while the pod was being attached",
        ),
    )
}
