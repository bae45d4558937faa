//! Backends that are no Workloads: pods in their node's network, and addresses that somebody has written down.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clustermesh_api::manifest::{EndpointPort, Protocol, ServiceEndpoints};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};

/// The conditions of an endpoint, from the least useful to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Readiness {
    /// It terminates, and no longer serves.
    Stopped,
    /// It does not serve, which may change.
    Unready,
    /// It terminates, and still serves.
    Ending,
    /// It takes new connections.
    Ready,
}

impl Readiness {
    fn of(endpoint: &Endpoint) -> Self {
        let conditions = endpoint.conditions.as_ref();
        if is_ready(endpoint) {
            Self::Ready
        } else if is_ending(endpoint) {
            Self::Ending
        } else if conditions.is_some_and(|of| of.terminating == Some(true)) {
            Self::Stopped
        } else {
            Self::Unready
        }
    }

    /// The conditions as an EndpointSlice has them.
    #[must_use]
    pub fn conditions(self) -> EndpointConditions {
        EndpointConditions {
            ready: Some(self == Self::Ready),
            serving: Some(self >= Self::Ending),
            terminating: Some(matches!(self, Self::Stopped | Self::Ending)),
        }
    }
}

/// Backends of one slice.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Given {
    /// By their conditions, and by their zone.
    groups: BTreeMap<(Reverse<Readiness>, Option<String>), BTreeSet<IpAddr>>,
    ports: Vec<EndpointPort>,
}

impl Given {
    /// Reads the backends of a slice. Leaves out host names, and addresses with which the mesh would refuse the Service.
    #[must_use]
    pub fn of(slice: &EndpointSlice) -> Self {
        let ports = slice.ports.iter().flatten().filter_map(|port| {
            Some(EndpointPort {
                name: port.name.clone().unwrap_or_default(),
                protocol: match port.protocol.as_deref() {
                    None | Some("TCP") => Protocol::Tcp,
                    Some("UDP") => Protocol::Udp,
                    Some(_) => return None,
                },
                port: u16::try_from(port.port?).ok().filter(|port| *port > 0)?,
            })
        });
        let mut groups: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for endpoint in &slice.endpoints {
            // The addresses of one endpoint are interchangeable.
            let address = endpoint
                .addresses
                .first()
                .and_then(|text| text.parse::<IpAddr>().ok());
            if let Some(address) = address.filter(is_usable) {
                let group = (Reverse(Readiness::of(endpoint)), endpoint.zone.clone());
                groups.entry(group).or_default().insert(address);
            }
        }
        Self {
            groups,
            ports: ports.collect(),
        }
    }

    /// All addresses, also those that do not serve.
    pub fn addresses(&self) -> impl Iterator<Item = (IpAddr, Readiness)> {
        let groups = self.groups.iter();
        groups.flat_map(|((Reverse(readiness), _), all)| all.iter().map(|ip| (*ip, *readiness)))
    }

    /// The ports at which they listen.
    #[must_use]
    pub fn ports(&self) -> &[EndpointPort] {
        &self.ports
    }
}

/// The nodes of one slice's backends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts {
    /// Those with a backend that takes connections.
    pub ready: BTreeSet<String>,
    /// Those with a backend that ends and still answers.
    pub ending: BTreeSet<String>,
}

impl Hosts {
    /// Reads them from a slice.
    #[must_use]
    pub fn of(slice: &EndpointSlice) -> Self {
        let of = |is_wanted: fn(&Endpoint) -> bool| {
            let endpoints = slice.endpoints.iter().filter(|of| is_wanted(of));
            endpoints.filter_map(|of| of.node_name.clone()).collect()
        };
        Self {
            ready: of(is_ready),
            ending: of(is_ending),
        }
    }
}

fn is_usable(address: &IpAddr) -> bool {
    !(address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

fn is_ready(endpoint: &Endpoint) -> bool {
    let conditions = endpoint.conditions.as_ref();
    conditions.and_then(|of| of.ready).unwrap_or(true)
}

fn is_ending(endpoint: &Endpoint) -> bool {
    let conditions = endpoint.conditions.as_ref();
    conditions.is_some_and(|of| of.serving == Some(true) && of.terminating == Some(true))
}

/// The backends of a service, out of its slices. Terminating ones are among them: under a `Local` traffic policy, each node needs its own.
#[must_use]
pub fn endpoints<'a>(slices: impl Iterator<Item = &'a Given>) -> Vec<ServiceEndpoints> {
    let groups = slices
        .filter(|slice| !slice.ports.is_empty())
        .flat_map(|slice| {
            slice
                .groups
                .iter()
                .filter(|((Reverse(readiness), _), _)| *readiness >= Readiness::Ending)
                .map(|((Reverse(readiness), zone), addresses)| ServiceEndpoints {
                    addresses: addresses.iter().copied().collect(),
                    ports: slice.ports.clone(),
                    terminating: *readiness == Readiness::Ending,
                    zone: zone.clone(),
                })
        });
    groups.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_address_counts_once_and_only_if_somebody_can_have_it() {
        let listed = [
            "192.0.2.2",
            "192.0.2.1",
            "192.0.2.2",
            "127.0.0.1",
            "0.0.0.0",
            "239.1.1.1",
            "db.example.net",
        ];
        let listed = listed.map(|address| json!({"addresses": [address]}));
        let slice = json!({
            "metadata": {"name": "db-x"}, "addressType": "IPv4", "endpoints": listed, "ports": [{"port": 5432}]
        });
        let given = Given::of(&serde_json::from_value(slice).unwrap());
        let backends = endpoints([&given].into_iter());
        let expected = ["192.0.2.1", "192.0.2.2"].map(|address| address.parse::<IpAddr>().unwrap());
        assert_eq!(backends[0].addresses, expected);
    }
}
