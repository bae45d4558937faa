//! Decides which packets of the tunnel a machine takes where the kernel takes no eBPF programs. It does that with a netfilter
//! table of its own.
//!
//! Only nodes may send tunnel packets, and only to this machine: it forwards none. While network policies select the
//! machine, nothing passes the tunnel, because nobody could enforce them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::Udp;
use clustermesh_nftables::{Chain, Hook, Ip, Rule, Set, Table, TableId, priority};
use clustermesh_process::step::{Purpose, Step};
use tracing::{info, warn};

use super::HOST_DEVICE;
use super::tunnel_mapping::Mapping;
use super::tunnel_sender;
use crate::netlink::{self, Keeper, NetlinkError, Wanted};

const TABLE: TableId = TableId::inet("clustermesh_tunnel");
/// Both WireGuard devices of the agent.
const WIREGUARD_DEVICES: &str = "cm_wg*";

/// The wanted contents of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TunnelGuard {
    /// UDP port of the tunnel.
    pub port: u16,
    /// Addresses of other nodes. Tunnel packets from others are dropped.
    pub senders: BTreeSet<IpAddr>,
    /// Those of them whose tunnel packets must come out of WireGuard.
    pub encrypted: BTreeSet<IpAddr>,
    /// Addresses of this machine. Packets in the tunnel for others are dropped, even if the machine forwards packets.
    pub own: BTreeSet<IpAddr>,
    /// The addresses by which peers know it instead.
    pub mapping: Mapping,
    /// Network policies select the machine, so nothing passes.
    pub is_closed: bool,
}

impl TunnelGuard {
    /// Lets nothing pass.
    fn closed(port: u16) -> Self {
        Self {
            port,
            senders: BTreeSet::new(),
            encrypted: BTreeSet::new(),
            own: BTreeSet::new(),
            mapping: Mapping::default(),
            is_closed: true,
        }
    }

    fn table(&self) -> Table {
        let sets = |ip| {
            let all = [
                ("nodes", &self.senders),
                ("encrypted", &self.encrypted),
                ("own", &self.own),
            ];
            all.map(|(name, addresses)| Set::addresses(name, ip, addresses.iter().copied()))
        };
        let tunnel = || Rule::new().ports(&[Udp], Destination, &[self.port]);
        let from_others = Ip::BOTH.map(|ip| tunnel().not_in_set(Source, ip, "nodes").drop());
        let outside_wireguard = || tunnel().not_iif(WIREGUARD_DEVICES);
        let in_clear =
            Ip::BOTH.map(|ip| outside_wireguard().in_set(Source, ip, "encrypted").drop());
        let arrived = || Rule::new().iif(HOST_DEVICE);
        let to_others = Ip::BOTH.map(|ip| arrived().not_in_set(Destination, ip, "own").drop());
        let come = self.is_closed.then(|| arrived().drop());
        let go = self.is_closed.then(|| Rule::new().oif(HOST_DEVICE).drop());
        let filter = |name, hook| Chain::filter(name, hook, priority::FILTER);
        let mut table = Table {
            id: TABLE,
            sets: Ip::BOTH.into_iter().flat_map(sets).collect(),
            chains: vec![
                // Before any NAT: ports that the machine hands on to its containers stay open, and so do their answers.
                Chain::filter("coming", Hook::Prerouting, priority::RAW).with(to_others),
                filter("arriving", Hook::Input)
                    .with(from_others)
                    .with(in_clear)
                    .with(come.clone()),
                filter("passing", Hook::Forward).with(come).with(go.clone()),
                filter("leaving", Hook::Output).with(go),
            ],
        };
        table.chains.extend(self.mapping.chains());
        table
    }
}

/// Keeps the guard's table, and the one of [`tunnel_sender`].
pub struct TunnelTables {
    guard: Keeper,
    sender: Keeper,
    sending: Step,
    is_closed: bool,
}

impl Default for TunnelTables {
    fn default() -> Self {
        Self {
            guard: Keeper::new(TABLE),
            sender: Keeper::optional(tunnel_sender::TABLE),
            sending: Step::new(
                Purpose::KernelFeature,
                "cannot reach other VMs in reduced mode, which needs Linux 5.16 with CONFIG_NF_TABLES_NETDEV and CONFIG_NETFILTER_EGRESS",
            ),
            is_closed: false,
        }
    }
}

