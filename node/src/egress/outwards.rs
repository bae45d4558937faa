//! Lets the kernel programs of this gateway translate connections by the connection table.
//!
//! They translate only what has an entry in the map of sources; netfilter does the rest. So entries are written last: when the devices
//! have their programs, and netfilter keeps away from the programs' ports.

pub(super) mod entries;
pub(super) mod watched;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clustermesh_ebpf::abi::{OUTWARDS_PORT_END, SOURCES_MAX, SourceKey, SourceValue};
use clustermesh_node_core::kernel::tables;
use rtnetlink::Handle;
use tracing::warn;

use crate::base::ticks;
use crate::egress::EgressFeature;
use crate::netlink;

/// Interval at which devices and addresses are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// After this time both netfilter tables have the ports that they were told.
const PORTS_SETTLE: Duration = Duration::from_millis(1_500);
/// Interval at which netfilter's connections are noted in the table again. The notes last two minutes.
const NOTED_EVERY: Duration = Duration::from_secs(30);
/// The ports that the host's sockets choose from, of both families.
const SOCKET_PORTS: &str = "/proc/sys/net/ipv4/ip_local_port_range";

/// The facts from which the map of sources is made.
#[derive(Debug, Default)]
struct Offer {
    /// Devices that have programs, with their own addresses.
    devices: BTreeMap<u32, Vec<IpAddr>>,
    /// Sets of addresses that policies give, with their numbers in marks.
    numbers: BTreeMap<Vec<IpAddr>, u8>,
    /// Addresses that the machine has only as a gateway. Its sockets do not send from these.
    taken: BTreeSet<IpAddr>,
    /// True if the host's sockets keep away from the programs' ports.
    has_free_ports: bool,
    packet_bytes: u32,
}

impl Offer {
    fn sources(&self) -> BTreeMap<SourceKey, SourceValue> {
        let mut all = BTreeMap::new();
        for (ifindex, own) in &self.devices {
            // Of several addresses, the kernel chooses one for each route.
            let is_only = |ip: &&IpAddr| {
                let family = own.iter().filter(|other| other.is_ipv4() == ip.is_ipv4());
                family.count() == 1
            };
            let own = own.iter().filter(is_only).map(|ip| (0, ip));
            let numbers = self.numbers.iter();
            let given = numbers.flat_map(|(set, number)| set.iter().map(|ip| (*number, ip)));
            for (number, ip) in own.chain(given) {
                let is_usable = self.has_free_ports || self.taken.contains(ip);
                if !is_usable || all.len() >= SOURCES_MAX as usize / 2 {
                    continue;
                }
                let key = SourceKey {
                    ifindex: *ifindex,
                    number: number.into(),
                    is_v6: ip.is_ipv6().into(),
                };
                all.entry(key).or_insert(SourceValue {
                    key,
                    address: tables::address(*ip),
                    packet_bytes: self.packet_bytes,
                });
            }
        }
        all
    }
}

/// The task's memory.
#[derive(Default)]
struct State {
    /// Since when netfilter is told to keep away from the programs' ports.
    apart_since: Option<Instant>,
    /// When its connections were last noted in the table.
    noted: Option<Instant>,
    /// The map as it was last written; `None` = not by this run.
    written: Option<BTreeMap<SourceKey, SourceValue>>,
    /// Addresses that connections of the table may have.
    used: BTreeSet<IpAddr>,
}

