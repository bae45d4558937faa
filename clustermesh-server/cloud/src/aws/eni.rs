//! Pure: ENIs and instance types as EC2 lists them, and what is still missing on an instance.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::xml::Element;
use crate::Error;
use crate::driver::mac;
use crate::prefix::{is_covered, overlaps, parse, split};

pub(super) const CLUSTER_TAG: &str = "clustermesh.io/cluster";
pub(super) const INSTANCE_TAG: &str = "clustermesh.io/instance";
/// The only length of an IPv4 prefix on an ENI.
pub(super) const PREFIX_BITS: u8 = 28;
/// Pods leave these slots of the primary ENI to floating addresses.
const FLOATING_SLOTS: usize = 2;
/// The names of connection tracking timeouts in listings and in requests.
const TIMEOUTS: [(&str, &str); 3] = [
    ("tcpEstablishedTimeout", "TcpEstablishedTimeout"),
    ("udpStreamTimeout", "UdpStreamTimeout"),
    ("udpTimeout", "UdpTimeout"),
];

#[derive(Debug, Clone)]
pub(super) struct Eni {
    pub id: String,
    pub subnet: String,
    pub zone: String,
    pub mac: Option<[u8; 6]>,
    /// An EFA-only or IPv6-only ENI has none, but takes a device index.
    pub address: Option<IpAddr>,
    /// Prefixes and secondary addresses. Each takes one slot.
    pub held: Vec<IpNetwork>,
    pub groups: Vec<String>,
    /// The connection tracking timeouts that are set, by their names in requests.
    pub timeouts: Vec<(&'static str, u32)>,
    pub checks_addresses: bool,
    /// The value of [`CLUSTER_TAG`].
    pub cluster: String,
    pub attachment: Option<Attachment>,
}

/// EC2's model requires none of these fields, and listings include the ENIs of other services.
#[derive(Debug, Clone)]
pub(super) struct Attachment {
    pub id: Option<String>,
    pub card: usize,
    pub index: Option<usize>,
    pub is_attached: bool,
    pub is_detaching: bool,
    pub is_deleted_on_termination: bool,
}

impl Eni {
    pub fn read(item: &Element) -> Result<Self, Error> {
        let address = parse(item.text("privateIpAddress")).ok();
        let addresses = item
            .items("privateIpAddressesSet")
            .iter()
            .map(|item| item.text("privateIpAddress"));
        let prefixes = item
            .items("ipv4PrefixSet")
            .iter()
            .map(|item| item.text("ipv4Prefix"));
        let mut held = addresses
            .chain(prefixes)
            .filter(|text| !text.is_empty())
            .map(parse)
            .collect::<Result<Vec<_>, _>>()?;
        held.retain(|held| Some(*held) != address);
        let tag = item
            .items("tagSet")
            .iter()
            .find(|tag| tag.text("key") == CLUSTER_TAG);
        let attachment = match item.find("attachment") {
            Some(attachment) if !matches!(attachment.text("status"), "" | "detached") => {
                Some(Attachment {
                    id: attachment.required("attachmentId").ok().map(str::to_owned),
                    card: attachment.number("networkCardIndex").unwrap_or(0),
                    index: attachment.number("deviceIndex").ok(),
                    is_attached: attachment.text("status") == "attached",
                    is_detaching: attachment.text("status") == "detaching",
                    is_deleted_on_termination: attachment.text("deleteOnTermination") == "true",
                })
            }
            _ => None,
        };
        let timeouts = TIMEOUTS.into_iter().filter_map(|(listed, name)| {
            let seconds = item.find("connectionTrackingConfiguration")?.text(listed);
            Some((name, seconds.parse().ok()?))
        });
        Ok(Self {
            id: item.required("networkInterfaceId")?.to_owned(),
            subnet: item.required("subnetId")?.to_owned(),
            zone: item.text("availabilityZone").to_owned(),
            mac: mac(item.text("macAddress")),
            address: address.as_ref().map(IpNetwork::ip),
            held,
            groups: item
                .items("groupSet")
                .iter()
                .map(|group| group.text("groupId").to_owned())
                .collect(),
            timeouts: timeouts.collect(),
            checks_addresses: item.text("sourceDestCheck") != "false",
            cluster: tag.map_or("", |tag| tag.text("value")).to_owned(),
            attachment,
        })
    }

    /// Network card and device index.
    pub fn position(&self) -> Option<(usize, usize)> {
        let attachment = self.attachment.as_ref()?;
        Some((attachment.card, attachment.index?))
    }

    pub fn is_primary(&self) -> bool {
        self.position() == Some((0, 0))
    }

    pub fn is_detaching(&self) -> bool {
        self.attachment
            .as_ref()
            .is_some_and(|attachment| attachment.is_detaching)
    }

    /// Free slots for pods. The ENI's own address takes one.
    pub fn room(&self, limits: Limits) -> usize {
        let kept = if self.is_primary() { FLOATING_SLOTS } else { 0 };
        limits.slots.saturating_sub(1 + self.held.len() + kept)
    }
}

/// The limits of an instance type.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// On the first network card.
    pub enis: usize,
    pub slots: usize,
    pub takes_prefixes: bool,
}

impl Limits {
    pub fn read(item: &Element) -> Result<Self, Error> {
        let first_card = item.number("networkInfo/networkCards/item/maximumNetworkInterfaces");
        Ok(Self {
            enis: first_card.or_else(|_| item.number("networkInfo/maximumNetworkInterfaces"))?,
            slots: item.number("networkInfo/ipv4AddressesPerInterface")?,
            takes_prefixes: item.text("hypervisor") == "nitro" || item.text("bareMetal") == "true",
        })
    }
}

/// The parts of `wanted` to ask for: /28s where they are whole, else single addresses. None overlaps `present`.
pub(super) fn missing(
    wanted: IpNetwork,
    present: &[IpNetwork],
    takes_prefixes: bool,
) -> Result<Vec<IpNetwork>, Error> {
    let bits = if takes_prefixes && wanted.prefix() <= PREFIX_BITS {
        PREFIX_BITS
    } else {
        32
    };
    let mut parts = Vec::new();
    for part in split(wanted, bits)? {
        if !overlaps(part, present) {
            parts.push(part);
        } else if !is_covered(part, present) {
            parts.extend(
                split(part, 32)?
                    .into_iter()
                    .filter(|address| !overlaps(*address, present)),
            );
        }
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn the_missing_parts_fill_exactly_the_gaps_in_the_fewest_slots() {
        let mut random = StdRng::seed_from_u64(1);
        let wanted = parse("10.0.1.0/25").unwrap();
        let (blocks, addresses) = (
            split(wanted, PREFIX_BITS).unwrap(),
            split(wanted, 32).unwrap(),
        );
        for _ in 0..200 {
            let mut present = blocks.clone();
            present.retain(|_| random.random_bool(0.3));
            present.extend(addresses.iter().filter(|_| random.random_bool(0.03)));
            let takes_prefixes = random.random();
            let parts = missing(wanted, &present, takes_prefixes).unwrap();
            for address in &addresses {
                let count = parts
                    .iter()
                    .filter(|part| part.contains(address.ip()))
                    .count();
                assert_eq!(count, usize::from(!overlaps(*address, &present)));
            }
            for block in &blocks {
                assert_eq!(
                    parts.contains(block),
                    takes_prefixes && !overlaps(*block, &present)
                );
            }
        }
    }
}
