//! Lists the checks for the pods that run, and says why one does not apply.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use clap::ValueEnum;
use clustermesh_api::manifest::IpFamily;
use clustermesh_api::stand_in::StandIns;
use serde::{Deserialize, Serialize};

use super::encryption::PAYLOAD_BYTES;

/// Every pod echoes TCP and UDP here, and the policy admits everybody.
pub const OPEN_PORT: u16 = 8080;
/// The policy admits only clients here.
pub const GUARDED_PORT: u16 = 8081;
/// Differs from the pods' port, so that the translation of ports is checked.
pub const SERVICE_PORT: u16 = 80;
pub const SERVICE: &str = "echo";
pub const GLOBAL_SERVICE: &str = "echo-global";

const ONE_CLUSTER: &str = "only one cluster; --to-context names a second";
const ONE_NODE: &str = "only one usable node";

/// A kind of check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// TCP and UDP to a pod on the same node
    PodSameNode,
    /// TCP and UDP to a pod on another node
    PodCrossNode,
    /// TCP and UDP to a pod in the other cluster
    PodCrossCluster,
    /// A ClusterIP leads only to the own cluster
    Service,
    /// A global Service leads to both clusters
    GlobalService,
    /// A Service's name leads to its pod
    Dns,
    /// A global Service's name in clusterset.local leads to its pods
    DnsClusterset,
    /// Full-size packets pass
    Mtu,
    /// The pods' traffic shows in WireGuard's counters
    Encryption,
    /// A NetworkPolicy drops a pod that it does not admit
    PolicyDeny,
    /// The same policy lets an admitted pod pass
    PolicyAllow,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().unwrap_or_default().get_name())
    }
}

impl Kind {
    const fn remedy(self) -> &'static str {
        match self {
            Self::PodSameNode => {
                "Run `clustermesh flows --dropped`: a cluster-wide policy may select the probe pods."
            }
            Self::PodCrossNode => {
                "Open the tunnel's and WireGuard's ports between the nodes (UDP 8472, 51871 and 51872 by default). Then run `clustermesh flows --dropped`."
            }
            Self::PodCrossCluster => {
                "Check that `clustermesh status` shows the peer as synced. Open the tunnel's and WireGuard's ports between the clusters' nodes (UDP 8472, 51871 and 51872 by default)."
            }
            Self::Service => {
                "Repeat with --keep, and run `clustermesh service status NAMESPACE/echo`."
            }
            Self::GlobalService => {
                "Repeat with --keep, and run `clustermesh service status NAMESPACE/echo-global`. An evacuation or a PeerView hides backends."
            }
            Self::Dns => {
                "Check that the cluster's DNS pods are ready, and run `clustermesh flows --dropped --port 53`."
            }
            Self::DnsClusterset => {
                "Read the events of the chart's Service clustermesh-dns. CoreDNS needs about two minutes after the installation; other DNS servers need a manual entry."
            }
            Self::Mtu => {
                "Give the nodes' devices the network's real MTU, or set `mtu` in node.config. `clustermesh encryption status --node NODE` lists black holes."
            }
            Self::Encryption => {
                "Set encryption.mode on both nodes, and run `clustermesh encryption status --verify --node NODE`."
            }
            Self::PolicyDeny => {
                "Check for policy_mode = \"audit\" in node.config, and for cluster-wide policies that allow everything. Repeat with --keep, and run `clustermesh explain`."
            }
            Self::PolicyAllow => {
                "Run `clustermesh flows --dropped` in the receiver's cluster. A PeerView may hide the sender's identity, or a NAT its address."
            }
        }
    }
}

/// How a check has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// It has run and passed.
    Ok,
    /// It has not passed in time.
    Failed,
    /// It does not apply.
    Skipped,
}

/// A line of the report.
#[derive(Clone, Debug, Serialize)]
pub struct Check {
    /// Its kind.
    pub name: Kind,
    /// The sender's cluster and node.
    pub from: String,
    /// The receiver's cluster and node, or a Service. Empty if there is none.
    pub to: String,
    /// The address family.
    pub family: IpFamily,
    /// How it has ended.
    pub result: Verdict,
    /// The evidence, the fault, or the reason to skip it.
    pub detail: String,
    /// The next step after a failure.
    pub remedy: Option<&'static str>,
    /// Its duration, with retries.
    pub seconds: f64,
}

