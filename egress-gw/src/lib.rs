//! The gateway's side of egress policies, which the node agent runs.
//!
//! The eBPF programs decide which packets may leave here, mark them, and do SNAT for most of them. The host routes the others
//! like its own, and an nftables table does SNAT for whatever has the mark. So no list of pods is kept, and a new pod waits for
//! nobody.
//!
//! The agent derives a [`Duty`] from its records. All else that the gateway needs from it is the trait [`Agent`].

mod agent;
mod aliases;
mod conntrack;
mod devices;
mod duty;
mod floating;
mod hook;
mod log;
mod metrics;
mod past;
mod reach;
mod rules;
mod selected;
mod shares;
mod snat;
mod sync;
mod table;
#[cfg(test)]
mod test_support;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clustermesh_ebpf::Maps;
use clustermesh_process::step::{Purpose, Step};
use clustermesh_process::tick::coming_tick;
use clustermesh_process::{ClientTls, Drain, ServerTls, Tasks, TlsPaths};
use rtnetlink::Handle;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};
use tracing::warn;

pub use agent::{Agent, Holder, LogFile, Owner, State};
pub use duty::{Duty, Faults, Needs, Numbers};
pub use metrics::Metrics;
pub use rules::{STANDBY, TABLE};
pub use selected::open_connections;

static SYNC_TLS: Step = Step::new(
    Purpose::Certificate,
    "no conntrack sync with other egress gateways until the agent restarts",
);

/// Settings that are fixed for the life of the process.
#[derive(Clone, Debug, Default)]
pub struct Config {
    /// The cluster of this node.
    pub cluster: String,
    /// Why this node can be no gateway at all; `None` = it can.
    pub refusal: Option<&'static str>,
    /// True if the eBPF programs do SNAT in place of netfilter, where they can.
    pub is_fast: bool,
    /// Program that assigns an address to this node in a cloud, or takes it away; empty = none.
    pub hook: PathBuf,
    /// TCP port for conntrack sync; 0 = no sync.
    pub sync_port: u16,
    /// The node's certificate. Without it there is no sync, because clients could not be authenticated.
    pub tls: Option<TlsPaths>,
}

/// This node as an egress gateway. It is idle while no policy names the node.
pub struct Gateway {
    config: Config,
    maps: Maps,
    metrics: Metrics,
    agent: Arc<dyn Agent>,
    duty: watch::Receiver<Option<Duty>>,
    copies: sync::Copies,
}

impl Gateway {
    /// Creates it without tasks. While `duty` is `None`, whatever an earlier run has left stays in use.
    #[must_use]
    pub fn new(
        config: Config,
        maps: Maps,
        metrics: Metrics,
        agent: Arc<dyn Agent>,
        duty: watch::Receiver<Option<Duty>>,
    ) -> Self {
        let copies = sync::Copies::default();
        Self {
            config,
            maps,
            metrics,
            agent,
            duty,
            copies,
        }
    }

    /// Spawns the tasks. Table, addresses and maps stay after the drain, so traffic continues without the agent.
    pub fn start(self: &Arc<Self>, netlink: Handle, drain: &Drain) {
        let this = || Arc::clone(self);
        drain.spawn("egress-gateway", this().run(netlink, drain.clone()));
        spawn_until_drain(drain, "egress-log", log::run(this()));
        let Some(paths) = self
            .config
            .tls
            .as_ref()
            .filter(|_| self.config.sync_port != 0)
        else {
            return;
        };
        match ServerTls::load(paths.clone()) {
            Ok(tls) => {
                spawn_until_drain(drain, "egress-sync-server", sync::server::run(this(), tls))
            }
            Err(error) => SYNC_TLS.fail(error),
        }
        match ClientTls::load(paths.clone()) {
            Ok(tls) => {
                let client = sync::client::run(this(), tls, Tasks::clone(drain));
                spawn_until_drain(drain, "egress-sync", client);
            }
            Err(error) => SYNC_TLS.fail(error),
        }
    }

    /// These share one task, so that they never change the conntrack table at the same time.
    async fn run(self: Arc<Self>, netlink: Handle, drain: Drain) {
        let (publish, unreachable) = watch::channel(Default::default());
        let addresses = floating::Floating::new(&self, &netlink);
        tokio::select! {
            () = devices::run(&self, &netlink) => {}
            () = snat::run(&self, &netlink) => {}
            () = reach::run(self.duty.clone(), publish, &netlink) => {}
            () = floating::announce(&self, &netlink) => {}
            () = table::run(&self, addresses, unreachable, &drain) => {}
        }
    }

    /// Keeps a copy of the connections under the shared addresses, before the duty loses them. If no other gateway takes these
    /// addresses, this one has them again soon.
    pub fn keep_own_connections(&self) {
        let addresses = self.shared();
        match conntrack::all_translations(&self.maps) {
            Ok(found) => self.copies.note_own(&addresses, &found),
            Err(error) => warn!(
                error = format!("{error:#}"),
                ?addresses,
                "connections under shared addresses break, because this gateway is cut off"
            ),
        }
    }

    fn shared(&self) -> BTreeSet<IpAddr> {
        let duty = self.duty.borrow();
        duty.iter().flat_map(|duty| &duty.shared).copied().collect()
    }

    /// Returns `None` until the records are known.
    fn is_gateway(&self) -> Option<bool> {
        self.duty.borrow().as_ref().map(|duty| duty.is_gateway)
    }

    async fn wait_for(&self, is_met: fn(&Duty) -> bool) {
        let mut duty = self.duty.clone();
        // `self.agent` owns the sender, so the channel stays open.
        let _ = duty
            .wait_for(|duty| duty.as_ref().is_some_and(is_met))
            .await;
    }
}

fn spawn_until_drain(
    drain: &Drain,
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let held = drain.clone();
    drain.spawn(name, async move {
        tokio::select! {
            () = task => {}
            () = held.draining() => {}
        }
    });
}

/// Sets the next tick after a pass. A node that is no gateway has only a slow backstop, and wakes for a new duty.
fn pace(ticks: &mut Interval, is_needed: bool) {
    const BACKSTOP: Duration = Duration::from_secs(10);
    let period = if is_needed { ticks.period() } else { BACKSTOP };
    ticks.reset_at(coming_tick(period));
}

/// Returns a timer that ticks at once, and does not catch up on missed ticks.
fn every(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
