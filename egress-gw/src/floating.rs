//! Takes and gives up the addresses that this node has only as a gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::bail;
use clustermesh_netlink::{self as netlink, HeldAddress, SourceRules};
use clustermesh_process::step::{Purpose, Step};
use rtnetlink::Handle;
use tracing::{info, warn};

use crate::hook::Hook;
use crate::rules::FROM_PODS;
use crate::selected::is_selected;
use crate::{Gateway, Numbers, conntrack, every};

static RELEASE: Step = Step::new(
    Purpose::Task,
    "an address that this gateway has given up is still assigned to it",
);

/// Interval at which the holder of a shared address announces it again.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(5);

/// Addresses that the node cannot have, with the reasons.
pub type Missing = BTreeMap<IpAddr, String>;

/// The host's addresses and forwarding. Tests of the order of these calls replace it.
pub trait Addresses {
    /// Makes the node answer for these addresses, and no longer for others from earlier calls.
    async fn take(&mut self, wanted: Vec<IpAddr>) -> anyhow::Result<Missing>;

    /// Makes the host forward packets between its devices.
    async fn forward(&mut self) -> anyhow::Result<()>;

    /// Makes the host route packets that get these addresses as it routes its own from them.
    async fn route(&mut self, numbers: &Numbers) -> anyhow::Result<()>;

    /// Deletes the conntrack entries under addresses that [`Self::take`] has given up. The table must not use them any more.
    fn forget(&mut self);
}

/// The floating addresses of this node.
pub struct Floating<'a> {
    gateway: &'a Gateway,
    netlink: &'a Handle,
    hook: Hook<'a>,
    /// Addresses that it has given up, and that a cloud still assigns to it.
    assigned: BTreeSet<IpAddr>,
    /// Those that it has given up, and that still have conntrack entries.
    left_over: BTreeSet<IpAddr>,
    forgetting: Step,
    /// False once it is certain that no routing rule is left.
    may_have_rules: bool,
}

/// Announces the shared addresses that no other machine answers for. Does not end.
///
/// An earlier holder that was frozen or had no agent answers until it learns of the move. Neighbours would remember it for long.
pub async fn announce(gateway: &Gateway, netlink: &Handle) {
    let mut ticks = every(ANNOUNCE_EVERY);
    loop {
        gateway.wait_for(|duty| !duty.shared.is_empty()).await;
        ticks.tick().await;
        let held = netlink::held_addresses(netlink).await.unwrap_or_default();
        for ip in gateway.shared() {
            let is_held = held.iter().any(|held| held.ip == ip && held.is_floating);
            if is_held && matches!(netlink::other_holder(netlink, ip, &held).await, Ok(None)) {
                // The next tick tries again.
                drop(netlink::announce_floating(netlink, |held| held == ip).await);
            }
        }
    }
}

impl<'a> Floating<'a> {
    pub fn new(gateway: &'a Gateway, netlink: &'a Handle) -> Self {
        Self {
            gateway,
            netlink,
            hook: Hook::new(&gateway.config.hook),
            assigned: BTreeSet::new(),
            left_over: BTreeSet::new(),
            forgetting: Step::new(
                Purpose::Task,
                "connections may go on under addresses that this gateway has given up",
            ),
            may_have_rules: true,
        }
    }

    fn note_taken(&mut self, ip: IpAddr, is_taken: bool) {
        self.assigned.remove(&ip);
        if is_taken {
            self.left_over.remove(&ip);
        }
        self.gateway.agent.set_taken(ip, is_taken);
    }

