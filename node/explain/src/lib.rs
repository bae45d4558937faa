//! Explains what happens to a connection: allowed or dropped, by which policy, to which backend, by which path.
//!
//! The records of a store go into a [`clustermesh_node_core::Model`] as on the node that sends. Answers are read from the tables that
//! it wants in the kernel, and from the compiled policies. So there are no rules here that nodes do not follow.
//!
//! A store knows the policies of its own cluster only. If another cluster decides, its store must be asked, too:
//! otherwise the verdict is [`Verdict::Unknown`].

mod admitted;
mod drill;
mod gateway;
mod headless;
mod mtls;
mod names;
mod requests;
mod service;
mod steps;
mod view;
mod world;

use std::collections::BTreeSet;
use std::fmt;
use std::iter::repeat;
use std::net::IpAddr;
use std::time::Duration;

use clustermesh_node_core::policy::Sample;
use serde::Serialize;

pub use admitted::admitted;
pub use drill::stranded_without;
pub use gateway::{
    GatewayAnswer, OtherRule, ServiceShare, UrlExplanation, UrlQuestion, explain_url,
};
pub use headless::explain_headless;
pub use names::{Name, Target};
pub use requests::L7Rule;
pub use service::{BackendAnswer, ServiceAnswer};
pub use steps::PROTOCOL_ICMP;
pub use world::{Enforcement, NodeReport, Sending, World};

use view::View;
use world::of_cluster;

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// Not a name or address.
    #[error(
        "{0:?} is no NAMESPACE/POD, service, machine or address; a port stands after a colon, as in shop/db:5432 or [fd00::1]:80"
    )]
    Malformed(String),
    /// Nobody has that name.
    #[error(
        "no pod, service or machine on record is called {0}; `clustermesh get endpoints`, `get services` and `get nodes` list them"
    )]
    NotFound(String),
    /// The sender's cluster decides, and its store was not asked.
    #[error(
        "{name} is in cluster {cluster}, whose own store says what it may send and where: ask that cluster's server"
    )]
    ElsewhereSource {
        /// The sender.
        name: String,
        /// Its cluster.
        cluster: String,
    },
    /// A service without addresses.
    #[error("service {0} has no ClusterIP; its name leads to its pods: name one of them")]
    Headless(String),
    /// One has IPv4 only, the other IPv6 only.
    #[error("{0} and {1} have no addresses of the same family")]
    Family(String, String),
    /// The node that would choose a backend is not known.
    #[error(
        "{0} is outside the mesh, and {1} is a service: which backend it gets is not known here; name a pod behind the service"
    )]
    ServiceFromOutside(String, String),
    /// The URL, the method or a header is malformed.
    #[error("no gateway would accept this request: {0}")]
    Request(String),
    /// Both sides are outside the mesh.
    #[error("neither {0} nor {1} is in the mesh")]
    Outside(String, String),
}

/// A connection to explain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    /// The side that opens the connection.
    pub source: Name,
    /// The side that it is opened to.
    pub destination: Target,
    /// IP protocol number. ICMP's stands for that of both families.
    pub protocol: u8,
    /// The client's request. Without it, L7 rules are only listed.
    pub request: Option<Sample>,
}

/// Allowed or dropped. The JSON values are an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    /// It passes.
    Allowed,
    /// It is dropped or refused.
    Dropped,
    /// It depends on the port, the backend or the request.
    Partly,
    /// The cluster that decides was not asked.
    Unknown,
}

impl Verdict {
    /// The verdict on a connection that must pass all these steps.
    fn of_steps(verdicts: impl Iterator<Item = Self> + Clone) -> Self {
        let has = |wanted: Self| verdicts.clone().any(|verdict| verdict == wanted);
        [Self::Dropped, Self::Unknown, Self::Partly]
            .into_iter()
            .find(|verdict| has(*verdict))
            .unwrap_or(Self::Allowed)
    }

    /// The verdict on a connection that takes one of these paths. Without any path nobody answers.
    fn of_ways(mut verdicts: impl Iterator<Item = Self>) -> Self {
        let Some(first) = verdicts.next() else {
            return Self::Dropped;
        };
        if verdicts.all(|verdict| verdict == first) {
            first
        } else {
            Self::Partly
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Allowed => "allowed",
            Self::Dropped => "dropped",
            Self::Partly => "partly",
            Self::Unknown => "unknown",
        })
    }
}

