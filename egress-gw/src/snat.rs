//! Gives the eBPF programs their SNAT sources.
//!
//! They do SNAT only for what has an entry in the map of sources; netfilter does the rest. So entries are written last: when the
//! devices have their programs, and netfilter keeps away from the programs' ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clustermesh_ebpf::abi::{OUTWARDS_PORT_END, SOURCES_MAX, SourceKey, SourceValue};
use clustermesh_netlink as netlink;
use clustermesh_node_core::kernel::tables;
use clustermesh_process::step::{Purpose, Step};
use rtnetlink::Handle;
use tokio::task::block_in_place;
use tracing::warn;

use crate::metrics::count;
use crate::{Gateway, Numbers, conntrack, every};

/// Interval at which devices and addresses are polled.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// After this time both nftables tables use the new range of ports.
const PORTS_SETTLE: Duration = Duration::from_millis(1_500);
/// Interval at which netfilter's connections are noted in the conntrack table again. The notes last two minutes.
const NOTED_EVERY: Duration = Duration::from_secs(30);
/// The ports that the host's sockets choose from, of both families.
const SOCKET_PORTS: &str = "/proc/sys/net/ipv4/ip_local_port_range";

/// The facts from which the map of sources is made.
#[derive(Debug, Default)]
struct Offer {
    /// Devices that have programs, with their own addresses.
    devices: BTreeMap<u32, Vec<IpAddr>>,
    numbers: Numbers,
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

#[derive(Default)]
struct Sources {
    /// Since when netfilter is configured to keep away from the programs' ports.
    apart_since: Option<Instant>,
    /// When its connections were last noted in the table.
    noted: Option<Instant>,
    /// The map as it was last written; `None` = not by this run.
    written: Option<BTreeMap<SourceKey, SourceValue>>,
    /// Addresses that connections of the table may have.
    used: BTreeSet<IpAddr>,
}

/// Reconciles the map with the duty. Does not end.
pub async fn run(gateway: &Gateway, netlink: &Handle) {
    let mut duties = gateway.duty.clone();
    let mut polls = every(POLL_EVERY);
    let mut sources = Sources::default();
    let mut is_busy = true;
    let step = Step::new(
        Purpose::Task,
        "cannot give the eBPF programs this egress gateway's addresses; netfilter's slower SNAT may take over",
    );
    loop {
        tokio::select! {
            _ = polls.tick(), if is_busy => {}
            Ok(()) = duties.changed() => {}
        }
        // The sources stay in use until the records are known, and until the node has given its addresses up. It would otherwise
        // reset connections that the next gateway is about to continue.
        let is_on = gateway
            .is_gateway()
            .filter(|is_gateway| *is_gateway || gateway.agent.state().taken.is_empty())
            .map(|is_gateway| is_gateway && gateway.config.is_fast);
        let kept = match is_on {
            Some(true) => sources.keep(gateway, netlink).await,
            Some(false) => sources.stop(gateway),
            // On other nodes, the query would only load a kernel module.
            None if gateway.maps.sources.is_empty().unwrap_or(false) => Ok(()),
            None => sources.yield_to_ipsec(gateway).map(drop),
        };
        is_busy = is_on != Some(false) || kept.is_err();
        step.note(&kept);
    }
}

impl Sources {
    async fn keep(&mut self, gateway: &Gateway, netlink: &Handle) -> anyhow::Result<()> {
        let Gateway { agent, maps, .. } = gateway;
        agent.set_fast(true)?;
        if self.yield_to_ipsec(gateway)? {
            return Ok(());
        }
        let ports = agent.source_ports();
        if ports.is_none_or(|ports| *ports.start() < OUTWARDS_PORT_END) {
            return Ok(());
        }
        let apart_since = *self.apart_since.get_or_insert_with(Instant::now);
        if apart_since.elapsed() < PORTS_SETTLE {
            return Ok(());
        }
        if self.noted.is_none_or(|at| at.elapsed() >= NOTED_EVERY) {
            let found = block_in_place(netlink::translations)?;
            block_in_place(|| conntrack::leave_to_netfilter(maps, &found))?;
            self.noted = Some(Instant::now());
        }
        let sources = offer(gateway, netlink).await?.sources();
        let offered: BTreeSet<IpAddr> = sources.values().map(address).collect();
        if self.written.as_ref() != Some(&sources) {
            if self.written.take().is_none() {
                if !clustermesh_ebpf::programs_notice_ipsec() {
                    warn!(
                        "this kernel has no BTF or is locked down, so eBPF SNAT cannot notice IPsec policies by itself. It \
                         bypasses a new one for up to a second, and while the agent is down. If this host uses IPsec, set \
                         fast = false in [egress]"
                    );
                }
                let held = maps.sources.entries()?;
                self.used.extend(held.iter().map(|(_, held)| address(held)));
            }
            self.used.extend(&offered);
            maps.sources.replace_all(&sources)?;
            gateway.metrics.fast_sources.set(count(sources.len()));
            self.written = Some(sources);
        }
        // End connections under addresses that the node has lost, as netfilter does.
        let mut lost = &self.used - &offered;
        if !lost.is_empty() {
            for held in netlink::held_addresses(netlink).await? {
                lost.remove(&held.ip);
            }
        }
        if !lost.is_empty() {
            block_in_place(|| conntrack::forget(maps, |ip| lost.contains(&ip)))?;
            self.used.retain(|ip| !lost.contains(ip));
        }
        Ok(())
    }

