//! Policies for nodes themselves (`nodeSelector`), as an nftables table. They judge what comes to the host and what it sends. The
//! kernel's programs see only the mesh's part of that.

mod guests;
mod masqueraded;
mod peer_hosts;
mod sets;
mod snat_clients;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::iter::repeat;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use clustermesh_api::manifest::{
    CiliumEntity, CiliumRule, CiliumSide, LabelSelector, PolicyPort, PolicyProtocol, PolicyType,
    PortNumberOrName,
};
use clustermesh_ebpf_abi::{
    DNAT_ONLY_MARK_BIT, DNS_UPSTREAM_MARK, EXEMPT_FLOW_MARK_BIT, GUEST_FLOW_MARK_BIT, MARK_MASK,
};
use clustermesh_nftables::End::{Destination, Source};
use clustermesh_nftables::Protocol::{Sctp, Tcp, Udp};
use clustermesh_nftables::{
    Chain, Direction, Hook, Ip, Protocol, Rule, Table, TableId, ct, priority,
};
use ipnetwork::IpNetwork;

use super::names::API_SERVER_NAME;
use super::{DIRECTIONS, PolicyName, PolicyNode, PolicyRecords, PolicyRef, reaches};
pub use sets::HostSets;
use sets::{HEALTH, MESH, NODES, OWN, PEERS};

/// A node, and everything that passes whatever policies say.
#[derive(Clone, Copy, Debug)]
pub struct Host<'a> {
    /// Its table.
    pub table: TableId,
    /// Its cluster.
    pub cluster: &'a str,
    /// Its name.
    pub node: &'a str,
    /// Names of the devices by which its pods speak to it, with a final `*`.
    pub pod_devices: &'a str,
    /// Its own pods.
    pub pods: &'a [IpNetwork],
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
    /// It passes unless a deny rule names it.
    pub own_traffic: &'a OwnTraffic,
    /// The ranges of NAT64, if it translates.
    pub translated: &'a [IpNetwork],
    /// Whether policies can judge all its traffic. Behind another CNI plugin, they only admit VMs and other clusters.
    pub is_firewall: bool,
    /// Whether it is closed to VMs and other clusters.
    pub is_guarded: bool,
    /// The effect of a denial.
    pub mode: HostMode,
}

/// Matches for the traffic that other features need, by the records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnTraffic {
    /// To the host.
    pub coming: Vec<Rule>,
    /// From the host.
    pub going: Vec<Rule>,
    /// Whether the [`HostSets`] must have the health addresses of other nodes.
    pub needs_health: bool,
    /// The ports at which the host is a backend of NodePorts or external addresses.
    pub served: Vec<(Protocol, Vec<u16>)>,
    /// The IP protocols and ports of its gateways, and those at which it is a backend of Services that other clusters can call.
    pub shared_ports: BTreeSet<(u8, u16)>,
    /// Those at which it is a backend of the cluster's other Services.
    pub local_ports: BTreeSet<(u8, u16)>,
}

impl OwnTraffic {
    /// Adds the clients of other nodes' NodePorts, whose backend is at these ports. SNAT gives them the health address of their node.
    pub(crate) fn add_node_ports(&mut self, pod_devices: &str, protocol: Protocol, ports: &[u16]) {
        let from_nodes = Ip::BOTH.map(|ip| Rule::new().iif(pod_devices).in_set(Source, ip, HEALTH));
        self.coming
            .extend(from_nodes.map(|of| of.ports(&[protocol], Destination, ports)));
        self.needs_health = true;
        self.served.push((protocol, ports.to_vec()));
    }

    /// Adds the nodes as clients of flows, so that a policy's drops can be read. They need a certificate.
    pub fn add_flows(&mut self, port: u16) {
        let from_nodes = Ip::BOTH.map(|ip| Rule::new().in_set(Source, ip, NODES));
        self.coming
            .extend(from_nodes.map(|of| of.ports(&[Tcp], Destination, &[port])));
    }

