//! The questions and answers of an agent's `Diagnosis` service. They travel as JSON between releases, so a new field needs a default.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

pub use clustermesh_ebpf_abi::MTLS_PORT;
pub use clustermesh_proxy_core::test_request::Response;
use serde::{Deserialize, Serialize};

use crate::health::reachability::NodeName;

/// Number of handshakes with the destination, and of echo requests to each node. Together they show a loss of a few percent.
pub const CALLS: u16 = 20;
/// Number of handshakes with each backend, and of datagrams to any address.
pub const BACKEND_CALLS: u16 = 3;
/// Limit of the backends in one [`Dial`].
pub const BACKENDS_MAX: usize = 8;
/// Limit of a [`Get`]'s host and target together.
pub const URL_BYTES_MAX: usize = 2_048;
/// Time limit of a [`Get`], with its handshake.
pub const RESPONSE_SECONDS_MAX: u64 = 3;

/// Asks where a node sends a Service's new connections. The answer is an optional [`ServiceUse`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Backends {
    /// Namespace of the Service.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

/// One node's use of a Service's backends.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ServiceUse {
    /// The backends in use, each with its share of new connections, percent. All ports and families count alike.
    pub shares: BTreeMap<IpAddr, f64>,
    /// Reasons to avoid a backend that only this node knows.
    pub avoided: BTreeMap<IpAddr, String>,
    /// The Service prefers the client's node or zone, so other nodes use other backends.
    pub depends_on_node: bool,
}

/// Asks for a DNS lookup from inside a pod.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Resolve {
    /// `NAMESPACE/NAME` of the pod, or of a VM's workload.
    pub pod: String,
    /// As the application would write it.
    pub name: String,
}

/// The answer to [`Resolve`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Resolved {
    /// In their order. `/etc/hosts` needs none.
    pub queries: Vec<Lookup>,
    /// The first address of the name.
    pub address: Option<IpAddr>,
    /// Queries that this node has dropped.
    pub drops: Vec<Dropped>,
}

/// One DNS query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lookup {
    /// With its search domain.
    pub name: String,
    /// The resolver.
    pub server: IpAddr,
    /// Its reaction.
    pub reply: Reply,
}

/// A resolver's reaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The first address of the name.
    Address(IpAddr),
    /// The name has no address of this family.
    NotFound,
    /// The answer needs TCP.
    Truncated,
    /// An error code, an error of the socket, or silence.
    Failed(String),
}

/// Asks for connections from inside a pod.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Dial {
    /// As in [`Resolve`].
    pub pod: String,
    /// The address that the application names.
    pub to: SocketAddr,
    /// Empty datagrams take the place of handshakes.
    pub is_udp: bool,
    /// The receivers behind that address, with their nodes. Each is also tried directly.
    pub backends: Vec<(SocketAddr, NodeName)>,
    /// Goes once to each of these addresses.
    pub request: Option<Get>,
}

/// An HTTP/1.1 request without credentials or a body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Get {
    /// With the port, if the URL names one.
    pub host: String,
    /// Path and query.
    pub target: String,
}

impl Get {
    /// Without the query, which may hold a secret.
    #[must_use]
    pub fn path(&self) -> &str {
        self.target.split('?').next().unwrap_or_default()
    }

    /// A space or a line end would let the caller write headers, or another request.
    fn is_valid(&self) -> bool {
        let mut bytes = self.host.bytes().chain(self.target.bytes());
        self.host.len() + self.target.len() <= URL_BYTES_MAX
            && self.target.starts_with('/')
            && bytes.all(|byte| byte.is_ascii_graphic())
    }
}

/// Why an agent sends nothing.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DialError {
    /// See [`BACKENDS_MAX`].
    #[error("at most {BACKENDS_MAX} backends can be tried at once")]
    TooManyBackends,
    /// It would reach many hosts, or services that trust their own host, such as a cloud's metadata.
    #[error(
        "{0} is a loopback, link-local, multicast or broadcast address, and those are not tried"
    )]
    NotRoutable(IpAddr),
    /// See [`Get`].
    #[error("a URL needs TCP, and at most {URL_BYTES_MAX} visible ASCII characters")]
    BadRequest,
}

