//! A node's SRv6 block. Its locator follows from its pod CIDRs, so it claims nothing more.

use clustermesh_api::srv6::{NODE_BITS, parse_block};
use ipnetwork::IpNetwork;

use crate::address::Family;
use crate::settings::ClusterSettings;

/// Returns the block for the node's record. It is empty if the text is no block, or two nodes could have the same locator.
pub(super) fn accepted_block(settings: &ClusterSettings, text: &str) -> String {
    let is_unique = settings.pod_cidrs(Family::IPv4).next().is_some()
        || differ_in_last_bits(
            settings.pod_cidrs(Family::IPv6),
            settings.node_mask(Family::IPv6),
        );
    let block = parse_block(text).filter(|_| is_unique);
    block.map_or_else(String::new, |block| block.to_string())
}

/// Whether all pod CIDRs of these ranges are equal up to their last [`NODE_BITS`].
fn differ_in_last_bits(ranges: impl Iterator<Item = IpNetwork>, node_mask: u8) -> bool {
    let (bits, mut first) = (node_mask.saturating_sub(NODE_BITS), None);
    ranges.into_iter().all(|range| {
        let common = IpNetwork::new(range.ip(), bits).map(|of| of.network()).ok();
        range.prefix() >= bits && *first.get_or_insert(common) == common
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_ipv4_the_ranges_must_fit_into_the_bits_of_a_locator() {
        for (ranges, node_mask, fits) in [
            (&["fd0c:1::/48", "fd0c:1:1::/48"][..], 64, true),
            (&["fd0c:1::/32"], 64, true),
            (&["fd0c:1::/48", "fd0c:2::/48"], 64, false),
            (&["fd0c:1::/48"], 112, false),
        ] {
            let parsed = ranges.iter().map(|text| text.parse().unwrap());
            assert_eq!(differ_in_last_bits(parsed, node_mask), fits, "{ranges:?}");
        }
    }
}
