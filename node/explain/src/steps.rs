//! The stages that a packet passes: policies of its sender, the path, policies of its receiver.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::Arc;

use clustermesh_api::manifest::{KIND_NETWORK_POLICY, PolicyType};
use clustermesh_ebpf_abi::{
    DNS_PORT, EGRESS_EXCEPTION, EGRESS_OPEN, EGRESS_OTHERS, EgressValue, IDENTITY_HOST,
    IDENTITY_WORLD, NODE_DIRECT, NODE_ENCRYPTED, NODE_INDEX_LOCAL, NODE_SRV6, NODE_WITHHELD,
    RESERVED_IDENTITY_MAX,
};
use clustermesh_node_core::shared::SharedMap;
use ipnetwork::IpNetwork;

use crate::requests::Proxy;
use crate::view::View;
use crate::world::{Enforcement, World, of_cluster};
use crate::{Kind, Path, Side, Stage, Step, Verdict, Way};
use clustermesh_node_core::egress::{self, EGRESS_ENTRIES_WANTED_MAX, EgressPolicies};
use clustermesh_node_core::kernel::tables;
use clustermesh_node_core::policy::{Attempt, PolicyRecords, PolicyRef, Ports, Sample};
use clustermesh_node_core::records::{PROTOCOL_TCP, PROTOCOL_UDP};

/// IP protocol number of ICMP.
pub const PROTOCOL_ICMP: u8 = 1;
/// IP protocol number of ICMP for IPv6.
const PROTOCOL_ICMPV6: u8 = 58;
/// Types of the messages that ask for an echo.
const PING: u16 = 8;
const PING_V6: u16 = 128;

/// Said of packets that netfilter filters.
const FOR_NODE: &str = "a network policy is for this node itself; `nft list table inet clustermesh_host` \
                        there has its rules";

/// Said of a connection from a VM or another cluster to a node.
const FOR_GUESTS: &str = "no Service has this backend, and a node admits VMs and other clusters only to Services, gateways and the \
                          mesh's own ports; a host policy can allow more";

/// Why a connection under L7 rules does not reach the proxy.
const NO_PROXY: &str = "the node has no working proxy; see `clustermesh status`";
const BESIDE_MESH: &str = "only connections through the mesh reach the machine's proxy";

/// Name of a protocol, as people write it.
pub(super) const fn protocol_name(protocol: u8) -> &'static str {
    match protocol {
        PROTOCOL_TCP => "TCP",
        PROTOCOL_UDP => "UDP",
        PROTOCOL_ICMP | PROTOCOL_ICMPV6 => "ICMP",
        _ => "other protocols",
    }
}

const fn is_icmp(protocol: u8) -> bool {
    matches!(protocol, PROTOCOL_ICMP | PROTOCOL_ICMPV6)
}

impl Step {
    fn new(stage: Stage, at: &Side, verdict: Verdict, text: impl Into<String>) -> Self {
        Self {
            stage,
            cluster: at.cluster.clone(),
            node: at.node.clone(),
            verdict,
            policies: Vec::new(),
            rules: Vec::new(),
            path: None,
            encrypted: false,
            text: text.into(),
        }
    }

    fn by(self, path: Path) -> Self {
        Self {
            path: Some(path),
            ..self
        }
    }
}

impl Way {
    fn new(to: &Side, port: Option<u16>, steps: Vec<Step>) -> Self {
        Self {
            to: to.clone(),
            port,
            verdict: Verdict::of_steps(steps.iter().map(|step| step.verdict)),
            steps,
        }
    }
}

/// The path of a connection that somebody outside the mesh opens.
pub(super) fn from_outside(
    worlds: &[World],
    from: &Side,
    to: &Side,
    port: Option<u16>,
    protocol: u8,
    request: Option<&Sample>,
) -> Way {
    let text = format!(
        "by the network of node {}, if that has a route to the address",
        to.node
    );
    let travel = Step::new(Stage::Travel, to, Verdict::Allowed, text).by(Path::Host);
    let enter = enter(worlds, from, to, port, protocol, request);
    Way::new(to, port.filter(|_| !is_icmp(protocol)), vec![travel, enter])
}