/// Follows the node's duty as a gateway. Does not end.
pub(super) async fn follow(egress: Arc<EgressFeature>, netlink: Handle) {
    let mut duties = egress.duty.subscribe();
    let mut looks = ticks::every(LOOK_EVERY);
    let mut state = State::default();
    let (mut is_busy, mut told) = (true, false);
    loop {
        tokio::select! {
            () = looks.tick(), if is_busy => {}
            Ok(()) = duties.changed() => {}
        }
        // Until the records are known, what an earlier run has left stays in use.
        let is_gateway = duties
            .borrow_and_update()
            .as_ref()
            .map(|duty| duty.is_gateway);
        // It stays in use, too, until the machine has given its addresses up. The machine would otherwise reset connections that
        // the next gateway is about to continue.
        let is_on = is_gateway
            .filter(|is_gateway| *is_gateway || egress.lock().taken.is_empty())
            .map(|is_gateway| is_gateway && egress.may_be_fast());
        let kept = match is_on {
            Some(true) => state.keep(&egress, &netlink).await,
            Some(false) => state.stop(&egress),
            // On other nodes, the question would only load a module of the kernel.
            None if egress
                .node
                .maps
                .sources
                .is_empty()
                .is_ok_and(|is_empty| is_empty) =>
            {
                Ok(())
            }
            None => state.yield_to_ipsec(&egress).map(drop),
        };
        is_busy = is_on != Some(false) || kept.is_err();
        match kept {
            Ok(()) => told = false,
            Err(error) if !std::mem::replace(&mut told, true) => warn!(
                error = format!("{error:#}"),
                "cannot tell the kernel programs which addresses this egress gateway has; netfilter may translate in their \
                 place, which is slower; retrying"
            ),
            Err(_) => {}
        }
    }
}

impl State {
    async fn keep(&mut self, egress: &EgressFeature, netlink: &Handle) -> anyhow::Result<()> {
        egress.set_fast(true)?;
        if self.yield_to_ipsec(egress)? {
            return Ok(());
        }
        let ports = egress.source_ports();
        if ports.is_none_or(|ports| *ports.start() < OUTWARDS_PORT_END) {
            return Ok(());
        }
        let apart_since = *self.apart_since.get_or_insert_with(Instant::now);
        if apart_since.elapsed() < PORTS_SETTLE {
            return Ok(());
        }
        if self.noted.is_none_or(|at| at.elapsed() >= NOTED_EVERY) {
            tokio::task::block_in_place(|| -> anyhow::Result<()> {
                Ok(entries::leave_to_netfilter(
                    &egress.node.maps,
                    &netlink::translations()?,
                )?)
            })?;
            self.noted = Some(Instant::now());
        }
        let sources = offer(egress, netlink).await?.sources();
        if self.written.as_ref() != Some(&sources) {
            if self.written.is_none() {
                self.used.extend(addresses(
                    egress
                        .node
                        .maps
                        .sources
                        .entries()?
                        .iter()
                        .map(|(_, value)| value),
                ));
            }
            self.used.extend(addresses(sources.values()));
            self.written = None;
            egress.node.maps.sources.replace_all(&sources)?;
            self.written = Some(sources);
            egress.metrics.fast_sources.set(self.count());
        }
        self.forget_lost(egress, netlink).await
    }

    /// Withdraws if the host has IPsec policies, because the programs send past them, in clear. Returns whether it has some.
    fn yield_to_ipsec(&mut self, egress: &EgressFeature) -> anyhow::Result<bool> {
        let has_policies =
            netlink::has_ipsec_policies().inspect_err(|_| self.offer_nothing(egress))?;
        if has_policies {
            self.withdraw(egress)?;
        }
        Ok(has_policies)
    }

    /// Leaves new connections to netfilter until the next look. Open ones go on.
    fn offer_nothing(&mut self, egress: &EgressFeature) {
        self.written = None;
        // The caller reports a fault already, and tries again.
        let _ = egress.node.maps.sources.replace_all(&BTreeMap::new());
    }

    fn count(&self) -> i64 {
        let count = self.written.as_ref().map_or(0, BTreeMap::len);
        i64::try_from(count).unwrap_or(i64::MAX)
    }