impl TunnelTables {
    /// `wanted` is `None` while the records are not known: then rules of an earlier run stay. If there are none, nothing
    /// passes.
    pub async fn keep(&mut self, wanted: Option<TunnelGuard>, port: u16) -> anyhow::Result<()> {
        let has_device = wanted.is_some();
        let wanted = match wanted {
            None if netlink::has_table(TABLE)? => return Ok(()),
            wanted => wanted.unwrap_or(TunnelGuard::closed(port)),
        };
        if !self.guard.keep(Wanted::Table(&wanted.table())).await? {
            return Ok(());
        }
        // Somebody may have removed all tables.
        if has_device {
            self.keep_sender().await;
        }
        if wanted.is_closed && !wanted.senders.is_empty() && !self.is_closed {
            warn!(
                "network policies select this machine, whose kernel refuses the eBPF programs that enforce them: it exchanges \
                 nothing with pods"
            );
        } else if self.is_closed && !wanted.is_closed {
            info!("no network policy selects this machine: it exchanges packets with pods");
        }
        self.is_closed = wanted.is_closed;
        Ok(())
    }

    /// Undoes what other programs have changed in the tables.
    pub async fn restore(&mut self) -> Result<bool, NetlinkError> {
        self.guard.keep(Wanted::Unknown).await?;
        let is_restored = self.sender.keep(Wanted::Unknown).await?;
        if is_restored {
            self.sending.clear();
        }
        Ok(is_restored)
    }

    /// Needs the tunnel's device, and Linux 5.16.
    pub(super) async fn keep_sender(&mut self) {
        let table = tunnel_sender::table();
        let kept = self.sender.keep(Wanted::Table(&table)).await;
        self.sending.note(&kept);
    }
}

