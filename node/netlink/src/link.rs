//! Links and their addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd, BorrowedFd};

use clustermesh_ebpf_abi::TUNNEL_MAC_DESTINATION;
use futures_util::TryStreamExt as _;
use rtnetlink::packet_core::{DefaultNla, NLM_F_REQUEST, NetlinkMessage};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope,
};
use rtnetlink::packet_route::link::{
    InfoData, InfoKind, InfoVeth, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType,
    LinkMessage,
};
use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan, try_rtnl};

use super::NetlinkError;
use super::list::list;

/// A link, with the properties that we use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Name.
    pub name: String,
    /// Index.
    pub index: u32,
    /// Hardware address; zeros for devices without one.
    pub mac: [u8; 6],
    /// Largest packet, bytes.
    pub mtu: u32,
    /// True if the link is administratively up.
    pub up: bool,
    /// True if it is up and has a carrier.
    pub has_carrier: bool,
    /// True if the link does not resolve neighbours.
    pub noarp: bool,
    /// True if the eBPF programs can read its packets.
    pub has_ethernet_header: bool,
    /// True for loopback devices.
    pub is_loopback: bool,
    /// True for bridges.
    pub is_bridge: bool,
    /// True for a network card, VLAN, bond or team. Routes may use it even without an address.
    pub is_card: bool,
    /// True if it belongs to a bond or a bridge.
    pub is_port: bool,
    /// The UDP port of a VXLAN device.
    pub vxlan_port: Option<u16>,
    /// True if a VXLAN device takes packets of all networks. It then shares its socket with no other kind of device.
    pub is_external: bool,
    /// For a veth whose other end is in another network namespace: the ID of that namespace.
    pub peer_namespace: Option<i32>,
    /// Index of a veth's other end, or of the device below this one, in that one's namespace.
    pub peer: Option<u32>,
}

/// Parameters of a pair.
#[derive(Clone, Copy, Debug)]
pub struct VethPair<'a> {
    /// End in this namespace.
    pub name: &'a str,
    /// Other end.
    pub peer: &'a str,
    /// Namespace of the other end; `None` = this one.
    pub peer_namespace: Option<BorrowedFd<'a>>,
    /// Largest packet on both ends, bytes.
    pub mtu: u32,
    /// Largest number of segments in one packet that the other end sends; `None` = the kernel's own limit.
    pub peer_segments_max: Option<u32>,
}

/// Returns the link with that name or alternative name, if there is one.
///
/// # Errors
/// The kernel refused the question.
pub async fn link_by_name(handle: &Handle, name: &str) -> Result<Option<Link>, NetlinkError> {
    // The library's `match_name` drops the kernel's answer if `name` is an alternative name.
    let question = LinkUnspec::new_with_name(name).build();
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::GetLink(question));
    request.header.flags = NLM_F_REQUEST;
    let answer = async {
        let answer = handle.request(request)?.try_next().await?;
        let answer = answer.ok_or(rtnetlink::Error::RequestFailed);
        Ok(try_rtnl!(answer, RouteNetlinkMessage::NewLink))
    };
    match answer.await {
        Ok(message) => Ok(Some(read(&message))),
        Err(error) => NetlinkError::new(format!("look up interface {name}"), error)
            .unless(libc::ENODEV)
            .map(|()| None),
    }
}

pub(crate) async fn link_by_index(handle: &Handle, index: u32) -> Result<Link, NetlinkError> {
    let action = || format!("look up interface {index}");
    let mut links = handle.link().dump().match_ifindex(index).execute();
    let found = links.try_next().await;
    let found = found.map_err(|error| NetlinkError::new(action(), error))?;
    let missing = || NetlinkError::other(action(), io::ErrorKind::NotFound.into());
    found.as_ref().map(read).ok_or_else(missing)
}

/// Returns the name of an interface; `None` if it is gone.
#[must_use]
pub fn interface_name(index: u32) -> Option<String> {
    // `nix` overlooks that error, and returns an empty name.
    let name = nix::net::if_::if_indextoname(index).ok()?;
    (!name.is_empty()).then(|| name.to_string_lossy().into_owned())
}