/// Kind of a side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Kind {
    /// A pod.
    Pod,
    /// A node, or a machine outside Kubernetes.
    Machine,
    /// Nobody of the mesh.
    Outside,
}

/// One side of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Side {
    /// Its kind.
    pub kind: Kind,
    /// Its cluster; empty outside the mesh.
    pub cluster: String,
    /// Its node; empty where it is not known.
    pub node: String,
    /// `NAMESPACE/NAME` of the workload; empty where there is none.
    pub name: String,
    /// Its address.
    pub address: IpAddr,
    /// Its security identity.
    pub identity: u32,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            cluster,
            node,
            name,
            address,
            ..
        } = self;
        match self.kind {
            Kind::Pod => write!(
                f,
                "pod {name} ({address}) on node {node} of cluster {cluster}"
            ),
            Kind::Machine => write!(f, "machine {node} ({address}) of cluster {cluster}"),
            Kind::Outside => write!(f, "{address} outside the mesh"),
        }
    }
}

/// A place where something is decided about a packet. The JSON values are an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    /// Egress policies, on the sender's node.
    Leave,
    /// The path to the receiver.
    Travel,
    /// Ingress policies, on the receiver's node.
    Enter,
}

/// How a packet travels. The JSON values are an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Path {
    /// Both sides are on one node.
    SameNode,
    /// Encapsulated.
    Tunnel,
    /// Routed as it is.
    Direct,
    /// Encapsulated in IPv6, to a SID.
    Srv6,
    /// Through an egress gateway.
    EgressGateway,
    /// By the node's own routes.
    Host,
}

/// The decision at one stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Step {
    /// The stage.
    pub stage: Stage,
    /// Cluster of the node that decides.
    pub cluster: String,
    /// The node that decides.
    pub node: String,
    /// The verdict.
    pub verdict: Verdict,
    /// The policies that allow it. If it is dropped: those that do not.
    pub policies: Vec<String>,
    /// The L7 rule that allows the request. Without one, all L7 rules of the connection.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<L7Rule>,
    /// How the packet travels, at that stage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<Path>,
    /// Whether it is encrypted meanwhile.
    pub encrypted: bool,
    /// The reason, for people.
    pub text: String,
}

/// The path to one receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Way {
    /// The receiver.
    pub to: Side,
    /// Its port; `None`: none was named.
    pub port: Option<u16>,
    /// The verdict on all steps together.
    pub verdict: Verdict,
    /// In the order in which a packet meets them.
    pub steps: Vec<Step>,
}

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Explanation {
    /// The verdict on all paths together.
    pub verdict: Verdict,
    /// The side that opens the connection.
    pub source: Side,
    /// The service that is meant, with its backends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceAnswer>,
    /// One for each backend that gets new connections, or for the one receiver.
    pub ways: Vec<Way>,
    /// Clusters that decide something, and whose stores were not asked.
    pub not_asked: BTreeSet<String>,
    /// Reasons why the answer may be wrong.
    pub notes: Vec<String>,
}

/// Answers a question from the records of one or more clusters. Names are looked for in the first store that knows
/// them.
///
/// # Errors
/// A name is not known, or the sender's cluster is none of these.
pub fn explain(worlds: &[World], question: &Question) -> Result<Explanation, Fault> {
    let Question {
        source,
        destination: target,
        protocol,
        request,
    } = question;
    let sources = world::find(worlds, source, true);
    let Some(first) = sources.first() else {
        return Err(Fault::NotFound(source.to_string()));
    };
    let (source, destination) = (source.to_string(), &target.name);
    let mut sender = None;
    if first.kind != Kind::Outside {
        let home = of_cluster(worlds, &first.cluster).ok_or_else(|| Fault::ElsewhereSource {
            name: source.clone(),
            cluster: first.cluster.clone(),
        })?;
        let mut view = View {
            request: request.as_ref(),
            ..View::new(worlds, home, &first.node, *protocol)
        };
        // A machine goes before a service of the default namespace.
        let is_machine =
            matches!(destination, Name::Short(name) if !home.machine(None, name).is_empty());
        if let Some(service) = home.service(destination).filter(|_| !is_machine) {
            return view.follow_to_service(&sources, service, target);
        }
        sender = Some(view);
    } else if worlds.iter().any(|of| of.service(destination).is_some()) {
        return Err(Fault::ServiceFromOutside(source, destination.to_string()));
    }
    let destinations = world::find(worlds, destination, false);
    if destinations.is_empty() {
        return Err(Fault::NotFound(destination.to_string()));
    }
    let mut pairs = sources
        .iter()
        .flat_map(|from| repeat(from).zip(&destinations));
    let Some((from, to)) = pairs.find(|(from, to)| from.address.is_ipv4() == to.address.is_ipv4())
    else {
        return Err(Fault::Family(source, destination.to_string()));
    };
    let port = target.port;
    let way = match &sender {
        Some(view) => view.way(from, &view.behind_prefix(to), port),
        None if to.kind == Kind::Outside => {
            let (from, to) = (from.address.to_string(), to.address.to_string());
            return Err(Fault::Outside(from, to));
        }
        None => steps::from_outside(worlds, from, to, port, *protocol, request.as_ref()),
    };
    Ok(finish(worlds, from, None, vec![way]))
}