    /// Adds the questions of VMs for the servers. They come from the cluster's pod CIDRs, to the node's addresses in its `pods`.
    pub fn add_referrals(&mut self, pods: &[IpNetwork]) {
        for block in pods {
            let ip = if block.is_ipv4() { Ip::V4 } else { Ip::V6 };
            let asked = Rule::new()
                .in_set(Source, ip, OWN)
                .address(Destination, *block);
            self.coming.push(asked.ports(
                &[Tcp],
                Destination,
                &[clustermesh_ebpf_abi::REFERRAL_PORT],
            ));
        }
    }

    /// Adds the datagrams in which a node sends relayed bulk traffic to its servers.
    pub fn add_relays(&mut self, server_ports: &[u16]) {
        self.going
            .push(Rule::new().ports(&[Udp], Destination, server_ports));
    }
}

/// The netfilter log group of denied packets. The prefix is the name of the table, and [`HOST_LOG_AUDITED`] if they pass.
pub const HOST_LOG_GROUP: u16 = 25_453;
/// It also ends the names of the chains for audit mode.
pub const HOST_LOG_AUDITED: &str = "_audited";
const LOGGED_PER_SECOND_MAX: u32 = 200;

/// The fate of a packet that host policies deny.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostMode {
    /// It is dropped.
    Drop,
    /// It is logged and dropped.
    LogAndDrop,
    /// It is logged. Such chains run behind the enforcing ones, and can share their table.
    Audit,
}

impl HostMode {
    fn named(self, name: &str) -> String {
        [
            name,
            if self == Self::Audit {
                HOST_LOG_AUDITED
            } else {
                ""
            },
        ]
        .concat()
    }

    fn base_chain(self, name: &str, hook: Hook) -> Chain {
        Chain::filter(
            &self.named(name),
            hook,
            priority::FILTER + i32::from(self == Self::Audit),
        )
    }

    fn log_chain(self, table: TableId) -> Option<Chain> {
        let log = Rule::new().log(
            LOGGED_PER_SECOND_MAX,
            &self.named(table.name()),
            HOST_LOG_GROUP,
        );
        (self != Self::Drop).then(|| Chain::regular(&self.named("denied")).with([log]))
    }

    fn deny(self, packets: Rule, drop: fn(Rule) -> Rule) -> Vec<Rule> {
        let log = packets.clone().jump(&self.named("denied"));
        match self {
            Self::Drop => vec![drop(packets)],
            Self::LogAndDrop => vec![log, drop(packets)],
            Self::Audit => vec![log, packets.accept()],
        }
    }
}

/// ICMP types of echo requests.
const PINGS: [(Ip, u8); 2] = [(Ip::V4, 8), (Ip::V6, 128)];
/// TCP port at which nodes try whether one lives that answers no echo requests.
pub(super) const KNOCK_PORT: u16 = 9;
/// Types of ICMPv6 messages without which IPv6 does not work: MLD (130 to 132, 143) and neighbour discovery (133 to 136).
pub(super) const NEIGHBOURS: [u8; 8] = [130, 131, 132, 133, 134, 135, 136, 143];
/// Link-local multicast groups: IGMP, and programs that share an address (VRRP).
const OWN_NETWORK: [(IpAddr, u8); 2] = [
    (IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 24),
    (IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0)), 16),
];

impl PolicyRecords {
    /// Returns the table for a node, without its [`HostSets`]; `None` if no policy is for it, and it is not guarded.
    #[must_use]
    pub fn host_rules(&self, host: &Host<'_>) -> Option<Table> {
        let mut chains = self.chains_for_requests(host, false);
        if host.mode != HostMode::Audit {
            // The flows would show a logged reply as a request of the other side.
            let silent = self.chains_for_requests(
                &Host {
                    mode: HostMode::Drop,
                    ..*host
                },
                true,
            );
            chains.extend(Chain::for_replies(&silent, |chain| match chain {
                guests::CHAIN => Rule::new().ct_mark(GUEST_FLOW_MARK_BIT, GUEST_FLOW_MARK_BIT),
                _ => Rule::new().ct_mark(EXEMPT_FLOW_MARK_BIT, 0),
            }));
        }
        (!chains.is_empty()).then(|| Table {
            id: host.table,
            sets: Vec::new(),
            chains: chains
                .into_iter()
                .chain(host.mode.log_chain(host.table))
                .collect(),
        })
    }

