//! Translates pods' addresses into the node's where only that is known, with a netfilter table of its own.
//!
//! Within the mesh the kernel programs forward packets, and the host's stack does not see them. Two kinds of packets
//! pass this table:
//!
//! * Packets to outside networks, unless these have routes to pods.
//! * Packets whose destination the host has translated, as kube-proxy does. The answer must come back through this
//!   host. Otherwise the pod would get it from an address that it never contacted.

mod feature;

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_ebpf::abi::{EGRESS_MARK_BIT, OUTWARDS_PORT_END, TRANSLATED_MARK_BIT};
use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::{Tcp, Udp};
use clustermesh_nftables::{
    Batch, Chain, Direction, Hook, Ip, Rule, Set, Table, TableId, ct, priority,
};
use clustermesh_node_core::endpoints::ipam::Ipam;
use clustermesh_node_core::lb::external::{SOURCE_PORTS, UNPRIVILEGED_FIRST, source_ports};
use clustermesh_process::Drain;
use ipnetwork::IpNetwork;
use tracing::{info, warn};

use crate::base::state::NodeFacts;
use crate::base::ticks;
use crate::contract::inputs::Topic;
use crate::contract::node::Node;
use crate::contract::reconciler::Reconciler;
use crate::dns;
use crate::dns::config::Dns;
use crate::kernel::host::HOST_DEVICE;
use crate::netlink;
pub use feature::MasqueradeFeature;

const TABLE: TableId = TableId::inet("clustermesh");
/// After the rules of other programs, such as kube-proxy's (100). Packets that they translate are not translated again.
const PRIORITY: i32 = 110;
/// Before connection tracking puts fragments together (-400).
const BEFORE_TRACKING: i32 = -450;
/// After DNAT (-100), which also reverses masquerading.
const AFTER_DNAT: i32 = -90;
/// Sets of the addresses of other nodes and their pods.
const MESH: &str = "mesh";
/// The agent's devices.
const OWN_DEVICES: &str = "cm_*";
/// Pause after each update of the sets, as a multiple of the time that it took, because many nodes may appear one after
/// the other.
const MEMBERS_PAUSE: u32 = 50;
const MEMBERS_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Interval of checks that the table still exists. Firewalls that reload their rules may remove it.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The two parts of the table, which change apart from each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Parts {
    /// The table, without the elements of the sets.
    rules: Option<Table>,
    /// The sets with their elements. Empty until the nodes have been listed, so that the elements of an earlier run stay.
    members: Arc<[Set]>,
}

