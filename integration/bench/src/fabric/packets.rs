//! The processor time that a balancer needs for a packet, beside DNAT of nftables.
//!
//! A packet socket sends into a veth, and the kernel does all the balancer's work within that call. The balancer sends the packet back
//! out of the same device, where it is counted and dropped. A namespace that drops at once gives the sender's share.

use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clustermesh_ebpf::{AttachMode, Datapath, Devices, Maps, Options};
use clustermesh_ebpf_abi::{
    BackendKey, BackendValue, CONFIG_BALANCE, CONFIG_DSR, FrontendKey, FrontendValue, IpcacheValue,
    NODE_PRESENT, NodeConfig, NodeValue, OUTSIDE_DSR, OUTSIDE_FOREIGN, OutsideValue, TUNNEL_PORT,
    v4_mapped,
};
use clustermesh_integration::compare::{Figure, Named, Target, against};
use clustermesh_integration::lab::host::{ip_batch, netns_path, sh};
use clustermesh_integration::lab::tap::in_netns;
use clustermesh_node_core::kernel::tables::host_key;
use clustermesh_node_core::lb::external::MAGLEV_WANTED_MAX;
use clustermesh_node_core::lb::maglev;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, sendto, socket};

use crate::site::Site;

/// The rows.
pub const IDS: [&str; 4] = ["lb-xdp", "lb-tc", "lb-snat", "lb-services"];

const FLOWS: u16 = 10_000;
/// Packets of each flow in a round.
const PASSES: u16 = 10;
const BACKENDS: u8 = 10;
const UDP: u8 = 17;
const NFTABLES: &str = "table ip lb { \
    chain in { type nat hook prerouting priority -100; ip daddr 198.18.0.0 udp dport 80 dnat to 10.2.0.0-10.2.0.9:8080; }; \
    chain out { type nat hook postrouting priority 100; masquerade; }; }";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    SenderAlone,
    Nftables,
    Xdp,
    Tc,
    Snat,
}

/// Each with its number of Services.
const CONTENDERS: [(Kind, u16); 6] = [
    (Kind::SenderAlone, 1),
    (Kind::Nftables, 1),
    (Kind::Xdp, 1),
    (Kind::Tc, 1),
    (Kind::Snat, 1),
    (Kind::Xdp, FLOWS),
];

/// Measures all rows.
///
/// # Errors
/// When a namespace cannot be set up, or a balancer loses packets.
pub async fn run(rounds: usize, progress: &dyn Fn(&str)) -> Result<Vec<Figure>> {
    let site = Site::new()?;
    let rates = measure(&site, rounds, progress).await;
    site.remove().await?;
    let [nftables, xdp, tc, snat, many] = rates?;
    let (dnat, one) = (("nftables DNAT", &nftables), ("one Service", &xdp));
    let rows = [
        ("DSR in XDP", &xdp, dnat, Target::RatioAtLeast(3.0)),
        ("DSR in tc", &tc, dnat, Target::RatioAtLeast(1.4)),
        ("SNAT and tunnel in tc", &snat, dnat, Target::Report),
        (
            "DSR in XDP, 10,000 Services",
            &many,
            one,
            Target::RatioAtLeast(0.9),
        ),
    ];
    let unit = "packets per processor ms";
    let figures = IDS
        .into_iter()
        .zip(rows)
        .map(|(id, (row, ours, (name, reference), target))| {
            against(Named { id, row, unit }, ours, name, reference, target)
        });
    Ok(figures.collect())
}

async fn measure(site: &Site, rounds: usize, progress: &dyn Fn(&str)) -> Result<[Vec<f64>; 5]> {
    let mut clients = Vec::new();
    for (kind, services) in CONTENDERS {
        clients.push(netns_path(&set_up(site, kind, services).await?));
    }
    let mut rates = <[Vec<f64>; 5]>::default();
    for round in 1..=rounds {
        let mut times = Vec::new();
        for (client, (kind, services)) in clients.iter().zip(CONTENDERS) {
            times.push(in_netns(client, move || {
                nanoseconds_per_packet(kind, services)
            })?);
        }
        progress(&format!("packets, round {round}: {times:.0?} ns"));
        for (rates, time) in rates.iter_mut().zip(&times[1..]) {
            rates.push(1e6 / (time - times[0]));
        }
    }
    Ok(rates)
}