    /// Takes an address that no other machine has.
    async fn take_one(&mut self, ip: IpAddr, held: &[HeldAddress]) -> anyhow::Result<()> {
        self.hook.call("take", ip).await?;
        if let Some(mac) = netlink::other_holder(self.netlink, ip, held).await? {
            let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
            bail!("another machine answers for it, with the hardware address {mac}");
        }
        // Replies that come before that are taken for packets to this machine, which refuses them.
        self.continue_connections(ip);
        // Noted before the address is added, so that a later process gives it up if this one crashes.
        self.note_taken(ip, true);
        let taken = netlink::take_floating(self.netlink, ip, held).await;
        // Whoever then adds it by hand keeps it.
        if taken.is_err() && netlink::drop_floating(self.netlink, ip).await.is_ok() {
            self.note_taken(ip, false);
        }
        taken?;
        info!(%ip, "this gateway has taken an address");
        Ok(())
    }

    /// Gives the kernel the connections that the last gateway had under an address.
    fn continue_connections(&self, ip: IpAddr) {
        let gateway = self.gateway;
        let mut copied = gateway.copies.under(ip);
        if !copied.is_empty()
            && let Err(error) =
                tokio::task::block_in_place(|| crate::aliases::adopt(&gateway.maps, &copied))
        {
            warn!(%error, "cannot find the IPv6 pods behind the last gateway's NAT64 connections; these break");
        }
        // Another gateway must not open this node to any other traffic.
        copied.retain(|found| is_selected(&gateway.maps, found));
        if copied.is_empty() {
            return;
        }
        let continued = tokio::task::block_in_place(|| -> anyhow::Result<u64> {
            if gateway.config.is_fast {
                conntrack::leave_to_netfilter(&gateway.maps, &copied)?;
            }
            Ok(netlink::put_translations(&copied)?)
        });
        match continued {
            Ok(0) => {}
            Ok(count) => {
                gateway.metrics.continued.inc_by(count);
                info!(%ip, count, "this gateway continues the connections of the last one under an address");
            }
            Err(error) => {
                let error = format!("{error:#}");
                warn!(error, %ip, "the connections of the last gateway under an address break");
            }
        }
    }