/// Removes both tables, if they are there.
pub async fn remove_tunnel_guard() -> Result<(), NetlinkError> {
    netlink::delete_table(TABLE).await?;
    netlink::delete_table(tunnel_sender::TABLE).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::host::{ensure_pair, ensure_tunnel_device};
    use crate::netlink::test_support::{assert_ruleset, in_own_namespace, ruleset};

    #[test]
    fn a_machine_whose_kernel_takes_programs_again_is_not_closed() {
        in_own_namespace(async {
            let handle = netlink::connect().unwrap();
            ensure_tunnel_device(&handle, 8_472).await.unwrap();
            assert!(netlink::has_table(TABLE).unwrap());
            ensure_pair(&handle, false).await.unwrap();
            assert!(!netlink::has_table(TABLE).unwrap());
        });
    }

    #[test]
    fn nothing_passes_until_the_records_say_that_no_policy_selects_the_machine() {
        in_own_namespace(async {
            let mut tables = TunnelTables::default();
            tables.keep(None, 8_472).await.unwrap();
            let drops = format!("iifname \"{HOST_DEVICE}\" drop");
            assert!(ruleset().contains(&drops));
            let open = TunnelGuard {
                port: 8_472,
                senders: ["192.0.2.7", "2001:db8::7"]
                    .map(|ip| ip.parse().unwrap())
                    .into(),
                encrypted: ["192.0.2.7".parse().unwrap()].into(),
                own: ["10.1.7.1", "2001:db8:1::1"]
                    .map(|ip| ip.parse().unwrap())
                    .into(),
                mapping: Mapping::default(),
                is_closed: false,
            };
            let wanted = Some(open.clone());
            tables.keep(wanted, 8_472).await.unwrap();
            let rules = ruleset();
            assert!(!rules.contains(&drops), "{rules}");
            assert!(rules.contains("192.0.2.7") && rules.contains("2001:db8::7"));
            assert!(rules.contains("udp dport 8472 ip saddr != @nodes_ip drop"));
            // The machine forwards nothing that comes by the tunnel.
            assert!(rules.contains("10.1.7.1") && rules.contains("2001:db8:1::1"));
            for family in ["ip", "ip6"] {
                let to_others =
                    format!("iifname \"{HOST_DEVICE}\" {family} daddr != @own_{family} drop");
                assert!(rules.contains(&to_others), "{rules}");
            }

            // An agent that was restarted does not know the records yet.
            let mut tables = TunnelTables::default();
            tables.keep(None, 8_472).await.unwrap();
            assert_eq!(ruleset(), rules);
            let closed = TunnelGuard {
                is_closed: true,
                ..open
            };
            tables.keep(Some(closed), 8_472).await.unwrap();
            // Only some kernels accept that table without its device.
            netlink::delete_table(tunnel_sender::TABLE).await.unwrap();
            assert_ruleset(
                r#"table inet clustermesh_tunnel {
                set nodes_ip { type ipv4_addr; elements = { 192.0.2.7 }; }
                set encrypted_ip { type ipv4_addr; elements = { 192.0.2.7 }; }
                set own_ip { type ipv4_addr; elements = { 10.1.7.1 }; }
                set nodes_ip6 { type ipv6_addr; elements = { 2001:db8::7 }; }
                set encrypted_ip6 { type ipv6_addr; }
                set own_ip6 { type ipv6_addr; elements = { 2001:db8:1::1 }; }
                chain coming {
                    type filter hook prerouting priority raw
                    iifname "cm_host" ip daddr != @own_ip drop
                    iifname "cm_host" ip6 daddr != @own_ip6 drop
                }
                chain arriving {
                    type filter hook input priority filter
                    udp dport 8472 ip saddr != @nodes_ip drop
                    udp dport 8472 ip6 saddr != @nodes_ip6 drop
                    udp dport 8472 iifname != "cm_wg*" ip saddr @encrypted_ip drop
                    udp dport 8472 iifname != "cm_wg*" ip6 saddr @encrypted_ip6 drop
                    iifname "cm_host" drop
                }
                chain passing {
                    type filter hook forward priority filter
                    iifname "cm_host" drop
                    oifname "cm_host" drop
                }
                chain leaving {
                    type filter hook output priority filter
                    oifname "cm_host" drop
                }
                }"#,
            );
            for _ in 0..2 {
                remove_tunnel_guard().await.unwrap();
                assert_eq!(ruleset(), "");
            }
        });
    }

    /// Packets that have come by the tunnel's device.
    fn arrived() -> u64 {
        let devices = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap();
        let own = format!("{HOST_DEVICE}:");
        let mut lines = devices.lines();
        let counts = lines.find_map(|line| line.trim_start().strip_prefix(&own));
        let packets = counts.unwrap().split_whitespace().nth(1);
        packets.unwrap().parse().unwrap()
    }

    #[test]
    fn a_machine_that_forwards_packets_forwards_none_that_come_by_the_tunnel() {
        in_own_namespace(async {
            // The way to the other address leads into the device again. A packet that is forwarded comes back until it
            // has passed 64 hops.
            let mac = "02:00:00:00:00:01";
            for line in [
                format!("link add {HOST_DEVICE} address {mac} type veth peer name far"),
                format!("link set {HOST_DEVICE} up"),
                "link set far up".to_owned(),
                "address add 10.2.0.5/32 dev far".to_owned(),
                "route add 10.9.0.9/32 dev far".to_owned(),
                format!("neighbour add 10.9.0.9 lladdr {mac} dev far"),
            ] {
                let mut ip = std::process::Command::new("ip");
                assert!(
                    ip.args(line.split(' ')).status().unwrap().success(),
                    "{line}"
                );
            }
            for (setting, value) in [
                ("ip_forward".to_owned(), "1"),
                ("conf/all/rp_filter".to_owned(), "0"),
                (format!("conf/{HOST_DEVICE}/rp_filter"), "0"),
                (format!("conf/{HOST_DEVICE}/accept_local"), "1"),
            ] {
                std::fs::write(format!("/proc/sys/net/ipv4/{setting}"), value).unwrap();
            }
            let socket = std::net::UdpSocket::bind("10.2.0.5:0").unwrap();
            let send = || socket.send_to(b"x", "10.9.0.9:9").unwrap();
            send();
            let pause = std::time::Duration::from_millis(200);
            let mut pauses = 0;
            while arrived() < 60 {
                assert!(pauses < 50, "the machine does not forward");
                tokio::time::sleep(pause).await;
                pauses += 1;
            }
            let open = TunnelGuard {
                own: [IpAddr::from([10, 1, 7, 1])].into(),
                is_closed: false,
                ..TunnelGuard::closed(8_472)
            };
            TunnelTables::default()
                .keep(Some(open), 8_472)
                .await
                .unwrap();
            let before = arrived();
            send();
            tokio::time::sleep(pause).await;
            // Both ends also send some packets of IPv6.
            let since = arrived() - before;
            assert!((1..32).contains(&since), "{since}");
        });
    }
}