    /// Ends connections under addresses that the machine has lost, as netfilter does.
    async fn forget_lost(
        &mut self,
        egress: &EgressFeature,
        netlink: &Handle,
    ) -> anyhow::Result<()> {
        let mut lost = self.used.clone();
        for ip in addresses(self.written.iter().flat_map(BTreeMap::values)) {
            lost.remove(&ip);
        }
        if lost.is_empty() {
            return Ok(());
        }
        for held in netlink::held_addresses(netlink).await? {
            lost.remove(&held.ip);
        }
        if !lost.is_empty() {
            tokio::task::block_in_place(|| {
                entries::forget(&egress.node.maps, |ip| lost.contains(&ip))
            })?;
            self.used.retain(|ip| !lost.contains(ip));
        }
        Ok(())
    }

    fn stop(&mut self, egress: &EgressFeature) -> anyhow::Result<()> {
        self.withdraw(egress)?;
        Ok(egress.set_fast(false)?)
    }

    /// Ends the programs' connections, and leaves new ones to netfilter.
    fn withdraw(&mut self, egress: &EgressFeature) -> anyhow::Result<()> {
        // An earlier run may have been a gateway.
        if !self.used.is_empty() || !egress.node.maps.sources.is_empty()? {
            tokio::task::block_in_place(|| -> anyhow::Result<()> {
                egress.node.maps.sources.replace_all(&BTreeMap::new())?;
                Ok(entries::forget(&egress.node.maps, |_| true)?)
            })?;
        }
        *self = Self::default();
        egress.metrics.fast_sources.set(0);
        Ok(())
    }
}

fn addresses<'a>(sources: impl Iterator<Item = &'a SourceValue>) -> impl Iterator<Item = IpAddr> {
    sources.map(|source| tables::ip(&source.address))
}

async fn offer(egress: &EgressFeature, netlink: &Handle) -> anyhow::Result<Offer> {
    let mut devices = BTreeMap::new();
    let indexes = egress.gateway_devices.borrow().clone();
    for index in indexes {
        devices.insert(index, netlink::addresses(netlink, index).await?);
    }
    let ports = std::fs::read_to_string(SOCKET_PORTS).context(SOCKET_PORTS)?;
    let first_port = ports.split_whitespace().next();
    let first_port = first_port.and_then(|port| port.parse::<u16>().ok());
    let packet_bytes = egress.node.signals.underlay.borrow().pod_mtu;
    let inner = egress.lock();
    Ok(Offer {
        devices,
        numbers: inner.service.numbers.clone(),
        taken: inner.taken.clone(),
        has_free_ports: first_port.is_some_and(|port| port >= OUTWARDS_PORT_END),
        packet_bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_programs_get_only_addresses_that_are_certain_and_whose_ports_are_free() {
        let ip = |text: &str| -> IpAddr { text.parse().unwrap() };
        let mut offer = Offer {
            devices: [
                (
                    2,
                    vec![ip("192.0.2.1"), ip("2001:db8::1"), ip("2001:db8::2")],
                ),
                (3, Vec::new()),
            ]
            .into(),
            numbers: [(vec![ip("198.51.100.7")], 1), (vec![ip("192.0.2.1")], 2)].into(),
            taken: [ip("198.51.100.7")].into(),
            has_free_ports: true,
            packet_bytes: 1_450,
        };
        let listed = |offer: &Offer| -> Vec<String> {
            let sources = offer.sources().into_values();
            let line = |source: SourceValue| {
                let SourceKey {
                    ifindex, number, ..
                } = source.key;
                format!("{ifindex} {number} {}", tables::ip(&source.address))
            };
            sources.map(line).collect()
        };
        let all = [
            "2 0 192.0.2.1",
            "2 1 198.51.100.7",
            "2 2 192.0.2.1",
            "3 1 198.51.100.7",
            "3 2 192.0.2.1",
        ];
        assert_eq!(listed(&offer), all);
        offer.has_free_ports = false;
        assert_eq!(listed(&offer), [all[1], all[3]]);
    }
}
