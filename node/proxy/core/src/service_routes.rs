//! The proxy's entries for routes between Services, beside the routes and their backends.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The agent puts this and a slash in front of the keys of these entries.
pub const SOURCE: &str = "service-routes";

/// The key of a [`Frontend`].
#[must_use]
pub fn frontend_key(address: SocketAddr) -> String {
    format!("frontend/{address}")
}

/// A VIP and port with routes. A *group* is the routes that are merged; to the router it is a gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frontend {
    /// The VIP and port.
    pub address: SocketAddr,
    /// The group of consumer routes, by the namespace of the clients.
    pub consumers: BTreeMap<String, String>,
    /// The group for all other clients.
    pub producer: String,
    /// A proxy of 0.3.0 needs it to keep paths as they were sent.
    #[serde(default)]
    pub has_nginx_routing: bool,
}

impl Frontend {
    /// The group for the pods of a namespace. Consumer routes replace those of the producer.
    #[must_use]
    pub fn group(&self, namespace: &str) -> &str {
        self.consumers.get(namespace).unwrap_or(&self.producer)
    }
}

/// A pod of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    /// The host end of its veth pair.
    pub ifindex: u32,
    /// Its namespace.
    pub namespace: String,
    /// Its security identity. The limits count by it.
    pub identity: u32,
    /// The path of its network namespace.
    pub netns: String,
}