    /// With `are_for_replies`, the chains are the pattern of those for replies.
    fn chains_for_requests(&self, host: &Host<'_>, are_for_replies: bool) -> Vec<Chain> {
        let rules = self.rules_for_node(host.cluster, host.node);
        let mut chains = self.chains_for_guests(host, &rules);
        let is_firewall = host.is_firewall && rules.iter().any(|rule| restricts(rule));
        for direction in DIRECTIONS {
            if !is_firewall || !rules.iter().any(|rule| rule.is_for(direction)) {
                continue;
            }
            let (name, hook, always, own) = match direction {
                PolicyType::Ingress => (
                    "coming",
                    Hook::Input,
                    always_let_in(host),
                    &host.own_traffic.coming,
                ),
                PolicyType::Egress => (
                    "going",
                    Hook::Output,
                    self.always_let_out(host),
                    &host.own_traffic.going,
                ),
            };
            let mut own = own.clone();
            if are_for_replies {
                // A stream that is older than the table gets its mark only by its next ACK. A denied one stalls without its ACKs.
                let stream = Rule::new().ip_protocols([Tcp as u8]);
                own.push(match direction {
                    PolicyType::Ingress => stream.iif(host.pod_devices),
                    PolicyType::Egress => stream.oif(host.pod_devices),
                });
            }
            let mut chain = host.mode.base_chain(name, hook);
            if direction == PolicyType::Ingress {
                // Clients of a Service whose backend is this host.
                let clients = Rule::new()
                    .iif(host.pod_devices)
                    .mark(DNAT_ONLY_MARK_BIT, &[DNAT_ONLY_MARK_BIT]);
                own.push(clients);
                let denials = snat_clients::denials(host, &rules);
                if !denials.is_empty() {
                    chain = chain.with(answers().map(Rule::accept)).with(denials);
                }
            } else if let denials = self.denials_of_peer_hosts(host, &rules)
                && !denials.is_empty()
            {
                // The agent's probes decide for the node's pods too, and gateways have policies of their own.
                let exempt = answers().into_iter().chain(own.iter().cloned());
                chain = chain.with(exempt.map(accept)).with(denials);
            }
            chain = chain.with(always.into_iter().map(accept));
            chain = chain.with(without_translated(host, direction));
            if direction == PolicyType::Ingress
                && let Some((jumps, target)) = self.chain_for_peers(host, &rules)
            {
                chain = chain.with(jumps);
                chains.push(target);
            }
            let others = |side: &CiliumSide<'_>| self.others(host, side);
            chains.push(chain.with(verdicts(&rules, direction, others, own, accept, host.mode)));
        }
        chains
    }

    /// Rules of all policies for a node itself.
    fn rules_for_node(&self, cluster: &str, name: &str) -> Vec<&CiliumRule> {
        self.selecting_node(cluster, name)
            .map(|(_, rule)| rule)
            .collect()
    }

    fn selecting_node(
        &self,
        cluster: &str,
        name: &str,
    ) -> impl Iterator<Item = (&PolicyName, &CiliumRule)> {
        let node = self.nodes.get(cluster, name);
        let is_for =
            move |nodes: &LabelSelector| node.is_some_and(|node| node.is_subject_to(nodes));
        let policies = self.cilium.iter();
        let rules = policies.flat_map(|(name, rules)| repeat(name).zip(rules.iter()));
        rules.filter(move |(_, rule)| rule.node_selector.as_ref().is_some_and(is_for))
    }

    /// Whether policies decide what comes to a node itself, or what it sends.
    #[must_use]
    pub fn has_host_policy(&self, cluster: &str, name: &str, direction: PolicyType) -> bool {
        let rules = self.rules_for_node(cluster, name);
        rules.iter().any(|rule| rule.is_for(direction))
    }