/// Each cluster has one pod of each role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Client,
    /// Runs on the client's node. The policy does not admit it.
    Neighbour,
    /// Runs on a second node if there is one. The Services and the policy select it.
    Server,
}

impl Role {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Neighbour => "neighbour",
            Self::Server => "server",
        }
    }

    /// The name with which the pod answers. With overlapping pod CIDRs, an address alone does not identify it.
    pub fn in_cluster(self, cluster: &str) -> String {
        format!("{cluster}/{}", self.name())
    }
}

#[derive(Debug)]
pub struct Pod {
    pub node: String,
    pub addresses: Vec<IpAddr>,
}

/// The test's objects in one cluster. The client has the neighbour's node and address families.
#[derive(Debug)]
pub struct Cluster {
    pub name: String,
    pub neighbour: Pod,
    pub server: Pod,
    pub service: Vec<IpAddr>,
    pub global_service: Vec<IpAddr>,
    /// The mapped addresses under which this cluster sees the other one's pods.
    pub stand_ins: Option<StandIns>,
}

/// An order to a pod. `pods` must all answer, and no others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Probe {
    /// TCP connections and a datagram.
    Reach { to: SocketAddr, pods: Vec<String> },
    /// Looks a Service up, and connects to it. Without `domain`, it is the cluster's own.
    Resolve {
        service: String,
        namespace: String,
        domain: Option<String>,
        family: IpFamily,
    },
    /// A datagram and TCP segments that fill the pod's MTU.
    Fill { to: SocketAddr },
    /// One TCP connection that echoes so many bytes.
    Transfer { to: SocketAddr, bytes: u32 },
    /// `to` must not answer while `control` does.
    Denied { to: SocketAddr, control: SocketAddr },
}

/// The path from the client of one cluster to the server of the same or the other, by their indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Path {
    pub from: usize,
    pub to: usize,
}

#[derive(Debug)]
pub struct Task {
    pub path: Path,
    pub sender: Role,
    pub probe: Probe,
}

#[derive(Debug)]
pub struct Planned {
    pub kind: Kind,
    from: String,
    to: String,
    family: IpFamily,
    /// The error is the reason to skip it.
    pub task: Result<Task, String>,
}

impl Planned {
    pub fn ended(&self, result: Verdict, detail: String, seconds: f64) -> Check {
        Check {
            name: self.kind,
            from: self.from.clone(),
            to: self.to.clone(),
            family: self.family,
            result,
            detail,
            remedy: (result == Verdict::Failed).then_some(self.kind.remedy()),
            seconds,
        }
    }

    /// After this check has failed, skips those that could only blame the wrong cause, or pass without meaning.
    pub fn skip_dependents(&self, later: &mut [Self]) {
        let path = |planned: &Self| Some((planned.task.as_ref().ok()?.path, planned.family));
        for other in later {
            let depends = matches!(
                (self.kind, other.kind),
                (Kind::PodCrossNode | Kind::PodCrossCluster, _)
                    | (Kind::Mtu, Kind::Encryption)
                    | (Kind::PolicyDeny, Kind::PolicyAllow)
            );
            if depends && path(other) == path(self) {
                other.task = Err(format!("{} has failed on this path", self.kind));
            }
        }
    }
}

/// Lists every kind of check for each cluster, and for each address family of its pods.
pub fn plan(clusters: &[Cluster], namespace: &str) -> Vec<Planned> {
    let mut planned = Vec::new();
    for (own, cluster) in clusters.iter().enumerate() {
        let other = (0..clusters.len()).find(|index| *index != own);
        for family in cluster
            .neighbour
            .addresses
            .iter()
            .copied()
            .map(IpFamily::of)
        {
            let sender = Sender {
                clusters,
                namespace,
                own,
                family,
            };
            for &kind in Kind::value_variants() {
                let receivers = match kind {
                    Kind::PodCrossCluster | Kind::GlobalService => vec![other],
                    Kind::Mtu | Kind::Encryption | Kind::PolicyDeny | Kind::PolicyAllow
                        if other.is_some() =>
                    {
                        vec![Some(own), other]
                    }
                    _ => vec![Some(own)],
                };
                planned.extend(receivers.into_iter().map(|to| {
                    Planned {
                        kind,
                        from: format!("{}/{}", cluster.name, cluster.neighbour.node),
                        to: to
                            .map(|to| receiver(kind, &clusters[to]))
                            .unwrap_or_default(),
                        family,
                        task: to
                            .ok_or_else(|| ONE_CLUSTER.to_owned())
                            .and_then(|to| sender.task(kind, to)),
                    }
                }));
            }
        }
    }
    planned
}

