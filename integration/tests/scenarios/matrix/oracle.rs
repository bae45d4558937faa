//! The promises of `docs/guides` for one cell. A feature changes only what it promises to change.
//!
//! Each rule names its guide. Of the product's code, this reads only the table of exclusions.

use clustermesh_api::exclusions::{Exclusion, Part, among};
use clustermesh_integration::traffic::requests::Message;

use super::cells::Feature::*;
use super::cells::Place::{Far, Near, Outside, Remote};
use super::cells::Trait::*;
use super::cells::{
    CONNECTOR, Cell, End, Failure, Family, IDENTITY_POD, INGRESS, NODE, Place, Plan, UNNAMED, VM,
    WORLD, Way,
};

#[derive(Debug)]
pub struct Promise {
    /// The client, as the server's policies see it.
    pub sender: End,
    pub connects: bool,
    /// DELETE gets status 403.
    pub has_http_rules: bool,
    pub is_rewritten: bool,
    /// The server sees an address of this end.
    pub source: Option<End>,
    pub egress_gateway: Option<Place>,
    pub crosses_clusters: bool,
    pub has_wireguard: bool,
    pub has_mtls: bool,
    /// The connection may fail. It still must not pass a policy, or lose its encryption.
    pub exclusion: Option<&'static Exclusion>,
}

impl Promise {
    pub fn works(&self) -> bool {
        self.connects && self.exclusion.is_none()
    }

    pub fn is_secret(&self) -> bool {
        self.has_wireguard || self.has_mtls
    }
}

/// The exclusion under which policies see the sender's node. The connection must still work.
pub fn lost_sender(plan: Plan, cell: Cell) -> Option<&'static Exclusion> {
    // mtls.md: over TCP, the resolver asks as the client itself.
    let asks_as_client = cell.client.has_mtls() && cell.message == Message::DnsTcp;
    let is_intercepted = cell.client.has(Named) && !cell.is_http() && !asks_as_client;
    let is_used = |part| match part {
        Part::Chaining => plan.is_chained(cell.server.place),
        Part::Ingress => cell.way == Way::Ingress,
        Part::DnsRules => {
            is_intercepted && plan.is_chained(cell.client.place) && cell.server.place == Far
        }
        _ => false,
    };
    among(is_used).next()
}

fn sender(plan: Plan, cell: Cell) -> End {
    match cell.way {
        _ if lost_sender(plan, cell).is_some() => NODE,
        // gateway.md, "Network policies"
        Way::Ingress => INGRESS,
        Way::Edge => IDENTITY_POD,
        // kube-proxy.md: at another node's NodePort, a pod is an external client.
        Way::NodePort => WORLD,
        _ => cell.client,
    }
}

pub fn promise(plan: Plan, cell: Cell) -> Promise {
    let (sender, server) = (sender(plan, cell), cell.server);
    // policy.md, "The pod's own node"
    let is_own_node = sender == NODE && server.place == Near;
    let is_admitted = if server.has(HostNetwork) {
        // policy.md, "Host firewall": the clients of a NodePort pass, and a gateway counts as its node.
        // vms.md: the mesh knows a VM's underlay address only in the family in which it has joined.
        let is_known = sender != VM || cell.family != Family::V6;
        !plan.has(HostFirewall) || sender.has(Friend) && is_known || sender == WORLD
    } else {
        !server.has(Guarded) || sender.has(Friend) || sender == INGRESS
    };
    // policy.md, "DNS-based policies"
    let may_leave = !(sender.has(Named) && server == UNNAMED);
    // mtls.md, "For a namespace"
    let is_tcp = cell.message != Message::DnsUdp;
    let has_mtls = is_tcp && sender.has_mtls() && server.has_mtls();
    let lacks_mtls = is_tcp && server.has(Strict) && !has_mtls;
    // egress.md, "Failover" and "What a policy selects"
    let egress_gateway = match cell.failure {
        _ if server.place != Outside || !sender.is_workload() => None,
        Some(Failure::Drain) => Some(Near),
        _ => Some(plan.egress_gateway()),
    };
    let last = egress_gateway.unwrap_or(server.place);
    let crosses_clusters = sender.place.cluster() != last.cluster();
    // encryption.md: without `nodes`, hosts talk to each other in clear text.
    let is_between_hosts = !sender.is_pod() && server.has(HostNetwork);
    // vms.md, "Behind NAT": its traffic is encrypted whatever `mode` says.
    let has_nat = plan.has(VmBehindNat) && [sender, server].contains(&VM);
    // vms.md, "Encryption"
    let is_covered_within = !plan.has(Chaining) || [sender, server].contains(&VM);
    let is_covered = crosses_clusters || has_nat || is_covered_within && !is_between_hosts;
    let mut promise = Promise {
        sender,
        connects: is_own_node || may_leave && is_admitted && !lacks_mtls,
        // http-policy.md
        has_http_rules: cell.is_http()
            && !is_own_node
            && (sender.has(HttpOut) || server.has(HttpIn)),
        // service-routes.md, "Which routes apply"
        is_rewritten: cell.way == Way::Route && sender.is_pod(),
        source: match egress_gateway {
            Some(place) => Some(NODE.at(place)),
            None => keeps_source(plan, cell, sender).then_some(sender),
        },
        egress_gateway,
        crosses_clusters,
        has_wireguard: plan.has(WireGuard) && is_covered && last != Outside,
        has_mtls,
        exclusion: None,
    };
    promise.exclusion = exclusion(plan, cell, &promise);
    promise
}

