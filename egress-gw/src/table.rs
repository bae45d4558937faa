//! Reconciles the nftables table and the floating addresses with the duty, and reports faults.
//!
//! Until the table exists, the eBPF programs treat this node as no gateway. If a firewall removes the table, its standby does
//! the SNAT until it is restored.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use clustermesh_netlink::{Keeper, Standby, Wanted, has_table};
use clustermesh_process::Drain;
use tokio::sync::watch;

use crate::floating::{Addresses, Missing};
use crate::past::Past;
use crate::rules::{self, STANDBY, TABLE, Table};
use crate::{Agent, Duty, Faults, Gateway, Needs, Numbers, every, pace};

/// Pause between two checks of the table. A firewall that reloads its rules may remove those of others.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// The last holder of an address needs a moment to give it up. If that counted as a fault, the address would go back to it.
const HANDOVER: Duration = Duration::from_secs(2);
/// Pause before a gateway tries again what has failed.
const AGAIN_AFTER: Duration = Duration::from_millis(250);

/// Runs until the drain. `unreachable` has the policies whose destinations this node does not reach.
pub async fn run(
    gateway: &Gateway,
    mut addresses: impl Addresses,
    mut unreachable: watch::Receiver<BTreeMap<String, String>>,
    drain: &Drain,
) {
    let mut reconciler = Reconciler::new(&*gateway.agent, gateway.config.refusal);
    let mut duties = gateway.duty.clone();
    let mut checks = every(CHECK_EVERY);
    let mut last = Faults::default();
    let mut past = Past::default();
    let mut missing_since: BTreeMap<IpAddr, Instant> = BTreeMap::new();
    loop {
        tokio::select! {
            _ = checks.tick() => {}
            Ok(()) = duties.changed() => {}
            Ok(()) = unreachable.changed() => {}
            () = drain.draining() => return,
        }
        // Until the records are known, the table of an earlier run stays in use.
        let Some(duty) = duties.borrow_and_update().clone() else {
            continue;
        };
        let mut faults = match reconciler.keep_or_retry(&duty, &mut addresses).await {
            Ok(mut missing) => {
                missing_since.retain(|ip, _| missing.contains_key(ip));
                missing.retain(|ip, _| {
                    let since = missing_since.entry(*ip).or_insert_with(Instant::now);
                    since.elapsed() >= HANDOVER
                });
                faults(&duty, &missing, &unreachable.borrow_and_update())
            }
            Err(error) => Faults {
                all: format!("{error:#}"),
                ..Faults::default()
            },
        };
        faults.past = past.note(&duty, &faults.policies, Instant::now());
        let holds_addresses = !gateway.agent.state().taken.is_empty();
        pace(
            &mut checks,
            duty.is_gateway || holds_addresses || faults != Faults::default(),
        );
        if faults == last {
            continue;
        }
        gateway.agent.set_faults(&faults);
        last = faults;
    }
}

/// The fault of each policy: a missing address, or no route to its destinations.
fn faults(duty: &Duty, missing: &Missing, unreachable: &BTreeMap<String, String>) -> Faults {
    let fault = |name: &String, needs: &Needs| {
        if needs.refusal.is_some() {
            return needs.refusal.clone();
        }
        let mut addresses = needs.addresses.iter();
        let without = addresses.find_map(|address| {
            let cause = missing.get(address)?;
            Some(format!("this machine cannot have {address}: {cause}"))
        });
        without.or_else(|| unreachable.get(name).cloned())
    };
    let policies = duty.policies.iter();
    Faults {
        all: String::new(),
        policies: policies
            .filter_map(|(name, needs)| Some((name.clone(), fault(name, needs)?)))
            .collect(),
        past: BTreeMap::new(),
    }
}

struct Reconciler<'a> {
    agent: &'a dyn Agent,
    refusal: Option<&'static str>,
    keeper: Keeper,
    standby: Standby,
    /// The addresses in the table that the keeper wrote last.
    written: Numbers,
}