/// Returns the client's namespace.
async fn set_up(site: &Site, kind: Kind, services: u16) -> Result<String> {
    let name = format!("{kind:?}{services}");
    let node = site.netns(&name, &[], "").await?;
    let client = site.netns(&format!("{name}-client"), &[], "").await?;
    let mac = if kind == Kind::SenderAlone { 9 } else { 2 };
    let lines = format!(
        "link add eth0 address 2:2:2:2:2:{mac} up type veth peer name eth0 netns {client}\n\
         link add cm_host up type veth peer name cm_net\nlink set cm_net up\naddr add 192.0.2.1/24 dev eth0\n\
         neighbour add 192.0.2.2 lladdr 2:2:2:2:2:3 dev eth0\nroute add default via 192.0.2.2\n"
    );
    ip_batch(Some(&node), &lines).await?;
    ip_batch(Some(&client), "link set eth0 up\n").await?;
    // A veth takes frames of XDP only with GRO.
    sh(
        "ip",
        &[
            "netns", "exec", &client, "ethtool", "-K", "eth0", "gro", "on",
        ],
    )
    .await?;
    for setting in [
        "all.forwarding=1",
        "all.send_redirects=0",
        "eth0.send_redirects=0",
    ] {
        site.sysctl(&node, &format!("net.ipv4.conf.{setting}"))
            .await?;
    }
    if kind == Kind::Nftables {
        sh("ip", &["netns", "exec", &node, "nft", NFTABLES]).await?;
    } else if kind != Kind::SenderAlone {
        let options = Options {
            bpffs: site.bpffs(&name).await?,
            attach_mode: AttachMode::detect(),
            cgroup: None,
            nat64: false,
            balances_packets: true,
            map_scale: 1,
            srv6: false,
        };
        in_netns(&netns_path(&node), move || attach(&options, kind, services))?;
    }
    Ok(client)
}

fn attach(options: &Options, kind: Kind, services: u16) -> Result<()> {
    let (eth0, host) = (if_nametoindex("eth0")?, if_nametoindex("cm_host")?);
    let (mut datapath, _) = Datapath::open(options)?;
    let (of_node, of_frontends) = if kind == Kind::Snat {
        (0, 0)
    } else {
        (CONFIG_DSR, OUTSIDE_DSR)
    };
    let maps = datapath.maps();
    maps.set_config(&NodeConfig {
        underlay_v4: v4_mapped([192, 0, 2, 1]),
        cluster_id: 1,
        tunnel_port_be: TUNNEL_PORT.to_be_bytes(),
        host_ifindex: host,
        flags: CONFIG_BALANCE | of_node,
        ..NodeConfig::EMPTY
    })?;
    let other = NodeValue {
        endpoint: v4_mapped([192, 0, 2, 2]),
        cluster_id: 1,
        flags: NODE_PRESENT,
        path_mtu_bytes: 1_450,
        tunnel_port_be: [0; 2],
        egress_ifindex: eth0,
        srv6_node: 0,
    };
    maps.nodes.upsert(&[(1, other)])?;
    add_services(maps, services, OUTSIDE_FOREIGN | of_frontends)?;
    datapath.activate(if_nametoindex("cm_net")?, &[eth0])?;
    datapath.set_devices(&Devices {
        to_pods: Some(host),
        from_pods: Some(host),
        ..Devices::default()
    })?;
    let refused = datapath.set_xdp((kind == Kind::Xdp).then_some(eth0).as_slice())?;
    ensure!(refused.is_empty(), "{refused:?}");
    Ok(())
}

