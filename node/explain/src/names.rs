//! How an operator names the two sides of a connection.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use clustermesh_api::names::check_dns_subdomain;

use crate::Fault;

/// Endings of services' names: first the one that holds in every cluster, then those of a single cluster.
const SERVICE_DOMAINS: [&str; 3] = [".svc.clusterset.local", ".svc.cluster.local", ".svc"];

/// A pod, a service, a machine or an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Name {
    /// An address, whoever has it.
    Address(IpAddr),
    /// `NAME`: a machine, or what has that name in the default namespace.
    Short(String),
    /// `NAMESPACE/NAME`: a pod or a service. Also `CLUSTER/MACHINE`.
    Long(String, String),
    /// `CLUSTER/NAMESPACE/POD`.
    Full(String, String, String),
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "{address}"),
            Self::Short(name) => f.write_str(name),
            Self::Long(namespace, name) => write!(f, "{namespace}/{name}"),
            Self::Full(cluster, namespace, name) => write!(f, "{cluster}/{namespace}/{name}"),
        }
    }
}

impl FromStr for Name {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        match text.parse::<Target>()? {
            Target { name, port: None } => Ok(name),
            Target { port: Some(_), .. } => Err(Fault::Malformed(text.to_owned())),
        }
    }
}

/// A side of a connection as it is written: `NAME[:PORT]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The name.
    pub name: Name,
    /// The port, if one is named.
    pub port: Option<u16>,
}

impl FromStr for Target {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        let malformed = || Fault::Malformed(text.to_owned());
        // An IPv6 address has colons of its own.
        let (name, port) = if let Ok(address) = text.parse::<IpAddr>() {
            (Some(Name::Address(address.to_canonical())), None)
        } else if let Ok(socket) = text.parse::<SocketAddr>() {
            (
                Some(Name::Address(socket.ip().to_canonical())),
                Some(socket.port()),
            )
        } else if let Some((name, port)) = text.rsplit_once(':') {
            (
                parse_name(name),
                Some(port.parse().map_err(|_| malformed())?),
            )
        } else {
            (parse_name(text), None)
        };
        let name = name.filter(|_| port != Some(0)).ok_or_else(malformed)?;

        Ok(Self { name, port })
    }
}

fn parse_name(text: &str) -> Option<Name> {
    let mut domains = SERVICE_DOMAINS.iter();
    if let Some(short) = domains.find_map(|domain| text.strip_suffix(domain)) {
        return match short.split('.').collect::<Vec<_>>().as_slice() {
            [service, namespace] => parse_name(&format!("{namespace}/{service}")),
            // A pod of a headless service.
            [pod, cluster, _, namespace] => parse_name(&format!("{cluster}/{namespace}/{pod}")),
            _ => None,
        };
    }
    let parts: Vec<&str> = text.split('/').collect();
    if parts.iter().any(|part| check_dns_subdomain(part).is_err()) {
        return None;
    }
    match parts[..] {
        [name] => Some(Name::Short(name.into())),
        [namespace, name] => Some(Name::Long(namespace.into(), name.into())),
        [cluster, namespace, name] => {
            Some(Name::Full(cluster.into(), namespace.into(), name.into()))
        }
        _ => None,
    }
}