fn read(message: &LinkMessage) -> Link {
    let (header, layer) = (&message.header, message.header.link_layer_type);
    let mut link = Link {
        index: header.index,
        up: header.flags.contains(LinkFlags::Up),
        has_carrier: header.flags.contains(LinkFlags::LowerUp),
        noarp: header.flags.contains(LinkFlags::NoArp),
        has_ethernet_header: matches!(layer, LinkLayerType::Ether | LinkLayerType::Loopback),
        is_loopback: layer == LinkLayerType::Loopback,
        is_card: true,
        ..Link::default()
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Address(mac) => link.mac = mac[..].try_into().unwrap_or_default(),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::Link(index) => link.peer = Some(*index),
            LinkAttribute::LinkNetNsId(id) => link.peer_namespace = Some(*id),
            // This is part of a bond or bridge, which counts instead.
            LinkAttribute::Controller(_) => (link.is_card, link.is_port) = (false, true),
            LinkAttribute::LinkInfo(infos) => infos.iter().for_each(|info| link.read_info(info)),
            _ => {}
        }
    }
    link
}

impl Link {
    fn read_info(&mut self, info: &LinkInfo) {
        match info {
            LinkInfo::Kind(kind) => {
                self.is_bridge = *kind == InfoKind::Bridge;
                self.is_card &= matches!(kind, InfoKind::Vlan | InfoKind::Bond | InfoKind::Team);
            }
            LinkInfo::Data(InfoData::Vxlan(data)) => {
                self.is_external = data.contains(&InfoVxlan::CollectMetadata(true));
                self.vxlan_port = data.iter().find_map(|part| match part {
                    InfoVxlan::Port(port) => Some(*port),
                    _ => None,
                });
            }
            _ => {}
        }
    }
}

/// Returns a random, locally administered hardware address.
fn any_mac() -> Vec<u8> {
    let mut mac: [u8; 6] = rand::random();
    mac[0] = mac[0] & 0xfc | 2;
    mac.to_vec()
}

/// Makes a pair with both ends down. It gets hardware addresses here, because udev replaces those that the kernel
/// chooses (`MACAddressPolicy` of systemd.link). That happens a moment later, when programs and neighbours already know
/// them.
///
/// # Errors
/// A name is taken (`EEXIST`), or the kernel refused it.
pub async fn create_veth(handle: &Handle, pair: VethPair<'_>) -> Result<(), NetlinkError> {
    create_veth_at(handle, pair, [0; 2]).await
}

/// Like [`create_veth`], with the indexes of this end and the other one. With 0 the kernel chooses them.
///
/// # Errors
/// Also if an index is taken.
pub async fn create_veth_at(
    handle: &Handle,
    pair: VethPair<'_>,
    [index, peer_index]: [u32; 2],
) -> Result<(), NetlinkError> {
    let mut peer = LinkMessageBuilder::<LinkUnspec>::new()
        .ifindex(peer_index)
        .name(pair.peer)
        .address(any_mac())
        .mtu(pair.mtu);
    if let Some(namespace) = pair.peer_namespace {
        peer = peer.setns_by_fd(namespace.as_raw_fd());
    }
    if let Some(segments) = pair.peer_segments_max {
        peer = peer.append_attribute(LinkAttribute::GsoMaxSegs(segments));
    }
    let message = LinkMessageBuilder::<LinkVeth>::new(pair.name, pair.peer)
        .ifindex(index)
        .address(any_mac())
        .mtu(pair.mtu)
        .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer.build())]))
        .build();
    let what = format!("the veth pair {} and {}", pair.name, pair.peer);
    create(handle, message, &what).await
}

async fn create(handle: &Handle, message: LinkMessage, what: &str) -> Result<(), NetlinkError> {
    let created = handle.link().add(message).execute().await;
    created.map_err(|error| NetlinkError::new(format!("create {what}"), error))
}

/// Makes a VXLAN device, up, that receives no packets. Only its socket, of one family, is needed. No tunnel uses its
/// network identifier, 0, and the kernel refuses all IP packets that arrive by it. Devices without further features,
/// such as flannel's, can share the socket.
///
/// # Errors
/// A name or the port is taken (`EEXIST`, `EADDRINUSE`), or the kernel refused it.
pub async fn create_quiet_vxlan(
    handle: &Handle,
    name: &str,
    port: u16,
    v6: bool,
) -> Result<(), NetlinkError> {
    let mut builder = LinkMessageBuilder::<LinkVxlan>::new(name)
        .id(0)
        .port(port)
        .learning(false);
    if v6 {
        builder = builder.local6(Ipv6Addr::LOCALHOST);
    }
    create(handle, builder.build(), &format!("the VXLAN device {name}")).await?;
    match link_by_name(handle, name).await? {
        Some(link) => keep_quiet(handle, &link).await,
        None => Ok(()),
    }
}

