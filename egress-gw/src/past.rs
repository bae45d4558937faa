//! Faults that a gateway had when another one took its place.
//!
//! If gateways share an address, only its holder checks the destinations. The others remember for a while that their
//! checks failed. Otherwise all would hand the address on to each other as long as the outside does not answer. Each time, its
//! connections would break.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::Duty;

/// So long after another gateway has taken its place.
const REMEMBERED: Duration = Duration::from_secs(60);

/// The last fault of each policy, and when it was last seen.
#[derive(Debug, Default)]
pub(crate) struct Past(BTreeMap<String, (String, Instant)>);

impl Past {
    /// Takes the `faults` of now, by policy; gives those of policies that this gateway serves no more.
    pub(crate) fn note(
        &mut self,
        duty: &Duty,
        faults: &BTreeMap<String, String>,
        now: Instant,
    ) -> BTreeMap<String, String> {
        self.0.retain(|policy, (_, seen)| {
            !duty.policies.contains_key(policy) && now.saturating_duration_since(*seen) < REMEMBERED
        });
        let past = self.0.iter();
        let past = past
            .map(|(policy, (cause, _))| (policy.clone(), cause.clone()))
            .collect();
        for (policy, cause) in faults {
            self.0.insert(policy.clone(), (cause.clone(), now));
        }
        past
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Needs;

    #[test]
    fn a_fault_outlives_the_duty_for_a_while() {
        let name = "shop/billing".to_owned();
        let faults = BTreeMap::from([(name.clone(), "no route".to_owned())]);
        let serves = Duty {
            is_gateway: true,
            policies: [(name, Needs::default())].into(),
            ..Duty::default()
        };
        let (none, begin) = (BTreeMap::new(), Instant::now());
        let mut past = Past::default();
        assert_eq!(past.note(&serves, &faults, begin), none);
        // Another gateway has taken its place.
        let later = begin + REMEMBERED / 2;
        assert_eq!(past.note(&Duty::default(), &none, later), faults);
        assert_eq!(past.note(&Duty::default(), &none, begin + REMEMBERED), none);
        // It is over while the gateway serves.
        past.note(&serves, &faults, begin);
        past.note(&serves, &none, begin);
        assert_eq!(past.note(&Duty::default(), &none, begin), none);
    }
}
