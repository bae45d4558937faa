//! The messages between agent and proxy. They may only gain fields, because the two are upgraded one after the other.

mod batch;

use std::borrow::Cow;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::policy::Workload;
use crate::trace::{Sampling, Trace};
pub use batch::{Batch, DamagedBatch};

/// Name of the agent's socket for the proxy, beside its other sockets.
pub const SOCKET_NAME: &str = "proxy.sock";

/// Name of the proxies' own directory, beside that socket.
pub const DIRECTORY_NAME: &str = "proxy";

/// A file in that directory. It is locked while a proxy runs.
pub const LOCK_NAME: &str = "owner.lock";

/// A socket in that directory, by which the resolver connects for a pod.
pub const RESOLVER_SOCKET_NAME: &str = "resolver.sock";

/// A socket in that directory. The proxy writes its stuck threads to each connection, and closes it.
pub const LIVENESS_SOCKET_NAME: &str = "live.sock";

/// The host's end of the veth pair into the proxy's network namespace.
pub const DEVICE: &str = "cm_proxy";

/// The key of [`Item::Telemetry`].
pub const TELEMETRY_KEY: &str = "telemetry";

/// The key of the entry that has [`Telemetry::health`].
pub const HEALTH_KEY: &str = "health/paths";

/// A proxy of 0.3.0 sends [`Event::Requests`] only if an entry has this key, so the agent publishes an empty [`Item::Telemetry`] there.
pub const BATCHES_KEY: &str = "batches";

/// One entry of the proxy's configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Item {
    /// The veth pair through which the eBPF programs redirect connections.
    Device(Device),
    /// Absent while it has its defaults.
    Telemetry(Telemetry),
    /// The HTTP rules of the pods of one identity.
    Policy(Workload),
    /// Their HTTP rules if the policies in audit mode were enforced, too.
    Audit(Workload),
    /// A pod that may call Services with routes.
    Client(crate::service_routes::Client),
    /// A part of transparent mTLS.
    Mtls(crate::mtls::Item),
    /// A part of a gateway, or of routes between Services.
    Gateway(crate::route::Item),
}

/// Settings of [`DEVICE`], which are those of a pod's interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Its MTU.
    pub mtu_bytes: u32,
    /// Limit of segments in a GSO packet.
    pub segments_max: Option<u32>,
}

/// Settings of traces, and of the headers in flows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Telemetry {
    /// `None`: the proxy has no spans, and changes no header.
    pub sampling: Option<Sampling>,
    /// Names of the request's headers that flows show, in lower case.
    pub headers: Vec<String>,
    /// Only under [`HEALTH_KEY`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<crate::health::Health>,
}

/// A message from the proxy to the agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Event {
    /// A request has been answered.
    Request(Box<Exchange>),
    /// Several have.
    Requests(Batch),
    /// No rule allows the server name of a TLS client.
    ServerName(Box<RefusedName>),
    /// A Kafka request has got its verdict.
    Kafka(Box<KafkaExchange>),
    /// A connection of mTLS was opened or refused.
    Mtls(Box<crate::mtls::Report>),
    /// The network policies of a gateway have denied a connection or a datagram.
    Denied(DeniedConnection),
    /// A backend has refused a connection.
    Refused {
        /// Its address.
        backend: SocketAddr,
        /// Its own proxy has said so in a tunnel. Otherwise a pod may have caused the refusal.
        is_verified: bool,
    },
    /// Sent after each change, and every few seconds.
    Enforcing {
        /// Why connections under HTTP rules are dropped.
        fault: Option<String>,
        /// Why the proxy accepts connections before their servers do.
        #[serde(default)]
        without_failover: Option<String>,
    },
    /// Ports and certificates of gateways that do not work. Sent when they change.
    GatewayWarnings(Vec<String>),
    /// A limit was hit, or something failed, so many times since the last such event.
    Faults {
        /// A label of the agent's metric.
        reason: String,
        /// How often.
        count: u64,
    },
}