/// Gives a device of [`create_quiet_vxlan`] its settings, where they differ.
///
/// # Errors
/// The kernel refused one.
pub async fn keep_quiet(handle: &Handle, link: &Link) -> Result<(), NetlinkError> {
    let name = &link.name;
    // On a device without an address, every packet fails the check of the reverse path.
    super::write_sysctl(&format!("net/ipv4/conf/{name}/rp_filter"), "1")?;
    if super::has_ipv6() {
        super::write_sysctl(&format!("net/ipv6/conf/{name}/disable_ipv6"), "1")?;
    }
    if !link.up {
        set_link(handle, link.index, link.mtu, false).await?;
    }
    Ok(())
}

/// Returns the indexes of all interfaces.
///
/// # Errors
/// The kernel refused the question.
pub async fn interfaces(handle: &Handle) -> Result<BTreeSet<u32>, NetlinkError> {
    Ok(links(handle).await?.iter().map(|link| link.index).collect())
}

/// Returns all links.
///
/// # Errors
/// The kernel refused the question.
pub async fn links(handle: &Handle) -> Result<Vec<Link>, NetlinkError> {
    let messages = list("interfaces", || handle.link().dump().execute()).await?;
    Ok(messages.iter().map(read).collect())
}

/// Makes a VXLAN device for all networks, down. It has the hardware address to which other nodes send tunnel packets.
/// Routes decide where its own packets go.
///
/// # Errors
/// The name or the port is taken (`EEXIST`, `EADDRINUSE`), or the kernel refused it.
pub async fn create_external_vxlan(
    handle: &Handle,
    name: &str,
    port: u16,
) -> Result<(), NetlinkError> {
    let message = LinkMessageBuilder::<LinkVxlan>::new(name)
        .port(port)
        .collect_metadata(true)
        .learning(false)
        // Over IPv6, too, other nodes send tunnel packets without an outer checksum.
        .udp_zero_csum6_rx(true)
        .address(TUNNEL_MAC_DESTINATION.to_vec())
        .build();
    create(handle, message, &format!("the VXLAN device {name}")).await
}

/// Sets a link up, with this MTU. If `arp` is false, it sends without resolving neighbours.
///
/// # Errors
/// The link is gone, or the kernel refused it.
pub async fn set_link(
    handle: &Handle,
    index: u32,
    mtu: u32,
    arp: bool,
) -> Result<(), NetlinkError> {
    let link = LinkUnspec::new_with_ifindex(index).mtu(mtu).arp(arp).up();
    let set = handle.link().set(link.build()).execute().await;
    set.map_err(|error| NetlinkError::new(format!("set interface {index} up"), error))
}

/// Like [`accept_other_paths`](crate::accept_other_paths), also in a container, whose `/proc/sys` is read-only.
///
/// # Errors
/// The link is gone, or the kernel refused it.
pub async fn loosen_reverse_path(handle: &Handle, name: &str) -> Result<(), NetlinkError> {
    // linux/if_link.h and linux/ip.h. The library writes only the form in which the kernel lists these settings.
    const IFLA_AF_SPEC: u16 = 26;
    const AF_INET: u16 = 2;
    const IFLA_INET_CONF: u16 = 1;
    const IPV4_DEVCONF_RP_FILTER: u16 = 8;
    const LOOSE: u32 = 2;
    if crate::accept_other_paths(name).is_ok() {
        return Ok(());
    }
    let headers = [16, AF_INET, 12, IFLA_INET_CONF, 8, IPV4_DEVCONF_RP_FILTER];
    let mut nested = headers.map(u16::to_ne_bytes).concat();
    nested.extend(LOOSE.to_ne_bytes());
    let setting = LinkAttribute::Other(DefaultNla::new(IFLA_AF_SPEC, nested));
    let link = LinkUnspec::new_with_name(name).append_attribute(setting);
    let set = handle.link().set(link.build()).execute().await;
    set.map_err(|error| NetlinkError::new(format!("set rp_filter of {name} to 2"), error))
}

/// Sets a link down. It is no error if the link is gone.
///
/// # Errors
/// The kernel refused it.
pub async fn set_down(handle: &Handle, name: &str) -> Result<(), NetlinkError> {
    let Some(link) = link_by_name(handle, name).await? else {
        return Ok(());
    };
    let message = LinkUnspec::new_with_ifindex(link.index).down().build();
    let set = handle.link().set(message).execute().await;
    set.map_err(|error| NetlinkError::new(format!("set interface {name} down"), error))
}