/// Keeps the table in step with the node's pod CIDRs and the records of other nodes.
async fn run(feature: Arc<MasqueradeFeature>, drain: Drain) {
    let MasqueradeFeature {
        node,
        egress,
        metrics,
    } = &*feature;
    let Node {
        config,
        signals,
        reconciler,
        inputs,
        ..
    } = node;
    let mut facts = signals.facts.subscribe();
    let underlay = signals.underlay.subscribe();
    let mut changes = inputs.subscribe(&[Topic::Nodes]);
    changes.mark_changed();
    let mut members = Arc::default();
    let mut members_after = Instant::now();
    let mut looks = ticks::every(LOOK_EVERY);
    let mut written = Parts::default();
    let mut last_fault = String::new();
    let routed = config
        .translates_pods()
        .then_some(&*config.masquerade_except);
    let dns_port = config
        .section::<Dns>()
        .enabled
        .then_some(config.section::<Dns>().port);
    let mut services = inputs.subscribe(&[Topic::Services, Topic::Workloads]);
    services.mark_changed();
    let mut gateway = egress.is_fast_gateway.subscribe();
    gateway.mark_changed();
    let (mut ports, mut least_port) = (None, UNPRIVILEGED_FIRST);
    loop {
        tokio::select! {
            () = looks.tick() => {}
            Ok(()) = facts.changed() => {}
            Ok(()) = gateway.changed() => gateway.mark_changed(),
            () = drain.draining() => return,
        }
        let begun = Instant::now();
        let mut has_new_members = false;
        if begun >= members_after && changes.has_changed().unwrap_or(false) {
            // The end of the listing counts as a change, too.
            changes.mark_unchanged();
            if let Some(mesh) = other_nodes(reconciler) {
                members = members_of(&mesh).into();
                has_new_members = true;
            }
        }
        if gateway.has_changed().unwrap_or(false) {
            // The programs of an egress gateway have ports below that.
            let is_gateway = *gateway.borrow_and_update();
            least_port = if is_gateway {
                OUTWARDS_PORT_END
            } else {
                UNPRIVILEGED_FIRST
            };
            ports = (is_gateway || config.kube_proxy_replacement).then_some(SOURCE_PORTS);
            services.mark_changed();
        }
        if ports.is_some() && services.has_changed().unwrap_or(false) {
            services.mark_unchanged();
            let addresses = underlay.borrow().addresses.clone();
            ports = free_ports(reconciler, &addresses, least_port).or(ports);
        }
        if *egress.source_ports.borrow() != ports {
            egress.source_ports.send_replace(ports.clone());
        }
        let rules = {
            let facts = facts.borrow_and_update();
            let devices = underlay.borrow().device_names();
            facts
                .as_ref()
                .map(|facts| rules(facts, routed, &devices, dns_port, ports.as_ref()))
        };
        if rules.is_none() {
            continue;
        }
        let members = Arc::clone(&members);
        let kept = keep(Parts { rules, members }, &mut written).await;
        if has_new_members {
            let pause = begun.elapsed() * MEMBERS_PAUSE;
            members_after = Instant::now() + pause.min(MEMBERS_PAUSE_MAX);
        }
        if kept.is_err() {
            looks.next_as_every(RETRY_AFTER);
        }
        metrics.masquerade_fault.set(kept.is_err().into());
        let fault = kept
            .err()
            .map(|error| format!("{error:#}"))
            .unwrap_or_default();
        if fault != last_fault {
            if fault.is_empty() {
                info!("masquerade rules are installed again");
            } else {
                warn!(
                    fault,
                    "cannot install masquerade rules; pods may not reach outside networks or kube-proxy services; retrying"
                );
            }
            last_fault = fault;
        }
    }
}

/// Returns the addresses of other nodes and their pods; `None` until they have been listed.
fn other_nodes(reconciler: &Reconciler) -> Option<Vec<IpNetwork>> {
    let model = reconciler.model();
    let prefixes = model.as_ref().filter(|model| model.is_listed())?;
    let prefixes = prefixes.mesh_prefixes().into_iter();
    Some(prefixes.map(|found| found.prefix).collect())
}

/// Ports of this node that no service has; `None` until services have been listed.
fn free_ports(
    reconciler: &Reconciler,
    addresses: &[IpAddr],
    least: u16,
) -> Option<RangeInclusive<u16>> {
    let model = reconciler.model();
    let model = model.as_ref().filter(|model| model.is_listed())?;
    let services = model.declared_services().map(|(_, service)| service);
    Some(source_ports(services, addresses, least))
}

/// Writes the parts that differ from those `written` last, or everything if the table is gone.
async fn keep(wanted: Parts, written: &mut Parts) -> anyhow::Result<()> {
    if !netlink::has_table(TABLE)? {
        *written = Parts::default();
    }
    let mut batch = match &wanted.rules {
        Some(rules) if wanted.rules != written.rules => Batch::replace_rules(rules),
        _ => Batch::new(TABLE),
    };
    if wanted.members != written.members {
        batch = batch.refill(&wanted.members);
    }
    netlink::commit(batch).await?;
    *written = wanted;
    Ok(())
}