impl View<'_> {
    /// The path of a connection that somebody on this node opens.
    pub(super) fn way(&self, from: &Side, to: &Side, port: Option<u16>) -> Way {
        let (from, to) = (&self.world.own_view(from), &self.world.own_view(to));
        let mut steps = vec![self.leave(from, to, port), self.travel(from, to)];
        if to.kind != Kind::Outside {
            steps.push(enter(
                self.worlds,
                from,
                to,
                port,
                self.protocol,
                self.request,
            ));
        } else if let Some(node) = self.worlds.iter().find_map(|of| of.firewall_at(to.address))
            && !self.is_here(&node)
        {
            steps.push(Step::new(Stage::Enter, &node, Verdict::Unknown, FOR_NODE));
        }
        Way::new(to, port.filter(|_| !is_icmp(self.protocol)), steps)
    }

    fn is_here(&self, side: &Side) -> bool {
        *side.cluster == *self.world.cluster && side.node == self.node && !side.node.is_empty()
    }

    /// Returns the receiver's identity, as the programs of this node see it.
    fn identity_of(&self, to: &Side) -> u32 {
        if self.own.contains(&to.address) {
            return IDENTITY_HOST;
        }
        if self.is_here(to) {
            return to.identity;
        }
        let entry = self.model.wanted().owner_of(to.address);
        entry.map_or(IDENTITY_WORLD, |entry| entry.identity)
    }

    fn leave(&self, from: &Side, to: &Side, port: Option<u16>) -> Step {
        let passes = |text: &str| Step::new(Stage::Leave, from, Verdict::Allowed, text);
        let other = self.identity_of(to);
        // Other nodes and its own pods are always in reach.
        let is_near = to.kind == Kind::Machine || self.is_here(to);
        if !is_near && self.world.judges_machine(from, PolicyType::Egress) {
            return Step::new(Stage::Leave, from, Verdict::Unknown, FOR_NODE);
        }
        if let Some(text) = exemption(from, to, self.protocol) {
            return passes(text);
        }
        if is_beside_mesh(self.worlds, from, to) {
            return passes("network policies do not limit what a machine sends by its own routes");
        }
        let is_router = router(self.worlds, to) == Some(to.address);
        if other == IDENTITY_HOST && is_router && port == Some(DNS_PORT) {
            return passes("a pod may always ask its node's resolver");
        }
        let enforcement = self.world.enforcement(&from.node);
        let policies = PolicyRecords {
            is_enforced_for_node: enforcement.is_for_node,
            is_enforced_to_node: enforcement.is_to_node,
            nodes: self.model.policy_nodes().into(),
            ..self.world.policies.clone()
        };
        let other = match other {
            IDENTITY_WORLD => policies.further_identity(to.address),
            known => known,
        };
        let attempt = attempt(PolicyType::Egress, (from, other), port, self.protocol);
        let proxy = Proxy {
            request: self.request,
            obstacle: enforcement.lacks_proxy.then_some(NO_PROXY),
        };
        let step = evaluated(&policies, from, &attempt, to.address, port, proxy);
        if other == IDENTITY_HOST && !policies.closes_own_node() && step.verdict == Verdict::Allowed
        {
            return passes("a pod may reach its own node unless a rule denies it");
        }
        audited(step, enforcement)
    }

    fn travel(&self, from: &Side, to: &Side) -> Step {
        let step = |verdict, text: String| Step::new(Stage::Travel, from, verdict, text);
        if self.is_here(to) || self.own.contains(&to.address) {
            return step(Verdict::Allowed, "both are on this node".to_owned()).by(Path::SameNode);
        }
        if is_beside_mesh(self.worlds, from, to) {
            let text = "by the machine's own routes".to_owned();
            return step(Verdict::Allowed, text).by(Path::Host);
        }
        let wanted = self.model.wanted();
        let Some(owner) = wanted.owner_of(to.address) else {
            let own_record = self.world.own_node(self.node);
            let mut own_ranges = own_record.iter().flat_map(|record| &record.pod_cidrs);
            let text = if own_ranges.any(|range| range.contains(to.address)) {
                "no pod has the address, and this node refuses"
            } else if self.model.is_unaccepted(to.address) {
                let text = "by the host's own routes, unencrypted: the address is outside its cluster's accepted subnets, so policies take \
                            it for `world`. Call the mesh address, or add the subnet to cluster.accepted_node_cidrs";
                return step(Verdict::Allowed, text.to_owned()).by(Path::Host);
            } else if to.kind == Kind::Outside
                && ["", self.world.cluster()].contains(&to.cluster.as_str())
            {
                // An external backend has the cluster of its Service.
                return self.travel_outside(from, to);
            } else {
                "this node has no route to the address; `clustermesh-node status` there names \
                 refused records"
            };
            return step(Verdict::Dropped, text.to_owned());
        };
        let (cluster, node) = self.model.node_at(owner.node_index).unwrap_or_default();
        let name = format!("node {node} of cluster {cluster}");
        if owner.identity == IDENTITY_WORLD {
            let text = format!("no pod has the address, and {name} refuses");
            return step(Verdict::Dropped, text);
        }
        let Some(value) = wanted.nodes.get(&owner.node_index) else {
            return step(Verdict::Dropped, format!("{name} cannot be sent to"));
        };
        if value.flags & NODE_WITHHELD != 0 {
            let text = format!("packets to {name} must be encrypted, and it has no usable key");
            return step(Verdict::Dropped, text);
        }
        let encrypted = value.flags & NODE_ENCRYPTED != 0;
        let is_one_family = tables::ip(&value.endpoint).is_ipv4() == to.address.is_ipv4();
        let is_direct = value.flags & NODE_DIRECT != 0
            && (is_one_family || encrypted)
            && !is_translated(from, to);
        let is_between_pods = from.kind == Kind::Pod && to.kind == Kind::Pod;
        let (path, by) = match is_direct {
            true => (Path::Direct, "routed directly"),
            false if value.flags & NODE_SRV6 != 0 && is_between_pods => (Path::Srv6, "by SRv6"),
            false => (Path::Tunnel, "by the tunnel"),
        };
        let how = match encrypted {
            true => "encrypted",
            false => "not encrypted",
        };
        let mut text = format!("{by} to {name}, {how}");
        let mut verdict = Verdict::Allowed;
        if self.world.dead_nodes(self.node).contains(cluster, node) {
            verdict = Verdict::Dropped;
            text.push_str("; that node does not answer this one");
        }
        Step {
            encrypted,
            ..step(verdict, text).by(path)
        }
    }

    /// To an address that nobody of the mesh has: by an egress gateway, or by this node itself.
    fn travel_outside(&self, from: &Side, to: &Side) -> Step {
        let step = |verdict, text: String| Step::new(Stage::Travel, from, verdict, text);
        let all = self.model.egress_policies();
        let Some((_, value)) = self.egress(all, from, to) else {
            if is_translated(from, to) {
                let text = "NAT64 needs an egress policy for the IPv4 address, and none selects it";
                return step(Verdict::Dropped, text.to_owned());
            }
            let mut text = "by this node's own routes".to_owned();
            if from.kind == Kind::Pod && self.model.recorded_locator().is_some() {
                text.push_str(", or by SRv6 if it has a foreign router's SID for the address");
            }
            return step(Verdict::Allowed, text).by(Path::Host);
        };
        // The most specific destination counts, then the first name.
        let policies = all.iter().filter_map(|(name, policy)| {
            let alone = EgressPolicies::from([(name.clone(), Arc::clone(policy))]);
            let (bits, _) = self.egress(&alone, from, to)?;
            Some((bits, Reverse(name), policy))
        });
        let policy = policies.max_by_key(|(bits, name, _)| (*bits, *name));
        let by_policy = policy.map_or_else(String::new, |(_, name, _)| name.0.to_string());
        let step = if value.flags & EGRESS_OPEN == 0 {
            let text = format!("no gateway of egress policy {by_policy} answers");
            step(Verdict::Dropped, text)
        } else {
            let (cluster, node) = match value.node_index {
                NODE_INDEX_LOCAL => (self.world.cluster(), self.node),
                index => self.model.node_at(index).unwrap_or_default(),
            };
            let gateways = policy
                .iter()
                .flat_map(|(_, _, policy)| &policy.status.gateways);
            let mut gateways = gateways.filter(|of| of.cluster == cluster && of.node == node);
            let gateway = gateways.next();
            let addresses = gateway.map(|of| of.addresses.as_slice());
            let mut addresses = addresses.unwrap_or_default().iter();
            let address = addresses.find(|ip| ip.is_ipv4() == to.address.is_ipv4());
            let device = gateway.and_then(|of| of.interface.as_ref());
            let address = match (address, device) {
                (Some(address), _) => address.to_string(),
                (None, Some(device)) => format!("the address of its device {device}"),
                (None, None) => "the address of the device by which it leaves".to_owned(),
            };
            let text = format!(
                "by gateway {node} of cluster {cluster} under {address}, as egress policy {by_policy} says"
            );
            let hop = self.model.wanted().nodes.get(&value.node_index);
            Step {
                encrypted: hop.is_some_and(|of| of.flags & NODE_ENCRYPTED != 0),
                ..step(Verdict::Allowed, text)
            }
        };
        Step {
            policies: vec![by_policy],
            ..step.by(Path::EgressGateway)
        }
    }

    /// Returns the egress entry for the two sides, with the length of its prefix.
    fn egress(
        &self,
        policies: &EgressPolicies,
        from: &Side,
        to: &Side,
    ) -> Option<(u32, EgressValue)> {
        let subject = self.world.policies.subjects.get(&from.identity)?.clone();
        let gateways = policies.values().flat_map(|policy| &policy.status.gateways);
        // Only the gateway knows the addresses of its devices.
        let devices = gateways.clone().filter_map(|of| of.interface.clone());
        let none = Some(Vec::new());
        let addresses = gateways.map(|gateway| gateway.addresses.clone());
        let own = self.own.iter().copied();
        let inside = own.chain(self.model.api_servers_beside_kube_proxy());
        let inside = inside.chain(self.world.policies.beside_egress_gateways());
        let inside: Vec<IpNetwork> = inside.map(IpNetwork::from).collect();
        let node = self.model.own_node();
        let records = egress::Records {
            policies,
            subjects: &SharedMap::from([(from.identity, subject)]),
            node: node.as_ref(),
            inside: &inside,
            // If this node is a gateway, it is taken to be ready.
            service: &egress::Service {
                is_ready: true,
                numbers: addresses.chain(none).map(|of| (of, 1)).collect(),
                devices: devices.map(|device| (device, Vec::new())).collect(),
            },
        };
        let see = |policy: &_, gateway: &_| self.model.see_gateway(policy, gateway);
        let compiled = egress::compile(&records, see, EGRESS_ENTRIES_WANTED_MAX);
        let (key, value) = compiled.find(from.identity, to.address)?;
        let is_for_pods = value.flags & (EGRESS_EXCEPTION | EGRESS_OTHERS) == 0;
        is_for_pods.then_some((key.prefix_len_bits, *value))
    }
}