    /// Identities of the pods that policies for a node itself name by labels.
    #[must_use]
    pub fn pods_named_for_node(&self, cluster: &str, name: &str) -> HashSet<u32> {
        self.pods_named_by(self.rules_for_node(cluster, name))
    }

    fn pods_named_by(&self, rules: Vec<&CiliumRule>) -> HashSet<u32> {
        let sides = rules.into_iter().flat_map(CiliumRule::sides);
        sides.flat_map(|side| self.identities_of(&side)).collect()
    }

    fn identities_of(&self, side: &CiliumSide<'_>) -> HashSet<u32> {
        let selectors = side.endpoints.unwrap_or_default();
        if selectors.is_empty() {
            return HashSet::new();
        }
        let meant = self.subjects.iter().filter(|(_, subject)| {
            let mut selectors = selectors.iter();
            let local = self.confinement(side.is_deny);
            selectors.any(|selector| {
                reaches(local, Some(selector), subject.cluster()) && subject.has_labels_of(selector)
            })
        });
        meant.map(|(identity, _)| *identity).collect()
    }

    /// Returns the policies for a node itself.
    #[must_use]
    pub fn for_node(&self, cluster: &str, name: &str) -> Vec<PolicyRef> {
        let names: BTreeSet<_> = self.selecting_node(cluster, name).map(|of| of.0).collect();
        names.into_iter().map(PolicyRef::of_cilium).collect()
    }

    /// Returns those of them that deny anything.
    #[must_use]
    pub fn restricting_node(&self, cluster: &str, name: &str) -> Vec<PolicyRef> {
        let restricting = self
            .selecting_node(cluster, name)
            .filter(|(_, rule)| restricts(rule));
        let names: BTreeSet<_> = restricting.map(|of| of.0).collect();
        names.into_iter().map(PolicyRef::of_cilium).collect()
    }