fn keeps_source(plan: Plan, cell: Cell, sender: End) -> bool {
    match cell.way {
        // connectors.md, "Limits": all clients of an export come from the connectors' pods.
        _ if cell.server == CONNECTOR => false,
        // nat64.md: the backend sees an alias.
        _ if cell.family == Family::Translated => false,
        // kube-proxy.md, "Traffic policies" and "Direct server return"
        Way::LocalPort => true,
        Way::ExternalIp if sender == WORLD => {
            plan.has(Dsr) && cell.server.is_pod() && cell.server.place != Remote
        }
        _ => sender.is_workload() && cell.server.is_workload(),
    }
}

/// A pair counts only if this connection uses both features on one node.
fn exclusion(plan: Plan, cell: Cell, promise: &Promise) -> Option<&'static Exclusion> {
    let at = |end: End, rules, is_client: bool| {
        let is_used = |part| match part {
            Part::Chaining => plan.is_chained(end.place),
            Part::Vm => end == VM,
            Part::Nat64 => cell.family == Family::Translated,
            Part::Dsr => plan.has(Dsr) && cell.way == Way::ExternalIp && end == WORLD,
            Part::HostFirewall => plan.has(HostFirewall) && end.has(HostNetwork),
            Part::L7Rules => promise.has_http_rules && end.has(rules),
            // With chaining they only lose the sender.
            Part::DnsRules => !cell.is_http() && end.has(Named) && !plan.is_chained(end.place),
            Part::Mtls => promise.has_mtls,
            Part::ServiceRoutes => is_client && promise.is_rewritten,
            Part::Overlap => plan.has(Overlap) && promise.crosses_clusters,
            _ => false,
        };
        among(is_used).next()
    };
    at(promise.sender, HttpOut, true).or_else(|| at(cell.server, HttpIn, false))
}

/// Whether a new connection of a balanced cell may reach this replica.
pub fn is_chosen(plan: Plan, cell: Cell, replica: End) -> bool {
    // active-passive.md: neither an evacuation nor a drill leads to a passive cluster.
    if plan.has_active_cluster(cell) {
        return replica.place.cluster() == 0;
    }
    // kube-proxy.md: external clients get the backends of the node at which they enter.
    let entry = match cell.way {
        Way::NodePort => Far,
        _ if cell.client == WORLD || cell.has_gateway() => Near,
        _ => cell.client.place,
    };
    // services.md: an evacuation overrides all preferences. drill.md: traffic also moves to an evacuated cluster.
    let is_drilled = plan.has_had(Failure::Drilled, cell) && cell.client != CONNECTOR;
    let has_left = plan.has_had(Failure::Evacuated, cell) && !is_drilled;
    // The connector's imports prefer `a`.
    let cluster = usize::from(has_left || entry == Remote);
    // services.md, "Topology-aware routing"
    let stays = replica.has(Guarded) && !has_left && entry != VM.place;
    !plan.has(Affinity) || replica.place.cluster() == cluster && (!stays || replica.place == entry)
}

/// The cells that must work after a failure.
pub fn survivors(plan: Plan, failure: Failure) -> Vec<Cell> {
    let survives = |&cell: &Cell| match failure {
        // drill.md: egress gateways do not change.
        Failure::Calm | Failure::Evacuated | Failure::Drilled if !cell.is_balanced() => {
            let promise = promise(plan, cell);
            cell.way == Way::ClusterIp && promise.works() && promise.egress_gateway.is_some()
        }
        Failure::Calm | Failure::Evacuated | Failure::Drilled => {
            let works = |server| promise(plan, Cell { server, ..cell }).works();
            !matches!(cell.way, Way::Address | Way::LocalPort)
                && cell.is_http()
                && is_chosen(plan, cell, cell.server)
                && cell.server.replicas().into_iter().all(works)
        }
        Failure::Drain => {
            let promise = promise(plan, cell);
            promise.works() && promise.egress_gateway.is_some()
        }
        // services.md, "Moved SYNs": not those of a node, and with `Local` only within a node.
        Failure::Crash(place) | Failure::Silence(place) => {
            let moves = cell.client != NODE && !matches!(cell.way, Way::Address | Way::LocalPort);
            // NodePorts are asked at the far node.
            let entry = if cell.way == Way::NodePort {
                Far
            } else {
                cell.client.place
            };
            let works = |server| promise(plan, Cell { server, ..cell }).works();
            let is_hit = cell.server.is_pod() && cell.server.place == place;
            is_hit
                && moves
                && entry != place
                && cell.is_http()
                && cell.server.replicas().into_iter().all(works)
        }
    };
    // An earlier crash has taken these clients' DNS server.
    let earlier = Vec::from_iter(plan.failures.iter().take_while(|of| **of != failure));
    let lacks_dns =
        |client: End| client.has(Named) && earlier.contains(&&Failure::Crash(client.place));
    let cells = plan.cells().into_iter().filter(|of| !lacks_dns(of.client));
    cells
        .map(|cell| Cell {
            failure: Some(failure),
            ..cell
        })
        .filter(survives)
        .collect()
}
