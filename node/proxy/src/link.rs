//! The network namespace to which the eBPF programs redirect connections. It has no address and one veth pair.
//!
//! It ends with the last proxy that shares it, and the pair with it. So nothing can be redirected to a proxy that is gone.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};

use anyhow::Context as _;
use clustermesh_ebpf_abi::{
    BALANCED_PORT_FIRST, MTLS_PORT, PROXY_MTLS_EGRESS_MARK, PROXY_MTLS_MARK_BIT,
    PROXY_ROUTED_MARK_BIT,
};
use clustermesh_netlink::{self as netlink, VethPair};
use clustermesh_nftables::{Batch, Chain, Hook, Rule, Table, TableId, priority, tcp};
use clustermesh_proxy_core::feed::{DEVICE, Device};
use rtnetlink::Handle;
use socket2::{Domain, Socket, Type};

use crate::namespace::Namespace;

/// The pair's end in the namespace.
const INNER: &str = "pods";
/// The kernel lowers this to `somaxconn`.
const BACKLOG: i32 = 4_096;

/// The netfilter queue in which SYNs wait.
pub const SYN_QUEUE: u16 = 0;
/// A SYN that leaves the queue with this mark gets a reset. No mark of the eBPF programs has this bit.
pub const REFUSED_MARK: u32 = 1 << 9;

const SETTINGS: [(&str, &str); 4] = [
    // An accepted socket gets the mark of its SYN, which has the client's identity.
    ("net/ipv4/tcp_fwmark_accept", "1"),
    ("net/ipv4/tcp_tw_reuse", "1"),
    // That reuse needs TCP timestamps. Without them, sockets in TIME_WAIT must leave source ports free.
    ("net/ipv4/tcp_max_tw_buckets", "8192"),
    // The host's own ICMP errors go to the pod, not here.
    ("net/ipv4/tcp_mtu_probing", "1"),
];

/// Writes the settings of the namespace that this thread is in.
pub(crate) fn configure() -> io::Result<()> {
    // The eBPF programs give moved SYNs the ports above this range. They also move a client's own port out of it where both could collide.
    let ports = format!("1024\t{}", BALANCED_PORT_FIRST - 1);
    let range = ("net/ipv4/ip_local_port_range", ports.as_str());
    for (name, value) in SETTINGS.into_iter().chain([range]) {
        netlink::write_sysctl(name, value).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Creates the namespace and its pair. It takes the pair's name from an earlier proxy.
pub async fn create(device: Device) -> anyhow::Result<Namespace> {
    let namespace = Namespace::create()
        .context("cannot create a network namespace; give the proxy CAP_SYS_ADMIN")?;
    let inside = namespace.enter(|| {
        configure()?;
        if netlink::has_ipv6() {
            // The host may disable IPv6 on new devices. Link-local addresses would only send noise.
            for (name, value) in [("disable_ipv6", "0"), ("addr_gen_mode", "1")] {
                netlink::write_sysctl(&format!("net/ipv6/conf/default/{name}"), value)
                    .map_err(io::Error::other)?;
            }
        }
        netlink::connect().map_err(io::Error::other)
    })?;
    let host = netlink::connect()?;
    netlink::delete_link(&host, DEVICE).await?;
    let pair = VethPair {
        name: DEVICE,
        peer: INNER,
        peer_namespace: Some(namespace.as_fd()),
        mtu: device.mtu_bytes,
        peer_segments_max: device.segments_max,
    };
    netlink::create_veth(&host, pair).await?;
    set_up(&host, DEVICE, device).await?;
    let inner = set_up(&inside, INNER, device).await?;
    netlink::route_transparently(&inside, &inner).await?;
    Ok(namespace)
}

/// Renews the settings, and gives both ends a new MTU. Returns false if somebody has deleted the pair.
pub async fn update(namespace: &Namespace, device: Device) -> anyhow::Result<bool> {
    let inside = namespace.enter(|| {
        // A proxy of an earlier release may have created it.
        configure()?;
        netlink::connect().map_err(io::Error::other)
    })?;
    if netlink::link_by_name(&inside, INNER).await?.is_none() {
        return Ok(false);
    }
    set_up(&netlink::connect()?, DEVICE, device).await?;
    set_up(&inside, INNER, device).await?;
    Ok(true)
}

async fn set_up(handle: &Handle, name: &str, device: Device) -> anyhow::Result<netlink::Link> {
    let link = netlink::link_by_name(handle, name).await?;
    let link = link.with_context(|| format!("interface {name} is gone"))?;
    netlink::set_link(handle, link.index, device.mtu_bytes, false).await?;
    Ok(link)
}

/// Leads the connections that must go into a tunnel of mTLS to one listener, whatever their port.
pub async fn intercept(namespace: &Namespace) -> anyhow::Result<()> {
    let marked = Rule::new().mark(PROXY_MTLS_EGRESS_MARK, &[PROXY_MTLS_EGRESS_MARK]);
    let chain = Chain::filter("mtls", Hook::Prerouting, priority::MANGLE);
    add_table(
        namespace,
        "clustermesh_proxy",
        vec![chain.with([marked.tproxy(MTLS_PORT)])],
    )
    .await
    .context("cannot intercept connections for mTLS; the kernel needs the module nft_tproxy")
}

/// Leads SYNs into [`SYN_QUEUE`], unless the proxy itself is their server.
pub async fn queue_syns(namespace: &Namespace) -> anyhow::Result<()> {
    let write = |queue: Rule| {
        let hold = Chain::filter("hold", Hook::Prerouting, priority::RAW).with([
            Rule::new()
                .not_tcp_flags(tcp::SYN | tcp::ACK, tcp::SYN)
                .accept(),
            Rule::new()
                .mark(PROXY_ROUTED_MARK_BIT, &[PROXY_ROUTED_MARK_BIT])
                .accept(),
            Rule::new()
                .mark(PROXY_MTLS_EGRESS_MARK, &[PROXY_MTLS_MARK_BIT])
                .accept(),
            queue,
        ]);
        let refuse = Chain::filter("refuse", Hook::Input, priority::FILTER)
            .with([Rule::new().mark(u32::MAX, &[REFUSED_MARK]).reset()]);
        add_table(namespace, "clustermesh_syns", vec![hold, refuse])
    };
    let syns = Rule::new().tcp_flags(tcp::SYN, tcp::SYN);
    if write(syns.clone().queue(SYN_QUEUE)).await.is_ok() {
        return Ok(());
    }
    write(syns.xt_queue(SYN_QUEUE)).await
}

/// An earlier proxy's table stays, because the kernel drops all queued packets when a chain goes. So other rules need another name.
async fn add_table(
    namespace: &Namespace,
    name: &'static str,
    chains: Vec<Chain>,
) -> anyhow::Result<()> {
    let id = TableId::inet(name);
    if namespace.enter(|| netlink::has_table(id).map_err(io::Error::other))? {
        return Ok(());
    }
    let batch = Batch::replace(&Table {
        id,
        sets: Vec::new(),
        chains,
    });
    Ok(netlink::inside(namespace.0.try_clone()?, move || netlink::commit(batch)).await?)
}

/// Listens on one port of all addresses, of both families.
pub fn listen(namespace: &Namespace, port: u16) -> io::Result<OwnedFd> {
    let any = match netlink::has_ipv6() {
        true => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        false => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    };
    let address = SocketAddr::new(any, port);
    let socket = namespace.enter(|| {
        Socket::new(
            Domain::for_address(address),
            Type::STREAM.nonblocking(),
            None,
        )
    })?;
    socket.set_ip_transparent_v4(true)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}