fn receiver(kind: Kind, cluster: &Cluster) -> String {
    match kind {
        Kind::Service | Kind::Dns => format!("svc/{SERVICE}"),
        Kind::GlobalService | Kind::DnsClusterset => format!("svc/{GLOBAL_SERVICE}"),
        Kind::PodSameNode => format!("{}/{}", cluster.name, cluster.neighbour.node),
        _ => format!("{}/{}", cluster.name, cluster.server.node),
    }
}

/// The pods of one cluster as senders in one address family.
struct Sender<'a> {
    clusters: &'a [Cluster],
    namespace: &'a str,
    own: usize,
    family: IpFamily,
}

impl Sender<'_> {
    fn task(&self, kind: Kind, to: usize) -> Result<Task, String> {
        let (own, other) = (&self.clusters[self.own], &self.clusters[to]);
        let is_local = to == self.own;
        let pick = |addresses: &[IpAddr], what: &str, cluster: &Cluster| {
            let found = addresses
                .iter()
                .copied()
                .find(|address| IpFamily::of(*address) == self.family);
            found.ok_or_else(|| {
                format!(
                    "the {what} in cluster {} has no {} address",
                    cluster.name,
                    self.family.name()
                )
            })
        };
        let server = |port: u16| {
            let real = pick(&other.server.addresses, "pod", other)?;
            let stand_ins = own.stand_ins.as_ref().filter(|_| !is_local);
            Ok::<_, String>(SocketAddr::new(
                stand_ins.map_or(real, |all| all.address(real)),
                port,
            ))
        };
        let resolve = |service: &str, domain: Option<&str>| Probe::Resolve {
            service: service.to_owned(),
            namespace: self.namespace.to_owned(),
            domain: domain.map(str::to_owned),
            family: self.family,
        };
        let probe = match kind {
            Kind::PodCrossNode | Kind::Mtu | Kind::Encryption
                if is_local && own.server.node == own.neighbour.node =>
            {
                return Err(ONE_NODE.to_owned());
            }
            Kind::PodSameNode => Probe::Reach {
                to: (pick(&own.neighbour.addresses, "pod", own)?, OPEN_PORT).into(),
                pods: vec![Role::Neighbour.in_cluster(&own.name)],
            },
            Kind::PodCrossNode | Kind::PodCrossCluster => Probe::Reach {
                to: server(OPEN_PORT)?,
                pods: vec![Role::Server.in_cluster(&other.name)],
            },
            Kind::Service => Probe::Reach {
                to: (pick(&own.service, "Service", own)?, SERVICE_PORT).into(),
                pods: vec![Role::Server.in_cluster(&own.name)],
            },
            Kind::GlobalService => {
                pick(&other.global_service, "Service", other)?;
                Probe::Reach {
                    to: (pick(&own.global_service, "Service", own)?, SERVICE_PORT).into(),
                    pods: [own, other]
                        .map(|cluster| Role::Server.in_cluster(&cluster.name))
                        .into(),
                }
            }
            Kind::Dns => {
                pick(&own.service, "Service", own)?;
                resolve(SERVICE, None)
            }
            Kind::DnsClusterset => {
                pick(&own.global_service, "Service", own)?;
                resolve(GLOBAL_SERVICE, Some("clusterset.local"))
            }
            Kind::Mtu => Probe::Fill {
                to: server(OPEN_PORT)?,
            },
            Kind::Encryption => Probe::Transfer {
                to: server(OPEN_PORT)?,
                bytes: PAYLOAD_BYTES,
            },
            Kind::PolicyDeny => Probe::Denied {
                to: server(GUARDED_PORT)?,
                control: server(OPEN_PORT)?,
            },
            Kind::PolicyAllow => Probe::Transfer {
                to: server(GUARDED_PORT)?,
                bytes: 64,
            },
        };
        Ok(Task {
            path: Path { from: self.own, to },
            sender: if kind == Kind::PolicyDeny {
                Role::Neighbour
            } else {
                Role::Client
            },
            probe,
        })
    }
}

#[cfg(test)]
mod tests;
