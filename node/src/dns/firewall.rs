//! Notices a host firewall that drops the queries of pods, as ufw and firewalld do by default.
//!
//! The agent's own queries arrive by `lo`, which firewalls admit. So two chains count the real ones, before and after all others.

use std::collections::BTreeMap;

use clustermesh_nftables::{Chain, Hook, Rule};

const ARRIVED: &str = "arrived";
const ADMITTED: &str = "admitted";
/// Firewalls use priorities within a few hundred of zero.
const OUTERMOST: i32 = 1_000;

/// The chains that count the packets of these rules.
pub(super) fn chains(queries: &[Rule]) -> [Chain; 2] {
    [(ARRIVED, -OUTERMOST), (ADMITTED, OUTERMOST)].map(|(name, priority)| {
        Chain::filter(name, Hook::Input, priority).with(queries.iter().cloned().map(Rule::counter))
    })
}

/// The last reading. A new table counts from zero again.
#[derive(Default)]
pub(super) struct Counts([u64; 2]);

impl Counts {
    /// Takes the packets by chain. True if queries have arrived since the last reading, and none was admitted.
    pub fn are_dropped(&mut self, packets: &BTreeMap<String, u64>) -> bool {
        let now = [ARRIVED, ADMITTED].map(|chain| packets.get(chain).copied().unwrap_or(0));
        let [arrived, admitted] = std::mem::replace(&mut self.0, now);
        now[0] > arrived && now[1] == admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_queries_of_which_none_is_admitted_count() {
        let mut counts = Counts::default();
        let found = [(5, 5), (8, 5), (8, 5), (12, 6), (0, 0), (2, 0)].map(|(arrived, admitted)| {
            counts.are_dropped(&BTreeMap::from([
                (ARRIVED.to_owned(), arrived),
                (ADMITTED.to_owned(), admitted),
            ]))
        });
        assert_eq!(found, [false, true, false, false, false, true]);
    }
}
