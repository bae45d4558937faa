//! The SNAT address of clients whose backend is reached by the host's stack.

use clustermesh_ebpf_abi::{CONFIG_BALANCE, NodeConfig};

use crate::packet::frame::{ETHERTYPE_IPV4, Frame};
use crate::packet::ip::{IP_OFFSET, V4_DESTINATION, V6_DESTINATION};
use crate::packet::parse::{Family, Packet, Words};

/// Whether a packet answers such a client.
#[inline(always)]
pub fn is_for_first(frame: Frame, config: &NodeConfig) -> bool {
    let mut found = Words::ZERO;
    let v4 = frame.protocol() == ETHERTYPE_IPV4;
    let is_read = if v4 {
        let mut address = 0_u32;
        let is_read = frame.load(IP_OFFSET + V4_DESTINATION, &mut address).is_ok();
        found = Words::mapped(address);
        is_read
    } else {
        frame.load(IP_OFFSET + V6_DESTINATION, &mut found).is_ok()
    };
    is_read && first_of_pods(config, v4).equals(&found)
}

/// The first address of this node's pods, which no pod has.
#[inline(always)]
pub fn first_of_pods(config: &NodeConfig, v4: bool) -> Words {
    Words::from_value(if v4 {
        &config.pod_cidr_v4
    } else {
        &config.pod_cidr_v6
    })
}

/// Whether a packet is of a client for which that address stands.
#[inline(always)]
pub fn is_clients(config: &NodeConfig, packet: &Packet) -> bool {
    config.flags & CONFIG_BALANCE != 0
        && first_of_pods(config, packet.family == Family::V4).equals(&packet.source)
}