const fn is_translated(from: &Side, to: &Side) -> bool {
    from.address.is_ipv4() != to.address.is_ipv4()
}

/// Whether a host sends to an address that another one has on its own network.
fn is_beside_mesh(worlds: &[World], from: &Side, to: &Side) -> bool {
    let mut nodes = worlds.iter().flat_map(World::nodes);
    (from.kind, to.kind) == (Kind::Machine, Kind::Machine)
        && nodes.any(|(_, _, record)| record.underlay.contains(&to.address))
}

/// A host's router address in the family of the side's address. The host sends into the mesh from there.
fn router(worlds: &[World], side: &Side) -> Option<IpAddr> {
    let mut nodes = worlds.iter().flat_map(World::nodes);
    let (_, _, record) =
        nodes.find(|(cluster, node, _)| ***cluster == *side.cluster && *node == side.node)?;
    let mut routers = record.routers.iter().copied();
    routers.find(|ip| side.kind == Kind::Machine && ip.is_ipv4() == side.address.is_ipv4())
}

/// Ingress policies of the receiver, as its own cluster has them.
fn enter(
    worlds: &[World],
    from: &Side,
    to: &Side,
    port: Option<u16>,
    protocol: u8,
    request: Option<&Sample>,
) -> Step {
    let step = |verdict, text: &str| Step::new(Stage::Enter, to, verdict, text);
    let world = of_cluster(worlds, &to.cluster);
    let enforcement = world.map_or_else(Enforcement::default, |of| of.enforcement(&to.node));
    if world.is_some_and(|world| world.judges_machine(to, PolicyType::Ingress)) {
        return step(Verdict::Unknown, FOR_NODE);
    }
    let is_beside_mesh = is_beside_mesh(worlds, from, to);
    let is_vm = |side: &Side| side.kind == Kind::Machine && side.identity > RESERVED_IDENTITY_MAX;
    let is_guest = from.kind != Kind::Outside && (from.cluster != to.cluster || is_vm(from));
    let is_probe = from.kind == Kind::Machine && is_icmp(protocol);
    if is_guest
        && to.kind == Kind::Machine
        && !(is_vm(to) || is_probe || is_beside_mesh || enforcement.is_on_trial)
        && !worlds.iter().any(|of| of.has_backend(to.address, port))
    {
        return step(Verdict::Unknown, FOR_GUESTS);
    }
    if let Some(text) = exemption(to, from, protocol) {
        return step(Verdict::Allowed, text);
    }
    let is_own_node = from.kind == Kind::Machine
        && (&from.cluster, &from.node) == (&to.cluster, &to.node)
        && !from.node.is_empty();
    if is_own_node && !enforcement.is_for_node {
        return step(
            Verdict::Allowed,
            "a node may always connect to its own pods",
        );
    }
    let Some(world) = world else {
        let text = format!("only the store of cluster {} has its policies", to.cluster);
        return step(Verdict::Unknown, &text);
    };
    let (from, to) = (&world.own_view(from), &world.own_view(to));
    let source = router(worlds, from).filter(|_| !is_beside_mesh);
    let address = source.unwrap_or(from.address);
    let for_node = is_own_node.then(|| PolicyRecords {
        is_enforced_for_node: true,
        ..world.policies.clone()
    });
    let (policies, other) = match &for_node {
        Some(policies) => (policies, IDENTITY_HOST),
        None => (&world.policies, from.identity),
    };
    let attempt = attempt(PolicyType::Ingress, (to, other), port, protocol);
    let obstacle = is_beside_mesh.then_some(BESIDE_MESH);
    let proxy = Proxy {
        request,
        obstacle: obstacle.or(enforcement.lacks_proxy.then_some(NO_PROXY)),
    };
    let step = evaluated(policies, to, &attempt, address, port, proxy);
    let step = crate::mtls::judge(step, policies, &attempt, from, !is_beside_mesh);
    audited(step, enforcement)
}