/// Returns the table with empty sets. Connections that are translated already stay so when the rules change.
/// `routed`: what of the world has routes to pods; `None`: all of it. `underlay`: devices by which the mesh comes in.
/// `dns_port`: where this node answers names. `ports`: which ones connections may get; `None`: any.
fn rules(
    facts: &NodeFacts,
    routed: Option<&[IpNetwork]>,
    underlay: &[String],
    dns_port: Option<u16>,
    ports: Option<&RangeInclusive<u16>>,
) -> Table {
    // Ports are random: two connections that are translated at once must not choose the same one.
    let masquerade = |rule: Rule| match ports {
        Some(_) => rule.goto("chosen"),
        None => rule.masquerade(None),
    };
    // Packets of the mesh arrive by these devices, also those from pods of other nodes to a port of this one.
    let mut rules = vec![masquerade(Rule::new().iif(OWN_DEVICES).ct_status(ct::DNAT))];
    for ip in Ip::BOTH {
        // Other nodes' packets to a port or service of this one arrive by the network, and pods would answer them
        // without the host. Only the underlay is named here, because nothing has checked packets from other devices.
        // Strict mode checks those on the way to the pod, by their source.
        let to_pods = Rule::new().iif_in(underlay).oif(HOST_DEVICE);
        rules.push(masquerade(
            to_pods.ct_status(ct::DNAT).in_set(Source, ip, MESH),
        ));
    }
    for pods in [facts.pod_cidr_v4, facts.pod_cidr_v6].into_iter().flatten() {
        let from_pods = || Rule::new().address(Source, pods);
        for services in &facts.service_cidrs {
            // With IPVS, the connection's state does not show the translation.
            rules.push(masquerade(from_pods().original_destination(*services)));
        }
        if let Some(routed) = routed {
            rules.extend(
                routed
                    .iter()
                    .map(|to| from_pods().address(Destination, *to).ret()),
            );
            // A machine that is itself a workload uses such an address to talk to itself, and the resolver recognises
            // it by that.
            rules.push(masquerade(from_pods().not_oif(OWN_DEVICES).not_oif("lo")));
        }
    }
    // Packets that the programs leave to the host on the way to a pod must be cut or refused there one by one.
    // Connection tracking would first put fragments together. It would wait for the short ones, which have already gone
    // straight to the pod. Packets that leave by this node as an egress gateway never lead to a pod. Their mark spares them
    // the search for a route.
    let to_pod = Rule::new()
        .iif(HOST_DEVICE)
        .mark(EGRESS_MARK_BIT, &[0])
        .routed_to(HOST_DEVICE);
    let silence = dns_port.map(|port| silence(facts, port));
    let mut chains = Vec::from_iter(ports.map(from_ports));
    chains.extend([
        Chain::filter("pieces", Hook::Prerouting, BEFORE_TRACKING).with([to_pod.notrack()]),
        Chain::nat("postrouting", Hook::Postrouting, PRIORITY).with(rules),
        Chain::filter("resolver", Hook::Output, priority::FILTER).with(silence.unwrap_or_default()),
    ]);
    chains.extend(bridged(facts, underlay));
    Table {
        id: TABLE,
        sets: members_of(&[]).into(),
        chains,
    }
}

/// The chains that set [`TRANSLATED_MARK_BIT`] where the underlay is a bridge. A packet that was addressed to a pod on
/// the wire does not get it, so the datapath checks that one as on any other device.
fn bridged(facts: &NodeFacts, underlay: &[String]) -> [Chain; 2] {
    let mut rules = Vec::new();
    for pods in [facts.pod_cidr_v4, facts.pod_cidr_v6].into_iter().flatten() {
        for side in [Direction::Original, Direction::Reply] {
            rules.push(
                Rule::new()
                    .ct_direction(side)
                    .ct_destination(side, pods)
                    .accept(),
            );
        }
    }
    rules.push(Rule::new().set_mark(TRANSLATED_MARK_BIT, TRANSLATED_MARK_BIT));
    let from_bridge = Rule::new().iif_kind("bridge").iif_in(underlay);
    let translated = from_bridge
        .ct_status(ct::SNAT | ct::DNAT)
        .goto("translated");
    [
        Chain::regular("translated").with(rules),
        Chain::filter("bridged", Hook::Prerouting, AFTER_DNAT).with([translated]),
    ]
}

/// The chain that gives connections one of `ports`. The kernel leaves privileged ones below the limit, which some servers ask for.
fn from_ports(ports: &RangeInclusive<u16>) -> Chain {
    let rule = |protocol| {
        let unprivileged =
            Rule::new().port_range(&[protocol], Source, UNPRIVILEGED_FIRST..=u16::MAX);
        unprivileged.masquerade(Some(ports))
    };
    Chain::regular("chosen").with([rule(Tcp), rule(Udp), Rule::new().masquerade(None)])
}

