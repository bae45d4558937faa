//! Policies for nodes themselves (`nodeSelector`), as input of `nft`. They judge what comes to the host and what it sends. The
//! kernel's programs see only the mesh's part of that.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;

use clustermesh_api::manifest::{
    CiliumEntity, CiliumRule, CiliumSide, LabelSelector, PolicyPort, PolicyProtocol, PolicyType,
    PortNumberOrName,
};
use ipnetwork::IpNetwork;

use super::names::API_SERVER_NAME;
use super::{CiliumRules, DIRECTIONS, PolicyRecords, PolicyRef};
use crate::mesh_prefixes::{MeshPrefix, PrefixKind};

/// A node, and everything that passes whatever policies say.
#[derive(Clone, Copy, Debug)]
pub struct Host<'a> {
    /// Name of the table, of family `inet`.
    pub table: &'a str,
    /// Its cluster.
    pub cluster: &'a str,
    /// Its name.
    pub node: &'a str,
    /// Prefix of the names of the devices by which its pods speak to it.
    pub pod_devices: &'a str,
    /// Its own pods.
    pub pods: &'a [IpNetwork],
    /// Pods and addresses of other nodes.
    pub mesh: &'a BTreeSet<MeshPrefix>,
    /// Identities of the pods that rules name by labels, by address. See [`PolicyRecords::pods_named_for_node`].
    pub named_pods: &'a BTreeMap<IpAddr, u32>,
    /// UDP ports by which nodes exchange pods' packets.
    pub udp_ports: &'a [u16],
    /// TCP ports that nodes need of each other.
    pub tcp_ports: &'a [u16],
    /// TCP port by which it relays for others. These may come from behind a NAT, whose address no record has.
    pub relay_port: Option<u16>,
    /// TCP ports of the cluster's servers, which may run elsewhere. Without them no policy could be taken back.
    pub server_ports: &'a [u16],
    /// Port by which nodes ask each other for names.
    pub dns_port: u16,
}

/// Families as `nft` calls them, with the types of their sets.
const FAMILIES: [(&str, &str); 2] = [("ip", "ipv4_addr"), ("ip6", "ipv6_addr")];
/// Echo requests of both.
const PINGS: [(&str, &str); 2] = [
    ("ip", "icmp type echo-request"),
    ("ip6", "icmpv6 type echo-request"),
];
/// TCP port at which nodes try whether one lives that answers no echo requests.
const KNOCK_PORT: u16 = 9;
/// Answers, and errors about known connections. The side that began a connection is judged with every packet, so that a changed
/// policy counts for open connections, too. Those that a helper expects, such as FTP's, belong to an allowed one.
const ANSWERS: &str = "ct state related accept\nct status expected accept\nct state established ct direction reply accept\n";
/// Messages without which IPv6 does not work.
const NEIGHBOURS: &str = "nd-router-solicit, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert, \
     mld-listener-query, mld-listener-report, mld-listener-done, mld2-listener-report";

