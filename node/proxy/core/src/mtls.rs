//! Transparent mTLS: the proxy's entries, its reports, and the form of HBONE's requests.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use clustermesh_ebpf_abi::MTLS_PORT;
use http::{Method, Request};
use serde::{Deserialize, Serialize};

/// The name of the agent's source. The keys of these entries begin with it.
pub const SOURCE: &str = "mtls";

/// One entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// A pod of this node, or the VM.
    Workload(Workload),
    /// The roots of a trust domain. They count for no other one.
    Bundle {
        /// Its name.
        domain: String,
        /// Concatenated DER.
        roots: Vec<u8>,
        /// SVIDs that end at this time or later do not expire. It stands still while the domain's servers are out of reach.
        cutoff_seconds: Option<u64>,
    },
    /// An identity that uses mTLS, in any cluster.
    Member {
        /// Its number.
        identity: u32,
        /// The SPIFFE ID that its certificates must have.
        id: String,
    },
}

/// A workload for which the proxy opens and accepts tunnels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The host's end of its veth pair; 0 for the VM.
    pub ifindex: u32,
    /// Its security identity.
    pub identity: u32,
    /// Its addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// `None` while it has none. It may have expired.
    pub svid: Option<Svid>,
}

/// An X.509 SVID with its key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Svid {
    /// The SPIFFE ID.
    pub id: String,
    /// Concatenated DER, the leaf first.
    pub chain: Vec<u8>,
    /// PKCS #8.
    pub key: Vec<u8>,
}

/// Leaves out the key.
impl fmt::Debug for Svid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.id)
    }
}

/// Why a connection of mTLS has failed. The texts are labels of the agent's metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The node's own workload has no SVID.
    #[error("no-svid")]
    NoSvid,
    /// The peer's identity has no label for mTLS, and no rule of this cluster pairs it.
    #[error("peer-without-mtls")]
    NoMember,
    /// The peer's certificate is a CA's, or does not have exactly one SPIFFE ID.
    #[error("invalid-svid")]
    Invalid,
    /// The peer's certificate has expired, or is not valid yet.
    #[error("expired-svid")]
    Expired,
    /// No connected cluster has the trust domain of the peer's ID.
    #[error("unknown-trust-domain")]
    UnknownDomain,
    /// No root of that trust domain has signed the peer's certificate.
    #[error("untrusted-issuer")]
    Untrusted,
    /// The certificate is valid, but not that of the workload at the peer's address.
    #[error("identity-mismatch")]
    Mismatch,
    /// The other proxy has not answered, has refused this one's certificate, or does not speak HBONE.
    #[error("tunnel-failed")]
    Tunnel,
    /// The request is no CONNECT to a port of the workload.
    #[error("bad-request")]
    BadRequest,
    /// The client, the workload or the node has its share of connections.
    #[error("connection-limit")]
    Limit,
    /// The workload does not accept the connection, or its policies drop it.
    #[error("server-unreachable")]
    Unreachable,
}

/// A connection, as one of the two proxies has seen it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The client.
    pub source: SocketAddr,
    /// The server, with the inner port. That of the tunnel if it has failed before any request.
    pub destination: SocketAddr,
    /// The client is on this node. Otherwise the server is.
    pub is_egress: bool,
    /// The identity that the eBPF programs have found for the other side.
    pub identity: u32,
    /// The SPIFFE IDs of client and server, or the text of a [`Refusal`].
    pub outcome: Result<[String; 2], String>,
}

/// The trust domain of a workload's SPIFFE ID.
#[must_use]
pub fn trust_domain(id: &str) -> Option<&str> {
    let (domain, path) = id.strip_prefix("spiffe://")?.split_once('/')?;
    (!domain.is_empty() && !path.is_empty()).then_some(domain)
}

/// The port that a request in a tunnel asks for.
///
/// The address in `:authority` does not count. The tunnel's own names the workload, and clusters may map each other's addresses.
///
/// # Errors
/// `BadRequest`.
pub fn inner_port<B>(request: &Request<B>) -> Result<u16, Refusal> {
    let port = request.uri().port_u16();
    port.filter(|port| request.method() == Method::CONNECT && ![0, MTLS_PORT].contains(port))
        .ok_or(Refusal::BadRequest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_connect_to_another_port_than_the_tunnels_is_taken() {
        for (method, target, expected) in [
            ("CONNECT", "10.1.0.9:80", Some(80)),
            ("CONNECT", "[fd00::9]:65535", Some(65_535)),
            ("CONNECT", "10.1.0.9:15008", None),
            ("CONNECT", "10.1.0.9:0", None),
            ("CONNECT", "10.1.0.9", None),
            ("GET", "http://10.1.0.9:80/", None),
        ] {
            let request = Request::builder().method(method).uri(target);
            let port = inner_port(&request.body(()).unwrap());
            assert_eq!(port.ok(), expected, "{method} {target}");
        }
    }

    #[test]
    fn a_workloads_id_has_a_domain_and_a_path() {
        assert_eq!(trust_domain("spiffe://a/ns/shop/sa/web"), Some("a"));
        for id in ["spiffe://a", "spiffe://a/", "spiffe:///x", "https://a/x"] {
            assert_eq!(trust_domain(id), None, "{id}");
        }
    }
}
