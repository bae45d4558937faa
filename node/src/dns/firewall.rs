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

/// Readings with only dropped queries that prove a firewall. A reload of its rules can cause one.
const DROPPING_READINGS_MIN: u8 = 2;
/// After so many readings without a query, the firewall may have been repaired.
const IDLE_READINGS_MAX: u8 = 12;

/// The evidence since the last admitted query. It outlasts pauses, because pods may ask rarely.
#[derive(Default)]
pub(super) struct Counts {
    last: [u64; 2],
    dropping_readings: u8,
    idle_readings: u8,
}

impl Counts {
    /// A new table counts from zero again.
    pub const fn restart(&mut self) {
        self.last = [0; 2];
    }

    /// Takes the packets by chain, if they could be read. True if queries keep arriving, and none is admitted.
    pub fn are_dropped(&mut self, packets: Option<&BTreeMap<String, u64>>) -> bool {
        let now = packets.map_or(self.last, |packets| {
            [ARRIVED, ADMITTED].map(|chain| packets.get(chain).copied().unwrap_or(0))
        });
        let [arrived, admitted] = std::mem::replace(&mut self.last, now);
        if now[0] > arrived {
            self.dropping_readings = self.dropping_readings.saturating_add(1);
            self.idle_readings = 0;
        } else {
            self.idle_readings = self.idle_readings.saturating_add(1);
        }
        if now[1] != admitted || self.idle_readings > IDLE_READINGS_MAX {
            self.dropping_readings = 0;
        }
        self.dropping_readings >= DROPPING_READINGS_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(counts: &mut Counts, (arrived, admitted): (u64, u64)) -> bool {
        counts.are_dropped(Some(&BTreeMap::from([
            (ARRIVED.to_owned(), arrived),
            (ADMITTED.to_owned(), admitted),
        ])))
    }

    #[test]
    fn rare_queries_add_up_until_one_is_admitted() {
        let mut counts = Counts::default();
        let found =
            [(5, 5), (6, 5), (6, 5), (7, 5), (7, 5), (9, 6)].map(|now| read(&mut counts, now));
        assert_eq!(found, [false, false, false, true, true, false]);
    }

    #[test]
    fn the_evidence_outlasts_a_new_table_but_not_a_long_silence() {
        let mut counts = Counts::default();
        assert!(!read(&mut counts, (9, 0)));
        counts.restart();
        assert!(read(&mut counts, (1, 0)));
        assert!((0..IDLE_READINGS_MAX).all(|_| counts.are_dropped(None)));
        assert!(!counts.are_dropped(None));
    }
}
