//! The network policies of a gateway. The agent has evaluated them, so the proxy knows only addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use clustermesh_api::manifest::Protocol;
use serde::{Deserialize, Serialize};

use super::Router;

/// The key of a [`GatewayPolicy`] is this, and then `NAMESPACE/NAME` of its gateway.
pub const POLICY_PREFIX: &str = "policy/";

/// The clients and backends that network policies allow a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayPolicy {
    /// For each port on the node, the addresses at which the verdict changes, in ascending order. The first begins an admitted
    /// range. IPv4 addresses are mapped. `None` admits all.
    pub clients: Option<Vec<(NodePort, Vec<Ipv6Addr>)>>,
    /// `None` allows all.
    pub backends: Option<BTreeSet<(SocketAddr, Protocol)>>,
    /// The sender of its connections to backends.
    #[serde(default)]
    pub sender: Sender,
}

/// The identity under which a gateway reaches its backends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sender {
    /// The host's sockets, as the entity `ingress`.
    #[default]
    Ingress,
    /// Sockets in the network namespace of its identity pod. They have that pod's address, policies, SVID and egress gateway.
    Pod {
        /// The host end of its veth pair.
        ifindex: u32,
        /// The path of its network namespace.
        netns: String,
        /// One of its addresses.
        address: IpAddr,
    },
    /// This node lacks the pod. Any other identity could send clear text, so the gateway reaches no backend.
    Missing,
}

/// A port that the proxy binds.
type NodePort = (u16, Protocol);

/// Network policies allow none of a Service's backends, of which this is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a network policy denies the backend {0}")]
pub struct DeniedBackend(pub SocketAddr);

impl GatewayPolicy {
    /// Whether a client may connect to a port on the node.
    #[must_use]
    pub fn admits(&self, port: NodePort, client: IpAddr) -> bool {
        let Some(ports) = &self.clients else {
            return true;
        };
        let client = match client {
            IpAddr::V4(client) => client.to_ipv6_mapped(),
            IpAddr::V6(client) => client,
        };
        let edges = ports.iter().find(|(of, _)| *of == port);
        edges.is_some_and(|(_, edges)| edges.partition_point(|edge| *edge <= client) % 2 == 1)
    }

    /// Whether the gateway may connect to a backend.
    #[must_use]
    pub fn allows(&self, backend: SocketAddr, transport: Protocol) -> bool {
        let allowed = self.backends.as_ref();
        allowed.is_none_or(|all| all.contains(&(backend, transport)))
    }
}

impl Router {
    pub(super) fn set_policy(&mut self, key: &str, policy: Option<&GatewayPolicy>) {
        let Some(gateway) = key.strip_prefix(POLICY_PREFIX) else {
            return;
        };
        match policy {
            Some(policy) => self
                .policies
                .insert(gateway.to_owned(), Arc::new(policy.clone())),
            None => self.policies.remove(gateway),
        };
    }

    /// `None` if no policy selects the gateway that has this port.
    #[must_use]
    pub fn policy(&self, (port, transport): NodePort) -> Option<&Arc<GatewayPolicy>> {
        let port = match transport {
            Protocol::Tcp => self.ports.get(&port)?,
            Protocol::Udp => self.udp_ports.get(&port)?,
        };
        self.policies.get(&port.gateway)
    }

    /// Whether network policies let a client use a port.
    #[must_use]
    pub fn admits(&self, port: NodePort, client: IpAddr) -> bool {
        self.policy(port).is_none_or(|of| of.admits(port, client))
    }
}
