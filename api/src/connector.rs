//! The label and ports of connectors, the machines that carry the Services of a cluster without agents.

use std::ops::RangeInclusive;

use crate::names::hash;

/// The label of connectors. A Service that selects by it finds them in any namespace.
pub const CONNECTOR_LABEL: &str = "clustermesh.io/connector";
/// The ports for Services. They end below the kernel's ephemeral ports.
pub const PORTS: RangeInclusive<u16> = 20_000..=29_999;
/// The port at which a connector answers for `clusterset.local`. It needs no capability.
pub const DNS_PORT: u16 = 10_053;

/// Returns a port that `is_free`. It follows from the names, so a port that one Service gives up rarely goes to the next new one,
/// whose backends would then get the stragglers.
pub fn choose_port(names: [&str; 3], is_free: impl Fn(&u16) -> bool) -> Option<u16> {
    let first = usize::try_from(hash(names)).ok()? % PORTS.len();
    PORTS.cycle().skip(first).take(PORTS.len()).find(is_free)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_follows_from_the_names_and_makes_way_for_a_taken_one() {
        let names = ["shop", "cart", "http"];
        let first = choose_port(names, |_| true).unwrap();
        assert_ne!(choose_port(["shop", "db", "http"], |_| true), Some(first));
        for only in [*PORTS.start(), *PORTS.end()] {
            assert_eq!(choose_port(names, |port| *port == only), Some(only));
        }
        assert_eq!(choose_port(names, |_| false), None);
    }
}