/// While the agent restarts, nobody listens for DNS. The kernel would say so, and resolvers in programs would give up at
/// once. Without that word they ask again. Programs of this machine that know another resolver hear it, and ask that one.
fn silence(facts: &NodeFacts, dns_port: u16) -> Vec<Rule> {
    let mut ipam = Ipam::default();
    ipam.set_ranges(facts.pod_cidr_v4, facts.pod_cidr_v6);
    let to = match dns::machine_has_others(facts) {
        true => Rule::new().oif(OWN_DEVICES),
        false => Rule::new(),
    };
    let rule = |router: IpAddr| {
        let ip = Ip::of(router);
        // Type and code of "port unreachable", and the offset of the refused datagram's port after the ICMP and IP headers.
        let (kind, code, offset) = match ip {
            Ip::V4 => (3, 3, 30),
            Ip::V6 => (1, 4, 50),
        };
        let unreachable = to
            .clone()
            .address(Source, router)
            .icmp(ip, &[kind])
            .transport_bytes(1, [code]);
        unreachable
            .transport_bytes(offset, dns_port.to_be_bytes())
            .drop()
    };
    ipam.routers().into_iter().map(rule).collect()
}

fn members_of(mesh: &[IpNetwork]) -> [Set; 2] {
    Ip::BOTH.map(|ip| Set::networks(MESH, ip, mesh.iter().copied()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::test_support::{
        add_set_of_newer_nft, assert_ruleset, in_own_namespace, nft, ruleset,
    };

    fn facts(pods: &str) -> NodeFacts {
        NodeFacts {
            cluster_id: 1,
            max_connected_clusters: 255,
            pod_cidr_v4: pods.parse().ok(),
            pod_cidr_v6: "fd0c:1::/64".parse().ok(),
            cluster_pod_cidrs: Vec::new(),
            service_cidrs: ["10.96.0.0/12", "fd60::/112"]
                .map(|text| text.parse().unwrap())
                .into(),
        }
    }

    fn all_rules() -> Parts {
        let routed = ["10.0.0.0/8".parse().unwrap()];
        let underlay = ["eth0", "eth1"].map(str::to_owned);
        let (facts, ports) = (facts("10.1.0.0/24"), 40_000..=50_000);
        Parts {
            rules: Some(rules(
                &facts,
                Some(&routed),
                &underlay,
                Some(53),
                Some(&ports),
            )),
            members: Arc::default(),
        }
    }

    #[test]
    fn the_table_of_an_earlier_release_gets_new_rules_and_keeps_its_members() {
        let table = |postrouting: &str, more: &str| {
            let own = match dns::machine_has_others(&facts("10.1.0.0/24")) {
                true => r#"oifname "cm_*""#,
                false => "",
            };
            format!(
                r#"table inet clustermesh {{
                set mesh_ip {{ type ipv4_addr; flags interval; auto-merge; elements = {{ 10.9.0.0/16 }}; }}
                set mesh_ip6 {{ type ipv6_addr; flags interval; auto-merge; elements = {{ fd0c:9::/64 }}; }}
                chain chosen {{
                    tcp sport 1024-65535 masquerade to :40000-50000 fully-random
                    udp sport 1024-65535 masquerade to :40000-50000 fully-random
                    masquerade fully-random
                }}
                chain pieces {{
                    type filter hook prerouting priority -450
                    iifname "cm_host" meta mark & 0x1000 == 0 fib daddr oifname "cm_host" notrack
                }}
                chain postrouting {{
                    type nat hook postrouting priority 110
                    {postrouting}
                }}
                chain resolver {{
                    type filter hook output priority filter
                    {own} ip saddr 10.1.0.1 icmp type destination-unreachable icmp code 3 @th,240,16 53 drop
                    {own} ip6 saddr fd0c:1::1 icmpv6 type destination-unreachable icmpv6 code 4 @th,400,16 53 drop
                }}
                {more}
                }}"#
            )
        };
        in_own_namespace(async {
            nft(&table("ip saddr @mesh_ip goto chosen", ""));
            keep(all_rules(), &mut Parts::default()).await.unwrap();
            assert_ruleset(&table(
                r#"iifname "cm_*" ct status dnat goto chosen
                iifname { "eth0", "eth1" } oifname "cm_host" ct status dnat ip saddr @mesh_ip goto chosen
                iifname { "eth0", "eth1" } oifname "cm_host" ct status dnat ip6 saddr @mesh_ip6 goto chosen
                ip saddr 10.1.0.0/24 ct original ip daddr 10.96.0.0/12 goto chosen
                ip saddr 10.1.0.0/24 ip daddr 10.0.0.0/8 return
                ip saddr 10.1.0.0/24 oifname != "cm_*" oifname != "lo" goto chosen
                ip6 saddr fd0c:1::/64 ct original ip6 daddr fd60::/112 goto chosen
                ip6 saddr fd0c:1::/64 oifname != "cm_*" oifname != "lo" goto chosen"#,
                r#"chain translated {
                    ct direction original ct original ip daddr 10.1.0.0/24 accept
                    ct direction reply ct reply ip daddr 10.1.0.0/24 accept
                    ct direction original ct original ip6 daddr fd0c:1::/64 accept
                    ct direction reply ct reply ip6 daddr fd0c:1::/64 accept
                    meta mark set meta mark | 0x1000000
                }
                chain bridged {
                    type filter hook prerouting priority -90
                    meta iifkind "bridge" iifname { "eth0", "eth1" } ct status snat,dnat goto translated
                }"#,
            ));
        });
    }

    #[test]
    fn a_set_of_a_newer_nft_does_not_keep_the_table_away() {
        in_own_namespace(async {
            add_set_of_newer_nft();
            keep(all_rules(), &mut Parts::default()).await.unwrap();
            assert!(netlink::has_table(TABLE).unwrap());
        });
    }

    #[test]
    fn the_table_is_put_back_when_somebody_takes_it_away_and_goes_in_the_end() {
        in_own_namespace(async {
            let has_table = || netlink::has_table(TABLE).unwrap();
            let mut written = Parts::default();
            assert!(!has_table());
            for _ in 0..2 {
                let wanted = Parts {
                    rules: Some(rules(
                        &facts("10.1.0.0/24"),
                        Some(&[]),
                        &["eth0".to_owned()],
                        None,
                        None,
                    )),
                    members: members_of(&["10.9.0.0/16".parse().unwrap()]).into(),
                };
                keep(wanted, &mut written).await.unwrap();
                assert!(ruleset().contains("10.9.0.0/16"));
                assert!(has_table());
                nft("flush ruleset");
                assert!(!has_table());
            }
            // Other ranges replace the previous ones. Addresses that a restarted agent does not know yet stay.
            let routed = ["10.0.0.0/8", "::/0"].map(|text| text.parse().unwrap());
            let mesh = ["10.3.0.0/16", "10.3.1.0/24", "192.0.2.1/32", "fd00::1/128"];
            let mesh = mesh.map(|text| text.parse().unwrap());
            let ports = 40_000..=50_000;
            for (pods, routed, members, ports, translations) in [
                (
                    "10.1.0.0/24",
                    Some(&routed[..]),
                    members_of(&mesh).to_vec(),
                    None,
                    7,
                ),
                ("10.2.0.0/24", None, Vec::new(), None, 5),
                ("10.2.0.0/24", None, Vec::new(), Some(&ports), 3),
            ] {
                let wanted = Parts {
                    rules: Some(rules(
                        &facts(pods),
                        routed,
                        &["eth0", "eth1"].map(str::to_owned),
                        Some(53),
                        ports,
                    )),
                    members: members.into(),
                };
                written = Parts::default();
                keep(wanted, &mut written).await.unwrap();
                let text = ruleset();
                assert_eq!(text.matches("masquerade").count(), translations, "{text}");
                for present in [pods, "10.3.0.0/16", "fd00::1"] {
                    assert!(text.contains(present), "{text}");
                }
                let chosen = text.matches("masquerade to :40000-50000 fully-random");
                assert_eq!(chosen.count(), ports.map_or(0, |_| 2), "{text}");
                let kept = routed.map_or(0, <[_]>::len);
                assert_eq!(text.matches("return").count(), kept, "{text}");
            }
            for _ in 0..2 {
                netlink::delete_table(TABLE).await.unwrap();
                assert!(!has_table());
            }
        });
    }
}
