//! Translates pods' addresses into the node's where only that is known, with a netfilter table of its own.
//!
//! Within the mesh the kernel programs forward packets, and the host's stack does not see them. Two kinds of packets
//! pass this table:
//!
//! * Packets to outside networks, unless these have routes to pods.
//! * Packets whose destination the host has translated, as kube-proxy does. The answer must come back through this
//!   host. Otherwise the pod would get it from an address that it never contacted.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clustermesh_ebpf::abi::{EGRESS_MARK_BIT, OUTWARDS_PORT_END};
use clustermesh_node_core::balance::{SOURCE_PORTS, UNPRIVILEGED_FIRST, source_ports};
use clustermesh_node_core::ipam::Ipam;
use clustermesh_process::Drain;
use ipnetwork::IpNetwork;
use tracing::{info, warn};

use crate::context::Node;
use crate::dns;
use crate::host::HOST_DEVICE;
use crate::netlink;
use crate::records::Reconciler;
use crate::state_files::NodeFacts;
use crate::ticks;

/// Name of the table, of family `inet`.
const TABLE: &str = "clustermesh";
/// After the rules of other programs, such as kube-proxy's (100). Packets that they translate are not translated again.
const PRIORITY: i32 = 110;
/// Before connection tracking puts fragments together (-400).
const BEFORE_TRACKING: i32 = -450;
/// Sets of the mesh's addresses by family, `mesh_ip` and `mesh_ip6`, with the type of their elements.
const SETS: [(&str, &str); 2] = [("ip", "ipv4_addr"), ("ip6", "ipv6_addr")];
/// Pause after each update of the sets, as a multiple of the time that it took, because many nodes may appear one after
/// the other.
const MEMBERS_PAUSE: u32 = 50;
const MEMBERS_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Interval of checks that the table still exists. Firewalls that reload their rules may remove it.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// At random: two connections that are translated at once must not choose the same port.
const MASQUERADE: &str = "masquerade fully-random\n";

/// The table, as input of `nft`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Table {
    /// The rules, without the elements of the sets.
    rules: String,
    /// Addresses of other nodes and their pods. Empty until these have been listed, so that the sets of an earlier run
    /// stay.
    members: Arc<str>,
}