/// Deletes a link. It is no error if the link is already gone.
///
/// # Errors
/// The kernel refused it.
pub async fn delete_link(handle: &Handle, name: &str) -> Result<(), NetlinkError> {
    let Some(link) = link_by_name(handle, name).await? else {
        return Ok(());
    };
    let deleted = handle.link().del_ifindex(link.index).execute().await;
    deleted
        .or_else(|e| NetlinkError::new(format!("delete interface {name}"), e).unless(libc::ENODEV))
}

/// An address of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkAddress {
    /// The address.
    pub ip: IpAddr,
    /// Bits of its network; all bits for an address that was added beside others.
    pub prefix_bits: u8,
    /// Time at which it was added, 1/100 s since the machine started.
    pub created: u32,
}

/// Returns the global addresses of a link that are not about to be removed, in the kernel's order.
///
/// # Errors
/// The kernel refused the question.
pub async fn addresses(handle: &Handle, index: u32) -> Result<Vec<IpAddr>, NetlinkError> {
    let found = link_addresses(handle, index).await?;
    Ok(found.into_iter().map(|address| address.ip).collect())
}

/// Like [`addresses`], with further properties.
///
/// # Errors
/// The kernel refused the question.
pub async fn link_addresses(handle: &Handle, index: u32) -> Result<Vec<LinkAddress>, NetlinkError> {
    let mut found = Vec::new();
    for message in addresses_of(handle, index).await? {
        let header = &message.header;
        let ip = address_of(&message);
        let is_temporary = ip.is_some_and(|ip| ip.is_ipv6())
            && header.flags.contains(AddressHeaderFlags::Secondary);
        // Floating addresses have this flag, so that the kernel does not choose them as a source.
        let is_deprecated = header.flags.contains(AddressHeaderFlags::Deprecated);
        if header.scope != AddressScope::Universe || is_temporary || is_deprecated {
            continue;
        }
        let created = message.attributes.iter().find_map(|a| match a {
            AddressAttribute::CacheInfo(info) => Some(info.cstamp),
            _ => None,
        });
        found.extend(ip.map(|ip| LinkAddress {
            ip,
            prefix_bits: header.prefix_len,
            created: created.unwrap_or(0),
        }));
    }
    Ok(found)
}

pub(crate) async fn all_addresses(handle: &Handle) -> Result<Vec<AddressMessage>, NetlinkError> {
    list("addresses", || handle.address().dump().execute()).await
}

async fn addresses_of(handle: &Handle, index: u32) -> Result<Vec<AddressMessage>, NetlinkError> {
    let mut found = all_addresses(handle).await?;
    found.retain(|message| message.header.index == index);
    Ok(found)
}

/// Returns the address in a message. On point-to-point links, that is the local one, not the other end's.
pub(crate) fn address_of(message: &AddressMessage) -> Option<IpAddr> {
    let mut found = None;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(ip) => return Some(*ip),
            AddressAttribute::Address(ip) => found = Some(*ip),
            _ => {}
        }
    }
    found
}

/// Returns the indexes of links with a global address.
///
/// # Errors
/// The kernel refused the question.
pub async fn addressed(handle: &Handle) -> Result<BTreeSet<u32>, NetlinkError> {
    let all = all_addresses(handle).await?.into_iter();
    let global = all.filter(|message| message.header.scope == AddressScope::Universe);
    Ok(global.map(|message| message.header.index).collect())
}

/// Gives a link a single address. IPv6 skips duplicate detection, which would delay its use.
///
/// # Errors
/// The link is gone, or the kernel refused it. It is no error if the address exists.
pub async fn add_address(handle: &Handle, index: u32, ip: IpAddr) -> Result<(), NetlinkError> {
    let bits = if ip.is_ipv4() { 32 } else { 128 };
    let mut request = handle.address().replace_ip(index, ip, bits);
    if ip.is_ipv6() {
        request.message_mut().header.flags |= AddressHeaderFlags::NoDad;
    }
    request
        .execute()
        .await
        .map_err(|error| NetlinkError::new(format!("add {ip} to interface {index}"), error))
}

