//! Tells hosts of the local network from the nodes of peers that claim their addresses.
//!
//! A node listens on its WireGuard port, and its datapath takes the tunnel's packets before any firewall. So a host that refuses
//! both ports is no node. Silence shows nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::UnprovenAddress;

/// Addresses that one round asks.
const ASKED_MAX: usize = 64;
/// After so many rounds without a refusal, a node may have taken the host's place.
const SILENT_ROUNDS_MAX: u32 = 5;
/// No answer ever settles a relayed node's further address, so a silent one is asked only in every so many rounds.
const RELAYED_EVERY: u32 = 30;

/// For each address, the rounds since it last refused.
#[derive(Debug)]
pub struct ForeignHosts {
    tunnel_port: u16,
    silent: BTreeMap<IpAddr, u32>,
}

impl ForeignHosts {
    /// `tunnel_port` is this node's.
    #[must_use]
    pub const fn new(tunnel_port: u16) -> Self {
        Self {
            tunnel_port,
            silent: BTreeMap::new(),
        }
    }

    fn ports(&self, of: &UnprovenAddress) -> Vec<SocketAddr> {
        let silent = self.silent.get(&of.address).copied().unwrap_or(0);
        let rests = of.target.is_none()
            && silent > 2 * SILENT_ROUNDS_MAX
            && !silent.is_multiple_of(RELAYED_EVERY);
        let Some([tunnel, wireguard]) = of.ports.filter(|_| !rests) else {
            return Vec::new();
        };
        let tunnel = if tunnel == 0 {
            self.tunnel_port
        } else {
            tunnel
        };
        // Linux refuses one datagram a second to each sender, so a known host gets only one.
        let ports = [tunnel]
            .into_iter()
            .chain((!of.is_external).then_some(wireguard));
        ports
            .map(|port| SocketAddr::new(of.address, port))
            .collect()
    }

    /// The ports to probe in this round. The caller shuffles the addresses, because only the first ones are asked.
    #[must_use]
    pub fn questions(&self, unproven: &[UnprovenAddress]) -> BTreeSet<SocketAddr> {
        let asked = unproven
            .iter()
            .filter(|of| of.ports.is_some())
            .take(ASKED_MAX);
        asked.flat_map(|of| self.ports(of)).collect()
    }

    /// Ends the round with the ports that were refused. Returns the addresses of the hosts that are no nodes.
    pub fn conclude(
        &mut self,
        unproven: &[UnprovenAddress],
        closed: &BTreeSet<SocketAddr>,
    ) -> BTreeSet<IpAddr> {
        let (mut foreign, mut silent) = (BTreeSet::new(), BTreeMap::new());
        for (place, of) in unproven.iter().filter(|of| of.ports.is_some()).enumerate() {
            let ports = self.ports(of);
            let has_refused = !ports.is_empty() && ports.iter().all(|port| closed.contains(port));
            let before = self.silent.get(&of.address).copied().unwrap_or(0);
            let rounds = if has_refused {
                0
            } else {
                before.saturating_add(u32::from(place < ASKED_MAX))
            };
            silent.insert(of.address, rounds);
            if has_refused || (of.is_external && rounds < SILENT_ROUNDS_MAX) {
                foreign.insert(of.address);
            }
        }
        self.silent = silent;
        foreign
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the host counts as foreign after each round, in which it refuses the given ports.
    fn verdicts(is_relayed: bool, rounds: &[&[u16]]) -> Vec<bool> {
        let (address, mut hosts) = (IpAddr::from([192, 0, 2, 21]), ForeignHosts::new(8472));
        let mut unproven = [UnprovenAddress {
            index: 1,
            address,
            is_external: false,
            target: (!is_relayed).then_some(address),
            shares: ("west".into(), address.into()),
            ports: Some([0, 51_871]),
        }];
        let verdict = |refuses: &&[u16]| {
            let mut closed = hosts.questions(&unproven);
            closed.retain(|of| refuses.contains(&of.port()));
            unproven[0].is_external = hosts.conclude(&unproven, &closed).contains(&address);
            unproven[0].is_external
        };
        rounds.iter().map(verdict).collect()
    }

    #[test]
    fn a_host_is_foreign_once_it_refuses_both_ports_and_until_it_falls_silent() {
        let rounds: [&[u16]; 10] = [
            &[],
            &[8472],
            &[51_871],
            &[8472, 51_871],
            &[8472],
            &[],
            &[],
            &[],
            &[],
            &[],
        ];
        let expected = [
            false, false, false, true, true, true, true, true, true, false,
        ];
        assert_eq!(verdicts(false, &rounds), expected);
    }

    #[test]
    fn a_silent_relayed_node_is_asked_rarely() {
        let mut rounds: Vec<&[u16]> = vec![&[]; 11];
        rounds.resize(31, &[8472, 51_871]);
        let first = |is_relayed| verdicts(is_relayed, &rounds).iter().position(|is| *is);
        assert_eq!([first(false), first(true)], [Some(11), Some(30)]);
    }
}