/// Puts the answer together.
fn finish(
    worlds: &[World],
    from: &Side,
    service: Option<ServiceAnswer>,
    ways: Vec<Way>,
) -> Explanation {
    let is_asked = |cluster: &str| of_cluster(worlds, cluster).is_some();
    let steps = ways.iter().flat_map(|way| &way.steps);
    let not_asked = steps
        .filter(|step| step.verdict == Verdict::Unknown && !is_asked(&step.cluster))
        .map(|step| step.cluster.clone())
        .collect();
    let backends = service.iter().flat_map(|service| &service.backends);
    let sides = ways.iter().map(|way| &way.to);
    let sides = sides.chain(backends.map(|backend| &backend.side));
    let clusters: BTreeSet<&str> = sides.map(|side| side.cluster.as_str()).collect();
    let mut notes = old_copies(worlds, from, &clusters);
    notes.extend(self::notes(worlds, from, &ways));
    Explanation {
        verdict: Verdict::of_ways(ways.iter().map(|way| way.verdict)),
        source: from.clone(),
        service,
        not_asked,
        notes,
        ways,
    }
}

/// Names the clusters whose records in the sender's store are old.
fn old_copies(worlds: &[World], from: &Side, clusters: &BTreeSet<&str>) -> Vec<String> {
    let home = of_cluster(worlds, &from.cluster);
    let old = home.into_iter().flat_map(|world| &world.old_copies);
    let old = old.filter(|(cluster, _)| clusters.contains(cluster.as_str()));
    let note = |(cluster, age): (&String, &Option<Duration>)| {
        let since = age.map_or_else(String::new, |age| format!(" for {} s", age.as_secs()));
        format!(
            "cluster {} has not heard of cluster {cluster}{since}: what it knows of it may be old",
            from.cluster
        )
    };
    old.map(note).collect()
}

/// Says which nodes may not do what the records want.
fn notes(worlds: &[World], from: &Side, ways: &[Way]) -> Vec<String> {
    let sides = std::iter::once(from).chain(ways.iter().map(|way| &way.to));
    let nodes: BTreeSet<(&str, &str)> = sides
        .filter(|side| !side.node.is_empty())
        .map(|side| (side.cluster.as_str(), side.node.as_str()))
        .collect();
    let mut notes = Vec::new();
    for (cluster, node) in nodes {
        let Some(world) = of_cluster(worlds, cluster) else {
            continue;
        };
        let report = world.reports.get(node).filter(|of| of.is_connected);
        let Some(report) = report else {
            let held = world.reports.get(node).and_then(|report| report.age);
            let since = held.map_or_else(String::new, |age| format!(" for {} s", age.as_secs()));
            notes.push(format!(
                "node {node} of cluster {cluster} is not connected to its server{since}: it does what it knew last"
            ));
            continue;
        };
        if !report.is_current {
            notes.push(format!(
                "node {node} of cluster {cluster} has not applied the newest records yet"
            ));
        }
        if report.sending.is_none() && (cluster, node) == (&*from.cluster, &*from.node) {
            notes.push(format!(
                "node {node} does not say how it sends to others: a tunnel without encryption is assumed"
            ));
        }
    }
    notes
}

#[cfg(test)]
mod tests;