    /// True if somebody has made the address the machine's own since: it is no floating one any more.
    async fn has_for_itself(&self, ip: IpAddr) -> anyhow::Result<bool> {
        for index in netlink::addressed(self.netlink).await? {
            let own = netlink::addresses(self.netlink, index).await?;
            if own.contains(&ip) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Addresses for Floating<'_> {
    async fn take(&mut self, wanted: Vec<IpAddr>) -> anyhow::Result<Missing> {
        let taken = self.gateway.agent.state().taken;
        let mut missing = BTreeMap::new();
        if wanted.is_empty() && taken.is_empty() {
            return Ok(missing);
        }
        // First, as others may wait for them.
        let mut given_up = Vec::new();
        for ip in taken.into_iter().filter(|ip| !wanted.contains(ip)) {
            netlink::drop_floating(self.netlink, ip).await?;
            if self.has_for_itself(ip).await? {
                self.note_taken(ip, false);
                continue;
            }
            // Those that a cloud still assigns to it come again each time.
            if !self.assigned.contains(&ip) {
                self.left_over.insert(ip);
            }
            given_up.push(ip);
        }
        let held = netlink::held_addresses(self.netlink).await?;
        for ip in &wanted {
            if held.iter().any(|held| held.ip == *ip) {
                continue;
            }
            if let Err(error) = self.take_one(*ip, &held).await {
                missing.insert(*ip, format!("{error:#}"));
            }
        }
        let mut kept = None;
        for ip in given_up {
            // A cloud that does not answer must not keep the gateway from its duty.
            if let Err(error) = self.hook.call("drop", ip).await {
                self.assigned.insert(ip);
                kept = Some(format!("{ip}: {error:#}"));
                continue;
            }
            self.note_taken(ip, false);
            info!(%ip, "this gateway has given up an address");
        }
        RELEASE.set(kept);
        Ok(missing)
    }

    async fn forward(&mut self) -> anyhow::Result<()> {
        self.gateway.agent.forward().await
    }

    async fn route(&mut self, numbers: &Numbers) -> anyhow::Result<()> {
        let sets = numbers.iter();
        let all: Vec<_> = sets
            .flat_map(|(set, number)| set.iter().map(|ip| (*ip, *number)))
            .collect();
        self.may_have_rules |= !all.is_empty();
        if self.may_have_rules {
            let rules = SourceRules::read(self.netlink).await?;
            rules.copy(self.netlink, FROM_PODS, &all).await?;
            self.may_have_rules = !all.is_empty();
        }
        Ok(())
    }

    fn forget(&mut self) {
        if self.left_over.is_empty() {
            return self.forgetting.clear();
        }
        let forgotten = tokio::task::block_in_place(|| -> anyhow::Result<()> {
            let is_lost = |ip| self.left_over.contains(&ip);
            conntrack::forget(&self.gateway.maps, is_lost)?;
            Ok(netlink::forget_connections(|found| {
                found.seen_as.is_some_and(is_lost)
            })?)
        });
        self.forgetting.note(&forgotten);
        if forgotten.is_ok() {
            self.left_over.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use clustermesh_netlink::test_support::in_own_namespace;

    use super::*;
    use crate::test_support::{gateway, ip};

    #[test]
    fn a_gateway_gives_up_what_it_has_taken_and_nothing_else() {
        let gateway = gateway();
        in_own_namespace(async move {
            ip("link add out type bridge");
            ip("link set out up");
            ip("address add 198.51.100.1/24 dev out");
            ip("address add 198.51.100.6/24 dev out");
            let netlink = netlink::connect().unwrap();
            let mut floating = Floating::new(&gateway, &netlink);
            let wanted = [6, 7, 8].map(|number| IpAddr::from([198, 51, 100, number]));
            let missing = floating.take(wanted.to_vec()).await.unwrap();
            assert!(missing.is_empty(), "{missing:?}");
            // Its operator makes one of them the machine's own.
            ip("address delete 198.51.100.8/32 dev out");
            ip("address add 198.51.100.8/24 dev out");
            floating.take(Vec::new()).await.unwrap();
            let held = netlink::held_addresses(&netlink).await.unwrap();
            let is_held = wanted.map(|ip| held.iter().any(|held| held.ip == ip));
            assert_eq!(is_held, [true, false, true]);
        });
    }

    #[test]
    fn a_cloud_assigns_addresses_and_takes_them_back() {
        let directory = tempfile::tempdir().unwrap();
        let (hook, log) = (directory.path().join("hook"), directory.path().join("log"));
        let script = format!(
            "#!/bin/sh\necho \"$@\" >> {}\ncase $2 in *.8) echo quota >&2; exit 1;; esac\n",
            log.display()
        );
        let text = directory.path().join("text");
        std::fs::write(&text, script).unwrap();
        // No file can be started that is open for writing, and other tests may have inherited this one.
        let mut install = std::process::Command::new("install");
        let installed = install.args(["-m", "700"]).args([&text, &hook]).status();
        assert!(installed.unwrap().success());
        let mut gateway = gateway();
        gateway.config.hook = hook;
        in_own_namespace(async move {
            ip("link add out type bridge");
            ip("link set out up");
            ip("address add 198.51.100.1/24 dev out");
            let netlink = netlink::connect().unwrap();
            let mut floating = Floating::new(&gateway, &netlink);
            let [first, second] = [7, 8].map(|number| IpAddr::from([198, 51, 100, number]));
            let missing = floating.take(vec![first, second]).await.unwrap();
            assert_eq!(missing.keys().collect::<Vec<_>>(), [&second]);
            assert!(missing[&second].contains("quota"), "{missing:?}");
            floating.take(Vec::new()).await.unwrap();
            let calls = std::fs::read_to_string(&log).unwrap();
            let expected = "take 198.51.100.7\ntake 198.51.100.8\ndrop 198.51.100.7\n";
            assert_eq!(calls, expected);
        });
    }
}
