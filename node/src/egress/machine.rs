//! Connects the library of egress gateways to this machine.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clustermesh_egress_gw::{Duty, Faults};
use clustermesh_nftables::{Batch, TableId};
use clustermesh_node_core::egress::Service;
use clustermesh_process::Drain;
use rtnetlink::Handle;
use tokio::process::Command;
use tracing::{info, warn};

use super::log::is_meant;
use super::outwards::entries;
use super::{devices, outwards};
use crate::egress::EgressFeature;
use crate::kernel::host;
use crate::netlink::{self, HeldAddress};

/// Time limit for the hook, because clouds may be slow.
const HOOK_ENDS_WITHIN: Duration = Duration::from_secs(60);
/// It is not asked the same again before: clouds refuse all who ask too often.
const HOOK_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// Characters of its complaint that are kept.
const HOOK_SAID_MAX: usize = 200;

/// The last request to the hook for an address.
#[derive(Clone)]
pub(super) struct Asked {
    what: &'static str,
    at: Instant,
    /// The error is the complaint of the hook.
    outcome: Result<(), String>,
}

/// This machine, as the gateway's library needs it.
pub(super) struct Machine {
    pub(super) egress: Arc<EgressFeature>,
    pub(super) netlink: Handle,
}

impl Machine {
    /// Takes an address that no other machine has.
    async fn take_one(&self, ip: IpAddr, held: &[HeldAddress]) -> anyhow::Result<()> {
        self.call_hook("take", ip).await?;
        if let IpAddr::V4(v4) = ip
            && let Some(mac) = netlink::other_holder(&self.netlink, v4, held).await?
        {
            let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
            bail!("another machine answers for it, with the hardware address {mac}");
        }
        // Answers that come before that are taken for packets to this machine, which refuses them.
        self.continue_connections(ip);
        // Noted before the address is added, so that a later process gives it up if this one crashes.
        self.egress.note_taken(ip, true);
        let taken = netlink::take_floating(&self.netlink, ip, held).await;
        // Whoever then adds it by hand keeps it.
        if taken.is_err() && netlink::drop_floating(&self.netlink, ip).await.is_ok() {
            self.egress.note_taken(ip, false);
        }
        taken?;
        info!(%ip, "this gateway has taken an address");
        Ok(())
    }