impl<'a> Reconciler<'a> {
    fn new(agent: &'a dyn Agent, refusal: Option<&'static str>) -> Self {
        Self {
            agent,
            refusal,
            keeper: Keeper::new(TABLE),
            standby: Standby::new(STANDBY),
            written: Numbers::new(),
        }
    }

    /// As [`Self::keep`], with a second try. A fault moves shared addresses for good, and breaks the connections that are not
    /// synced yet. One failed call is not worth that.
    async fn keep_or_retry(
        &mut self,
        duty: &Duty,
        addresses: &mut impl Addresses,
    ) -> anyhow::Result<Missing> {
        match self.keep(duty, addresses).await {
            Err(_) if self.refusal.is_none() => {
                tokio::time::sleep(AGAIN_AFTER).await;
                self.keep(duty, addresses).await
            }
            outcome => outcome,
        }
    }

    /// Brings the node into the state that `duty` requires.
    async fn keep(
        &mut self,
        duty: &Duty,
        addresses: &mut impl Addresses,
    ) -> anyhow::Result<Missing> {
        let refusal = self.refusal.filter(|_| duty.is_gateway);
        if !duty.is_gateway || refusal.is_some() {
            if has_table(TABLE)? {
                // Established connections keep their SNAT.
                self.agent.set_ready(&duty.addresses, false);
            }
            self.keeper.keep(Wanted::Absent).await?;
            self.standby.keep(None).await;
            addresses.take(Vec::new()).await?;
            addresses.route(&Numbers::new()).await?;
            addresses.forget();
            return refusal.map_or(Ok(Missing::new()), |cause| Err(anyhow::Error::msg(cause)));
        }
        drop(self.restore(duty).await);
        let named = duty.addresses.keys().flatten().copied();
        let named = named.filter(|ip| !duty.own.contains(ip)).collect();
        let missing = {
            let mut taking = std::pin::pin!(addresses.take(named));
            loop {
                tokio::select! {
                    missing = &mut taking => break missing?,
                    // A cloud may take a minute to assign an address. The write below reports a lasting error.
                    () = tokio::time::sleep(CHECK_EVERY) => drop(self.restore(duty).await),
                }
            }
        };
        let mut usable = duty.addresses.clone();
        usable.retain(|set, _| !set.iter().any(|ip| missing.contains_key(ip)));
        // Whoever applies the host's sysctl files again may have turned that off.
        addresses.forward().await?;
        addresses.route(&usable).await?;
        let table = Table {
            addresses: usable,
            ports: self.agent.source_ports(),
        };
        let rules = &rules::table(&table);
        self.standby.keep(Some(&rules::standby(rules))).await;
        self.keeper
            .keep(Wanted::Split {
                rules,
                elements: None,
            })
            .await?;
        self.written = table.addresses;
        self.agent.set_ready(&self.written, true);
        // Not earlier: the old table would give endless flows the same address again.
        addresses.forget();
        Ok(missing)
    }

