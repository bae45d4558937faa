//! `loadBalancerSourceRanges`. A family without a range admits nobody.

use std::net::IpAddr;

use clustermesh_ebpf_abi::{
    OUTSIDE_NOT_HOST, OUTSIDE_NOT_PODS, OUTSIDE_RESTRICTED, SOURCE_RANGE_BASE_BITS,
    SOURCE_RANGES_MAX, SourceRangeKey,
};
use ipnetwork::IpNetwork;

use super::{ExternalAddresses, Outside};
use crate::kernel::tables::{address, prefix_bits};
use crate::records::ServiceDeclaration;

/// Limit of [`Outside::source_ranges`]. New ranges are written before old ones are deleted.
const WANTED_MAX: usize = SOURCE_RANGES_MAX as usize / 2;

impl Outside {
    /// Name, used entries and capacity of each map.
    #[must_use]
    pub fn usage(&self) -> [(&'static str, usize, usize); 2] {
        [
            ("outside", self.frontends.len(), super::EXTERNAL_WANTED_MAX),
            ("source_ranges", self.source_ranges.len(), WANTED_MAX),
        ]
    }

    /// Adds the source ranges of a VIP's family. Returns the `OUTSIDE_*` bits for the service's restricted addresses.
    pub(super) fn restrict(
        &mut self,
        service: &ServiceDeclaration,
        vip: IpAddr,
        node: &ExternalAddresses,
    ) -> u32 {
        let mut flags = OUTSIDE_RESTRICTED | OUTSIDE_NOT_HOST | OUTSIDE_NOT_PODS;
        for range in service
            .source_ranges
            .iter()
            .filter(|range| range.is_ipv4() == vip.is_ipv4())
        {
            if self.source_ranges.len() >= WANTED_MAX {
                self.left_out += 1;
                continue;
            }
            self.source_ranges.insert(SourceRangeKey {
                prefix_len_bits: SOURCE_RANGE_BASE_BITS + prefix_bits(*range),
                service: address(vip),
                clients: address(range.network()),
            });
            if node.addresses.iter().any(|ip| range.contains(*ip)) {
                flags &= !OUTSIDE_NOT_HOST;
            }
            let is_covered = |pods: &IpNetwork| {
                range.contains(pods.network()) && range.prefix() <= pods.prefix()
            };
            if node.pod_cidrs.iter().any(is_covered) {
                flags &= !OUTSIDE_NOT_PODS;
            }
        }
        flags
    }
}