    /// Gives the kernel the connections that the last gateway had under an address.
    fn continue_connections(&self, ip: IpAddr) {
        let egress = &self.egress;
        let mut copied = egress.copies.under(ip);
        // Another gateway cannot open a way into this node for anything else.
        copied.retain(|found| is_meant(&egress.node.maps, found));
        if copied.is_empty() {
            return;
        }
        let continued = tokio::task::block_in_place(|| -> anyhow::Result<u64> {
            if egress.may_be_fast() {
                entries::leave_to_netfilter(&egress.node.maps, &copied)?;
            }
            Ok(netlink::put_translations(&copied)?)
        });
        match continued {
            Ok(0) => {}
            Ok(count) => {
                self.egress.metrics.continued.inc_by(count);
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
        for index in netlink::addressed(&self.netlink).await? {
            let own = netlink::addresses(&self.netlink, index).await?;
            if own.contains(&ip) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Clouds send packets for an address only to the machine that it is assigned to.
    async fn call_hook(&self, what: &'static str, ip: IpAddr) -> anyhow::Result<()> {
        let hook = &self.egress.config.hook;
        if hook.as_os_str().is_empty() {
            return Ok(());
        }
        let egress = &self.egress;
        let last = egress.lock().asked.get(&ip).cloned();
        let outcome = match last {
            Some(last) if last.what == what && last.at.elapsed() < HOOK_AGAIN_AFTER => last.outcome,
            _ => {
                let outcome = run_hook(hook, what, ip).await;
                let outcome = outcome.map_err(|error| format!("{error:#}"));
                let asked = Asked {
                    what,
                    at: Instant::now(),
                    outcome: outcome.clone(),
                };
                egress.lock().asked.insert(ip, asked);
                outcome
            }
        };
        outcome.map_err(anyhow::Error::msg)
    }
}

async fn run_hook(hook: &Path, what: &str, ip: IpAddr) -> anyhow::Result<()> {
    let mut command = Command::new(hook);
    command.arg(what).arg(ip.to_string()).kill_on_drop(true);
    let run = tokio::time::timeout(HOOK_ENDS_WITHIN, command.output());
    let name = || format!("{} {what} {ip}", hook.display());
    let output = run.await.with_context(name)?.with_context(name)?;
    let said = String::from_utf8_lossy(&output.stderr);
    let said: String = said.trim().chars().take(HOOK_SAID_MAX).collect();
    ensure!(
        output.status.success(),
        "{}: {}: {said}",
        name(),
        output.status
    );
    Ok(())
}

impl clustermesh_egress_gw::Machine for Machine {
    fn refusal(&self) -> Option<String> {
        let signals = &self.egress.node.signals;
        let is_reduced = signals.reduced.borrow().is_some();
        // Without the programs' marks, packets of pods would leave under the pods' own addresses.
        is_reduced.then(|| "its kernel takes no programs from the agent".to_owned())
    }

    fn has_table(&self, table: TableId) -> anyhow::Result<bool> {
        Ok(netlink::has_table(table)?)
    }

    async fn change_tables(&self, batch: Batch) -> anyhow::Result<()> {
        Ok(netlink::commit(batch).await?)
    }

    fn ports(&self) -> Option<RangeInclusive<u16>> {
        self.egress.source_ports()
    }

    async fn forward(&self) -> anyhow::Result<()> {
        Ok(host::ensure_forwarding(&self.netlink, true).await?)
    }

    async fn take(&self, wanted: Vec<IpAddr>) -> anyhow::Result<BTreeMap<IpAddr, String>> {
        let egress = &self.egress;
        let taken = egress.lock().taken.clone();
        let mut missing = BTreeMap::new();
        if wanted.is_empty() && taken.is_empty() {
            return Ok(missing);
        }
        // First, as others may wait for them.
        let mut given_up = Vec::new();
        for ip in taken.into_iter().filter(|ip| !wanted.contains(ip)) {
            netlink::drop_floating(&self.netlink, ip).await?;
            if self.has_for_itself(ip).await? {
                egress.note_taken(ip, false);
                continue;
            }
            // Those that a cloud still assigns to it come again each time.
            if !egress.lock().assigned.contains(&ip) {
                egress.lock().left_over.insert(ip);
            }
            given_up.push(ip);
        }
        let held = netlink::held_addresses(&self.netlink).await?;
        for ip in &wanted {
            if held.iter().any(|held| held.ip == *ip) {
                continue;
            }
            if let Err(error) = self.take_one(*ip, &held).await {
                missing.insert(*ip, format!("{error:#}"));
            }
        }
        for ip in given_up {
            // A cloud that does not answer must not keep the gateway from its duty.
            if let Err(error) = self.call_hook("drop", ip).await {
                if egress.lock().assigned.insert(ip) {
                    let error = format!("{error:#}");
                    warn!(error, %ip, "an address that this gateway has given up is still assigned to it; trying again");
                }
                continue;
            }
            egress.note_taken(ip, false);
            info!(%ip, "this gateway has given up an address");
        }
        Ok(missing)
    }

    fn forget(&self) {
        let left_over = std::mem::take(&mut self.egress.lock().left_over);
        if left_over.is_empty() {
            return;
        }
        let forgotten = tokio::task::block_in_place(|| -> anyhow::Result<()> {
            let is_lost = |ip| left_over.contains(&ip);
            entries::forget(&self.egress.node.maps, is_lost)?;
            Ok(netlink::forget_connections(|found| {
                found.seen_as.is_some_and(is_lost)
            })?)
        });
        let mut inner = self.egress.lock();
        let has_failed_before = std::mem::replace(&mut inner.cannot_forget, forgotten.is_err());
        if let Err(error) = forgotten {
            if !has_failed_before {
                let error = format!("{error:#}");
                warn!(error, addresses = ?left_over, "connections may go on under addresses that this gateway has given up; retrying");
            }
            inner.left_over.extend(left_over);
        }
    }

    fn set_ready(&self, duty: &Duty, is_ready: bool) {
        {
            let mut inner = self.egress.lock();
            let service = Service {
                is_ready,
                numbers: duty.addresses.clone(),
                devices: inner.service.devices.clone(),
            };
            if inner.service == service {
                return;
            }
            inner.service = service;
            inner.is_due = true;
        }
        // The task that follows the records retries what fails.
        tokio::task::block_in_place(|| self.egress.node.reconciler.round());
    }

    fn set_faults(&self, faults: &Faults) {
        let is_faulty = !faults.is_empty();
        self.egress.metrics.gateway_fault.set(is_faulty.into());
        self.egress.set_faults(faults.clone());
    }
}

/// Does this machine's work as a gateway while policies name it.
pub async fn run(egress: Arc<EgressFeature>, netlink: Handle, drain: Drain) {
    let outwards = outwards::follow(Arc::clone(&egress), netlink.clone());
    let duties = egress.duty.subscribe();
    let devices = devices::follow(Arc::clone(&egress), netlink.clone());
    let machine = Machine { egress, netlink };
    tokio::select! {
        () = devices => {}
        () = outwards => {}
        () = clustermesh_egress_gw::run(machine, duties, drain) => {}
    }
}
