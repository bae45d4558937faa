//! The gateway's side of egress policies: a netfilter table that gives pods' packets an address of this machine.
//!
//! The kernel programs decide which packets may leave here and mark them (`ebpf/programs/src/egress.rs`). They translate most
//! of them. The host routes the others like its own, and this table translates whatever has the mark. So no list of pods is kept, and a new pod waits for nobody.
//!
//! Until the table is there, the agent tells the programs that this node is no gateway. When somebody takes the table away, it
//! does so within a second and puts the table back.

mod past;
mod reach;
pub mod rules;
pub mod shares;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use clustermesh_nftables::{Batch, TableId};
use clustermesh_process::Drain;
use tokio::sync::watch;
use tracing::{info, warn};

use past::Past;
pub use rules::TABLE;
use rules::Table;

/// Pause between two checks of the table. A firewall that reloads its rules may remove those of others.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The last holder of an address needs a moment to give it up. If that counted as a fault, the address would go back to it.
const HANDOVER: Duration = Duration::from_secs(2);
/// Pause before a gateway tries again what has failed.
const AGAIN_AFTER: Duration = Duration::from_millis(250);

/// Tasks of this node as a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Duty {
    /// Policies name this node.
    pub is_gateway: bool,
    /// Sets of source addresses for outgoing packets, each with its number in the packets' marks.
    pub addresses: BTreeMap<Vec<IpAddr>, u8>,
    /// Those among them that the machine has for itself. They are never taken.
    pub own: BTreeSet<IpAddr>,
    /// Needs of each policy, by its name.
    pub policies: BTreeMap<String, Needs>,
}

/// A policy's needs on its gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// Source addresses of outgoing packets; empty = any.
    pub addresses: Vec<IpAddr>,
    /// An address of each outside network.
    pub outside: Vec<IpAddr>,
    /// TCP ports there, one of which must answer; empty = none is checked.
    pub checks: Vec<SocketAddr>,
    /// Why this machine cannot fulfil them, if that is known already.
    pub refusal: Option<String>,
}

/// Parts of the duty that this node cannot fulfil, with the reasons.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// Reason why it can serve no policy at all; empty = it can.
    pub all: String,
    /// Reasons why it cannot serve single policies, by name.
    pub policies: BTreeMap<String, String>,
    /// Why it could not serve some that others serve now. That keeps them from coming back at once.
    pub past: BTreeMap<String, String>,
}

impl Faults {
    /// True if all is well now.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty() && self.policies.is_empty()
    }
}

/// Operations that the library needs from its machine.
pub trait Machine: Send + Sync {
    /// Why this machine can be no gateway at all; `None` = it can.
    fn refusal(&self) -> Option<String>;

    /// Whether netfilter has that table.
    ///
    /// # Errors
    /// The kernel does not answer.
    fn has_table(&self, table: TableId) -> anyhow::Result<bool>;

    /// Commits the batch, completely or not at all.
    fn change_tables(&self, batch: Batch) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Ports that connections may get; `None` = any.
    fn ports(&self) -> Option<RangeInclusive<u16>>;

    /// Makes the host forward packets between its devices.
    fn forward(&self) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Makes the machine answer for these addresses, and no longer for others from earlier calls. Returns the addresses
    /// that it cannot have, with the reasons.
    fn take(
        &self,
        addresses: Vec<IpAddr>,
    ) -> impl Future<Output = anyhow::Result<BTreeMap<IpAddr, String>>> + Send;

    /// Ends what is still translated to addresses that [`Machine::take`] has given up since the last call. The table gives them to
    /// nobody any more.
    fn forget(&self);

    /// The table is there for this duty, or it is not: packets are taken accordingly from now on.
    fn set_ready(&self, duty: &Duty, is_ready: bool);

    /// Reports the current faults of this node.
    fn set_faults(&self, faults: &Faults);
}