    /// Whether a node denies ingress by default, and no rule opens that port to any external address.
    #[must_use]
    pub fn closes_port(
        &self,
        cluster: &str,
        node: &str,
        protocol: PolicyProtocol,
        port: u16,
    ) -> bool {
        let opens = |side: CiliumSide<'_>| {
            let mut entities = side.entities.unwrap_or_default().iter();
            let is_external = !side.names_peers()
                || side.cidr.is_some()
                || side.cidr_set.is_some()
                || entities.any(|of| matches!(of, CiliumEntity::All | CiliumEntity::World));
            side.direction == PolicyType::Ingress
                && !side.is_deny
                && is_external
                && has_port(&side, protocol, port)
        };
        let rules = || self.selecting_node(cluster, node).map(|(_, rule)| rule);
        rules().any(|rule| rule.is_default_deny(PolicyType::Ingress))
            && !rules().flat_map(CiliumRule::sides).any(opens)
    }

    /// Matches for the senders, or for outgoing traffic the receivers.
    fn others(&self, host: &Host<'_>, side: &CiliumSide<'_>) -> Vec<Rule> {
        let entities = side.entities.unwrap_or_default();
        if !side.names_peers() || entities.contains(&CiliumEntity::All) {
            return vec![Rule::new()];
        }
        let end = match side.direction {
            PolicyType::Ingress => Source,
            PolicyType::Egress => Destination,
        };
        let meant = self.identities_of(side);
        // A VM is a workload, although it sends from a host's addresses. Denials of nodes still include it.
        let machines = |which: &dyn Fn(&PolicyNode, u32) -> bool| -> Vec<IpNetwork> {
            let nodes = self.nodes.special_or(false);
            let nodes = nodes.filter(|node| node.workload().is_some_and(|of| which(node, of)));
            nodes.flat_map(PolicyNode::prefixes).collect()
        };
        let no_nodes = machines(&|_, _| !side.is_deny);
        let foreign = machines(&|node, _| !side.is_deny && node.name_in(host.cluster).is_none());
        let selected = machines(&|_, identity| meant.contains(&identity));
        let external = |of: Rule, ip: Ip| {
            MESH.into_iter()
                .fold(of, |of, set| of.not_in_set(end, ip, set))
        };
        let mut others = Vec::new();
        for ip in Ip::BOTH {
            let among = |set| Rule::new().in_set(end, ip, set);
            let nodes_but =
                |all: &[IpNetwork]| among(NODES).address_not_in(end, ip, all.iter().copied());
            for entity in entities {
                match entity {
                    CiliumEntity::World => others.push(external(Rule::new(), ip)),
                    CiliumEntity::RemoteNode => others.push(nodes_but(&no_nodes)),
                    CiliumEntity::Cluster if side.is_deny => others.extend(MESH.map(among)),
                    CiliumEntity::Cluster => {
                        let nodes = match self.confinement(side.is_deny) {
                            Some(_) => nodes_but(&foreign).not_in_set(end, ip, PEERS),
                            None => nodes_but(&foreign),
                        };
                        others.extend([nodes, among(OWN)]);
                    }
                    CiliumEntity::ClusterMesh => others.extend(MESH.map(among)),
                    // The node may always send to it.
                    CiliumEntity::KubeApiserver if side.direction == PolicyType::Ingress => {
                        let senders = self.senders_of_api_server(Some(host.cluster), side.is_deny);
                        others.push(Rule::new().address_in(end, ip, senders));
                    }
                    // The host always reaches itself, and health probes always pass.
                    _ => {}
                }
            }
            let pods = host.named_pods.iter();
            let pods = pods.filter_map(|(pod, identity)| meant.contains(identity).then_some(*pod));
            others.push(Rule::new().address_in(end, ip, pods));
            others.push(Rule::new().address_in(end, ip, selected.iter().copied()));
        }
        let blocks = side.blocks().filter_map(|block| block.ranges());
        for (whole, holes) in blocks.chain(self.ranges_of_groups(side)) {
            let ip = Ip::of(whole.ip());
            // A node's report of a further address lifts no denial, and ends no permission for just that address.
            let is_meant = |address: &IpAddr| {
                whole.contains(*address)
                    && !holes.iter().any(|hole| hole.contains(*address))
                    && (side.is_deny || whole == IpNetwork::from(*address))
            };
            let further = self.further_addresses().map(|(address, _)| address);
            others.push(Rule::new().address_in(end, ip, further.filter(is_meant)));
            // Ranges mean the world, as they do for pods.
            let world = external(Rule::new().address(end, whole), ip);
            others.push(world.address_not_in(end, ip, holes));
        }
        let nodes: Vec<&LabelSelector> = side.nodes.into_iter().flatten().collect();
        for (node, _) in self.ranges_of_nodes(&nodes, side.is_deny) {
            others.push(Rule::new().address(end, node));
        }
        others
    }

    /// Matches for everything that the node may send whatever policies say. With less, it could lose its servers, and then no
    /// changed policy would reach it.
    fn always_let_out(&self, host: &Host<'_>) -> Vec<Rule> {
        let rule = Rule::new;
        // After DNAT, this hook still sees the device of the first destination. A moved UDP socket must not escape by that.
        // Some kernels lack `fib`, which could tell the new route.
        let local = || rule().oif("lo");
        let mut all = vec![
            local().not_ct_status(ct::DNAT),
            local().ct_state(ct::INVALID | ct::UNTRACKED),
            // Its replies come by another device.
            local()
                .ct_status(ct::DNAT)
                .ip_protocols([Tcp as u8])
                .set_ct_mark(EXEMPT_FLOW_MARK_BIT, EXEMPT_FLOW_MARK_BIT),
            local().address(Destination, IpAddr::V4(Ipv4Addr::LOCALHOST)),
            local().address(Destination, IpAddr::V6(Ipv6Addr::LOCALHOST)),
        ];
        all.extend(answers());
        all.push(rule().icmp(Ip::V6, &NEIGHBOURS));
        let groups = OWN_NETWORK
            .into_iter()
            .flat_map(|(first, bits)| IpNetwork::new(first, bits));
        all.extend(groups.map(|groups| rule().address(Destination, groups)));
        all.extend([
            // Addresses for the node itself (DHCP), and names, which its pods ask for, too.
            rule().ports(&[Udp], Destination, &[53, 67, 547]),
            rule().ports(&[Tcp], Destination, &[53]),
            rule().mark(MARK_MASK, &[DNS_UPSTREAM_MARK]),
            rule().ports(&[Udp], Destination, host.udp_ports),
            // Behind a NAT, the other node has another port.
            rule().ports(&[Udp], Source, host.udp_ports),
            rule().ports(&[Tcp], Destination, host.server_ports),
        ]);
        let to_pods = |pods: &IpNetwork| rule().oif(host.pod_devices).address(Destination, *pods);
        all.extend(host.pods.iter().map(to_pods));
        for (ip, ping) in PINGS {
            let to = |set| rule().in_set(Destination, ip, set);
            // Nodes ask each other whether they live, at addresses that lie among those of pods.
            for set in MESH {
                all.push(to(set).icmp(ip, &[ping]));
                all.push(to(set).ports(&[Tcp], Destination, &[KNOCK_PORT]));
            }
            all.push(to(NODES));
        }
        // There, people change policies on Kubernetes. Before this chain, kube-proxy replaces the service's address.
        for server in self.names.of(API_SERVER_NAME) {
            all.push(rule().original_destination(server));
        }
        all
    }
}