/// A connection or a datagram that a gateway has not taken, or has not passed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedConnection {
    /// The client.
    pub source: SocketAddr,
    /// The denied backend. If the client is denied, the address that it has dialled.
    pub destination: SocketAddr,
    /// Otherwise TCP.
    pub is_udp: bool,
}

/// A connection that `serverNames` refuse.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedName {
    /// The client.
    pub source: SocketAddr,
    /// The server.
    pub destination: SocketAddr,
    /// The client's rules refuse it. Otherwise the server's do.
    pub is_egress: bool,
    /// The identity that the eBPF programs have found for the other side.
    pub identity: u32,
    /// Empty if the client has sent none.
    pub name: String,
    /// The rules are in audit mode, and the connection has passed.
    pub audited: bool,
}

/// A Kafka request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KafkaExchange {
    /// When its last byte had been read, in nanoseconds since the Unix epoch.
    pub time_ns: u64,
    /// The client.
    pub source: SocketAddr,
    /// The client's security identity; 0 if the proxy does not know it.
    pub source_identity: u32,
    /// The broker.
    pub destination: SocketAddr,
    /// Such as `produce`; a number if Cilium has no name for it.
    pub api_key: String,
    /// Version of the request.
    pub api_version: i16,
    /// The client's number for it.
    pub correlation_id: i32,
    /// Its first topics, in printable ASCII.
    pub topics: Vec<String>,
    /// The proxy has refused the request.
    pub denied: bool,
    /// Rules in audit mode would have refused it.
    pub audited: bool,
    /// The proxy has seen it on its way out of a pod.
    pub is_egress: bool,
}

/// A request and the head of its response. Credentials are redacted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    /// When the request's head had been read, in nanoseconds since the Unix epoch.
    pub time_ns: u64,
    /// From then until the head of the response.
    pub latency_ns: u64,
    /// The client.
    pub source: SocketAddr,
    /// The client's security identity; 0 if the proxy does not know it.
    pub source_identity: u32,
    /// The backend, or the address that the client has dialled if no backend was chosen.
    pub destination: SocketAddr,
    /// Such as `GET`.
    pub method: Cow<'static, str>,
    /// With scheme and host.
    pub url: String,
    /// `HTTP/1.1` or `HTTP/2`.
    pub protocol: Cow<'static, str>,
    /// Status of the response.
    pub status: u16,
    /// The proxy has refused the request.
    pub denied: bool,
    /// Rules in audit mode would have refused it.
    #[serde(default)]
    pub audited: bool,
    /// The proxy has seen it on its way out of a pod.
    #[serde(default)]
    pub is_egress: bool,
    /// The parts that only some requests have.
    #[serde(default, skip_serializing_if = "Details::is_empty")]
    pub details: Details,
}

/// Returns a method or a protocol for an [`Exchange`]. The usual ones need no allocation.
#[must_use]
pub fn word(text: &str) -> Cow<'static, str> {
    const USUAL: [&str; 9] = [
        "GET", "HTTP/1.1", "HTTP/2", "POST", "PUT", "DELETE", "HEAD", "PATCH", "OPTIONS",
    ];
    let usual = USUAL.into_iter().find(|usual| *usual == text);
    usual.map_or_else(|| Cow::Owned(text.to_owned()), Cow::Borrowed)
}

/// The optional parts of an [`Exchange`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// From `traceparent`, or started by the proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<Trace>,
    /// Names and values of those in [`Telemetry::headers`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<(String, String)>,
    /// Of a request to a gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routing: Option<Routing>,
}

impl Details {
    /// Whether it has none of its parts.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.trace.is_none() && self.headers.is_empty() && self.routing.is_none()
    }
}

/// The objects that a gateway has matched a request with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routing {
    /// `NAMESPACE/NAME`; empty for a route between Services.
    pub gateway: String,
    /// Its name.
    pub listener: String,
    /// `NAMESPACE/NAME`; empty if no rule matches.
    pub route: String,
    /// Its name, or its index in the route.
    pub rule: String,
}
