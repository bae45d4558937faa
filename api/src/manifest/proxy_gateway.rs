//! The kinds `ProxyGateway` and `ProxyCertificate`: the ports on which nodes accept traffic from outside, and their TLS keys.

use std::fmt;
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::descriptor::joined;
use super::proxy_route::is_default;
use super::{
    ApiKind, Definition, Descriptor, Fault, GatewaySettings, InKubernetes, Listing, Object,
    Protocol, Receivers, check,
};

/// `kind` of a ProxyGateway.
pub const KIND_PROXY_GATEWAY: &str = "ProxyGateway";
/// `kind` of a ProxyCertificate.
pub const KIND_PROXY_CERTIFICATE: &str = "ProxyCertificate";

/// A ProxyGateway, and the value of `clustermesh.io/proxygateways/v1/<ns>/<name>`.
pub type ProxyGatewayManifest = Object<ProxyGatewaySpec>;
/// A ProxyCertificate, and the value of `clustermesh.secrets/proxycertificates/v1/<ns>/<name>`.
pub type ProxyCertificateManifest = Object<ProxyCertificateSpec>;

/// Listeners, and the nodes whose proxies serve them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProxyGatewaySpec {
    /// Names of the nodes. Only nodes that a gateway names get private keys.
    pub nodes: Vec<String>,
    /// Addresses of a load balancer in front of them. Network policies include these in the entity `ingress`.
    #[serde(
        rename = "loadBalancerIPs",
        default,
        skip_serializing_if = "Vec::is_empty"
    )]
    pub load_balancer_ips: Vec<IpAddr>,
    /// Listeners may share a port if their hostnames differ.
    pub listeners: Vec<GatewayListener>,
    /// Settings for all of them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: Box<GatewaySettings>,
}

/// One port and hostname of a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GatewayListener {
    /// Routes attach by this name.
    pub name: String,
    /// `HTTP`, `HTTPS`, `TLS`, `TCP` or `UDP`. The last three take only routes that name them, and only rules without matches.
    pub protocol: ListenerProtocol,
    /// The port that clients connect to, as redirects name it.
    pub port: u16,
    /// The port on the nodes, if a load balancer translates `port` to another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_port: Option<u16>,
    /// A DNS name, perhaps with `*.` in front. Without one, the listener gets what no other listener of its port matches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Without any, an HTTPS listener uses those of its routes, and a TLS listener passes connections through.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<Reference>,
    /// Left out: clients are not asked for a certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_validation: Option<ClientValidation>,
}

/// How a listener validates the certificates of clients (mutual TLS).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct ClientValidation {
    /// The trusted certificate authorities, in PEM.
    pub ca: String,
    /// Clients without a valid certificate are admitted, too. Their requests lack the header `Client-Cert`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
}

impl GatewayListener {
    /// The port that the nodes bind.
    #[must_use]
    pub fn bound_port(&self) -> u16 {
        self.host_port.unwrap_or(self.port)
    }
}

/// The protocol of a listener.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum ListenerProtocol {
    /// Clear text.
    #[default]
    Http,
    /// HTTP in TLS.
    Https,
    /// Any protocol in TLS, routed by its server name (SNI).
    Tls,
    /// TCP connections.
    Tcp,
    /// UDP datagrams.
    Udp,
}

impl ListenerProtocol {
    /// Its scheme in URLs.
    #[must_use]
    pub const fn scheme(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Tls => "tls",
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }

    /// The port that URLs leave out.
    #[must_use]
    pub const fn default_port(self) -> u16 {
        if self.has_tls() { 443 } else { 80 }
    }

    /// Whether the proxy routes single requests.
    #[must_use]
    pub const fn is_http(self) -> bool {
        matches!(self, Self::Http | Self::Https)
    }

    /// Whether connections begin with a TLS handshake.
    #[must_use]
    pub const fn has_tls(self) -> bool {
        matches!(self, Self::Https | Self::Tls)
    }

    /// Whether clients name a host.
    #[must_use]
    pub const fn has_hostnames(self) -> bool {
        self.is_http() || self.has_tls()
    }

    /// The transport protocol. TCP and UDP have separate ports.
    #[must_use]
    pub const fn transport(self) -> Protocol {
        match self {
            Self::Udp => Protocol::Udp,
            _ => Protocol::Tcp,
        }
    }

    /// Whether listeners of both can have one port, if their hostnames differ.
    #[must_use]
    pub fn shares_port_with(self, other: Self) -> bool {
        self == other || (self.has_tls() && other.has_tls())
    }
}

/// The name of another object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Reference {
    /// Left out: the namespace of the object that has the reference.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Its name.
    pub name: String,
}

impl Reference {
    /// `NAMESPACE/NAME`, for a reference in an object of namespace `own`.
    #[must_use]
    pub fn resolve(&self, own: &str) -> String {
        format!("{}/{}", self.namespace.as_deref().unwrap_or(own), self.name)
    }
}

/// A certificate chain with its private key.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProxyCertificateSpec {
    /// PEM, with the server's own certificate first.
    pub chain: String,
    /// PEM.
    pub private_key: String,
}

/// Keeps the key out of logs.
impl fmt::Debug for ProxyCertificateSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProxyCertificateSpec")
            .finish_non_exhaustive()
    }
}

impl Definition for ProxyGatewayManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.io/proxygateways/v1/",
        kinds: &[ApiKind {
            name: KIND_PROXY_GATEWAY,
            plural: "proxygateways",
            summary: "A ProxyGateway",
            kubernetes: InKubernetes::BuiltIn,
            ..ApiKind::BASE
        }],
        receivers: Receivers::AllNodes,
        listing: Some(Listing {
            summary: "Ports on which nodes accept traffic from outside: Gateways and Ingress classes",
            columns: &["NAMESPACE", "NAME", "LISTENERS", "NODES"],
        }),
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(check::routing::gateway(&self.spec).err())
    }

    fn cells(gateway: &Self) -> Vec<String> {
        let listeners = gateway.spec.listeners.iter().map(|listener| {
            let host = listener.hostname.as_deref().unwrap_or("*");
            format!("{}://{host}:{}", listener.protocol.scheme(), listener.port)
        });
        vec![
            gateway.metadata.namespace.clone(),
            gateway.metadata.name.clone(),
            joined(listeners, ", "),
            gateway.spec.nodes.len().to_string(),
        ]
    }

    fn details(gateway: &Self) -> impl Serialize {
        json!({"spec": gateway.spec})
    }
}

impl Definition for ProxyCertificateManifest {
    const DESCRIPTOR: Descriptor = Descriptor {
        prefix: "clustermesh.secrets/proxycertificates/v1/",
        kinds: &[ApiKind {
            name: KIND_PROXY_CERTIFICATE,
            plural: "proxycertificates",
            summary: "A ProxyCertificate",
            kubernetes: InKubernetes::BuiltIn,
            ..ApiKind::BASE
        }],
        receivers: Receivers::GatewayNodes,
        // With a listing, `get` and `sysdump` would read private keys.
        listing: None,
    };
    type Stored = Self;

    fn faults(&self) -> Vec<(String, Fault)> {
        Vec::from_iter(check::routing::certificate(&self.spec).err())
    }

    fn details(_: &Self) -> impl Serialize {
        json!({})
    }
}
