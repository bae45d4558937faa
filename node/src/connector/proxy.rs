//! The parts of a connector's port that TCP and UDP share: its sockets, its backends and its limits.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use clustermesh_ebpf::abi::BackendValue;
use clustermesh_node_core::connector::{Route, Side};
use clustermesh_node_core::kernel::tables::ip;
use clustermesh_node_core::records::PROTOCOL_UDP;
use clustermesh_process::permits::{Permit, Permits};
use prometheus_client::metrics::counter::Counter;
use socket2::{Domain, Socket, Type};
use tokio::sync::Semaphore;
use tracing::debug;

use crate::base::metrics::{Counters, labels, metrics};
use crate::contract::reconciler::Reconciler;
use crate::kernel::host::HOST_DEVICE;

/// Limit of TCP connections, and of UDP flows. One namespace gets half of them.
const CONNECTIONS_MAX: usize = 16_384;
/// Limit of the datagrams that wait in the queues of all UDP ports.
const QUEUED_BYTES_MAX: usize = 16 << 20;

metrics! {
    /// Metrics of a connector.
    pub struct ConnectorMetrics in "clustermesh_node_connector" {
        /// TCP connections and UDP flows, by `side` and `outcome`: `carried`, `failed` or `too_many`
        connections: Counters,
        /// UDP datagrams that found no room in a queue
        dropped_datagrams: Counter,
    }
}

/// The connector's addresses on both sides.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub cluster_id: u16,
    /// Its address in the mesh.
    pub mesh: IpAddr,
    /// Its address in the cluster's own network, and the device with that.
    pub pod: IpAddr,
    pub device: Arc<str>,
}

/// The permits of all ports, by namespace.
#[derive(Clone)]
pub struct Limits {
    tcp: Permits,
    udp: Permits,
    pub queued_bytes: Arc<Semaphore>,
}

impl Default for Limits {
    fn default() -> Self {
        let permits = || Permits::new(CONNECTIONS_MAX, CONNECTIONS_MAX / 2);
        Self {
            tcp: permits(),
            udp: permits(),
            queued_bytes: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)),
        }
    }
}

/// A destination, and the only device by which packets may leave for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub address: SocketAddr,
    device: Option<Arc<str>>,
}

impl Target {
    pub fn socket(&self, kind: Type) -> io::Result<Socket> {
        let socket = Socket::new(Domain::IPV4, kind, None)?;
        socket.set_nonblocking(true)?;
        if let Some(device) = &self.device {
            socket.bind_device(Some(device.as_bytes()))?;
        }
        Ok(socket)
    }
}

/// One port.
pub struct Proxy {
    pub route: Route,
    pub place: Place,
    pub reconciler: Arc<Reconciler>,
    pub limits: Limits,
    pub metrics: ConnectorMetrics,
}

impl Proxy {
    pub fn is_udp(&self) -> bool {
        self.route.protocol == PROTOCOL_UDP
    }

    /// Binds the port. Other clusters cannot use an import's, so the connector gives them no transit.
    pub fn bind(&self, kind: Type) -> io::Result<Socket> {
        let (address, device) = match self.route.side {
            Side::Export => (self.place.mesh, None),
            Side::Import => (self.place.pod, Some(Arc::clone(&self.place.device))),
        };
        let address = SocketAddr::new(address, self.route.port);
        let socket = Target { address, device }.socket(kind)?;
        // The main loop may add the address later.
        socket.set_freebind_v4(true)?;
        // Connections of an earlier run may still be closing.
        socket.set_reuse_address(kind == Type::STREAM)?;
        socket.bind(&address.into())?;
        Ok(socket)
    }

    /// The destinations that a new connection tries, in order.
    pub fn targets(&self, client: IpAddr) -> Vec<Target> {
        if self.route.side == Side::Export {
            return vec![Target {
                address: self.route.frontend,
                device: Some(Arc::clone(&self.place.device)),
            }];
        }
        // Unlike the wanted tables, the actual ones stay whole while the records are listed again.
        let random = usize::try_from(rand::random::<u32>()).unwrap_or_default();
        let model = self.reconciler.snapshot();
        let chosen = model.map(|model| self.route.choose(model.actual(), client, random));
        chosen.iter().flatten().map(|of| self.target(of)).collect()
    }

    /// Returns whether a destination still takes traffic.
    pub fn leads_to(&self, target: &Target) -> bool {
        self.route.side == Side::Export
            || self.reconciler.snapshot().is_some_and(|model| {
                let mut backends = self.route.backends(model.actual()).iter();
                backends.any(|backend| self.target(backend) == *target)
            })
    }

    fn target(&self, backend: &BackendValue) -> Target {
        // This cluster's backends are its connectors, and this one is as good as the others.
        let (address, device) = match backend.cluster_id == self.place.cluster_id {
            true => (self.place.mesh, None),
            false => (ip(&backend.address), Some(HOST_DEVICE.into())),
        };
        Target {
            address: SocketAddr::new(address, u16::from_be_bytes(backend.port_be)),
            device,
        }
    }

    pub fn permit(&self) -> Option<Permit> {
        let Limits { tcp, udp, .. } = &self.limits;
        let permits = if self.is_udp() { udp } else { tcp };
        let permit = permits.take(Some(self.route.service.namespace.to_string()));
        permit.inspect_err(|_| self.count("too_many")).ok()
    }

    /// Counts the attempt to reach a backend.
    pub fn counted<T>(&self, attempt: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &attempt {
            debug!(service = %self.route.service, %error, "no backend takes the connection");
        }
        self.count(if attempt.is_ok() { "carried" } else { "failed" });
        attempt
    }

    fn count(&self, outcome: &str) {
        let side = match self.route.side {
            Side::Export => "export",
            Side::Import => "import",
        };
        let labels = labels(&[("side", side), ("outcome", outcome)]);
        self.metrics.connections.get_or_create(&labels).inc();
    }
}