/// Accepts a request, so that its replies pass too.
pub(super) fn accept(request: Rule) -> Rule {
    match request.reads_mark() {
        true => request
            .set_ct_mark(EXEMPT_FLOW_MARK_BIT, EXEMPT_FLOW_MARK_BIT)
            .accept(),
        false => request.accept(),
    }
}

/// Whether a rule denies anything, by default or by name.
pub(super) fn restricts(rule: &CiliumRule) -> bool {
    DIRECTIONS.into_iter().any(|of| rule.is_default_deny(of))
        || rule.sides().iter().any(|side| side.is_deny)
}

/// Closes a direction to pods behind NAT64, which rules would take for the world. Nodes still probe each other.
fn without_translated(host: &Host<'_>, direction: PolicyType) -> Vec<Rule> {
    let end = match direction {
        PolicyType::Ingress => Source,
        PolicyType::Egress => Destination,
    };
    let mut rules = Vec::new();
    for range in host.translated {
        let translated = || Rule::new().address(end, *range);
        let of_family = PINGS
            .into_iter()
            .filter(|(ip, _)| *ip == Ip::of(range.ip()));
        rules.extend(of_family.map(|(ip, ping)| translated().icmp(ip, &[ping]).accept()));
        rules.extend(host.mode.deny(translated().ct_state(ct::NEW), Rule::drop));
    }
    rules
}

