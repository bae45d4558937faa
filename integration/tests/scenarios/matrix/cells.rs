//! The factors of the matrix, and the cells that they give.

use std::fmt;

use clustermesh_integration::traffic::requests::Message;

use Feature::*;
use Place::{Far, Near, Outside, Remote};
use Trait::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    WireGuard,
    NativeRouting,
    /// Of cluster `a`. WireGuard then encrypts only between the clusters, and to the VM.
    Chaining,
    KubeProxyReplacement,
    Dsr,
    HostFirewall,
    Ipv6Only,
    /// Both clusters have the same id and the same IPv4 pod CIDR.
    Overlap,
    Relay,
    Nat64,
    EgressGateway,
    FqdnPolicy,
    HttpPolicy,
    Gateway,
    ServiceRoutes,
    Mtls,
    Vm,
    RemoteCluster,
    Failover,
    /// Balanced Services prefer the client's cluster, each role in another way.
    Affinity,
    /// The balanced Service of the role `open` has the active cluster `a`.
    ActivePassive,
    Resets,
    Evacuation,
    Drill,
    /// The VM is behind an IPv4 NAT that changes ports. It needs WireGuard. Such a lab has only the VM's cells.
    VmBehindNat,
    /// Each cluster has a CA of its own, and joins by an invitation of `a`. It needs WireGuard.
    Roster,
    /// A third cluster has a connector in place of agents. It needs WireGuard. Such a lab has only the connector's cells.
    Connector,
}