/// The dummy address of RFC 7600. The kernel never uses it as a source.
///
/// Calico would take that one for the node's address, but ignores a link-local one. RFC 3927 keeps hosts from choosing ours.
const fn dummy(is_link_local: bool) -> IpAddr {
    IpAddr::V4(match is_link_local {
        true => Ipv4Addr::new(169, 254, 0, 8),
        false => Ipv4Addr::new(192, 0, 0, 8),
    })
}

/// Returns whether a link has the dummy address.
///
/// # Errors
/// The kernel refused the question.
pub async fn has_dummy_address(
    handle: &Handle,
    index: u32,
    is_link_local: bool,
) -> Result<bool, NetlinkError> {
    let is_dummy = |message: &AddressMessage| address_of(message) == Some(dummy(is_link_local));
    Ok(addresses_of(handle, index).await?.iter().any(is_dummy))
}

/// Gives a link the dummy address.
///
/// # Errors
/// The link is gone, or the kernel refused it. It is no error if the address exists.
pub async fn add_dummy_address(
    handle: &Handle,
    index: u32,
    is_link_local: bool,
) -> Result<(), NetlinkError> {
    let ip = dummy(is_link_local);
    let mut request = handle.address().replace_ip(index, ip, 32);
    request.message_mut().header.scope = AddressScope::Link;
    let added = request.execute().await;
    added.map_err(|error| NetlinkError::new(format!("add {ip} to interface {index}"), error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{ENDS, in_own_namespace};

    async fn segments_of(handle: &Handle, name: &str) -> Option<u32> {
        let request = handle.link().dump().match_name(name);
        let message = request.execute().try_next().await.unwrap().unwrap();
        message.attributes.into_iter().find_map(|a| match a {
            LinkAttribute::GsoMaxSegs(segments) => Some(segments),
            _ => None,
        })
    }

    #[test]
    fn a_link_is_found_by_its_alternative_name() {
        in_own_namespace(async {
            let handle = crate::connect().unwrap();
            create_veth(&handle, ENDS).await.unwrap();
            assert_eq!(link_by_name(&handle, "enp0s5").await.unwrap(), None);
            let link = link_by_name(&handle, "end0").await.unwrap().unwrap();
            let naming = handle.link().property_add_altname(link.index, ["enp0s5"]);
            naming.execute().await.unwrap();
            assert_eq!(link_by_name(&handle, "enp0s5").await.unwrap(), Some(link));
        });
    }

    #[test]
    fn hardware_addresses_of_a_pair_are_set_and_stay_as_they_are() {
        in_own_namespace(async {
            let handle = crate::connect().unwrap();
            create_veth(&handle, ENDS).await.unwrap();
            let sysfs = tempfile::tempdir().unwrap();
            let flags = nix::mount::MsFlags::empty();
            nix::mount::mount(
                Some("none"),
                sysfs.path(),
                Some("sysfs"),
                flags,
                None::<&str>,
            )
            .unwrap();
            let kinds = ["end0", "end1"].map(|name| {
                let file = sysfs.path().join("class/net").join(name);
                std::fs::read_to_string(file.join("addr_assign_type")).unwrap()
            });
            nix::mount::umount2(sysfs.path(), nix::mount::MntFlags::MNT_DETACH).unwrap();
            // `NET_ADDR_SET`: udev does not replace such addresses.
            assert_eq!(kinds, ["3\n", "3\n"]);
            let macs = ["end0", "end1"].map(|name| link_by_name(&handle, name));
            let [one, other] = macs;
            assert_ne!(
                one.await.unwrap().unwrap().mac,
                other.await.unwrap().unwrap().mac
            );
        });
    }

    #[test]
    fn an_interface_that_is_gone_has_no_name() {
        in_own_namespace(async {
            assert_eq!(interface_name(1).as_deref(), Some("lo"));
            assert_eq!(interface_name(9_999), None);
        });
    }

    #[test]
    fn the_other_end_of_a_pair_keeps_to_its_number_of_segments() {
        in_own_namespace(async {
            let handle = crate::connect().unwrap();
            for (peer_segments_max, expected) in [(Some(45), 45), (None, 65_535)] {
                let pair = VethPair {
                    peer_segments_max,
                    ..ENDS
                };
                create_veth(&handle, pair).await.unwrap();
                assert_eq!(segments_of(&handle, "end0").await, Some(65_535));
                assert_eq!(segments_of(&handle, "end1").await, Some(expected));
                delete_link(&handle, "end0").await.unwrap();
            }
        });
    }
}