/// Keeps the table in step with the node's pod CIDRs and the records of other nodes.
pub async fn run(node: Node, drain: Drain) {
    let Node {
        config,
        signals,
        reconciler,
        metrics,
        ..
    } = node;
    let mut facts = signals.facts.subscribe();
    let underlay = signals.underlay.subscribe();
    let mut changes = reconciler.node_changes.subscribe();
    changes.mark_changed();
    let mut members = Arc::default();
    let mut members_after = Instant::now();
    let mut looks = ticks::every(LOOK_EVERY);
    let mut written = Table::default();
    let mut last_fault = String::new();
    let routed = config
        .translates_pods()
        .then_some(&*config.masquerade_except);
    let dns_port = config.dns.enabled.then_some(config.dns.port);
    let mut services = reconciler.service_changes.subscribe();
    services.mark_changed();
    let mut gateway = signals.is_fast_gateway.subscribe();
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
            if let Some(mesh) = other_nodes(&reconciler) {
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
            ports = free_ports(&reconciler, &addresses, least_port).or(ports);
        }
        if *signals.source_ports.borrow() != ports {
            signals.source_ports.send_replace(ports.clone());
        }
        let rules = {
            let facts = facts.borrow_and_update();
            let devices = underlay.borrow().device_names();
            facts
                .as_ref()
                .map(|facts| rules(facts, routed, &devices, dns_port, ports.as_ref()))
        };
        let Some(rules) = rules else { continue };
        let members = Arc::clone(&members);
        let kept = keep(Table { rules, members }, &mut written).await;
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

/// Removes the table, if it is there.
///
/// # Errors
/// The kernel or `nft` refused it.
pub async fn remove() -> anyhow::Result<()> {
    if netlink::has_table(TABLE)? {
        netlink::nft(&format!("delete table inet {TABLE}\n")).await?;
    }
    Ok(())
}

/// Writes the parts that differ from those `written` last, or everything if the table is gone.
async fn keep(wanted: Table, written: &mut Table) -> anyhow::Result<()> {
    if !netlink::has_table(TABLE)? {
        *written = Table::default();
    }
    let mut input = String::new();
    if wanted.rules != written.rules {
        input += &wanted.rules;
    }
    if wanted.members != written.members {
        input += &wanted.members;
    }
    if !input.is_empty() {
        netlink::nft(&input).await?;
        *written = wanted;
    }
    Ok(())
}

/// Puts other rules in the place of those of before, in one step; connections that are translated already stay so.
/// `routed`: what of the world has routes to pods; `None`: all of it. `underlay`: devices by which the mesh comes in.
/// `dns_port`: where this node answers names. `ports`: which ones connections may get; `None`: any.
fn rules(
    facts: &NodeFacts,
    routed: Option<&[IpNetwork]>,
    underlay: &[String],
    dns_port: Option<u16>,
    ports: Option<&RangeInclusive<u16>>,
) -> String {
    let (masquerade, chosen) = match ports {
        Some(ports) => ("goto chosen\n", from_ports(ports)),
        None => (MASQUERADE, String::new()),
    };
    // Packets of the mesh arrive by these devices, also those from pods of other nodes to a port of this one.
    let mut rules = format!("iifname \"cm_*\" ct status dnat {masquerade}");
    let underlay = underlay.join("\", \"");
    let mut sets = String::new();
    for (family, kind) in SETS {
        sets += &format!("set mesh_{family} {{ type {kind}; flags interval; auto-merge; }}\n");
        // Other nodes' packets to a port or service of this one arrive by the network, and pods would answer them
        // without the host. Only the underlay is named here, because nothing has checked packets from other devices.
        // Strict mode checks those on the way to the pod, by their source.
        rules += &format!(
            "iifname {{ \"{underlay}\" }} oifname \"{HOST_DEVICE}\" ct status dnat {family} saddr @mesh_{family} {masquerade}"
        );
    }
    for pods in [facts.pod_cidr_v4, facts.pod_cidr_v6].into_iter().flatten() {
        let family = if pods.is_ipv4() { "ip" } else { "ip6" };
        let services = facts.service_cidrs.iter();
        for services in services.filter(|services| services.is_ipv4() == pods.is_ipv4()) {
            // With IPVS, the connection's state does not show the translation.
            rules += &format!(
                "{family} saddr {pods} ct original {family} daddr {services} {masquerade}"
            );
        }
        if let Some(routed) = routed {
            for routed in routed.iter().filter(|to| to.is_ipv4() == pods.is_ipv4()) {
                rules += &format!("{family} saddr {pods} {family} daddr {routed} return\n");
            }
            // A machine that is itself a workload uses such an address to talk to itself, and the resolver recognises
            // it by that.
            rules += &format!(
                "{family} saddr {pods} oifname != \"cm_*\" oifname != \"lo\" {masquerade}"
            );
        }
    }
    // Missing chains and sets are created. If one gets another type, it needs another name.
    //
    // Packets that the programs leave to the host on the way to a pod must be cut or refused there one by one.
    // Connection tracking would first put fragments together. It would wait for the short ones, which have already gone
    // straight to the pod. Packets that leave by this node as an egress gateway never lead to a pod. Their mark spares them
    // the search for a route.
    format!(
        "add table inet {TABLE}\nflush table inet {TABLE}\ntable inet {TABLE} {{\n{sets}{chosen}\
         chain pieces {{\ntype filter hook prerouting priority {BEFORE_TRACKING};\n\
         iifname \"{HOST_DEVICE}\" meta mark & {EGRESS_MARK_BIT:#x} == 0 fib daddr oifname \"{HOST_DEVICE}\" notrack\n}}\n\
         chain postrouting {{\ntype nat hook postrouting priority {PRIORITY};\n{rules}}}\n\
         chain resolver {{\ntype filter hook output priority filter;\n{}}}\n}}\n",
        dns_port
            .map(|port| silence(facts, port))
            .unwrap_or_default()
    )
}

/// The chain that gives connections one of `ports`. The kernel leaves privileged ones below the limit, which some servers ask for.
fn from_ports(ports: &RangeInclusive<u16>) -> String {
    let (first, last) = (ports.start(), ports.end());
    let rule = |protocol: &str| {
        format!(
            "{protocol} sport {UNPRIVILEGED_FIRST}-{} masquerade to :{first}-{last} fully-random\n",
            u16::MAX
        )
    };
    let (tcp, udp) = (rule("tcp"), rule("udp"));
    format!("chain chosen {{\n{tcp}{udp}{MASQUERADE}}}\n")
}

/// While the agent restarts, nobody listens for DNS. The kernel would say so, and resolvers in programs would give up at
/// once. Without that word they ask again. Programs of this machine that know another resolver hear it, and ask that one.
fn silence(facts: &NodeFacts, dns_port: u16) -> String {
    let mut ipam = Ipam::default();
    ipam.set_ranges(facts.pod_cidr_v4, facts.pod_cidr_v6);
    let to = match dns::machine_has_others(facts) {
        true => "oifname \"cm_*\" ",
        false => "",
    };
    let rule = |router: IpAddr| {
        // Offset of the refused datagram's port in bits, after the headers of ICMP and IP.
        let (family, icmp, code, place) = if router.is_ipv4() {
            ("ip", "icmp", 3, 240)
        } else {
            ("ip6", "icmpv6", 4, 400)
        };
        format!(
            "{to}{family} saddr {router} {icmp} type destination-unreachable {icmp} code {code} @th,{place},16 {dns_port} drop\n"
        )
    };
    ipam.routers().into_iter().map(rule).collect()
}

/// Formats the replacement of the sets' elements, in one step.
fn members_of(mesh: &[IpNetwork]) -> String {
    let mut input = String::new();
    for (family, _) in SETS {
        let of_family = |prefix: &&IpNetwork| prefix.is_ipv4() == (family == "ip");
        let members: Vec<String> = mesh
            .iter()
            .filter(of_family)
            .map(ToString::to_string)
            .collect();
        input += &format!("flush set inet {TABLE} mesh_{family}\n");
        if !members.is_empty() {
            let members = members.join(", ");
            input += &format!("add element inet {TABLE} mesh_{family} {{ {members} }}\n");
        }
    }
    input
}

#[cfg(test)]
mod tests {
    use tokio::process::Command;

    use super::*;
    use crate::netlink::test_support::in_own_namespace;

    #[test]
    fn the_table_is_put_back_when_somebody_takes_it_away_and_goes_in_the_end() {
        in_own_namespace(async {
            let has_table = || netlink::has_table(TABLE).unwrap();
            let facts = |pods: &str| NodeFacts {
                cluster_id: 1,
                max_connected_clusters: 255,
                pod_cidr_v4: pods.parse().ok(),
                pod_cidr_v6: "fd0c:1::/64".parse().ok(),
                cluster_pod_cidrs: Vec::new(),
                service_cidrs: ["10.96.0.0/12", "fd60::/112"]
                    .map(|text| text.parse().unwrap())
                    .into(),
            };
            let listed = async || {
                let listed = Command::new("nft").args(["list", "ruleset"]).output();
                String::from_utf8(listed.await.unwrap().stdout).unwrap()
            };
            let mut written = Table::default();
            assert!(!has_table());
            for _ in 0..2 {
                let wanted = Table {
                    rules: rules(
                        &facts("10.1.0.0/24"),
                        Some(&[]),
                        &["eth0".to_owned()],
                        None,
                        None,
                    ),
                    members: members_of(&["10.9.0.0/16".parse().unwrap()]).into(),
                };
                keep(wanted, &mut written).await.unwrap();
                assert!(listed().await.contains("10.9.0.0/16"));
                assert!(has_table());
                netlink::nft("flush ruleset\n").await.unwrap();
                assert!(!has_table());
            }
            // Other ranges replace the previous ones. Addresses that a restarted agent does not know yet stay.
            let routed = ["10.0.0.0/8", "::/0"].map(|text| text.parse().unwrap());
            let mesh = ["10.3.0.0/16", "10.3.1.0/24", "192.0.2.1/32", "fd00::1/128"];
            let mesh = mesh.map(|text| text.parse().unwrap());
            let ports = 40_000..=50_000;
            for (pods, routed, members, ports, translations) in [
                ("10.1.0.0/24", Some(&routed[..]), members_of(&mesh), None, 7),
                ("10.2.0.0/24", None, String::new(), None, 5),
                ("10.2.0.0/24", None, String::new(), Some(&ports), 3),
            ] {
                let wanted = Table {
                    rules: rules(
                        &facts(pods),
                        routed,
                        &["eth0", "eth1"].map(str::to_owned),
                        Some(53),
                        ports,
                    ),
                    members: members.into(),
                };
                written = Table::default();
                keep(wanted, &mut written).await.unwrap();
                let text = listed().await;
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
                remove().await.unwrap();
                assert!(!has_table());
            }
        });
    }
}
