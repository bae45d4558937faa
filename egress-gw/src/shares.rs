//! Shares the ports of a gateway's addresses fairly among pods.
//!
//! Each connection from one address to one receiver needs a port of its own. While there are enough, a pod may have any number.
//! Once most are in use, pods that have more than their share get no new ones there. So the others always find some.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

/// Ports are scarce once so many fifths of them are in use.
const SCARCE_FIFTHS: u32 = 4;

/// Connections from one address to one receiver, which need a port each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Pool {
    /// The gateway's address.
    pub address: IpAddr,
    /// Number of the IP protocol.
    pub protocol: u8,
    /// The receiver.
    pub to: SocketAddr,
}

/// A pod that gets no new connections to a receiver for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Greedy {
    /// The pod.
    pub pod: IpAddr,
    /// Number of the IP protocol.
    pub protocol: u8,
    /// The receiver.
    pub to: SocketAddr,
}

/// Open connections of pods.
#[derive(Debug, Default)]
pub struct Shares {
    pools: HashMap<Pool, BTreeMap<IpAddr, u32>>,
    /// How many each pool has.
    totals: HashMap<Pool, u32>,
    scarce: BTreeSet<Pool>,
}

/// Returns the number of ports in use from which on they are scarce.
pub const fn scarce_from(ports: u32) -> u32 {
    ports / 5 * SCARCE_FIFTHS
}

impl Shares {
    /// Notes a connection that has begun. Returns whether its ports have become scarce by that. `ports` is how many each pool has.
    pub fn begin(&mut self, pool: Pool, pod: IpAddr, ports: u32) -> bool {
        *self.pools.entry(pool).or_default().entry(pod).or_default() += 1;
        let total = self.totals.entry(pool).or_default();
        *total += 1;
        *total >= scarce_from(ports) && self.scarce.insert(pool)
    }

    /// Notes the end of such a connection.
    pub fn end(&mut self, pool: Pool, pod: IpAddr, ports: u32) {
        let Some(pods) = self.pools.get_mut(&pool) else {
            return;
        };
        let Some(count) = pods.get_mut(&pod) else {
            return;
        };
        *count -= 1;
        if *count == 0 {
            pods.remove(&pod);
        }
        let total = self.totals.entry(pool).or_default();
        *total = total.saturating_sub(1);
        if *total < scarce_from(ports) {
            self.scarce.remove(&pool);
        }
        if *total == 0 {
            self.pools.remove(&pool);
            self.totals.remove(&pool);
        }
    }

    /// Returns how many pools have scarce ports.
    pub fn scarce(&self) -> usize {
        self.scarce.len()
    }

    /// Returns the pods that have more than their share of scarce ports. One more share is left for a pod that is still to come.
    pub fn greedy(&self, ports: u32) -> BTreeSet<Greedy> {
        let scarce = self.scarce.iter().filter_map(|pool| {
            let pods = self.pools.get(pool)?;
            let shares = u32::try_from(pods.len()).unwrap_or(u32::MAX);
            Some((pool, pods, ports / shares.saturating_add(1)))
        });
        let greedy = scarce.flat_map(|(pool, pods, share)| {
            let pods = pods.iter().filter(move |(_, count)| **count > share);
            pods.map(move |(pod, _)| Greedy {
                pod: *pod,
                protocol: pool.protocol,
                to: pool.to,
            })
        });
        greedy.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORTS: u32 = 100;

    fn pod(number: u8) -> IpAddr {
        [10, 1, 1, number].into()
    }

    fn pool(port: u16) -> Pool {
        Pool {
            address: "198.51.100.7".parse().unwrap(),
            protocol: 6,
            to: SocketAddr::from(([203, 0, 113, 9], port)),
        }
    }

    fn greedy(shares: &Shares) -> Vec<IpAddr> {
        let greedy = shares.greedy(PORTS);
        greedy.into_iter().map(|greedy| greedy.pod).collect()
    }

    #[test]
    fn a_pod_with_many_connections_leaves_ports_for_the_others() {
        let mut shares = Shares::default();
        let became: Vec<u32> = (1..=PORTS)
            .filter(|_| shares.begin(pool(443), pod(1), PORTS))
            .collect();
        assert_eq!(became, [80]);
        assert_eq!(greedy(&shares), [pod(1)]);
        // Other receivers have ports of their own.
        assert!(!shares.begin(pool(80), pod(1), PORTS));
        assert_eq!(shares.greedy(PORTS).len(), 1);
        for _ in 0..21 {
            shares.end(pool(443), pod(1), PORTS);
        }
        assert_eq!((greedy(&shares), shares.scarce()), (Vec::new(), 0));
    }

    #[test]
    fn a_share_is_smaller_the_more_pods_there_are() {
        let mut shares = Shares::default();
        for (number, count) in [(1, 45), (2, 30), (3, 10)] {
            for _ in 0..count {
                shares.begin(pool(443), pod(number), PORTS);
            }
        }
        // A fourth one may come: 25 for each.
        assert_eq!(greedy(&shares), [pod(1), pod(2)]);
        for _ in 0..10 {
            shares.end(pool(443), pod(3), PORTS);
        }
        assert_eq!(shares.scarce(), 0);
    }

    #[test]
    fn what_has_ended_is_forgotten() {
        let mut shares = Shares::default();
        shares.begin(pool(443), pod(1), PORTS);
        shares.end(pool(443), pod(2), PORTS);
        shares.end(pool(443), pod(1), PORTS);
        shares.end(pool(443), pod(1), PORTS);
        assert!(shares.pools.is_empty() && shares.totals.is_empty());
    }
}