impl Dial {
    /// Checks the limits.
    ///
    /// # Errors
    /// The question exceeds one.
    pub fn check(&self) -> Result<(), DialError> {
        if self.backends.len() > BACKENDS_MAX {
            return Err(DialError::TooManyBackends);
        }
        if self
            .request
            .as_ref()
            .is_some_and(|get| self.is_udp || !get.is_valid())
        {
            return Err(DialError::BadRequest);
        }
        let backends = self.backends.iter().map(|(address, _)| address);
        let mut all = backends
            .chain([&self.to])
            .map(|address| address.ip().to_canonical());
        let is_local = |ip: &IpAddr| match ip {
            IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        let refused = all.find(|ip| {
            ip.is_multicast() || ip.is_unspecified() || ip.is_loopback() || is_local(ip)
        });
        refused.map_or(Ok(()), |ip| Err(DialError::NotRoutable(ip)))
    }
}

/// The answer to [`Dial`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Dialled {
    /// To the address that the application names.
    pub calls: Vec<Call>,
    /// Straight to each backend.
    pub backends: Vec<Probed>,
    /// Packets of these calls that this node has dropped.
    pub drops: Vec<Dropped>,
    /// A proxy in the pod may have answered in the destination's place.
    pub has_sidecar: bool,
    /// First from the address that the application names, then from each other backend.
    #[serde(default)]
    pub responses: Vec<(SocketAddr, Response)>,
}

/// The outcome of one handshake or datagram.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// After so many microseconds.
    Answered(u32),
    /// By a reset, by ICMP, or by the socket load balancer.
    Refused,
    /// Nothing came back in time.
    Silent,
    /// Another error of the socket.
    Failed(String),
}

/// The findings about one backend.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Probed {
    /// Its address and port.
    pub address: SocketAddr,
    /// From the pod.
    pub calls: Vec<Call>,
    /// Answers of its node to [`CALLS`] echo requests; `None` if that is no other node of the mesh.
    pub echoes: Option<u16>,
}

/// A flow record of a dropped packet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dropped {
    /// The other end.
    pub remote: IpAddr,
    /// The name of the drop reason.
    pub reason: String,
    /// The policies that select the pod, if they are the reason.
    pub policies: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_cannot_add_headers_or_requests() {
        let check = |host: &str, target: &str| {
            let dial = Dial {
                pod: String::new(),
                to: ([192, 0, 2, 1], 80).into(),
                is_udp: false,
                backends: Vec::new(),
                request: Some(Get {
                    host: host.to_owned(),
                    target: target.to_owned(),
                }),
            };
            dial.check()
        };
        assert_eq!(check("cart:80", "/a%20b?c=d"), Ok(()));
        let long = "/".repeat(URL_BYTES_MAX);
        for (host, target) in [
            ("a\r\nb:c", "/"),
            ("a", "/\n"),
            ("a", "/ b"),
            ("a", "b"),
            ("a", &long),
        ] {
            assert_eq!(check(host, target), Err(DialError::BadRequest), "{target}");
        }
    }

    #[test]
    fn a_dial_reaches_only_a_few_single_hosts() {
        let dial = |to: &str, backend: &str, count| {
            let node = NodeName {
                cluster: "a".into(),
                node: "n1".into(),
            };
            Dial {
                pod: String::new(),
                to: to.parse().unwrap(),
                is_udp: true,
                backends: vec![(backend.parse().unwrap(), node); count],
                request: None,
            }
        };
        let host = "192.0.2.1:80";
        assert_eq!(dial(host, host, BACKENDS_MAX).check(), Ok(()));
        assert_eq!(
            dial(host, host, BACKENDS_MAX + 1).check(),
            Err(DialError::TooManyBackends)
        );
        for wide in [
            "0.0.0.0:1",
            "127.0.0.2:1",
            "169.254.7.7:1",
            "[fe80::7]:1",
            "255.255.255.255:1",
            "[ff02::1]:1",
            "[::ffff:224.0.0.1]:1",
        ] {
            assert!(dial(wide, host, 1).check().is_err(), "{wide}");
            assert!(dial(host, wide, 1).check().is_err(), "{wide}");
        }
    }
}