/// Keeps the table as the duty requires, until the drain. The table stays after that, so traffic continues without the
/// agent.
pub async fn run(machine: impl Machine, duties: watch::Receiver<Option<Duty>>, drain: Drain) {
    let (told, lost) = watch::channel(BTreeMap::new());
    tokio::select! {
        () = reach::follow(duties.clone(), told) => {}
        () = follow(machine, duties, lost, drain) => {}
    }
}

async fn follow(
    machine: impl Machine,
    mut duties: watch::Receiver<Option<Duty>>,
    mut lost: watch::Receiver<BTreeMap<String, String>>,
    drain: Drain,
) {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut written = None;
    let mut last = Faults::default();
    let mut past = Past::default();
    let mut missing_since: BTreeMap<IpAddr, Instant> = BTreeMap::new();
    loop {
        tokio::select! {
            _ = looks.tick() => {}
            Ok(()) = duties.changed() => {}
            Ok(()) = lost.changed() => {}
            () = drain.draining() => return,
        }
        // Until the records are known, the table of an earlier run stays in use.
        let Some(duty) = duties.borrow_and_update().clone() else {
            continue;
        };
        let mut faults = match keep_or_retry(&machine, &duty, &mut written).await {
            Ok(mut missing) => {
                missing_since.retain(|ip, _| missing.contains_key(ip));
                missing.retain(|ip, _| {
                    let since = missing_since.entry(*ip).or_insert_with(Instant::now);
                    since.elapsed() >= HANDOVER
                });
                faults(&duty, &missing, &lost.borrow_and_update())
            }
            Err(error) => Faults {
                all: format!("{error:#}"),
                ..Faults::default()
            },
        };
        faults.past = past.note(&duty, &faults.policies, Instant::now());
        if faults == last {
            continue;
        }
        let is_news = faults.all != last.all || faults.policies != last.policies;
        if is_news && faults.is_empty() {
            info!("this node is an egress gateway again");
        } else if is_news {
            warn!(
                fault = faults.all,
                policies = ?faults.policies,
                "this node is not the egress gateway that policies want; their pods leave by another one, or not at all; retrying"
            );
        }
        machine.set_faults(&faults);
        last = faults;
    }
}