/// A part of a rule. `None`: it fits both families.
type Condition = (Option<&'static str>, String);

impl PolicyRecords {
    /// Returns the table for a node; `None` if no policy is for it.
    #[must_use]
    pub fn host_rules(&self, host: &Host<'_>) -> Option<String> {
        let rules = self.rules_for_node(host.cluster, host.node);
        let chains = DIRECTIONS.into_iter().filter_map(|direction| {
            let are_for = rules.iter().any(|rule| rule.is_for(direction));
            are_for.then(|| self.chain(host, &rules, direction))
        });
        let chains: String = chains.collect();
        if chains.is_empty() {
            return None;
        }
        let (table, sets) = (host.table, self.sets(host));
        Some(format!(
            "add table inet {table}\ndelete table inet {table}\ntable inet {table} {{\n{sets}{chains}}}\n"
        ))
    }

    fn chain(&self, host: &Host<'_>, rules: &[&CiliumRule], direction: PolicyType) -> String {
        let (mut denied, mut allowed) = (String::new(), String::new());
        let sides = rules.iter().flat_map(|rule| rule.sides());
        for side in sides.filter(|side| side.direction == direction) {
            let (into, verdict) = match side.is_deny {
                true => (&mut denied, "drop"),
                false => (&mut allowed, "accept"),
            };
            *into += &self.lines(host, &side, verdict);
        }
        let is_closed = rules.iter().any(|rule| rule.is_default_deny(direction));
        let last = if is_closed { "counter drop\n" } else { "" };
        let (name, hook, always) = match direction {
            PolicyType::Ingress => ("coming", "input", always_let_in(host)),
            PolicyType::Egress => ("going", "output", self.always_let_out(host)),
        };
        format!(
            "chain {name} {{\ntype filter hook {hook} priority filter\n{always}{denied}{allowed}{last}}}\n"
        )
    }

    /// Rules of all policies for a node itself.
    fn rules_for_node(&self, cluster: &str, name: &str) -> Vec<&CiliumRule> {
        let node = self.nodes.iter().find(|node| node.is(cluster, name));
        let is_for = |nodes: &LabelSelector| node.is_some_and(|node| node.is_selected(nodes));
        let rules = self.cilium.values().flat_map(|rules| rules.iter());
        rules
            .filter(|rule| rule.node_selector.as_ref().is_some_and(is_for))
            .collect()
    }

    /// Whether policies decide what comes to a node itself, or what it sends.
    #[must_use]
    pub fn judge_node(&self, cluster: &str, name: &str, direction: PolicyType) -> bool {
        let rules = self.rules_for_node(cluster, name);
        rules.iter().any(|rule| rule.is_for(direction))
    }

    /// Identities of the pods that policies for a node itself name by labels.
    #[must_use]
    pub fn pods_named_for_node(&self, cluster: &str, name: &str) -> HashSet<u32> {
        let rules = self.rules_for_node(cluster, name).into_iter();
        let sides = rules.flat_map(CiliumRule::sides);
        let selectors: Vec<&LabelSelector> = sides
            .flat_map(|side| side.endpoints.into_iter().flatten())
            .collect();
        self.identities_of(&selectors)
    }

    fn identities_of(&self, selectors: &[&LabelSelector]) -> HashSet<u32> {
        if selectors.is_empty() {
            return HashSet::new();
        }
        let meant = self.subjects.iter().filter(|(_, subject)| {
            let mut selectors = selectors.iter();
            selectors.any(|selector| subject.has_labels_of(selector))
        });
        meant.map(|(identity, _)| *identity).collect()
    }

    /// Returns the policies for a node itself.
    #[must_use]
    pub fn for_node(&self, cluster: &str, name: &str) -> Vec<PolicyRef> {
        let node = self.nodes.iter().find(|node| node.is(cluster, name));
        let is_for = |nodes: &LabelSelector| node.is_some_and(|node| node.is_selected(nodes));
        let has_rule = |rules: &CiliumRules| {
            let mut selectors = rules.iter().filter_map(|rule| rule.node_selector.as_ref());
            selectors.any(is_for)
        };
        let policies = self.cilium.iter().filter(|(_, rules)| has_rule(rules));
        policies
            .map(|(name, _)| PolicyRef::of_cilium(name))
            .collect()
    }

    /// Addresses of all nodes, of this cluster's pods, and of everybody in the mesh.
    fn sets(&self, host: &Host<'_>) -> String {
        let nodes: BTreeSet<IpNetwork> =
            self.nodes.iter().flat_map(|node| node.prefixes()).collect();
        let mut own: BTreeSet<IpNetwork> = host.pods.iter().copied().collect();
        let mut all: BTreeSet<IpNetwork> = nodes.union(&own).copied().collect();
        for member in host.mesh {
            all.insert(member.prefix);
            if member.kind == PrefixKind::Pods && *member.cluster == *host.cluster {
                own.insert(member.prefix);
            }
        }
        let mut sets = String::new();
        for (family, kind) in FAMILIES {
            for (name, members) in [("nodes", &nodes), ("own", &own), ("mesh", &all)] {
                let of_family = members.iter().filter(|of| family_of(of) == family);
                let listed: Vec<String> = of_family.map(ToString::to_string).collect();
                let elements = match listed.is_empty() {
                    true => String::new(),
                    false => format!("elements = {{ {} }}\n", listed.join(", ")),
                };
                sets += &format!(
                    "set {name}_{family} {{\ntype {kind}\nflags interval\nauto-merge\n{elements}}}\n"
                );
            }
        }
        sets
    }

    /// The lines for one rule: one for each other side and port.
    fn lines(&self, host: &Host<'_>, side: &CiliumSide<'_>, verdict: &str) -> String {
        let Some(ports) = ports(side) else {
            return String::new();
        };
        let mut lines = String::new();
        for (of_other, other) in self.others(host, side) {
            for (of_port, port) in &ports {
                let fits = of_other.is_none() || of_port.is_none() || of_other == *of_port;
                if fits {
                    lines += &format!("{other}{port}{verdict}\n");
                }
            }
        }
        lines
    }

    /// Senders, or for outgoing traffic receivers.
    fn others(&self, host: &Host<'_>, side: &CiliumSide<'_>) -> Vec<Condition> {
        let entities = side.entities.unwrap_or_default();
        if !side.names_peers() || entities.contains(&CiliumEntity::All) {
            return vec![(None, String::new())];
        }
        let address = match side.direction {
            PolicyType::Ingress => "saddr",
            PolicyType::Egress => "daddr",
        };
        let selectors: Vec<&LabelSelector> = side.endpoints.into_iter().flatten().collect();
        let meant = self.identities_of(&selectors);
        let mut others = Vec::new();
        for (family, _) in FAMILIES {
            let mut add = |text: String| others.push((Some(family), text));
            for entity in entities {
                match entity {
                    CiliumEntity::World => add(format!("{family} {address} != @mesh_{family} ")),
                    CiliumEntity::RemoteNode => add(format!("{family} {address} @nodes_{family} ")),
                    CiliumEntity::Cluster => {
                        add(format!("{family} {address} @nodes_{family} "));
                        add(format!("{family} {address} @own_{family} "));
                    }
                    // The host always reaches itself, and manifests with others are refused.
                    _ => {}
                }
            }
            let pods = host.named_pods.iter().filter(|(ip, identity)| {
                family_of(&IpNetwork::from(**ip)) == family && meant.contains(identity)
            });
            let pods: Vec<String> = pods.map(|(ip, _)| ip.to_string()).collect();
            if !pods.is_empty() {
                add(format!("{family} {address} {{ {} }} ", pods.join(", ")));
            }
        }
        let blocks = side.blocks().filter_map(|block| block.ranges());
        for (whole, holes) in blocks.chain(self.ranges_of_groups(side)) {
            let family = family_of(&whole);
            // Ranges mean the world, as they do for pods.
            let mut text =
                format!("{family} {address} {whole} {family} {address} != @mesh_{family} ");
            let holes = holes.iter().filter(|hole| family_of(hole) == family);
            for hole in holes {
                text += &format!("{family} {address} != {hole} ");
            }
            others.push((Some(family), text));
        }
        let nodes: Vec<&LabelSelector> = side.nodes.into_iter().flatten().collect();
        for (node, _) in self.ranges_of_nodes(&nodes, side.is_deny) {
            let family = family_of(&node);
            others.push((Some(family), format!("{family} {address} {} ", node.ip())));
        }
        others
    }

    /// Everything that the node may send whatever policies say. With less, it could lose its servers, and then no changed
    /// policy would reach it.
    fn always_let_out(&self, host: &Host<'_>) -> String {
        let mut lines = format!("oifname \"lo\" accept\n{ANSWERS}");
        lines += &format!("icmpv6 type {{ {NEIGHBOURS} }} accept\n");
        // The own network: IGMP, and programs that share an address (VRRP).
        lines += "ip daddr 224.0.0.0/24 accept\nip6 daddr ff02::/16 accept\n";
        // Addresses for the node itself (DHCP), and names, which its pods ask for, too.
        lines += "udp dport { 53, 67, 547 } accept\ntcp dport 53 accept\n";
        if !host.udp_ports.is_empty() {
            let ports = listed(host.udp_ports);
            // Behind a NAT, the other node has another port.
            lines += &format!("udp dport {{ {ports} }} accept\nudp sport {{ {ports} }} accept\n");
        }
        if !host.server_ports.is_empty() {
            lines += &format!("tcp dport {{ {} }} accept\n", listed(host.server_ports));
        }
        for pods in host.pods {
            let family = family_of(pods);
            let devices = host.pod_devices;
            lines += &format!("oifname \"{devices}*\" {family} daddr {pods} accept\n");
        }
        for (family, ping) in PINGS {
            // Nodes ask each other whether they live, at addresses that lie among those of pods.
            lines += &format!("{family} daddr @mesh_{family} {ping} accept\n");
            lines += &format!("{family} daddr @mesh_{family} tcp dport {KNOCK_PORT} accept\n");
            lines += &format!("{family} daddr @nodes_{family} accept\n");
        }
        // There, people change policies on Kubernetes. Before this chain, kube-proxy replaces the service's address.
        for server in self.names.of(API_SERVER_NAME) {
            let family = family_of(&server.into());
            lines += &format!("ct original {family} daddr {server} accept\n");
        }
        lines
    }
}

const fn family_of(prefix: &IpNetwork) -> &'static str {
    match prefix {
        IpNetwork::V4(_) => "ip",
        IpNetwork::V6(_) => "ip6",
    }
}