fn add_services(maps: &Maps, services: u16, flags: u32) -> Result<()> {
    let mut backends = Vec::new();
    for host in 0..BACKENDS {
        let ip = Ipv4Addr::new(10, 2, 0, host);
        let pod = IpcacheValue {
            identity: 1 << 16,
            node_index: 1,
        };
        maps.ipcache.upsert(&[(host_key(ip.into()), pod)])?;
        backends.push(BackendValue {
            frontend_tag: 0,
            address: v4_mapped(ip.octets()),
            port_be: 8_080_u16.to_be_bytes(),
            cluster_id: 1,
        });
    }
    let table = maglev::table(&backends);
    for number in 0..services {
        let service = FrontendKey {
            address: v4_mapped(vip(number)),
            port_be: 80_u16.to_be_bytes(),
            protocol: UDP,
            reserved: 0,
        };
        let (list_id, frontend_tag) = (u32::from(number) + 1, service.tag());
        let list = (0..).zip(&backends).map(|(slot, of)| {
            (
                BackendKey { list_id, slot },
                BackendValue {
                    frontend_tag,
                    ..*of
                },
            )
        });
        maps.backends.upsert(&Vec::from_iter(list))?;
        if usize::from(number) < MAGLEV_WANTED_MAX {
            maps.maglev.upsert(&[(list_id, table)])?;
        }
        let list = FrontendValue {
            list_id,
            backend_count: BACKENDS.into(),
            flags: 0,
        };
        maps.frontends.upsert(&[(service, list)])?;
        let external = OutsideValue {
            frontend_tag,
            service,
            source: v4_mapped([10, 1, 0, 2]),
            flags,
        };
        maps.outside.upsert(&[(service, external)])?;
    }
    Ok(())
}

const fn vip(number: u16) -> [u8; 4] {
    let [high, low] = number.to_be_bytes();
    [198, 18, high, low]
}

/// 64 bytes, with a UDP datagram that has no checksum.
fn frame(flow: u16, services: u16) -> Vec<u8> {
    let mut header = vec![0x45, 0, 0, 50, 0, 0, 0x40, 0, 64, UDP, 0, 0, 203, 0, 113, 9];
    header.extend(vip(flow % services));
    let sum = header.as_chunks().0.iter().fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    });
    header[10..12].copy_from_slice(&(!sum).to_be_bytes());
    let udp = [20_000 + flow, 80, 30, 0].map(u16::to_be_bytes).concat();
    [&[2; 6][..], &[4; 6], &[8, 0], &header, &udp, &[0; 22]].concat()
}

fn nanoseconds_per_packet(kind: Kind, services: u16) -> Result<f64> {
    let frames: Vec<_> = (0..FLOWS).map(|flow| frame(flow, services)).collect();
    let device = nix::ifaddrs::getifaddrs()?
        .filter(|of| of.interface_name == "eth0")
        .find_map(|of| of.address?.as_link_addr().copied())
        .context("the client has no eth0")?;
    let socket = socket(
        AddressFamily::Packet,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    let pass = || {
        frames.iter().try_for_each(|frame| {
            sendto(socket.as_raw_fd(), frame, &device, MsgFlags::empty()).map(drop)
        })
    };
    let returned = || counter("net/dev", "eth0:", 2);
    // Some kernels leave softirqs out of a thread's time, so take the wait for a processor off the clock's.
    let waited = || counter("schedstat", "", 1);
    pass()?;
    let (returned_before, waited_before, begun) = (returned()?, waited()?, Instant::now());
    (0..PASSES).try_for_each(|_| pass())?;
    let nanoseconds = begun.elapsed().as_secs_f64() * 1e9 - (waited()? - waited_before);
    let (sent, returned) = (
        f64::from(FLOWS) * f64::from(PASSES),
        returned()? - returned_before,
    );
    ensure!(
        kind == Kind::SenderAlone || returned >= sent * 0.99,
        "{kind:?} forwarded {returned} of {sent} packets"
    );
    Ok(nanoseconds / sent)
}

/// A column of the first line with `label`, in one of this thread's files in `/proc`.
fn counter(file: &str, label: &str, column: usize) -> Result<f64> {
    let text = std::fs::read_to_string(format!("/proc/thread-self/{file}"))?;
    let line = text.lines().find(|line| line.contains(label));
    let number = line.and_then(|line| line.split_whitespace().nth(column));
    Ok(number.with_context(|| format!("{file}: {text}"))?.parse()?)
}