/// The fault of each policy: a missing address, or no way out.
fn faults(
    duty: &Duty,
    missing: &BTreeMap<IpAddr, String>,
    lost: &BTreeMap<String, String>,
) -> Faults {
    let fault = |name: &String, needs: &Needs| {
        if needs.refusal.is_some() {
            return needs.refusal.clone();
        }
        let mut addresses = needs.addresses.iter();
        let without = addresses.find_map(|address| {
            let cause = missing.get(address)?;
            Some(format!("this machine cannot have {address}: {cause}"))
        });
        without.or_else(|| lost.get(name).cloned())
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

/// As [`keep`], with a second try. A fault moves shared addresses for good, and breaks the connections that are not copied
/// yet. One failed call is not worth that.
async fn keep_or_retry(
    machine: &impl Machine,
    duty: &Duty,
    written: &mut Option<Table>,
) -> anyhow::Result<BTreeMap<IpAddr, String>> {
    match keep(machine, duty, written).await {
        Err(_) if machine.refusal().is_none() => {
            tokio::time::sleep(AGAIN_AFTER).await;
            keep(machine, duty, written).await
        }
        outcome => outcome,
    }
}

/// Brings the machine into the state that `duty` requires. `written` is the present table.
/// Returns the addresses that the machine cannot have, with the reasons.
async fn keep(
    machine: &impl Machine,
    duty: &Duty,
    written: &mut Option<Table>,
) -> anyhow::Result<BTreeMap<IpAddr, String>> {
    let refusal = machine.refusal().filter(|_| duty.is_gateway);
    if !duty.is_gateway || refusal.is_some() {
        if machine.has_table(TABLE)? {
            // Connections that are translated already stay so.
            machine.set_ready(duty, false);
            machine.change_tables(rules::removal()).await?;
        }
        *written = None;
        machine.take(Vec::new()).await?;
        machine.forget();
        return refusal.map_or(Ok(BTreeMap::new()), |cause| Err(anyhow::Error::msg(cause)));
    }
    let mut is_there = restore(machine, duty, written).await?;
    let named = duty.addresses.keys().flatten().copied();
    let named = named.filter(|ip| !duty.own.contains(ip)).collect();
    let mut taking = std::pin::pin!(machine.take(named));
    let missing = loop {
        tokio::select! {
            missing = &mut taking => break missing?,
            // A cloud may take a minute to assign an address.
            () = tokio::time::sleep(LOOK_EVERY) => {
                is_there = restore(machine, duty, written).await.unwrap_or(false);
            }
        }
    };
    let mut usable = duty.clone();
    usable
        .addresses
        .retain(|set, _| !set.iter().any(|address| missing.contains_key(address)));
    // Whoever applies the machine's own settings anew may have turned that off.
    machine.forward().await?;
    let table = Table {
        addresses: usable.addresses.clone(),
        ports: machine.ports(),
    };
    if !is_there || written.as_ref() != Some(&table) {
        *written = None;
        machine.change_tables(rules::table(&table)).await?;
        machine.set_ready(&usable, true);
        *written = Some(table);
    }
    // Not earlier: the old table would give endless flows the same address again.
    machine.forget();
    Ok(missing)
}

/// Puts a table that somebody has taken away back as it was `written`, before anything that may wait: without it packets would
/// leave under other addresses. False if there is none yet.
async fn restore(
    machine: &impl Machine,
    duty: &Duty,
    written: &mut Option<Table>,
) -> anyhow::Result<bool> {
    if machine.has_table(TABLE)? {
        return Ok(true);
    }
    machine.set_ready(duty, false);
    let Some(table) = written.take() else {
        return Ok(false);
    };
    let before = Duty {
        addresses: table.addresses.clone(),
        ..duty.clone()
    };
    machine.change_tables(rules::table(&table)).await?;
    machine.set_ready(&before, true);
    *written = Some(table);
    Ok(true)
}

/// Removes what a gateway has put into netfilter.
///
/// # Errors
/// The kernel refused it.
pub async fn remove() -> anyhow::Result<()> {
    Ok(clustermesh_netlink::delete_table(TABLE).await?)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// Records the calls.
    #[derive(Default)]
    struct Fake {
        has_table: Mutex<bool>,
        is_ready: Mutex<Vec<bool>>,
        numbers: Mutex<Vec<u8>>,
        forwarded: Mutex<u32>,
        ports: Mutex<Option<RangeInclusive<u16>>>,
        refusal: Mutex<Option<String>>,
        refuses: bool,
        lacks: Vec<IpAddr>,
        /// Number of calls of `take` that fail.
        cannot_take: Mutex<u32>,
        /// The table at the time when connections were last forgotten.
        forgot_by: Mutex<Option<Batch>>,
        table: Mutex<Option<Batch>>,
    }

    impl Machine for Fake {
        fn refusal(&self) -> Option<String> {
            self.refusal.lock().unwrap().clone()
        }

        fn has_table(&self, table: TableId) -> anyhow::Result<bool> {
            assert_eq!(table, TABLE);
            Ok(*self.has_table.lock().unwrap())
        }

        async fn change_tables(&self, batch: Batch) -> anyhow::Result<()> {
            anyhow::ensure!(!self.refuses, "refused");
            *self.has_table.lock().unwrap() = batch != rules::removal();
            *self.table.lock().unwrap() = Some(batch);
            Ok(())
        }

        fn ports(&self) -> Option<RangeInclusive<u16>> {
            self.ports.lock().unwrap().clone()
        }

        async fn forward(&self) -> anyhow::Result<()> {
            *self.forwarded.lock().unwrap() += 1;
            Ok(())
        }

        async fn take(&self, wanted: Vec<IpAddr>) -> anyhow::Result<BTreeMap<IpAddr, String>> {
            let mut failures = self.cannot_take.lock().unwrap();
            if *failures > 0 {
                *failures -= 1;
                anyhow::bail!("no answer");
            }
            let missing = wanted.into_iter().filter(|ip| self.lacks.contains(ip));
            Ok(missing.map(|ip| (ip, "no device".to_owned())).collect())
        }

        fn forget(&self) {
            self.forgot_by
                .lock()
                .unwrap()
                .clone_from(&self.table.lock().unwrap());
        }

        fn set_ready(&self, duty: &Duty, is_ready: bool) {
            self.is_ready.lock().unwrap().push(is_ready);
            *self.numbers.lock().unwrap() = duty.addresses.values().copied().collect();
        }

        fn set_faults(&self, _: &Faults) {}
    }

    fn gateway() -> Duty {
        Duty {
            is_gateway: true,
            ..Duty::default()
        }
    }

    #[tokio::test]
    async fn packets_are_taken_only_while_the_table_is_there() {
        let machine = Fake::default();
        let mut written = None;
        let told = || std::mem::take(&mut *machine.is_ready.lock().unwrap());
        keep(&machine, &gateway(), &mut written).await.unwrap();
        assert_eq!(told(), [false, true]);
        keep(&machine, &gateway(), &mut written).await.unwrap();
        assert!(told().is_empty());
        // Somebody may have turned it off meanwhile.
        assert_eq!(*machine.forwarded.lock().unwrap(), 2);
        // Somebody flushes all rules.
        *machine.has_table.lock().unwrap() = false;
        keep(&machine, &gateway(), &mut written).await.unwrap();
        assert_eq!(told(), [false, true]);
        keep(&machine, &Duty::default(), &mut written)
            .await
            .unwrap();
        assert_eq!(told(), [false]);
        assert!(!*machine.has_table.lock().unwrap());
    }

    #[tokio::test]
    async fn a_lost_table_is_back_before_addresses_are_asked_for() {
        let machine = Fake::default();
        let mut written = None;
        keep(&machine, &gateway(), &mut written).await.unwrap();
        *machine.has_table.lock().unwrap() = false;
        *machine.cannot_take.lock().unwrap() = 1;
        keep(&machine, &gateway(), &mut written).await.unwrap_err();
        assert!(*machine.has_table.lock().unwrap());
        let told = machine.is_ready.lock().unwrap().clone();
        assert_eq!(told, [false, true, false, true]);
    }

    #[tokio::test]
    async fn one_failed_call_is_no_fault_and_two_are() {
        let machine = Fake::default();
        let mut written = None;
        keep(&machine, &gateway(), &mut written).await.unwrap();
        for (failures, serves) in [(1, true), (2, false)] {
            *machine.cannot_take.lock().unwrap() = failures;
            let outcome = keep_or_retry(&machine, &gateway(), &mut written).await;
            assert_eq!(outcome.is_ok(), serves, "{failures} failures");
        }
    }

    #[tokio::test]
    async fn connections_are_forgotten_once_the_table_has_their_new_address() {
        let machine = Fake::default();
        let mut written = None;
        for address in ["198.51.100.7", "198.51.100.8"] {
            let duty = Duty {
                addresses: [(vec![address.parse().unwrap()], 1)].into(),
                ..gateway()
            };
            keep(&machine, &duty, &mut written).await.unwrap();
            let table = Table {
                addresses: duty.addresses,
                ports: None,
            };
            assert_eq!(
                *machine.forgot_by.lock().unwrap(),
                Some(rules::table(&table))
            );
        }
        keep(&machine, &Duty::default(), &mut written)
            .await
            .unwrap();
        assert_eq!(*machine.forgot_by.lock().unwrap(), Some(rules::removal()));
    }

    #[tokio::test]
    async fn a_service_takes_its_port_from_connections() {
        let machine = Fake::default();
        let mut written = None;
        keep(&machine, &gateway(), &mut written).await.unwrap();
        *machine.ports.lock().unwrap() = Some(32_768..=65_535);
        keep(&machine, &gateway(), &mut written).await.unwrap();
        let table = Table {
            ports: Some(32_768..=65_535),
            ..Table::default()
        };
        assert_eq!(*machine.table.lock().unwrap(), Some(rules::table(&table)));
    }

    #[tokio::test]
    async fn a_machine_that_can_be_no_gateway_says_so_only_if_it_should_be_one() {
        let machine = Fake::default();
        let mut written = None;
        keep(&machine, &gateway(), &mut written).await.unwrap();
        *machine.refusal.lock().unwrap() = Some("no programs".to_owned());
        let error = keep(&machine, &gateway(), &mut written).await.unwrap_err();
        assert_eq!(error.to_string(), "no programs");
        assert!(!*machine.has_table.lock().unwrap());
        assert_eq!(machine.is_ready.lock().unwrap().last(), Some(&false));
        let nothing = Duty::default();
        keep(&machine, &nothing, &mut written).await.unwrap();
    }

    #[tokio::test]
    async fn a_table_that_is_refused_makes_no_gateway() {
        let machine = Fake {
            refuses: true,
            ..Fake::default()
        };
        let mut written = None;
        keep(&machine, &gateway(), &mut written).await.unwrap_err();
        assert_eq!(*machine.is_ready.lock().unwrap(), [false]);
    }

    #[tokio::test]
    async fn policies_whose_addresses_are_not_there_are_not_served_and_others_are() {
        let address = |text: &str| -> IpAddr { text.parse().unwrap() };
        let machine = Fake {
            lacks: vec![address("198.51.100.8")],
            ..Fake::default()
        };
        let duty = Duty {
            addresses: [
                (vec![address("198.51.100.7")], 1),
                (vec![address("198.51.100.8")], 2),
            ]
            .into(),
            policies: ["shop/a", "shop/b", "shop/c"]
                .into_iter()
                .zip(["198.51.100.7", "198.51.100.8", "198.51.100.7"])
                .map(|(name, ip)| {
                    let addresses = vec![address(ip)];
                    let needs = Needs {
                        addresses,
                        ..Needs::default()
                    };
                    (name.to_owned(), needs)
                })
                .collect(),
            ..gateway()
        };
        let mut written = None;
        let missing = keep(&machine, &duty, &mut written).await.unwrap();
        let lost = BTreeMap::from([("shop/c".to_owned(), "no route".to_owned())]);
        let faults = faults(&duty, &missing, &lost);
        assert!(faults.all.is_empty());
        let names: Vec<&String> = faults.policies.keys().collect();
        assert_eq!(names, ["shop/b", "shop/c"]);
        assert!(faults.policies["shop/b"].contains("198.51.100.8: no device"));
        assert_eq!(*machine.is_ready.lock().unwrap(), [false, true]);
        assert_eq!(*machine.numbers.lock().unwrap(), [1]);
    }

    #[tokio::test]
    async fn an_address_of_the_machine_itself_is_not_taken() {
        let ip: IpAddr = "198.51.100.7".parse().unwrap();
        let machine = Fake {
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
        let missing = keep(&machine, &duty, &mut None).await.unwrap();
        assert!(missing.is_empty());
        assert_eq!(*machine.numbers.lock().unwrap(), [1]);
        let faults = faults(&duty, &missing, &BTreeMap::new());
        assert_eq!(faults.policies.get("shop/a"), refusal.as_ref());
    }

    #[tokio::test]
    async fn a_restarted_agent_goes_on_without_a_gap() {
        let machine = Fake::default();
        *machine.has_table.lock().unwrap() = true;
        keep(&machine, &gateway(), &mut None).await.unwrap();
        assert_eq!(*machine.is_ready.lock().unwrap(), [true]);
    }
}