impl Feature {
    pub const ALL: [Self; 27] = [
        WireGuard,
        NativeRouting,
        Chaining,
        KubeProxyReplacement,
        Dsr,
        HostFirewall,
        Ipv6Only,
        Overlap,
        Relay,
        Nat64,
        EgressGateway,
        FqdnPolicy,
        HttpPolicy,
        Gateway,
        ServiceRoutes,
        Mtls,
        Vm,
        RemoteCluster,
        Failover,
        Affinity,
        ActivePassive,
        Resets,
        Evacuation,
        Drill,
        VmBehindNat,
        Roster,
        Connector,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Place {
    /// The node of cluster `a` with the gateways and most clients.
    Near,
    /// Its other node.
    Far,
    /// The node of cluster `b`.
    Remote,
    /// A VM of cluster `a`.
    Machine,
    /// Cluster `c`, which has a connector.
    Third,
    Outside,
}

pub const NODES: [Place; 3] = [Near, Far, Remote];

impl Place {
    pub fn cluster(self) -> usize {
        match self {
            Remote => 1,
            Self::Third => 2,
            _ => 0,
        }
    }

    /// Its index among the machines of its cluster.
    pub fn node(self) -> usize {
        match self {
            Far => 1,
            Self::Machine => 2,
            _ => 0,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Trait {
    /// Guarded servers and host policies admit it.
    Friend,
    /// It admits only friends and gateways.
    Guarded,
    /// HTTP rules allow only GET.
    HttpIn,
    HttpOut,
    /// `rules.dns` intercepts its queries, and `toFQDNs` opens only [`WORLD`] outside the mesh.
    Named,
    /// L7 visibility.
    Visible,
    Permissive,
    Strict,
    HostNetwork,
}

/// A client or server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct End {
    pub role: &'static str,
    pub place: Place,
    traits: &'static [Trait],
}

const fn end(role: &'static str, place: Place, traits: &'static [Trait]) -> End {
    End {
        role,
        place,
        traits,
    }
}

pub const WORLD: End = end("world", Outside, &[]);
pub const UNNAMED: End = end("unnamed", Outside, &[]);
pub const NODE: End = end("node", Near, &[HostNetwork]);
pub const VM: End = end("vm", Place::Machine, &[Friend, HttpIn, Permissive]);
/// The application of cluster `c`. It calls imports, and serves the exports.
pub const CONNECTOR: End = end("connector", Place::Third, &[]);
/// A gateway without an identity pod.
pub const INGRESS: End = end("ingress", Near, &[HostNetwork]);
pub const IDENTITY_POD: End = end("edge", Near, &[Friend, Strict]);
pub const OPEN: End = end("open", Near, &[Permissive, Visible]);
pub const PLAIN: End = end("plain", Near, &[]);
const NAMED: End = end("named", Near, &[Friend, Named]);
const FULL: End = end("full", Near, &[Friend, Named, HttpOut, Strict]);

pub const CLIENTS: [End; 12] = [
    PLAIN,
    NAMED,
    FULL,
    end("reader", Near, &[Friend, HttpOut]),
    end("visible", Near, &[Friend, Visible]),
    end("strict", Near, &[Friend, Strict]),
    end("friend", Remote, &[Friend]),
    FULL.at(Remote),
    NODE,
    VM,
    WORLD,
    CONNECTOR,
];

/// Each node has a pod of each.
pub const REPLICATED: [End; 4] = [
    OPEN,
    end("guarded", Near, &[Guarded]),
    end("http", Near, &[HttpIn]),
    end("vault", Near, &[HttpIn, Strict]),
];

pub fn servers() -> impl Iterator<Item = End> {
    let pods = REPLICATED.into_iter().flat_map(End::replicas);
    pods.chain([VM, NODE.at(Far), WORLD, UNNAMED, CONNECTOR])
}

pub fn pods() -> impl Iterator<Item = End> {
    servers()
        .chain(CLIENTS)
        .chain([IDENTITY_POD])
        .filter(|of| of.is_pod())
}

impl End {
    pub const fn at(self, place: Place) -> Self {
        Self { place, ..self }
    }

    pub fn replicas(self) -> [Self; 3] {
        NODES.map(|place| self.at(place))
    }

    pub fn has(self, wanted: Trait) -> bool {
        self.traits.contains(&wanted)
    }

    pub fn has_mtls(self) -> bool {
        self.has(Permissive) || self.has(Strict)
    }

    pub fn is_pod(self) -> bool {
        NODES.contains(&self.place) && !self.has(HostNetwork)
    }

    pub fn is_workload(self) -> bool {
        self.is_pod() || [VM, CONNECTOR].contains(&self)
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{}-{:?}", self.role, self.place).to_lowercase())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Way {
    Address,
    ClusterIp,
    /// A port of the ClusterIP whose route rewrites the path.
    Route,
    /// A gateway whose backend is that port.
    Ingress,
    /// The same with an identity pod. With the kube-proxy replacement, external clients reach it through a Service.
    Edge,
    NodePort,
    /// A NodePort with `externalTrafficPolicy: Local`.
    LocalPort,
    ExternalIp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Family {
    V4,
    V6,
    /// From IPv6 to IPv4.
    Translated,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Failure {
    /// The servers' processes on a node die while its agent is down.
    Crash(Place),
    /// A node loses its network. If it is the remote one, its whole cluster does.
    Silence(Place),
    /// The egress gateway is drained.
    Drain,
    /// Nothing fails, so only preferences choose the backends.
    Calm,
    /// Cluster `a` is evacuated from now on.
    Evacuated,
    /// From now on, a drill makes `b` count as dead in `a`.
    Drilled,
}

impl Failure {
    pub fn is_steering(self) -> bool {
        matches!(self, Self::Calm | Self::Evacuated | Self::Drilled)
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Cell {
    pub client: End,
    pub server: End,
    pub way: Way,
    pub family: Family,
    pub message: Message,
    pub failure: Option<Failure>,
}

impl Cell {
    pub fn is_http(self) -> bool {
        matches!(self.message, Message::Get | Message::Delete)
    }

    pub fn has_gateway(self) -> bool {
        matches!(self.way, Way::Ingress | Way::Edge)
    }

    pub fn has_connector(self) -> bool {
        [self.client, self.server].contains(&CONNECTOR)
    }

    /// Its Service leads to the server's replicas on all nodes.
    pub fn is_balanced(self) -> bool {
        self.failure.is_some() && self.server.is_pod()
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            client,
            server,
            way,
            family,
            message,
            ..
        } = self;
        write!(f, "{client} {way:?} {message:?} to {server}/{family:?}")
    }
}

/// One lab.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub settings: &'static [Feature],
    pub failures: &'static [Failure],
}

impl Plan {
    pub fn has(self, feature: Feature) -> bool {
        self.settings.contains(&feature)
    }

    /// Whether that stage is the cell's own, or an earlier one.
    pub fn has_had(self, stage: Failure, cell: Cell) -> bool {
        let own = self
            .failures
            .iter()
            .position(|of| Some(*of) == cell.failure);
        own.is_some_and(|own| self.failures[..=own].contains(&stage))
    }

    pub fn has_active_cluster(self, cell: Cell) -> bool {
        self.has(ActivePassive) && cell.is_balanced() && cell.server.role == OPEN.role
    }

    pub fn is_chained(self, place: Place) -> bool {
        self.has(Chaining) && matches!(place, Near | Far)
    }

    pub fn egress_gateway(self) -> Place {
        if self.has(Chaining) { Remote } else { Far }
    }

    /// The cells that run before any failure. Labs with affinity leave those to the others, which have neither NAT nor connector.
    pub fn swept(self) -> Vec<Cell> {
        if self.has(Affinity) && !self.has(VmBehindNat) && !self.has(Connector) {
            Vec::new()
        } else {
            self.cells()
        }
    }

    pub fn cells(self) -> Vec<Cell> {
        use Way::*;
        let mut cells = Vec::new();
        for (server, client) in servers().flat_map(|server| CLIENTS.map(|of| (server, of))) {
            for way in [
                Address, ClusterIp, Route, Ingress, Edge, NodePort, LocalPort, ExternalIp,
            ] {
                for family in [Family::V4, Family::V6, Family::Translated] {
                    let messages = [Message::Get, Message::DnsUdp, Message::DnsTcp];
                    cells.extend(messages.map(|message| Cell {
                        client,
                        server,
                        way,
                        family,
                        message,
                        failure: None,
                    }));
                }
            }
        }
        cells.retain(|&cell| self.has_way(cell) && self.has_family(cell) && has_message(cell));
        cells.retain(|&cell| match self.has(Connector) {
            true => crosses_connector(cell),
            false => !cell.has_connector() && (!self.has(VmBehindNat) || traverses_nat(cell)),
        });
        cells
    }

    fn has_way(
        self,
        Cell {
            client,
            server,
            way,
            ..
        }: Cell,
    ) -> bool {
        let is_exposed = self.has(KubeProxyReplacement) && server.place != Outside;
        match way {
            _ if client == server => false,
            _ if server == UNNAMED && !client.has(Named) => false,
            // That Service is not global.
            _ if server.has(HostNetwork) && client.place == Remote => false,
            Way::Address | Way::ClusterIp | Way::Route => client != WORLD,
            Way::Ingress | Way::Edge => [WORLD, NAMED].contains(&client),
            Way::NodePort => is_exposed && [WORLD, PLAIN].contains(&client),
            Way::LocalPort => is_exposed && client == WORLD && matches!(server.place, Near | Far),
            Way::ExternalIp => is_exposed && [WORLD, FULL].contains(&client),
        }
    }

    fn has_family(self, cell: Cell) -> bool {
        let has_ipv4 = !self.has(Ipv6Only);
        match cell.family {
            Family::V4 => has_ipv4,
            Family::V6 => true,
            Family::Translated if !self.has(Nat64) => false,
            // The proxy needs no translation where it has IPv4.
            Family::Translated if cell.server.place == Outside => match cell.way {
                Way::Address | Way::ClusterIp => cell.client.is_pod(),
                Way::Route | Way::Edge => cell.client.is_pod() && !has_ipv4,
                _ => false,
            },
            Family::Translated => {
                has_ipv4 && matches!(cell.way, Way::ClusterIp | Way::NodePort | Way::ExternalIp)
            }
        }
    }
}

/// The VM reaches a node's own address without the mesh, and has no IPv6 route to outside hosts.
fn traverses_nat(cell: Cell) -> bool {
    let leaves = cell.server.place == Outside && cell.family == Family::V4;
    cell.server == VM || cell.client == VM && (cell.server.is_pod() || leaves)
}

/// connectors.md, "Limits": only Services cross, and only by IPv4. The policies of `Named` clients name no DNS port of an export.
fn crosses_connector(cell: Cell) -> bool {
    if cell.client == CONNECTOR {
        cell.way == Way::ClusterIp && cell.family == Family::V4 && cell.server.is_workload()
    } else {
        cell.server == CONNECTOR
            && cell.way != Way::Address
            && cell.family == Family::V4
            && (cell.is_http() || !cell.client.has(Named))
    }
}

fn has_message(cell: Cell) -> bool {
    let asks_dns = match cell.way {
        Way::ClusterIp => {
            cell.client.has(Named)
                || cell.message == Message::DnsUdp && [PLAIN, VM, CONNECTOR].contains(&cell.client)
        }
        Way::ExternalIp => cell.client == WORLD && cell.message == Message::DnsUdp,
        _ => false,
    };
    cell.is_http() || asks_dns && cell.server.is_workload()
}
