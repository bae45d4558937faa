//! Chooses the devices that get the address of a Service.

use std::collections::BTreeMap;
use std::net::IpAddr;

use clustermesh_api::manifest::InterfacePattern;
use clustermesh_node_core::announce::Vip;
use rtnetlink::Handle;

use crate::netlink::{self, HeldAddress, Link, NetlinkError};

/// Devices that may answer for one address. A loose pattern can match the device of each pod of another CNI plugin.
const DEVICES_MAX: usize = 16;
/// The name of a pod's device is `cm` and twelve digits.
const POD_NAME_BYTES: usize = 14;

/// The devices of one address.
#[derive(Debug)]
pub(super) struct Place {
    /// Those that must have it. Empty: that of the default route, unless `answering` is a limit.
    devices: Vec<u32>,
    /// The names of those that may answer for it; `None`: all may.
    pub answering: Option<Vec<String>>,
}

impl Place {
    /// Whether its `interfaces` match no device.
    pub fn is_nowhere(&self) -> bool {
        self.answering.as_ref().is_some_and(Vec::is_empty)
    }

    /// Puts the address on its devices, and takes it from others. Returns whether a device has got it.
    pub async fn hold(
        &self,
        handle: &Handle,
        ip: IpAddr,
        present: &[HeldAddress],
    ) -> Result<bool, NetlinkError> {
        let own = present.iter().filter(|of| of.ip == ip && of.is_floating);
        let now = Vec::from_iter(own.map(|of| of.index));
        if self.devices.is_empty() {
            if now.is_empty() {
                netlink::add_floating(handle, ip, present).await?;
            }
            return Ok(now.is_empty());
        }
        let mut is_new = false;
        for index in self.devices.iter().filter(|index| !now.contains(index)) {
            netlink::add_floating_at(handle, ip, *index).await?;
            is_new = true;
        }
        for index in now.iter().filter(|index| !self.devices.contains(index)) {
            netlink::drop_floating_at(handle, ip, *index).await?;
        }
        Ok(is_new)
    }
}

/// A bond or bridge answers in place of its ports.
fn can_answer(link: &Link) -> bool {
    let name = link.name.as_str();
    let is_ours = name.starts_with("cm_") || name.starts_with("cm") && name.len() == POD_NAME_BYTES;
    link.up
        && link.has_ethernet_header
        && !(link.is_loopback || link.noarp || link.is_port || is_ours)
}

fn matching<'a>(texts: &[String], links: &'a [Link]) -> Vec<&'a Link> {
    let patterns = Vec::from_iter(texts.iter().filter_map(|text| InterfacePattern::new(text)));
    let mut found = Vec::from_iter(links.iter().filter(|link| {
        can_answer(link) && patterns.iter().any(|pattern| pattern.matches(&link.name))
    }));
    found.sort_by_key(|link| link.index);
    found.truncate(DEVICES_MAX);
    found
}

/// An address goes on the device of its network. If its `interfaces` match no such device, it goes on all that they match.
pub(super) async fn places(
    handle: &Handle,
    vips: &[&Vip],
    present: &[HeldAddress],
) -> Result<BTreeMap<IpAddr, Place>, NetlinkError> {
    let mut links = Vec::new();
    if vips.iter().any(|vip| !vip.interfaces.is_empty()) {
        links = netlink::links(handle).await?;
    }
    let networks = Vec::from_iter(present.iter().filter(|of| of.has_network()));
    let (mut matches, mut places) = (BTreeMap::new(), BTreeMap::new());
    for vip in vips {
        let near = networks.iter().filter(|of| of.is_near(vip.address));
        let near = Vec::from_iter(near.map(|of| of.index));
        let place = if vip.interfaces.is_empty() {
            Place {
                devices: Vec::from_iter(near.first().copied()),
                answering: None,
            }
        } else {
            let found = matches
                .entry(&vip.interfaces)
                .or_insert_with(|| matching(&vip.interfaces, &links));
            let mut devices = Vec::from_iter(found.iter().map(|link| link.index));
            if devices.iter().any(|index| near.contains(index)) {
                devices.retain(|index| near.contains(index));
            }
            Place {
                devices,
                answering: Some(found.iter().map(|link| link.name.clone()).collect()),
            }
        };
        places.insert(vip.address, place);
    }
    Ok(places)
}
