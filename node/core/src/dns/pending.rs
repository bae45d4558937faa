//! Shares the capacity for forwarded queries between clients and domains.
//!
//! Anybody may use all free capacity. Once it is used up, a new query displaces an old one of the client or domain that holds
//! the most. So a flooding pod or a dead domain displaces only its own queries.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

/// Shares that differ by less count as equal, and the oldest query gives way. Otherwise a pair of queries for A and AAAA would
/// outweigh a flood of single ones.
const SHARE_STEP: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Holder {
    Client(IpAddr),
    /// The last two labels of a name.
    Domain(Box<str>),
}

/// Queries that wait for an upstream, each with a `T` of the caller.
#[derive(Debug)]
pub struct Pending<T> {
    capacity: usize,
    next_id: u64,
    queries: BTreeMap<u64, ([Holder; 2], T)>,
    shares: HashMap<Holder, usize>,
}

impl<T> Pending<T> {
    /// Creates a table for so many queries.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity,
            next_id: 0,
            queries: BTreeMap::new(),
            shares: HashMap::new(),
        }
    }

    /// Adds a query for `name`. Returns its id, and the value of the query that it has displaced.
    pub fn admit(&mut self, client: IpAddr, name: &str, value: T) -> (u64, Option<T>) {
        let victim = (self.queries.len() >= self.capacity).then(|| self.victim());
        let displaced = victim.flatten().and_then(|id| self.remove(id));
        let start = name.rmatch_indices('.').nth(1).map_or(0, |(at, _)| at + 1);
        let domain = name.get(start..).unwrap_or(name);
        let holders = [Holder::Client(client), Holder::Domain(domain.into())];
        for holder in &holders {
            *self.shares.entry(holder.clone()).or_default() += 1;
        }
        self.next_id += 1;
        self.queries.insert(self.next_id, (holders, value));
        (self.next_id, displaced)
    }

    /// Removes a query, unless it has been displaced.
    pub fn remove(&mut self, id: u64) -> Option<T> {
        let (holders, value) = self.queries.remove(&id)?;
        for holder in &holders {
            match self.shares.get_mut(holder) {
                Some(share) if *share > 1 => *share -= 1,
                _ => _ = self.shares.remove(holder),
            }
        }
        Some(value)
    }

    /// Within the largest share of a client, the largest domain gives way, and the other way round.
    fn victim(&self) -> Option<u64> {
        let share = |holder: &Holder| self.shares.get(holder).map_or(0, |of| of / SHARE_STEP);
        let weighed = self.queries.iter().map(|(id, (holders, _))| {
            let [client, domain] = holders.each_ref().map(share);
            (client.max(domain), client.min(domain), Reverse(*id))
        });
        weighed.max().map(|(_, _, Reverse(id))| id)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CAPACITY: usize = 128;

    fn client(host: u8) -> IpAddr {
        [10, 1, 0, host].into()
    }

    #[test]
    fn a_flood_displaces_only_its_own_queries() {
        let floods: [fn(u8) -> (IpAddr, String); 4] = [
            |number| (client(255), format!("www.domain{number}.net")),
            |number| (client(255), format!("n{number}.example.org")),
            |number| (client(number), format!("n{number}.dead.net")),
            // All programs of a VM are one client.
            |number| (client(0), format!("n{number}.dead.net")),
        ];
        for flood in floods {
            let mut pending = Pending::new(CAPACITY);
            for _ in 0..2 {
                pending.admit(client(0), "api.example.org", "innocent");
            }
            let displaced = (1..=250).filter_map(|number| {
                let (from, name) = flood(number);
                pending.admit(from, &name, "flood").1
            });
            assert_eq!(displaced.collect::<Vec<_>>(), ["flood"; 252 - CAPACITY]);
        }
    }

    proptest! {
        #[test]
        fn the_table_is_bounded_and_leaks_nothing(
            queries in prop::collection::vec((0..4_u8, "[ab.]{0,5}"), 0..40),
        ) {
            let mut pending = Pending::new(8);
            let mut ids = Vec::new();
            for (host, name) in &queries {
                ids.push(pending.admit(client(*host), name, ()).0);
                prop_assert_eq!(pending.queries.len(), ids.len().min(8));
            }
            for id in ids {
                pending.remove(id);
            }
            prop_assert!(pending.queries.is_empty() && pending.shares.is_empty());
        }
    }
}