/// Nodes with all policies in audit mode only report what these would drop.
fn audited(step: Step, enforcement: Enforcement) -> Step {
    if !enforcement.is_on_trial || step.verdict == Verdict::Allowed {
        return step;
    }
    Step {
        verdict: Verdict::Allowed,
        text: format!("all policies are in audit mode on this node: {}", step.text),
        ..step
    }
}

/// Why policies do not apply to what a side sends or gets.
fn exemption(own: &Side, other: &Side, protocol: u8) -> Option<&'static str> {
    if own.address == other.address {
        Some("it always reaches itself")
    } else if own.identity <= RESERVED_IDENTITY_MAX {
        Some("network policies do not select nodes")
    } else if own.kind == Kind::Machine
        && is_icmp(protocol)
        && other.identity <= RESERVED_IDENTITY_MAX
    {
        Some("on machines, network policies evaluate ICMP of workloads only")
    } else {
        None
    }
}

/// The connection as policies of the first side see it.
fn attempt(
    direction: PolicyType,
    (own, other): (&Side, u32),
    port: Option<u16>,
    protocol: u8,
) -> Attempt {
    let protocol = match protocol {
        PROTOCOL_ICMP if own.address.is_ipv6() => PROTOCOL_ICMPV6,
        other => other,
    };
    Attempt {
        direction,
        own: own.identity,
        other,
        protocol,
        // Policies take the type of an ICMP message for a port.
        port: port.unwrap_or(match protocol {
            PROTOCOL_ICMP => PING,
            PROTOCOL_ICMPV6 => PING_V6,
            _ => 0,
        }),
    }
}

