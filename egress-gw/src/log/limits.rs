//! Keeps pods that have more than their share of a gateway's ports from taking further ones.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clustermesh_netlink as netlink;
use clustermesh_process::step::{Purpose, Step};

use crate::metrics::{Metrics, count};
use crate::rules;
use crate::shares::{Greedy, Shares};

/// Interval at which the same pods are named again. The kernel forgets them after three seconds.
const RENEW_EVERY: Duration = Duration::from_secs(1);

/// The pods that netfilter keeps back.
pub struct Limits {
    /// As they were last written, and when.
    written: Option<(BTreeSet<Greedy>, Instant)>,
    step: Step,
    scarcity: Step,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            written: None,
            scarcity: Step::new(
                Purpose::Limit,
                "this egress gateway is short of source ports",
            ),
            step: Step::new(
                Purpose::Task,
                "cannot limit pods to their share of an egress gateway's ports",
            ),
        }
    }
}

impl Limits {
    /// Brings netfilter in step with the open connections.
    pub async fn reconcile(&mut self, shares: &Shares, ports: u32, metrics: &Metrics) {
        let greedy = shares.greedy(ports);
        let effect = "pods with more than their share get no new connections; spread the pods over several gateways";
        self.scarcity.set((!greedy.is_empty()).then_some(effect));
        let is_due = match &self.written {
            None => !greedy.is_empty(),
            Some((written, at)) => *written != greedy || at.elapsed() >= RENEW_EVERY,
        };
        if !is_due {
            return;
        }
        metrics.ports_scarce.set(count(shares.scarce()));
        metrics.pods_limited.set(count(greedy.len()));
        match netlink::commit(rules::greedy(&greedy)).await {
            // An empty list is not written again, so nothing would end its fault.
            Err(error) if !greedy.is_empty() => self.step.fail(error),
            _ => self.step.clear(),
        }
        self.written = (!greedy.is_empty()).then(|| (greedy, Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, SocketAddr};

    use clustermesh_netlink::test_support::{in_own_namespace, ruleset};
    use clustermesh_nftables::Batch;

    use super::*;
    use crate::rules::Table;
    use crate::shares::Pool;

    #[test]
    fn netfilter_keeps_greedy_pods_back_until_ports_are_free_again() {
        in_own_namespace(async {
            const PORTS: u32 = 10;
            netlink::commit(Batch::replace_rules(&rules::table(&Table::default())))
                .await
                .unwrap();
            let metrics = Metrics::register(&mut Default::default());
            let (mut shares, mut limits) = (Shares::default(), Limits::default());
            let ends: [(IpAddr, SocketAddr); 2] = [
                ([10, 1, 1, 4].into(), ([203, 0, 113, 9], 443).into()),
                (
                    "fd00::4".parse().unwrap(),
                    "[2001:db8::9]:443".parse().unwrap(),
                ),
            ];
            let pools = ends.map(|(pod, to)| {
                let address = to.ip();
                (
                    pod,
                    Pool {
                        address,
                        protocol: 6,
                        to,
                    },
                )
            });
            for (pod, pool) in pools {
                for _ in 0..PORTS {
                    shares.begin(pool, pod, PORTS);
                }
            }
            limits.reconcile(&shares, PORTS, &metrics).await;
            let failing = clustermesh_process::step::failing();
            assert!(matches!(failing[..], [(Purpose::Limit, _)]), "{failing:?}");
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
            netlink::commit(Batch::replace_rules(&rules::table(&Table::default())))
                .await
                .unwrap();
            assert!(ruleset().contains("10.1.1.4 . tcp"));
            for (pod, pool) in pools {
                for _ in 0..PORTS {
                    shares.end(pool, pod, PORTS);
                }
            }
            limits.reconcile(&shares, PORTS, &metrics).await;
            assert!(!ruleset().contains("10.1.1.4"));
            assert_eq!(
                (metrics.ports_scarce.get(), metrics.pods_limited.get()),
                (0, 0)
            );
        });
    }
}