    /// Restores a table that somebody has changed or removed, before anything that may wait. Without it and its standby, packets
    /// would leave under other addresses.
    async fn restore(&mut self, duty: &Duty) -> anyhow::Result<()> {
        if !self.standby.is_active() && !has_table(TABLE)? {
            self.agent.set_ready(&duty.addresses, false);
        }
        if self.keeper.keep(Wanted::Unknown).await? {
            self.agent.set_ready(&self.written, true);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_netlink::test_support::{in_own_namespace, nft, ruleset};

    use super::*;
    use crate::test_support::FakeAgent;

    /// Records the calls.
    #[derive(Default)]
    struct Fake {
        lacks: Vec<IpAddr>,
        /// Number of calls of `take` that fail.
        cannot_take: u32,
        forwarded: u32,
        /// The ruleset at the time when connections were last forgotten.
        forgot_by: Option<String>,
    }

    impl Addresses for Fake {
        async fn take(&mut self, wanted: Vec<IpAddr>) -> anyhow::Result<Missing> {
            if self.cannot_take > 0 {
                self.cannot_take -= 1;
                anyhow::bail!("no answer");
            }
            let missing = wanted.into_iter().filter(|ip| self.lacks.contains(ip));
            Ok(missing.map(|ip| (ip, "no device".to_owned())).collect())
        }

        async fn forward(&mut self) -> anyhow::Result<()> {
            self.forwarded += 1;
            Ok(())
        }

        async fn route(&mut self, _: &Numbers) -> anyhow::Result<()> {
            Ok(())
        }

        fn forget(&mut self) {
            self.forgot_by = Some(ruleset());
        }
    }

    fn gateway() -> Duty {
        Duty {
            is_gateway: true,
            ..Duty::default()
        }
    }

    #[test]
    fn packets_are_taken_only_while_the_table_or_its_standby_is_there() {
        in_own_namespace(async {
            let (agent, fake) = (FakeAgent::default(), &mut Fake::default());
            let mut node = Reconciler::new(&agent, None);
            node.keep(&gateway(), fake).await.unwrap();
            assert_eq!(agent.readiness(), [false, true]);
            node.keep(&gateway(), fake).await.unwrap();
            assert_eq!(agent.readiness(), [false, true]);
            // Somebody may have turned it off meanwhile.
            assert_eq!(fake.forwarded, 2);
            nft("flush ruleset");
            assert!(ruleset().contains("masquerade"));
            node.keep(&gateway(), fake).await.unwrap();
            assert_eq!(agent.readiness(), [false, true]);
            // As on a kernel without owned tables.
            node.standby.keep(None).await;
            nft("flush ruleset");
            node.keep(&gateway(), fake).await.unwrap();
            assert_eq!(agent.readiness(), [false, true, false, true]);
            node.keep(&Duty::default(), fake).await.unwrap();
            assert_eq!(agent.readiness(), [false, true, false, true, false]);
            assert!(!has_table(TABLE).unwrap());
        });
    }

    #[test]
    fn a_lost_table_is_back_before_addresses_are_asked_for() {
        in_own_namespace(async {
            let (agent, fake) = (FakeAgent::default(), &mut Fake::default());
            let mut node = Reconciler::new(&agent, None);
            node.keep(&gateway(), fake).await.unwrap();
            let before = ruleset();
            nft("flush ruleset");
            fake.cannot_take = 1;
            node.keep(&gateway(), fake).await.unwrap_err();
            assert_eq!(ruleset(), before);
            assert_eq!(agent.readiness(), [false, true]);
        });
    }

    #[test]
    fn one_failed_call_is_no_fault_and_two_are() {
        in_own_namespace(async {
            let (agent, fake) = (FakeAgent::default(), &mut Fake::default());
            let mut node = Reconciler::new(&agent, None);
            for (failures, serves) in [(1, true), (2, false)] {
                fake.cannot_take = failures;
                let outcome = node.keep_or_retry(&gateway(), fake).await;
                assert_eq!(outcome.is_ok(), serves, "{failures} failures");
            }
        });
    }

    #[test]
    fn connections_are_forgotten_once_the_table_has_their_new_address() {
        in_own_namespace(async {
            let (agent, fake) = (FakeAgent::default(), &mut Fake::default());
            let mut node = Reconciler::new(&agent, None);
            for address in ["198.51.100.7", "198.51.100.8"] {
                let duty = Duty {
                    addresses: [(vec![address.parse().unwrap()], 1)].into(),
                    ..gateway()
                };
                node.keep(&duty, fake).await.unwrap();
                assert!(fake.forgot_by.take().unwrap().contains(address));
            }
            node.keep(&Duty::default(), fake).await.unwrap();
            assert_eq!(fake.forgot_by.as_deref(), Some(""));
        });
    }

    #[test]
    fn a_service_takes_its_port_from_connections() {
        in_own_namespace(async {
            let (agent, fake) = (FakeAgent::default(), &mut Fake::default());
            let mut node = Reconciler::new(&agent, None);
            node.keep(&gateway(), fake).await.unwrap();
            assert!(!ruleset().contains("32768-65535"));
            *agent.ports.lock().unwrap() = Some(32_768..=65_535);
            node.keep(&gateway(), fake).await.unwrap();
            assert!(ruleset().contains("32768-65535"));
        });
    }

    #[test]
    fn a_machine_that_can_be_no_gateway_says_so_only_if_it_should_be_one() {
        in_own_namespace(async {
            let (agent, fake) = (FakeAgent::default(), &mut Fake::default());
            let mut earlier = Reconciler::new(&agent, None);
            earlier.keep(&gateway(), fake).await.unwrap();
            let mut node = Reconciler::new(&agent, Some("no programs"));
            let error = node.keep(&gateway(), fake).await.unwrap_err();
            assert_eq!(error.to_string(), "no programs");
            assert!(!has_table(TABLE).unwrap());
            assert_eq!(agent.readiness().last(), Some(&false));
            node.keep(&Duty::default(), fake).await.unwrap();
        });
    }

    #[test]
    fn a_table_that_is_refused_makes_no_gateway() {
        in_own_namespace(async {
            // The kernel does not change the hook of a chain.
            nft(
                "table inet clustermesh_egress { chain leaving { type filter hook input priority 0; }; }",
            );
            let (agent, fake) = (FakeAgent::default(), &mut Fake::default());
            let mut node = Reconciler::new(&agent, None);
            node.keep(&gateway(), fake).await.unwrap_err();
            assert!(!agent.readiness().contains(&true));
        });
    }

    #[test]
    fn policies_whose_addresses_are_not_there_are_not_served_and_others_are() {
        in_own_namespace(async {
            let [first, second] = [7, 8].map(|last| IpAddr::from([198, 51, 100, last]));
            let agent = FakeAgent::default();
            let fake = &mut Fake {
                lacks: vec![second],
                ..Fake::default()
            };
            let policies = [("shop/a", first), ("shop/b", second), ("shop/c", first)];
            let policies = policies.map(|(name, ip)| {
                let needs = Needs {
                    addresses: vec![ip],
                    ..Needs::default()
                };
                (name.to_owned(), needs)
            });
            let duty = Duty {
                addresses: [(vec![first], 1), (vec![second], 2)].into(),
                policies: policies.into(),
                ..gateway()
            };
            let missing = Reconciler::new(&agent, None)
                .keep(&duty, fake)
                .await
                .unwrap();
            let unreachable = BTreeMap::from([("shop/c".to_owned(), "no route".to_owned())]);
            let faults = faults(&duty, &missing, &unreachable);
            assert!(faults.all.is_empty());
            let names: Vec<&String> = faults.policies.keys().collect();
            assert_eq!(names, ["shop/b", "shop/c"]);
            assert!(faults.policies["shop/b"].contains("198.51.100.8: no device"));
            assert_eq!(agent.readiness(), [false, true]);
            assert_eq!(agent.state().numbers, [(vec![first], 1)].into());
        });
    }

    #[test]
    fn an_address_of_the_machine_itself_is_not_taken() {
        in_own_namespace(async {
            let ip: IpAddr = "198.51.100.7".parse().unwrap();
            let agent = FakeAgent::default();
            let fake = &mut Fake {
                lacks: vec![ip],
                ..Fake::default()
            };
            let refusal = Some("no device eth9".to_owned());
            let needs = Needs {
                refusal: refusal.clone(),
                ..Needs::default()
            };
            let duty = Duty {
                addresses: [(vec![ip], 1)].into(),
                own: [ip].into(),
                policies: [("shop/a".to_owned(), needs)].into(),
                ..gateway()
            };
            let missing = Reconciler::new(&agent, None)
                .keep(&duty, fake)
                .await
                .unwrap();
            assert!(missing.is_empty());
            assert_eq!(agent.state().numbers, duty.addresses);
            let faults = faults(&duty, &missing, &BTreeMap::new());
            assert_eq!(faults.policies.get("shop/a"), refusal.as_ref());
        });
    }

    #[test]
    fn a_restarted_agent_goes_on_without_a_gap() {
        in_own_namespace(async {
            let (agents, fake) = (<[FakeAgent; 2]>::default(), &mut Fake::default());
            for agent in &agents {
                let mut node = Reconciler::new(agent, None);
                node.keep(&gateway(), fake).await.unwrap();
            }
            assert_eq!(agents[1].readiness(), [true]);
        });
    }
}