fn listed(ports: &[u16]) -> String {
    let ports: Vec<String> = ports.iter().map(ToString::to_string).collect();
    ports.join(", ")
}

/// Everything that may come to the node whatever policies say.
fn always_let_in(host: &Host<'_>) -> String {
    let mut lines = format!("iifname \"lo\" accept\n{ANSWERS}");
    if !host.server_ports.is_empty() {
        // The kernel takes the first packet that it tracks for the beginning. The agent's connection may be older.
        let ports = listed(host.server_ports);
        lines += &format!("ct state established tcp sport {{ {ports} }} accept\n");
    }
    lines += &format!("icmpv6 type {{ {NEIGHBOURS} }} accept\n");
    // Addresses for the node itself (DHCP).
    lines += "udp dport { 68, 546 } accept\n";
    if !host.udp_ports.is_empty() {
        lines += &format!("udp dport {{ {} }} accept\n", listed(host.udp_ports));
    }
    if let Some(port) = host.relay_port {
        lines += &format!("tcp dport {port} accept\n");
    }
    for pods in host.pods {
        let family = family_of(pods);
        let devices = host.pod_devices;
        lines += &format!("iifname \"{devices}*\" {family} saddr {pods} accept\n");
    }
    for (family, ping) in PINGS {
        let nodes = format!("{family} saddr @nodes_{family}");
        // Nodes ask each other whether they live.
        lines += &format!("{nodes} {ping} accept\n");
        if !host.tcp_ports.is_empty() {
            let ports = listed(host.tcp_ports);
            lines += &format!("{nodes} tcp dport {{ {ports} }} accept\n");
        }
        // A node whose agent restarts lets its pods ask here.
        for protocol in ["udp", "tcp"] {
            lines += &format!("{nodes} {protocol} dport {} accept\n", host.dns_port);
        }
    }
    lines
}