/// The denials of one direction, its permissions, and its default. `others` gives the matches for the peers of a rule.
fn verdicts(
    rules: &[&CiliumRule],
    direction: PolicyType,
    others: impl Fn(&CiliumSide<'_>) -> Vec<Rule>,
    own: Vec<Rule>,
    allow: fn(Rule) -> Rule,
    mode: HostMode,
) -> Vec<Rule> {
    let (mut denied, mut allowed) = (Vec::new(), Vec::from_iter(own.into_iter().map(allow)));
    let sides = rules.iter().flat_map(|rule| rule.sides());
    for side in sides.filter(|side| side.direction == direction) {
        let others = others(&side).into_iter();
        let matches = others.flat_map(|other| with_ports(&other, &side));
        match side.is_deny {
            true => denied.extend(matches.flat_map(|of| mode.deny(of, Rule::drop))),
            false => allowed.extend(matches.map(allow)),
        }
    }
    let is_closed = rules.iter().any(|rule| rule.is_default_deny(direction));
    let default = is_closed.then(|| mode.deny(Rule::new(), |all| all.counter().drop()));
    denied
        .into_iter()
        .chain(allowed)
        .chain(default.into_iter().flatten())
        .collect()
}

/// Answers, which have chains of their own, and errors about known connections. Those that a helper expects, such as FTP's, belong to an allowed one.
pub(super) fn answers() -> [Rule; 3] {
    [
        Rule::new().ct_state(ct::RELATED),
        Rule::new().ct_status(ct::EXPECTED),
        Rule::new()
            .ct_state(ct::ESTABLISHED)
            .ct_direction(Direction::Reply),
    ]
}

/// Matches for everything that may come to the node whatever policies say.
fn always_let_in(host: &Host<'_>) -> Vec<Rule> {
    let rule = Rule::new;
    let mut all = vec![rule().iif("lo")];
    all.extend(answers());
    all.extend([
        // The kernel takes the first packet that it tracks for the beginning. The agent's connection may be older.
        rule()
            .ct_state(ct::ESTABLISHED)
            .ports(&[Tcp], Source, host.server_ports),
        rule().icmp(Ip::V6, &NEIGHBOURS),
        // Addresses for the node itself (DHCP).
        rule().ports(&[Udp], Destination, &[68, 546]),
        rule().ports(&[Udp], Destination, host.udp_ports),
        rule().ports(&[Tcp], Destination, host.relay_port.as_slice()),
    ]);
    let from_pods = |pods: &IpNetwork| rule().iif(host.pod_devices).address(Source, *pods);
    all.extend(host.pods.iter().map(from_pods));
    for (ip, ping) in PINGS {
        let nodes = || rule().in_set(Source, ip, NODES);
        all.extend([
            // Nodes ask each other whether they live.
            nodes().icmp(ip, &[ping]),
            nodes().ports(&[Tcp], Destination, host.tcp_ports),
            // A node whose agent restarts lets its pods ask here.
            nodes().ports(&[Udp], Destination, &[host.dns_port]),
            nodes().ports(&[Tcp], Destination, &[host.dns_port]),
        ]);
    }
    all
}

/// Whether a policy's rule applies to this port.
fn has_port(side: &CiliumSide<'_>, protocol: PolicyProtocol, port: u16) -> bool {
    let names_port = |of: &PolicyPort| {
        of.protocol == protocol
            && match of.port {
                Some(PortNumberOrName::Number(first)) => {
                    (first..=of.end_port.map_or(first, i64::from)).contains(&i64::from(port))
                }
                _ => of.port.is_none(),
            }
    };
    let ports = side.enforced_ports().filter(|_| side.icmps.is_none());
    ports.is_some_and(|all| all.is_empty() || all.iter().any(names_port))
}

/// Narrows a match to each port or ICMP type of a policy's rule. Empty if the rule allows nothing.
fn with_ports(other: &Rule, side: &CiliumSide<'_>) -> Vec<Rule> {
    if let Some(types) = side.icmp_types() {
        let with_type = |(protocol, kind): (u8, u8)| match protocol {
            58 => other.clone().icmp(Ip::V6, &[kind]),
            _ => other.clone().icmp(Ip::V4, &[kind]),
        };
        return types.into_iter().map(with_type).collect();
    }
    let ports = side.enforced_ports();
    if ports.as_ref().is_some_and(Vec::is_empty) {
        return vec![other.clone()];
    }
    let ports = ports.iter().flatten();
    let mut matches: Vec<Rule> = ports.filter_map(|port| with_port(other, port)).collect();
    let protocols = side.portless_protocols();
    if !protocols.is_empty() {
        matches.push(other.clone().ip_protocols(protocols));
    }
    matches
}

/// Manifests with names of ports, or with numbers out of range, are refused.
fn with_port(other: &Rule, port: &PolicyPort) -> Option<Rule> {
    let protocol = match port.protocol {
        PolicyProtocol::Tcp => Tcp,
        PolicyProtocol::Udp => Udp,
        PolicyProtocol::Sctp => Sctp,
    };
    let first = match port.port {
        None => return Some(other.clone().ip_protocols([protocol as u8])),
        Some(PortNumberOrName::Number(first)) => first,
        Some(PortNumberOrName::Name(_)) => return None,
    };
    let last = port.end_port.map_or(first, i64::from);
    let ports = u16::try_from(first).ok()?..=u16::try_from(last).ok()?;
    Some(other.clone().port_range(&[protocol], Destination, ports))
}
