//! Keeps pods that have more than their share of a gateway's ports from taking further ones.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clustermesh_egress_gw::rules;
use clustermesh_egress_gw::shares::{Greedy, Shares};
use tracing::warn;

use super::metrics::EgressMetrics;
use crate::netlink;

/// Interval at which the same pods are named again. The kernel forgets them after three seconds.
const TOLD_EVERY: Duration = Duration::from_secs(1);

/// The pods that netfilter keeps back.
#[derive(Default)]
pub(super) struct Limits {
    /// As they were last told, and when.
    told: Option<(BTreeSet<Greedy>, Instant)>,
    has_failed: bool,
}

impl Limits {
    /// Brings netfilter in step with the open connections.
    pub(super) async fn follow(&mut self, shares: &Shares, ports: u32, metrics: &EgressMetrics) {
        let greedy = shares.greedy(ports);
        let is_due = match &self.told {
            None => !greedy.is_empty(),
            Some((told, at)) => *told != greedy || at.elapsed() >= TOLD_EVERY,
        };
        if !is_due {
            return;
        }
        let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        metrics.ports_scarce.set(count(shares.scarce()));
        metrics.pods_limited.set(count(greedy.len()));
        match netlink::commit(rules::greedy(&greedy)).await {
            Ok(()) => self.has_failed = false,
            // The table may be missing for a moment.
            Err(error) if !std::mem::replace(&mut self.has_failed, true) => warn!(
                %error,
                "cannot keep pods from taking more than their share of an egress gateway's ports; retrying"
            ),
            Err(_) => {}
        }
        self.told = (!greedy.is_empty()).then(|| (greedy, Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, SocketAddr};

    use clustermesh_egress_gw::rules::Table;
    use clustermesh_egress_gw::shares::Way;

    use super::*;
    use crate::netlink::test_support::{in_own_namespace, ruleset};

    #[test]
    fn netfilter_keeps_greedy_pods_back_until_ports_are_free_again() {
        in_own_namespace(async {
            const PORTS: u32 = 10;
            netlink::commit(rules::table(&Table::default()))
                .await
                .unwrap();
            let metrics = EgressMetrics::register(&mut Default::default());
            let (mut shares, mut limits) = (Shares::default(), Limits::default());
            let ends: [(IpAddr, SocketAddr); 2] = [
                ([10, 1, 1, 4].into(), ([203, 0, 113, 9], 443).into()),
                (
                    "fd00::4".parse().unwrap(),
                    "[2001:db8::9]:443".parse().unwrap(),
                ),
            ];
            let ways = ends.map(|(pod, to)| {
                let address = to.ip();
                (
                    pod,
                    Way {
                        address,
                        protocol: 6,
                        to,
                    },
                )
            });
            for (pod, way) in ways {
                for _ in 0..PORTS {
                    shares.begin(way, pod, PORTS);
                }
            }
            limits.follow(&shares, PORTS, &metrics).await;
            assert!(!limits.has_failed);
            let text = ruleset();
            for pod in [
                "10.1.1.4 . tcp . 203.0.113.9 . 443 timeout 3s",
                "fd00::4 . tcp . 2001:db8::9 . 443 timeout 3s",
            ] {
                assert!(text.contains(pod), "{text}");
            }
            assert_eq!(
                (metrics.ports_scarce.get(), metrics.pods_limited.get()),
                (2, 2)
            );
            // Other rules of the gateway take nothing from this.
            netlink::commit(rules::table(&Table::default()))
                .await
                .unwrap();
            assert!(ruleset().contains("10.1.1.4 . tcp"));
            for (pod, way) in ways {
                for _ in 0..PORTS {
                    shares.end(way, pod, PORTS);
                }
            }
            limits.follow(&shares, PORTS, &metrics).await;
            assert!(!ruleset().contains("10.1.1.4"));
            assert_eq!(
                (metrics.ports_scarce.get(), metrics.pods_limited.get()),
                (0, 0)
            );
        });
    }
}