/// Evaluates a connection by the policies of its cluster.
fn evaluated(
    policies: &PolicyRecords,
    own: &Side,
    attempt: &Attempt,
    address: IpAddr,
    port: Option<u16>,
    proxy: Proxy<'_>,
) -> Step {
    // ICMP has no ports, so none is missing.
    let has_port = port.is_some() || is_icmp(attempt.protocol);
    let (stage, direction) = match attempt.direction {
        PolicyType::Ingress => (Stage::Enter, "gets"),
        PolicyType::Egress => (Stage::Leave, "sends"),
    };
    let step = |verdict, policies: &[PolicyRef], text: String| Step {
        policies: policies.iter().map(ToString::to_string).collect(),
        ..Step::new(stage, own, verdict, text)
    };
    let Some(judgement) = policies.judge(attempt, address, has_port) else {
        let text = format!("the labels of identity {} are not on record", attempt.own);
        return step(Verdict::Unknown, &[], text);
    };
    let (selecting, allowing) = (&judgement.selecting, &judgement.allowing);
    if selecting.is_empty() {
        let text = format!("no network policy limits what it {direction}");
        return step(Verdict::Allowed, &[], text);
    }
    if judgement.is_too_large {
        let text = format!("a node has no capacity for {}", names(selecting));
        return step(Verdict::Dropped, selecting, text);
    }
    let is_allowed = if has_port {
        judgement.allows(attempt.port)
    } else {
        judgement.allows_all()
    };
    let by = if allowing.is_empty() {
        format!("not denied by {}", names(selecting))
    } else {
        format!("allowed by {}", names(allowing))
    };
    let with_l7 = |step| proxy.judge(step, &judgement.l7_rules, has_port);
    if is_allowed {
        return with_l7(step(Verdict::Allowed, allowing, by));
    }
    let protocol = protocol_name(attempt.protocol);
    if !has_port && !judgement.open.is_empty() {
        let open = ports(&judgement.open);
        let text = format!("only {protocol} {open} {by}");
        return with_l7(step(Verdict::Partly, allowing, text));
    }
    let attempted = if has_port {
        policies.describe(attempt)
    } else {
        format!("{protocol} from or to the other side")
    };
    // A denial counts, whatever others allow.
    if !judgement.denying.is_empty() {
        let text = format!("{attempted} is denied by {}", names(&judgement.denying));
        return step(Verdict::Dropped, &judgement.denying, text);
    }
    if !judgement.naming.is_empty() {
        let text = format!(
            "it passes if the address is one of a name that {} allows; only the node knows these",
            names(&judgement.naming)
        );
        return step(Verdict::Unknown, &judgement.naming, text);
    }
    let text = format!("{attempted} is not allowed by {}", names(selecting));
    step(Verdict::Dropped, selecting, text)
}

/// `network policies shop/a, shop/b`, and those of other kinds by their kind.
fn names(policies: &[PolicyRef]) -> String {
    let (kubernetes, others): (Vec<_>, Vec<_>) = policies
        .iter()
        .partition(|policy| policy.kind == KIND_NETWORK_POLICY);
    let word = match kubernetes.len() {
        1 => "network policy",
        _ => "network policies",
    };
    let kubernetes: Vec<String> = kubernetes.iter().map(ToString::to_string).collect();
    let first = (!kubernetes.is_empty()).then(|| format!("{word} {}", kubernetes.join(", ")));
    let names = first
        .into_iter()
        .chain(others.iter().map(ToString::to_string));
    names.collect::<Vec<_>>().join(", ")
}

/// `port 80`, or `ports 80, 8000-8100`.
fn ports(open: &[Ports]) -> String {
    let one = |(first, last): &Ports| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    };
    let word = match open {
        [(first, last)] if first == last => "port",
        _ => "ports",
    };
    let ports: Vec<String> = open.iter().map(one).collect();
    format!("{word} {}", ports.join(", "))
}
