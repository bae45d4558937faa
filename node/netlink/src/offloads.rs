//! Turns segmentation offloads of a device off, over generic netlink, like `ethtool -K` without the program.

use std::io;

use libc::NETLINK_GENERIC;

use super::NetlinkError;
use super::raw::{self, ACK, attribute, nested};

/// Offloads for packets of tunnel devices. With them, the kernel passes such packets on unsegmented.
const TUNNEL_SEGMENTATION: [&str; 6] = [
    "tx-udp_tnl-segmentation",
    "tx-udp_tnl-csum-segmentation",
    "tx-gre-segmentation",
    "tx-gre-csum-segmentation",
    "tx-ipxip4-segmentation",
    "tx-ipxip6-segmentation",
];

/// The family that returns the ids of the others (`linux/genetlink.h`).
const CONTROLLER: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// `linux/ethtool_netlink.h`.
const SET_FEATURES: u8 = 12;
const FEATURES_HEADER: u16 = 1;
const FEATURES_WANTED: u16 = 3;
const HEADER_DEVICE_INDEX: u16 = 1;
const HEADER_FLAGS: u16 = 3;
const OMIT_REPLY: u32 = 1 << 1;
const BITSET_BITS: u16 = 3;
const BITS_BIT: u16 = 1;
const BIT_NAME: u16 = 2;

/// Makes the kernel segment packets of tunnel devices before it passes them to the device with that index. The device
/// is in the network namespace of the calling thread.
///
/// # Errors
/// The kernel refused it, or does not know the request (before 5.8).
pub fn segment_tunnels_before(index: u32) -> Result<(), NetlinkError> {
    set(index).map_err(|error| {
        let action = format!("turn tunnel segmentation of interface {index} off");
        NetlinkError::other(action, error)
    })
}

fn set(index: u32) -> io::Result<()> {
    let socket = raw::open(NETLINK_GENERIC)?;
    // A body begins with command, version and two reserved bytes.
    let question = [
        vec![GET_FAMILY, 1, 0, 0],
        attribute(FAMILY_NAME, b"ethtool\0"),
    ];
    let mut family = None;
    raw::ask(&socket, CONTROLLER, ACK, &question.concat(), |body| {
        let id = raw::find(body.get(4..).unwrap_or_default(), FAMILY_ID);
        family = raw::number(id, u16::from_ne_bytes);
    })?;
    let family = family.ok_or_else(|| io::Error::other("the kernel names no family `ethtool`"))?;
    let header = [
        attribute(HEADER_DEVICE_INDEX, &index.to_ne_bytes()),
        attribute(HEADER_FLAGS, &OMIT_REPLY.to_ne_bytes()),
    ];
    // A bit without a value is turned off.
    let names = TUNNEL_SEGMENTATION.map(|name| attribute(BIT_NAME, format!("{name}\0").as_bytes()));
    let bits = names.map(|name| nested(BITS_BIT, &[name]));
    let request = [
        vec![SET_FEATURES, 1, 0, 0],
        nested(FEATURES_HEADER, &header),
        nested(FEATURES_WANTED, &[nested(BITSET_BITS, &bits)]),
    ];
    raw::ask(&socket, family, ACK, &request.concat(), |_| {})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{ENDS, in_own_namespace};
    use crate::{connect, create_veth, link_by_name};

    #[test]
    fn a_device_is_given_tunnel_packets_in_segments_and_others_whole() {
        in_own_namespace(async {
            let handle = connect().unwrap();
            create_veth(&handle, ENDS).await.unwrap();
            let link = link_by_name(&handle, "end0").await.unwrap().unwrap();
            for _ in 0..2 {
                segment_tunnels_before(link.index).unwrap();
            }
            let mut ethtool = std::process::Command::new("ethtool");
            let shown = ethtool.args(["-k", "end0"]).output().unwrap();
            let shown = String::from_utf8(shown.stdout).unwrap();
            for name in TUNNEL_SEGMENTATION {
                assert!(shown.contains(&format!("{name}: off")), "{shown}");
            }
            assert!(shown.contains("tx-tcp-segmentation: on"), "{shown}");
            let error = segment_tunnels_before(9_999).unwrap_err();
            assert_eq!(error.errno(), Some(libc::ENODEV), "{error}");
        });
    }
}