    /// Withdraws if the host has IPsec policies, and returns whether it has some. On most kernels the programs have stopped
    /// by themselves already.
    fn yield_to_ipsec(&mut self, gateway: &Gateway) -> anyhow::Result<bool> {
        let has_policies = netlink::has_ipsec_policies().inspect_err(|_| {
            // New connections go to netfilter until the next poll; open ones go on. The caller reports a fault and retries.
            self.written = None;
            let _ = gateway.maps.sources.replace_all(&BTreeMap::new());
        })?;
        if has_policies {
            self.withdraw(gateway)?;
        }
        Ok(has_policies)
    }

    fn stop(&mut self, gateway: &Gateway) -> anyhow::Result<()> {
        self.withdraw(gateway)?;
        Ok(gateway.agent.set_fast(false)?)
    }

    /// Ends the programs' connections, and leaves new ones to netfilter.
    fn withdraw(&mut self, gateway: &Gateway) -> anyhow::Result<()> {
        let maps = &gateway.maps;
        // An earlier run may have been a gateway.
        if !self.used.is_empty() || !maps.sources.is_empty()? {
            maps.sources.replace_all(&BTreeMap::new())?;
            block_in_place(|| conntrack::forget(maps, |_| true))?;
        }
        *self = Self::default();
        gateway.metrics.fast_sources.set(0);
        Ok(())
    }
}

fn address(source: &SourceValue) -> IpAddr {
    tables::ip(&source.address)
}

async fn offer(gateway: &Gateway, netlink: &Handle) -> anyhow::Result<Offer> {
    let state = gateway.agent.state();
    let mut devices = BTreeMap::new();
    for index in state.fast_devices {
        devices.insert(index, netlink::addresses(netlink, index).await?);
    }
    let ports = std::fs::read_to_string(SOCKET_PORTS).context(SOCKET_PORTS)?;
    let first_port = ports.split_whitespace().next();
    let first_port = first_port.and_then(|port| port.parse::<u16>().ok());
    // Only netfilter's packets are routed by their mark, which stands for the egress IP in routing rules.
    let (rules, mut numbers) = (netlink::SourceRules::read(netlink).await?, state.numbers);
    numbers.retain(|addresses, _| !addresses.iter().any(|ip| rules.cover(*ip)));
    Ok(Offer {
        devices,
        numbers,
        taken: state.taken,
        has_free_ports: first_port.is_some_and(|port| port >= OUTWARDS_PORT_END),
        packet_bytes: state.packet_bytes,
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
