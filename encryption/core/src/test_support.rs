//! For tests of this crate and of others: split and merge over whole packets, each in memory of its own.

use crate::merge::{Joins, Merger};
use crate::split::Split;
use crate::vnet::VnetHeader;

/// The first segments of a super-packet, at most `most`; `None` if it is invalid.
#[must_use]
pub fn split(vnet: VnetHeader, packet: &[u8], most: usize) -> Option<Vec<Vec<u8>>> {
    let plan = Split::plan(vnet, packet, packet.len()).ok()?;
    let mut packet = packet.to_vec();
    let segment = |index| plan.cut(index, &mut packet).ok().map(<[u8]>::to_vec);
    (0..plan.count().min(most)).map(segment).collect()
}

/// Joins the packets of one batch, for a device that accepts all kinds of super-packets.
#[must_use]
pub fn merge(packets: &[Vec<u8>]) -> Vec<(VnetHeader, Vec<u8>)> {
    let mut merger = Merger::new(Joins {
        udp: true,
        tunnels: true,
    });
    for packet in packets {
        merger.push(packet);
    }
    (0..merger.len())
        .map(|index| {
            let vnet = merger.complete(index);
            (vnet, merger.pieces(index).collect::<Vec<_>>().concat())
        })
        .collect()
}