/// Ports of a rule, or types of ICMP messages. `None`: the rule allows nothing.
fn ports(side: &CiliumSide<'_>) -> Option<Vec<Condition>> {
    if let Some(types) = side.icmp_types() {
        let condition = |(protocol, kind): (u8, u8)| match protocol {
            58 => (Some("ip6"), format!("icmpv6 type {kind} ")),
            _ => (Some("ip"), format!("icmp type {kind} ")),
        };
        return Some(types.into_iter().map(condition).collect());
    }
    let ports = side.enforced_ports()?;
    if ports.is_empty() {
        return Some(vec![(None, String::new())]);
    }
    Some(ports.iter().filter_map(port).collect())
}

/// Manifests with names of ports are refused.
fn port(port: &PolicyPort) -> Option<Condition> {
    let protocol = match port.protocol {
        PolicyProtocol::Tcp => "tcp",
        PolicyProtocol::Udp => "udp",
        PolicyProtocol::Sctp => "sctp",
    };
    let Some(PortNumberOrName::Number(first)) = port.port else {
        return None;
    };
    let last = port.end_port.map_or(first, i64::from);
    let text = match first == last {
        true => format!("{protocol} dport {first} "),
        false => format!("{protocol} dport {first}-{last} "),
    };
    Some((None, text))
}
